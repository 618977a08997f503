// Package sites does a node's work in a cluster that spans several sites. It holds back answers and
// reads until a second site has confirmed their commands, records when the link between the sites
// is down, and brings the leadership to the preferred site. docs/design/protocol-sites.md has the
// rules. In a cluster without a site policy, nothing here waits.
package sites

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/fsm"
)

// Reads is the part of *reads.Protocol that a Link needs.
type Reads interface {
	ReadIndex(ctx context.Context) error
	Settled() uint64
	Applied()
}

// Link knows how far another site has confirmed the log. It implements cluster.Sites. Its methods
// are safe for concurrent use.
type Link struct {
	store     *fsm.Store
	reads     atomic.Pointer[Reads]
	confirmed atomic.Pointer[fsm.SitePosition] // the newest that this node has seen confirmed
	roundTrip atomic.Int64

	mu    sync.Mutex
	start start
}

// start is where the log was when this leader began to act under a policy. Everything up to there
// may have been acknowledged, and must stay usable (rule 127).
type start struct {
	term     uint64
	policy   fsm.SecondSite
	position fsm.SitePosition
}

// NewLink returns a Link for a node's state. Call Attach when the cluster is open.
func NewLink(store *fsm.Store) *Link {
	l := &Link{store: store}
	l.confirmed.Store(new(fsm.SitePosition))
	return l
}

// Attach gives the link the protocol for reads, which itself needs the link to start.
func (l *Link) Attach(reads Reads) { l.reads.Store(&reads) }

var (
	errStarting = errors.New("the node is starting")
	errOneSite  = errors.New("the link between the sites failed before a second site confirmed the change: see `tumbler cluster sites`")
)

// Exist reports whether the state gives any node a site.
func (l *Link) Exist() bool {
	view, err := l.store.View()
	if err != nil {
		return false
	}
	defer view.Close()
	return slices.ContainsFunc(view.Units(), func(u fsm.Unit) bool { return u.Site != "" })
}

// CheckSite returns an error if a node would start at another site than its state records, while
// changes wait for a second site. A misspelled name would count as that site (rule 122).
func (l *Link) CheckSite(number uint32, unit fsm.Identity, site string) error {
	view, err := l.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	if u, _ := view.Unit(number); u.Identity == unit && u.Site != "" && u.Site != site && view.Sites().Policy.SecondSite != fsm.SecondSiteOff {
		return fmt.Errorf("the configuration has site %q, but the cluster counts on node %d at site %q: correct it. "+
			"To move the node, run `tumbler cluster sites set --second-site off` while it runs with its old site", site, number, u.Site)
	}
	return nil
}

// RoundTrip returns the last value of SetRoundTrip.
func (l *Link) RoundTrip() time.Duration { return time.Duration(l.roundTrip.Load()) }

// SetRoundTrip sets the round trip to which leases are fitted.
func (l *Link) SetRoundTrip(d time.Duration) { l.roundTrip.Store(int64(d)) }

// Settleable returns the highest index up to an applied one that needs no further confirmation
// (rules 124 and 125).
func (l *Link) Settleable(index uint64) uint64 {
	sites := l.store.Sites()
	if sites.Policy.SecondSite == fsm.SecondSiteOff || sites.Down.Index != 0 && index >= sites.Down.Index {
		return index
	}
	if confirmed := l.confirmed.Load().Index; confirmed < l.store.VisibleIndex() {
		return min(index, confirmed)
	}
	return index
}

// BeforeAppend makes sure that this leader knows its start before it adds to the log.
func (l *Link) BeforeAppend(ctx context.Context, term uint64) error {
	_, err := l.startOf(ctx, term)
	return err
}

// startOf returns the position of this leader's start, and sets it in the first call.
func (l *Link) startOf(ctx context.Context, term uint64) (fsm.SitePosition, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	next := start{term: term, policy: l.store.Sites().Policy.SecondSite}
	if l.start.term >= term && l.start.policy == next.policy {
		return l.start.position, nil
	}
	if next.policy != fsm.SecondSiteOff {
		reads := l.reads.Load()
		if reads == nil {
			return fsm.SitePosition{}, errStarting
		}
		ctx, cancel := context.WithTimeout(ctx, startTimeout)
		defer cancel()
		err := (*reads).ReadIndex(ctx)
		if err == nil {
			next.position, err = l.position()
		}
		if err != nil {
			return fsm.SitePosition{}, err
		}
	}
	l.start = next
	return next.position, nil
}

// startTimeout limits how long one caller of startOf holds up the others.
const startTimeout = time.Second

func (l *Link) position() (fsm.SitePosition, error) {
	view, err := l.store.View()
	if err != nil {
		return fsm.SitePosition{}, err
	}
	defer view.Close()
	return view.SitePosition()
}

// BeforeAnswer returns an error if a settled answer would acknowledge a change that one site alone
// may have, although a second site is required (rule 127).
func (l *Link) BeforeAnswer(ctx context.Context, index uint64, command, answer []byte) error {
	sites := l.store.Sites()
	if sites.Policy.SecondSite != fsm.SecondSiteRequired || index <= l.confirmed.Load().Index && !sites.WithholdsEntry(index) {
		return nil
	}
	sites, err := l.settledSites(ctx)
	if err != nil || !sites.RefusesChanges() {
		return err
	}
	decoded, _, err := fsm.Decode(command)
	if err != nil {
		return err
	}
	if result, rejection := fsm.DecodeResult(answer); rejection == nil && hasChanged(decoded, result) {
		return errOneSite
	}
	return nil
}

// hasChanged reports whether the state has accepted a change in a command.
func hasChanged(command fsm.Command, result fsm.Result) bool {
	group, isGroup := command.(*fsm.Group)
	if !isGroup {
		return result.Err() == nil && fsm.IsChange(command)
	}
	for i, one := range group.Commands {
		if i >= len(result.GroupResults) || hasChanged(one.Command, result.GroupResults[i]) {
			return true
		}
	}
	return false
}

// settledSites returns the record of the sites once this node has applied all that it knows to be
// settled. It can learn that from the leader before it has the entry that says why.
func (l *Link) settledSites(ctx context.Context) (fsm.Sites, error) {
	reads := l.reads.Load()
	if reads == nil {
		return fsm.Sites{}, errStarting
	}
	err := l.store.WaitApplied(ctx, (*reads).Settled())
	return l.store.Sites(), err
}

// Read returns a settled view from read. If a view was settled only because the link went down
// afterwards, it does not say which versions are unconfirmed. So Read then reads again (rule 127).
func (l *Link) Read(ctx context.Context, read func() (*fsm.View, error)) (*fsm.View, error) {
	for {
		view, err := read()
		if err != nil || l.MayShow(view) {
			return view, err
		}
		sites, err := l.settledSites(ctx)
		if err == nil && sites.Down.Index <= view.Index() {
			return view, nil
		}
		if err := errors.Join(err, view.Close()); err != nil {
			return nil, err
		}
	}
}

// MayShow reports whether Read would return a settled view without waiting.
func (l *Link) MayShow(view *fsm.View) bool {
	return view.Sites().Policy.SecondSite != fsm.SecondSiteRequired || (*l.reads.Load()).Settled() <= view.Index()
}
