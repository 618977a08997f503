package node

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/goccy/go-yaml"

	"tumbler/api/client"
	"tumbler/internal/operation/takeover"
	"tumbler/rewrap"
)

// FuzzParseConfig: an accepted configuration is valid, has only known keys, and does not change
// when it is written and parsed again.
func FuzzParseConfig(f *testing.F) {
	f.Add([]byte(minimalConfig))
	f.Add([]byte(minimalConfig + "timeouts: {lease: 6s}\nlog: {level: debug}\n"))
	f.Add([]byte(minimalConfig + "webhooks: [{url: \"https://localhost/a\", secret_file: s}, {url: \"http://[::1]:1\", secret_file: s, ca: c}]\n"))
	f.Add([]byte(minimalConfig + "oidc:" + oidcSection))
	f.Add([]byte(minimalConfig + "gossip: {key_file: g}\nlisten: {gossip: 9000}\ntimeouts: {client: 1s, lease: 0s}\n"))
	f.Add([]byte("number: -1"))
	f.Fuzz(func(t *testing.T, data []byte) {
		c, err := ParseConfig(data)
		if err != nil {
			return
		}
		if c.Validate() != nil {
			t.Errorf("accepted an invalid configuration: %+v", c)
		}
		written, err := yaml.Marshal(c)
		if err != nil {
			t.Fatal(err)
		}
		again, err := ParseConfig(written)
		if rewritten, failed := yaml.Marshal(again); err != nil || failed != nil || !bytes.Equal(rewritten, written) {
			t.Errorf("%q is parsed as %+v, which is written as\n%s, which is parsed as %+v, %v", data, c, written, again, err)
		}
		if _, err := ParseConfig(append(written, "no_such_key: 0\n"...)); err == nil {
			t.Error("accepted an unknown key")
		}
	})
}

// FuzzJoinPlan: an accepted plan either creates a cluster or joins one, and does not change when it
// is written and read again.
func FuzzJoinPlan(f *testing.F) {
	plans, _, err := PlanCluster([]string{"a:1", "b:1"}, "alice", time.Unix(1e9, 0))
	if err != nil {
		f.Fatal(err)
	}
	for _, plan := range plans {
		seed, _ := json.Marshal(plan)
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		plan, err := decodeJoinPlan(data)
		if err != nil {
			return
		}
		written, _ := json.Marshal(plan)
		again, err := decodeJoinPlan(written)
		if rewritten, _ := json.Marshal(again); err != nil || !bytes.Equal(rewritten, written) || (plan.Create == nil) == (plan.Token == "") {
			t.Errorf("%q is written as %s, and then as %s: %v", data, written, rewritten, err)
		}
	})
}

// FuzzCalls: the JSON of calls between nodes does not change when it is decoded and encoded again.
// Unknown fields are allowed, because a later release may have more.
func FuzzCalls(f *testing.F) {
	f.Add([]byte(`{"number":2,"free":5,"low":true,"clock":"2026-11-25T12:00:00.5Z","time":"2026-11-25T07:00:00+00:00"}`))
	f.Add([]byte(`{"administrators":"MAA=","signatures":["MAA="],"known":true,"removed":7}`))
	f.Add([]byte(`{"approval":"MAA=","master_key":"ab"}`))
	f.Add([]byte(`{"reply":"MAA=","loaded":true}`))
	f.Add([]byte(`{"kind":1,"order":"` + strings.Repeat("ab", 32) + `","partition":1}`))
	f.Add([]byte(`{"identity":"` + strings.Repeat("AB", 32) + `","file":"AAAA","unit":{}}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		checkRoundTrip[peerReport](t, body)
		checkRoundTrip[membershipRequest](t, body)
		checkRoundTrip[membershipStatus](t, body)
		checkRoundTrip[setAdministratorsRequest](t, body)
		checkRoundTrip[zeroizeRequest](t, body)
		checkRoundTrip[loadPartResponse](t, body)
		checkRoundTrip[unitFileResponse](t, body)
		checkRoundTrip[rewrap.VerifyFailure](t, body)
		checkRoundTrip[client.Webhooks](t, body)
		checkRoundTrip[takeover.Share](t, body)
		checkRoundTrip[takeover.Notice](t, body)
	})
}

func checkRoundTrip[T any](t *testing.T, body []byte) {
	t.Helper()
	var first, second T
	if json.Unmarshal(body, &first) != nil {
		return
	}
	written, err := json.Marshal(first)
	if err != nil {
		t.Fatalf("%q is read as %+v, which cannot be written: %v", body, first, err)
	}
	err = json.Unmarshal(written, &second)
	if again, failed := json.Marshal(second); err != nil || failed != nil || !bytes.Equal(again, written) {
		t.Errorf("%q is encoded as %s, which is decoded and encoded as %s, %v", body, written, again, err)
	}
}
