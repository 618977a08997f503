package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"time"

	"tumbler/cli/devcluster"
)

// The other servers of measureCalls listen on the base port plus these numbers.
const (
	trivialPort = 101
	openBaoPort = 102
)

// wrapBody is the request of a wrap: a data key of 32 bytes.
const wrapBody = `{"plaintext":"MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="}`

// poster makes the requests of all operations, so that the callers cost the same with every server.
// It uses HTTP/1.1 with one connection for each caller, since that is the cheapest for them.
type poster struct {
	http   *http.Client
	header http.Header
}

func newPoster(caFile string) (*poster, error) {
	pem, err := os.ReadFile(caFile)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, MaxIdleConnsPerHost: manyCallers}
	return &poster{&http.Client{Transport: transport}, http.Header{"Content-Type": {"application/json"}}}, err
}

// post sends a request, and decodes the answer unless into is nil. It returns an error unless the
// status says that the call has succeeded.
func (p *poster) post(ctx context.Context, url, body string, into any) error {
	return p.send(ctx, http.MethodPost, url, body, into)
}

func (p *poster) send(ctx context.Context, method, url, body string, into any) error {
	request, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader([]byte(body)))
	if err != nil {
		return err
	}
	request.Header = p.header
	response, err := p.http.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	switch {
	case err != nil:
		return err
	case response.StatusCode/100 != 2:
		return fmt.Errorf("%s: %s: %s", url, response.Status, answer)
	case into == nil:
		return nil
	}
	return json.Unmarshal(answer, into)
}

// posterWithToken returns a poster with the headers that the cluster wants.
func posterWithToken(ctx context.Context, c *devcluster.Cluster) (*poster, error) {
	p, err := newPoster(c.Path("pki/ca.pem"))
	if err != nil {
		return nil, err
	}
	var token struct {
		Value string `json:"access_token"`
	}
	form := poster{p.http, http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}}
	credentials := url.Values{"grant_type": {"urn:ibm:params:oauth:grant-type:apikey"}, "apikey": {c.APIKey}}
	if err := form.post(ctx, "https://"+c.Nodes[0].Address()+"/identity/token", credentials.Encode(), &token); err != nil {
		return nil, err
	}
	p.header.Set("Authorization", "Bearer "+token.Value)
	p.header.Set("Bluemix-Instance", c.Instance)
	return p, nil
}

// tumblerOperations returns wrap, unwrap and create, with suffix after their names. Each caller has
// a key of its own, and one of the nodes.
func tumblerOperations(ctx context.Context, p *poster, nodes []*devcluster.Node, keys []string, suffix string) ([]namedOperation, error) {
	var create, wrap, unwrap, unwrapBody [callers]string
	for i := range callers {
		create[i] = "https://" + nodes[i%len(nodes)].Address() + "/api/v2/keys"
		wrap[i], unwrap[i] = create[i]+"/"+keys[i%len(keys)]+"/actions/wrap", create[i]+"/"+keys[i%len(keys)]+"/actions/unwrap"
		var wrapped struct{ Ciphertext string }
		if err := p.post(ctx, wrap[i], wrapBody, &wrapped); err != nil {
			return nil, err
		}
		unwrapBody[i] = fmt.Sprintf(`{"ciphertext":%q}`, wrapped.Ciphertext)
	}
	const keyType = `"application/vnd.ibm.kms.key+json"`
	const newKey = `{"metadata":{"collectionType":` + keyType + `,"collectionTotal":1},"resources":[{"type":` + keyType + `,"name":"bench","extractable":false}]}`
	return []namedOperation{
		{"wrap" + suffix, func(ctx context.Context, i int) error { return p.post(ctx, wrap[i], wrapBody, nil) }},
		{"unwrap" + suffix, func(ctx context.Context, i int) error { return p.post(ctx, unwrap[i], unwrapBody[i], nil) }},
		{"create" + suffix, func(ctx context.Context, i int) error { return p.post(ctx, create[i], newKey, nil) }},
	}, nil
}

// serveTrivialHandler parses the JSON of a wrap, and answers with the plaintext. It is the most
// that a server in Go can do on this machine.
func serveTrivialHandler(clusterDir string, port int) error {
	server := &http.Server{Addr: fmt.Sprint("127.0.0.1:", port+trivialPort), ReadHeaderTimeout: time.Minute}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var in struct{ Plaintext []byte }
		if err := json.NewDecoder(r.Body).Decode(&in); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(struct{ Ciphertext []byte }{in.Plaintext}) // the caller reports a broken connection
	})
	return server.ListenAndServeTLS(clusterDir+"/pki/node-1.pem", clusterDir+"/pki/node-1.key")
}

// startServer runs a program until ctx ends, and waits until firstCall succeeds.
func startServer(ctx context.Context, servers *sync.WaitGroup, firstCall func() error, program string, args ...string) error {
	var output bytes.Buffer
	run := exec.CommandContext(ctx, program, args...)
	run.Stdout, run.Stderr = &output, &output
	if err := run.Start(); err != nil {
		return err
	}
	ended := make(chan error, 1)
	servers.Go(func() { ended <- run.Wait() })
	for began := time.Now(); ; {
		err := firstCall()
		if err == nil || time.Since(began) > time.Minute {
			return err
		}
		select {
		case failure := <-ended:
			return errors.Join(fmt.Errorf("%s has ended: %s", program, &output), failure)
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// startTrivialHandler runs serveTrivialHandler in a process of its own, like a node. It gets the
// same requests as a node.
func startTrivialHandler(ctx context.Context, p *poster, clusterDir string, port int, servers *sync.WaitGroup) (o namedOperation, err error) {
	self, err := os.Executable()
	if err != nil {
		return o, err
	}
	address := fmt.Sprintf("https://127.0.0.1:%d/", port+trivialPort)
	o = namedOperation{"trivial", func(ctx context.Context, _ int) error { return p.post(ctx, address, wrapBody, nil) }}
	return o, startServer(ctx, servers, func() error { return o.do(ctx, 0) }, self, "-trivial-handler", clusterDir, "-base-port", strconv.Itoa(port))
}

// startOpenBao runs OpenBao in its fastest form: one server that keeps its keys in memory, without
// an audit log. It returns two calls of its transit engine. It creates no keys for the measurement,
// since with thousands of them this form encrypts a hundred times more slowly.
func startOpenBao(ctx context.Context, program string, port int, servers *sync.WaitGroup) ([]namedOperation, error) {
	dir, err := os.MkdirTemp("", "tumbler-bench-openbao-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }() // it has only certificates for this run
	var p *poster
	token, address := rand.Text(), fmt.Sprint("127.0.0.1:", port+openBaoPort)
	api := "https://" + address + "/v1/"
	err = startServer(ctx, servers, func() (err error) {
		if p, err = newPoster(dir + "/vault-ca.pem"); err != nil {
			return err
		}
		p.header.Set("X-Vault-Token", token)
		return p.post(ctx, api+"sys/mounts/transit", `{"type":"transit"}`, nil)
	}, program, "server", "-dev-tls", "-dev-tls-cert-dir", dir, "-dev-listen-address", address, "-dev-root-token-id", token, "-dev-no-store-token")
	var encrypt, decrypt, decryptBody [callers]string
	for i := 0; i < callers && err == nil; i++ {
		var wrapped struct{ Data struct{ Ciphertext string } }
		encrypt[i], decrypt[i] = fmt.Sprint(api, "transit/encrypt/bench-", i), fmt.Sprint(api, "transit/decrypt/bench-", i)
		err = p.post(ctx, encrypt[i], wrapBody, &wrapped) // this also creates the key
		decryptBody[i] = fmt.Sprintf(`{"ciphertext":%q}`, wrapped.Data.Ciphertext)
	}
	return []namedOperation{
		{"openbao_encrypt", func(ctx context.Context, i int) error { return p.post(ctx, encrypt[i], wrapBody, nil) }},
		{"openbao_decrypt", func(ctx context.Context, i int) error { return p.post(ctx, decrypt[i], decryptBody[i], nil) }},
	}, err
}
