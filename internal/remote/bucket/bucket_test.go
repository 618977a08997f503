package bucket

import (
	"bytes"
	"crypto/fips140"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/keystore/endpoint"
)

const goodCredentials = "[default]\naws_access_key_id = ID\naws_secret_access_key = hidden\n"

func credentialsFile(t *testing.T, text string, mode os.FileMode) string {
	path := filepath.Join(t.TempDir(), "credentials")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil || os.Chmod(path, mode) != nil {
		t.Fatal("cannot write the credentials: ", err)
	}
	return path
}

func TestCredentialsComeOnlyFromTheirFile(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "ID")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "hidden")
	for says, path := range map[string]string{
		"reading the credentials": "",
		"needs the lines":         credentialsFile(t, "hidden\n", 0o600),
		"several access keys":     credentialsFile(t, goodCredentials+goodCredentials, 0o600),
		"chmod 600":               credentialsFile(t, goodCredentials, 0o644),
	} {
		if _, err := readCredentials(path); err == nil || !strings.Contains(err.Error(), says) || strings.Contains(err.Error(), "hidden") {
			t.Errorf("the error should say %q, and no secret: %v", says, err)
		}
	}
}

func TestListsHavePagesAndRedirectsAreNotFollowed(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		const page = "<ListBucketResult><Contents><Key>%s</Key></Contents><IsTruncated>%v</IsTruncated><NextContinuationToken>a+b</NextContinuationToken></ListBucketResult>"
		switch query := r.URL.Query(); query.Get("prefix") {
		case "moved":
			http.Redirect(w, r, "/backups?prefix=key", http.StatusTemporaryRedirect)
		case "endless":
			fmt.Fprintf(w, page, "endless", true)
		case "html":
			fmt.Fprint(w, "<html></html>")
		default:
			fmt.Fprintf(w, page, "key"+query.Get("continuation-token"), !query.Has("continuation-token"))
		}
	}))
	defer server.Close()
	b, err := Open(Config{Endpoint: server.URL, Name: "backups", CredentialsFile: credentialsFile(t, goodCredentials, 0o600)})
	if err != nil {
		t.Fatal(err)
	}
	if all, err := b.List(t.Context(), "key"); len(all) != 2 || all[1].Key != "keya+b" || err != nil {
		t.Errorf("the two pages give %v, %v", all, err)
	}
	for _, prefix := range []string{"moved", "endless", "html"} {
		if _, err := b.List(t.Context(), prefix); err == nil || !strings.Contains(err.Error(), "check the endpoint") {
			t.Errorf("%s: %v", prefix, err)
		}
	}
}

func FuzzAnswers(f *testing.F) {
	f.Add([]byte("<Error><Code>AccessDenied</Code></Error>"))
	f.Add([]byte("<Error><Code>two\nlines</Code></Error>"))
	f.Add([]byte("<ListBucketResult><Contents><Key>a</Key><Size>1</Size></Contents></ListBucketResult>"))
	f.Fuzz(func(t *testing.T, body []byte) {
		if code := decodeErrorCode(bytes.NewReader(body)); code != "" && !endpoint.IsWord(code) {
			t.Errorf("the code %q would be in a message", code)
		}
		if page, err := decodeDocument(bytes.NewReader(body), "ListBucketResult"); err == nil && page.XMLName.Local != "ListBucketResult" {
			t.Errorf("%q counts as a list", body)
		}
	})
}

func TestStrictModeRefusesAShortSecret(t *testing.T) {
	if _, err := readCredentials(credentialsFile(t, goodCredentials, 0o600)); (err != nil) != fips140.Enforced() {
		t.Errorf("the error is %v", err)
	}
}
