package sites

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/fsm"
)

const (
	// maxQuestions is how many questions one member may have to answer at a time. With only one, a
	// change would often wait a round trip for the question before it.
	maxQuestions = 4
	// probesPerTimeout is how often an idle leader asks within Confirmer.Timeout.
	probesPerTimeout = 8
)

// Confirmer asks other sites to confirm the log while this node leads, and answers such questions
// of other leaders. All fields are required.
type Confirmer struct {
	Link *Link
	Site string // of this node
	// Timeout is how long no other site may confirm before the link is down. It must confirm for
	// as long before the link is up again.
	Timeout time.Duration

	Term   func() (term uint64, isLeader bool)
	Voters func() []uint32
	// Ask calls Answer on another member.
	Ask func(ctx context.Context, member uint32, index uint64) (site string, err error)
	// Sync writes to the disk which entries this node knows to be committed.
	Sync func() error
	// HasMasterKey reports whether this node's crypto unit has activated or committed a master key.
	HasMasterKey func(fsm.Pattern) bool
	Propose      func(context.Context, fsm.Command) (fsm.Result, error)
	Now          func() time.Time
	Log          hclog.Logger
}

// Answer returns this node's site as soon as a takeover there would have the command at an index.
func (c *Confirmer) Answer(ctx context.Context, index uint64) (site string, err error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	if err := c.Link.store.WaitApplied(ctx, index); err != nil { // a node notes that an entry is committed before it applies it
		return "", err
	}
	view, err := c.Link.store.View()
	if err != nil {
		return "", err
	}
	defer view.Close()
	if pattern := view.Cluster().Pattern; !pattern.IsZero() && !c.HasMasterKey(pattern) {
		return "", errors.New("the crypto unit does not have the master key")
	}
	return c.Site, c.Sync()
}

// Run works until ctx ends. It must run from the start of the node, which cannot catch up before
// the log is settled. leading gets an element when this node wins or loses the leadership.
func (c *Confirmer) Run(ctx context.Context, leading <-chan bool) {
	for isOpen := true; isOpen && ctx.Err() == nil; {
		_, changed := c.Link.store.Watch()
		if term, _ := c.Term(); c.isNeeded(term) {
			l := &leadership{Confirmer: c, term: term, lastConfirmed: time.Now(), members: map[uint32]*member{}, answers: make(chan answer)}
			if l.run(ctx) != nil { // the store has stopped, and so does the node
				return
			}
			continue
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case _, isOpen = <-leading:
		}
	}
}

func (c *Confirmer) isNeeded(term uint64) bool {
	current, isLeader := c.Term()
	return isLeader && current == term && c.Link.store.Sites().Policy.SecondSite != fsm.SecondSiteOff
}

// leadership is the work of a Confirmer in one term. Only the goroutine of run changes it.
type leadership struct {
	*Confirmer
	term          uint64
	members       map[uint32]*member
	answers       chan answer
	lastConfirmed time.Time // or when this node began to ask
	steadySince   time.Time // since when confirmations come without a gap; zero: they do not
	lastFailure   error
	isGoingDown   bool // a record that the link is down may be on its way through the log
	isEndingDown  atomic.Bool
	work          sync.WaitGroup
}

// member is a node at another site.
type member struct {
	asked uint64 // the highest index
	open  int    // how many questions have no answer yet
}

type answer struct {
	from     *member
	position fsm.SitePosition
	err      error
}

func (l *leadership) run(ctx context.Context) error {
	ctx, stop := context.WithCancel(ctx)
	defer l.work.Wait()
	defer stop()
	applied := l.watchApplied(ctx)
	probes := time.NewTicker(l.Timeout / probesPerTimeout)
	defer probes.Stop()
	for isProbe := true; ctx.Err() == nil && l.isNeeded(l.term); {
		if err := l.askAll(ctx, isProbe); err != nil {
			return err
		}
		isProbe = false
		select {
		case <-ctx.Done():
		case <-applied:
		case a := <-l.answers:
			l.note(a)
		case <-probes.C:
			isProbe = true
			l.recordLink(ctx)
		}
	}
	return nil
}

// watchApplied returns a channel that gets an element after this node has applied commands.
func (l *leadership) watchApplied(ctx context.Context) <-chan struct{} {
	store, applied := l.Link.store, make(chan struct{}, 1)
	index := store.AppliedIndex()
	l.work.Go(func() {
		for ctx.Err() == nil && store.WaitApplied(ctx, index+1) == nil {
			index = store.AppliedIndex()
			select {
			case applied <- struct{}{}:
			default:
			}
		}
	})
	return applied
}

// askAll asks the voters at other sites about the newest command. Unless this is a probe, it leaves
// out those that were asked about all that programs can see.
func (l *leadership) askAll(ctx context.Context, isProbe bool) error {
	view, err := l.Link.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	position, err := view.SitePosition()
	if err != nil {
		return err
	}
	for _, number := range l.Voters() {
		unit, _ := view.Unit(number)
		if l.Site == "" || unit.Site == "" || unit.Site == l.Site || unit.UnenrolledBy != (fsm.Digest{}) {
			continue
		}
		if l.members[number] == nil {
			l.members[number] = new(member)
		}
		if m := l.members[number]; isProbe && m.open == 0 || m.asked < view.VisibleIndex() && m.open < maxQuestions {
			m.asked, m.open = position.Index, m.open+1
			l.work.Go(func() {
				select {
				case l.answers <- answer{m, position, l.confirm(ctx, unit, position.Index)}:
				case <-ctx.Done():
				}
			})
		}
	}
	return nil
}

// confirm returns nil when this node and the node of a unit both have an index on their disks as
// committed. Either site may be the one that survives (rule 124).
func (l *leadership) confirm(ctx context.Context, unit fsm.Unit, index uint64) error {
	ctx, cancel := context.WithTimeout(ctx, l.Timeout)
	defer cancel()
	synced := make(chan error, 1)
	go func() { synced <- l.Sync() }()
	site, err := l.Ask(ctx, unit.Number, index)
	if err == nil && site != unit.Site {
		err = fmt.Errorf("node %d has left site %s", unit.Number, unit.Site)
	}
	return errors.Join(err, <-synced)
}

func (l *leadership) note(a answer) {
	if a.from.open--; a.err != nil {
		l.lastFailure = a.err
		return
	}
	if l.isGoingDown { // the record would withhold what is acknowledged now
		return
	}
	if l.lastConfirmed = time.Now(); l.steadySince.IsZero() {
		l.steadySince = l.lastConfirmed
	}
	if a.position.Index > l.Link.confirmed.Load().Index {
		l.Link.confirmed.Store(&a.position)
		(*l.Link.reads.Load()).Applied()
	}
}

// recordLink tells the state when the link has gone down or come up (rule 125).
func (l *leadership) recordLink(ctx context.Context) {
	down, confirmed, silence := l.Link.store.Sites().Down, *l.Link.confirmed.Load(), time.Since(l.lastConfirmed)
	if silence > l.Timeout/2 {
		l.steadySince = time.Time{}
	}
	isSteady := !l.steadySince.IsZero() && time.Since(l.steadySince) >= l.Timeout
	l.isGoingDown = down.Index == 0 && silence >= l.Timeout
	switch {
	case l.isGoingDown:
		start, err := l.Link.startOf(ctx, l.term)
		if start.Index > confirmed.Index {
			confirmed = start
		}
		if err == nil && l.propose(ctx, true, confirmed) {
			l.Log.Warn("the link between the sites is down: see `tumbler cluster sites`", "last_error", l.lastFailure)
		}
	case down.Index != 0 && isSteady && confirmed.Index >= down.Index && l.isEndingDown.CompareAndSwap(false, true):
		l.work.Go(func() { // the answer needs a confirmation
			defer l.isEndingDown.Store(false)
			if l.propose(ctx, false, confirmed) {
				l.Log.Info("the link between the sites is up")
			}
		})
	}
}

func (l *leadership) propose(ctx context.Context, isDown bool, confirmed fsm.SitePosition) bool {
	ctx, cancel := context.WithTimeout(ctx, l.Timeout)
	defer cancel()
	_, err := l.Propose(ctx, &fsm.NoteSiteLink{Down: isDown, Confirmed: confirmed, At: fsm.TimeOf(l.Now())})
	if err != nil {
		l.Log.Debug("cannot record the state of the link between the sites, will try again", "error", err)
	}
	return err == nil
}
