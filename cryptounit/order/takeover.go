package order

import (
	"math"
	"slices"

	"tumbler/label"
)

// MaxMissed is how many earlier orders a Takeover can have.
const MaxMissed = 16

const maxSiteSize, maxAddressSize = 32, 300 // bytes

// Takeover turns a Restore into the takeover by one site. The units of the order's subject continue
// with their identities, from the newest state that their nodes have. The signers state that all
// other nodes are off.
type Takeover struct {
	Site  string
	Index uint64 // of the newest log entry that a node of the site has applied
	// Addresses has the port for other nodes (host:port) of each unit in Order.Units, or "".
	Addresses []string
	Without   []uint32 // the units of the site that take no part
	// Missed has the changes of administrators and the destructions of retired keys that some unit
	// of the site has not applied yet, each an encoded SignedOrder, the oldest first.
	Missed [][]byte
}

type wireTakeover struct {
	Site      []byte // UTF-8
	Index     int64
	Addresses [][]byte // UTF-8
	Without   []int64
	Missed    [][]byte
}

func (o *Order) checkTakeover() error {
	isUnreadable := func(text string) bool {
		return len(text) > maxAddressSize || text != "" && label.CheckText(text) != nil
	}
	isForeign := func(u UnitRef) bool {
		return !slices.Contains(o.Units, u) || slices.Contains(o.Takeover.Without, u.Number)
	}
	switch t := o.Takeover; {
	case t == nil:
	case o.Kind != Restore || o.RestorePoint != nil || o.CurrentPattern.IsZero():
		return invalid("a takeover must be a restore that names a master key and no increments")
	case t.Site == "" || len(t.Site) > maxSiteSize || isUnreadable(t.Site):
		return invalid("its site is missing or too long, or has invisible characters")
	case t.Index == 0 || t.Index > math.MaxInt64 || o.Subject.Incarnation > math.MaxUint32:
		return invalid("its log index or its new incarnation is out of range")
	case len(t.Addresses) != len(o.Units) || slices.ContainsFunc(t.Addresses, isUnreadable):
		return invalid("it does not have one readable address for each unit")
	case slices.ContainsFunc(o.Subject.Units, isForeign):
		return invalid("a unit that takes over is not one of its units, or is also left out")
	case len(t.Without) > MaxUnits || len(t.Missed) > MaxMissed:
		return invalid("it leaves out more than %d units, or has more than %d earlier orders", MaxUnits, MaxMissed)
	}
	return nil
}

func toWireTakeover(t *Takeover) (w wireTakeover) {
	if t == nil {
		return w
	}
	w = wireTakeover{Site: []byte(t.Site), Index: int64(t.Index), Missed: t.Missed}
	for _, address := range t.Addresses {
		w.Addresses = append(w.Addresses, []byte(address))
	}
	for _, number := range t.Without {
		w.Without = append(w.Without, int64(number))
	}
	return w
}

func (r *wireReader) takeover(w wireTakeover) *Takeover {
	if len(w.Site) == 0 {
		return nil
	}
	t := &Takeover{Site: string(w.Site), Index: r.u64(w.Index, "log index")}
	t.Missed = append(t.Missed, w.Missed...)
	for _, address := range w.Addresses {
		t.Addresses = append(t.Addresses, string(address))
	}
	for _, number := range w.Without {
		t.Without = append(t.Without, r.u32(number, "unit that is left out"))
	}
	return t
}
