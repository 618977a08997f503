package order

import (
	"slices"
	"time"

	"tumbler/label"
)

// MaxUndone is how many texts a RestorePoint can have, and MaxUndoneSize how many bytes each.
const MaxUndone, MaxUndoneSize = 200, 1024

// RestorePoint says how far a Restore follows the increments of its backup. A chain cannot show
// that its end was removed, so the administrators sign for the time.
type RestorePoint struct {
	Increments uint32    // how many are applied
	Last       Digest    // of the last of them; zero: there is none
	Time       time.Time // of the restored state, in whole seconds

	// The rest is zero unless a later state was passed over.
	KnownUntil  time.Time // the time of that state
	UndoneCount uint64    // how many revocations and deletions only that state has
	Undone      []string  // the first of them, for people
}

type wireRestorePoint struct {
	Increments  int64
	Last        []byte
	Time        int64 // Unix time in seconds
	KnownUntil  int64 // the same; 0: none
	UndoneCount int64
	Undone      [][]byte // UTF-8
}

func (o *Order) checkRestorePoint() error {
	isUnreadable := func(text string) bool { return len(text) > MaxUndoneSize || label.CheckText(text) != nil }
	switch p := o.RestorePoint; {
	case p == nil:
	case o.Kind != Restore:
		return invalid("only a restore names increments")
	case p.Time.Unix() <= 0 || (p.Increments == 0) != p.Last.IsZero() || int64(p.UndoneCount) < int64(len(p.Undone)):
		return invalid("its restore point is incomplete")
	case len(p.Undone) > MaxUndone || slices.ContainsFunc(p.Undone, isUnreadable):
		return invalid("its list of undone changes is too long, or has invisible characters")
	}
	return nil
}

func toWireRestorePoint(p *RestorePoint) (w wireRestorePoint) {
	if p == nil {
		return w
	}
	w = wireRestorePoint{int64(p.Increments), emptyIfZero(p.Last[:]), p.Time.Unix(), max(0, p.KnownUntil.Unix()), int64(p.UndoneCount), nil}
	for _, text := range p.Undone {
		w.Undone = append(w.Undone, []byte(text))
	}
	return w
}

func (r *wireReader) restorePoint(w wireRestorePoint) *RestorePoint {
	if w.Time == 0 {
		return nil
	}
	p := &RestorePoint{Increments: r.u32(w.Increments, "increments"), Time: time.Unix(w.Time, 0).UTC(), UndoneCount: r.u64(w.UndoneCount, "undone changes")}
	if r.optional(p.Last[:], w.Last, "last increment"); w.KnownUntil != 0 {
		p.KnownUntil = time.Unix(w.KnownUntil, 0).UTC()
	}
	for _, text := range w.Undone {
		p.Undone = append(p.Undone, string(text))
	}
	return p
}
