package fsm

import (
	"slices"
)

// Package orchestrator stores vaults, and in them keystores, templates, managed keys and approvals.
// The KEK of a vault seals their secrets. A managed key has all its versions in its body, which the
// state cannot read. So whoever compares two histories brings a VersionsOf.

// VersionsOf returns when each version of a managed key was made, or nil if the key is destroyed.
// The state cannot read the body.
type VersionsOf func(*VaultRecord) []Time

// lacks reports whether a found record has versions that the own one has never had.
func (of VersionsOf) lacks(own, found *VaultRecord) bool {
	return of(own) != nil && !of.continues(own, found)
}

// continues reports whether the versions of later begin with all those of earlier.
func (of VersionsOf) continues(later, earlier *VaultRecord) bool {
	list, first := of(later), of(earlier)
	return len(list) >= len(first) && slices.Equal(list[:len(first)], first)
}

// join returns the record of a managed key that gets the versions of a found one.
func (taker KeyTaker) join(found, own *VaultRecord) (VaultRecord, error) {
	if taker.JoinVersions == nil {
		return *found, nil
	}
	joined, err := taker.JoinVersions(found, own)
	if err == nil && joined.Tag == own.Tag { // it comes from both records
		_, err = taker.Retag(own.AuthenticatedData(), own.Tag, own.AuthenticatedData())
	}
	return joined, err
}

func countNewVersions(t *tx, c recordChange) int {
	versions := t.store.config.ManagedKeyVersions
	if versions == nil {
		return 0
	}
	return max(0, versions(c.after.Body)-versions(c.before.Body))
}
