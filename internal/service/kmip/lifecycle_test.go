package kmip_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	kc "tumbler/tests/fixtures/kmipclient"
)

func TestWhatEachOperationDoesInEachState(t *testing.T) {
	f := newFixture(t)
	block := items{parameters(enum(ttlv.BlockCipherMode, ecb)), data(make([]byte, 16))}
	steps := []struct {
		operation store.Operation
		payload   items
	}{
		{store.Activate, nil}, {store.Revoke, items{revocation(superseded)}}, {store.Revoke, items{revocation(keyCompromise)}},
		{store.Destroy, nil}, {store.Get, nil}, {store.Encrypt, block}, {store.Decrypt, block},
	}
	const activate, revoke, compromise, destroy = 0, 1, 2, 3
	const no, pre, act, dea, com, des, both = 0, store.PreActive, store.Active, store.Deactivated, store.Compromised, store.Destroyed, store.DestroyedCompromised
	for _, c := range []struct {
		from  store.State
		way   []int         // the steps that lead there
		after []store.State // the state after each of the steps; no: the operation is refused
	}{
		{pre, nil, []store.State{act, dea, com, des, pre, no, no}},
		{act, []int{activate}, []store.State{no, dea, com, no, act, act, act}},
		{dea, []int{activate, revoke}, []store.State{no, dea, com, des, dea, no, dea}},
		{com, []int{activate, compromise}, []store.State{no, com, com, both, com, no, com}},
		{des, []int{destroy}, []store.State{no, des, both, no, no, no, no}},
		{both, []int{compromise, destroy}, []store.State{no, both, both, no, no, no, no}},
	} {
		for i, step := range steps {
			id := f.create()
			for _, earlier := range c.way {
				f.do(steps[earlier].operation, append(items{id}, steps[earlier].payload...)...)
			}
			want, payload := c.after[i], append(items{id}, step.payload...)
			switch {
			case want != no:
				f.do(step.operation, payload...)
				require.Equal(t, want, store.State(f.attribute(id, "State").Enum()), "step %d from %v", i, c.from)
			case c.from >= des:
				f.refuses(store.ErrNotFound, "was destroyed", step.operation, payload...)
			default:
				f.refuses(store.ErrDenied, id.Text(), step.operation, payload...)
			}
		}
	}
}

func TestARepeatedRevokeKeepsTheFirstReasonAndDates(t *testing.T) {
	f := newFixture(t)
	id := f.create(f.active())
	f.advanceClock(time.Hour)
	f.do(store.Revoke, id, revocation(keyCompromise, ttlv.Text(ttlv.RevocationMessage, "first")))
	require.Equal(t, f.attribute(id, "Initial Date"), f.attribute(id, "Compromise Occurrence Date"), "without a date, the key was never safe")
	before := f.do(store.GetAttributes, id)

	f.advanceClock(time.Hour)
	f.do(store.Revoke, id, revocation(keyCompromise, ttlv.Text(ttlv.RevocationMessage, "second")))
	f.do(store.Revoke, id, revocation(superseded))
	require.Equal(t, before, f.do(store.GetAttributes, id))
}

func TestDatesLimitWhenAKeyEncryptsAndDecrypts(t *testing.T) {
	f := newFixture(t)
	id := f.create(f.active(), f.date("Process Start Date", time.Hour), f.date("Protect Stop Date", time.Hour))
	request := items{id, parameters(enum(ttlv.BlockCipherMode, ecb)), data(make([]byte, 16))}
	f.do(store.Encrypt, request...)
	f.refuses(store.ErrDenied, "has not come yet", store.Decrypt, request...)

	f.do(store.ModifyAttribute, id, f.date("Protect Stop Date", 2*time.Hour))
	f.advanceClock(time.Hour)
	f.do(store.Encrypt, request...)
	f.do(store.Decrypt, request...)

	f.advanceClock(time.Hour)
	f.refuses(store.ErrDenied, "Protect Stop Date", store.Encrypt, request...)
	f.refuses(store.ErrDenied, "cannot change", store.ModifyAttribute, id, f.date("Protect Stop Date", time.Hour))
}

func TestLocateFollowsEachChangeOfAnObject(t *testing.T) {
	f := newFixture(t)
	id, group := f.create(kc.Name("disk")), text("Object Group", "old")
	finds := func(filter ...ttlv.Item) bool {
		return f.do(store.Locate, filter...).Field(ttlv.UniqueIdentifier).Equal(id)
	}
	require.False(t, finds(group))
	f.do(store.AddAttribute, id, group)
	require.True(t, finds(group, kc.Name("disk"), f.date("Initial Date", -time.Hour), f.date("Initial Date", time.Hour)))
	require.False(t, finds(group, f.date("Initial Date", time.Hour), f.date("Initial Date", 2*time.Hour)))
	f.do(store.ModifyAttribute, id, text("Object Group", "new"))
	require.False(t, finds(group))
	require.True(t, finds(text("Object Group", "new")))
	f.do(store.DeleteAttribute, id, ttlv.Text(ttlv.AttributeName, "Object Group"))
	require.False(t, finds(text("Object Group", "new")))

	f.do(store.Destroy, id)
	require.False(t, finds(text("Unique Identifier", id.Text())))
	must(f.RestoreObject(t.Context(), f.manager(), "first", id.Text(), true))
	require.True(t, finds(kc.Name("disk"), kc.Attribute("State", ttlv.Enum(0, store.Active))))
}
