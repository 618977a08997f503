package auditsink

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"tumbler/internal/outbound"
	"tumbler/internal/textfile"
)

const (
	maxHeaders = 16 << 10 // bytes of an answer
	maxToken   = 8 << 10  // bytes

	clientLifetime = time.Minute // after this the files of the certificates are read again
)

// httpReceiver posts each batch as lines of JSON. An answer with a status of 2xx confirms it.
type httpReceiver struct {
	config Config
	target Target

	client   *http.Client
	created  time.Time
	accepted int // batches since the last call of confirm
}

// ReadToken reads Target.TokenFile.
func ReadToken(path string) (string, error) {
	token, err := textfile.ReadSecret(path)
	if err == nil && (token == "" || len(token) > maxToken || strings.ContainsFunc(token, func(c rune) bool { return c < ' ' || c > '~' })) {
		return "", fmt.Errorf("%s does not have one line of 1 to %d ASCII characters", path, maxToken)
	}
	return token, err
}

func (r *httpReceiver) send(ctx context.Context, b batch) error {
	if len(b.lines) > 0 {
		// A new buffer each time: the client may still read it after an early answer.
		body := make([]byte, 0, len(b.lines)+len(b.lines)/4)
		for line := range b.each() {
			body = append(b.encoder.Append(body, line), '\n')
		}
		if err := r.post(ctx, body); err != nil {
			return err
		}
	}
	r.accepted++
	return nil
}

func (r *httpReceiver) post(ctx context.Context, body []byte) error {
	if err := r.renewClient(); err != nil {
		return err
	}
	request, err := r.newRequest(ctx, body)
	if err != nil {
		return err
	}
	answer, err := r.client.Do(request)
	if wrapped, ok := errors.AsType[*url.Error](err); ok {
		return wrapped.Err // without the URL, which may have a secret
	} else if err != nil {
		return err
	}
	defer answer.Body.Close()
	_, _ = io.CopyN(io.Discard, answer.Body, maxHeaders) // never log the body: it may repeat a secret of the request
	text := fmt.Sprint("the receiver answered ", answer.StatusCode, " ", http.StatusText(answer.StatusCode))
	switch {
	case answer.StatusCode/100 == 2:
		return nil
	case answer.StatusCode/100 == 3:
		text += ": redirects are not followed, so configure the final URL"
	case answer.StatusCode == http.StatusRequestEntityTooLarge:
		text += ": let it accept bodies of 1 MiB"
	}
	return errors.New(text)
}

// newRequest reads the token each time, so that its file can be replaced.
func (r *httpReceiver) newRequest(ctx context.Context, body []byte) (*http.Request, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, r.target.Address, bytes.NewReader(body))
	if err != nil {
		return nil, errors.New("audit_sinks.address is not a URL")
	}
	request.Header.Set("Content-Type", "application/x-ndjson")
	request.Header.Set("User-Agent", r.config.UserAgent)
	if r.target.TokenFile == "" {
		return request, nil
	}
	token, err := ReadToken(r.target.TokenFile)
	if err != nil {
		return nil, fmt.Errorf("audit_sinks.token_file: %w", err)
	}
	if r.target.Header == "" {
		request.Header.Set("Authorization", "Bearer "+token)
	} else {
		request.Header.Set(r.target.Header, token)
	}
	return request, nil
}

func (r *httpReceiver) renewClient() error {
	if r.client != nil && time.Since(r.created) < clientLifetime {
		return nil
	}
	settings, err := r.config.TLS(r.target)
	if err != nil {
		return err
	}
	if r.client != nil {
		r.client.CloseIdleConnections()
	}
	r.created, r.client = time.Now(), outbound.NewClient(outbound.Config{
		TLS: settings, Proxy: outbound.ProxyOnly(), AnyAddress: true,
		Timeout: ioTimeout, HandshakeTimeout: ioTimeout, IdleTimeout: ioTimeout, HTTP2: true, MaxHeaderBytes: maxHeaders,
	})
	return nil
}

func (r *httpReceiver) confirm(context.Context) (batches int, _ error) {
	batches, r.accepted = r.accepted, 0
	return batches, nil
}

func (r *httpReceiver) close() {
	if r.client != nil {
		r.client.CloseIdleConnections()
	}
	r.client, r.accepted = nil, 0
}
