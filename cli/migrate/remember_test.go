package migrate

import (
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/cli/internal/bulk"
)

func TestADamagedKeyDoesNotStopAListButAnOutageDoes(t *testing.T) {
	node := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.Contains(r.URL.Path, "damaged") {
			http.Error(w, `{"resources":[{"errorMsg":"away","reasons":[{"code":"`+reasonUnavailable+`"}]}]}`, http.StatusServiceUnavailable)
			return
		}
		fmt.Fprint(w, `{"access_token":"token","expires_in":3600}`)
	}))
	defer node.Close()
	ca := filepath.Join(t.TempDir(), "ca.pem")
	written := os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: node.Certificate().Raw}), 0o600)
	k, err := client.NewKMS(client.KMSConfig{Config: client.Config{Addresses: []string{node.URL}, CAFile: ca}, APIKey: "secret", Instance: "instance"})
	if err := errors.Join(written, err); err != nil {
		t.Fatal(err)
	}
	defer k.Close()
	sender, got := &listSender{to: k, unavailable: map[string]bool{}}, ""
	for _, key := range strings.Fields("damaged damaged damaged damaged good damaged1 damaged2 damaged3 damaged4") {
		err := sender.send(t.Context(), listedCiphertext{Key: key})
		if _, isLeft := errors.AsType[bulk.Reason](err); isLeft {
			got += "left "
		} else {
			got += map[bool]string{true: "ok ", false: "stop"}[err == nil]
		}
	}
	if want := "left left left left ok left left left stop"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
