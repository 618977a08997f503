package fsm

import "errors"

// Stall says why an open order stalls. Package api/admin decides that, and makes the text.
type Stall struct {
	Cause string   `cbor:"1,keyasint"`           // "": the order goes on
	Units []uint32 `cbor:"2,keyasint,omitempty"` // the units that it waits for
	By    string   `cbor:"3,keyasint,omitempty"` // the operator who paused it
}

// maxStallCause is the maximum length of Stall.Cause in bytes.
const maxStallCause = 32

// ReportStall notes that the open order stalls, or goes on again. The state keeps the last
// report, and makes a notification if the cause is new. So a new leader repeats none. Only the
// leader may propose the command.
type ReportStall struct {
	Order    Digest `cbor:"1,keyasint"`
	Stall    Stall  `cbor:"2,keyasint"`
	Progress uint64 `cbor:"3,keyasint"`           // a number that changes when the order goes on
	Expected bool   `cbor:"4,keyasint,omitempty"` // the order itself asks for this wait
	At       Time   `cbor:"5,keyasint"`
}

func (c *ReportStall) apply(t *tx) error {
	r := t.control.openRotation()
	switch {
	case r == nil || r.Order != c.Order:
		return ErrOrderUnknown.with("%v is not the open order", c.Order)
	case len(c.Stall.Cause) > maxStallCause || len(c.Stall.By) > maxOperatorName:
		return ErrInvalid.with("the cause or the operator's name is too long")
	}
	last, err := lastStall(t.from, c.Order)
	if err != nil || last.Stall.Cause == c.Stall.Cause {
		return err
	}
	t.put(dbKey(prefixStall), c)
	if c.Stall.Cause == "" {
		return nil
	}
	n := Notification{At: c.At, Kind: RotationStalled, Order: r.Order, OrderNumber: r.Number,
		Stall: &c.Stall}
	if c.Expected {
		n.Kind = RotationWaiting
	}
	if len(c.Stall.Units) == 1 {
		n.Unit = c.Stall.Units[0]
	}
	t.addNotification(n)
	return nil
}

// LastStall returns the last report about an order. It is zero if there is none.
func (v *View) LastStall(order Digest) (ReportStall, error) { return lastStall(v.snap.get(), order) }

func lastStall(from reader, order Digest) (last ReportStall, err error) {
	err = getRecord(from, dbKey(prefixStall), &last)
	if errors.Is(err, ErrNotFound) || err == nil && last.Order != order {
		return ReportStall{}, nil
	}
	return last, err
}
