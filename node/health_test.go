package node

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
)

// TestHealthPortAnswersConcurrentCalls: if the node closed some of many connections, a monitor would report that the node is down.
func TestHealthPortAnswersConcurrentCalls(t *testing.T) {
	credentials, err := newAPICredentials(issueCertificate(t), 1, time.Now, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	servers, err := startHealthServers(Listen{HealthHost: "127.0.0.1"}, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}), credentials, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	defer servers[0].close(time.Second)
	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			for range 20 {
				transport := &http.Transport{DisableKeepAlives: true}
				response, err := (&http.Client{Transport: transport}).Get("http://" + servers[0].address.String())
				if err != nil {
					t.Error(err)
					return
				}
				response.Body.Close()
			}
		})
	}
	all.Wait()
}
