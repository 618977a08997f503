package intake

import (
	"tumbler/cryptounit"
	"tumbler/fsm"
)

// rules has the steps of an intake that need the body of a record. Each is optional: for most kinds
// fsm.RecordKind.Traits says enough.
type rules struct {
	mayLackKey bool // a record without a key is valid, so a hole can take the key unnoticed

	// note remembers a record in a command of the backup.
	note func(*planner, *fsm.VaultRecord)
	// isReplacedBy reports whether a later revision makes a record obsolete.
	isReplacedBy func(r, later *fsm.VaultRecord) bool
	// complete adds what the backup knows about the owner of the item.
	complete func(*planner, *item) error
	// checkReceiver takes the place of the check of the parent.
	checkReceiver func(*fitter, *fsm.VaultRecord) error
	// doubt returns what the administrators must check.
	doubt func(*item) string
	// reseal moves the values to another version of the parent's KEK. Without it, the cluster must
	// still use the version that has sealed them.
	reseal func(unit *cryptounit.Unit, r *fsm.VaultRecord, from, to cryptounit.KeyBlob) error
}

// rulesOf returns the rules for a record, which may be nil.
func rulesOf(r *fsm.VaultRecord) rules {
	if r == nil {
		return rules{}
	}
	for _, service := range []map[fsm.RecordKind]rules{vaultRules, ep11Rules} {
		if found, ok := service[r.Kind]; ok {
			return found
		}
	}
	return rules{}
}
