package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
)

// Share is what a node that has left the old cluster tells the others of its site.
type Share struct {
	Draft     *client.TakeoverDraft `json:"draft,omitempty"`
	Report    []byte                `json:"report,omitempty"` // of its unit: order.SignedStatement, DER
	Retired   []fsm.Pattern         `json:"retired,omitempty"`
	TokenID   order.ID              `json:"token_id"`
	TokenHash order.Digest          `json:"token_hash"`
	// Commands may have been committed. Omitted counts those that do not fit into a call.
	Commands []Command `json:"commands,omitempty"`
	Omitted  int       `json:"omitted,omitempty"`
	// Problems names damaged files. The state has all that the node knew to be committed.
	Problems []string `json:"problems,omitempty"`

	Done *Done `json:"done,omitempty"` // if set, the new cluster exists, and all else is empty
}

// Command is a log entry that the state of a node lacks.
type Command struct {
	Index    uint64 `json:"index"`
	Data     []byte `json:"data"`
	SetAside bool   `json:"set_aside,omitempty"`
}

const (
	maxCommandBytes = 8 << 20 // of a Share, with commandOverhead for each command
	commandOverhead = 64
	maxListed       = 1000 // see client.TakeoverResult
)

// CompareStates returns a positive number if draft a describes a newer state than draft b.
func CompareStates(a, b *order.Order) int {
	return cmp.Or(cmp.Compare(a.Incarnation, b.Incarnation), cmp.Compare(a.Takeover.Index, b.Takeover.Index))
}

// Newest returns the node that creates the new cluster: the first one with the newest state, if
// possible with the master key. That state has every change that any of them has confirmed. The
// choice is final once all units have applied o. shares are in the order of o's subject.
func Newest(o *order.Order, shares []Share) (number uint32, _ error) {
	var newest *order.Order
	var newestHasKey bool
	for i, share := range shares {
		u := o.Subject.Units[i]
		draft, err := DecodeDraft(share.Draft)
		if err != nil {
			return 0, fmt.Errorf("node %d: %w", u.Number, err)
		}
		s, err := order.VerifyReport(share.Report, u.Number, u.Identity) // Notice.Verify rejects a bad one
		hasKey := err == nil && s.Report.Registers.CurrentPattern == o.CurrentPattern
		if newest == nil || CompareStates(draft, newest) > 0 || CompareStates(draft, newest) == 0 && hasKey && !newestHasKey {
			number, newest, newestHasKey = u.Number, draft, hasKey
		}
	}
	return number, CheckFits(o, newest)
}

// NoticeOf returns the notice that follows from the shares of all nodes. See Notice.Verify.
func NoticeOf(p *Plan, shares []Share) Notice {
	n := Notice{Order: p.Order}
	for _, share := range shares {
		n.Reports = append(n.Reports, share.Report)
	}
	return n
}

// Rescued is a copy of the state that a node has moved aside.
type Rescued struct {
	Share Share // without the fields about the unit and the token

	dir       Dir
	state     *rescue.Unpacked
	lastEntry time.Time // zero: unknown
}

// Rescue reads the files that the node has moved aside. It returns an error if the state or the
// committed log is incomplete. The caller must close the result.
func (d Dir) Rescue(ctx context.Context, p *Plan, o *order.Order, featureLevel uint32) (*Rescued, error) {
	scratch, unpacked, kept := d.path(workDir, "rescue"), d.path(workDir, "state"), KeptName(p.Kept)
	if err := errors.Join(os.RemoveAll(d.path(workDir)), os.MkdirAll(scratch, 0o700), os.Mkdir(unpacked, 0o700)); err != nil {
		return nil, err
	}
	made, err := rescue.Make(ctx, rescue.Source{
		RaftDir: d.path(kept, raftDirName), CopyStore: rescue.CopyStoreOf(d.path(kept, "state")),
		Pattern: p.Pattern, FeatureLevel: featureLevel,
	}, scratch)
	if err != nil {
		return nil, err
	}
	if !made.IsComplete {
		return nil, fmt.Errorf("%s lacks committed changes, so leave this node out with --without, or see docs/operate/damaged-store.md: %s", d.path(kept), strings.Join(made.Rescue.Problems, "; "))
	}
	stream, _, err := storage.PackSnapshot(made.Dir)
	if err != nil {
		return nil, err
	}
	defer func() { _ = errors.Join(stream.Close(), os.RemoveAll(scratch)) }() // EndPlan tries again
	r := &Rescued{dir: d, Share: Share{Problems: made.Rescue.Problems}}
	if r.state, err = rescue.Unpack(stream, unpacked, featureLevel); err != nil {
		return nil, err
	}
	if at := made.Rescue.LastEntryAt; at > 0 {
		r.lastEntry = time.Unix(at, 0)
	}
	if err := r.describe(o); err != nil {
		return nil, errors.Join(err, r.Close())
	}
	return r, nil
}

// Pin stores in the plan how far the state reaches, or returns an error if an earlier rescue has
// found another state. If a node gave two answers, two nodes could each create a cluster.
func (r *Rescued) Pin() error {
	p, err := read[Plan](r.dir.path(planFile))
	switch index := r.state.AppliedIndex(); {
	case p == nil:
		return cmp.Or(err, fmt.Errorf("%s is missing", r.dir.path(planFile)))
	case p.Index == 0:
		p.Index = index
		return r.dir.SavePlan(p)
	case p.Index != index:
		return fmt.Errorf("%s reached entry %d before, and now %d: check the disk, or leave this node out with --without",
			r.dir.path(KeptName(p.Kept)), p.Index, index)
	}
	return nil
}

// Close closes the copy of the store.
func (r *Rescued) Close() error { return r.state.Close() }

func (r *Rescued) describe(o *order.Order) error {
	size := 0
	for i, entry := range slices.Concat(r.state.Commands, r.state.SetAside) {
		if size += len(entry.Data) + commandOverhead; size > maxCommandBytes {
			r.Share.Omitted++
			continue
		}
		r.Share.Commands = append(r.Share.Commands, Command{entry.Index, entry.Data, i >= len(r.state.Commands)})
	}
	view, err := r.state.View()
	if err != nil {
		return err
	}
	defer view.Close()
	r.Share.Draft, err = Draft(view, o.Takeover.Site, Addresses(o))
	return err
}

// Restore makes the log of the new cluster, for StepInstall. Its only member is the node of the
// unit, at an address. All units must have applied the order. Call it only once.
func (r *Rescued) Restore(p *Plan, shares []Share, unit *cryptounit.Unit, address string, now time.Time) (*Done, error) {
	signed, o, err := Decode(p.Order)
	if err != nil {
		return nil, err
	}
	done := &Done{Notice: NoticeOf(p, shares), At: now.UTC(), Result: client.TakeoverResult{
		Order: signed.Digest().String(), Incarnation: o.Subject.Incarnation, FromNode: unit.Status().Number, Index: r.state.AppliedIndex(),
	}}
	if err := r.takeKeys(o, shares, unit, &done.Result); err != nil {
		return nil, fmt.Errorf("taking the keys that the newest state lacks: %w", err)
	}
	view, err := r.state.View()
	if err != nil {
		return nil, err
	}
	restoration := fsm.Restoration{
		Order: p.Order, Administrators: view.Cluster().Administrators, Practice: view.Cluster().Practice,
		Report: shares[0].Report, Retired: shares[0].Retired, At: fsm.TimeOf(now),
	}
	done.Result.Keys = view.KeyCounts().Total()
	if view.Close(); !r.lastEntry.IsZero() {
		restoration.Backup = fsm.TimeOf(r.lastEntry)
	}
	for _, share := range shares[1:] {
		restoration.Others = append(restoration.Others, fsm.RestoredUnit{Report: share.Report, Retired: share.Retired})
	}
	if err := r.state.ApplyRestoration(restoration); err != nil {
		return nil, fmt.Errorf("applying the order to the newest state: %w", err)
	}
	snapshot, err := r.state.Snapshot()
	if err != nil {
		return nil, err
	}
	defer snapshot.Release()
	return done, failpoint.Step("takeover-log", func() error {
		return errors.Join(cluster.CreateFromState(cluster.InitialState{
			Dir: r.dir.path(workDir, raftDirName), Number: done.Result.FromNode, Address: address,
			Index: r.state.AppliedIndex(), Persist: snapshot.Persist,
		}), durable.SyncDir(r.dir.path(workDir)), durable.SyncDir(string(r.dir)))
	})
}

// takeKeys adds the keys in the commands of all nodes to the state.
func (r *Rescued) takeKeys(o *order.Order, shares []Share, unit *cryptounit.Unit, result *client.TakeoverResult) error {
	for i, share := range shares {
		number := o.Subject.Units[i].Number
		for _, problem := range share.Problems {
			result.Warnings = append(result.Warnings, fmt.Sprintf("node %d has damaged files, which may have had unconfirmed keys: %s", number, problem))
		}
		if number == result.FromNode {
			continue
		}
		if draft, err := DecodeDraft(share.Draft); err == nil && draft.Incarnation < o.Incarnation {
			continue // the previous takeover has taken these keys, and they may be deleted by now
		}
		for _, c := range share.Commands {
			list := &r.state.Commands
			if c.SetAside {
				list = &r.state.SetAside
			}
			*list = append(*list, &raft.Log{Index: c.Index, Data: c.Data})
		}
		if share.Omitted > 0 {
			result.NotTaken = append(result.NotTaken, fmt.Sprintf("the last %d commands of node %d: they are too large to send", share.Omitted, number))
		}
	}
	taker := rescue.Taker{Unit: unit}
	err := taker.TakeAll(r.state, nil)
	result.Taken, result.NotTaken = lines(taker.Report.Taken), append(result.NotTaken, lines(taker.Report.NotTaken)...)
	result.Ignored, result.Warnings = lines(taker.Report.Ignored), append(result.Warnings, lines(taker.Report.Warnings)...)
	return err
}

func lines(changes []rescue.Change) (list []string) {
	for _, c := range changes[:min(len(changes), maxListed)] {
		list = append(list, c.String())
	}
	if more := len(changes) - maxListed; more > 0 {
		list = append(list, fmt.Sprintf("and %d more", more))
	}
	return list
}
