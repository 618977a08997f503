// Package bucket stores files in a bucket of an S3 service.
//
// It connects only to the endpoint of its configuration, and signs with the credentials in one
// file. It takes nothing from the environment, uses no proxy, follows no redirect, and does not
// call the metadata services of clouds. It never overwrites an object. The caller repeats what
// has failed, except for single parts of an upload.
package bucket

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	signer "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/smithy-go/encoding/httpbinding"

	"tumbler/internal/format/increment"
	"tumbler/internal/outbound"
	"tumbler/keystore/endpoint"
)

const (
	idleTimeout = 30 * time.Second // a request fails if no byte moves for this time
	maxDocument = 4 << 20          // bytes of a page of a list, or of an error
	maxObjects  = 1_000_000        // in a list
)

// Bucket is a client for one bucket. Its methods are safe for concurrent use.
type Bucket struct {
	config      Config
	endpoint    *url.URL
	credentials aws.Credentials
	transport   outbound.Transport

	refusesConditions atomic.Bool // the service has taken an object only without If-None-Match
}

// Open reads the files that the configuration names. It does not use the network.
func Open(c Config) (*Bucket, error) {
	address, err := ParseEndpoint(c.Endpoint)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(CheckName(c.Name), c.CheckNameInHost(), c.CheckEncryption(), c.CheckKMSKey()); err != nil {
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
	if c.NameInHost {
		address.Host = c.Name + "." + address.Host
	}
	return &Bucket{config: c, endpoint: address, credentials: credentials, transport: outbound.NewTransport(outbound.Config{
		TLS: outbound.Trust(authorities), Proxy: outbound.NoProxy(), Forbidden: errForbidden, WrapDial: watched,
		DialTimeout: idleTimeout, IdleTimeout: idleTimeout / 2, ContinueTimeout: time.Second,
		NoCompression: true, MaxIdlePerHost: parallelReads, MaxHeaderBytes: 64 << 10,
	})}, nil
}

// Close closes the idle connections.
func (b *Bucket) Close() { b.transport.CloseIdleConnections() }

// URL returns s3://BUCKET/KEY.
func (b *Bucket) URL(key string) string { return b.config.URL(key) }

const errForbidden = outbound.ForbiddenError("a bucket")

// watched makes dial return a watchedConn, and resolve the names below localhost.
func watched(dial outbound.Dial) outbound.Dial {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		// Such a name means this machine (RFC 6761, section 6.3), but not every resolver knows
		// that.
		if host, port, _ := net.SplitHostPort(address); strings.HasSuffix(host, ".localhost") {
			address = net.JoinHostPort("localhost", port)
		}
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return watchedConn{conn}, nil
	}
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
	if b.config.NameInHost {
		address.Path = "/" + r.key
	}
	address.RawPath, address.RawQuery = httpbinding.EscapePath(address.Path, false), r.query.Encode()
	out, err := http.NewRequestWithContext(ctx, r.method, address.String(), nil)
	if err != nil {
		return nil, err
	}
	if r.header != nil {
		out.Header = r.header.Clone()
	}
	if r.body == nil || r.body.Size() == 0 {
		r.bodySum = sha256.Sum256(nil)
	} else {
		out.Body, out.ContentLength = io.NopCloser(io.NewSectionReader(r.body, 0, r.body.Size())), r.body.Size()
	}
	sum := hex.EncodeToString(r.bodySum[:])
	out.Header.Set("X-Amz-Content-Sha256", sum)
	s3 := signer.NewSigner(func(o *signer.SignerOptions) { o.DisableURIPathEscaping = true })
	if err := s3.SignHTTP(ctx, b.credentials, out, sum, "s3", cmp.Or(b.config.Region, DefaultRegion), time.Now()); err != nil {
		return nil, err
	}
	answer, err := b.transport.RoundTrip(out)
	if err != nil {
		return nil, b.noAnswer(err)
	}
	if answer.StatusCode/100 != 2 {
		defer answer.Body.Close()
		return nil, b.refusal(r, answer, decodeErrorCode(answer.Body))
	}
	return answer, nil
}

// send is like do, for an answer whose body does not matter.
func (b *Bucket) send(ctx context.Context, r request) (http.Header, error) {
	answer, err := b.do(ctx, r)
	if err != nil {
		return nil, err
	}
	return answer.Header, answer.Body.Close()
}

// document has the fields of all answers in XML that this package reads.
type document struct {
	XMLName  xml.Name
	Code     string // of an error
	UploadID string `xml:"UploadId"`

	Contents      []Object
	Folders       []string  `xml:"CommonPrefixes>Prefix"`
	Uploads       []upload  `xml:"Upload"`
	Versions      []version `xml:"Version"`
	DeleteMarkers []version `xml:"DeleteMarker"`

	IsTruncated           bool
	NextContinuationToken string
	NextKeyMarker         string
	NextUploadIDMarker    string `xml:"NextUploadIdMarker"`
	NextVersionIDMarker   string `xml:"NextVersionIdMarker"`
}

// decodeDocument reads an answer. It returns an error unless its outer element is root.
func decodeDocument(body io.Reader, root string) (d document, err error) {
	err = xml.NewDecoder(io.LimitReader(body, maxDocument)).Decode(&d)
	if !endpoint.IsWord(d.Code) {
		d.Code = ""
	}
	if d.XMLName.Local != root {
		return d, errNotS3
	} else if err != nil {
		return d, errIncomplete
	}
	return d, nil
}

// ask sends a request whose answer is a document with the outer element root.
func (b *Bucket) ask(ctx context.Context, r request, root string) (document, error) {
	answer, err := b.do(ctx, r)
	if err != nil {
		return document{}, err
	}
	defer answer.Body.Close()
	d, err := decodeDocument(answer.Body, root)
	if d.XMLName.Local == "Error" { // CompleteMultipartUpload can fail after it has sent status 200
		return d, b.refusal(r, answer, d.Code)
	} else if err != nil {
		return d, fmt.Errorf("%s: %w", b.endpoint.Host, err)
	}
	return d, nil
}

// Get returns the content of an object, which the caller must close, and its size; -1: unknown.
func (b *Bucket) Get(ctx context.Context, key string) (io.ReadCloser, int64, error) {
	answer, err := b.do(ctx, request{method: http.MethodGet, key: key})
	if err != nil {
		return nil, 0, err
	}
	return answer.Body, answer.ContentLength, nil
}

// Delete deletes an object. It is no error if there is none. A bucket with versioning only hides
// the object behind a delete marker.
func (b *Bucket) Delete(ctx context.Context, key string) error {
	if _, err := b.send(ctx, request{method: http.MethodDelete, key: key}); !errors.Is(err, ErrNotFound) {
		return err
	}
	return nil
}

// Object describes an object in a list.
type Object struct {
	Key          string
	Size         int64 // bytes
	LastModified time.Time
}

// eachPage calls visit for each page of a list of objects, versions or uploads.
func (b *Bucket) eachPage(ctx context.Context, query url.Values, root string, visit func(document)) error {
	for count := 0; count < maxObjects; {
		page, err := b.ask(ctx, request{method: http.MethodGet, query: query}, root)
		if err != nil {
			return err
		}
		if visit(page); !page.IsTruncated {
			return nil
		}
		before, hasMarker := query.Encode(), false
		for name, next := range map[string]string{
			"continuation-token": page.NextContinuationToken, "key-marker": page.NextKeyMarker,
			"upload-id-marker": page.NextUploadIDMarker, "version-id-marker": page.NextVersionIDMarker,
		} {
			if query.Del(name); next != "" {
				query[name], hasMarker = []string{next}, true
			}
		}
		if !hasMarker || query.Encode() == before {
			return fmt.Errorf("%s: %w", b.endpoint.Host, errIncomplete)
		}
		count += max(1, len(page.Contents)+len(page.Folders)+len(page.Uploads)+len(page.Versions)+len(page.DeleteMarkers))
	}
	return fmt.Errorf("%s has more than %d objects: give a longer prefix, or delete some", b.URL(query.Get("prefix")), maxObjects)
}

// maxFolders is how many folders eachPageBelow collects before it stops looking for more.
const maxFolders = 1000

// eachPageBelow is like eachPage, but does not enter the folders of increments, which have
// thousands of objects.
func (b *Bucket) eachPageBelow(ctx context.Context, query url.Values, root string, visit func(document)) error {
	folders := []string{query.Get("prefix")}
	for i := 0; i < len(folders); i++ {
		one := maps.Clone(query)
		if one["prefix"] = folders[i : i+1]; len(folders) <= maxFolders { // otherwise the service lists all below the folder
			one.Set("delimiter", "/")
		}
		err := b.eachPage(ctx, one, root, func(page document) {
			visit(page)
			for _, below := range page.Folders {
				if one.Has("delimiter") && below != folders[i] && !strings.HasSuffix(below, increment.FolderSuffix+"/") {
					folders = append(folders, below)
				}
			}
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// List returns the objects whose keys begin with prefix.
func (b *Bucket) List(ctx context.Context, prefix string) (all []Object, err error) {
	err = b.eachPage(ctx, url.Values{"list-type": {"2"}, "prefix": {prefix}}, "ListBucketResult", func(page document) {
		for _, o := range page.Contents {
			if strings.HasPrefix(o.Key, prefix) {
				all = append(all, o)
			}
		}
	})
	if err != nil {
		return nil, err
	}
	return all, nil
}

// version is a version of an object, or a delete marker.
type version struct {
	Object
	IsLatest bool
}

// ListHidden returns the objects whose keys begin with prefix, and that a delete marker hides. It
// returns none if the service or the access key cannot list versions.
func (b *Bucket) ListHidden(ctx context.Context, prefix string) (all []Object, err error) {
	marked := map[string]bool{}
	err = b.eachPageBelow(ctx, url.Values{"versions": {""}, "prefix": {prefix}}, "ListVersionsResult", func(page document) {
		for _, marker := range page.DeleteMarkers {
			if marker.IsLatest && strings.HasPrefix(marker.Key, prefix) {
				marked[marker.Key] = true
			}
		}
		for _, v := range page.Versions { // the newest of each key comes first
			if marked[v.Key] {
				all = append(all, v.Object)
				delete(marked, v.Key)
			}
		}
	})
	if isUnsupported(err) || errors.Is(err, ErrDenied) {
		return all, nil
	}
	return all, err
}

// asPrefix returns the prefix of the keys below a folder.
func asPrefix(folder string) string {
	if folder = strings.TrimSuffix(folder, "/"); folder == "" || folder == "." {
		return ""
	}
	return folder + "/"
}
