//go:build cgo

package pkcs11_test

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// The kinds of events.
const (
	cutover        = "a cutover"
	leaderKilled   = "the death of the leader"
	followerKilled = "the death of a follower"
)

// wantedEvents are the kinds that each check must meet in this run.
var wantedEvents = level.Pick([]string{cutover, leaderKilled}, []string{cutover, leaderKilled, followerKilled})

// timeline has what has happened to the cluster.
type timeline struct {
	mu     sync.Mutex
	events []event
	ended  bool // there will be no more events
}

// span is a time in which something has happened.
type span struct{ from, to time.Time }

type event struct {
	kind string
	span
}

func (l *timeline) add(kind string, from, to time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, event{kind, span{from, to}})
}

func (l *timeline) end() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ended = true
}

// met counts the events of each kind that began and ended within one of the runs.
func (l *timeline) met(runs []span) (count map[string]int, ended bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	count = map[string]int{}
	for _, e := range l.events {
		for _, run := range runs {
			if run.from.Before(e.from) && run.to.After(e.to) {
				count[e.kind]++
			}
		}
	}
	return count, l.ended
}

// repeat calls f once on a quiet cluster. Otherwise it calls f until each kind of event has
// happened during a call. The first failure ends the check.
func (e *env) repeat(f func()) {
	if e.events == nil {
		f()
		return
	}
	for runs := []span{}; ; {
		from := time.Now()
		f()
		runs = append(runs, span{from, time.Now()})
		count, ended := e.events.met(runs)
		if !slices.ContainsFunc(wantedEvents, func(kind string) bool { return count[kind] == 0 }) {
			e.Logf("runs: %d, during which happened: %v", len(runs), count)
			return
		}
		require.False(e, ended, "%d runs have met only %v", len(runs), count)
	}
}

// disturbOnlyInLongForm is for checks that need much processor time. The short form runs them only
// on the quiet cluster.
func (e *env) disturbOnlyInLongForm() {
	if e.events != nil {
		level.Long(e)
	}
}

// testDisturbed rotates the master key again and again with the policy online, and kills a node in
// each rotation, until all programs are done.
func (s *suite) testDisturbed(t *testing.T) {
	const maxRotations = 100
	minRotations := level.Pick(1, 2)
	defer failOnPanic(t)
	long := beginLongOperations(s.newEnv(t))
	events, done := new(timeline), make(chan struct{})
	checks := s.start(t, programChecks, events)
	go func() {
		checks.Wait()
		close(done)
	}()
	defer checks.Wait()
	defer events.end()
	for n := 1; n <= maxRotations; n++ {
		s.rotateAndKill(t, events, !level.IsLong() || n%2 == 0)
		long.add("a part of sixteen bytes and more")
		select {
		case <-done:
			if n >= minRotations {
				t.Logf("%d rotations", n)
				long.finish()
				return
			}
		default:
		}
	}
	t.Errorf("the checks are not done after %d rotations", maxRotations)
}

// rotateAndKill rotates the master key once. Meanwhile it kills an operational node, and starts it
// again.
func (s *suite) rotateAndKill(t *testing.T, events *timeline, killLeader bool) {
	c := s.cluster
	c.StartRotation("--policy", "online")
	if c.Leader() >= sparedNode {
		c.TransferLeadership(1)
	}
	victim, kind := c.Leader(), leaderKilled
	if !killLeader {
		victim, kind = sparedNode-victim, followerKilled // the other of nodes 1 and 2
	}
	from := time.Now()
	require.NoError(t, c.Node(victim).Signal(syscall.SIGKILL))
	events.add(kind, from, time.Now())
	c.WaitExit(victim)
	c.Leader()
	c.Start(victim)
	at, ok := harness.StateEnteredAt(c.WaitRotationState(client.StateComplete), client.StateActivating)
	require.True(t, ok)
	events.add(cutover, at, at)
}

// longOperations are an encryption, a MAC and a digest that take many parts. Their keys are session
// objects.
type longOperations struct {
	session
	key              p11.ObjectHandle
	plain, encrypted []byte
}

func beginLongOperations(e *env) *longOperations {
	l := &longOperations{session: e.loggedIn()}
	l.key = l.importSecret(p11.CKK_AES, secret)
	require.NoError(e, e.lib.EncryptInit(l.handle, with(p11.CKM_AES_CBC, iv), l.key))
	require.NoError(e, e.lib.SignInit(l.handle, with(p11.CKM_SHA256_HMAC, nil), l.importSecret(p11.CKK_GENERIC_SECRET, secret)))
	require.NoError(e, e.lib.DigestInit(l.handle, with(p11.CKM_SHA256, nil)))
	l.add("so that each has a state")
	return l
}

func (l *longOperations) add(part string) {
	l.plain, l.encrypted = append(l.plain, part...), append(l.encrypted, must(l.lib.EncryptUpdate(l.handle, []byte(part)))...)
	require.NoError(l, l.lib.SignUpdate(l.handle, []byte(part)))
	require.NoError(l, l.lib.DigestUpdate(l.handle, []byte(part)))
}

// finish ends the operations, and compares their results with those of the standard library.
func (l *longOperations) finish() {
	l.add(strings.Repeat("x", aes.BlockSize-len(l.plain)%aes.BlockSize))
	want := bytes.Clone(l.plain)
	cipher.NewCBCEncrypter(must(aes.NewCipher(secret)), iv).CryptBlocks(want, want)
	require.Equal(l, want, append(l.encrypted, must(l.lib.EncryptFinal(l.handle))...))
	require.Equal(l, l.plain, must(l.decrypt(with(p11.CKM_AES_CBC, iv), l.key, want)))
	require.Equal(l, hmacOf(l.plain), must(l.lib.SignFinal(l.handle)))
	require.Equal(l, digestOf(l.plain), must(l.lib.DigestFinal(l.handle)))
}

func hmacOf(data []byte) []byte {
	mac := hmac.New(sha256.New, secret)
	mac.Write(data)
	return mac.Sum(nil)
}

func digestOf(data []byte) []byte {
	sum := sha256.Sum256(data)
	return sum[:]
}

// testPausedNode shows that a node that answers nothing, and keeps its connections open, delays one
// call and fails none.
func (s *suite) testPausedNode(t *testing.T) {
	level.Long(t) // it measures the time of calls
	const calls, attemptTimeout = 100, 5 * time.Second
	defer failOnPanic(t)
	s.restartApplication(t) // or the module would still avoid the nodes that were killed
	c, in := s.cluster, s.newEnv(t).loggedIn()
	key := in.importSecret(p11.CKK_GENERIC_SECRET, secret, p11.CKA_TOKEN, true)
	// The module sends these calls to one node, which it has chosen at random. So pause one node
	// after the other, the leader last, until a call waits.
	slow, leader := 0, c.Leader()
	for n := uint32(0); n < 3 && slow == 0; n++ {
		paused := (leader+n)%3 + 1
		c.Pause(paused)
		for range calls {
			start := time.Now()
			require.Equal(t, hmacOf(message), must(in.sign(with(p11.CKM_SHA256_HMAC, nil), key, message)))
			if time.Since(start) >= attemptTimeout {
				slow++
			}
		}
		c.Resume(paused)
		c.WaitReady()
	}
	require.Equal(t, 1, slow, "calls that have waited for the paused node")
}

// restartApplication makes the module in this process forget everything.
func (s *suite) restartApplication(t *testing.T) {
	require.NoError(t, s.lib.Finalize())
	require.NoError(t, s.lib.Initialize())
	clear(s.slots)
}
