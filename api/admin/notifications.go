package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// notifications lists the notifications that nobody has dismissed. The query parameter all=true
// adds the others, and after=N leaves out the first N. With the query parameter wait, the answer
// waits until there is a notification.
func (s *Server) notifications(ctx context.Context, r request) (out client.Notifications, err error) {
	after, afterErr := queryNumber(r, "after", 0)
	wait, waitErr := queryWait(r)
	if err := cmp.Or(afterErr, waitErr); err != nil {
		return out, err
	}
	all := r.URL.Query().Get("all")
	if all != "" && all != "true" && all != "false" {
		return out, invalid("all=%q is not true or false", all)
	}
	if wait == 0 {
		s.catchUp(ctx)
	}
	for deadline := time.Now().Add(wait); ; {
		version, _ := s.backend.State.Watch() // before the view is opened: a change in between ends the wait
		err := s.viewLocal(func(v *fsm.View) (err error) {
			out.Last = v.LastNotification()
			out.Notifications, err = Notifications(v, after, all == "true")
			return err
		})
		left := time.Until(deadline)
		if err != nil || len(out.Notifications) > 0 || left <= 0 || ctx.Err() != nil || s.stopping.Err() != nil {
			return out, err
		}
		s.waitForVersion(ctx, version, left)
	}
}

// Notifications returns the notifications in a view with a higher number than after, the oldest
// first. Unless all is true, it leaves out those that somebody has dismissed.
func Notifications(v *fsm.View, after uint64, all bool) ([]client.Notification, error) {
	records, err := v.Notifications(after)
	out := make([]client.Notification, 0, len(records))
	for _, record := range records {
		if record.Dismissed && !all {
			continue
		}
		n, err := notificationOf(v, record)
		if err != nil {
			return nil, err
		}
		out = append(out, n)
	}
	return out, err
}

// recentNotificationCount is how many notifications Overview.Notifications has.
const recentNotificationCount = 10

// recentNotifications returns the newest notifications that nobody has dismissed, the newest first.
// A node that goes down again and again could hide all others, so only the last time counts when a
// unit went down or up.
func recentNotifications(v *fsm.View) ([]client.Notification, error) {
	records, err := v.Notifications(0)
	out, seen := []client.Notification{}, map[uint32]bool{}
	for _, record := range slices.Backward(records) {
		if len(out) == recentNotificationCount {
			break
		}
		if record.Kind == fsm.UnitDown || record.Kind == fsm.UnitUp {
			if seen[record.Unit] {
				continue
			}
			seen[record.Unit] = true
		}
		if record.Dismissed {
			continue
		}
		n, err := notificationOf(v, record)
		if err != nil {
			return nil, err
		}
		out = append(out, n)
	}
	return out, err
}

func notificationOf(v *fsm.View, n fsm.Notification) (client.Notification, error) {
	o, err := notificationOrder(v, n)
	out := client.Notification{Number: n.Number, At: n.At.Time(), Kind: n.Kind.String(), Severity: severity(n.Kind), Text: notificationText(n, o),
		Order: n.OrderNumber, Unit: n.Unit, Dismissed: n.Dismissed}
	if n.Kind == fsm.SignaturesNeeded || n.Kind == fsm.ProposalEnded {
		out.Text = proposalNotificationText(v, n)
	}
	if n.Key != (fsm.ID{}) {
		out.Key = n.Key.String()
	}
	return out, err
}

// notifiedOrder is what the text of a notification says about its order.
type notifiedOrder struct {
	*order.Order
	signers []string // names of the administrators who signed it
}

// notificationOrder returns the order of a notification. The embedded order is nil if the
// notification is about no order.
func notificationOrder(v *fsm.View, n fsm.Notification) (out notifiedOrder, err error) {
	record, err := v.Order(n.Order)
	if errors.Is(err, fsm.ErrNotFound) {
		return out, nil
	}
	if err != nil {
		return out, err
	}
	signed, err := order.DecodeSignedOrder(record.Order)
	if err != nil {
		return out, err
	}
	if out.Order, err = signed.Decode(); err == nil && n.Kind == fsm.RotationStarted {
		out.signers, err = signerNames(v, n.Order)
	}
	return out, err
}

func severity(kind fsm.NotificationKind) string {
	switch kind { //nolint:exhaustive // all others only inform
	case fsm.RotationBlocked:
		return "error"
	case fsm.RotationCancelled, fsm.KeyUndecryptable, fsm.UnitDown, fsm.UnitFenced, fsm.KeyWearing, fsm.KeyFull, fsm.CertificateExpiring, fsm.CAExpiring,
		fsm.RotationStalled, fsm.ProposalEnded, fsm.StandingOrderEnded, fsm.StandingRotationStuck, fsm.SiteLinkDown, fsm.SitePolicyWeakened:
		return "warning"
	}
	return "info"
}

// notificationText returns the text for people.
func notificationText(n fsm.Notification, o notifiedOrder) string {
	what, outcome, cancelled := "The order", "", ""
	if o.Order != nil {
		switch o.Kind { //nolint:exhaustive // other orders make no notifications
		case order.Init:
			what, outcome = "The creation of the first master key", "keys can be created now"
		case order.Rotate:
			what, outcome = "The master key rotation", "the new master key is in use"
			cancelled = ": the current master key stays in use"
		case order.Recover:
			what, outcome = "The recovery of the master key", "crypto unit "+joinNumbers(o.Targets())+" has it again"
		}
	}
	switch n.Kind {
	case fsm.StandingOrderStarted, fsm.StandingOrderEnded, fsm.StandingRotationStuck:
		return standingNotificationText(n, o.Order)
	case fsm.RotationStarted:
		if number := standingNumber(o.Order); number != 0 {
			return fmt.Sprintf("%s started under standing order %d", what, number)
		}
		if len(o.signers) == 0 {
			return what + " started"
		}
		return what + " started, signed by " + joinNames(o.signers)
	case fsm.RewrapStarted:
		return fmt.Sprintf("Rewrapping started: %s to encrypt under the new master key", countKeys(n.Keys))
	case fsm.RewrapComplete:
		text := "Rewrapped and verified: " + countKeys(n.Keys) // not "all keys": administrators may have excluded some
		if o.Order != nil && o.Activate == order.NeedsApproval {
			text += ". The rotation is waiting for an administrator's approval: `tumbler tke rotation activate`"
		}
		return text
	case fsm.RotationComplete:
		return what + " is complete: " + outcome
	case fsm.RotationCancelled:
		return what + " was cancelled" + cancelled
	case fsm.RotationBlocked:
		return fmt.Sprintf("%s is blocked: no reachable crypto unit can decrypt %s. Start the crypto units that are down, exclude the keys "+
			"(`tumbler tke rotation quarantine`), or cancel (`tumbler tke rotation cancel`)", what, countKeys(n.Keys))
	case fsm.RotationStalled, fsm.RotationWaiting:
		if n.Stall != nil {
			return what + stallText(describeStall(*n.Stall))
		}
	case fsm.KeyUndecryptable:
		return fmt.Sprintf("Crypto unit %d cannot decrypt its copy of a key: check the disk of node %d. A crypto unit that has a good copy repairs this one",
			n.Unit, n.Unit)
	case fsm.UnitDown:
		return fmt.Sprintf("Crypto unit %d is down: its node has not answered for 10 seconds", n.Unit) + seeStatus
	case fsm.UnitUp:
		return fmt.Sprintf("Crypto unit %d answers again", n.Unit)
	case fsm.UnitFenced:
		return fmt.Sprintf("Crypto unit %d did not respond and was fenced. Start its node: it installs the current master key before it serves", n.Unit)
	case fsm.CertificateExpiring, fsm.CAExpiring:
		text := certificate.End{Node: n.Unit, At: n.Expires.Time()}.Describe(n.At.Time())
		return strings.ToUpper(text[:1]) + text[1:]
	case fsm.CleanupComplete:
		return cleanupText(n)
	case fsm.KeyFull:
		return fmt.Sprintf("Key %s has %d versions and cannot have more, so its automatic rotation has stopped. "+
			"`tumbler kms key show %[1]s` says how to make room", n.Key, n.Keys)
	case fsm.KeyWearing:
		return fmt.Sprintf("A version of key %s has made %d%% of the transit encryptions that are safe. "+
			"Run `tumbler kms key rotate %[1]s`, and make sure that no program asks for the old key_version",
			n.Key, n.Keys/(fsm.EncryptionLimit/100))
	case fsm.SignaturesNeeded, fsm.ProposalEnded: // see proposalNotificationText
	case fsm.SiteLinkDown, fsm.SiteLinkUp, fsm.SitePolicyWeakened:
		return siteNotificationText(n)
	case fsm.KeySync:
		return fmt.Sprintf("A sync of key %s was requested: the resources that are registered with it should read its state and version again", n.Key)
	}
	return n.Kind.String()
}

func siteNotificationText(n fsm.Notification) string {
	const seeSites = ". See `tumbler cluster sites`"
	switch {
	case n.Kind == fsm.SiteLinkUp:
		return "The link to the second site is up again"
	case n.Kind == fsm.SitePolicyWeakened:
		return fmt.Sprintf("An operator has set the second site to %q: the loss of a site can now lose acknowledged changes", n.SecondSite) + seeSites
	case n.SecondSite == fsm.SecondSiteRequired:
		return "The link to the second site is down: the cluster refuses changes, and programs can still use their keys" + seeSites
	}
	return "The link to the second site is down: changes go on, but only one site has them" + seeSites
}

// countKeys returns text such as "1 key" or "1,204,311 keys".
func countKeys(n uint64) string {
	if n == 1 {
		return "1 key"
	}
	return client.FormatCount(n) + " keys"
}

// joinNames returns text such as "Alice, Bob and Carol".
func joinNames(names []string) string {
	last := len(names) - 1
	if last < 1 {
		return strings.Join(names, "")
	}
	return strings.Join(names[:last], ", ") + " and " + names[last]
}

// DismissNotification marks a notification as read, for all people.
func (s *Server) DismissNotification(ctx context.Context, number uint64) error {
	_, err := s.dismissNotifications(ctx, request{}, client.DismissRequest{Numbers: []uint64{number}})
	return s.explain(err)
}

// DismissThrough marks all notifications up to a number as read, for all people.
func (s *Server) DismissThrough(ctx context.Context, number uint64) error {
	_, err := s.dismissNotifications(ctx, request{}, client.DismissRequest{Through: number})
	return s.explain(err)
}

func (s *Server) webhooks(ctx context.Context, _ request) (client.Webhooks, error) {
	list, err := s.backend.Node.Webhooks(ctx)
	return client.Webhooks{Webhooks: list}, err
}

func (s *Server) dismissNotifications(ctx context.Context, _ request, in client.DismissRequest) (client.Result, error) {
	if len(in.Numbers) == 0 && in.Through == 0 {
		return client.Result{}, invalid("the request names no notification: give numbers, through, or both")
	}
	if err := s.viewLinearizable(ctx, func(*fsm.View) error { return nil }); err != nil { // Propose would wait for a leader
		return client.Result{}, err
	}
	result, err := s.backend.Proposer.Propose(ctx, &fsm.DismissNotifications{Numbers: in.Numbers, Through: in.Through})
	if err != nil || result.Count == 0 {
		return client.Result{Message: "the notifications were already dismissed", Unchanged: err == nil}, err
	}
	return client.Result{Message: fmt.Sprintf("notifications dismissed: %d", result.Count)}, nil
}
