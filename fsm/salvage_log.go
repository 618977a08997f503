package fsm

import (
	"cmp"
	"errors"
	"reflect"
	"slices"

	"github.com/hashicorp/raft"

	"tumbler/cryptounit/order"
)

// Replay takes the committed entries of the log in order, also those that the store had applied. It
// applies a new one if it can. It returns the commands of the entry whose effect the state may lack
// because of a hole, for Mending.Committed.
func (r *Salvaged) Replay(entry *raft.Log) (left []GroupedCommand, err error) {
	command, request, err := Decode(entry.Data)
	if err != nil {
		return nil, err
	}
	parts, isOld := partsOf(command), entry.Index <= r.applied
	if r.CanApply && !isOld {
		r.apply(entry, parts)
	}
	verdicts := r.verdicts(request, len(parts))
	for i, c := range parts {
		caller, _ := callerOf(c)
		var isLeft bool
		switch {
		case r.deleted[caller] && (verdicts == nil || verdicts[i] != nil):
			continue
		case verdicts == nil:
			isLeft = !isOld || r.MayLack(c)
		case verdicts[i] == nil:
			isLeft = isOld && r.MayLack(c)
		case isOld || !r.mayBlameHole(c, verdicts[i]):
			continue
		default:
			isLeft, r.mayDiffer = true, true
			for _, key := range subjectsOf(c) {
				r.damage.Doubtful[string(key)] = true
			}
		}
		switch c := c.(type) {
		case *DeleteAPIKey:
			r.deleted[c.ID] = !isOld || !r.has(dbKey(prefixAPIKey, c.ID[:]))
		case *ChangeVaults:
			isLeft = isLeft || r.overridesOthers(c)
		case *UpdateKey:
			isLeft = isLeft || r.overridesOthers(c.Registered.asRecords())
		case *PutBatch:
			isLeft = false
		}
		if isLeft {
			left = append(left, GroupedCommand{c})
		}
	}
	return left, r.err
}

// overridesOthers reports whether a change that the state has must also undo what a restore takes
// from elsewhere. A deletion leaves no trace, and some deleted records can return with their id.
func (r *Salvaged) overridesOthers(c *ChangeVaults) bool {
	if len(c.Delete) > 0 {
		return !r.has(dbKey(prefixVaultRecord, c.Delete[0].ID[:]))
	}
	return len(c.Put) > 0 && c.Put[0].Kind.row().idCanReturn && r.has(dbKey(prefixVaultRecord, c.Put[0].ID[:]))
}

func partsOf(commands ...Command) (parts []Command) {
	for _, command := range commands {
		if group, ok := command.(*Group); ok {
			for _, c := range group.Commands {
				parts = append(parts, c.Command)
			}
		} else {
			parts = append(parts, command)
		}
	}
	return parts
}

// fieldOf returns a field that many commands have, or the zero value.
func fieldOf[T any](c Command, name string) (value T) {
	if field := reflect.ValueOf(c).Elem().FieldByName(name); field.IsValid() {
		value, _ = field.Interface().(T)
	}
	return value
}

// callerOf returns the id of the API key that has caused a command, if there is one.
func callerOf(c Command) (ID, bool) {
	id, err := order.ParseID(fieldOf[string](c, "By"))
	return id, err == nil
}

// apply applies an entry. Meanwhile, empty records replace the lost API keys of its callers.
func (r *Salvaged) apply(entry *raft.Log, parts []Command) {
	for _, c := range parts {
		id, ok := callerOf(c)
		if key := dbKey(prefixAPIKey, id[:]); ok && !r.deleted[id] && !r.has(key) && (r.mayDiffer || r.isUncertain(key)) {
			r.put(key, APIKeyRecord{ID: id})
			defer r.remove(key)
		}
	}
	if err, failed := r.store.Apply(entry).(error); failed {
		r.err = err
	}
}

// verdicts returns the rejection or nil for each command of a request, or nil if they are unknown.
func (m *mender) verdicts(request RequestID, count int) []error {
	var record resultRecord
	if !m.get(dbKey(prefixResult, u64(m.store.results.byID[request])), &record) {
		return nil
	}
	result, rejection := DecodeResult(record.Answer)
	if len(result.GroupResults) > count { // another rescue has kept only a part of the group
		return nil
	}
	verdicts := slices.Repeat([]error{rejection}, count)
	for i, part := range result.GroupResults {
		verdicts[i] = part.Err()
	}
	return verdicts
}

// mayBlameHole reports whether the cluster may have accepted a command that this state rejects.
func (r *Salvaged) mayBlameHole(c Command, rejection error) bool {
	isAny := func(all ...error) bool {
		return slices.ContainsFunc(all, func(err error) bool { return errors.Is(rejection, err) })
	}
	switch {
	case isAny(ErrKeyExists):
		return false
	case isAny(ErrCallerDeleted):
		_, isChecked := callerOf(c)
		return !isChecked
	case isAny(ErrKeyNotFound, ErrKeyState, ErrRevisionConflict, ErrRecordChanged):
		return r.MayLack(c)
	}
	return r.mayDiffer || r.MayLack(c)
}

// MayLack reports whether a hole may have had a record or a blob that a command needs or writes.
func (r *Salvaged) MayLack(command Command) bool {
	return slices.ContainsFunc(partsOf(command), func(c Command) bool { return slices.ContainsFunc(subjectsOf(c), r.isUncertain) })
}

func (r *Salvaged) isUncertain(key []byte) bool {
	if r.damage.Doubtful[string(key)] || r.damage.Touches(key...) && !r.has(key) {
		return true
	}
	var k Key
	return key[0] == prefixKey && r.damage.Touches(prefixBlob) && r.get(key, &k) &&
		slices.ContainsFunc(k.Versions, func(v KeyVersion) bool {
			next := blobKey(r.cluster.Epochs.Next, v.BlobNumber)
			return !r.has(r.blobKey(v.BlobNumber)) || r.damage.Touches(next...) && !r.has(next)
		})
}

// subjectsOf returns the keys of the records on which the result of a command depends most.
func subjectsOf(command Command) (keys [][]byte) {
	add := func(prefix byte, ids ...ID) {
		for _, id := range ids {
			if !id.IsZero() {
				keys = append(keys, dbKey(prefix, id[:]))
			}
		}
	}
	add(prefixKey, fieldOf[ID](command, "Key"))
	for _, f := range materialIn(command) {
		if add(prefixKey, f.ID); f.dataKey != nil {
			keys = append(keys, dataKeyName(f.ID, f.dataKey.Hash))
		}
	}
	switch c := command.(type) {
	case *AddKeyVersion:
		if c.Number != 0 {
			keys = append(keys, dbKey(prefixLoss))
		}
	case *ChangeVaults:
		for _, r := range c.Put {
			add(prefixVaultRecord, append([]ID{r.ID}, r.needs()...)...)
			if add(prefixKey, r.RootKey, r.Vault); r.Kind.needsRecordKey() {
				add(prefixKey, recordKeyID)
			}
		}
		for _, r := range slices.Concat(c.Delete, c.Expect) {
			add(prefixVaultRecord, r.ID)
		}
	case *UpdateKey:
		keys = append(keys, subjectsOf(c.Registered.asRecords())...)
	case *TakeKey:
		keys = append(append(keys, dbKey(prefixLastTaken)), subjectsOf(c.asPut())...)
	case *UpdateInstance:
		add(prefixKey, c.changedKeys()...)
		keys = append(append(keys, keyInstance), subjectsOf(c.asRecordChange())...)
	case *DeleteAPIKey:
		add(prefixAPIKey, c.ID)
	case *RevokeCertificate:
		if _, r, err := c.Decode(); err == nil {
			keys = append(keys, dbKey(prefixRevocation, r.Key[:]))
		}
	}
	return keys
}

// materialIn is like KeysIn, but includes Tumbler's own keys.
func materialIn(command Command) (found []FoundKey) {
	switch c := command.(type) {
	case *CreateKey:
		if c != nil {
			found = append(found, c.found())
		}
		return found
	case *UpdateKey:
		return c.Registered.asRecords().foundKeys()
	case *UpdateInstance:
		return append(materialIn(c.TokenKey), materialIn(c.WrappingKey)...)
	case *ReplaceOwnKey:
		return []FoundKey{{ID: c.Key, blobs: c.Material.byID()}}
	}
	return KeysIn(command)
}

const fromLog = "it is as the log has it, so check it: the cluster may have rejected that command"

// fillFromEntry takes what fits from an entry. Entries come in any order. Only a command that the
// state has accepted replaces a vault record: another one could lack versions that clients use.
func (m *filler) fillFromEntry(entry *raft.Log) {
	command, request, err := Decode(entry.Data)
	if err != nil {
		return
	}
	parts := partsOf(command)
	verdicts := m.verdicts(request, len(parts))
	for i, c := range parts {
		if verdicts == nil || verdicts[i] == nil {
			m.fillFromCommand(c, verdicts != nil)
		}
	}
}

// fillFromCommand takes from any command what the state has had for sure.
func (m *filler) fillFromCommand(c Command, isAccepted bool) {
	for _, f := range materialIn(c) {
		if r, own := f.record, (VaultRecord{}); r != nil && m.records[r.ID] != nil &&
			(!m.get(dbKey(prefixVaultRecord, r.ID[:]), &own) || isAccepted && own.Revision < r.Revision) {
			m.putRecord(r, mayBeOlder)
		}
		if f.key != nil && m.hasTrace(f.ID) && !m.has(dbKey(prefixKey, f.ID[:])) {
			m.putKey(*f.key, fromLog)
			m.needsIndex(f.key)
		}
		if f.version != nil && m.orphans[f.version.MaterialID] != 0 {
			m.unfitting = append(m.unfitting, c)
		}
		m.fillBlobs(f.ID, f.blobs)
	}
}

// redo writes the records of a committed command, unless the state has these or later revisions.
// They keep the tags of the command.
func (m *filler) redo(command Command) {
	switch c := command.(type) {
	case *UpdateKey:
		m.redoUpdate(c)
	case *AddKeyVersion, *DeleteKey, *PurgeKey, *RestoreKey, *TrimKey:
		m.redoKey(c.(KeyCommand))
	case *ChangeVaults:
		m.redoRecords(c)
	case *TakeKey:
		m.redoTake(c)
	case *UpdateInstance:
		m.putSettings(&c.Settings, fromLog)
		m.redoSettingsRecord(c)
		for _, move := range c.MovedKeys {
			m.redoKey(&move)
		}
	case *ReplaceOwnKey:
		var k Key
		m.get(dbKey(prefixKey, c.Key[:]), &k)
		if blob := m.currentBlob(c.Material.Blobs); blob != nil && m.orphans[c.Material.ID] == 0 && k.CurrentVersion().Number < c.Version {
			m.set(m.blobKey(m.cluster.NextBlob), blob) // for adoptBlobs
			m.orphans[c.Material.ID] = m.cluster.NextBlob
			m.cluster.NextBlob++
		}
	case *RaiseFeatureLevel:
		m.cluster.FeatureLevel = max(m.cluster.FeatureLevel, min(c.Level, FeatureLevel))
	default:
		m.redoAccess(c)
	}
	for _, f := range materialIn(command) {
		if k := (Key{}); f.key != nil && !m.get(dbKey(prefixKey, f.ID[:]), &k) {
			m.putKey(*f.key, fromLog)
		} else if f.key != nil && k.Class == ClassKMS && !k.Purged && !k.hasMaterial(f.key.CurrentVersion().MaterialID) {
			m.noteLoss("version", f.ID, f.Name, "the log creates the key with material that it does not have")
		}
		if f.dataKey != nil {
			m.put(dataKeyName(f.ID, f.dataKey.Hash), f.dataKey)
		}
		m.fillBlobs(f.ID, f.blobs)
	}
}

// asPut returns a command that writes the same vault record, if there is one.
func (c *TakeKey) asPut() *ChangeVaults {
	if c.Find.Record == nil || !c.Find.IsValid() {
		return &ChangeVaults{}
	}
	return &ChangeVaults{Put: []VaultRecord{*c.Find.Record}}
}

// redoTake writes a taken vault record or version. Its caller adds keys and blobs.
func (m *filler) redoTake(c *TakeKey) {
	id, version, k := c.Find.ID, c.Find.Version, Key{}
	if version == nil {
		delete(m.deleted, id) // an intake can bring back what the log has deleted before
		m.redoRecords(c.asPut())
		return
	}
	switch hasKey := m.get(dbKey(prefixKey, id[:]), &k); {
	case k.Purged || k.hasVersion(*version):
	case !hasKey || k.Revision != c.ExpectedRevision || k.versionIndex(version.Number) >= 0 ||
		max(1, c.RecordKey) < m.retirement.OldestTagVersion():
		m.noteLoss("version", id, k.Metadata.Name, "it was taken from a backup, so take it again")
	default:
		k = k.WithVersion(*version)
		k.Tag, m.revisions[id] = c.Tag, k.Revision
		m.putKey(k, fromLog)
	}
}

func (k *Key) hasMaterial(id ID) bool {
	return slices.ContainsFunc(k.Versions, func(v KeyVersion) bool { return v.MaterialID == id })
}

// redoAccess repeats a command that takes access away, and names one that gives or changes it.
func (m *filler) redoAccess(command Command) {
	const repeat = "the state may lack a committed change, so check it"
	switch c := command.(type) {
	case *DeleteAPIKey:
		m.remove(dbKey(prefixAPIKey, c.ID[:]))
	case *DeleteSignIn:
		if r := (SignInRecord{}); m.get(signInKey(c.ID), &r) && r.Serial == c.Serial {
			rules, err := (&tx{from: m.db}).rulesWhere(func(rule *SignInRule) bool { return rule.Issuer == r.Name })
			if m.found(err) && r.Issuer != nil && len(rules) > 0 {
				m.warn("issuer", ID{}, r.Name, "the log deletes it, but it STAYS, since sign-in rules name it")
				return
			}
			m.remove(signInKey(c.ID))
		}
	case *RevokeCertificate:
		if _, r, err := c.Decode(); err == nil {
			m.put(dbKey(prefixRevocation, r.Key[:]), Revocation{r.Key, r.Owner, r.Authority, Change{At: c.At, By: c.By}})
		}
	case *RevokeBearerTokens:
		m.revokeTokens()
	case *NoteBearerToken:
		if c.Token.Revoked {
			m.revokeTokens()
		}
	case *CreateAPIKey:
		if !m.has(dbKey(prefixAPIKey, c.APIKey.ID[:])) {
			m.noteLoss("API key", c.APIKey.ID, c.APIKey.Name, "create it again, unless it was deleted")
		}
	case *PutSignIn:
		m.warn("sign-in rule or issuer", ID{}, c.Record.Name, repeat)
	case *SetBridge:
		m.warn("bridge", c.Instance, "", repeat)
	case *SubmitOrder:
		if o, digest, err := decodeOrder(c.Order); err == nil && !m.has(dbKey(prefixOrder, digest[:])) {
			m.warn("order", ID{}, o.Kind.String(), repeat)
		}
	}
}

// redoKey applies a change to the revision for which it was made. It repeats no deletion, since it
// cannot check who needs the key.
func (m *filler) redoKey(c KeyCommand) {
	var k Key
	id, revision := fieldOf[ID](c, "Key"), fieldOf[uint64](c, "ExpectedRevision")
	m.get(dbKey(prefixKey, id[:]), &k)
	if revision != 0 && m.revisions[id] > revision { // it has lost a race, unless the cluster rejected the other command
		if add, ok := c.(*AddKeyVersion); !ok {
			m.unfitting = append(m.unfitting, c)
		} else if !k.hasMaterial(add.Material.ID) {
			m.noteLoss("version", id, k.Metadata.Name, "another change came first, so the cluster has probably rejected it")
		}
		return
	}
	if k.Purged || revision != 0 && k.Revision > revision {
		return // the state has the change, or another one has won
	}
	m.revisions[id] = revision + 1
	switch c.(type) {
	case *UpdateKey, *AddKeyVersion, *RestoreKey:
		hasValidTag := max(1, fieldOf[uint32](c, "RecordKey")) >= m.retirement.OldestTagVersion()
		if after, err := c.ApplyTo(k); err == nil && revision != 0 && k.Revision == revision && hasValidTag {
			after.Tag = fieldOf[AuthTag](c, "Tag")
			m.putKey(after, fromLog)
			m.fillBlobs(id, fieldOf[Material](c, "Material").byID())
			return
		}
	}
	m.unfitting = append(m.unfitting, c)
}

// approximate handles a change that redoKey could not apply. The key gets a new version, or is
// disabled.
func (m *filler) approximate(command Command) {
	var k Key
	if id := fieldOf[ID](command, "Key"); !m.get(dbKey(prefixKey, id[:]), &k) || k.Purged {
		return
	}
	switch c := command.(type) {
	case *AddKeyVersion:
		if c.Replaces == 0 {
			m.addVersion(&k, c)
			return
		}
	case *DeleteKey, *PurgeKey:
		m.keys[k.ID] = indexedKey{state: KeyDestroyed}
	case *UpdateKey:
		if c.State == KeySuspended {
			m.keys[k.ID] = indexedKey{state: KeySuspended}
		}
	}
	m.warn("key", k.ID, k.Metadata.Name, "it lacks a committed "+reflect.TypeOf(command).Elem().Name()+", so repeat that change")
}

func (m *filler) addVersion(k *Key, c *AddKeyVersion) {
	v, blob := *c.foundKeys()[0].version, m.currentBlob(c.Material.Blobs)
	if k.hasVersion(v) {
		return
	}
	if blob == nil {
		blob, _ = m.value(m.blobKey(m.orphans[v.MaterialID]))
	}
	number, err := m.with.Authenticate(blob, k.ID, v.MaterialID)
	if v.Number = number; number <= k.CurrentVersion().Number {
		err = cmp.Or(err, errors.New("the key has other material with that number"))
	}
	if err == nil {
		err = m.changeKey(k, func(k *Key) { k.Versions = append(slices.Clip(k.Versions), v) })
	}
	if err != nil {
		m.noteLoss("version", k.ID, k.Metadata.Name, err.Error())
		return
	}
	m.putKey(*k, fromLog)
	m.fillBlobs(k.ID, c.Material.byID())
}

func (m *filler) redoRecords(c *ChangeVaults) {
	revision := func(id ID) uint64 {
		var own VaultRecord
		m.get(dbKey(prefixVaultRecord, id[:]), &own)
		return own.Revision
	}
	if slices.ContainsFunc(c.Delete, func(r RecordRevision) bool { return revision(r.ID) > r.Revision }) {
		return // another change came first, so the cluster has rejected the whole command
	}
	for _, r := range c.Put {
		isAddedAgain := m.deleted[r.ID] && r.Kind.row().idCanReturn && r.Revision == 1
		if isAddedAgain || !m.deleted[r.ID] && revision(r.ID) < r.Revision {
			m.putRecord(&r, fromLog)
			if r.Kind.isRescued() || r.Kind.row().isSetting {
				m.claimName(&r) // of two commands with one name, the first has won
			}
			m.records[r.ID], m.deleted[r.ID] = &r, false
		}
	}
	for _, r := range c.Delete {
		m.deleted[r.ID] = true
	}
}

// removeDeleted removes the vault records that the log deletes, unless others need them.
func (m *filler) removeDeleted() {
	for isChanged := len(m.deleted) > 0; isChanged; {
		isChanged = false
		eachRecord(m.mender, m.db, prefixVaultRecord, func(_ []byte, r *VaultRecord) {
			for _, id := range r.needs() {
				if m.deleted[id] && !m.deleted[r.ID] && m.has(dbKey(prefixVaultRecord, id[:])) {
					m.deleted[id], isChanged = false, true
					m.warn("record", id, "", "the log deletes it, but it is BACK, since another record needs it")
				}
			}
		})
	}
	m.scan(m.db, dbKey(prefixRecordName), func(key, value []byte) {
		if m.deleted[idAtEnd(value)] {
			m.remove(key)
		}
	})
	for id, isDeleted := range m.deleted {
		if !isDeleted {
			continue
		}
		m.remove(dbKey(prefixVaultRecord, id[:]))
		if k := (Key{}); m.get(dbKey(prefixKey, id[:]), &k) && k.Class != ClassKMS && !k.Purged {
			k.State, k.Purged = KeyDestroyed, true
			m.put(dbKey(prefixKey, id[:]), &k)
		}
	}
}
