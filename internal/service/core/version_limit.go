package core

import (
	"fmt"

	"tumbler/fsm"
)

// fullKeyAdvice says how a key with too many versions gets room for another. It returns "" if the
// key has room.
func fullKeyAdvice(key *fsm.Key) string {
	if len(key.Versions) < MaxVersions {
		return ""
	}
	switch id, available := FormatID(key.ID), len(key.AvailableVersions()); {
	case available >= MaxVersions:
		return fmt.Sprintf("key %s has %d versions, and cannot have more: use a new key, or trim the versions below some number N. "+
			"To trim, rewrap your data, and let a Manager run `vault write transit/keys/%[1]s/config min_decryption_version=N "+
			"min_encryption_version=N` and `vault write transit/keys/%[1]s/trim min_available_version=N`", id, available)
	case len(key.Versions) >= 2*MaxVersions:
		return fmt.Sprintf("key %s has %d versions with its trimmed ones, and cannot have more: use a new key, or wait until "+
			"the cluster removes trimmed versions, at the earliest at %s", id, len(key.Versions), earliestTime(key.Versions[0].KeptUntil, 0))
	}
	return ""
}
