package intake

import (
	"slices"

	"tumbler/fsm"
	"tumbler/orchestrator"
)

var vaultRules = map[fsm.RecordKind]rules{
	fsm.KindKeystore:   {reseal: orchestrator.ResealFound, complete: (*planner).completeKeystore},
	fsm.KindManagedKey: {reseal: orchestrator.ResealFound, isReplacedBy: addsNoVersion},
}

// addsNoVersion reports whether a later revision of a managed key is destroyed, or has the same
// versions.
func addsNoVersion(r, later *fsm.VaultRecord) bool {
	versions := orchestrator.VersionsOf(later)
	return versions == nil || slices.Equal(versions, orchestrator.VersionsOf(r))
}

// completeKeystore compares the key ring of an internal keystore with the cluster's.
func (p *planner) completeKeystore(it *item) error {
	if ring, _ := orchestrator.KeyRingOf(it.Find.Record); ring != "" {
		return p.completeTeam(it, ring, ring)
	}
	return nil
}
