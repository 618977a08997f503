package kms_test

import (
	"encoding/base64"
	"encoding/json"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestVersionsBeforeAndAfterTheUpgradeIsFinal(t *testing.T) {
	c := newServiceWithoutCallers(t, testcluster.Options{FeatureLevel: 1}, kms.Config{RetryTimeout: time.Minute})
	s, ctx, who := c.service, t.Context(), c.signIn(kms.RoleManager)
	c.reader, c.writer = who, who
	ivSize := func(w kms.Wrapped) int {
		var parts struct{ IV []byte }
		raw, _ := base64.StdEncoding.DecodeString(w.Ciphertext)
		require.NoError(t, json.Unmarshal(raw, &parts))
		return len(parts.IV)
	}
	key := c.mustCreate(kms.NewKey{}).ID
	id, _ := kms.ParseID(key)
	old := c.mustWrap(key, nil)
	require.Equal(t, 12, ivSize(old))
	require.NoError(t, s.Rotate(ctx, who, key, nil, nil))
	c.beforeNextCommand(func() { t.Error("a command of level 2 was proposed at level 1") })
	_, err := s.SetMinVersion(ctx, who, key, 2)
	require.ErrorContains(t, err, "upgrade finalize")
	_, err = s.Encrypt(ctx, who, key, []kms.Item{{}})
	require.NoError(t, err)
	require.NoError(t, s.SaveEncryptionCounts(ctx))
	c.node.BeforePropose.Set(nil)

	c.cluster.MustPropose(&fsm.RaiseFeatureLevel{Level: fsm.RetirementLevel})
	renewed := c.mustUnwrap(key, old.Ciphertext)
	require.Equal(t, 24, ivSize(renewed))
	_, err = s.SetMinVersion(ctx, who, key, 2)
	require.NoError(t, err)
	require.Equal(t, old.Plaintext, c.mustUnwrap(key, renewed.Ciphertext).Plaintext)
	_, err = s.Unwrap(ctx, who, key, old.Ciphertext, nil)
	wantError(t, err, kms.ErrVersionDisabled)
	_, err = s.Rewrap(ctx, who, key, old.Ciphertext, nil)
	wantError(t, err, kms.ErrVersionDisabled)

	editRecord(c, 'k', id, func(k *fsm.Key) { k.MinVersion = 0 })
	_, err = s.Unwrap(ctx, who, key, old.Ciphertext, nil)
	wantError(t, err, kms.ErrRecordNotAuthentic)
}

func TestEncryptionsAreCountedAndWarnedOf(t *testing.T) {
	c := newTestService(t)
	s, ctx, key := c.service, t.Context(), c.mustCreate(kms.NewKey{}).ID
	id, _ := kms.ParseID(key)
	encrypt := func(items ...kms.Item) {
		_, err := s.Encrypt(ctx, c.reader, key, items)
		require.NoError(t, err)
	}
	wantSaved := func(messages uint64, warnings int) {
		t.Helper()
		require.NoError(t, s.SaveEncryptionCounts(ctx))
		view := c.cluster.View()
		defer view.Close()
		count, err := view.Encryptions(id, 2)
		require.NoError(t, err)
		require.Equal(t, messages, count)
		all, err := view.Notifications(0)
		require.NoError(t, err)
		isOther := func(n fsm.Notification) bool { return n.Kind != fsm.KeyWearing || n.Key != id }
		require.Len(t, slices.DeleteFunc(all, isOther), warnings)
	}
	require.NoError(t, s.Rotate(ctx, c.writer, key, nil, nil))
	encrypt(kms.Item{Version: 1}, kms.Item{}, kms.Item{})
	c.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrNoLeader })
	wantError(t, s.SaveEncryptionCounts(ctx), kms.ErrNoLeader)
	c.beforeNextCommand(func() { encrypt(kms.Item{}) })
	wantSaved(2, 0)
	versions, _, err := s.Versions(ctx, c.reader, key, 0, 0)
	require.NoError(t, err)
	require.Equal(t, []uint64{3, 1}, []uint64{versions[0].Encryptions, versions[1].Encryptions})

	ofAnotherNode := []fsm.EncryptionCount{{Key: id, Version: 2, Messages: 1<<30 - 4}}
	c.cluster.MustPropose(&fsm.CountEncryptions{Counts: ofAnotherNode})
	wantSaved(1<<30-1, 0)
	for n := range uint64(2) {
		encrypt(kms.Item{})
		wantSaved(1<<30+n, 1)
	}

	encrypt(kms.Item{})
	c.cluster.MustPropose(&fsm.DeleteKey{Key: id, At: fsm.TimeOf(c.cluster.Now())})
	c.cluster.MustPropose(&fsm.PurgeKey{Key: id, At: fsm.TimeOf(c.cluster.Now())})
	c.cluster.MustPropose(&fsm.SweepPurged{Limit: 1})
	wantSaved(0, 1)
}
