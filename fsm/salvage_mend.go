package fsm

import (
	"cmp"
	"errors"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"

	"tumbler/internal/format/salvage"
)

// Mending is what MendSalvaged needs.
type Mending struct {
	Others    []*View     // other states of the same incarnation
	Committed []Command   // from Salvaged.Replay
	Reach     uint64      // the index of the last of those
	Commands  []*raft.Log // any others, which only supply what the state has a trace of

	Header       func(blob []byte) salvage.Blob
	Authenticate func(blob []byte, key, material ID) (uint32, error) // see KeyTaker
	// Retag is like that of KeyTaker. recordKey is like the result of View.RecordKeyBlobs.
	Retag func(recordKey [][]byte, before []byte, tag AuthTag, after []byte) (AuthTag, error)
	Stop  func() error // an error ends the work; may be nil
}

// MendSalvaged makes a state with holes from Salvage sound. It fills the holes, removes what cannot
// work without a lost record, and builds the indexes and counts again. It returns what it has taken
// or changed, and what stays lost. Call it before TakeKey.
func (s *Store) MendSalvaged(with Mending) ([]salvage.Finding, error) {
	if err := s.checkStopped(); err != nil {
		return nil, err
	}
	state := &mender{db: s.db, store: s, header: with.Header, stop: with.Stop, cluster: s.control.cluster, damage: &salvage.Damage{}}
	state.scan(s.db, keyHoles, func(key, end []byte) {
		state.damage.Holes = append(state.damage.Holes, pebble.KeyRange{Start: slices.Clone(key[len(keyHoles)+8:]), End: slices.Clone(end)})
		state.remove(key)
	})
	m := newFiller(state)
	m.with = with
	m.warnOfHoles()
	m.scan(m.db, keyDoubts, func(key, kind []byte) {
		if id, r := idAtEnd(key), (VaultRecord{}); m.get(dbKey(prefixVaultRecord, id[:]), &r) {
			m.warn(r.Kind.row().name, id, r.nameForPeople(), mayBeOlder+", so what was deleted or changed may be BACK")
		} else {
			m.note(string(kind), id, "", mayBeOlder)
		}
		m.remove(key)
	})
	for _, other := range slices.SortedFunc(slices.Values(with.Others), func(a, b *View) int { return cmp.Compare(b.Index(), a.Index()) }) {
		m.fillFrom(other)
	}
	for _, c := range partsOf(with.Committed...) {
		m.redo(c)
	}
	for _, entry := range with.Commands {
		m.fillFromEntry(entry)
	}
	m.adoptBlobs()
	m.removeDeleted()
	m.patchTagVersion()
	m.publish()
	if view, err := s.View(); m.found(err) {
		m.recordKey = view.RecordKeyBlobs()
		view.Close()
	}
	for _, c := range m.unfitting {
		m.approximate(c)
	}
	m.checkTags()
	orphans := m.countBlobs()
	m.noteLosses(orphans)
	for n, h := range orphans {
		m.remove(m.blobKey(n))
		m.cluster.KeyCounts[h.Class-1]--
	}
	m.removeUnusableRecords()
	m.settleRegistrations()
	m.removeUnusableAccess()
	m.countDataKeys(m.indexKeys())
	m.indexRecords()
	m.rebuildIndexes()
	return m.findings, m.err
}

// filler does the work of MendSalvaged.
type filler struct {
	*mender
	with       Mending
	retirement Retirement
	recordKey  [][]byte

	records map[ID]*VaultRecord // what the index of the damaged state knew
	orphans map[ID]uint64       // the numbers of the blobs that no record has, by material
	hasBlob map[ID]bool         // the keys of those blobs
	copied  map[string]bool     // the keys of the records that are from elsewhere

	// These are about the committed commands so far.
	revisions map[ID]uint64 // of keys
	updates   map[ID]uint64 // likewise after the last UpdateKey, even if the state had its change
	deleted   map[ID]bool   // vault records
	unfitting []Command     // see approximate

	lastUpdate UpdateInstance // the first of those commands with the highest revision
}

func newFiller(of *mender) *filler {
	m := &filler{
		mender: of, retirement: of.store.control.retirement, records: of.indexedRecords(), orphans: map[ID]uint64{},
		hasBlob: map[ID]bool{}, copied: map[string]bool{}, revisions: map[ID]uint64{}, deleted: map[ID]bool{},
		updates: map[ID]uint64{},
	}
	m.keys = m.indexedKeys()
	for n, h := range m.countBlobs() {
		m.orphans[h.Material], m.hasBlob[h.Key] = n, true
	}
	m.patchTagVersion()
	return m
}

// publish shows the changes to the store and its readers.
func (m *mender) publish() {
	m.put(keyCluster, &m.cluster)
	s := m.store
	if control, err := s.loadControl(m.db); m.found(err) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.control, s.records, s.keyIDs = control, newRecordCache(), newKeyIDFilter()
		s.publishLocked()
	}
}

// patchTagVersion finds the current version of the record key, also if the Retirement is lost.
func (m *filler) patchTagVersion() {
	r := &m.retirement
	if k := (Key{}); m.get(dbKey(prefixKey, recordKeyID[:]), &k) && k.CurrentVersion().Number > r.TagVersion() {
		if !m.hasHoleIn(prefixRetirement) { // only the log has the new version, so Retag has not begun
			r.OldTags, r.Retagged = r.OldestTagVersion(), RecordRef{}
		}
		r.RecordKey = k.CurrentVersion().Number
		m.put(keyRetirement, r)
	}
}

const fromOtherBackup = "it is as another state has it, so repeat later changes"

// fillFrom copies records with their tags, which their readers check. It copies no API key and no
// sign-in rule, since nothing shows whether they were deleted.
func (m *filler) fillFrom(other *View) {
	from := other.snap.get()
	eachRecord(m.mender, from, prefixRevocation, func(key []byte, r *Revocation) {
		if !m.has(key) {
			m.put(key, r)
			m.note("revocation", ID{}, r.Owner, "")
		}
	})
	if other.Retirement().TagVersion() != m.retirement.TagVersion() {
		m.noteLoss("records of another backup", ID{}, "", "a rotation after a break-in has replaced the key that authenticates them")
		return
	}
	if other.Index() > m.store.applied { // its records may need that level
		m.cluster.FeatureLevel = max(m.cluster.FeatureLevel, other.control.cluster.FeatureLevel)
	}
	_, diverges, err := compareRequests(m.db, from, min(other.Index(), m.store.applied))
	isOlder := m.found(err) && !diverges && other.Index() <= max(m.store.applied, m.with.Reach)
	if m.hasHoleIn(prefixInstance) {
		m.putSettings(other.control.settings, fromOtherBackup)
	}
	eachRecord(m.mender, from, prefixVaultRecord, func(key []byte, r *VaultRecord) {
		var own VaultRecord
		switch exists := m.get(key, &own); {
		case exists && (!isOlder || own.Revision >= r.Revision || !m.damage.Touches(key...)):
		case exists || m.records[r.ID] != nil:
			m.putRecord(r, fromOtherBackup)
		case isOlder && r.Kind.isRescued() && m.damage.Touches(key...) && m.damage.Touches(r.nameKey()...):
			m.putRecord(r, fromOtherBackup)
			m.records[r.ID] = r
			m.warn(r.Kind.row().name, r.ID, r.nameForPeople(), "it may have been deleted, and is BACK")
		}
	})
	eachRecord(m.mender, from, prefixKey, func(key []byte, theirs *Key) { m.fillKey(other, key, theirs, isOlder) })
	m.scan(from, dbKey(prefixDataKey), func(key, value []byte) {
		if m.damage.Touches(key...) && !m.has(key) {
			m.set(key, value) // countDataKeys removes those of purged keys
		}
	})
}

func (m *filler) putCopy(key []byte, record any) {
	m.put(key, record)
	m.copied[string(key)] = true
}

func (m *filler) putSettings(settings *InstanceSettings, reason string) {
	var own InstanceSettings
	if m.get(keyInstance, &own); settings.Revision > own.Revision {
		m.putCopy(keyInstance, settings)
		m.note("record of the instance's policies", ID{}, "", reason)
	}
}

func (m *filler) putRecord(r *VaultRecord, reason string) {
	row := r.Kind.row()
	if row.rescue == noRescue {
		return
	}
	m.putCopy(dbKey(prefixVaultRecord, r.ID[:]), r)
	m.note(row.name, r.ID, r.nameForPeople(), reason)
	if r.Kind.hasMaterial() && row.isDestroyed == nil && reason != fromLog { // isWithdrawn cannot tell
		m.warn(row.name, r.ID, r.nameForPeople(), "if it was deactivated or destroyed after this copy of its record, it is BACK")
	}
}

// hasTrace reports whether the damaged state shows that it had a key.
func (m *filler) hasTrace(id ID) bool {
	_, isIndexed := m.keys[id]
	return isIndexed || m.hasBlob[id] || m.records[id] != nil || id == recordKeyID
}

func (m *filler) fillKey(other *View, key []byte, theirs *Key, isOlder bool) {
	var k Key
	switch exists := m.get(key, &k); {
	case k.Purged:
		return
	case theirs.Purged:
		if !exists && (isOlder || !m.hasTrace(theirs.ID)) {
			m.put(key, Key{ID: theirs.ID, Purged: true})
		}
		return
	case !exists && !m.hasTrace(theirs.ID):
		if theirs.Class != ClassKMS || !isOlder || other.Index() > m.store.applied || !m.damage.Touches(key...) {
			return // it is for redo or TakeKey
		}
		m.warn("key", theirs.ID, theirs.Metadata.Name, "it was probably purged, and is BACK: the rescue has no trace of it")
		fallthrough
	case !exists || isOlder && theirs.Revision > k.Revision && theirs.hasVersion(k.CurrentVersion()) && m.damage.Touches(key...):
		m.putKey(*theirs, fromOtherBackup)
		m.needsIndex(theirs)
	case !slices.ContainsFunc(k.Versions, m.isLost):
		return
	}
	if blobs, err := other.blobsOf(theirs); m.found(err) {
		m.fillBlobs(theirs.ID, blobs)
	}
}

// putKey stores a record from elsewhere, and joins it with the blobs of the state. So a backup of
// an earlier master key can supply the record for an intact blob.
func (m *filler) putKey(k Key, reason string) {
	if k.ID == tokenKeyID { // an older token key could accept revoked tokens
		return
	}
	key, own := dbKey(prefixKey, k.ID[:]), Key{}
	m.get(key, &own)
	for _, v := range own.Versions {
		m.orphans[v.MaterialID] = v.BlobNumber
	}
	k.Versions, k.Trimmed = slices.Clone(k.Versions), nil
	if k.Class != ClassKMS && m.hasBlob[k.ID] { // the other versions were replaced since
		k.Versions = slices.DeleteFunc(k.Versions, func(v KeyVersion) bool {
			return m.orphans[v.MaterialID] == 0 && !m.damage.Touches(m.blobKey(v.BlobNumber)...)
		})
	}
	for i, v := range k.Versions {
		if k.Versions[i].BlobNumber = m.orphans[v.MaterialID]; k.Versions[i].BlobNumber == 0 {
			k.Versions[i].BlobNumber = m.reserveBlob(v.BlobNumber)
		}
		delete(m.orphans, v.MaterialID)
	}
	m.putCopy(key, &k)
	m.note("key", k.ID, k.Metadata.Name, reason)
}

// reserveBlob returns a quarantined number. It prefers the former one, which shows a blob's age.
func (m *filler) reserveBlob(n uint64) uint64 {
	if n == 0 || m.has(m.blobKey(n)) || m.has(dbKey(prefixQuarantine, u64(n))) {
		n = m.cluster.NextBlob
	}
	m.cluster.NextBlob = max(m.cluster.NextBlob, n+1)
	m.set(dbKey(prefixQuarantine, u64(n)), nil)
	return n
}

func (m *filler) isLost(v KeyVersion) bool {
	blob, isQuarantined := m.value(dbKey(prefixQuarantine, u64(v.BlobNumber)))
	return isQuarantined && len(blob) == 0
}

// currentBlob returns the blob under the master key of the state, or nil.
func (m *filler) currentBlob(blobs []PatternBlob) []byte {
	if at := slices.IndexFunc(blobs, func(b PatternBlob) bool { return b.Pattern == m.cluster.Pattern }); at >= 0 {
		return blobs[at].Blob
	}
	return nil
}

// fillBlobs replaces the lost blobs of a key.
func (m *filler) fillBlobs(id ID, byMaterial map[ID][]PatternBlob) {
	var k Key
	m.get(dbKey(prefixKey, id[:]), &k)
	for _, v := range k.Versions {
		if blob := m.currentBlob(byMaterial[v.MaterialID]); blob != nil && !k.Purged && m.isLost(v) {
			m.set(m.blobKey(v.BlobNumber), blob)
			m.remove(dbKey(prefixQuarantine, u64(v.BlobNumber)))
			m.note("version", id, k.Metadata.Name, "")
		}
	}
}

// adoptBlobs builds the lost records of the record key, and of the keys of vault records, from
// their blobs. Unlike those of KMS keys, they have no policies and need no tag.
func (m *filler) adoptBlobs() {
	for _, n := range slices.Sorted(maps.Values(m.orphans)) {
		blob, _ := m.value(m.blobKey(n))
		h, k := m.header(blob), Key{}
		key := dbKey(prefixKey, h.Key[:])
		if Class(h.Class) == ClassKMS || h.Key != recordKeyID && !m.has(dbKey(prefixVaultRecord, h.Key[:])) {
			continue
		}
		if !m.get(key, &k) {
			if k = (Key{ID: h.Key, Class: Class(h.Class), State: KeyActive, Revision: 1}); k.ID == recordKeyID {
				m.noteLoss("API keys from before the first master key", ID{}, "", "their tags are lost: see `tumbler tke apikey-add`")
			}
		}
		if !k.Purged && h.Version > k.CurrentVersion().Number {
			k.Versions = append(k.Versions, KeyVersion{Number: h.Version, ID: h.Material, BlobNumber: n, MaterialID: h.Material})
			m.put(key, &k)
		}
	}
}

// checkTags names the records that no reader will accept. After a break-in, those from elsewhere
// may have tags of the stolen record key. So may all, if the progress of Retag is lost.
func (m *filler) checkTags() {
	for _, prefix := range taggedPrefixes {
		mayBeOld := m.retirement.TagVersion() > 1 && m.hasHoleIn(prefixRetirement, prefix)
		m.scan(m.db, dbKey(prefix), func(key, value []byte) {
			if !mayBeOld && !m.copied[string(key)] {
				return
			}
			s, err := decodeTagged(key, value)
			if !m.found(err) || s.tag == nil {
				return
			}
			data := s.record.AuthenticatedData()
			if _, err := m.with.Retag(m.recordKey, data, *s.tag, data); !errors.Is(err, salvage.ErrWrongTag) {
				return
			}
			if prefix == prefixInstance { // every call needs it
				m.remove(key)
				m.warn("policies, key rings and mounts of the instance", ID{}, "", "they are REMOVED, since their tag is not valid: set them again")
				return
			}
			if r, ok := s.record.(*VaultRecord); ok && r.Kind.row().isSetting { // every call of its team needs it
				m.remove(key)
				m.warn(r.Kind.row().name, r.ID, r.Name, "it is REMOVED, since its tag is not valid: create it again")
				return
			}
			if r, ok := s.record.(*VaultRecord); ok && r.Kind.Traits().IsCounted { // its key then misses it
				m.remove(key)
			}
			kind := cmp.Or(map[byte]string{prefixKey: "key", prefixAPIKey: "API key", prefixSignIn: "sign-in rule or issuer"}[prefix], "record")
			m.noteLoss(kind, idAtEnd(key), "", "nobody can use it, since its tag is not valid")
		})
	}
}

// disableOlderCopy disables an active key of which the index or the log says otherwise.
func (m *filler) disableOlderCopy(k *Key) {
	if indexed, isIndexed := m.keys[k.ID]; !isIndexed || k.State != KeyActive || indexed.state == KeyActive {
		return
	}
	if err := m.changeKey(k, func(k *Key) { k.State, k.DisabledAt = KeySuspended, k.Updated.At }); err != nil {
		m.warn("key", k.ID, k.Metadata.Name, "it is ACTIVE again, so disable or delete it: "+err.Error())
		return
	}
	m.put(dbKey(prefixKey, k.ID[:]), k)
	m.warn("key", k.ID, k.Metadata.Name, "it is disabled, since a lost change may have disabled or deleted it")
}

// changeKey changes a record and its tag, or neither. It does not store the record.
func (m *filler) changeKey(k *Key, change func(*Key)) (err error) {
	after := *k
	change(&after)
	after.Revision++
	if after.Tag, err = m.with.Retag(m.recordKey, k.AuthenticatedData(), k.Tag, after.AuthenticatedData()); err == nil {
		*k = after
	}
	return err
}

// isWithdrawn reports whether the index shows that a record was destroyed since this copy of it,
// or was removed from this parent.
func (m *filler) isWithdrawn(r *VaultRecord) bool {
	now := m.records[r.ID]
	return now != nil && (now.Vault != r.Vault || r.Kind.row().isDestroyed != nil && !r.IsDestroyed() && now.Name != r.Name)
}

// claimName gives a record its name, and reports false if another record has it.
func (m *filler) claimName(r *VaultRecord) bool {
	value, _ := m.value(r.nameKey())
	if id, holder := idAtEnd(value), (VaultRecord{}); id != r.ID {
		if m.get(dbKey(prefixVaultRecord, id[:]), &holder) && slices.Equal(holder.nameKey(), r.nameKey()) {
			return false
		}
		m.set(r.nameKey(), r.nameValue())
	}
	return true
}

// removeUnusableRecords removes the vault records that need something which is lost.
func (m *filler) removeUnusableRecords() {
	t := &tx{from: m.db, control: m.store.control}
	for count := -1; count != len(m.findings); {
		count = len(m.findings)
		eachRecord(m.mender, m.db, prefixVaultRecord, func(key []byte, r *VaultRecord) {
			if m.isWithdrawn(r) {
				m.remove(key)
				m.noteLoss(r.Kind.row().name, r.ID, r.nameForPeople(), "it was destroyed or removed after the only copy of its record")
				return
			}
			err := t.checkKeyVersion(r)
			if err == nil && r.Kind.needsKey() {
				_, err = t.key(r.ID, 0)
			}
			if slices.ContainsFunc(r.needs(), func(id ID) bool { return !m.has(dbKey(prefixVaultRecord, id[:])) }) {
				err = ErrRecordChanged
			}
			if err == nil && !m.claimName(r) {
				err = ErrNameTaken
			}
			if _, isRejected := errors.AsType[*CommandError](err); !isRejected {
				m.found(err)
				return
			}
			m.remove(key)
			m.noteLoss(r.Kind.row().name, r.ID, r.nameForPeople(), "it needs a record, a key or a name that is gone")
		})
	}
}

// removeUnusableAccess removes what refers to lost API keys and issuers.
func (m *filler) removeUnusableAccess() {
	lacksAPIKey := func(id ID) bool { return !m.has(dbKey(prefixAPIKey, id[:])) }
	lacksIssuer := func(name string) bool { return !m.has(signInKey(signInID(issuerMark, name))) }
	if l := (Lockout{}); m.get(keyLockout, &l) { // nobody could delete them, so the lockout would never end
		if l.Marked > 0 { // the next command marks them again
			marked, err := markedAPIKeys(m.db)
			m.found(err)
			m.clear(prefixLockout)
			l.APIKeys, l.Marked = append(marked, l.APIKeys...), 0
		}
		l.APIKeys, l.Issuers = slices.DeleteFunc(l.APIKeys, lacksAPIKey), slices.DeleteFunc(l.Issuers, lacksIssuer)
		m.put(keyLockout, l)
	}
	eachRecord(m.mender, m.db, prefixSignIn, func(key []byte, r *SignInRecord) {
		if r.Rule != nil && (lacksAPIKey(r.Rule.APIKey) || lacksIssuer(r.Rule.Issuer)) {
			m.remove(key)
			m.noteLoss("sign-in rule", ID{}, r.Name, "its API key or its issuer is gone")
		}
	})
}

// indexKeys builds the aliases, indexes and counts of keys again. It returns the keys with bridges.
func (m *filler) indexKeys() map[ID]*Key {
	bridged := map[ID]*Key{}
	for id := range m.keys { // API keys may have roles for a lost key, so nobody else may get its id
		if key := dbKey(prefixKey, id[:]); !m.has(key) {
			m.put(key, Key{ID: id, Purged: true})
		}
	}
	m.scan(m.db, dbKey(prefixAlias), func(key, id []byte) {
		if k := (Key{}); !m.get(dbKey(prefixKey, id), &k) || k.Purged || !slices.Contains(k.Metadata.Aliases, string(key[1:])) {
			m.remove(key)
		}
	})
	m.clear(prefixIndex, prefixSchedule, prefixRegistered, prefixTrimmed)
	m.cluster.KeyStates = KeyStates{}
	eachRecord(m.mender, m.db, prefixKey, func(_ []byte, k *Key) {
		if k.HasBridge() {
			bridged[k.ID] = k
		}
		if k.Class != ClassKMS || k.Purged {
			return
		}
		m.disableOlderCopy(k)
		for _, alias := range k.Metadata.Aliases {
			key, holder := dbKey(prefixAlias, []byte(alias)), Key{}
			id, isTaken := m.value(key)
			if isTaken && idAtEnd(id) == k.ID {
				continue
			}
			if !isTaken || m.get(dbKey(prefixKey, id), &holder) && holder.State == KeyDestroyed && k.State != KeyDestroyed {
				m.set(key, k.ID[:])
			} else if k.State != KeyDestroyed {
				// If that fails, the alias still leads to the other key.
				_ = m.changeKey(k, func(k *Key) { k.Metadata.Aliases = without(k.Metadata.Aliases, alias) })
				m.put(dbKey(prefixKey, k.ID[:]), k)
				m.note("key", k.ID, k.Metadata.Name, "another key has its alias "+alias+", so use its id")
			}
		}
		for _, e := range indexEntries(k) {
			m.set(e.key, e.value)
		}
		m.cluster.KeyStates[k.State]++
	})
	return bridged
}

// indexRecords builds the indexes and counts of vault records again.
func (m *filler) indexRecords() {
	m.clear(prefixRecordName, prefixRecordUser, prefixRecordDue, prefixRecordTerm, prefixRootKeyUser, prefixObjectCount, prefixKeyRing)
	objects := countsByAdapter{}
	eachRecord(m.mender, m.db, prefixVaultRecord, func(_ []byte, r *VaultRecord) {
		for _, key := range r.indexKeys() {
			m.set(key, r.ID[:])
		}
		m.set(r.nameKey(), r.nameValue())
		objects.add(r)
	})
	m.countKeyRings()
	for adapter, counts := range objects {
		m.put(dbKey(prefixObjectCount, adapter[:]), counts)
	}
}

// countDataKeys counts the remembered data keys again, and removes those whose version is gone.
func (m *filler) countDataKeys(keys map[ID]*Key) {
	uses := map[ID]*BridgeUse{}
	for id := range keys {
		uses[id] = &BridgeUse{Key: id}
		m.get(bridgeUseKey(id), uses[id])
		uses[id].Versions = nil
	}
	m.clear(prefixBridgeUse)
	m.cluster.DataKeys = 0
	eachRecord(m.mender, m.db, prefixDataKey, func(key []byte, d *DataKey) {
		versions := cmp.Or(keys[d.Key], &Key{}).Versions
		if at := slices.IndexFunc(versions, func(v KeyVersion) bool { return v.ID == d.Version }); at >= 0 {
			uses[d.Key].move(0, versions[at].Number)
			m.cluster.DataKeys++
		} else {
			m.remove(key)
		}
	})
	for id, use := range uses {
		m.put(bridgeUseKey(id), use)
	}
}
