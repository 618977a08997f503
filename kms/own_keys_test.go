package kms_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func (c *testService) rotateUntil(state fsm.RotationState, retired order.RetiredKeyPolicy) {
	c.t.Helper()
	c.cluster.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey, o.Policy = retired, order.Restricted })
	c.cluster.AdvanceTo(state)
}

func (c *testService) identify(caller kms.Caller) error {
	return errorOf(c.service.Identify(c.t.Context(), caller, kms.ActionLookupToken))
}

func (c *testService) retirement() fsm.Retirement {
	view := c.cluster.View()
	defer view.Close()
	return view.Retirement()
}

// The long lifetime is that of a token which somebody has made with the old key.
func TestOldTokenKeyVerifiesForTwelveHours(t *testing.T) {
	t.Parallel()
	c := newServiceWithoutCallers(t, testcluster.Options{}, kms.Config{TokenLifetime: 1000 * time.Hour, RetryTimeout: time.Minute})
	first, unused := c.signInWithSecret(c.cluster.APIKey), c.signInWithSecret(c.cluster.APIKey)
	c.must(c.identify(first))
	c.rotateUntil(fsm.StateActivating, order.Destroy)
	second := c.signInWithSecret(c.cluster.APIKey) // before any node has begun with the replacement
	c.finishRotation()

	c.advance(11 * time.Hour)
	c.rotateUntil(fsm.StateComplete, order.Keep)
	c.must(c.service.ReplaceOwnKeys(t.Context()))
	if who, err := c.service.Identify(t.Context(), first, kms.ActionLookupToken); err != nil || who.ValidFor != time.Hour {
		t.Errorf("after 11 hours the first token is valid for %v (%v)", who.ValidFor, err)
	}
	c.advance(time.Hour)
	wantError(t, c.identify(first), kms.ErrTokenExpired)
	wantError(t, c.identify(unused), kms.ErrUnauthorized)
	c.must(c.service.ReplaceOwnKeys(t.Context()))
	c.must(c.identify(second))
	if versions := c.tokenSigningKey().Versions; len(versions) != 2 || versions[0].Number != 2 {
		t.Errorf("the token key has the versions %+v, want 2 and 3", versions)
	}
	if key := c.systemKey("record-authentication-key"); key.CurrentVersion().Number != 1 {
		t.Error("an ordinary rotation has replaced the record key")
	}
}

func TestBreakInEndsTokensAtTheCutover(t *testing.T) {
	t.Parallel()
	c := newTestService(t)
	c.rotateUntil(fsm.StateComplete, order.Keep)
	newer := c.signIn(kms.RoleManager)
	c.must(errors.Join(c.identify(c.manager), c.identify(newer)))
	c.rotateUntil(fsm.StateActivating, order.AfterBreakIn)
	wantError(t, c.identify(c.manager), kms.ErrUnauthorized)
	wantError(t, c.identify(newer), kms.ErrUnauthorized)
	c.must(c.identify(c.signInWithSecret(c.cluster.APIKey)))
}

func TestBreakInReplacesTheRecordKey(t *testing.T) {
	t.Parallel()
	c := newTestService(t)
	wanted := make([]kms.BulkKey, 600) // more than one command tags
	for i := range wanted {
		wanted[i].Name = fmt.Sprint("key ", i)
	}
	c.must(errorOf(c.service.CreateMany(t.Context(), c.writer, wanted)))
	old, secret := c.cluster.NewAPIKey(fsm.Grant{Role: "Reader"})
	forged, forgedSecret, err := kms.NewAPIKey("forged", []fsm.Grant{{Role: "Manager"}}, "nobody", time.Now())
	c.must(err)
	c.cluster.MustPropose(&fsm.CreateAPIKey{APIKey: forged})

	c.rotateUntil(fsm.StateComplete, order.AfterBreakIn)
	reader := c.signInWithSecret(secret) // the old tag is valid until all records have new ones
	c.must(c.service.ReplaceOwnKeys(t.Context()))
	if keys, err := c.list(reader, kms.ListOptions{Limit: 1000}); err != nil || len(keys) != len(wanted) {
		t.Errorf("listed %d keys (%v)", len(keys), err)
	}
	if r, key := c.retirement(), c.systemKey("record-authentication-key"); r.Replacing() || r.Untagged != 1 || key.Versions[0].Number != 2 {
		t.Errorf("the retirement is %+v, and the record key has the versions %+v", r, key.Versions)
	}
	wantError(t, errorOf(c.service.IssueToken(t.Context(), forgedSecret, kms.Caller{})), kms.ErrRecordNotAuthentic)
	editRecord(c, 'i', old.ID, func(r *fsm.APIKeyRecord) { r.Tag = old.Tag })
	wantError(t, c.identify(reader), kms.ErrRecordNotAuthentic)
}

// If the other nodes took this node's word, the key would have no valid tag on any node.
func TestADamagedDiskCostsNoTagOnOtherNodes(t *testing.T) {
	t.Parallel()
	c := newTestService(t)
	id, _ := kms.ParseID(c.mustCreate(kms.NewKey{}).ID)
	c.rotateUntil(fsm.StateComplete, order.AfterBreakIn)
	c.signInWithSecret(c.cluster.APIKey)
	var original fsm.Key
	editRecord(c, 'k', id, func(k *fsm.Key) { original, k.Metadata.Name = *k, "changed" })
	var proposed fsm.Command
	c.node.BeforePropose.Set(func(command fsm.Command) error { proposed = command; return kms.ErrUnavailable })
	wantError(t, c.service.ReplaceOwnKeys(t.Context()), kms.ErrUnavailable)
	c.node.BeforePropose.Set(nil)
	editRecord(c, 'k', id, func(k *fsm.Key) { *k = original })
	if _, err := c.node.Propose(t.Context(), proposed); !errors.Is(err, fsm.ErrRecordsDiffer) {
		t.Errorf("nodes with the intact record answer %T with %v", proposed, err)
	}
}
