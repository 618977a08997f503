package operations_test

import (
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestOneWrongClockDecidesNothing sets the clock of one node hours ahead, and then days back, while
// the node is a follower and while it is the leader. Keys can still be purged and restored only
// when the time of the cluster allows it, which most clocks decide. Nodes can still join, and the
// master key can be rotated.
func TestOneWrongClockDecidesNothing(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	const wrong = 2
	c := harness.NewCluster(t, 2, 1)
	keys := c.MustCreateKeys(12)
	call := newTokenCaller(t, c, 1) // get the token now, while all clocks are right
	var deleted []string
	// mustDelete deletes a key with a call to one node (through), and checks that another node
	// (purged) refuses to purge it so early.
	mustDelete := func(t *testing.T, through, purged uint32) {
		t.Helper()
		id := keys.ID(len(deleted))
		deleted = append(deleted, id)
		if code, answer := call(through, http.MethodDelete, id); code != http.StatusOK {
			t.Errorf("deleting a key through node %d: %d %s", through, code, answer)
		}
		if code, answer := call(purged, http.MethodDelete, id+"/purge"); code != http.StatusConflict || !strings.Contains(answer, "REQ_TOO_EARLY_ERR") {
			t.Errorf("node %d should not purge a key right after it was deleted, but answers %d %s", purged, code, answer)
		}
	}
	// jump sets the wrong clock, and waits until all nodes report it.
	jump := func(ahead time.Duration) {
		t.Helper()
		c.SetClock(ahead, wrong)
		for _, number := range c.All() {
			c.WaitFor(fmt.Sprintf("node %d to report that the clock of node %d is %v ahead", number, wrong, ahead), func() (bool, string) {
				members, err := c.Admin(number).Members(t.Context())
				if err != nil {
					return false, err.Error()
				}
				clock := members.Members[wrong-1].Clock
				return clock != nil && clock.Wrong && math.Abs(clock.AheadSeconds-ahead.Seconds()) < 90, fmt.Sprintf("%+v", clock)
			})
		}
	}

	for _, test := range []struct {
		name   string
		ahead  time.Duration
		leader uint32
	}{
		{"AheadAndFollows", 5 * time.Hour, 1},
		{"AheadAndLeads", 5 * time.Hour, wrong},
		{"BehindAndLeads", -60 * 24 * time.Hour, wrong},
		{"BehindAndFollows", -60 * 24 * time.Hour, 1},
	} {
		c.Sub(test.name, func(t *testing.T) {
			c.TransferLeadership(test.leader)
			jump(test.ahead)
			mustDelete(t, 1, wrong)
			mustDelete(t, wrong, 1)
		})
	}
	c.Sub("IsShown", func(t *testing.T) {
		c.WaitForOutput("WRONG", "cluster", "members")
		c.MustRun("cluster", "members") // unlike the status, it succeeds in spite of warnings
		c.WaitForOutput("WARNING: the clock of node 2 is 14", "cluster", "status")
		if out := c.Metrics(wrong); !strings.Contains(out, "\ntumbler_clock_ahead_seconds -5.18") {
			t.Errorf("the metrics do not show that the clock is 5,184,000 seconds behind:\n%s", out)
		}
		if n := strings.Count(c.Node(wrong).Log(t), "the clock of this machine is wrong"); n != 1 {
			t.Errorf("the node should log once that its clock is wrong, but logs it %d times", n)
		}
	})
	c.Sub("MostNodesStartWithIt", func(t *testing.T) {
		c.Kill(c.All()...)
		c.Start(1, wrong)
		mustDelete(t, wrong, 1)
		mustDelete(t, 1, wrong)
		c.Start(3)
	})
	c.Sub("DeletedKeysAreRestored", func(t *testing.T) {
		c.SetClock(time.Minute, 1, 3) // move most clocks ahead by a minute, so that the keys can be restored
		for i, id := range deleted {
			c.WaitFor("the key to be restored", func() (bool, string) {
				code, answer := call(uint32(1+i%2), http.MethodPost, id+"/restore")
				if strings.Contains(answer, "REQ_TOO_LATE_ERR") {
					t.Fatalf("a node says that it is too late to restore a key that was deleted a minute ago: %s", answer)
				}
				return code == http.StatusOK || code == http.StatusCreated, answer
			})
		}
		keys.MustUnwrapAll()
	})
	c.Sub("NodesJoinAndTheMasterKeyIsRotated", func(t *testing.T) {
		c.TransferLeadership(wrong)
		jump(5 * time.Hour)
		c.JoinWithoutWaiting(c.AddNode("recovery"))
		c.MustRun("tke", "auto-mk-rotate")
		keys.MustUnwrapAll()
	})
	c.Sub("CertificatesExpire", func(t *testing.T) {
		c.SetClock(30*365*24*time.Hour, 1, 3, 4)
		c.WaitFor("the certificates of administrators to expire by the time of the cluster", func() (bool, string) {
			out, err := c.Run("cluster", "members")
			return err != nil && strings.Contains(out, "certificate"), out
		})
		c.SetClock(time.Minute, 1, 3, 4)
	})
	c.Sub("IsSetRight", func(t *testing.T) {
		c.SetClock(time.Minute, wrong)
		c.WaitFor("the node to log that its clock is right again", func() (bool, string) {
			return strings.Contains(c.Node(wrong).Log(t), "the clock of this machine is right again"), "it does not"
		})
	})
}

// newTokenCaller gets a token from the node issuer. It returns a function that makes calls to any
// node with this token, and returns the HTTP status and the answer.
func newTokenCaller(t *testing.T, c *harness.Cluster, issuer uint32) func(node uint32, method, path string) (int, string) {
	t.Helper()
	caller := &http.Client{Transport: c.Transport()}
	both, err := c.KMS(issuer).CreateAPIKey(t.Context(), client.CreateAPIKeyRequest{Name: "both", Grants: []client.Grant{{Role: client.RoleManager}, {Role: client.RoleKeyPurge}}})
	if err != nil {
		t.Fatal(err)
	}
	answer, err := caller.PostForm("https://"+c.Node(issuer).Address()+"/identity/token",
		url.Values{"grant_type": {"urn:ibm:params:oauth:grant-type:apikey"}, "apikey": {both.Secret}})
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	var token struct {
		Text string `json:"access_token"`
	}
	if err := json.NewDecoder(answer.Body).Decode(&token); err != nil || token.Text == "" {
		t.Fatalf("getting a token: %s, %v", answer.Status, err)
	}
	return func(node uint32, method, path string) (int, string) {
		t.Helper()
		request, err := http.NewRequestWithContext(t.Context(), method, "https://"+c.Node(node).Address()+"/api/v2/keys/"+path, nil)
		if err != nil {
			t.Fatal(err)
		}
		request.Header.Set("Authorization", "Bearer "+token.Text)
		request.Header.Set("Bluemix-Instance", c.Instance)
		request.Header.Set("Prefer", "return=representation")
		answer, err := caller.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer answer.Body.Close()
		text, err := io.ReadAll(answer.Body)
		if err != nil {
			t.Fatal(err)
		}
		return answer.StatusCode, string(text)
	}
}
