package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"
)

// From IndexLevel on, each new key ring and mount is a VaultRecord. These records are still parts
// of the settings: UpdateInstance changes them, so InstanceSettings.Revision grows with each
// change. InstanceSettings lists those of earlier levels. If a salvage has brought back old
// settings, a name can be in both places, and the record counts.

// KeyRingLimits limit the use of a key ring. 0 means no limit.
type KeyRingLimits struct {
	CallsPerSecond uint32 `cbor:"1,keyasint,omitzero"` // on each node. Package kms enforces it
	MaxKeys        uint32 `cbor:"2,keyasint,omitzero"` // that are not deleted
}

// KeyRingSettings is the body of a record of KindKeyRing. The record has the name of the key ring.
// The default key ring, and one of an earlier level, get their record with their first change.
type KeyRingSettings struct {
	Created      Change        `cbor:"1,keyasint,omitzero"`
	Limits       KeyRingLimits `cbor:"2,keyasint,omitzero"`
	WrappingKeys []ID          `cbor:"3,keyasint,omitempty"` // see InstanceSettings.WrappingKeys
}

// KeyRingSettings returns the body of a record of KindKeyRing, or the zero value.
func (r *VaultRecord) KeyRingSettings() KeyRingSettings {
	return bodyOf[KeyRingSettings](r, KindKeyRing)
}

// Mount returns the body of a record of KindMount, or the zero value. The path is its name.
func (r *VaultRecord) Mount() Mount { return bodyOf[Mount](r, KindMount) }

func bodyOf[T any](r *VaultRecord, kind RecordKind) (none T) {
	var body T
	if r.Kind != kind || decMode.Unmarshal(r.Body, &body) != nil {
		return none
	}
	return body
}

// The keys below prefixKeyRing go on with one of these bytes. The value of all but the counter is
// the id of a record.
const (
	ringCount        = 'c' // nothing: the counter of the entries of ringOrder
	ringMaxKeys      = 'k' // name of a key ring that limits its keys
	ringMount        = 'm' // name of a key ring, 0, path of one of its mounts
	ringOrder        = 'o' // KeyRing.Position of any key ring but the default one
	ringWrappingKeys = 'w' // name of a key ring that has wrapping keys
)

func ringKey(index byte, rest string) []byte { return append([]byte{prefixKeyRing, index}, rest...) }

// Position returns bytes by which key rings sort in the order of their creation.
func (r KeyRing) Position() string { return string(u64(uint64(r.Created.At))) + r.Name }

func (r *VaultRecord) isCountedKeyRing() bool {
	return r.Kind == KindKeyRing && r.Name != DefaultKeyRing
}

// keyRingIndexKeys returns the entries of a record below prefixKeyRing.
func (r *VaultRecord) keyRingIndexKeys() (keys [][]byte) {
	if r.Kind == KindMount {
		return [][]byte{ringKey(ringMount, r.Mount().KeyRing+"\x00"+r.Name)}
	} else if r.Kind != KindKeyRing {
		return nil
	}
	s := r.KeyRingSettings()
	if r.isCountedKeyRing() {
		keys = append(keys, ringKey(ringOrder, KeyRing{r.Name, s.Created}.Position()))
	}
	if s.Limits.MaxKeys != 0 {
		keys = append(keys, ringKey(ringMaxKeys, r.Name))
	}
	if len(s.WrappingKeys) > 0 {
		keys = append(keys, ringKey(ringWrappingKeys, r.Name))
	}
	return keys
}

// recordOfEntry returns the record to which an entry of an index leads, or an empty one.
func recordOfEntry(from reader, entry []byte) (r VaultRecord, _ error) {
	value, err := getBytes(from, entry)
	if id := idAtEnd(value); err == nil {
		err = getRecord(from, dbKey(prefixVaultRecord, id[:]), &r)
	}
	if errors.Is(err, ErrNotFound) {
		return r, nil
	}
	return r, err
}

func settingsRecord(from reader, kind RecordKind, name string) (VaultRecord, error) {
	return recordOfEntry(from, append(namePrefix(kind, ID{}), name...))
}

// SettingsRecord returns the record of a key ring or a mount. It is empty if there is none.
func (v *View) SettingsRecord(kind RecordKind, name string) (VaultRecord, error) {
	return settingsRecord(v.snap.get(), kind, name)
}

// KeyRing returns a key ring of any level. With ErrNotFound, the result has only the name.
func (v *View) KeyRing(name string) (KeyRing, error) {
	return findKeyRing(v.snap.get(), v.control.settings, name)
}

func findKeyRing(from reader, s *InstanceSettings, name string) (KeyRing, error) {
	r, err := settingsRecord(from, KindKeyRing, name)
	if err != nil || r.Revision != 0 || name == DefaultKeyRing {
		return KeyRing{name, r.KeyRingSettings().Created}, err
	}
	if at := slices.IndexFunc(s.KeyRings, func(r KeyRing) bool { return r.Name == name }); at >= 0 {
		return s.KeyRings[at], nil
	}
	return KeyRing{Name: name}, ErrNotFound
}

// Mount returns a mount of any level, or ErrNotFound.
func (v *View) Mount(path string) (Mount, error) {
	r, err := v.SettingsRecord(KindMount, path)
	if err != nil || r.Revision != 0 {
		return r.Mount(), err
	}
	if m, ok := v.control.settings.Mount(path); ok {
		return m, nil
	}
	return Mount{}, ErrNotFound
}

// KeyRingCount returns the number of key rings besides the default one.
func (v *View) KeyRingCount() (int, error) {
	n, err := readCount(v.snap.get(), ringKey(ringCount, ""))
	return n + len(v.control.settings.KeyRings), err
}

// KeyRingsAfter returns the next limit key rings after a KeyRing.Position, or the first ones for
// "". It reads no record, so of their creation they have only the time.
func (v *View) KeyRingsAfter(position string, limit int) (rings []KeyRing, _ error) {
	index := ringKey(ringOrder, "")
	err := scanRange(v.snap.get(), ringKey(ringOrder, position+"\x00"), prefixEnd(index), func(key, _ []byte) (bool, error) {
		if at := key[len(index):]; len(at) > 8 {
			rings = append(rings, KeyRing{string(at[8:]), Change{At: Time(binary.BigEndian.Uint64(at))}})
		}
		return len(rings) < limit, nil
	})
	for _, r := range append([]KeyRing{{Name: DefaultKeyRing}}, v.control.settings.KeyRings...) {
		if r.Position() <= position {
			continue
		}
		if _, noRecord := v.VaultRecordByName(KindKeyRing, ID{}, r.Name); noRecord != nil || r.Name == DefaultKeyRing {
			rings = append(rings, KeyRing{r.Name, Change{At: r.Created.At}})
		}
	}
	slices.SortFunc(rings, func(a, b KeyRing) int { return cmp.Compare(a.Position(), b.Position()) })
	return rings[:min(limit, len(rings))], err
}

// MountPaths returns the paths of the mounts of a key ring.
func (v *View) MountPaths(ring string) (paths []string, _ error) {
	for _, m := range v.control.settings.Mounts {
		if m.KeyRing == ring {
			paths = append(paths, m.Path)
		}
	}
	index := ringKey(ringMount, ring+"\x00")
	err := scanPrefix(v.snap.get(), index, func(key, _ []byte) (bool, error) {
		paths = append(paths, string(key[len(index):]))
		return true, nil
	})
	return paths, err
}

// asRecordChange returns what the command does with records.
func (c *UpdateInstance) asRecordChange() *ChangeVaults {
	change := &ChangeVaults{By: c.By, At: c.At}
	if c.Put != nil {
		change.Put = []VaultRecord{*c.Put}
	} else if c.Delete != nil {
		change.Delete = []RecordRevision{*c.Delete}
	}
	return change
}

// changeRecord applies c.Put or c.Delete. It returns the record before and after, which is empty if
// it does not exist.
func (c *UpdateInstance) changeRecord(t *tx) (before, after VaultRecord, err error) {
	switch {
	case c.Put != nil && c.Delete != nil:
		err = ErrInvalid.with("the command changes two records")
	case c.Put != nil:
		after = *c.Put
		before, err = t.vaultRecord(RecordRevision{after.ID, after.Revision - 1})
	case c.Delete != nil:
		before, err = t.vaultRecord(*c.Delete)
	default:
		return before, after, nil
	}
	if err == nil && !cmp.Or(after.Kind, before.Kind).row().isSetting {
		err = ErrInvalid.with("the record is neither a key ring nor a mount")
	}
	if err != nil {
		return before, after, err
	}
	if before.isCountedKeyRing() {
		t.addCount(ringKey(ringCount, ""), -1)
	}
	if after.isCountedKeyRing() {
		t.addCount(ringKey(ringCount, ""), 1)
	}
	return before, after, c.asRecordChange().apply(t)
}

// withRecord returns a copy of the settings whose lists also have what a record holds. So the same
// rules apply to the key rings and mounts of all levels.
func (s InstanceSettings) withRecord(r *VaultRecord) *InstanceSettings {
	if r.Kind == KindMount {
		s.Mounts = append(slices.Clip(s.Mounts), r.Mount())
	}
	if r.Kind == KindKeyRing {
		s.KeyRings = append(slices.Clip(s.KeyRings), KeyRing{Name: r.Name})
		s.WrappingKeys = slices.Concat(s.WrappingKeys, r.wrappingKeys())
	}
	return &s
}

// noteEntry notes a key that begins to count for the limit of a key ring: it is new, restored or
// moved. A rescue and an intake do not call it, since a limit must never lose a key.
func (t *tx) noteEntry(before, after *Key) {
	ring := after.Metadata.KeyRing
	counts := func(k *Key) bool {
		return k.Class == ClassKMS && k.State != KeyDestroyed && k.Metadata.KeyRing == ring
	}
	if counts(after) && !counts(before) && !slices.Contains(t.enteredRings, ring) {
		t.enteredRings = append(t.enteredRings, ring)
	}
}

// checkMaxKeys returns ErrKeyRingFull if the command has put a key into a key ring, and that key
// ring now has more keys than it allows.
func (t *tx) checkMaxKeys() error {
	for _, ring := range t.enteredRings {
		entry := ringKey(ringMaxKeys, ring)
		if isLimited, err := t.exists(entry); err != nil {
			return err
		} else if !isLimited {
			continue
		}
		r, err := recordOfEntry(t.from, entry)
		states, failed := t.keyRingStates(ring)
		if err = cmp.Or(err, failed); err != nil {
			return err
		}
		if limit := r.KeyRingSettings().Limits.MaxKeys; limit != 0 && keysForLimit(states) > uint64(limit) {
			return ErrKeyRingFull.with("%s", ring)
		}
	}
	return nil
}

// KeysForLimit returns how many keys of a key ring count for KeyRingLimits.MaxKeys.
func (v *View) KeysForLimit(ring string) (uint64, error) {
	states, err := v.KeyRingStates(ring)
	return keysForLimit(states), err
}

func keysForLimit(s KeyStates) uint64 {
	return s[KeyPreActive] + s[KeyActive] + s[KeySuspended] + s[KeyDeactivated]
}

// keyRingWithdrawals does the work of Withdrawals for key rings.
func (v *View) keyRingWithdrawals(later *View, say func(bool, string, ...any)) error {
	count, failed := v.KeyRingCount()
	rings, err := v.KeyRingsAfter("", 1+count)
	for _, ring := range rings {
		_, missing := later.KeyRing(ring.Name)
		was, first := v.SettingsRecord(KindKeyRing, ring.Name)
		now, second := later.SettingsRecord(KindKeyRing, ring.Name)
		err = cmp.Or(err, first, second)
		say(errors.Is(missing, ErrNotFound), "key ring %q was deleted", ring.Name)
		say(missing == nil && was.KeyRingSettings().Limits != now.KeyRingSettings().Limits, "the limits of key ring %q were changed", ring.Name)
	}
	return cmp.Or(err, failed)
}

// mayLackKeyRings reports whether a hole may have had a key ring, a mount or a limit.
func (m *mender) mayLackKeyRings() bool {
	hasAny := false
	m.scan(m.db, dbKey(prefixKeyRing), func(_, _ []byte) { hasAny = true })
	return m.hasHoleIn(prefixKeyRing) || hasAny && m.hasHoleIn(prefixVaultRecord, prefixRecordName)
}

// countKeyRings sets the counter after a salvage has built the other entries again.
func (m *mender) countKeyRings() {
	var count uint64
	if m.scan(m.db, ringKey(ringOrder, ""), func(_, _ []byte) { count++ }); count > 0 {
		m.set(ringKey(ringCount, ""), binary.AppendUvarint(nil, count))
	}
}

// redoSettingsRecord repeats what a committed command does with a key ring or a mount. The cluster
// has accepted at most one command for each revision, usually the first. A further one only adds a
// new record, and the report names the records of both.
func (m *filler) redoSettingsRecord(c *UpdateInstance) {
	if c.Settings.Revision > m.lastUpdate.Settings.Revision {
		m.lastUpdate = *c
		m.redoRecords(c.asRecordChange())
		return
	}
	if c.Put != nil && c.Put.Revision == 1 {
		m.redoRecords(c.asRecordChange())
	}
	for _, each := range []*UpdateInstance{&m.lastUpdate, c} {
		r := cmp.Or(each.Put, &VaultRecord{})
		if each.Put != nil || each.Delete != nil && m.get(dbKey(prefixVaultRecord, each.Delete.ID[:]), r) {
			m.warn(r.Kind.row().name, r.ID, r.Name, "the log does not show whether the cluster has accepted its change or deletion, so check it")
		}
	}
}
