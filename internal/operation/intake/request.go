package intake

import (
	"context"
	"errors"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/orchestrator"
)

// Request is a batch that a quorum of the cluster's administrators has signed.
type Request struct {
	// Units has the crypto units that keep the retired master keys of the batch; empty: any unit
	// can take it.
	Units []uint32

	signed *order.SignedIntake
	batch  []byte
	items  []item
	first  fsm.TakeKey // has the position of the first item
}

// Open returns an error unless the cluster may take the keys of a request now.
func Open(v *fsm.View, from client.TakeKeysRequest, now time.Time) (*Request, error) {
	signed, err := order.DecodeSignedIntake(from.Intake)
	if err != nil {
		return nil, reject(fsm.ErrOrderMalformed, err.Error())
	}
	if err := checkState(v); err != nil {
		return nil, err
	}
	cluster := v.Cluster()
	list, err := order.DecodeAdministrators(cluster.Administrators)
	if err != nil {
		return nil, err
	}
	in, err := signed.Verify(list)
	if err != nil {
		return nil, err
	}
	const again = "run `tumbler cluster backup take-keys` again"
	number := slices.Index(in.Batches, order.BatchDigest(from.Batch))
	switch {
	case in.Cluster != cluster.ID || in.Instance != cluster.Instance || in.Incarnation != uint64(cluster.Incarnation):
		return nil, reject(fsm.ErrOrderCluster, again)
	case now.After(in.NotAfter):
		return nil, reject(fsm.ErrOrderExpired, again)
	case number < 0:
		return nil, reject(fsm.ErrOrderMalformed, "the administrators have not signed these keys")
	}
	r := &Request{signed: signed, batch: from.Batch, first: fsm.TakeKey{
		Position: fsm.IntakePosition{Intake: signed.Digest(), Number: uint64(number) * maxItems}, Previous: in.Previous, At: fsm.TimeOf(now),
	}}
	if r.items, err = decodeBatch(from.Batch); err != nil {
		return nil, reject(fsm.ErrOrderMalformed, err.Error())
	}
	r.chooseUnits(v)
	return r, nil
}

// chooseUnits sets Units. If no unit has all master keys, the first items win, and the next intake
// takes the others.
func (r *Request) chooseUnits(v *fsm.View) {
	for _, it := range r.items {
		blobs := append([][]byte{it.KEK}, it.RecordKeys...)
		for _, m := range it.Find.Material {
			if slices.ContainsFunc(m.Blobs, func(b fsm.PatternBlob) bool { return b.Pattern == v.Cluster().Pattern }) {
				continue
			}
			for _, b := range m.Blobs {
				blobs = append(blobs, b.Blob)
			}
		}
		for _, blob := range blobs {
			units, err := holders(v, blob)
			units = slices.DeleteFunc(slices.Clone(units), func(u uint32) bool { return r.Units != nil && !slices.Contains(r.Units, u) })
			if err == nil && len(units) > 0 {
				r.Units = units
			}
		}
	}
}

// Digest returns the digest of the intake.
func (r *Request) Digest() fsm.Digest { return r.first.Position.Intake }

// IDs returns the ids of the keys and records in the batch.
func (r *Request) IDs() (ids []string) {
	for _, it := range r.items {
		ids = append(ids, it.Find.ID.String())
	}
	return slices.Compact(ids)
}

// Replica is a node's copy of the state.
type Replica interface {
	LocalView() (*fsm.View, error)
	// Propose returns when this node has applied the command.
	Propose(context.Context, fsm.Command) (fsm.Result, error)
}

// Take takes the keys one after the other, since a key can need the one before it.
func (r *Request) Take(ctx context.Context, state Replica, unit *cryptounit.Unit) (client.TakenKeys, error) {
	out := noKeys()
	rewrap, err := unit.Admit(r.signed, r.batch)
	for i := 0; i < len(r.items) && err == nil; i++ {
		f := fitter{item: r.items[i], unit: unit, rewrap: rewrap, command: r.first}
		f.command.Position.Number += uint64(i)
		var refusal error
		switch refusal, err = f.take(ctx, state); {
		case errors.Is(refusal, errNotLacking):
			out.Taken = append(out.Taken, f.describe(refusal.Error()))
		case refusal != nil:
			out.NotTaken = append(out.NotTaken, f.describe(reason(refusal)))
		case err == nil:
			out.Taken = append(out.Taken, f.describe(f.notes...))
		}
	}
	return out, err
}

func noKeys() client.TakenKeys {
	return client.TakenKeys{Taken: []client.FoundKey{}, NotTaken: []client.FoundKey{}}
}

var errNotLacking = errors.New("the cluster got it before, and nothing was changed now")

// take proposes the item. refusal concerns only this item, and err also those that follow.
func (f *fitter) take(ctx context.Context, state Replica) (refusal, err error) {
	if f.view, err = state.LocalView(); err != nil {
		return nil, err
	}
	defer f.view.Close()
	if err := checkState(f.view); err != nil {
		return nil, err
	}
	if lacks, err := f.view.Lacks(f.Find.FoundKey(), orchestrator.VersionsOf); err != nil {
		return nil, err
	} else if !lacks {
		return errNotLacking, nil
	}
	if refusal := f.fit(); refusal != nil {
		return refusal, nil
	}
	_, err = state.Propose(ctx, &f.command)
	if rejection, ok := errors.AsType[*fsm.CommandError](err); ok {
		return rejection, nil
	}
	return nil, err
}
