package bucket

import (
	"bytes"
	"cmp"
	"context"
	"crypto/fips140"
	"crypto/md5"
	"crypto/sha256"
	"encoding/base64"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"tumbler/internal/retry"
)

const (
	// PartSize is the most that Create sends in one request, in bytes, unless the object would then
	// have too many parts.
	PartSize = 16 << 20

	maxParts       = 10_000  // S3's limit for an object
	maxRequestSize = 5 << 30 // S3's limit for a request, in bytes
	partAttempts   = 3
	partPause      = 500 * time.Millisecond // before the second attempt
	abortTimeout   = 5 * time.Second        // a node that stops waits this long

	headerEncryption = "X-Amz-Server-Side-Encryption"
	headerChecksum   = "X-Amz-Checksum-Sha256"
)

// Create stores a new object whose content has this SHA-256. It returns ErrExists if the key is
// taken. It uploads more than PartSize in parts, and aborts that upload if it fails. The service
// then checks each part, but not sum. Two calls for one key must not run at the same time.
func (b *Bucket) Create(ctx context.Context, key string, content *io.SectionReader, sum [sha256.Size]byte) error {
	if content.Size() > PartSize {
		// MinIO lists uploads only by their whole key, so AbortUploads does not find them there.
		_, _ = b.abortUploadsOf(ctx, key) // the backup matters more than old parts
		err := b.createInParts(ctx, key, content)
		if isRefused := errors.Is(err, errUnsupported) || errors.Is(err, ErrDenied); !isRefused || content.Size() > maxRequestSize {
			return err
		}
	}
	return b.createWhole(ctx, key, content, sum)
}

func (b *Bucket) createWhole(ctx context.Context, key string, content *io.SectionReader, sum [sha256.Size]byte) error {
	r := request{method: http.MethodPut, key: key, body: content, bodySum: sum, header: b.objectHeader()}
	r.header.Set("Expect", "100-continue")                                  // a refusal then comes before the upload
	r.header.Set(headerChecksum, base64.StdEncoding.EncodeToString(sum[:])) // Object Lock needs a checksum
	return b.unlessTaken(ctx, r, func(r request) error {
		_, err := b.send(ctx, r)
		return err
	})
}

// objectHeader returns the headers that describe a new object.
func (b *Bucket) objectHeader() http.Header {
	header := http.Header{"Content-Type": {"application/octet-stream"}}
	if b.config.Encryption != "" {
		header.Set(headerEncryption, b.config.Encryption)
	}
	if b.config.KMSKey != "" {
		header.Set(headerEncryption+"-Aws-Kms-Key-Id", b.config.KMSKey)
	}
	return header
}

// unlessTaken sends a request that creates an object, with If-None-Match (RFC 9110, section
// 13.1.2). If the service refuses that header, unlessTaken looks for the object itself.
func (b *Bucket) unlessTaken(ctx context.Context, r request, send func(request) error) error {
	if !b.refusesConditions.Load() {
		r.header.Set("If-None-Match", "*")
		if err := send(r); !errors.Is(err, errUnsupported) {
			return err
		}
		r.header.Del("If-None-Match")
	}
	found, err := b.List(ctx, r.key)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(found, func(o Object) bool { return o.Key == r.key }) {
		return ErrExists
	}
	err = send(r)
	b.refusesConditions.Store(err == nil)
	return err
}

// upload is an upload in parts that has begun.
type upload struct {
	Key string
	ID  string `xml:"UploadId"`
}

func (u upload) request(method string) request {
	return request{method: method, key: u.Key, query: url.Values{"uploadId": {u.ID}}, header: http.Header{}}
}

// completion is the body of CompleteMultipartUpload.
type completion struct {
	XMLName xml.Name `xml:"http://s3.amazonaws.com/doc/2006-03-01/ CompleteMultipartUpload"`
	Parts   []part   `xml:"Part"`
}

type part struct {
	PartNumber     int
	ETag           string
	ChecksumSHA256 string `xml:",omitempty"`
}

// partSizeFor returns the size of all parts of an object but the last.
func partSizeFor(size int64) int64 { return max(PartSize, (size+maxParts-1)/maxParts) }

func (b *Bucket) createInParts(ctx context.Context, key string, content *io.SectionReader) (err error) {
	u, err := b.beginUpload(ctx, key)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortTimeout)
			defer cancel()
			_ = b.abort(ctx, u) // otherwise AbortUploads does it later
		}
	}()
	var done completion
	for at, step := int64(0), partSizeFor(content.Size()); at < content.Size(); at += step {
		p, err := b.sendPart(ctx, u, len(done.Parts)+1, io.NewSectionReader(content, at, min(step, content.Size()-at)))
		if err != nil {
			return fmt.Errorf("uploading part %d: %w", p.PartNumber, err)
		}
		done.Parts = append(done.Parts, p)
	}
	body, err := xml.Marshal(done)
	if err != nil {
		return err
	}
	r := u.request(http.MethodPost)
	r.body, r.bodySum = sectionOf(body), sha256.Sum256(body)
	r.header.Set("Content-Type", "application/xml")
	return b.unlessTaken(ctx, r, func(r request) error {
		_, err := b.ask(ctx, r, "CompleteMultipartUploadResult")
		return err
	})
}

func sectionOf(data []byte) *io.SectionReader {
	return io.NewSectionReader(bytes.NewReader(data), 0, int64(len(data)))
}

func (b *Bucket) beginUpload(ctx context.Context, key string) (upload, error) {
	r := request{method: http.MethodPost, key: key, query: url.Values{"uploads": {""}}, header: b.objectHeader()}
	if fips140.Enabled() { // see sendPart
		r.header.Set("X-Amz-Checksum-Algorithm", "SHA256")
	}
	begun, err := b.ask(ctx, r, "InitiateMultipartUploadResult")
	if err == nil && begun.UploadID == "" {
		err = errNotS3
	}
	return upload{key, begun.UploadID}, err
}

// sendPart uploads a part, and tries again after a temporary failure. The signature covers the
// part's SHA-256. Object Lock needs a further checksum. That is MD5, which most services know,
// except in FIPS mode.
func (b *Bucket) sendPart(ctx context.Context, u upload, number int, content *io.SectionReader) (part, error) {
	p, r := part{PartNumber: number}, u.request(http.MethodPut)
	signed, further, name := sha256.New(), sha256.New(), headerChecksum
	if !fips140.Enabled() {
		further, name = md5.New(), "Content-Md5"
	}
	if _, err := io.Copy(io.MultiWriter(signed, further), content); err != nil {
		return p, err
	}
	r.body, r.bodySum = content, [sha256.Size]byte(signed.Sum(nil))
	r.query.Set("partNumber", strconv.Itoa(number))
	r.header.Set("Expect", "100-continue")
	r.header.Set(name, base64.StdEncoding.EncodeToString(further.Sum(nil)))
	backoff := retry.Backoff{First: partPause, Longest: 2 * partPause}
	for attempt := 1; ; attempt++ {
		header, err := b.send(ctx, r)
		if !errors.Is(err, errTemporary) || attempt == partAttempts {
			p.ETag, p.ChecksumSHA256 = header.Get("ETag"), r.header.Get(headerChecksum)
			return p, err
		}
		if !retry.Sleep(ctx, backoff.Pause(attempt)) {
			return p, err
		}
	}
}

func (b *Bucket) abort(ctx context.Context, u upload) error {
	if _, err := b.send(ctx, u.request(http.MethodDelete)); err != nil && !errors.Is(err, ErrNotFound) {
		return fmt.Errorf("aborting the upload of %s: %w", b.URL(u.Key), err)
	}
	return nil
}

// AbortUploads aborts the unfinished uploads below a folder, so that the service deletes their
// parts, and returns their number. It would also abort an upload that Create is sending there. It
// is no error if the service has no list of uploads.
func (b *Bucket) AbortUploads(ctx context.Context, folder string) (int, error) {
	prefix := asPrefix(folder)
	if prefix == "" {
		return 0, errors.New("aborting uploads needs a folder, since other programs may use the bucket")
	}
	return b.abortUploads(ctx, prefix, func(key string) bool { return strings.HasPrefix(key, prefix) })
}

func (b *Bucket) abortUploadsOf(ctx context.Context, key string) (int, error) {
	return b.abortUploads(ctx, key, func(other string) bool { return other == key })
}

func (b *Bucket) abortUploads(ctx context.Context, prefix string, isOwn func(key string) bool) (aborted int, err error) {
	var all []upload
	err = b.eachPage(ctx, url.Values{"uploads": {""}, "prefix": {prefix}}, "ListMultipartUploadsResult", func(page document) {
		all = append(all, page.Uploads...)
	})
	if isUnsupported(err) {
		err = nil
	} else if err != nil {
		err = fmt.Errorf("listing the unfinished uploads of %s: %w", b.URL(prefix), err)
	}
	for _, u := range all {
		if !isOwn(u.Key) || u.ID == "" { // without an id, the request could delete the object
			continue
		}
		if failed := b.abort(ctx, u); failed != nil {
			return aborted, cmp.Or(err, failed)
		}
		aborted++
	}
	return aborted, err
}
