package peers_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

const callers = 16

// compareSpeed lets both servers encrypt in turns, for a program that may use only this key. Both
// use TLS, and write each call to their audit log. Vault's root token skips its policies, so
// that figure is only printed.
func compareSpeed(t *testing.T, c *harness.Cluster, vault, tumbler *server) {
	level.Long(t)
	const rounds, wanted = 5, 3.0
	for _, s := range []*server{vault, tumbler} {
		s.must(t, "POST", "sys/mounts/speed", `{"type":"transit"}`)
		s.must(t, "POST", "speed/keys/k", "")
	}
	vault.must(t, "POST", "sys/policies/acl/speed", `{"policy":"path \"speed/encrypt/k\" {capabilities=[\"update\"]}"}`)
	theirs := vault.newLoad(t, fmt.Sprint(vault.must(t, "POST", "auth/token/create", `{"policies":["speed"]}`).at("auth.client_token")))
	asRoot := vault.newLoad(t, vault.token)
	c.MustRun("kms", "apikey", "create", "--name", "speed", "--role", "Reader", "--only-key", "speed/k", "--secret-out", c.Path("speed.key"))
	ours := tumbler.newLoad(t, strings.TrimSpace(c.ReadFile("speed.key")))
	var ratios, toRoot []float64
	for range rounds {
		a, b, root := theirs.perSecond(t), ours.perSecond(t), asRoot.perSecond(t)
		t.Logf("encryptions a second: Vault %.0f, Tumbler %.0f, Vault with its root token %.0f", a, b, root)
		ratios, toRoot = append(ratios, b/a), append(toRoot, b/root)
	}
	slices.Sort(ratios)
	slices.Sort(toRoot)
	t.Logf("medians: Tumbler is %.2f times as fast as Vault, and %.2f times as fast as Vault with its root token", ratios[rounds/2], toRoot[rounds/2])
	assert.GreaterOrEqual(t, ratios[rounds/2], wanted)
}

// A load sends one request again and again, on several connections. It has no http.Client, which
// would take a quarter of the processors from the server that is measured.
type load struct {
	request     []byte
	connections []*tls.Conn
}

func (s *server) newLoad(t *testing.T, token string) (l load) {
	const body = `{"plaintext":"MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="}`
	address := strings.TrimPrefix(s.url, "https://")
	l.request = fmt.Appendf(nil, "POST /v1/speed/encrypt/k HTTP/1.1\r\nHost: %s\r\nX-Vault-Token: %s\r\nContent-Length: %d\r\n\r\n%s", address, token, len(body), body)
	for range callers {
		connection, err := tls.Dial("tcp", address, s.tls)
		require.NoError(t, err)
		t.Cleanup(func() { _ = connection.Close() })
		l.connections = append(l.connections, connection)
	}
	l.perSecond(t) // fills the caches
	return l
}

func (l load) perSecond(t *testing.T) float64 {
	var count atomic.Int64
	var group sync.WaitGroup
	began := time.Now()
	for _, connection := range l.connections {
		group.Go(func() {
			for answers := bufio.NewReader(connection); time.Since(began) < time.Second; count.Add(1) {
				_, _ = connection.Write(l.request) // if this fails, there is no answer
				response, err := http.ReadResponse(answers, nil)
				if !assert.NoError(t, err) || !assert.Equal(t, http.StatusOK, response.StatusCode) {
					return
				}
				_, _ = io.Copy(io.Discard, response.Body)
				response.Body.Close()
			}
		})
	}
	group.Wait()
	return float64(count.Load()) / time.Since(began).Seconds()
}
