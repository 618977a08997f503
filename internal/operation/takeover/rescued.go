package takeover

import (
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

// Newest returns the node that creates the new cluster: the first one with the newest state. That
// state has every change that any of them has confirmed. shares are in the order of o's subject.
func Newest(o *order.Order, shares []Share) (number uint32, _ error) {
	var newest *order.Order
	for i, share := range shares {
		draft, err := DecodeDraft(share.Draft)
		if err != nil {
			return 0, fmt.Errorf("node %d: %w", o.Subject.Units[i].Number, err)
		}
		if newest == nil || draft.Takeover.Index > newest.Takeover.Index {
			number, newest = o.Subject.Units[i].Number, draft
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

// Rescue reads the files that the node has moved aside. It rejects damaged files, so every call
// finds the same state, and the nodes agree on the newest. The caller must close the result.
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
	if len(made.Rescue.Problems) > 0 {
		return nil, fmt.Errorf("cannot read all of %s: %s", d.path(kept), strings.Join(made.Rescue.Problems, "; "))
	}
	stream, _, err := storage.PackSnapshot(made.Dir)
	if err != nil {
		return nil, err
	}
	defer func() { _ = errors.Join(stream.Close(), os.RemoveAll(scratch)) }() // EndPlan tries again
	r := &Rescued{dir: d}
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
		if number == result.FromNode {
			continue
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
	result.Ignored, result.Warnings = lines(taker.Report.Ignored), lines(taker.Report.Warnings)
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
