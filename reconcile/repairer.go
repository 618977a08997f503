package reconcile

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// Repairer repairs suspect blobs: encrypted keys that at least one unit could not decrypt. Each
// unit tries to decrypt the copy of the blob on its own node. If that succeeds, Repairer sends this
// good copy to all nodes. Otherwise the unit signs a statement that it cannot decrypt the blob
// either.
type Repairer struct {
	submitter *StatementSubmitter
	config    *Config
}

// NewRepairer returns a Repairer for the unit of the submitter.
func NewRepairer(submitter *StatementSubmitter) *Repairer {
	return &Repairer{submitter, &submitter.config}
}

// CannotDecrypt submits a statement for each of the blobs, which this unit cannot decrypt. digest
// is that of the rotation's order. If the unit can decrypt a blob after all, CannotDecrypt submits
// nothing for it.
func (r *Repairer) CannotDecrypt(ctx context.Context, digest fsm.Digest, blobs []fsm.BlobRecord) error {
	for _, b := range blobs {
		r.config.Logger.Error("the crypto unit cannot decrypt a blob: if another unit can decrypt its own copy, it repairs the blob", "number", b.Number)
		err := r.submitter.Submit(ctx, func() (order.SignedStatement, error) {
			return r.config.Unit.CannotDecrypt(digest, b.Number, b.Blob)
		})
		if err != nil && !errors.Is(err, cryptounit.ErrCanDecrypt) {
			return err
		}
	}
	return nil
}

// Run checks suspect blobs after each change of the rotation, until ctx ends.
func (r *Repairer) Run(ctx context.Context) {
	onChange(ctx, r.config.Store, nil, func() (stop bool, err error) {
		if err = r.CheckSuspectBlobs(ctx); err != nil {
			r.config.Logger.Warn("cannot check or repair a suspect blob, will try again", "error", err)
		}
		return false, err
	})
}

// CheckSuspectBlobs tries to decrypt each suspect blob for which the state has no statement of this
// unit yet. It repairs the blob if the unit can decrypt it, and submits a statement otherwise.
func (r *Repairer) CheckSuspectBlobs(ctx context.Context) error {
	view, err := r.config.Store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	rotation, ok := view.Rotation()
	if !ok || !rotation.State.Open() {
		return nil
	}
	for _, suspect := range rotation.SuspectBlobs {
		if slices.Contains(suspect.Units, r.config.Number) {
			continue
		}
		if err := r.reportOrRepair(ctx, view, rotation, suspect.Number); err != nil {
			return fmt.Errorf("blob %d: %w", suspect.Number, err)
		}
	}
	return nil
}

func (r *Repairer) reportOrRepair(ctx context.Context, view *fsm.View, rotation fsm.Rotation, number uint64) error {
	blob, err := view.Blob(view.CurrentEpoch(), number)
	if errors.Is(err, fsm.ErrNotFound) || errors.Is(err, fsm.ErrQuarantined) {
		return nil // quarantined, or missing on this node: this unit has no copy to decrypt
	}
	if err != nil {
		return err
	}
	if r.config.Unit.Check(blob.Blob) != nil {
		return r.CannotDecrypt(ctx, rotation.Order, []fsm.BlobRecord{blob})
	}
	h, err := cryptounit.ParseHeader(blob.Blob)
	if err != nil {
		return err
	}
	r.config.Logger.Warn("repairing a blob on all nodes, because another unit could not decrypt its copy", "number", number)
	_, err = r.config.RaftLog.Propose(ctx, &fsm.RepairBlob{
		Key: h.Key, Version: h.Version, Epoch: view.CurrentEpoch(), Number: number, Blob: blob.Blob, At: fsm.TimeOf(r.config.Now()),
	})
	return err
}
