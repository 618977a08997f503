package admin

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// shownRotations is how many rotations a web page shows, and how many derived ones a list has. Each
// takes about half a millisecond.
const shownRotations = 50

// rotations lists rotations as client.Rotations describes. The query parameters before and find are
// those of Client.RotationsBefore and Client.RotationsWith.
func (s *Server) rotations(ctx context.Context, r request) (out client.Rotations, err error) {
	before, err := queryNumber(r, "before", math.MaxUint64)
	if err != nil {
		return out, err
	}
	find := strings.ToLower(strings.TrimSuffix(r.URL.Query().Get("find"), "...")) // as tables show it
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		var page historyPage
		err := eachCandidate(v, before, find, func(r fsm.Rotation) bool {
			if find == "" || isNamedBy(r, find) {
				page.add(r)
			}
			return ctx.Err() == nil
		})
		if err = cmp.Or(err, ctx.Err()); err == nil {
			out, err = s.rotationStatuses(v, page.sorted())
			out.MoreBefore = page.moreBefore
		}
		return err
	})
	return out, err
}

// eachCandidate visits the rotations that a list may need, the newest first. Only a search for the
// beginning of a digest or pattern reads all of them.
func eachCandidate(v *fsm.View, before uint64, find string, more func(fsm.Rotation) bool) error {
	switch {
	case find == "":
		return v.EachRotationBefore(before, shownRotations+1, more)
	case len(find) < minHashDigits:
		number, _ := strconv.ParseUint(find, 10, 64) // no order has the number 0
		return v.EachRotationBefore(min(before, number+1), 1, func(r fsm.Rotation) bool { more(r); return false })
	}
	return v.EachRotationBefore(before, math.MaxInt, more)
}

// minHashDigits is how many digits of a digest or pattern a search needs.
const minHashDigits = 8

func isNamedBy(r fsm.Rotation, word string) bool {
	return word == strconv.FormatUint(r.Number, 10) || len(word) >= minHashDigits &&
		(strings.HasPrefix(hexText(r.Order), word) || strings.HasPrefix(hexText(r.OldPattern), word))
}

// historyPage gets rotations, the newest first, and chooses those for one answer.
type historyPage struct {
	chosen     []fsm.Rotation
	derived    int
	moreBefore uint64
	// successor has the last derived rotation with a cutover that was left out, or nothing. It is
	// chosen if it has replaced the key of a signed order: clients warn of those key parts.
	successor []fsm.Rotation
}

func (p *historyPage) add(r fsm.Rotation) {
	replaces := r.CutoverAt != 0 && r.Params.Kind != order.Recover.String()
	if r.Params.Derived {
		p.derived++
	}
	if r.Params.Derived && p.derived > shownRotations {
		p.moreBefore = cmp.Or(p.moreBefore, r.Number+1)
		if replaces {
			p.successor = append(p.successor[:0], r)
		}
		return
	}
	p.chosen = append(p.chosen, r)
	if replaces {
		p.chosen, p.successor = append(p.chosen, p.successor...), nil
	}
}

func (p *historyPage) sorted() []fsm.Rotation {
	all := slices.Concat(p.chosen, p.successor)
	slices.SortFunc(all, func(a, b fsm.Rotation) int { return cmp.Compare(b.Number, a.Number) })
	return all
}

// Rotations returns the newest rotations that this node knows, newest first, and then the one of
// the order with this digest if it is older. The digest is in hex, and can be "". older is the
// number of all that are too old for the list. Rotations also works without a leader.
func (s *Server) Rotations(_ context.Context, digest string) (out client.Rotations, older int, err error) {
	err = s.viewLocal(func(v *fsm.View) error {
		var shown []fsm.Rotation
		count, countErr := v.RotationCount()
		err := v.EachRotation(func(r fsm.Rotation) bool {
			shown = append(shown, r)
			return len(shown) < shownRotations
		})
		if err := cmp.Or(countErr, err); err != nil {
			return err
		}
		older = count - len(shown)
		wanted, _ := parseDigest(digest) // no order has the digest 0
		switch r, err := v.RotationOf(wanted); {
		case errors.Is(err, fsm.ErrNotFound):
		case err != nil:
			return err
		case r.Number < shown[len(shown)-1].Number:
			shown = append(shown, r)
		}
		out, err = s.rotationStatuses(v, shown)
		return err
	})
	return out, older, s.explain(err)
}

// rotationStatuses returns the status of each rotation in history.
func (s *Server) rotationStatuses(v *fsm.View, history []fsm.Rotation) (client.Rotations, error) {
	out := client.Rotations{Rotations: []client.RotationStatus{}}
	for _, rotation := range history {
		status, err := s.rotationStatus(v, rotation)
		if err != nil {
			return out, err
		}
		out.Rotations = append(out.Rotations, status)
	}
	return out, nil
}
