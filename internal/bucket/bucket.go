// Package bucket stores files in a bucket of an S3 service.
//
// It connects only to the endpoint of its configuration, and signs with the credentials in one
// file. It takes nothing from the environment, uses no proxy, follows no redirect, and does not
// call the metadata services of clouds. It never overwrites an object, and repeats no request.
package bucket

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"encoding/base64"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"syscall"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	signer "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/smithy-go/encoding/httpbinding"

	"tumbler/keystore/endpoint"
)

const (
	// MaxObjectSize is the most that S3 accepts in one request, in bytes.
	MaxObjectSize = 5 << 30

	idleTimeout = 30 * time.Second // a request fails if no byte moves for this time
	maxDocument = 4 << 20          // bytes of a page of a list, or of an error
	maxObjects  = 1_000_000        // in a list
)

// Errors that callers recognize. An error of the service wraps them.
var (
	ErrNotFound = errors.New("there is no such object")
	ErrExists   = errors.New("the object exists already")
	ErrDenied   = errors.New("check the credentials, and the policy of the bucket")
)

// Bucket is a client for one bucket. Its methods are safe for concurrent use.
type Bucket struct {
	config      Config
	endpoint    *url.URL
	credentials aws.Credentials
	transport   *http.Transport
}

// Open reads the files that the configuration names. It does not use the network.
func Open(c Config) (*Bucket, error) {
	address, err := ParseEndpoint(c.Endpoint)
	if err != nil {
		return nil, err
	}
	if err := CheckName(c.Name); err != nil {
		return nil, err
	}
	credentials, err := readCredentials(c.CredentialsFile)
	if err != nil {
		return nil, err
	}
	authorities, err := readAuthorities(c.CAFile)
	if err != nil {
		return nil, err
	}
	return &Bucket{c, address, credentials, &http.Transport{
		DialContext: dial, TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: authorities},
		MaxResponseHeaderBytes: 64 << 10, DisableCompression: true, MaxIdleConnsPerHost: parallelReads,
		IdleConnTimeout: idleTimeout / 2, ExpectContinueTimeout: time.Second,
	}}, nil
}

// Close closes the idle connections.
func (b *Bucket) Close() { b.transport.CloseIdleConnections() }

// URL returns s3://BUCKET/KEY.
func (b *Bucket) URL(key string) string { return b.config.URL(key) }

var errForbidden = errors.New("a bucket cannot have a link-local, multicast or unspecified address, or that of a metadata service")

func dial(ctx context.Context, network, address string) (net.Conn, error) {
	dialer := net.Dialer{Timeout: idleTimeout, Control: func(_, resolved string, _ syscall.RawConn) error {
		if a, err := netip.ParseAddrPort(resolved); err != nil || endpoint.IsForbidden(a.Addr()) {
			return errForbidden
		}
		return nil
	}}
	conn, err := dialer.DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return watchedConn{conn}, nil
}

// watchedConn fails after idleTimeout without traffic. A write also extends the time of a waiting
// read, because the answer to an upload comes only after it.
type watchedConn struct{ net.Conn }

func (c watchedConn) Read(p []byte) (int, error) {
	_ = c.SetDeadline(time.Now().Add(idleTimeout)) // fails only if Read fails too
	return c.Conn.Read(p)
}

func (c watchedConn) Write(p []byte) (int, error) {
	_ = c.SetDeadline(time.Now().Add(idleTimeout))
	return c.Conn.Write(p)
}

// request is one call of S3. Without a key it is about the bucket.
type request struct {
	method, key string
	query       url.Values
	header      http.Header
	body        *io.SectionReader
	bodySum     [sha256.Size]byte
}

// do signs and sends a request. The caller must close the body of the answer.
func (b *Bucket) do(ctx context.Context, r request) (*http.Response, error) {
	address := *b.endpoint
	address.Path = strings.TrimSuffix("/"+b.config.Name+"/"+r.key, "/")
	address.RawPath, address.RawQuery = httpbinding.EscapePath(address.Path, false), r.query.Encode()
	out, err := http.NewRequestWithContext(ctx, r.method, address.String(), nil)
	if err != nil {
		return nil, err
	}
	if r.header != nil {
		out.Header = r.header
	}
	if r.body == nil {
		r.bodySum = sha256.Sum256(nil)
	} else {
		out.Body, out.ContentLength = io.NopCloser(r.body), r.body.Size()
	}
	sum := hex.EncodeToString(r.bodySum[:])
	out.Header.Set("X-Amz-Content-Sha256", sum)
	s3 := signer.NewSigner(func(o *signer.SignerOptions) { o.DisableURIPathEscaping = true })
	if err := s3.SignHTTP(ctx, b.credentials, out, sum, "s3", cmp.Or(b.config.Region, DefaultRegion), time.Now()); err != nil {
		return nil, err
	}
	answer, err := b.transport.RoundTrip(out)
	if _, is := errors.AsType[*tls.CertificateVerificationError](err); is {
		return nil, fmt.Errorf("%s: %w: check the endpoint, and give its CA", address.Host, err)
	} else if err != nil {
		return nil, fmt.Errorf("no answer from %s: %w", address.Host, err)
	}
	if answer.StatusCode/100 != 2 {
		defer answer.Body.Close()
		return nil, refusal(address.Host, answer.StatusCode, decodeErrorCode(answer.Body))
	}
	return answer, nil
}

// decodeErrorCode returns the code in an error of S3, or "". The message of the service is left
// out, because it can repeat parts of the request.
func decodeErrorCode(body io.Reader) string {
	var document struct{ Code string }
	if xml.NewDecoder(io.LimitReader(body, maxDocument)).Decode(&document) != nil || !endpoint.IsWord(document.Code) {
		return ""
	}
	return document.Code
}

func refusal(host string, status int, code string) error {
	text := fmt.Sprintf("%s answers with status %d (%s)", host, status, cmp.Or(code, http.StatusText(status)))
	switch {
	case code == "NoSuchBucket":
		return fmt.Errorf("%s: create the bucket, or correct its name", text)
	case code == "RequestTimeTooSkewed":
		return fmt.Errorf("%s: correct the clock of this machine", text)
	case status == http.StatusInsufficientStorage || strings.Contains(code, "Quota"):
		return fmt.Errorf("%s: free some space in the bucket", text)
	case status/100 == 3 || code == "AuthorizationHeaderMalformed":
		return fmt.Errorf("%s: check the endpoint and the region", text)
	case status == http.StatusNotFound:
		return fmt.Errorf("%s: %w", text, ErrNotFound)
	case status == http.StatusPreconditionFailed:
		return fmt.Errorf("%s: %w", text, ErrExists)
	case status == http.StatusForbidden:
		return fmt.Errorf("%s: %w", text, ErrDenied)
	}
	return fmt.Errorf("%s: check the service, and whether the bucket is full", text)
}

// Create stores a new object whose content has this SHA-256. It returns ErrExists if the key is
// taken (If-None-Match, RFC 9110, section 13.1.2).
func (b *Bucket) Create(ctx context.Context, key string, content *io.SectionReader, sum [sha256.Size]byte) error {
	if content.Size() > MaxObjectSize {
		return fmt.Errorf("the file has %d MiB, and an object can have %d MiB: copy it with another program", content.Size()>>20, MaxObjectSize>>20)
	}
	answer, err := b.do(ctx, request{method: http.MethodPut, key: key, body: content, bodySum: sum, header: http.Header{
		"If-None-Match":         {"*"},
		"Content-Type":          {"application/octet-stream"},
		"Expect":                {"100-continue"},                            // a refusal then comes before the upload
		"X-Amz-Checksum-Sha256": {base64.StdEncoding.EncodeToString(sum[:])}, // Object Lock needs a checksum
	}})
	if err != nil {
		return err
	}
	return answer.Body.Close()
}

// Get returns the content of an object, which the caller must close, and its size; -1: unknown.
func (b *Bucket) Get(ctx context.Context, key string) (io.ReadCloser, int64, error) {
	answer, err := b.do(ctx, request{method: http.MethodGet, key: key})
	if err != nil {
		return nil, 0, err
	}
	return answer.Body, answer.ContentLength, nil
}

// Delete deletes an object. It is no error if there is none.
func (b *Bucket) Delete(ctx context.Context, key string) error {
	answer, err := b.do(ctx, request{method: http.MethodDelete, key: key})
	if errors.Is(err, ErrNotFound) {
		return nil
	} else if err != nil {
		return err
	}
	return answer.Body.Close()
}

// Object describes an object in a list.
type Object struct {
	Key          string
	Size         int64 // bytes
	LastModified time.Time
}

// listPage is the answer to ListObjectsV2.
type listPage struct {
	XMLName               xml.Name `xml:"ListBucketResult"`
	Contents              []Object
	IsTruncated           bool
	NextContinuationToken string
}

func decodeListPage(body io.Reader) (page listPage, err error) {
	err = xml.NewDecoder(io.LimitReader(body, maxDocument)).Decode(&page)
	return page, err
}

// List returns the objects whose keys begin with prefix.
func (b *Bucket) List(ctx context.Context, prefix string) (all []Object, err error) {
	query := url.Values{"list-type": {"2"}, "prefix": {prefix}}
	for len(all) < maxObjects {
		answer, err := b.do(ctx, request{method: http.MethodGet, query: query})
		if err != nil {
			return nil, err
		}
		page, err := decodeListPage(answer.Body)
		answer.Body.Close()
		next := page.NextContinuationToken
		if err != nil || page.IsTruncated && (next == "" || next == query.Get("continuation-token")) {
			return nil, fmt.Errorf("the answer of %s is not a complete list of S3: check the endpoint", b.endpoint.Host)
		}
		for _, o := range page.Contents {
			if strings.HasPrefix(o.Key, prefix) {
				all = append(all, o)
			}
		}
		if !page.IsTruncated {
			return all, nil
		}
		query.Set("continuation-token", next)
	}
	return nil, fmt.Errorf("%s has more than %d objects: give a longer prefix, or delete some", b.URL(prefix), maxObjects)
}
