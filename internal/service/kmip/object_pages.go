package kmip

import (
	"context"
	"errors"
	"slices"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/listing"
	"tumbler/internal/service/record"
	"tumbler/kms"
)

// The names of records tell these two groups apart.
var (
	liveStates      = []State{PreActive, Active, Deactivated, Compromised}
	destroyedStates = []State{Destroyed, DestroyedCompromised}
)

func (q ObjectQuery) wants(state State) bool {
	return q.States == nil || slices.Contains(q.States, state)
}

func (q ObjectQuery) wantsAny(states []State) bool { return slices.ContainsFunc(states, q.wants) }

func (q ObjectQuery) wantsAll(states []State) bool {
	return !slices.ContainsFunc(states, func(state State) bool { return !q.wants(state) })
}

// wantsWholeGroups reports whether the names of records say which objects have the wanted states.
func (q ObjectQuery) wantsWholeGroups() bool {
	return q.wantsAny(liveStates) == q.wantsAll(liveStates) && q.wantsAny(destroyedStates) == q.wantsAll(destroyedStates)
}

// countGroups returns how many objects are in the groups that have a wanted state.
func (q ObjectQuery) countGroups(view *fsm.View, adapter fsm.ID) (total int, err error) {
	counts, err := view.ObjectCounts(adapter)
	if q.wantsAny(liveStates) {
		total += int(counts.Live)
	}
	if q.wantsAny(destroyedStates) {
		total += int(counts.Destroyed)
	}
	return total, err
}

func termOfName(name string) fsm.Term {
	term, _ := attribute{name: nameName, value: ttlv.Structure(ttlv.AttributeValue, ttlv.Text(ttlv.NameValue, name))}.term()
	return term
}

// filters returns the filters of the query.
func (q ObjectQuery) filters(c *kms.Call) []listing.Filter[*object] {
	term, subset := termOfName(q.Name), listing.Whole(recordlist.Name)
	if q.Name != "" {
		subset = &listing.Subset{By: recordlist.Term, Values: []recordlist.Value{recordlist.Value(term)}}
	}
	if !q.wantsAny(liveStates) {
		subset.From = destroyedMark
	}
	if !q.wantsAny(destroyedStates) {
		subset.Until = destroyedMark
	}
	matches := func(o *object) bool {
		return q.wants(o.state(c.Now())) && (q.Name == "" || slices.Contains(o.Terms, term))
	}
	if q.wantsWholeGroups() {
		return []listing.Filter[*object]{{Matches: matches, Subset: subset}}
	}
	// A second filter says that the subset has more objects than match.
	return []listing.Filter[*object]{{Matches: func(*object) bool { return true }, Subset: subset}, {Matches: matches}}
}

// countedView answers from the counts of an adapter how long the list of a query is.
type countedView struct {
	*fsm.View
	query ObjectQuery
}

func (v countedView) CountRecords(list recordlist.List, most int) (int, error) {
	if list.By == recordlist.Name {
		return v.query.countGroups(v.View, list.Parent)
	}
	return v.View.CountRecords(list, most)
}

// ObjectPage is like Objects, with a cursor in place of q.Offset. The page may be short or empty
// although another one follows. isReversed turns the order around.
func (s Service) ObjectPage(
	ctx context.Context, caller kms.Caller, adapterName string, q ObjectQuery, cursor string, isReversed bool,
) (out listing.Page[Object], err error) {
	order := listing.Order{IsSorted: true, By: recordlist.Name, IsDescending: isReversed}
	err = s.inAdapter(ctx, caller, kms.ActionListKMIPObjects, adapterName, func(c *kms.Call, a *adapter) error {
		view := c.View().Clone() // an authentication can replace the call's view
		defer view.Close()
		page, err := listing.Table[*object]{
			State: countedView{view, q}, Kind: fsm.KindKMIPObject, Parents: []listing.Parent{{ID: a.ID, Rank: "0"}},
			Load: func(adapter fsm.ID, ids []fsm.ID) (map[fsm.ID]*object, error) {
				return loadObjects(ctx, c, adapter, ids)
			},
			Name: func(o *object) string { return o.Name },
		}.Page(ctx, listing.Query[*object]{Filters: q.filters(c), Order: order, Limit: q.size(), Cursor: cursor, Scope: a.ID.String()})
		out = listing.Convert(page, func(o *object) Object { return o.summary(c.Now()) })
		return err
	})
	return out, err
}

// loadObjects returns those authentic objects with these ids that are in an adapter.
func loadObjects(ctx context.Context, c *kms.Call, adapter fsm.ID, ids []fsm.ID) (map[fsm.ID]*object, error) {
	found := map[fsm.ID]*object{}
	var malformed error
	err := objectKind.Each(ctx, c, ids, func(r *record.Record[objectBody]) {
		if r.Vault == adapter && malformed == nil { // nothing authenticates the index
			found[r.ID], malformed = toObject(r)
		}
	})
	return found, errors.Join(err, malformed)
}
