package fsm

import (
	"maps"

	"tumbler/cryptounit/order"
)

// Limits of the list of revoked certificates. Entries never expire, since a CA can renew a
// certificate for the same key. Only administrators may fill the list, so that somebody who has
// many certificates, or the key of the CA, cannot prevent a revocation.
const (
	maxRevocations      = 10_000
	maxOtherRevocations = 9_000 // by owners and CAs together
	maxOwnerRevocations = 1_000
	maxRevokedBy        = 128 // bytes
)

// Revocation is the record of a key whose certificates are revoked.
type Revocation struct {
	Key       Digest          `cbor:"1,keyasint"` // see certificate.Fingerprint
	Owner     string          `cbor:"2,keyasint"`
	Authority order.Authority `cbor:"3,keyasint"`
	Revoked   Change          `cbor:"4,keyasint"` // By is the client who has submitted the revocation
}

// RevokeCertificate revokes all certificates that have one key. It changes nothing if they are
// revoked already.
type RevokeCertificate struct {
	Revocation []byte `cbor:"1,keyasint"` // order.SignedRevocation, DER
	// Known is the number of revoked keys in the proposer's state. The leader checks that a
	// majority of nodes remains without these keys and the new one. That check does not count if
	// another revocation comes in between.
	Known uint64 `cbor:"2,keyasint"`
	By    string `cbor:"3,keyasint"`
	At    Time   `cbor:"4,keyasint"`
}

func (c *RevokeCertificate) proposedAt() Time { return c.At }

// Decode returns the revocation, with and without its signatures. It does not verify them. The
// error is a *CommandError.
func (c *RevokeCertificate) Decode() (*order.SignedRevocation, *order.Revocation, error) {
	signed, err := order.DecodeSignedRevocation(c.Revocation)
	var r *order.Revocation
	if err == nil {
		r, err = signed.Decode()
	}
	if err != nil {
		return nil, nil, ErrOrderMalformed.with("%v", err)
	}
	return signed, r, nil
}

// Check returns the error that the command would get in the state of a view. It does not verify
// signatures.
func (c *RevokeCertificate) Check(v *View) error {
	_, r, err := c.Decode()
	if err != nil {
		return err
	}
	return c.check(r, &v.control.cluster, v.control.revoked)
}

func (c *RevokeCertificate) check(r *order.Revocation, cluster *Cluster, revoked revokedKeys) error {
	switch {
	case r.Cluster != cluster.ID || r.Instance != cluster.Instance || r.Incarnation != uint64(cluster.Incarnation):
		return ErrOrderCluster.with("the revocation names cluster %v, instance %v, incarnation %d", r.Cluster, r.Instance, r.Incarnation)
	case revoked[r.Key] != 0:
		return nil
	case c.At.Time().After(r.NotAfter):
		return ErrOrderExpired.with("at %v", r.NotAfter)
	case r.Authority == order.ByAdministrators && !namesList(r.Administrators, cluster.Administrators):
		return ErrAdministratorsMismatch.with("the revocation names other administrators or thresholds than the instance has")
	case len(c.By) > maxRevokedBy:
		return ErrInvalid.with("the name of the client has more than %d bytes", maxRevokedBy)
	case c.Known != uint64(len(revoked)):
		return ErrRevocationsChanged
	}
	return revoked.checkRoom(r.Authority)
}

func (c *RevokeCertificate) apply(t *tx) error {
	_, r, err := c.Decode()
	if err != nil {
		return err
	}
	revoked := t.control.revoked
	if err := c.check(r, &t.control.cluster, revoked); err != nil || revoked[r.Key] != 0 {
		return err
	}
	next := revokedKeys{r.Key: r.Authority}
	maps.Copy(next, revoked)
	t.mutableControl().revoked = next
	t.put(dbKey(prefixRevocation, r.Key[:]), Revocation{r.Key, r.Owner, r.Authority, Change{At: c.At, By: c.By}})
	t.notifyWatchers()
	return nil
}

// namesList reports whether digest is that of a list of administrators (DER).
func namesList(digest Digest, administrators []byte) bool {
	list, err := order.DecodeAdministrators(administrators)
	if err != nil {
		return false
	}
	own, err := list.Digest()
	return err == nil && own == digest
}

// revokedKeys has the authority that has revoked each key.
type revokedKeys map[Digest]order.Authority

func loadRevokedKeys(from reader) (revokedKeys, error) {
	records, err := getRecords[Revocation](from, dbKey(prefixRevocation))
	if len(records) == 0 {
		return nil, err
	}
	keys := revokedKeys{}
	for _, r := range records {
		keys[r.Key] = r.Authority
	}
	return keys, err
}

// checkRoom returns ErrTooManyRevocations if an authority can revoke no more keys.
func (k revokedKeys) checkRoom(by order.Authority) error {
	if len(k) >= maxRevocations {
		return ErrTooManyRevocations.with("it has %d keys", len(k))
	}
	byOwners, byOthers := 0, 0
	for _, authority := range k {
		if authority == order.ByOwner {
			byOwners++
		}
		if authority != order.ByAdministrators {
			byOthers++
		}
	}
	if by != order.ByAdministrators && byOthers >= maxOtherRevocations {
		return ErrTooManyRevocations.with("owners and CAs have revoked %d keys, and only administrators can revoke more", byOthers)
	}
	if by == order.ByOwner && byOwners >= maxOwnerRevocations {
		return ErrTooManyRevocations.with("owners have revoked %d keys, and only the CA or administrators can revoke more", byOwners)
	}
	return nil
}

// IsRevoked reports whether the certificates with this key are revoked. key is a
// certificate.Fingerprint.
func (v *View) IsRevoked(key [32]byte) bool { return v.control.revoked[key] != 0 }

// RevokedCount returns how many keys are revoked.
func (v *View) RevokedCount() uint64 { return uint64(len(v.control.revoked)) }

// Revocations returns the records of all revoked keys, by key.
func (v *View) Revocations() ([]Revocation, error) {
	return getRecords[Revocation](v.snap.get(), dbKey(prefixRevocation))
}

// IsRevoked is View.IsRevoked for the current state. It also works after the store has stopped.
func (s *Store) IsRevoked(key [32]byte) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.published.control.revoked[key] != 0
}
