package client

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// Notification tells people about a rotation or a crypto unit.
type Notification struct {
	Number uint64    `json:"number"` // from 1
	At     time.Time `json:"at"`
	// Kind is one of those that docs/operate/notifications.md lists, such as rotation-complete or
	// unit-down.
	Kind      string `json:"kind"`
	Severity  string `json:"severity"`        // info | warning | error
	Text      string `json:"text"`            // for people
	Order     uint64 `json:"order,omitempty"` // number of the order
	Unit      uint32 `json:"unit,omitempty"`
	Key       string `json:"key,omitempty"` // id of the key
	Dismissed bool   `json:"dismissed"`
}

// Notifications lists notifications, the oldest first.
type Notifications struct {
	Notifications []Notification `json:"notifications"`
	Last          uint64         `json:"last"` // number of the newest notification that the node knows; 0: there was none
}

// NotificationFilter selects notifications. The zero value selects those that nobody has dismissed.
type NotificationFilter struct {
	After uint64        // only higher numbers
	All   bool          // also those that somebody has dismissed
	Wait  time.Duration // how long to wait for a notification if there is none; at most one minute
}

// Notifications lists notifications. The cluster keeps the newest 1,000.
func (c *Client) Notifications(ctx context.Context, f NotificationFilter) (Notifications, error) {
	r := request{method: http.MethodGet, path: "/notifications", query: url.Values{"after": {strconv.FormatUint(f.After, 10)}}}
	if f.All {
		r.query.Set("all", "true")
	}
	if f.Wait > 0 {
		r.query.Set("wait", f.Wait.String())
		r.timeout = f.Wait + c.transport.timeout
	}
	return call[Notifications](ctx, c, r, nil)
}

// DismissRequest names notifications that people have read.
type DismissRequest struct {
	Numbers []uint64 `json:"numbers,omitempty"`
	Through uint64   `json:"through,omitempty"` // also dismiss all notifications up to this number
}

// Webhook is a receiver of notifications, as the leader knows it.
type Webhook struct {
	URL            string     `json:"url"`                       // without its query, which may have a secret
	Taken          uint64     `json:"taken"`                     // number of the last notification that the receiver has accepted
	Waiting        uint64     `json:"waiting"`                   // how many notifications it has not accepted yet
	FailedAttempts int        `json:"failed_attempts,omitempty"` // for the next notification
	FailingSince   *time.Time `json:"failing_since,omitempty"`
	NextAttempt    *time.Time `json:"next_attempt,omitempty"`
	Error          string     `json:"error,omitempty"` // why the last attempt failed
}

// Webhooks lists the webhooks in the leader's configuration.
type Webhooks struct {
	Webhooks []Webhook `json:"webhooks"`
}

// Webhooks lists the webhooks in the leader's configuration.
func (c *Client) Webhooks(ctx context.Context) (Webhooks, error) {
	return get[Webhooks](ctx, c, "/notifications/webhooks")
}

// DismissNotifications marks notifications as read, for all people.
func (c *Client) DismissNotifications(ctx context.Context, r DismissRequest) (Result, error) {
	return post[Result](ctx, c, "/notifications/dismiss", idempotent, r)
}
