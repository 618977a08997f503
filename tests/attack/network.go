package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"tumbler/api/client"
	"tumbler/cli/pki"
)

// copyConnection reads the secret payload through a proxy that copies all bytes. Then it searches
// the copy for the payload and the API key.
func copyConnection(ctx context.Context, t *target) (string, error) {
	between, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	var copied bytes.Buffer
	ended := make(chan error, 1)
	go func() { ended <- proxyConnections(ctx, between, t.address(1, apiPort), &copied) }()
	config := t.kmsConfig(1, t.APIKey)
	config.Addresses = []string{between.Addr().String()}
	reader, err := client.NewKMS(config)
	if err != nil {
		return "", errors.Join(err, between.Close())
	}
	key, err := reader.Get(ctx, t.secretKeyID)
	reader.Close()
	if err := errors.Join(err, between.Close(), <-ended); err != nil {
		return "", err
	}
	if string(key.Payload) != secretPayload {
		return "", errors.New("the client did not get the payload through the proxy")
	}
	path := filepath.Join(t.scratch, "connection")
	if err := errors.Join(os.Mkdir(path, 0o700), os.WriteFile(filepath.Join(path, "copy"), copied.Bytes(), 0o600)); err != nil {
		return "", err
	}
	return searchForPayload(path, t.APIKey)
}

// proxyConnections forwards connections to an address, one after the other, until the listener is
// closed. It writes what both ends send to copied.
func proxyConnections(ctx context.Context, from net.Listener, to string, copied *bytes.Buffer) error {
	for {
		near, err := from.Accept()
		if errors.Is(err, net.ErrClosed) {
			return nil
		}
		if err != nil {
			return err
		}
		far, err := (&net.Dialer{}).DialContext(ctx, "tcp", to)
		if err != nil {
			return errors.Join(err, near.Close())
		}
		var mu sync.Mutex
		var both sync.WaitGroup
		for _, way := range [][2]net.Conn{{near, far}, {far, near}} {
			both.Go(func() {
				_, _ = io.Copy(way[1], io.TeeReader(way[0], lockedWriter{&mu, copied})) // ends when either end closes the connection
				way[1].Close()
			})
		}
		both.Wait()
	}
}

type lockedWriter struct {
	mu *sync.Mutex
	to io.Writer
}

func (w lockedWriter) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.to.Write(b)
}

// impersonateNode answers a client in place of a node, with a certificate from another authority.
// The client must not send its request.
func impersonateNode(ctx context.Context, t *target) (string, error) {
	path, err := t.poseAsNode(ctx, nil)
	if path != "" {
		return "the client sends a request to " + path, errors.New("the request can contain the API key")
	}
	if err == nil || !strings.Contains(err.Error(), "certificate") {
		return "", fmt.Errorf("the client should refuse the certificate, but returns: %w", err)
	}
	return "the client refuses the certificate, and sends nothing", nil
}

// poseAsNode lets a client call a server that has this TLS configuration, or with nil a certificate
// from another authority. It returns the path that the client has requested, or "", and the
// client's error.
func (t *target) poseAsNode(ctx context.Context, credentials *tls.Config) (path string, err error) {
	requested := make(chan string, 10)
	thief := httptest.NewUnstartedServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { requested <- r.URL.Path }))
	thief.Config.ErrorLog, thief.TLS = discardLog, credentials
	thief.StartTLS()
	defer thief.Close()
	config := t.kmsConfig(1, t.APIKey)
	config.Addresses = []string{thief.Listener.Addr().String()}
	caller, err := client.NewKMS(config)
	if err != nil {
		return "", err
	}
	defer caller.Close()
	_, err = caller.Get(ctx, t.secretKeyID)
	select {
	case path = <-requested:
	default:
	}
	return path, err
}

// poseWith answers a client in place of a node, with a certificate and its key in PEM. The client
// must send its request.
func (t *target) poseWith(ctx context.Context, certificate, key []byte) (string, error) {
	pair, err := tls.X509KeyPair(certificate, key)
	if err != nil {
		return "", err
	}
	path, err := t.poseAsNode(ctx, &tls.Config{Certificates: []tls.Certificate{pair}})
	if path == "" {
		return "", fmt.Errorf("the client sends nothing: %w", err)
	}
	return "the client sends a request to " + path, nil
}

// copyCA copies the certificate and the key of the cluster's CA to a new directory, and returns its
// path.
func (t *target) copyCA() (string, error) {
	dir, err := os.MkdirTemp(t.Dir, "ca-")
	if err != nil {
		return "", err
	}
	return dir, errors.Join(os.Link(t.pki(pki.CAFile), filepath.Join(dir, pki.CAFile)), os.Link(t.pki(pki.CAKeyFile), filepath.Join(dir, pki.CAKeyFile)))
}

func poseWithCAKey(ctx context.Context, t *target) (string, error) {
	dir, err := t.copyCA()
	if err == nil {
		_, err = t.Run(ctx, "pki", "node", "--number", "1", "--dir", dir)
	}
	certificate, missing := os.ReadFile(filepath.Join(dir, "node-1.pem"))
	key, missingKey := os.ReadFile(filepath.Join(dir, "node-1.key"))
	if err := errors.Join(err, missing, missingKey); err != nil {
		return "", err
	}
	return t.poseWith(ctx, certificate, key)
}

func poseWithInvitation(ctx context.Context, t *target) (string, error) {
	dir, err := t.copyCA()
	if err == nil {
		_, err = t.Run(ctx, "setup", "invite", "node-1", "node-2", "--dir", dir)
	}
	data, missing := os.ReadFile(filepath.Join(dir, "node-2.invite"))
	var invitation struct{ Certificate, Key string }
	if err := errors.Join(err, missing, json.Unmarshal(data, &invitation)); err != nil {
		return "", err
	}
	return t.poseWith(ctx, []byte(invitation.Certificate), []byte(invitation.Key))
}

// searchHealthPort searches what the health port of node 1 answers.
func searchHealthPort(ctx context.Context, t *target) (string, error) {
	dir, err := os.MkdirTemp(t.Dir, "health-")
	if err != nil {
		return "", err
	}
	for _, name := range []string{"healthz", "readyz", "metrics"} {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://127.0.0.1:%d/%s", t.Nodes[0].Port+3, name), nil)
		if err != nil {
			return "", err
		}
		answer, err := http.DefaultClient.Do(request)
		if err != nil {
			return "", err
		}
		body, err := io.ReadAll(answer.Body)
		if err := errors.Join(err, answer.Body.Close(), os.WriteFile(filepath.Join(dir, name), body, 0o600)); err != nil {
			return "", err
		}
	}
	return searchForPayload(dir, t.APIKey, t.secretKeyID, t.Dir)
}
