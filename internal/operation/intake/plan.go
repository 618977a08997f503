package intake

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/fxamacker/cbor/v2"
	"github.com/hashicorp/raft"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/orchestrator"
)

// Options has what the two states do not say.
type Options struct {
	MaybeDeleted bool     // also take records whose deletion would have left no trace
	SameTeam     []string // key rings that get keys although they are not the ones that had them
	Skip         []fsm.ID
	HasHoles     bool // the backup is the rescue of a damaged store
	// Progress gets the number of keys and versions that were compared. It may be nil.
	Progress func(compared uint64)
}

// Plan says what a cluster can take from a backup.
type Plan struct {
	client.TakenKeys // what to expect, unless something is not authentic
	Batches          [][]byte
	Previous         fsm.Digest // for order.Intake
	More             bool       // the backup has more than one intake can take
}

type planner struct {
	Options
	Plan
	rehearsal   rehearsal
	own, theirs *fsm.View
	isEarlier   bool // the cluster's state has come from that of the backup

	recordKeys [][]byte
	logged     map[fsm.ID]fsm.Find // the keys, and the newest records, in the backup's commands
	deleted    map[fsm.ID]bool     // what those commands purge or delete
	tokens     map[fsm.ID][]owner  // the tokens that they write
	counted    []fsm.FoundKey      // records that a key counts. They come last, since keys matter more
	compared   uint64
	batch      []cbor.RawMessage
	size, full int // bytes of all items, and of those in Batches
}

var errFull = errors.New("the intake is full")

// NewPlan compares the state and the commands of a backup with a copy of the cluster's state. It
// tries each key on that copy, which is of no use afterwards.
func NewPlan(ctx context.Context, present, saved *fsm.Store, commands []*raft.Log, o Options) (_ Plan, err error) {
	p := &planner{Options: o, rehearsal: rehearsal{present}, logged: map[fsm.ID]fsm.Find{}, deleted: map[fsm.ID]bool{}, tokens: map[fsm.ID][]owner{}}
	if p.own, err = present.View(); err != nil {
		return Plan{}, err
	}
	defer p.own.Close()
	if p.theirs, err = saved.View(); err != nil {
		return Plan{}, err
	}
	defer p.theirs.Close()
	if p.theirs.Cluster().Practice && !p.own.Cluster().Practice {
		return Plan{}, errors.New("the backup is from a cluster that was restored for practice, whose keys do not belong here")
	}
	last, lastErr := p.own.LastTaken()
	p.TakenKeys, p.Previous = noKeys(), last.Intake
	logged, err := p.readHistory(commands)
	if err = cmp.Or(err, lastErr, checkState(p.own)); err == nil {
		err = p.theirs.EachIntactKey(func(f fsm.FoundKey) error { return p.consider(ctx, f, true) })
	}
	for i := 0; i < len(logged) && err == nil; i++ {
		err = p.consider(ctx, logged[i], false)
	}
	for i := 0; i < len(p.counted) && err == nil; i++ {
		err = p.add(ctx, p.counted[i], false)
	}
	if p.More = errors.Is(err, errFull); err == nil || p.More {
		err = p.endBatch()
	}
	return p.Plan, err
}

// readHistory returns the key material in those commands that the cluster has not applied.
func (p *planner) readHistory(entries []*raft.Log) (found []fsm.FoundKey, _ error) {
	applied, err := p.own.Requests()
	position, positionErr := p.theirs.PositionAt(p.theirs.Index())
	p.isEarlier = position.Term != nil && p.own.CheckPassed(position) == nil &&
		p.own.Cluster().Incarnation == p.theirs.Cluster().Incarnation // a restore can lose damaged records
	p.recordKeys = p.theirs.RecordKeyBlobs()
	for _, entry := range entries {
		if command, request, err := fsm.Decode(entry.Data); err != nil {
			p.NotTaken = append(p.NotTaken, client.FoundKey{Kind: "log entry", ID: fmt.Sprint(entry.Index), Reason: err.Error()})
		} else if !applied[request] {
			p.noteChanges(command)
			found, p.recordKeys = append(found, fsm.KeysIn(command)...), append(p.recordKeys, fsm.RecordKeyBlobsIn(command)...)
		}
	}
	for _, own := range p.own.RecordKeyBlobs() {
		p.recordKeys = slices.DeleteFunc(p.recordKeys, func(b []byte) bool { return bytes.Equal(keyBlob(b).Attributes, keyBlob(own).Attributes) })
	}
	for _, each := range found {
		f := each.Find()
		if known, ok := p.logged[f.ID]; !ok || isNewer(f.Record, known.Record) {
			p.logged[f.ID] = f
		}
	}
	return found, errors.Join(err, positionErr)
}

// noteChanges remembers the deletions and the tokens in a command of the backup.
func (p *planner) noteChanges(command fsm.Command) {
	switch c := command.(type) {
	case *fsm.Group:
		for _, part := range c.Commands {
			p.noteChanges(part.Command)
		}
	case *fsm.PurgeKey:
		p.deleted[c.Key] = true
	case *fsm.TakeKey:
		p.noteRecord(c.Find.Record)
	case *fsm.ChangeVaults:
		for _, r := range c.Delete {
			p.deleted[r.ID] = true
		}
		for _, r := range c.Put {
			p.noteRecord(&r)
		}
	}
}

func (p *planner) noteRecord(r *fsm.VaultRecord) {
	if note := rulesOf(r).note; note != nil {
		note(p, r)
	}
}

func isNewer(a, b *fsm.VaultRecord) bool { return a != nil && b != nil && a.Revision > b.Revision }

// consider adds found material to the plan if the cluster lacks it.
func (p *planner) consider(ctx context.Context, found fsm.FoundKey, isOfState bool) error {
	if p.compared++; p.compared%1024 == 0 && p.Progress != nil {
		p.Progress(p.compared)
	}
	if lacks, err := p.own.Lacks(found, orchestrator.VersionsOf); err != nil || !lacks || slices.Contains(p.Skip, found.ID) {
		return cmp.Or(err, ctx.Err())
	}
	if isCounted(found) {
		p.counted = append(p.counted, found)
		return nil
	}
	return p.add(ctx, found, isOfState)
}

func isCounted(found fsm.FoundKey) bool {
	r := found.Find().Record
	return r != nil && r.Kind.Traits().IsCounted
}

// add tries to take what the cluster lacks, and notes the result in the plan.
func (p *planner) add(ctx context.Context, found fsm.FoundKey, isOfState bool) error {
	f := fitter{item: item{Find: found.Find(), RecordKeys: p.recordKeys, IsDeleted: p.deleted[found.ID]}}
	if p.isObsolete(&f.Find) {
		return nil
	}
	refusal := p.complete(&f.item, isOfState)
	encoded, err := cbor.Marshal(f.item)
	switch {
	case err != nil || refusal != nil:
	case len(encoded) > maxBatchBytes-batchOverhead || !f.Find.IsValid():
		refusal = errors.New("its record is too large, or damaged")
	case p.size+len(encoded) > maxBytes:
		return errFull
	default:
		f.command.Previous, f.command.Position.Intake = p.Previous, p.Previous
		refusal, err = f.take(ctx, p.rehearsal)
	}
	if err = cmp.Or(err, ctx.Err()); err != nil || errors.Is(refusal, errNotLacking) {
		return err
	}
	if errors.Is(refusal, fsm.ErrKeyNotFound) && isCounted(found) { // its key was skipped, or is listed as not taken
		return nil
	}
	if refusal != nil {
		p.NotTaken = append(p.NotTaken, f.describe(reason(refusal)))
		return nil
	}
	p.Taken = append(p.Taken, f.describe(append(f.doubts(), f.notes...)...))
	if len(p.batch) == maxItems || p.size-p.full+len(encoded) > maxBatchBytes-batchOverhead {
		err = p.endBatch()
	}
	p.batch, p.size = append(p.batch, encoded), p.size+len(encoded)
	return err
}

// batchOverhead is the size of the head of a CBOR array with maxItems elements.
const batchOverhead = 2

func (p *planner) endBatch() error {
	if len(p.batch) == 0 {
		return nil
	}
	batch, err := cbor.Marshal(p.batch)
	p.Batches, p.batch, p.full = append(p.Batches, batch), nil, p.size
	return err
}

// isObsolete reports whether the backup itself has destroyed or replaced a find, or whether the
// cluster has the same record with another id.
func (p *planner) isObsolete(f *fsm.Find) bool {
	r := f.Record
	if isPurged, _ := p.theirs.IsPurged(f.ID); isPurged || r == nil {
		return isPurged
	}
	traits := r.Kind.Traits()
	if traits.IsKnownByName {
		_, err := p.own.VaultRecordByName(r.Kind, fsm.ID{}, r.Name)
		return err == nil
	}
	newest := p.logged[f.ID].Record
	if isReplacedBy := rulesOf(r).isReplacedBy; isReplacedBy != nil {
		return isNewer(newest, r) && isReplacedBy(r, newest)
	}
	// In a command, a later revision comes without the key of its record.
	return r.IsDestroyed() || traits.HasMaterial && !traits.HasKey && isNewer(newest, r)
}

// complete adds what the backup knows about an item, or returns why that forbids to take it.
func (p *planner) complete(it *item, isOfState bool) error {
	f := &it.Find
	switch {
	case it.deletionDoubt() != "" && !p.MaybeDeleted:
		return fmt.Errorf("%s: if not, give --maybe-deleted", it.deletionDoubt())
	case f.Record != nil:
		return p.completeRecord(it, isOfState)
	case f.Key != nil:
		return p.completeTeam(it, f.Key.Metadata.KeyRing, f.Key.Metadata.KeyRing)
	case f.Version == nil:
		return nil
	}
	theirs, err := p.theirs.Key(f.ID)
	if isOfState {
		it.Proof = &theirs
	} else if blobs := f.Material[0].Blobs; len(blobs) > 0 {
		f.Version.Number = keyBlob(blobs[0].Blob).Version
	}
	if created := p.logged[f.ID].Key; !isOfState && created != nil {
		theirs, err = *created, nil
	}
	own, ownErr := p.own.Key(f.ID)
	if it.Owner = keyOwner(p.own, &own); ownErr != nil { // this intake may take the key first
		it.Owner = keyOwner(p.own, &theirs)
	}
	switch {
	case err != nil && ownErr == nil && own.Created.At > f.Version.Created.At:
		return errOtherKey
	case err != nil || ownErr != nil:
		return nil
	case own.Created != theirs.Created:
		return errOtherKey
	}
	return p.completeTeam(it, theirs.Metadata.KeyRing, own.Metadata.KeyRing)
}

// completeTeam compares the key ring of a found key with the one that would get its material.
func (p *planner) completeTeam(it *item, had, name string) error {
	switch ring, missing := p.own.KeyRing(name); {
	case slices.Contains(p.SameTeam, name):
		it.SameTeam = ring
	case missing == nil && ring != keyRing(p.theirs, had):
		return otherTeam(name)
	}
	return nil
}

func (p *planner) completeRecord(it *item, isOfState bool) error {
	r := it.Find.Record
	if p.HasHoles && isOfState && rulesOf(r).mayLackKey && it.Find.Key == nil {
		return errors.New("the damage may have taken its key")
	}
	if _, err := p.own.VaultRecord(r.ID); err != nil && it.leavesNoTrace() {
		if p.isEarlier && isOfState {
			return errors.New("the cluster has deleted it after this backup")
		} else if !p.MaybeDeleted {
			return errors.New("somebody may have deleted it on purpose: if not, give --maybe-deleted")
		}
	}
	if complete := rulesOf(r).complete; complete != nil {
		if err := complete(p, it); err != nil {
			return err
		}
	}
	if !r.Kind.Traits().IsSealedByParent {
		return nil
	}
	logged := p.logged[r.Vault]
	kek, _ := p.theirs.Key(r.Vault) // the fitter names a missing KEK
	if version, ok := kek.Version(max(1, r.KeyVersion)); ok {
		it.KEK, _ = p.theirs.CurrentBlob(version.BlobNumber)
	} else if len(logged.Material) > 0 && len(logged.Material[0].Blobs) > 0 {
		it.KEK = logged.Material[0].Blobs[0].Blob
	}
	return nil
}

// rehearsal is a Replica without a cluster.
type rehearsal struct{ store *fsm.Store }

func (r rehearsal) LocalView() (*fsm.View, error) { return r.store.View() }

func (r rehearsal) Propose(_ context.Context, command fsm.Command) (fsm.Result, error) {
	index := r.store.AppliedIndex()
	data, err := fsm.Encode(command, fsm.NewRequestID(index))
	if err != nil {
		return fsm.Result{}, err
	}
	answer := r.store.Apply(&raft.Log{Index: index + 1, Type: raft.LogCommand, Data: data})
	if err, failed := answer.(error); failed {
		return fsm.Result{}, err
	}
	return fsm.DecodeResult(answer.([]byte))
}
