package migrate

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
)

const namesInPage = 1000

// vault is a client of one mount of Vault or OpenBao. It is safe for concurrent use.
type vault struct {
	http    *patientClient
	address string // without a path
	mount   string // escaped
	header  http.Header
	// ownInstance is the id of the instance that gets the keys. It must not be taken for Vault.
	ownInstance string
}

func newVault(i *command.Invocation, mount string) (*vault, error) {
	address := i.String("from", "VAULT_ADDR")
	if address == "" {
		return nil, errors.New("the address of Vault is not given: set VAULT_ADDR, or give --from URL")
	}
	u, err := url.Parse(address)
	if err != nil || u.Host == "" || u.User != nil || u.RawQuery != "" || u.Scheme != "https" && u.Scheme != "http" {
		return nil, i.UsageErrorf("--from or VAULT_ADDR must be a URL such as https://vault.example.com:8200")
	}
	if u.Scheme == "http" && u.Hostname() != "localhost" && !net.ParseIP(u.Hostname()).IsLoopback() {
		return nil, i.UsageErrorf("Vault sends the keys in the clear, so its URL must have https, or a loopback address")
	}
	token, err := i.Secret("the token for Vault", "VAULT_TOKEN", "from-token-file")
	if err != nil {
		return nil, err
	}
	if token == "" {
		return nil, errors.New("the token for Vault is not given: set VAULT_TOKEN, or give --from-token-file FILE")
	}
	ca, err := readCA(i.String("from-ca", "VAULT_CACERT"), "Vault")
	if err != nil {
		return nil, err
	}
	v := &vault{address: strings.TrimSuffix(u.String(), "/"), mount: escapePath(mount), header: http.Header{"X-Vault-Token": {token}, "X-Vault-Request": {"true"}}}
	if namespace := i.String("from-namespace", "VAULT_NAMESPACE"); namespace != "" {
		v.header.Set("X-Vault-Namespace", namespace)
	}
	v.http = newPatientClient("Vault", ca).announceWaiting(i)
	return v, nil
}

func escapePath(path string) string { return (&url.URL{Path: path}).EscapedPath() }

// refusal is an answer of Vault that is no success.
type refusal struct {
	call   string // method and path
	status int
	text   string
}

func (r *refusal) Error() string {
	return fmt.Sprintf("Vault answers %s with %d: %.300s", r.call, r.status, r.text)
}

// isAboutTheCall reports whether other calls can still succeed.
func (r *refusal) isAboutTheCall() bool {
	return slices.Contains([]int{http.StatusBadRequest, http.StatusForbidden, http.StatusNotFound, http.StatusInternalServerError}, r.status)
}

// call sends a request for a path in the mount, and decodes the field data of the answer.
func (v *vault) call(ctx context.Context, method, path string, body, data any) error {
	path = v.mount + "/" + path
	var content []byte
	if body != nil {
		content, _ = json.Marshal(body) // it has only texts, numbers and Booleans
	}
	request, err := http.NewRequestWithContext(ctx, method, v.address+"/v1/"+path, bytes.NewReader(content))
	if err != nil {
		return err
	}
	request.Header = v.header.Clone()
	answer, err := v.http.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = answer.Body.Close() }()
	text, _ := io.ReadAll(answer.Body) // it is in memory
	defer clear(text)
	switch {
	case v.ownInstance != "" && strings.EqualFold(answer.Header.Get(client.HeaderInstance), v.ownInstance):
		return fmt.Errorf("%s is this cluster, and not Vault: give Vault's own address with --from", v.address)
	case answer.StatusCode >= http.StatusMultipleChoices:
		return refusalIn(answer, text, method+" "+path)
	case data != nil && json.Unmarshal(text, &struct{ Data any }{data}) != nil: // the error could show a key
		return fmt.Errorf("the answer to %s %s is not that of a transit engine", method, path)
	}
	return nil
}

func refusalIn(answer *http.Response, body []byte, call string) *refusal {
	var wire struct {
		Errors []string
		Data   struct {
			Items []struct{ Error string } `json:"batch_results"`
		}
	}
	_ = json.Unmarshal(body, &wire) // without it the status must do
	for _, item := range wire.Data.Items {
		wire.Errors = append(wire.Errors, item.Error)
	}
	r := &refusal{call: call, status: answer.StatusCode, text: strings.Join(strings.Fields(strings.Join(wire.Errors, " ")), " ")}
	switch {
	case answer.StatusCode < http.StatusBadRequest:
		r.text = "it redirects. Give the address of its active node"
	case wire.Errors == nil:
		r.text = "this is no answer of Vault. Check --from"
	}
	return r
}

// names returns the sorted names of all keys. OpenBao gives them in pages, and Vault all at once.
func (v *vault) names(ctx context.Context) (all []string, err error) {
	for after := ""; ; after = all[len(all)-1] {
		var page struct{ Keys []string }
		query := url.Values{"list": {"true"}, "after": {after}, "limit": {strconv.Itoa(namesInPage)}}
		err := v.call(ctx, http.MethodGet, "keys?"+query.Encode(), nil, &page)
		if r, ok := errors.AsType[*refusal](err); ok && r.status == http.StatusNotFound && r.text == "" { // there are no more
			return all, nil
		}
		page.Keys = slices.DeleteFunc(page.Keys, func(name string) bool { return name <= after })
		if err != nil || len(page.Keys) == 0 {
			return all, err
		}
		all = append(all, slices.Sorted(slices.Values(page.Keys))...)
	}
}
