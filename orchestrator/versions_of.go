package orchestrator

import (
	"slices"

	"tumbler/fsm"
)

// VersionsOf returns when each version of a managed key was made, or nil for a destroyed key or
// another record. It does not check the record's tag. It implements fsm.VersionsOf.
func VersionsOf(r *fsm.VaultRecord) (created []fsm.Time) {
	key, err := kindFor[Key]().Peek(*r)
	if err != nil || key.State == Destroyed {
		return nil
	}
	for _, version := range key.Versions {
		created = append(created, version.Created)
	}
	return created
}

// LevelOf implements fsm.KeyTaker.LevelOf. A node of an earlier release would drop the mark of a
// version, and nobody would find its key in AWS again.
func LevelOf(r *fsm.VaultRecord) uint32 {
	key, err := kindFor[Key]().Peek(*r)
	hasMark := func(v Version) bool { return v.Mark != "" }
	if err == nil && slices.ContainsFunc(key.Versions, hasMark) {
		return fsm.AuthorityLevel
	}
	return 0
}
