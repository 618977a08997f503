package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
)

// MaxNotifications is the number of notifications that the state keeps: the newest ones.
const MaxNotifications = 1000

// maxWebhooks is the number of webhooks whose positions the state keeps. A configuration has fewer,
// but the state does not know which webhooks are still in use.
const maxWebhooks = 64

// Notification tells people that something has happened. The state makes it with the command that
// causes it. Package api/admin makes the text.
type Notification struct {
	Number      uint64           `cbor:"1,keyasint"` // from 1
	At          Time             `cbor:"2,keyasint"`
	Kind        NotificationKind `cbor:"3,keyasint"`
	Order       Digest           `cbor:"4,keyasint,omitzero"`  // the order that was open; zero: it does not matter
	OrderNumber uint64           `cbor:"5,keyasint,omitempty"` // number of that order
	Unit        uint32           `cbor:"6,keyasint,omitempty"` // number of the crypto unit that the notification is about
	Keys        uint64           `cbor:"7,keyasint,omitempty"` // how many keys the notification is about
	Dismissed   bool             `cbor:"8,keyasint,omitempty"` // somebody has read it
	Expires     Time             `cbor:"9,keyasint,omitempty"` // when the certificate expires that the notification is about
	Key         ID               `cbor:"10,keyasint,omitzero"` // the key that the notification is about
	Stall       *Stall           `cbor:"11,keyasint,omitzero"` // why the order stalls
	SecondSite  SecondSite       `cbor:"12,keyasint,omitzero"` // of the site policy at that time
}

// NotificationKind says what has happened. The state contains the numbers: never use one again for
// something else.
type NotificationKind uint8

// Values of NotificationKind. As in type Rotation, a rotation can also be an init or a recovery.
const (
	RotationStarted     NotificationKind = 1
	RewrapStarted       NotificationKind = 2
	RewrapComplete      NotificationKind = 3 // all keys are rewrapped and verified
	RotationComplete    NotificationKind = 4
	RotationCancelled   NotificationKind = 5
	RotationBlocked     NotificationKind = 6  // no reachable unit can decrypt some keys
	KeyUndecryptable    NotificationKind = 7  // a unit cannot decrypt a key; made once for each unit and rotation
	UnitDown            NotificationKind = 8  // the unit's node does not answer the leader
	UnitUp              NotificationKind = 9  // it answers again
	UnitFenced          NotificationKind = 10 // see FenceUnit
	CertificateExpiring NotificationKind = 11 // see AnnounceExpiry
	CAExpiring          NotificationKind = 12
	KeySync             NotificationKind = 13 // a program asks the resources that are registered with a key to read its state again

	CleanupComplete       NotificationKind = 14 // of a rotation, on all members; Keys are in quarantine
	StandingOrderStarted  NotificationKind = 15
	StandingOrderEnded    NotificationKind = 16 // Order is StandingOrder.EndedBy, OrderNumber its Number
	StandingRotationStuck NotificationKind = 17 // see CancelStandingRotation
	RotationStalled       NotificationKind = 18 // see ReportStall
	RotationWaiting       NotificationKind = 19 // for key parts or signatures
	KeyWearing            NotificationKind = 20 // see EncryptionLimit. Keys has the number of messages
	SignaturesNeeded      NotificationKind = 21 // Order is the ID of a proposal
	ProposalEnded         NotificationKind = 22 // likewise; it was not carried out
	SiteLinkDown          NotificationKind = 23 // see NoteSiteLink
	SiteLinkUp            NotificationKind = 24
	SitePolicyWeakened    NotificationKind = 25 // a takeover can lose more than before
	KeyFull               NotificationKind = 26 // see noteFullKey. Keys has the number of versions
)

var notificationNames = [...]string{"none", "rotation-started", "rewrap-started", "rewrap-complete", "rotation-complete", "rotation-cancelled",
	"rotation-blocked", "key-undecryptable", "unit-down", "unit-up", "unit-fenced", "certificate-expiring", "ca-expiring", "key-sync",
	"cleanup-complete", "standing-order-started", "standing-order-ended", "standing-rotation-stuck",
	"rotation-stalled", "rotation-waiting", "key-wearing", "signatures-needed", "proposal-ended", "site-link-down", "site-link-up", "site-policy-weakened",
	"key-full"}

func (k NotificationKind) String() string {
	if int(k) < len(notificationNames) {
		return notificationNames[k]
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

// addNotification adds a notification with the next number, and removes the oldest one if there are
// too many.
func (t *tx) addNotification(n Notification) {
	t.notifyWatchers()
	cluster := t.mutableCluster()
	cluster.LastNotification++
	n.Number = cluster.LastNotification
	t.put(dbKey(prefixNotification, u64(n.Number)), n)
	if n.Number > MaxNotifications {
		t.remove(dbKey(prefixNotification, u64(n.Number-MaxNotifications)))
	}
}

// addRotationNotification adds a notification about the open order. unit and keys can be 0.
func (t *tx) addRotationNotification(kind NotificationKind, at Time, unit uint32, keys uint64) {
	r := t.control.rotation
	t.addNotification(Notification{At: at, Kind: kind, Order: r.Order, OrderNumber: r.Number, Unit: unit, Keys: keys})
}

// SetUnitDown notes that the node of a unit does not answer the leader, or answers again. The state
// makes a notification if that is new. Only the leader may propose the command.
type SetUnitDown struct {
	Unit uint32 `cbor:"1,keyasint"`
	Down bool   `cbor:"2,keyasint"`
	At   Time   `cbor:"3,keyasint"`
}

func (c *SetUnitDown) apply(t *tx) error {
	u := t.control.unit(c.Unit)
	if u == nil {
		return ErrUnitUnknown.with("%d", c.Unit)
	}
	if u.Down == c.Down {
		return nil
	}
	t.mutableUnit(c.Unit).Down = c.Down
	kind := UnitUp
	if c.Down {
		kind = UnitDown
	}
	t.addNotification(Notification{At: c.At, Kind: kind, Unit: c.Unit})
	return nil
}

// AnnounceExpiry notes that the certificate of a unit's node expires soon, or that of its CA. The
// state makes one notification for each certificate, which it recognizes by the time of its expiry.
// Only the leader may propose the command.
type AnnounceExpiry struct {
	Unit    uint32 `cbor:"1,keyasint"`
	OfCA    bool   `cbor:"2,keyasint"`
	Expires Time   `cbor:"3,keyasint"`
	At      Time   `cbor:"4,keyasint"`
}

// IsNews reports whether the command would change the record of its unit.
func (c *AnnounceExpiry) IsNews(u Unit) bool {
	if c.OfCA {
		return u.AnnouncedCAExpiry != c.Expires
	}
	return u.AnnouncedExpiry != c.Expires
}

func (c *AnnounceExpiry) apply(t *tx) error {
	u := t.control.unit(c.Unit)
	switch {
	case u == nil:
		return ErrUnitUnknown.with("%d", c.Unit)
	case !c.IsNews(*u):
	case !c.OfCA:
		t.mutableUnit(c.Unit).AnnouncedExpiry = c.Expires
		t.addNotification(Notification{At: c.At, Kind: CertificateExpiring, Unit: c.Unit, Expires: c.Expires})
	default:
		if !slices.ContainsFunc(t.control.units, func(other Unit) bool { return !c.IsNews(other) }) { // nodes share their CA
			t.addNotification(Notification{At: c.At, Kind: CAExpiring, Expires: c.Expires})
		}
		t.mutableUnit(c.Unit).AnnouncedCAExpiry = c.Expires
		t.notifyWatchers()
	}
	return nil
}

// DismissNotifications marks notifications as read. Result.Count says how many were not marked
// before. Numbers of notifications that the state no longer keeps have no effect.
type DismissNotifications struct {
	Numbers []uint64 `cbor:"1,keyasint,omitempty"`
	Through uint64   `cbor:"2,keyasint,omitempty"` // also dismiss all notifications up to this number
}

func (c *DismissNotifications) apply(t *tx) error {
	if len(c.Numbers) > MaxNotifications {
		return ErrInvalid.with("%d numbers, the maximum is %d", len(c.Numbers), MaxNotifications)
	}
	if last := t.control.cluster.LastNotification; max(c.Through, slices.Max(append(slices.Clip(c.Numbers), 0))) > last {
		return ErrNotificationUnknown.with("the last one has number %d", last)
	}
	all, err := getRecords[Notification](t.from, dbKey(prefixNotification))
	if err != nil {
		return err
	}
	for _, n := range all {
		if n.Dismissed || n.Number > c.Through && !slices.Contains(c.Numbers, n.Number) {
			continue
		}
		n.Dismissed = true
		t.put(dbKey(prefixNotification, u64(n.Number)), n)
		t.result.Count++
	}
	if t.result.Count > 0 {
		t.notifyWatchers()
	}
	return nil
}

// WebhookPosition says how far the leader has got with the notifications for a webhook.
type WebhookPosition struct {
	Webhook ID     `cbor:"1,keyasint"` // package node derives it from the URL
	Taken   uint64 `cbor:"2,keyasint"` // number of the last notification that the receiver has accepted
	At      Time   `cbor:"3,keyasint"` // when it accepted that one
}

// AdvanceWebhook stores the position of a webhook. A position never decreases. Only the leader may
// propose the command: with a wrong position, another node could keep notifications from people.
type AdvanceWebhook WebhookPosition

func (c *AdvanceWebhook) apply(t *tx) error {
	if c.Taken > t.control.cluster.LastNotification {
		return ErrNotificationUnknown.with("the last one has number %d", t.control.cluster.LastNotification)
	}
	all, err := getRecords[WebhookPosition](t.from, dbKey(prefixWebhook))
	if err != nil {
		return err
	}
	at := slices.IndexFunc(all, func(p WebhookPosition) bool { return p.Webhook == c.Webhook })
	if at >= 0 && c.Taken <= all[at].Taken {
		return nil
	}
	if at < 0 && len(all) >= maxWebhooks {
		oldest := slices.MinFunc(all, func(a, b WebhookPosition) int { return cmp.Compare(a.At, b.At) })
		t.remove(dbKey(prefixWebhook, oldest.Webhook[:]))
	}
	t.put(dbKey(prefixWebhook, c.Webhook[:]), WebhookPosition(*c))
	return nil
}

// LastNotification returns the number of the newest notification, or 0 if there was none.
func (v *View) LastNotification() uint64 { return v.control.cluster.LastNotification }

// Notifications returns the notifications with a higher number than after, the oldest first.
func (v *View) Notifications(after uint64) ([]Notification, error) {
	next := dbKey(prefixNotification, u64(after), []byte{0}) // the first key behind that of this number
	return getRecordsBetween[Notification](v.snap.get(), next, prefixEnd(dbKey(prefixNotification)))
}

// WebhookPosition returns the position of a webhook, and whether the state knows the webhook.
func (v *View) WebhookPosition(webhook ID) (p WebhookPosition, known bool, err error) {
	err = getRecord(v.snap.get(), dbKey(prefixWebhook, webhook[:]), &p)
	if errors.Is(err, ErrNotFound) {
		return p, false, nil
	}
	return p, err == nil, err
}
