package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/cli/internal/spool"
	"tumbler/internal/format/listcursor"
	"tumbler/internal/retry"
)

// exposedSample is how many things of each kind the list of all kinds names.
const exposedSample = 5

// recordsPerLine is how many records the nodes read between two lines of progress.
const recordsPerLine = 200_000

var errOnlyTheRest = fmt.Errorf("%w: this run has read only the rest of the list, to its end. "+
	"Run the command without --continue to check everything", command.ErrIncomplete)

// exposurePages reads the pages of the list of one kind, or of all kinds.
type exposurePages struct {
	admin       *client.Client
	kind        string
	cursor      string // of the page that read returns; "": the first
	isOldNode   bool   // a node has rejected the cursor, so cursor is client.Exposure.Next
	hasAnswered bool
}

// read returns the page at p.cursor. If a node knows no cursors, read clears p.cursor and returns
// the first page.
func (p *exposurePages) read(ctx context.Context) (page client.ExposurePage, err error) {
	ask := func(bool) (err error) {
		if !p.isOldNode {
			page, err = p.admin.ExposurePage(ctx, p.kind, cmp.Or(p.cursor, "start"))
			if !client.HasCode(err, client.CodeInvalidRequest) {
				return err
			}
			p.isOldNode, p.cursor = true, ""
		}
		page.Exposure, err = p.admin.Exposure(ctx, p.kind, p.cursor)
		page.NextCursor, page.Next = page.Next, ""
		return err
	}
	if p.hasAnswered {
		err = bulk.Retry(ctx, ask)
	} else {
		err = ask(false)
	}
	p.hasAnswered = true
	return page, cmp.Or(ctx.Err(), err)
}

// exposedList is the sum of all pages. A long list of one kind continues in moreItems, or with
// onlyIDs in moreIDs.
type exposedList struct {
	list       client.Exposure
	whyPartial error // nil: list has all pages
	onlyIDs    bool
	moreItems  spool.List[client.ExposedItem]
	moreIDs    spool.List[string]
}

func (l *exposedList) clear() {
	l.list = client.Exposure{Groups: []client.ExposedGroup{}}
	l.moreItems.Clear()
	l.moreIDs.Clear()
}

// read adds up the pages. It sets whyPartial if it begins after the first page, or stops at a page
// where another run can continue.
func (l *exposedList) read(ctx context.Context, i *command.Invocation, kind string) error {
	defer i.Busy("Reading the records")()
	name := "cluster exposed " + kind
	at, isValid := listcursor.Decode(name, cmp.Or(i.String("continue", ""), listcursor.Start), 2)
	if !isValid {
		return i.UsageErrorf("--continue needs the position that a run with the same --kind has printed")
	}
	order, pages := at[0], exposurePages{admin: i.Admin, kind: kind, cursor: at[1]}
	for records, isFirst := uint64(0), true; ; isFirst = false {
		page, err := pages.read(ctx)
		if ctx.Err() != nil {
			err = command.ErrInterrupted
		}
		switch {
		case err != nil && (isFirst || pages.isOldNode):
			return err
		case err != nil:
			l.whyPartial = fmt.Errorf("stopped after %s: %w. For the rest of the list, repeat the command with `--continue %s`",
				command.Plural(records, "record"), err, listcursor.Encode(name, order, pages.cursor))
			return nil
		case pages.cursor == "":
			l.clear()
			l.list.Order, l.list.LockedOut, l.whyPartial = page.Order, page.LockedOut, nil
			order = strconv.FormatUint(page.Order, 10)
		case strconv.FormatUint(page.Order, 10) != order:
			return errors.New("another rotation after a break-in has changed the list: run the command again, without --continue")
		case isFirst:
			l.list.Order, l.list.LockedOut, l.whyPartial = page.Order, page.LockedOut, errOnlyTheRest
		}
		for _, g := range page.Groups {
			if err := l.add(g, kind == ""); err != nil {
				return err
			}
		}
		if pages.cursor = page.NextCursor; pages.cursor == "" {
			return nil
		}
		if records += page.Records; records%recordsPerLine < page.Records && !i.JSON {
			command.PrintLine(i.Streams.Err, "  %s read", command.Plural(records, "record")) // standard output is only for the list
		}
	}
}

func isRenewed(g client.ExposedGroup) bool { return g.Count == 0 }

func (l *exposedList) add(g client.ExposedGroup, onlySample bool) (err error) {
	at := slices.IndexFunc(l.list.Groups, func(known client.ExposedGroup) bool { return known.Kind == g.Kind })
	if at < 0 {
		at = len(l.list.Groups)
		l.list.Groups = append(l.list.Groups, client.ExposedGroup{Kind: g.Kind, Advice: g.Advice})
	}
	sum := &l.list.Groups[at]
	sum.Count += g.Count
	for _, item := range g.Items {
		switch {
		case err != nil, onlySample && len(sum.Items) == exposedSample:
			return err
		case len(sum.Items) < exposedSample:
			sum.Items = append(sum.Items, item)
		case l.onlyIDs:
			err = l.moreIDs.Add(item.ID)
		default:
			err = l.moreItems.Add(item)
		}
	}
	return err
}

// waitUntilRenewed returns the list of one kind as soon as it is empty. It asks only for the first
// page that is not empty yet. After a wait it checks all pages once more.
func waitUntilRenewed(ctx context.Context, i *command.Invocation, kind string) (client.Exposure, error) {
	backoff := retry.Backoff{First: 100 * time.Millisecond, Longest: 2 * time.Second}
	pages := exposurePages{admin: i.Admin, kind: kind}
	for tries, isOutdated := 0, false; ; {
		page, err := pages.read(ctx)
		if err != nil {
			return client.Exposure{}, err
		}
		isOutdated = isOutdated && pages.cursor != ""
		if page.Groups = slices.DeleteFunc(page.Groups, isRenewed); len(page.Groups) == 0 {
			if pages.cursor = page.NextCursor; pages.cursor == "" && !isOutdated {
				return page.Exposure, nil
			}
			continue
		}
		if tries, isOutdated = tries+1, true; tries == 1 {
			command.PrintLine(i.Streams.Err, "Waiting until nothing of the kind %s is left....", kind)
		}
		if !retry.Sleep(ctx, backoff.Pause(tries)) {
			return client.Exposure{}, command.ErrInterrupted
		}
	}
}
