package aws

import (
	"cmp"
	"context"
	"sync"
	"time"

	"tumbler/internal/retry"
	"tumbler/keystore"

	"github.com/aws/smithy-go/middleware"
)

// quotas has the calls a second that AWS allows an account by default, unless that is 5 (AWS KMS
// Developer Guide, "Request quotas"). Each operation has its own quota.
var quotas = map[string]time.Duration{
	"GetParametersForImport": 1, "ImportKeyMaterial": 15, "DeleteImportedKeyMaterial": 15, "DeleteAlias": 15, "ScheduleKeyDeletion": 15,
	"ListAliases": 500, "ListKeys": 500, "DescribeKey": 2000,
}

const (
	usualQuota = 5

	maxAttempts     = 3                       // of one call that AWS throttles
	maxSleep        = 1500 * time.Millisecond // a call that would wait longer gives way to other keys
	maxInterval     = 10 * time.Second        // between two calls of an operation
	maxQueue        = 10 * time.Minute        // how far ahead a call gets a time
	paceUntilIdle   = time.Minute             // an operation that nobody has called for this long is no longer paced
	throttledAtMost = 5 * time.Minute         // if AWS takes no call for this long, that is a failure
)

// pacer keeps the calls of a connection within the quotas of the account. Others share those, and
// the owner can raise them. So an operation is paced only once AWS has throttled it: at first by
// its default quota, then more slowly after each refusal, and a little faster after each success.
type pacer struct {
	mu    sync.Mutex
	paces map[string]*pace // by operation
}

type pace struct {
	interval  time.Duration
	next      time.Time // when the next call may begin
	queued    time.Time // when the last call that has got a WaitError will have returned
	throttled time.Time // since when AWS has taken no call; zero: it has taken the last one
}

func (p *pacer) addTo(stack *middleware.Stack) error {
	return stack.Initialize.Add(middleware.InitializeMiddlewareFunc("pacer", p.call), middleware.After)
}

func (p *pacer) call(ctx context.Context, in middleware.InitializeInput, next middleware.InitializeHandler) (out middleware.InitializeOutput, m middleware.Metadata, err error) {
	operation := middleware.GetOperationName(ctx)
	for attempt := 1; ; attempt++ {
		sleep, isPaced, err := p.reserve(operation, attempt > maxAttempts)
		if err != nil {
			return out, m, err
		}
		if sleep > 0 {
			retry.Sleep(ctx, sleep) // if ctx ends, the call fails at once
		}
		out, m, err = next.HandleInitialize(ctx, in)
		if !p.learn(operation, isPaced, codeOf(err) == throttled) {
			return out, m, err
		}
	}
}

// reserve returns how long a call must sleep. If that is too long, or if the call gives up, the
// error says when to return. Each such call gets a time of its own.
func (p *pacer) reserve(operation string, givesUp bool) (sleep time.Duration, isPaced bool, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now, o := time.Now(), p.paces[operation]
	if o == nil || now.Sub(latest(o.next, o.queued)) > paceUntilIdle {
		delete(p.paces, operation)
		return 0, false, nil
	}
	if at := latest(o.next, now); at.Sub(now) <= maxSleep && !givesUp {
		o.next = at.Add(o.interval)
		return at.Sub(now), true, nil
	}
	pause := min(latest(o.next, o.queued, now.Add(maxSleep)).Sub(now), maxQueue)
	o.queued = now.Add(pause + o.interval)
	return 0, true, &keystore.WaitError{Reason: "the key waits for its turn, since AWS limits the calls of " + operation, Pause: pause, IsQuota: true}
}

// learn adjusts the pace of an operation to the result of a call, and reports whether to repeat
// that.
func (p *pacer) learn(operation string, wasPaced, isThrottled bool) (repeat bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now, o := time.Now(), p.paces[operation]
	switch {
	case !isThrottled && o != nil:
		o.interval, o.throttled = o.interval-o.interval/200, time.Time{}
		return false
	case !isThrottled:
		return false
	case o == nil:
		o = &pace{interval: time.Second / cmp.Or(quotas[operation], usualQuota) * 21 / 20}
		if o.next = now.Add(o.interval); p.paces == nil {
			p.paces = map[string]*pace{}
		}
		p.paces[operation] = o
	case wasPaced:
		o.interval = min(o.interval+o.interval/10, maxInterval)
	}
	if o.throttled.IsZero() {
		o.throttled = now
	}
	return now.Sub(o.throttled) < throttledAtMost
}
