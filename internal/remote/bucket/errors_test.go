package bucket

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// mock returns a bucket whose service is a function.
func mock(t *testing.T, serve http.HandlerFunc) *Bucket {
	server := httptest.NewServer(serve)
	t.Cleanup(server.Close)
	b, err := Open(Config{Endpoint: server.URL, Name: "backups", CredentialsFile: credentialsFile(t, goodCredentials, 0o600)})
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestTheAdviceFitsTheRefusal(t *testing.T) {
	for _, c := range []struct {
		method, key string
		status      int
		code, says  string
		kind        error
	}{
		{"GET", "", 403, "SecondLevelDomainForbidden", "name_in_host", nil},
		{"GET", "", 404, "NoSuchKey", "without the name of the bucket", nil},
		{"GET", "", 400, "ExpiredToken", "new credentials", nil},
		{"GET", "", 403, "AccessDenied", "s3:ListBucket", ErrDenied},
		{"GET", "a", 404, "NoSuchKey", "no such object", ErrNotFound},
		{"GET", "a", 403, "InvalidObjectState", "archived", ErrArchived},
		{"PUT", "a", 403, "AccessDenied", "backup.bucket.encryption", ErrDenied},
		{"PUT", "a", 503, "SlowDown", "try again later", nil},
		{"DELETE", "a", 451, "", "retention", ErrDenied},
	} {
		_, err := mock(t, func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(c.status)
			fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", c.code)
		}).send(t.Context(), request{method: c.method, key: c.key})
		for _, kind := range []error{ErrDenied, ErrNotFound, ErrArchived} {
			if errors.Is(err, kind) != (kind == c.kind) || !strings.Contains(fmt.Sprint(err), c.says) {
				t.Fatalf("%+v: %v", c, err)
			}
		}
	}
}
