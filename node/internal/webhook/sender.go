// Package webhook sends the notifications of a cluster to other systems. Each receiver gets them in
// their order and at least once, as signed CloudEvents. A receiver that fails delays no other.
package webhook

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/retry"
)

// Receiver says where notifications go. The files are read for each request.
type Receiver struct {
	URL        string
	SecretFile string // see ReadSecrets
	CA         string // path for Config.ReadCA
}

// Name returns the URL without its query, which may have a secret.
func (r Receiver) Name() string {
	name, _, _ := strings.Cut(r.URL, "?")
	return name
}

// Config configures a Sender. All fields but Receivers are required.
type Config struct {
	Receivers []Receiver
	Store     *fsm.Store
	Propose   func(context.Context, fsm.Command) (fsm.Result, error)
	Read      func(context.Context) (*fsm.View, error)  // returns a view of everything that is committed
	ReadOwn   func(context.Context) (*fsm.View, error)  // like Read, but the view may be old
	ReadCA    func(path string) (*x509.CertPool, error) // a nil pool stands for the CAs of the system
	Now       func() time.Time                          // the cluster's time
	UserAgent string
	Logger    hclog.Logger
}

// Sender posts all notifications to the webhooks in the configuration, while this node is the Raft
// leader. A webhook gets the notifications in their order, each until the receiver accepts it. Then
// the replicated state has the number, and the next leader continues after it. If the leader
// changes in between, the receiver gets a notification twice, with the same id.
//
// request.go makes and sends the requests.
type Sender struct {
	config   Config
	webhooks []*webhook
	pause    time.Duration // after the first failure. Each further one doubles it, up to maxPause; fail can make it longer
}

// webhook is one webhook in the configuration.
type webhook struct {
	Receiver
	id fsm.ID // identifies the webhook in the replicated state

	mu      sync.Mutex
	failing failure
}

// failure says why the receiver of a webhook does not get the next notification. The zero value
// means that the webhook works.
type failure struct {
	attempts int // failed ones, for the same notification
	since    time.Time
	next     time.Time // time of the next attempt
	err      error
}

const (
	firstPause    = time.Second
	maxPause      = 5 * time.Minute
	maxRetryAfter = time.Hour // the longest pause that a receiver can ask for
)

// NewSender returns a Sender, which sends nothing until Run.
func NewSender(config Config) *Sender {
	s := &Sender{config: config, pause: firstPause}
	for _, r := range config.Receivers {
		s.webhooks = append(s.webhooks, newWebhook(r))
	}
	return s
}

func newWebhook(w Receiver) *webhook {
	sum := sha256.Sum256([]byte("tumbler/v1/webhook\x00" + w.Name()))
	return &webhook{Receiver: w, id: fsm.ID(sum[:16])}
}

// Run sends notifications whenever this node is the leader, until ctx ends. leading is the result
// of cluster.Cluster.LeaderCh.
func (s *Sender) Run(ctx context.Context, leading <-chan bool) {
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

// start starts to send notifications. The returned function stops that, and waits until it has
// stopped.
func (s *Sender) start(ctx context.Context) (stop func()) {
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
func (s *Sender) serve(ctx context.Context, w *webhook) {
	defer w.setFailure(failure{})
	for read := s.config.Read; ctx.Err() == nil; {
		_, changed := s.config.Store.Watch()
		err := s.sendNext(ctx, w, read)
		if err == nil {
			read = s.config.ReadOwn // only a new leader may have to catch up
			select {
			case <-changed:
			case <-ctx.Done():
			}
			continue
		}
		if ctx.Err() != nil {
			return
		}
		retry.Sleep(ctx, s.fail(w, err))
	}
}

// sendNext sends the notifications that the receiver has not accepted yet. It returns the first
// error.
func (s *Sender) sendNext(ctx context.Context, w *webhook, read func(context.Context) (*fsm.View, error)) error {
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
		if err := s.post(ctx, w, newCloudEvent(source, n)); err != nil {
			return fmt.Errorf("notification %d: %w", n.Number, err)
		}
		if w.setFailure(failure{}).attempts > 0 {
			s.config.Logger.Info("the receiver of a webhook accepts notifications again", "webhook", w.Name(), "notification", n.Number)
		}
		if lost := n.Number - position.Taken - 1; i == 0 && lost > 0 {
			s.config.Logger.Error("the receiver of a webhook was away for so long that it did not get some notifications: the cluster keeps only the newest ones",
				"webhook", w.Name(), "lost", lost, "kept", fsm.MaxNotifications)
		}
		if err := s.advance(ctx, w, n.Number); err != nil {
			return err
		}
	}
	return nil
}

func (s *Sender) advance(ctx context.Context, w *webhook, taken uint64) error {
	_, err := s.config.Propose(ctx, &fsm.AdvanceWebhook{Webhook: w.id, Taken: taken, At: fsm.TimeOf(s.config.Now())})
	return err
}

// fail notes a failure, and returns the time until the next attempt.
func (s *Sender) fail(w *webhook, err error) time.Duration {
	now := s.config.Now()
	f := w.failure()
	if f.attempts == 0 {
		f.since = now
	}
	// The jitter keeps several webhooks from calling a receiver at the same moment.
	pause := retry.Backoff{First: s.pause, Longest: maxPause, Jitter: 0.25}.Pause(f.attempts + 1)
	var rejected *rejection
	if errors.As(err, &rejected) {
		pause = max(pause, min(rejected.retryAfter, maxRetryAfter))
	}
	if f.err == nil || f.err.Error() != err.Error() {
		s.config.Logger.Warn("cannot send a notification to a webhook, will try again until the receiver accepts it", "webhook", w.Name(), "error", err,
			"next_attempt_in", pause.Round(time.Second).String())
	}
	f.attempts, f.err, f.next = f.attempts+1, err, now.Add(pause)
	w.setFailure(f)
	return pause
}

func (w *webhook) failure() failure {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.failing
}

// setFailure replaces the failure, and returns the previous one.
func (w *webhook) setFailure(next failure) (previous failure) {
	w.mu.Lock()
	defer w.mu.Unlock()
	previous, w.failing = w.failing, next
	return previous
}

// Describe returns the status of all webhooks. Only the leader knows about failures.
func (s *Sender) Describe(view *fsm.View) ([]client.Webhook, error) {
	out := []client.Webhook{}
	for _, w := range s.webhooks {
		position, known, err := view.WebhookPosition(w.id)
		if err != nil {
			return nil, err
		}
		one := client.Webhook{URL: w.Name(), Taken: position.Taken}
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
