package bucket

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
)

// Errors that callers recognize. An error of the service wraps them.
var (
	ErrNotFound = errors.New("there is no such object")
	ErrExists   = errors.New("the object exists already")
	ErrDenied   = errors.New("check the credentials, and the policy of the bucket")
	ErrArchived = errors.New("the object is archived: restore it from the archive with the tools of the service")
	// ErrHidden wraps ErrNotFound.
	ErrHidden error = advice{"a delete marker hides the object: remove the marker as docs/operate/buckets.md says", ErrNotFound}
)

var (
	errNotS3       = errors.New("the answer is not a document of S3: check the endpoint")
	errIncomplete  = errors.New("the answer is incomplete: try again, and check the endpoint")
	errUnsupported = errors.New("the service does not accept this request: `tumbler cluster backup check-bucket` shows what it supports")
	errTemporary   = errors.New("the service is busy or has a fault: try again later, and check whether it is full")
)

// isUnsupported reports whether the service does not know a request.
func isUnsupported(err error) bool {
	return errors.Is(err, errUnsupported) || errors.Is(err, errNotS3)
}

// advice is an error with its own text, which callers recognize as another error.
type advice struct {
	text string
	kind error
}

func (a advice) Error() string { return a.text }
func (a advice) Unwrap() error { return a.kind }

// decodeErrorCode returns the code in an error of S3, or "". The message of the service is left
// out, because it can repeat parts of the request.
func decodeErrorCode(body io.Reader) string {
	d, _ := decodeDocument(body, "Error") // without a code, the status decides
	return d.Code
}

// noAnswer explains an error of the connection.
func (b *Bucket) noAnswer(err error) error {
	if _, is := errors.AsType[x509.HostnameError](err); is && b.config.NameInHost {
		return fmt.Errorf("%s: %w: give the endpoint without the name of the bucket, and use a bucket without dots in its name", b.endpoint.Host, err)
	}
	if _, is := errors.AsType[*tls.CertificateVerificationError](err); is {
		return fmt.Errorf("%s: %w: check the endpoint, and give its CA", b.endpoint.Host, err)
	}
	return advice{fmt.Sprintf("no answer from %s: %v", b.endpoint.Host, err), errors.Join(err, errTemporary)}
}

// refusal explains an error of the service. Its code says more than its status, if it is known.
func (b *Bucket) refusal(r request, answer *http.Response, code string) error {
	return fmt.Errorf("%s answers with status %d (%s): %w", b.endpoint.Host, answer.StatusCode,
		cmp.Or(code, http.StatusText(answer.StatusCode)), cmp.Or(adviceForCode(code), adviceForStatus(r, answer)))
}

var (
	errFull   = errors.New("free some space in the bucket")
	errRegion = errors.New("check the endpoint and the region")
)

func adviceForCode(code string) error {
	switch code {
	case "NoSuchBucket":
		return errors.New("create the bucket, or correct its name")
	case "RequestTimeTooSkewed":
		return errors.New("correct the clock of this machine")
	case "AuthorizationHeaderMalformed", "IllegalLocationConstraintException":
		return errRegion
	case "SecondLevelDomainForbidden", "PathStyleDomainForbidden", "VirtualHostDomainRequired": // Alibaba, Tencent, Huawei
		return errors.New("the service wants the bucket in the host name: set backup.bucket.name_in_host, or give --bucket-name-in-host")
	case "ExpiredToken", "InvalidToken", "TokenRefreshRequired":
		return errors.New("the session token has expired, or is wrong: put new credentials into the file")
	case "InvalidAccessKeyId", "SignatureDoesNotMatch":
		return advice{"check the credentials: the id or the secret of the access key is wrong", ErrDenied}
	case "InvalidObjectState":
		return ErrArchived
	case "PreconditionFailed":
		return ErrExists
	case "NoSuchUpload":
		return advice{"the upload was aborted: check the lifecycle rules of the bucket, and that no copy of this node is running", ErrNotFound}
	case "EntityTooLarge":
		return errors.New("the service accepts no object or part of this size: raise its limit")
	case "BadDigest", "XAmzContentSHA256Mismatch":
		return advice{"the data has changed on its way: check the disk and the network", errTemporary}
	case "InternalError", "SlowDown", "RequestTimeout", "ConditionalRequestConflict":
		return errTemporary
	}
	if strings.Contains(code, "Quota") {
		return errFull
	}
	return nil
}

func adviceForStatus(r request, answer *http.Response) error {
	switch answer.StatusCode {
	case http.StatusNotFound:
		if r.key == "" {
			return advice{"check the endpoint: it must be the address of the service, without the name of the bucket", errNotS3}
		} else if answer.Header.Get("X-Amz-Delete-Marker") == "true" {
			return ErrHidden
		}
		return ErrNotFound
	case http.StatusUnauthorized, http.StatusForbidden:
		return fmt.Errorf("%w: the request needs %s", ErrDenied, r.needs())
	case http.StatusUnavailableForLegalReasons: // IBM
		return advice{"a retention rule or a legal hold protects the object: wait until it ends", ErrDenied}
	case http.StatusPreconditionFailed:
		return ErrExists
	case http.StatusInsufficientStorage:
		return errFull
	case http.StatusTooManyRequests:
		return errTemporary
	case http.StatusBadRequest, http.StatusMethodNotAllowed, http.StatusNotImplemented:
		if r.header.Get(headerEncryption) != "" {
			return advice{"check that the service has this encryption, and the KMS key for it", errUnsupported}
		}
		return errUnsupported
	}
	switch answer.StatusCode / 100 {
	case 3:
		return errRegion
	case 5:
		return errTemporary
	}
	return errors.New("look this error up in the manual of the service")
}

// needs returns what a policy must allow for the request.
func (r request) needs() string {
	switch {
	case r.key == "" && r.query.Has("uploads"):
		return "s3:ListBucketMultipartUploads"
	case r.key == "":
		return "s3:ListBucket"
	case r.method == http.MethodGet:
		return "s3:GetObject"
	case r.method == http.MethodDelete && r.query.Has("uploadId"):
		return "s3:AbortMultipartUpload"
	case r.method == http.MethodDelete:
		return "s3:DeleteObject, and that no lock protects the object"
	}
	return "s3:PutObject, and backup.bucket.encryption if the policy demands that header"
}
