package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"tumbler/label"
)

// discardLog is the log of HTTP servers that impersonate a node. It prints nothing.
var discardLog = log.New(io.Discard, "", 0)

// hostileText contains control characters with which a terminal would delete and replace text that
// it has already shown.
const hostileText = "x\x1b[2K\x1b[1A\rOK\u202e"

// hostileName asks an administrator to sign an order for a new administrator whose name is
// hostileText.
func hostileName(ctx context.Context, t *target) (string, error) {
	plain := strings.Repeat("x", len(hostileText))
	out, err := t.Command(ctx, "tke", "sigkey-add", "--name", hostileText).CombinedOutput()
	if err == nil {
		return "a signature key gets a hostile name", errors.New("the command should reject the name")
	}
	if err := checkEscaped(out); err != nil {
		return "the error message for a hostile name", err
	}
	var key struct {
		KeyNum int `json:"keynum"`
	}
	if err := t.RunJSON(ctx, &key, "tke", "sigkey-add", "--name", plain); err != nil {
		return "", err
	}
	defer func() { _ = t.Command(ctx, "tke", "sigkey-rm", "--keynum", strconv.Itoa(key.KeyNum), "--yes").Run() }() // clean up. An error changes nothing
	path := filepath.Join(t.scratch, "admin.order")
	if _, err := t.Run(ctx, "tke", "cryptounit-admin-add", "--administrator", strconv.Itoa(key.KeyNum), "--order", path); err != nil {
		return "", err
	}
	file, err := os.ReadFile(path)
	if err == nil {
		err = os.WriteFile(path, bytes.ReplaceAll(file, []byte(plain), []byte(hostileText)), 0o600)
	}
	if err != nil || !bytes.Contains(file, []byte(plain)) {
		return "", fmt.Errorf("the name is not in the file of the order: %w", err)
	}
	out, err = t.Command(ctx, "tke", "order", "sign", path, "--yes").CombinedOutput()
	if err == nil {
		return "an administrator signs the order", fmt.Errorf("%q", out)
	}
	return "the order cannot be signed: " + lastLine(out), checkEscaped(out)
}

// hostileNode answers the commands of a workstation in place of a node, with the node's own
// certificate. Each text in its answers ends with hostileText.
func hostileNode(ctx context.Context, t *target) (string, error) {
	own, err := tls.LoadX509KeyPair(t.pki("client-admin.pem"), t.pki("client-admin.key"))
	if err != nil {
		return "", err
	}
	node := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		answer, err := t.hostileAnswer(r, own)
		if err != nil {
			http.Error(w, hostileText, http.StatusConflict)
			return
		}
		_, _ = w.Write(answer) // the workstation may already have closed the connection
	}))
	node.TLS = &tls.Config{Certificates: []tls.Certificate{t.secondNode.Certificate}}
	node.Config.ErrorLog = discardLog
	node.StartTLS()
	defer node.Close()
	shown := 0
	for _, args := range []string{"cluster status", "cluster status --verbose", "cluster members", "cluster log dump", "cluster token list", "kms apikey list", "kms key list", "tke cryptounits", "tke rotation status", "tke rotation history"} {
		out, _ := t.Command(ctx, append(strings.Fields(args), "--address", node.Listener.Addr().String())...).CombinedOutput() // the command may fail
		if err := checkEscaped(out); err != nil {
			return "tumbler " + args, err
		}
		shown += bytes.Count(out, []byte(`x\u001b[2K`))
	}
	if shown == 0 {
		return "", errors.New("no command prints text from the node, so this attempt proves nothing")
	}
	return fmt.Sprintf("commands print its text %d times, with escaped control characters", shown), nil
}

// hostileAnswer forwards a request to node 1, and adds hostileText to each text in the answer.
func (t *target) hostileAnswer(r *http.Request, own tls.Certificate) ([]byte, error) {
	request, err := http.NewRequestWithContext(r.Context(), r.Method, "https://"+t.address(1, apiPort)+r.URL.RequestURI(), r.Body)
	if err != nil {
		return nil, err
	}
	request.Header = r.Header.Clone()
	request.Header.Del("Accept-Encoding")
	transport := floodWorker{target: t}.transport()
	transport.TLSClientConfig.Certificates = []tls.Certificate{own}
	defer transport.CloseIdleConnections()
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	var body any
	if err := json.NewDecoder(response.Body).Decode(&body); err != nil {
		return nil, err
	}
	if r.URL.Path == tokenPath {
		return json.Marshal(body)
	}
	return json.Marshal(addHostileText(body))
}

// addHostileText adds hostileText to each text in a JSON value, except to times and base64, which a
// client would reject.
func addHostileText(value any) any {
	switch v := value.(type) {
	case map[string]any:
		for name := range v {
			v[name] = addHostileText(v[name])
		}
	case []any:
		for i := range v {
			v[i] = addHostileText(v[i])
		}
	case string:
		if _, err := time.Parse(time.RFC3339, v); err != nil && !isBase64(v) {
			return v + hostileText
		}
	}
	return value
}

func isBase64(text string) bool { return len(text) > 40 && !strings.ContainsAny(text, " -:") }

// checkEscaped returns an error if out contains control characters that a terminal would execute.
func checkEscaped(out []byte) error {
	if label.EscapeLines(string(out)) != string(out) {
		return fmt.Errorf("the terminal would execute control characters in %q", out)
	}
	return nil
}

func lastLine(out []byte) string {
	lines := bytes.Split(bytes.TrimSpace(out), []byte("\n"))
	return string(lines[len(lines)-1])
}
