package fsm

import (
	"errors"

	"tumbler/cryptounit/order"
)

// RetirementLevel is the feature level from which a rotation retires the old master key.
const RetirementLevel = 2

// Retirement records what the newest rotation does after its cutover, so that the replaced master
// key becomes worthless. It is zero until the first cutover at RetirementLevel. The next cutover
// takes over the work that is left.
type Retirement struct {
	Cutover Cutover `cbor:"1,keyasint"`
	// BreakIn is the newest cutover of a rotation after a break-in; zero: there was none.
	BreakIn Cutover `cbor:"2,keyasint,omitzero"`
	// Replaced is the index of the log entry that completed the replacement of Tumbler's own keys;
	// 0: it is not complete.
	Replaced uint64 `cbor:"3,keyasint,omitzero"`
	// VaultsLeft is the number of vaults that still needed an old KEK then.
	VaultsLeft uint32 `cbor:"4,keyasint,omitzero"`

	RecordKey uint32    `cbor:"5,keyasint,omitzero"` // its current version, see StoredVersion
	OldTags   uint32    `cbor:"6,keyasint,omitzero"` // see OldestTagVersion; 0: all tags are new
	Retagged  RecordRef `cbor:"7,keyasint,omitzero"` // the last record that Retag has visited
	Untagged  uint64    `cbor:"8,keyasint,omitzero"` // how many records had a wrong old tag
}

// Cutover describes the cutover of a rotation.
type Cutover struct {
	Order       Digest `cbor:"1,keyasint"`
	OrderNumber uint64 `cbor:"2,keyasint"`
	Index       uint64 `cbor:"3,keyasint"` // of its log entry
	At          Time   `cbor:"4,keyasint"`
	FirstBlob   uint64 `cbor:"5,keyasint"` // number of the first blob that was made afterwards
}

// Exposes reports whether the material of a version has existed under the master key that the
// cutover replaced. The zero Cutover exposes nothing.
func (c Cutover) Exposes(v KeyVersion) bool { return v.BlobNumber < c.FirstBlob }

// Replacing reports whether some of Tumbler's own keys are still to be replaced.
func (r Retirement) Replacing() bool { return r.Cutover.Index != 0 && r.Replaced == 0 }

// Retirement returns the record of the retirement.
func (v *View) Retirement() Retirement { return v.control.retirement }

func (t *tx) setRetirement(r Retirement) {
	t.mutableControl().retirement = r
	t.put(keyRetirement, r)
	t.notifyWatchers()
}

// startRetirement begins to retire the master key that the cutover of this order replaces.
func (t *tx) startRetirement(o *order.Order, at Time) {
	if t.control.cluster.FeatureLevel < RetirementLevel {
		return
	}
	r := t.control.retirement
	r.Cutover = Cutover{t.control.rotation.Order, o.Number, t.index, at, t.control.cluster.NextBlob}
	r.Replaced = 0
	if o.RetiredKey == order.AfterBreakIn {
		r.BreakIn = r.Cutover
		t.startLockout()
	}
	t.setRetirement(r)
	t.err = errors.Join(t.err, t.retireKey(tokenKeyID, at), t.retireTransportKeys(o, at))
}
