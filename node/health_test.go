package node

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
)

// TestHealthPortAnswersConcurrentCalls: if the node closed some of many connections, a monitor
// would report that the node is down.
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

func TestOtherMachinesShareOneResult(t *testing.T) {
	computed := 0
	shared := newSharedResult(func() int { computed++; return computed })
	get := func(from string) int {
		value, _ := shared.get(&http.Request{RemoteAddr: from})
		return value
	}
	start := time.Now()
	for range 1000 {
		get("192.0.2.1:1000")
	}
	if most := 1 + int(time.Since(start)/time.Second); computed > most {
		t.Errorf("the node computed %d results for other machines, want at most %d", computed, most)
	}
	if before := computed; get("127.0.0.1:1000") == before {
		t.Error("a caller on this machine got an old result")
	}
	shared.at = shared.at.Add(-time.Second)
	if before := computed; get("192.0.2.1:1000") == before {
		t.Error("another machine got a result that is older than a second")
	}
}
