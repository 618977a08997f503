package kms_test

import (
	"fmt"
	"math"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
)

// bytesAllocatedBy returns the least memory that a call allocates after the state has changed.
func (c *testService) bytesAllocatedBy(call func() error) float64 {
	c.t.Helper()
	least := math.Inf(1)
	for range 8 {
		c.mustCreate(kms.NewKey{})
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		c.must(call())
		runtime.ReadMemStats(&after)
		least = min(least, float64(after.TotalAlloc-before.TotalAlloc))
	}
	return least
}

func TestCallsCostTheSameWithManyVersionsAndRegistrations(t *testing.T) {
	level.WithoutRace(t) // it makes pools drop items, which changes the allocations
	c, ctx := newTestService(t), t.Context()
	c.service = c.node.NewKMS(kms.Config{Auditor: c.auditLog, OmitsRegistrations: true})
	measure := func(versions, registrations int) map[string]float64 {
		key := c.mustCreate(kms.NewKey{}).ID
		old := c.mustWrap(key, nil).Ciphertext
		c.cluster.PadVersions(key, versions-1)
		c.must(c.service.Rotate(ctx, c.writer, key, nil, nil))
		for i := range registrations {
			c.register(key, fmt.Sprint(i), false)
		}
		calls := map[string]func() error{
			"wrap":     func() error { return errorOf(c.service.Wrap(ctx, c.reader, key, nil, nil)) },
			"rewrap":   func() error { return errorOf(c.service.Rewrap(ctx, c.reader, key, old, nil)) },
			"metadata": func() error { return errorOf(c.service.Metadata(ctx, c.reader, key)) },
			"versions": func() error { _, _, err := c.service.Versions(ctx, c.reader, key, 2, 0); return err },
			"encrypt": func() error {
				batch, err := c.service.BeginBatch(ctx, c.reader, kms.ActionWrap, key, 1)
				c.must(err)
				defer batch.End()
				return errorOf(batch.Do(kms.Task{}))
			},
		}
		if registrations > 0 {
			calls["register"] = func() error {
				c.register(key, "new", true)
				return c.service.DeleteRegistration(ctx, c.writer, key, resource("new"))
			}
			calls["list"] = func() error {
				return errorOf(c.registrations(c.reader, key, kms.RegistrationOptions{Limit: 5, Count: true}))
			}
		}
		costs := map[string]float64{}
		for name, call := range calls {
			costs[name] = c.bytesAllocatedBy(call)
		}
		return costs
	}
	small := measure(2, 20) // a record keeps its last 20 changes
	for _, large := range []map[string]float64{measure(kms.MaxVersions, 0), measure(2, 300)} {
		for name, cost := range large {
			require.LessOrEqual(t, cost, 1.25*small[name], name)
		}
	}
}

func TestALargeRecordStaysCurrentAndAuthentic(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{}).ID
	c.cluster.PadVersions(key, 50)
	c.must(c.service.Rotate(t.Context(), c.writer, key, nil, nil))
	c.mustWrap(key, nil)
	c.must(c.service.Disable(t.Context(), c.manager, key))
	wantError(t, errorOf(c.service.Wrap(t.Context(), c.reader, key, nil, nil)), kms.ErrKeyState)
	editRecord(c, 'k', c.keyRecord(key).ID, func(k *fsm.Key) { k.State = fsm.KeyActive })
	for range 2 {
		wantError(t, errorOf(c.service.Wrap(t.Context(), c.reader, key, nil, nil)), kms.ErrRecordNotAuthentic)
	}
}
