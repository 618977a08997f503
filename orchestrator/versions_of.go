package orchestrator

import (
	"github.com/fxamacker/cbor/v2"

	"tumbler/fsm"
)

// VersionsOf returns when each version of a managed key was made, or nil for a destroyed key or
// another record. It does not check the record's tag. It implements fsm.VersionsOf.
func VersionsOf(r *fsm.VaultRecord) (created []fsm.Time) {
	var key Key
	if r.Kind != fsm.KindManagedKey || cbor.Unmarshal(r.Body, &key) != nil || key.State == Destroyed {
		return nil
	}
	for _, version := range key.Versions {
		created = append(created, version.Created)
	}
	return created
}
