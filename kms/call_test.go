package kms_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
)

func TestOnlineRotationCreatesKeysUnderBothMasterKeys(t *testing.T) {
	c := newTestService(t)
	before := c.mustCreate(kms.NewKey{})
	wrapped := c.mustWrap(before.ID, nil)
	c.startRotation(order.Online)
	during := c.mustCreate(kms.NewKey{})
	other := c.mustWrap(during.ID, nil)
	c.finishRotation()
	if got := c.mustUnwrap(before.ID, wrapped.Ciphertext); !bytes.Equal(got.Plaintext, wrapped.Plaintext) {
		t.Error("a key from before the rotation unwraps another plaintext")
	}
	if got := c.mustUnwrap(during.ID, other.Ciphertext); !bytes.Equal(got.Plaintext, other.Plaintext) {
		t.Error("a key that was created during the rotation unwraps another plaintext")
	}
}

func TestRestrictedRotationRejectsOnlyNewMaterial(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{})
	c.startRotation(order.Restricted)
	_, err := c.service.Create(t.Context(), c.writer, kms.NewKey{Name: "key"})
	wantError(t, err, kms.ErrRotationInProgress)
	_, err = c.service.Create(t.Context(), c.writer, kms.NewKey{Name: "key", Payload: bytes.Repeat([]byte("k"), 32)})
	wantError(t, err, kms.ErrRotationInProgress)
	wantError(t, c.service.Rotate(t.Context(), c.writer, key.ID, nil, nil), kms.ErrRotationInProgress)
	c.mustUnwrap(key.ID, c.mustWrap(key.ID, nil).Ciphertext)
	if _, err := c.list(c.reader, kms.ListOptions{}); err != nil {
		t.Error(err)
	}
	if _, err := c.service.Delete(t.Context(), c.manager, key.ID, false); err != nil {
		t.Error(err)
	}
}

// TestCreateRetriesWhenRotationBegins lets a rotation begin after Create has made a blob, and
// before it proposes the key.
func TestCreateRetriesWhenRotationBegins(t *testing.T) {
	c := newTestService(t)
	var once sync.Once
	c.node.BeforePropose.Set(func(fsm.Command) error {
		once.Do(func() { c.startRotation(order.Online) })
		return nil
	})
	key := c.mustCreate(kms.NewKey{})
	wrapped := c.mustWrap(key.ID, nil)
	c.finishRotation()
	c.mustUnwrap(key.ID, wrapped.Ciphertext)
}

// TestCreateRetriesAtCutover lets the cutover come after Create has made two blobs, and before it
// proposes the key.
func TestCreateRetriesAtCutover(t *testing.T) {
	c := newTestService(t)
	c.startRotation(order.Online)
	var once sync.Once
	c.node.BeforePropose.Set(func(fsm.Command) error {
		once.Do(c.finishRotation)
		return nil
	})
	key := c.mustCreate(kms.NewKey{})
	c.mustUnwrap(key.ID, c.mustWrap(key.ID, nil).Ciphertext)
}

// TestCallsRetryAtCutover lets the cutover come after a call has read the state. The crypto unit
// then no longer has the master key of the blob that the call found.
func TestCallsRetryAtCutover(t *testing.T) {
	for _, name := range []string{"wrap", "unwrap", "get", "create"} {
		t.Run(name, func(t *testing.T) {
			c := newTestService(t)
			root, standard := c.mustCreate(kms.NewKey{}), c.mustCreate(kms.NewKey{Extractable: true})
			wrapped := c.mustWrap(root.ID, nil)
			c.startRotation(order.Online)
			var once sync.Once
			c.node.AfterRead.Set(func() {
				once.Do(c.finishRotation)
			})
			var err error
			switch name {
			case "wrap":
				_, err = c.service.Wrap(t.Context(), c.reader, root.ID, nil, nil)
			case "unwrap":
				var got kms.Wrapped
				got, err = c.service.Unwrap(t.Context(), c.reader, root.ID, wrapped.Ciphertext, nil)
				if !bytes.Equal(got.Plaintext, wrapped.Plaintext) {
					t.Error("unwrap returns another plaintext")
				}
			case "get":
				var got kms.Key
				got, err = c.service.Get(t.Context(), c.writer, standard.ID)
				if !bytes.Equal(got.Payload, standard.Payload) {
					t.Error("get returns another payload")
				}
			case "create":
				_, err = c.service.Create(t.Context(), c.writer, kms.NewKey{Name: "key"})
			}
			if err != nil {
				t.Fatal(err)
			}
		})
	}
}

func TestUnitWithoutMasterKeyIsUnavailable(t *testing.T) {
	c := newTestServiceWithTimeout(t, 50*time.Millisecond) // the test waits until this timeout is over
	key := c.mustCreate(kms.NewKey{})
	c.zeroizeUnit()
	_, err := c.service.Wrap(t.Context(), c.reader, key.ID, nil, nil)
	wantError(t, err, kms.ErrUnavailable)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = c.service.Wrap(ctx, c.reader, key.ID, nil, nil)
	wantError(t, err, kms.ErrUnavailable)
}

func TestUnknownOutcomeIsNotRetried(t *testing.T) {
	c := newTestService(t)
	tries := 0
	c.node.BeforePropose.Set(func(fsm.Command) error {
		tries++
		return fmt.Errorf("%w: %w: connection lost", kms.ErrOutcomeUnknown, fsm.ErrStopped) // the node stops before it has applied the command
	})
	_, err := c.service.Create(t.Context(), c.writer, kms.NewKey{Name: "key"})
	wantError(t, err, kms.ErrOutcomeUnknown)
	if tries != 1 {
		t.Fatalf("the command was proposed %d times", tries)
	}
}

// TestListChecksRecordsOfNewView lets the cutover come while List checks the records. The page then
// reads a newer view than the one in which List began, and in that view a record that List had
// already checked has a wrong tag. List must return an error.
func TestListChecksRecordsOfNewView(t *testing.T) {
	c := newTestService(t)
	keys := []kms.Key{c.mustCreate(kms.NewKey{}), c.mustCreate(kms.NewKey{})}
	slices.SortFunc(keys, func(a, b kms.Key) int { return strings.Compare(a.ID, b.ID) }) // the order in which List checks them
	if _, err := c.service.Metadata(t.Context(), c.reader, keys[0].ID); err != nil {     // now List needs the crypto unit only for the second key
		t.Fatal(err)
	}
	c.startRotation(order.Online)
	var once sync.Once
	c.node.AfterRead.Set(func() {
		once.Do(func() {
			c.finishRotation()
			id, _ := kms.ParseID(keys[0].ID)
			view := c.cluster.View()
			key, err := view.Key(id)
			view.Close()
			if err != nil {
				t.Error(err)
			}
			c.cluster.MustPropose(&fsm.DeleteKey{Key: id, ExpectedRevision: key.Revision, By: "somebody", At: 1, Request: 1})
		})
	})
	_, err := c.list(c.reader, kms.ListOptions{})
	wantError(t, err, kms.ErrRecordNotAuthentic)
}

// TestRotationUnderLoad replaces the master key several times while clients create keys, wrap and
// unwrap.
func TestRotationUnderLoad(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{})
	var clients sync.WaitGroup
	stop := make(chan struct{})
	for range 4 {
		clients.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				wrapped, err := c.service.Wrap(t.Context(), c.reader, key.ID, nil, nil)
				if err != nil {
					t.Error("wrap:", err)
					return
				}
				got, err := c.service.Unwrap(t.Context(), c.reader, key.ID, wrapped.Ciphertext, nil)
				if err != nil || !bytes.Equal(got.Plaintext, wrapped.Plaintext) {
					t.Error("unwrap:", err)
					return
				}
				if _, err := c.service.Create(t.Context(), c.writer, kms.NewKey{Name: "key"}); err != nil {
					t.Error("create:", err)
					return
				}
			}
		})
	}
	for range 3 {
		c.startRotation(order.Online)
		for n := c.auditLog.len() + 40; c.auditLog.len() < n && !t.Failed(); {
			if _, err := c.list(c.reader, kms.ListOptions{Limit: 1}); err != nil {
				t.Fatal(err)
			}
		}
		c.finishRotation()
	}
	close(stop)
	clients.Wait()
}

// TestTokensStayValidAfterRotation checks a token after a rotation, which rewraps the key that
// signs tokens.
func TestTokensStayValidAfterRotation(t *testing.T) {
	c := newTestService(t)
	c.tokenSigningKey()
	c.startRotation(order.Online)
	c.finishRotation()
	if _, err := c.list(c.reader, kms.ListOptions{}); err != nil {
		t.Errorf("a token from before the rotation is rejected: %v", err)
	}
	c.signIn(kms.RoleReader)
}

// lateContext reaches its deadline as soon as a call has waited for its turn.
type lateContext struct {
	context.Context
	hasWaited bool
}

func (*lateContext) Deadline() (time.Time, bool) { return time.Now(), true }
func (c *lateContext) Done() <-chan struct{}     { c.hasWaited = true; return nil }

func (c *lateContext) Err() error {
	if c.hasWaited {
		return context.DeadlineExceeded
	}
	return nil
}

func TestACallKeepsAnRSAKeyThatHasTakenAllItsTime(t *testing.T) {
	c := newTestService(t)
	_, keyErr := c.service.Create(&lateContext{Context: t.Context()}, c.writer, kms.NewKey{Name: "slow", Algorithm: "rsa-2048"})
	_, tokenErr := c.service.CreateImportToken(&lateContext{Context: t.Context()}, c.writer, time.Hour, 1)
	if keyErr != nil || tokenErr != nil {
		t.Errorf("a key: %v; an import token: %v", keyErr, tokenErr)
	}
}
