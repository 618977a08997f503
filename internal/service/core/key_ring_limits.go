package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"
	"sync"
	"time"

	"tumbler/fsm"
)

// KeyRingLimits limit the use of a key ring. Each node enforces the rate for its own calls. The
// state enforces the number of keys.
type KeyRingLimits = fsm.KeyRingLimits

// The highest values of KeyRingLimits.
const (
	MaxKeyRingRate = 1_000_000
	MaxKeyRingKeys = 1_000_000_000
)

// maxBatchSeconds is how many seconds of its key ring's rate one batch may use in advance.
const maxBatchSeconds = 60

const raiseLimit = "a Manager of the instance can raise the limit with `tumbler kms key-ring set`"

// The errors for a call that exceeds one of the KeyRingLimits.
var (
	ErrKeyRingRate = DeclareError("KEY_RING_RATE_LIMIT_ERR", http.StatusTooManyRequests, "wait and retry; "+raiseLimit)
	ErrKeyRingFull = DeclareError("KEY_RING_KEY_QUOTA_ERR", http.StatusConflict, "delete or move keys first; "+raiseLimit)
)

// RetryAfter is the cause of an ErrKeyRingRate: the seconds until the key ring accepts a call.
type RetryAfter int

func (r RetryAfter) Error() string { return fmt.Sprintf("retry after %d s", int(r)) }

// KeyRingLimitChanges change the KeyRingLimits. A nil field changes nothing, and 0 removes a limit.
type KeyRingLimitChanges struct{ CallsPerSecond, MaxKeys *int }

func (ch KeyRingLimitChanges) applyTo(l *KeyRingLimits) error {
	rate, keys := *cmp.Or(ch.CallsPerSecond, new(int(l.CallsPerSecond))), *cmp.Or(ch.MaxKeys, new(int(l.MaxKeys)))
	switch {
	case ch == KeyRingLimitChanges{}:
		return ErrInvalidField.WithDetail("give callsPerSecond, maxKeys, or both")
	case rate < 0 || rate > MaxKeyRingRate:
		return ErrInvalidField.WithDetail("callsPerSecond: want 1 to %d, or 0 for no limit", MaxKeyRingRate)
	case keys < 0 || keys > MaxKeyRingKeys:
		return ErrInvalidField.WithDetail("maxKeys: want 1 to %d, or 0 for no limit", MaxKeyRingKeys)
	}
	*l = KeyRingLimits{CallsPerSecond: uint32(rate), MaxKeys: uint32(keys)}
	return nil
}

func (ch KeyRingLimitChanges) describe() (text string) {
	if ch.CallsPerSecond != nil {
		text += fmt.Sprintf(", callsPerSecond %d", *ch.CallsPerSecond)
	}
	if ch.MaxKeys != nil {
		text += fmt.Sprintf(", maxKeys %d", *ch.MaxKeys)
	}
	return text
}

// SetKeyRingLimits changes the limits of a key ring. A key ring that has more keys already keeps
// them, and gets no further ones.
func (s *Service) SetKeyRingLimits(ctx context.Context, caller Caller, name string, changes KeyRingLimitChanges) error {
	c, err := s.beginWithDetail(ctx, caller, ActionSetKeyRingLimits, "key ring "+Printable(name)+changes.describe())
	if err != nil {
		return err
	}
	defer c.end()
	_, err = c.updateInstance(EncodeRequest([]any{name, changes}), func(u *fsm.UpdateInstance) error {
		before, err := c.keyRing(name)
		if err != nil {
			return err
		}
		after := *before
		missing, _ := c.view.MissingIndexes()
		switch err := changes.applyTo(&after.Limits); {
		case err != nil:
			return err
		case after.Limits == before.Limits:
			return errUnchanged
		case !c.hasSettingsRecords():
			return UpgradeNotFinal("a key ring can have limits")
		case len(missing) > 0 && before.Limits.MaxKeys == 0 && after.Limits.MaxKeys != 0: // each new key would count all others
			return ErrTooEarly.WithDetail("the cluster is still counting its keys after the upgrade: " +
				"set maxKeys when `tumbler cluster status` shows no more indexes to build")
		}
		return c.putKeyRing(u, after)
	})
	return err
}

// explainFullKeyRing replaces fsm.ErrKeyRingFull with ErrKeyRingFull, and counts it. It returns all
// other errors unchanged.
func (c *call) explainFullKeyRing(err error) error {
	rejection, ok := errors.AsType[*fsm.CommandError](err)
	if !ok || !rejection.Is(fsm.ErrKeyRingFull) {
		return err
	}
	name, limit := rejection.Detail, ""
	if r, failed := c.keyRing(name); failed == nil && r.Limits.MaxKeys != 0 {
		limit = fmt.Sprintf(" (%d)", r.Limits.MaxKeys)
	}
	c.countRefusal(name, "keys")
	return ErrKeyRingFull.WithDetail("the key ring %q would have more keys than its limit allows%s", name, limit).WithCause(err)
}

func (c *call) countRefusal(ring, limit string) {
	if i, err := c.instance(); err != nil || !i.Policies.Metrics.Enabled {
		ring = ""
	}
	if count := c.service.cfg.OnKeyRingLimit; count != nil {
		count(ring, limit)
	}
}

// No rate applies to these actions of Managers. Whoever manages a key can always look at it and
// disable it. A Manager of the instance can also do the rest of the work after a break-in.
var (
	freeForKeyManagers      = []Action{ActionDisable, ActionMetadata, ActionVersions, ActionGetKeyPolicies}
	freeForInstanceManagers = []Action{
		ActionEnable, ActionRotate, ActionSetMinVersion, ActionTrim, ActionSetKeyPolicies, ActionSetKeyRing,
		ActionSetForDeletion, ActionUnsetForDeletion, ActionDelete, ActionRestore, ActionPurge,
	}
)

func (c *call) isFreeOfRate(ring string, key fsm.ID) bool {
	if slices.Contains(freeForKeyManagers, c.event.Action) {
		return c.isAllowed(ActionDisable, func(g fsm.Grant) bool { return grantCovers(g, key, ring) })
	}
	return slices.Contains(freeForInstanceManagers, c.event.Action) && c.managesInstance()
}

// spendRate counts the call for the rate of a key ring, or returns ErrKeyRingRate. key may be zero.
// Call it only after the caller is authorized for that key or key ring, so that nobody else can use
// up the rate. A step that the call repeats does not count again.
func (c *call) spendRate(name string, key fsm.ID) error {
	if c.countedIn == name || c.isFreeOfRate(name, key) {
		return nil
	}
	r, err := c.keyRing(name)
	if errors.Is(err, ErrKeyRingNotFound) { // a rescue can bring back a key without its key ring
		return nil
	} else if err != nil || r.Limits.CallsPerSecond == 0 {
		return err
	}
	rate, calls := int(r.Limits.CallsPerSecond), max(1, c.items)
	if calls > rate*maxBatchSeconds {
		c.countRefusal(r.name, "rate")
		return ErrBodyTooLarge.WithDetail("the rate of the key ring %q allows %d items in one request, and this one has %d", name, rate*maxBatchSeconds, calls)
	}
	bucket, ok := c.service.rates.Load(r.record.ID)
	if !ok {
		bucket, _ = c.service.rates.LoadOrStore(r.record.ID, new(tokenBucket))
	}
	if wait := bucket.(*tokenBucket).take(c.now, float64(rate), float64(calls)); wait > 0 {
		c.countRefusal(r.name, "rate")
		return ErrKeyRingRate.WithDetail("the key ring %q has used up its rate (calls per second on each node: %d)", name, rate).WithCause(wait)
	}
	c.countedIn = name
	return nil
}

// SpendRate counts an authorized call for the rate of a key ring, unless it was counted before.
// BeginWithKey, AuthorizeKeyRing and BeginCreation do that themselves.
func (k KeyCall) SpendRate(ring string) error { return k.call.spendRate(ring, fsm.ID{}) }

// tokenBucket holds the calls of up to one second. It is safe for concurrent use.
type tokenBucket struct {
	mu     sync.Mutex
	rate   float64
	tokens float64 // negative after a large batch
	filled time.Time
}

// take returns 0 if it admits a request with this number of calls. One token is enough, and later
// requests wait for the rest. Otherwise single calls would never leave enough for a batch.
func (b *tokenBucket) take(clock func() time.Time, rate, calls float64) RetryAfter {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := clock() // under the lock, or a late caller would add the same time twice
	if b.rate != rate {
		b.rate, b.tokens = rate, rate
	}
	b.tokens, b.filled = min(rate, b.tokens+rate*max(0, now.Sub(b.filled).Seconds())), now
	if b.tokens < 1 {
		return RetryAfter(math.Ceil((1 - b.tokens) / rate))
	}
	b.tokens -= calls
	return 0
}
