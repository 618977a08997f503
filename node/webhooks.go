package node

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/fsm"
)

// webhookSender posts all notifications to the webhooks in the configuration, while this node is the Raft leader. A webhook gets the notifications in their
// order, each until the receiver accepts it. Then the replicated state has the number, and the next leader continues after it. If the leader changes in between,
// the receiver gets a notification twice, with the same id.
//
// webhook_request.go makes and sends the requests.
type webhookSender struct {
	webhooks []*webhook
	store    *fsm.Store
	propose  func(context.Context, fsm.Command) (fsm.Result, error)
	read     func(context.Context) (*fsm.View, error) // returns a view of everything that is committed
	readOwn  func(context.Context) (*fsm.View, error) // like read, but the view may be old
	now      func() time.Time                         // the cluster's time
	log      hclog.Logger
	pause    time.Duration // after the first failure. Each further one doubles it, up to maxWebhookPause; fail can make it longer
}

// webhook is one webhook in the configuration.
type webhook struct {
	Webhook
	id fsm.ID // identifies the webhook in the replicated state

	mu      sync.Mutex
	failing webhookFailure
}

// webhookFailure says why the receiver of a webhook does not get the next notification. The zero value means that the webhook works.
type webhookFailure struct {
	attempts int // failed ones, for the same notification
	since    time.Time
	next     time.Time // time of the next attempt
	err      error
}

const (
	firstWebhookPause = time.Second
	maxWebhookPause   = 5 * time.Minute
	maxRetryAfter     = time.Hour // the longest pause that a receiver can ask for
)

func newWebhookSender(n *Node) *webhookSender {
	s := &webhookSender{store: n.store, propose: n.replica.Propose, read: n.replica.Read, readOwn: n.replica.readOwn,
		now: n.clock.Now, log: n.log.Named("webhooks"), pause: firstWebhookPause}
	for _, w := range n.config.Webhooks {
		s.webhooks = append(s.webhooks, newWebhook(w))
	}
	return s
}

func newWebhook(w Webhook) *webhook {
	sum := sha256.Sum256([]byte("tumbler/v1/webhook\x00" + w.name()))
	return &webhook{Webhook: w, id: fsm.ID(sum[:16])}
}

// run sends notifications whenever this node is the leader, until ctx ends. leading is the result of cluster.Cluster.LeaderCh.
func (s *webhookSender) run(ctx context.Context, leading <-chan bool) {
	stop := func() {}
	defer func() { stop() }()
	for {
		select {
		case <-ctx.Done():
			return
		case leads, open := <-leading:
			stop()
			if stop = func() {}; !open {
				return
			}
			if leads {
				stop = s.start(ctx)
			}
		}
	}
}

// start starts to send notifications. The returned function stops that, and waits until it has stopped.
func (s *webhookSender) start(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	for _, w := range s.webhooks {
		running.Go(func() { s.serve(ctx, w) })
	}
	return func() {
		cancel()
		running.Wait()
	}
}

// serve sends notifications to one webhook until ctx ends.
func (s *webhookSender) serve(ctx context.Context, w *webhook) {
	defer w.setFailure(webhookFailure{})
	for read := s.read; ctx.Err() == nil; {
		_, changed := s.store.Watch()
		err := s.sendNext(ctx, w, read)
		if err == nil {
			read = s.readOwn // only a new leader may have to catch up
			select {
			case <-changed:
			case <-ctx.Done():
			}
			continue
		}
		if ctx.Err() != nil {
			return
		}
		select {
		case <-time.After(s.fail(w, err)):
		case <-ctx.Done():
		}
	}
}

// sendNext sends the notifications that the receiver has not accepted yet. It returns the first error.
func (s *webhookSender) sendNext(ctx context.Context, w *webhook, read func(context.Context) (*fsm.View, error)) error {
	view, err := read(ctx)
	if err != nil {
		return err
	}
	source, last := view.Cluster(), view.LastNotification()
	position, known, err := view.WebhookPosition(w.id)
	if !known {
		position.Taken = last // a new webhook gets only what happens from now on
	}
	var list []client.Notification
	if err == nil {
		list, err = admin.Notifications(view, position.Taken, true)
	}
	view.Close() // while it is open, the store keeps deleted data
	if err != nil {
		return err
	}
	if !known {
		return s.advance(ctx, w, last)
	}
	for i, n := range list {
		if err := w.post(ctx, newCloudEvent(source, n), s.now()); err != nil {
			return fmt.Errorf("notification %d: %w", n.Number, err)
		}
		if w.setFailure(webhookFailure{}).attempts > 0 {
			s.log.Info("the receiver of a webhook accepts notifications again", "webhook", w.name(), "notification", n.Number)
		}
		if lost := n.Number - position.Taken - 1; i == 0 && lost > 0 {
			s.log.Error("the receiver of a webhook was away for so long that it did not get some notifications: the cluster keeps only the newest ones",
				"webhook", w.name(), "lost", lost, "kept", fsm.MaxNotifications)
		}
		if err := s.advance(ctx, w, n.Number); err != nil {
			return err
		}
	}
	return nil
}

func (s *webhookSender) advance(ctx context.Context, w *webhook, taken uint64) error {
	_, err := s.propose(ctx, &fsm.AdvanceWebhook{Webhook: w.id, Taken: taken, At: fsm.TimeOf(s.now())})
	return err
}

// fail notes a failure, and returns the time until the next attempt.
func (s *webhookSender) fail(w *webhook, err error) time.Duration {
	now := s.now()
	failure := w.failure()
	if failure.attempts == 0 {
		failure.since = now
	}
	pause := min(s.pause<<min(failure.attempts, 20), maxWebhookPause)
	pause += time.Duration(rand.Int64N(int64(pause)/4 + 1)) // so that several webhooks do not call a receiver at the same moment
	var rejected *webhookRejection
	if errors.As(err, &rejected) {
		pause = max(pause, min(rejected.retryAfter, maxRetryAfter))
	}
	if failure.err == nil || failure.err.Error() != err.Error() {
		s.log.Warn("cannot send a notification to a webhook, will try again until the receiver accepts it", "webhook", w.name(), "error", err,
			"next_attempt_in", pause.Round(time.Second).String())
	}
	failure.attempts, failure.err, failure.next = failure.attempts+1, err, now.Add(pause)
	w.setFailure(failure)
	return pause
}

func (w *webhook) failure() webhookFailure {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.failing
}

// setFailure replaces the failure, and returns the previous one.
func (w *webhook) setFailure(next webhookFailure) (previous webhookFailure) {
	w.mu.Lock()
	defer w.mu.Unlock()
	previous, w.failing = w.failing, next
	return previous
}

// describe returns the status of all webhooks. Only the leader knows about failures.
func (s *webhookSender) describe(view *fsm.View) ([]client.Webhook, error) {
	out := []client.Webhook{}
	for _, w := range s.webhooks {
		position, known, err := view.WebhookPosition(w.id)
		if err != nil {
			return nil, err
		}
		one := client.Webhook{URL: w.name(), Taken: position.Taken}
		if known {
			one.Waiting = view.LastNotification() - position.Taken
		}
		if f := w.failure(); f.attempts > 0 {
			one.FailedAttempts, one.FailingSince, one.NextAttempt, one.Error = f.attempts, &f.since, &f.next, f.err.Error()
		}
		out = append(out, one)
	}
	return out, nil
}

// Webhooks asks the leader for the status of all webhooks.
func (n adminBackend) Webhooks(ctx context.Context) (out []client.Webhook, err error) {
	leader, known := n.cluster.Leader()
	if !known {
		return nil, cluster.ErrNoLeader
	}
	body, err := n.cluster.Call(ctx, leader, callWebhooks, nil)
	if err != nil {
		return nil, err
	}
	return out, json.Unmarshal(body, &out)
}

func (n *Node) handleWebhooks(context.Context) ([]byte, error) {
	view, err := n.store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	list, err := n.webhooks.describe(view)
	if err != nil {
		return nil, err
	}
	return json.Marshal(list)
}
