// Package intake brings the keys of another history into a running cluster.
//
// NewPlan compares a backup with a copy of the cluster's state, and packs what can be taken into
// batches. A quorum of administrators signs their digests. A node then opens each batch as a
// Request, and proposes one fsm.TakeKey for each item. Both use a fitter, which has the rules, but
// only the node has a crypto unit to verify blobs and tags.
package intake

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/fxamacker/cbor/v2"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/orchestrator"
)

const (
	maxItems      = 100       // of a batch
	maxBatchBytes = 600 << 10 // a batch fits into a request
	maxBytes      = 14 << 20  // all batches fit into the file for administrators
)

// item is a find, with what a crypto unit needs to verify it.
type item struct {
	Find fsm.Find `cbor:"1,keyasint"`
	// Proof is the record that has a found version. A version from a command has none.
	Proof *fsm.Key `cbor:"2,keyasint,omitzero"`
	KEK   []byte   `cbor:"3,keyasint,omitempty"` // the blob of the key that seals the record's values
	// RecordKeys has the blobs of the other history's record key, unless the cluster has that key.
	RecordKeys [][]byte `cbor:"4,keyasint,omitempty"`
	// SameTeam is the key ring that gets the material although it is not the one that had it.
	SameTeam fsm.KeyRing `cbor:"5,keyasint,omitzero"`
	// Owner is what the administrators see and sign. No other key or token gets the material.
	Owner owner `cbor:"6,keyasint,omitzero"`
	// IsDeleted says that a command of the backup deletes the find. It may have been rejected.
	IsDeleted bool `cbor:"7,keyasint,omitzero"`
}

var errMalformed = errors.New("the batch of keys is damaged, or is from another release")

func decodeBatch(batch []byte) (items []item, _ error) {
	if len(batch) > maxBatchBytes || cbor.Unmarshal(batch, &items) != nil || len(items) == 0 || len(items) > maxItems {
		return nil, errMalformed
	}
	isInvalid := func(it item) bool { return !it.Find.IsValid() || it.Proof != nil && it.Find.Version == nil }
	if again, err := cbor.Marshal(items); err != nil || !bytes.Equal(again, batch) || slices.ContainsFunc(items, isInvalid) {
		return nil, errMalformed
	}
	return items, nil
}

// Describe returns what an administrator must know about the keys in batches.
func Describe(batches [][]byte) (keys []client.FoundKey, _ error) {
	for _, batch := range batches {
		items, err := decodeBatch(batch)
		if err != nil {
			return nil, err
		}
		for _, it := range items {
			keys = append(keys, it.describe(it.doubts()...))
		}
	}
	return keys, nil
}

// Line returns a found key as text.
func Line(k client.FoundKey) string {
	text := k.Kind + " " + k.ID
	if k.Version != 0 {
		text = fmt.Sprintf("version %d of key %s", k.Version, k.ID)
	}
	if k.Name != "" {
		text += fmt.Sprintf(" %q", k.Name)
	}
	if k.KeyRing != "" {
		text += fmt.Sprintf(" in key ring %q", k.KeyRing)
	}
	return strings.TrimSuffix(text+": "+k.Reason, ": ")
}

func (it *item) describe(reasons ...string) client.FoundKey {
	f := it.Find.FoundKey()
	out := client.FoundKey{Kind: f.Kind, ID: f.ID.String(), Name: f.Name, Reason: strings.Join(reasons, "; ")}
	switch {
	case it.Find.Version != nil:
		out.Name, out.KeyRing, out.Version = it.Owner.Name, it.Owner.KeyRing.Name, it.Find.Version.Number
	case it.Find.Record != nil:
		out.KeyRing, _ = orchestrator.KeyRingOf(it.Find.Record)
	case it.Find.Key != nil:
		out.KeyRing = it.Find.Key.Metadata.KeyRing
	}
	return out
}

// owner describes the key that gets a version, or the token that gets an object. An id does not say
// whose that is: callers can choose ids, and a reset keeps them.
type owner struct {
	Name      string      `cbor:"1,keyasint"`
	Created   fsm.Change  `cbor:"2,keyasint"`
	KeyRing   fsm.KeyRing `cbor:"3,keyasint,omitzero"`
	LastReset fsm.ID      `cbor:"4,keyasint,omitzero"`
}

func keyOwner(v *fsm.View, k *fsm.Key) owner {
	return owner{Name: k.Metadata.Name, Created: k.Created, KeyRing: keyRing(v, k.Metadata.KeyRing)}
}

// isManaged reports whether the item is the root key of a managed key in an internal keystore.
func (it *item) isManaged() bool {
	return it.Find.Record == nil && it.Find.Key != nil && it.Find.Key.Created.By == kms.ByOrchestrator
}

// deletionDoubt returns why a key may be gone on purpose although it has left no trace, or "".
func (it *item) deletionDoubt() string {
	switch {
	case it.IsDeleted:
		return "a command in the backup may have deleted it for good"
	case it.isManaged():
		return "somebody may have destroyed its managed key"
	}
	return ""
}

// leavesNoTrace reports whether the state would not know that it has deleted the item. Each history
// gives the subkey of a master key another id.
func (it *item) leavesNoTrace() bool {
	r := it.Find.Record
	return r != nil && !r.Kind.Traits().IsCounted && (it.Find.Key == nil || r.Kind.Traits().IsKnownByName)
}

// doubts returns what no crypto unit can verify, so that the administrators must decide.
func (it *item) doubts() (doubts []string) {
	if doubt := rulesOf(it.Find.Record).doubt; doubt != nil {
		doubts = append(doubts, doubt(it))
	}
	if doubt := it.deletionDoubt(); doubt != "" {
		doubts = append(doubts, doubt)
	} else if it.leavesNoTrace() {
		doubts = append(doubts, "somebody may have deleted it on purpose")
	}
	if it.SameTeam.Name != "" {
		doubts = append(doubts, fmt.Sprintf("the cluster's key ring %q gets it, and may belong to another team", it.SameTeam.Name))
	}
	if it.Find.Version != nil && it.Proof == nil {
		doubts = append(doubts, "it is from a log, so only the id says which key had it")
	}
	return doubts
}
