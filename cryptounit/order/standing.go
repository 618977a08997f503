package order

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"tumbler/cryptounit/masterkey"
)

// Limits of a Schedule.
const (
	// MinInterval is the shortest interval for real use. Orders with a shorter one are for tests.
	MinInterval     = time.Hour
	MaxInterval     = 731 * 24 * time.Hour
	MaxStandingLife = 3653 * 24 * time.Hour // from Order.NotAfter to Schedule.Until
	MaxKeptKeys     = 1000
)

// Schedule says which rotations an order of kind Standing allows.
type Schedule struct {
	Seconds uint32    // the shortest time from an activation to the start of the next rotation
	Until   time.Time // no rotation starts later; in whole seconds
	// Keep is how many retired keys a recovery unit has after a rotation, at most. It is at least
	// 1: a rotation that nobody watches must leave a way back to the last backup.
	Keep uint32
}

// Interval returns Seconds as a duration.
func (s Schedule) Interval() time.Duration { return time.Duration(s.Seconds) * time.Second }

// MaxAhead is how far a stored time may lie in the future before it counts as a clock's mistake.
const MaxAhead = 10 * time.Minute

// Elapsed reports whether an interval has passed since that time, or the time is a mistake: a clock
// that once was months ahead must not stop rotations for months.
func (s Schedule) Elapsed(since, now time.Time) bool {
	return now.Sub(since).Abs() >= s.Interval() || since.Sub(now) > MaxAhead
}

// String returns text such as "every 90d until 2030-01-01T00:00:00Z".
func (s Schedule) String() string {
	const hour, day = 3600, 24 * 3600
	every := s.Interval().String()
	if s.Seconds%day == 0 {
		every = fmt.Sprintf("%dd", s.Seconds/day)
	} else if s.Seconds%hour == 0 {
		every = fmt.Sprintf("%dh", s.Seconds/hour)
	}
	return fmt.Sprintf("every %s until %s", every, s.Until.UTC().Format(time.RFC3339))
}

type wireSchedule struct {
	Seconds int64
	Until   int64 // Unix time in seconds
	Keep    int64
}

func toWireSchedule(s Schedule) wireSchedule {
	if s == (Schedule{}) {
		return wireSchedule{}
	}
	return wireSchedule{int64(s.Seconds), s.Until.Unix(), int64(s.Keep)}
}

func (r *wireReader) schedule(w wireSchedule) Schedule {
	if w == (wireSchedule{}) {
		return Schedule{}
	}
	return Schedule{r.u32(w.Seconds, "interval"), time.Unix(w.Until, 0).UTC(), r.u32(w.Keep, "keep")}
}

func (o *Order) checkSchedule() error {
	switch s := o.Schedule; {
	case o.Kind != Standing && (s != Schedule{} || !o.Since.IsZero()):
		return invalid("only a standing order has a schedule")
	case o.Kind != Standing:
		return nil
	case s.Seconds == 0 || s.Interval() > MaxInterval:
		return invalid("its interval is 0, or longer than two years")
	case s.Until.Unix() <= 0 || s.Until.Nanosecond() != 0 || s.Until.Sub(o.NotAfter) > MaxStandingLife:
		return invalid("its end is missing, not in whole seconds, or more than ten years away")
	case !isOptionalTime(o.Since):
		return invalid("the start of its interval is out of range, or not in whole seconds")
	case s.Keep == 0 || s.Keep > MaxKeptKeys:
		return invalid("it must keep 1 to %d retired keys", MaxKeptKeys)
	case o.Policy != Online || o.Commit != Automatic || o.Activate != Automatic || o.RetiredKey != Keep:
		return invalid("its rotations must be online, need no approval, and keep the replaced key")
	case o.firstRecoveryUnit() == 0:
		return invalid("it names no recovery unit, and only those generate master keys")
	}
	return nil
}

func (o *Order) firstRecoveryUnit() uint32 {
	if i := slices.IndexFunc(o.Units, func(u UnitRef) bool { return u.Role == Recovery }); i >= 0 {
		return o.Units[i].Number
	}
	return 0
}

// IsDerived reports whether the order gets its authority from a standing order.
func (o *Order) IsDerived() bool { return len(o.DerivedFrom) > 0 }

// StandingOrder returns the standing order of a derived order. It does not verify the signatures.
func (o *Order) StandingOrder() (*SignedOrder, *Order, error) {
	// Look at the kind first. Otherwise the decoder would follow orders that are nested very
	// deeply.
	r, document, _ := decodeSigned(o.DerivedFrom, "standing order")
	var w wireOrder
	r.keep(decode(document, &w, "standing order").err)
	if r.err != nil || w.Kind != int64(Standing) || len(w.DerivedFrom) > 0 {
		return nil, nil, invalid("it is not derived from a standing order")
	}
	signed, err := DecodeSignedOrder(o.DerivedFrom)
	if err != nil {
		return nil, nil, err
	}
	standing, err := signed.Decode()
	return signed, standing, err
}

// DeriveRotation returns the rotation with this number that replaces the master key current.
// standing is an encoded SignedOrder of kind Standing, which determines all other fields.
func DeriveRotation(standing []byte, number uint64, current masterkey.Pattern) (*Order, error) {
	_, o, err := (&Order{DerivedFrom: standing}).StandingOrder()
	if err != nil {
		return nil, err
	}
	if number <= o.Number {
		return nil, invalid("its number is not higher than that of its standing order")
	}
	o.Kind, o.Number, o.CurrentPattern, o.Generator = Rotate, number, current, o.firstRecoveryUnit()
	o.NotAfter, o.Schedule, o.DerivedFrom = o.Schedule.Until, Schedule{}, standing
	o.After, o.Since = Digest{}, time.Time{}
	return o, nil
}

// DeriveCancel returns the order with which a derived rotation cancels itself.
func DeriveCancel(rotation *Order) (*Order, error) {
	der, err := rotation.Encode()
	if err != nil {
		return nil, err
	}
	cancel := *rotation
	cancel.Kind, cancel.Generator = Cancel, 0
	cancel.Subject = Subject{Order: (&SignedOrder{Order: der}).Digest(), OrderNumber: rotation.Number}
	return &cancel, nil
}

// checkDerived returns an error if a derived order is not exactly what DeriveRotation or
// DeriveCancel returns. So a derived cancel cannot name an order that administrators have signed.
func (o *Order) checkDerived() error {
	if !o.IsDerived() {
		return nil
	}
	want, err := DeriveRotation(o.DerivedFrom, o.Number, o.CurrentPattern)
	if err == nil && o.Kind == Cancel {
		want, err = DeriveCancel(want)
	}
	if err != nil {
		return err
	}
	got, gotErr := encode(o.toWire())
	wanted, err := encode(want.toWire())
	if gotErr != nil || err != nil || !bytes.Equal(got, wanted) {
		return invalid("it differs from what its standing order allows")
	}
	return nil
}

// verifyDerived returns o, the decoded order, if a quorum has signed its standing order.
func (s *SignedOrder) verifyDerived(o *Order, admins *Administrators) (*Order, error) {
	if len(s.Signatures) > 0 {
		return nil, fmt.Errorf("%w: an order under a standing order has none", ErrInvalidSignature)
	}
	standing, _, err := o.StandingOrder()
	if err != nil {
		return nil, err
	}
	if _, err := standing.Verify(admins); err != nil {
		return nil, err
	}
	return o, nil
}
