package endpoint

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"tumbler/keystore"
)

// TestAddressesAreCheckedWhenConnecting leaves out Parse, which cannot know the address of a name.
// Without the check, 0.0.0.0 would be this machine.
func TestAddressesAreCheckedWhenConnecting(t *testing.T) {
	c, err := Policy{}.NewClient("")
	if err != nil {
		t.Fatal(err)
	}
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://0.0.0.0:1", nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Do(r); !errors.Is(err, keystore.ErrConfiguration) {
		t.Errorf("the error is %v", err)
	}
}

func TestAnUnknownCAIsExplained(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	c, err := Policy{}.NewClient("")
	if err != nil {
		t.Fatal(err)
	}
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, server.URL, nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Do(r); !errors.Is(err, keystore.ErrConfiguration) || !strings.Contains(err.Error(), "ca_certificate (--endpoint-ca") {
		t.Errorf("the error is %v", err)
	}
}
