package exposure

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/listcursor"
)

// A list has three stages: the kinds with few things, the records of services, and the keys. Each
// kind belongs to one stage. A cursor is firstPage, or a later stage with the last id that it has
// read. If one kind has filled a page, the cursor is afterItem with the id of its last item.
const (
	firstPage    = listcursor.Start
	afterItem    = "after"
	stageRecords = "records"
	stageKeys    = "keys"
)

const (
	workPerPage  = 20_000 // a record counts 1, and so do each further version and bytesPerWork
	bytesPerWork = 1024
)

// Page returns what a bounded number of records adds to the list: see client.Client.ExposurePage.
func Page(ctx context.Context, v *fsm.View, q Query, cursor string) (out client.ExposurePage, err error) {
	at, _ := listcursor.Decode(q.listName(), cursor, 2) // a wrong cursor has no id
	stage, id := cmp.Or(at[0], firstPage), at[1]
	after, err := order.ParseID(id)
	if q.After != "" || cursor != firstPage && stage != afterItem && (err != nil || stage != stageRecords && stage != stageKeys) {
		return out, &client.Error{Code: client.CodeInvalidRequest,
			Message: fmt.Sprintf("the list cannot continue at %.60q", cursor),
			Hint:    "give cursor=start or the next_cursor of a page, and leave out the parameter after"}
	}
	if stage == afterItem {
		stage, q.After = firstPage, id
	}
	l, err := newLister(ctx, v, q)
	if err != nil {
		return out, err
	}
	l.workLeft = cmp.Or(q.WorkPerPage, workPerPage)
	err = l.walk(stage, after)
	out = client.ExposurePage{Exposure: l.result(), NextCursor: l.next, Records: l.records}
	if out.Next != "" {
		out.NextCursor, out.Next = listcursor.Encode(q.listName(), afterItem, out.Next), ""
	}
	return out, err
}

func (q Query) listName() string { return "exposed " + q.Kind }

// AllRenewed reports whether a backup of this state has no stolen secret in use.
func AllRenewed(ctx context.Context, v *fsm.View, now fsm.Time) bool {
	isSecret := func(g client.ExposedGroup) bool {
		return g.Count > 0 && kind(g.Kind) != backup && kind(g.Kind) != cleanup
	}
	for cursor := firstPage; cursor != ""; {
		page, err := Page(ctx, v, Query{Now: now}, cursor)
		if err != nil || slices.ContainsFunc(page.Groups, isSecret) {
			return false
		}
		cursor = page.NextCursor
	}
	return true
}

// walk reads from a position on, until the page is full or the list ends.
func (l *lister) walk(stage string, after fsm.ID) error {
	if l.view.Retirement().BreakIn.OrderNumber == 0 {
		return nil
	}
	if stage == firstPage {
		l.addCluster()
		for _, add := range []func() error{l.addAccess, l.addBridges, l.addRetiredKeys, l.addSubkeys, l.addVaults, l.addTokens, l.addAdapters} {
			if err := add(); err != nil {
				return err
			}
		}
	}
	l.isByID = true
	if stage != stageKeys && l.wants(managedKey, tokenObject, kmipObject) {
		err := l.view.VaultRecordsAfter(after, func(r fsm.VaultRecord) (bool, error) {
			l.addManagedKey(r)
			l.addTokenObject(r)
			l.addKMIPObject(r)
			return l.advance(stageRecords, r.ID, 1+len(r.Body)/bytesPerWork), fair.Yield(l.ctx)
		})
		if after = (fsm.ID{}); err != nil || l.next != "" {
			return err
		}
	}
	if !l.wants(rotatedKey, replacedKey, oldVersions) {
		return nil
	}
	return l.view.KeyRecordsAfter(after, func(k fsm.Key) (bool, error) {
		if err := l.addKey(&k); err != nil {
			return false, err
		}
		return l.advance(stageKeys, k.ID, max(1, len(k.Versions))), fair.Yield(l.ctx)
	})
}

// advance counts a record that was read, and reports whether the page has room for another.
func (l *lister) advance(stage string, id fsm.ID, work int) bool {
	l.records++
	if l.workLeft -= work; l.workLeft <= 0 || l.pageIsFull() {
		l.next = listcursor.Encode(l.listName(), stage, id.String())
	}
	return l.next == ""
}

// parentName returns the name of the vault, token or adapter of a record.
func (l *lister) parentName(r fsm.VaultRecord) string {
	parent, _ := l.view.VaultRecord(r.Vault) // the list is of use without the name too
	return parent.Name
}
