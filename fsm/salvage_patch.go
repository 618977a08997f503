package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
	"tumbler/internal/format/salvage"
)

// A state with holes becomes sound in two steps. A rescue calls Salvage, and a restore calls
// Store.MendSalvaged. In between, the state keeps the blobs and index entries of its lost records.
// They tell a lost record from a deleted one, and show which keys were active.

// Only a state with holes has records with these prefixes.
var (
	keyHoles  = dbKey(prefixMeta, []byte("hole"))  // number, first key of a hole → its end
	keyDoubts = dbKey(prefixMeta, []byte("doubt")) // id of a record that may be an older copy → its kind
)

// keyLostTerms has an empty termMark if damage may have cost other marks. It outlasts the restore.
var keyLostTerms = termKey(0)

const mayBeOlder = "its record may be an older copy"

// mender edits the records of a store that Raft does not use. It keeps its first error.
type mender struct {
	db       *pebble.DB
	store    *Store // nil until db is that of a store
	damage   *salvage.Damage
	stop     func() error // an error ends the work; may be nil
	header   func(blob []byte) salvage.Blob
	cluster  Cluster
	keys     map[ID]indexedKey // what the index of the damaged state knew
	findings []salvage.Finding
	err      error
}

// found reports whether err is nil, and keeps any error but ErrNotFound.
func (m *mender) found(err error) bool {
	if m.err == nil && !errors.Is(err, ErrNotFound) {
		m.err = err
	}
	return err == nil
}

func (m *mender) value(key []byte) ([]byte, bool) {
	value, err := getBytes(m.db, key)
	return value, m.found(err)
}

func (m *mender) has(key []byte) bool             { _, found := m.value(key); return found }
func (m *mender) get(key []byte, record any) bool { return m.found(getRecord(m.db, key, record)) }
func (m *mender) put(key []byte, record any)      { m.set(key, must(encMode.Marshal(record))) }
func (m *mender) set(key, value []byte)           { m.found(m.db.Set(key, value, pebble.NoSync)) }
func (m *mender) remove(key []byte)               { m.found(m.db.Delete(key, pebble.NoSync)) }
func (m *mender) blobKey(number uint64) []byte    { return blobKey(m.cluster.Epochs.Current, number) }

func (m *mender) clear(prefixes ...byte) {
	for _, p := range prefixes {
		m.found(m.db.DeleteRange(dbKey(p), dbKey(p+1), pebble.NoSync))
	}
}

func (m *mender) scan(from reader, prefix []byte, visit func(key, value []byte)) {
	if m.stop != nil {
		m.found(m.stop())
	}
	m.found(scanPrefix(from, prefix, func(key, value []byte) (bool, error) { visit(key, value); return true, m.err }))
}

func eachRecord[T any](m *mender, from reader, prefix byte, visit func(key []byte, record *T)) {
	m.scan(from, dbKey(prefix), func(key, value []byte) {
		if record := new(T); m.found(decodeRecord(key, value, record)) {
			visit(key, record)
		}
	})
}

func (m *mender) note(kind string, id ID, name, reason string) {
	m.findings = append(m.findings, salvage.Finding{Kind: kind, ID: id, Name: name, Reason: reason})
}

func (m *mender) noteLoss(kind string, id ID, name, reason string) {
	m.findings = append(m.findings, salvage.Finding{Kind: kind, ID: id, Name: name, Reason: reason, IsLost: true})
}

func (m *mender) warn(kind string, id ID, name, reason string) {
	m.findings = append(m.findings, salvage.Finding{Kind: kind, ID: id, Name: name, Reason: reason, IsWarning: true})
}

// revokeTokens revokes all bearer tokens: a node makes a new key for them.
func (m *mender) revokeTokens() { m.remove(dbKey(prefixKey, tokenKeyID[:])) }

func (m *mender) hasHoleIn(prefixes ...byte) bool {
	return slices.ContainsFunc(prefixes, func(p byte) bool { return m.damage.Touches(p) })
}

// holeAdvice says what a hole in each kind of records means. Other kinds are built again, or do not
// outlast a restore.
var holeAdvice = []struct {
	prefixes     []byte
	kind, advice string
}{
	{[]byte{prefixRevocation}, "revocations of certificates", "revoked certificates may WORK AGAIN, so revoke them again"},
	{[]byte{prefixInstance}, "policies, key rings and mounts of the instance", "they may ALLOW MORE, so check them"},
	{[]byte{prefixAPIKey}, "API keys", "create the missing ones again, if need be with `tumbler tke apikey-add`"},
	{[]byte{prefixSignIn}, "sign-in rules and issuers", "create the missing ones again"},
	{[]byte{prefixKnownToken, prefixAPIKeyState, prefixRenewal}, "revocations of bearer tokens", "so all tokens are revoked"},
	{[]byte{prefixKey}, "records of keys", "an older copy may ALLOW MORE, so check the key ring, policies and versions of each listed key"},
	{[]byte{prefixVaultRecord}, "records of vaults, PKCS #11 and KMIP", "old PINs and destroyed keys may WORK AGAIN, so check each listed record"},
	{[]byte{prefixBridge, prefixDataKey}, "bridges and their data keys", "keep the old service"},
	{[]byte{prefixCluster}, "data about the cluster", "it may get the feature level of this release"},
	{[]byte{prefixRetirement, prefixLockout, prefixNewTag, prefixCleanup}, "steps after the last rotation", "repeat that rotation"},
	{[]byte{prefixOrder, prefixRotation, prefixStatement, prefixApproval, prefixUnit}, "orders, receipts and former crypto units", "keep the audit logs"},
	{[]byte{prefixSetup}, "settings of nodes", "check the bucket, audit sinks and webhooks of each new node"},
	{[]byte{prefixEncryptions, prefixBridgeUse}, "counts of the uses of keys", "they can be too low"},
	{[]byte{prefixNotification, prefixWebhook}, "notifications", "webhooks can miss or repeat some"},
}

func (m *mender) warnOfHoles() {
	for _, a := range holeAdvice {
		if m.hasHoleIn(a.prefixes...) {
			m.warn(a.kind, ID{}, "", "some may be lost or out of date; "+a.advice)
		}
	}
	if m.hasHoleIn(prefixVaultRecord) && m.mayLackKeyRings() {
		m.warn("key rings and mounts", ID{}, "", "some may be lost or out of date; create the missing ones again, and check their limits")
	}
}

// patch changes the copied records so that a store can open them, and apply the log. The counts of
// blobs stay those of the cluster, since the statements of a rotation must match them.
func (r *Salvaged) patch(committed uint64) {
	d := r.damage
	hasCluster := r.get(keyCluster, &r.cluster) && !d.Doubtful[string(keyCluster)]
	if len(d.Holes) > 0 {
		r.warnOfHoles()
		r.settleDoubts(d)
		if !hasCluster {
			r.rebuildCluster()
			r.put(keyCluster, &r.cluster)
		}
		isExact := r.patchApplied(committed)
		if !isExact || d.Touches(keyTerms...) {
			r.put(keyLostTerms, termMark{})
		}
		r.CanApply = isExact && hasCluster
		r.mayDiffer = len(d.Doubtful) > 0 || r.hasHoleIn(prefixInstance, prefixRetirement, prefixRevocation, prefixSignIn, prefixAccessList,
			prefixOrder, prefixRotation, prefixStatement, prefixApproval, prefixUnit, prefixStanding, prefixProposal, prefixQuarantine, prefixSites) ||
			r.hasHoleIn(slices.DeleteFunc(indexPrefixes(), func(p byte) bool { return p == prefixList || p == prefixRecordList })...) // no command reads those entries
		r.patchOrders()
		r.patchLockout()
		r.mayDiffer = r.mayDiffer || r.mayLackKeyRings()
		r.scan(r.db, dbKey(prefixPurged), func(key, _ []byte) {
			if !r.has(dbKey(prefixKey, key[1:])) { // SweepPurged would stop the store
				r.remove(key)
			}
		})
	}
	if d.LacksRangeDeletions {
		r.repeatRangeDeletions()
	}
}

// repeatRangeDeletions removes what tx.removeRange may have removed. A restore needs no envelope,
// and removes the join tokens itself.
func (m *mender) repeatRangeDeletions() {
	m.removeOtherEpochs()
	m.clear(prefixEnvelope)
	if r := (Retirement{}); !m.get(keyRetirement, &r) || !r.IsRetagging() {
		m.clear(prefixNewTag)
	}
	eachRecord(m, m.db, prefixDataKey, func(key []byte, d *DataKey) {
		if k := (Key{}); m.get(dbKey(prefixKey, d.Key[:]), &k) && len(k.Versions) == 0 {
			m.remove(key)
		}
	})
}

func (m *mender) removeOtherEpochs() {
	from, e := dbKey(prefixBlob), m.cluster.Epochs
	for _, epoch := range []uint64{e.Old, e.Current, e.Next, 1<<64 - 1} {
		if to := epochPrefix(epoch); epoch != 0 {
			if bytes.Compare(from, to) < 0 {
				m.found(m.db.DeleteRange(from, to, pebble.NoSync))
			}
			from = prefixEnd(to)
		}
	}
}

// Finish changes the state so that VerifyCheckpoint accepts it, and returns what it lacks. older is
// an earlier state of the same node, which fills holes. It may be empty.
func (r *Salvaged) Finish(older *View) ([]salvage.Finding, error) {
	if err := cmp.Or(r.err, r.store.checkStopped()); err != nil {
		return nil, err
	}
	r.cluster = r.store.control.cluster
	r.cluster.Epochs.Old, r.cluster.Epochs.Next = 0, 0 // a restore ends an open rotation
	r.removeOtherEpochs()
	if r.hasHoleIn(prefixKnownToken, prefixAPIKeyState, prefixRenewal) {
		r.revokeTokens()
	}
	if older.Index() != 0 {
		m := newFiller(r.mender)
		m.fillFrom(older)
		for key := range m.copied {
			if key[0] != prefixInstance {
				r.set(slices.Concat(keyDoubts, []byte(key[1:])), []byte("key or record"))
			}
		}
	}
	for i, h := range r.damage.Holes {
		r.set(slices.Concat(keyHoles, u64(uint64(i)), h.Start), h.End)
	}
	r.noteLosses(r.countBlobs())
	r.publish()
	return r.findings, r.err
}

// patchLockout starts a lost lockout again. Without its record, the next new API key would stop all
// nodes.
func (m *mender) patchLockout() {
	if r := (Retirement{}); !m.get(keyRetirement, &r) || r.BreakIn.Index == 0 {
		return
	}
	if m.has(keyLockout) && !m.mayLackStolenKeys() {
		return
	}
	m.clear(prefixLockout)
	var l Lockout
	eachRecord(m, m.db, prefixAPIKey, func(_ []byte, k *APIKeyRecord) { l.APIKeys = append(l.APIKeys, k.ID) })
	eachRecord(m, m.db, prefixSignIn, func(_ []byte, r *SignInRecord) {
		if r.Issuer != nil {
			l.Issuers = append(l.Issuers, r.Name)
		}
	})
	m.put(keyLockout, l)
}

// mayLackStolenKeys reports whether damage may have cost marks of a lockout in progress, or entries
// that the log needs to find stolen API keys.
func (m *mender) mayLackStolenKeys() bool {
	var l Lockout
	if !m.get(keyLockout, &l) || l.Index != 0 || m.cluster.FeatureLevel < IndexLevel {
		return false
	}
	marked, err := markedAPIKeys(m.db)
	return m.found(err) && uint64(len(marked)) != l.Marked || l.Marked > 0 && m.hasHoleIn(prefixLockout) || m.hasHoleIn(prefixAccessList)
}

// needsIndex makes the restore disable a key whose record may be an older copy, unless the index
// shows that it was active.
func (m *mender) needsIndex(k *Key) {
	if _, isIndexed := m.keys[k.ID]; !isIndexed && k.Class == ClassKMS {
		disabled := *k
		disabled.State, m.keys[k.ID] = KeySuspended, indexedKey{state: KeySuspended}
		for _, e := range indexEntries(&disabled) {
			m.set(e.key, e.value)
		}
	}
}

// settleDoubts handles the records that a lost write may have replaced or deleted. It removes those
// that give access, and those that an index shows to be deleted. It names the other keys.
func (m *mender) settleDoubts(d *salvage.Damage) {
	const removed = "it is left out, since it may have been changed or deleted"
	for key := range d.Doubtful {
		if slices.Contains([]byte{prefixBridge, prefixRotation, prefixStanding, prefixLockout, prefixAlias, prefixIndex, prefixRecordName}, key[0]) {
			m.remove([]byte(key))
		}
	}
	records := m.indexedRecords()
	m.keys = m.indexedKeys()
	for _, text := range slices.Sorted(maps.Keys(d.Doubtful)) {
		switch key := []byte(text); key[0] {
		case prefixKey:
			if k := (Key{}); idAtEnd(key) == tokenKeyID {
				m.remove(key)
			} else if m.get(key, &k) && !k.Purged {
				if _, isIndexed := m.keys[k.ID]; k.Class == ClassKMS && !isIndexed && !d.Touches(prefixIndex) {
					m.put(key, Key{ID: k.ID, Purged: true})
				} else {
					m.doubt("key", k.ID, k.Metadata.Name)
					m.needsIndex(&k)
				}
			}
		case prefixVaultRecord:
			if r := (VaultRecord{}); m.get(key, &r) {
				if records[r.ID] == nil && !d.Touches(prefixRecordName) || !r.Kind.isRescued() {
					m.remove(key)
				} else {
					m.doubt(r.Kind.row().name, r.ID, r.nameForPeople())
				}
			}
		case prefixAPIKey:
			if k := (APIKeyRecord{}); m.get(key, &k) {
				m.noteLoss("API key", k.ID, k.Name, removed)
				m.remove(key)
			}
		case prefixSignIn:
			if r := (SignInRecord{}); m.get(key, &r) {
				m.noteLoss("sign-in rule or issuer", ID{}, r.Name, removed)
				m.remove(key)
			}
		}
	}
}

func (m *mender) doubt(kind string, id ID, name string) {
	m.note(kind, id, name, mayBeOlder)
	m.set(slices.Concat(keyDoubts, id[:]), []byte(kind))
}

// indexedKey is what the index knows about a KMS key.
type indexedKey struct {
	name  string // in lower case
	state KeyState
}

func (m *mender) indexedKeys() map[ID]indexedKey {
	keys := map[ID]indexedKey{}
	m.scan(m.db, dbKey(prefixIndex), func(key, _ []byte) {
		if _, position, _ := bytes.Cut(key[2:], []byte{0}); position[0] == positionName {
			keys[idAtEnd(key)] = indexedKey{string(position[1 : len(position)-1-len(ID{})]), KeyState(key[1] &^ indexExpires)}
		}
	})
	return keys
}

// indexedRecords returns the kinds, vaults and names of the vault records that the index has.
func (m *mender) indexedRecords() map[ID]*VaultRecord {
	records := map[ID]*VaultRecord{}
	m.scan(m.db, dbKey(prefixRecordName), func(key, value []byte) {
		records[idAtEnd(value)] = &VaultRecord{Kind: RecordKind(key[1]), Vault: ID(key[2:]), Name: string(key[2+len(ID{}):])}
	})
	return records
}

// newestOrder returns the last order that is left, or nil.
func (m *mender) newestOrder() (o *order.Order, newest OrderRecord) {
	eachRecord(m, m.db, prefixOrder, func(_ []byte, r *OrderRecord) {
		if r.Number > newest.Number {
			newest = *r
		}
	})
	o, _, _ = decodeOrder(newest.Order)
	return o, newest
}

// rebuildCluster derives the record of the cluster from orders and blobs. A restore takes the
// administrators and the retired keys from its crypto unit.
func (m *mender) rebuildCluster() {
	c := &m.cluster
	if o, record := m.newestOrder(); o != nil && o.Number >= c.LastOrder {
		c.ID, c.Instance, c.Incarnation = o.Cluster, o.Instance, uint32(max(o.Incarnation, o.Subject.Incarnation))
		c.LastOrder, c.Administrators, c.Pattern = o.Number, record.Administrators, o.CurrentPattern
	}
	eachRecord(m, m.db, prefixRotation, func(_ []byte, r *Rotation) {
		c.Epochs.Last = max(c.Epochs.Last, r.Rewrap.Epoch)
		if r.State == StateActivating || r.State == StateComplete {
			if c.Pattern = cmp.Or(r.NewPattern, c.Pattern); r.Params.Policy == order.Restricted.String() {
				c.Epochs.Restricted = max(c.Epochs.Restricted, r.Rewrap.Epoch)
			}
		}
	})
	c.Epochs.Old, c.Epochs.Current, c.Epochs.Next = 0, 0, 0
	m.scan(m.db, dbKey(prefixBlob), func(key, blob []byte) {
		if m.header(blob).Pattern == c.Pattern.Short() {
			c.Epochs.Current = blobNumber(key[:len(key)-8])
		}
	})
	m.scan(m.db, dbKey(prefixNotification), func(key, _ []byte) { c.LastNotification = blobNumber(key) })
	var r Retirement
	m.get(keyRetirement, &r)
	c.NextBlob, c.Epochs.Last = max(c.NextBlob, r.Cutover.FirstBlob), max(c.Epochs.Last, c.Epochs.Current)
	if c.FeatureLevel = max(c.FeatureLevel, FeatureLevel); c.ID.IsZero() || c.Epochs.Current == 0 {
		m.found(errors.New("the record of the cluster is lost, and the orders and keys that are left cannot replace it"))
	}
}

// patchApplied replaces a lost applied index, and reports whether the index is exact.
func (r *Salvaged) patchApplied(committed uint64) (isExact bool) {
	last, err := readLastCommand(r.db)
	if r.applied = last.index; r.found(err) && last.index != 0 && !r.damage.Doubtful[string(keyApplied)] {
		return true
	}
	r.scan(r.db, dbKey(prefixResult), func(key, _ []byte) { r.applied = max(r.applied, blobNumber(key)) })
	isExact = r.applied != 0 && !r.damage.Touches(dbKey(prefixResult, u64(1<<64-1))...)
	r.applied = max(r.applied, r.cluster.Version, 1)
	if last.index = r.applied; !isExact {
		last.index = max(r.applied, committed)
	}
	r.set(keyApplied, last.encode())
	return isExact
}

// patchOrders removes what refers to a lost order.
func (m *mender) patchOrders() {
	eachRecord(m, m.db, prefixRotation, func(key []byte, r *Rotation) {
		receipt, err := readReceipt(m.db, r.Order)
		var evidence *order.Evidence
		if m.found(err) {
			if evidence, err = receipt.Evidence(*r); err == nil {
				_, err = evidence.Decode()
			}
		}
		if err != nil {
			m.remove(key)
		}
	})
	m.scan(m.db, dbKey(prefixUnitOrder), func(key, digest []byte) {
		if !m.has(dbKey(prefixOrder, digest)) {
			m.remove(key)
		}
	})
	if s := (StandingOrder{}); m.get(dbKey(prefixStanding), &s) && !m.has(dbKey(prefixOrder, s.Order[:])) {
		m.clear(prefixStanding)
	}
	// The order of a restore must name a former unit, which it then removes.
	if units, err := getRecords[Unit](m.db, dbKey(prefixUnit)); m.found(err) && !slices.ContainsFunc(units, Unit.IsEnrolled) {
		former := []order.UnitRef{{Number: 1, Role: RoleOperational, Identity: Identity{1}}}
		if o, _ := m.newestOrder(); o != nil {
			former = o.Units
		}
		for _, u := range former {
			m.put(dbKey(prefixUnit, u32(u.Number)), Unit{Number: u.Number, Role: u.Role, Identity: u.Identity, EnrolledBy: Digest{1}})
		}
	}
}

// countBlobs counts the blobs and the keys that wait for a sweep. It quarantines each version whose
// blob is lost, and returns the blobs that no record has, by number.
func (m *mender) countBlobs() (orphans map[uint64]salvage.Blob) {
	c, unused := &m.cluster, map[uint64]bool{}
	c.KeyCounts, c.PurgedKeys = Counts{}, 0
	m.scan(m.db, epochPrefix(c.Epochs.Current), func(key, _ []byte) { unused[blobNumber(key)] = true })
	m.clear(prefixPurged)
	eachRecord(m, m.db, prefixKey, func(_ []byte, k *Key) {
		if len(k.Trimmed) > 0 || k.Purged && len(k.Versions) > 0 {
			m.set(dbKey(prefixPurged, k.ID[:]), nil)
			c.PurgedKeys++
		}
		for _, v := range slices.Concat(k.Trimmed, k.Versions) {
			if c.NextBlob = max(c.NextBlob, v.BlobNumber+1); unused[v.BlobNumber] {
				c.KeyCounts[k.Class-1]++
				delete(unused, v.BlobNumber)
			} else if key := dbKey(prefixQuarantine, u64(v.BlobNumber)); !m.has(key) {
				m.set(key, nil)
			}
		}
	})
	orphans = map[uint64]salvage.Blob{}
	for n := range unused {
		blob, _ := m.value(m.blobKey(n))
		if h := m.header(blob); slices.Contains(order.Classes(), Class(h.Class)) {
			orphans[n], c.NextBlob = h, max(c.NextBlob, n+1)
			c.KeyCounts[h.Class-1]++
		} else {
			m.remove(m.blobKey(n))
		}
	}
	return orphans
}

// noteLosses names each key and vault record of which the state has only a part.
func (m *mender) noteLosses(orphans map[uint64]salvage.Blob) {
	first, lost, lostBlobs := len(m.findings), m.indexedKeys(), map[uint64]bool{}
	for _, h := range orphans {
		if k := (Key{}); !m.get(dbKey(prefixKey, h.Key[:]), &k) {
			lost[h.Key] = indexedKey{name: lost[h.Key].name}
		} else if !k.Purged && h.Version > k.CurrentVersion().Number && k.ID != tokenKeyID {
			m.noteLoss("key", k.ID, k.Metadata.Name, fmt.Sprintf("the record of its version %d is lost", h.Version))
		}
	}
	m.scan(m.db, dbKey(prefixQuarantine), func(key, blob []byte) { lostBlobs[blobNumber(key)] = len(blob) == 0 })
	eachRecord(m, m.db, prefixKey, func(_ []byte, k *Key) {
		delete(lost, k.ID)
		for _, v := range k.Versions {
			if lostBlobs[v.BlobNumber] && !k.Purged {
				m.noteLoss("key", k.ID, k.Metadata.Name, fmt.Sprintf("the material of its version %d is lost", v.Number))
			}
		}
	})
	delete(lost, tokenKeyID) // a node makes a new one
	for id, k := range lost {
		m.noteLoss("key", id, k.name, "its record is lost")
	}
	for id, r := range m.indexedRecords() {
		if !m.has(dbKey(prefixVaultRecord, id[:])) && !r.Kind.row().isBookkeeping {
			m.noteLoss(r.Kind.row().name, id, r.nameForPeople(), "its record is lost")
		}
	}
	slices.SortFunc(m.findings[first:], func(a, b salvage.Finding) int {
		return cmp.Or(bytes.Compare(a.ID[:], b.ID[:]), cmp.Compare(a.Kind+a.Reason, b.Kind+b.Reason))
	})
}
