package fsm

import (
	"errors"
	"math"
	"slices"

	"tumbler/cryptounit/order"
)

// Lockout records how far the intruder of the newest break-in is locked out. The cutover does not
// achieve that alone: stolen API keys still work, and Tumbler's own keys are not replaced yet. So
// only what is made after the lockout counts as renewed. No time decides that, since the intruder
// could write any time into a record.
type Lockout struct {
	// APIKeys has the existing API keys that the intruder may have: those from before the cutover,
	// those that one of them has created, and those that the intruder may reach by a sign-in rule.
	APIKeys    []ID `cbor:"1,keyasint,omitempty"`
	JoinTokens []ID `cbor:"2,keyasint,omitempty"` // those from before the cutover
	// Issuers has the names of the issuers whose keys the intruder may have chosen.
	Issuers []string `cbor:"7,keyasint,omitempty"`
	// Marked counts further such API keys. Each has a mark of its own in the store, so that a
	// command need not rewrite a long list. It needs IndexLevel.
	Marked uint64 `cbor:"8,keyasint,omitzero"`

	// Index is that of the first log entry after which APIKeys and Issuers were empty, and
	// Tumbler's own keys were replaced. Until then it is zero, and so are the fields below.
	Index     uint64 `cbor:"3,keyasint,omitzero"`
	FirstBlob uint64 `cbor:"4,keyasint,omitzero"` // number of the first blob after the lockout
	// Stamp marks the secrets in vault records that were made after the lockout. It comes from the
	// verification pattern of a new master key, so the intruder could not write it in advance.
	Stamp    ID   `cbor:"5,keyasint,omitzero"`
	BackedUp bool `cbor:"6,keyasint,omitzero"` // a verified backup has the lockout
}

var keyLockout = dbKey(prefixLockout)

func stolenKey(apiKey ID) []byte { return dbKey(prefixLockout, apiKey[:]) }

// maxUnmarked is the length of the longest Lockout.APIKeys that IndexLevel stores. It is part of
// the effect of commands, so it must never change.
const maxUnmarked = 64

// markedAPIKeys returns the API keys that Lockout.Marked counts.
func markedAPIKeys(from reader) (ids []ID, err error) {
	err = scanRange(from, stolenKey(ID{}), prefixEnd(keyLockout), func(key, _ []byte) (bool, error) {
		ids = append(ids, idAtEnd(key))
		return true, nil
	})
	return ids, err
}

// Exposes reports whether a version of a key is older than the lockout.
func (l Lockout) Exposes(v KeyVersion) bool { return l.Index == 0 || v.BlobNumber < l.FirstBlob }

// ExposesStamped reports whether a secret with this stamp is older than the lockout.
func (l Lockout) ExposesStamped(stamp ID) bool { return l.Index == 0 || stamp != l.Stamp }

// AwaitsBackup reports whether a backup at this log index is the first one that has the lockout.
func (l Lockout) AwaitsBackup(index uint64) bool {
	return l.Index != 0 && index >= l.Index && !l.BackedUp
}

// Lockout returns the record of the lockout. It is zero if there was no break-in. APIKeys also
// has the marked API keys, and Marked is 0.
func (v *View) Lockout() (l Lockout, err error) {
	if l, err = v.StoredLockout(); err != nil || l.Marked == 0 {
		return l, err
	}
	marked, err := markedAPIKeys(v.snap.get())
	l.APIKeys, l.Marked = append(marked, l.APIKeys...), 0
	return l, err
}

// StoredLockout is like Lockout, but only counts the marked API keys.
func (v *View) StoredLockout() (l Lockout, err error) {
	if v.control.retirement.BreakIn.Index != 0 {
		err = getRecord(v.snap.get(), keyLockout, &l)
	}
	return l, err
}

// KeysAfter calls f for each KMS key that is not destroyed and has a higher id than after, by id,
// until f returns false or an error.
func (v *View) KeysAfter(after ID, f func(Key) (bool, error)) error {
	return v.KeyRecordsAfter(after, func(k Key) (bool, error) {
		if !(KeyFilter{}).matches(&k) {
			return true, nil
		}
		return f(k)
	})
}

// KeyRecordsAfter is like KeysAfter for the keys of all classes and states, also purged ones. So f
// can limit how many records are read.
func (v *View) KeyRecordsAfter(after ID, f func(Key) (bool, error)) error {
	return eachRecordAfter(v.snap.get(), prefixKey, after, f)
}

// VaultRecordsAfter is like KeyRecordsAfter for the records of all services.
func (v *View) VaultRecordsAfter(after ID, f func(VaultRecord) (bool, error)) error {
	return eachRecordAfter(v.snap.get(), prefixVaultRecord, after, f)
}

func eachRecordAfter[T any](from reader, prefix byte, after ID, f func(T) (bool, error)) error {
	return scanRange(from, dbKey(prefix, after[:], []byte{0}), prefixEnd(dbKey(prefix)), func(key, value []byte) (bool, error) {
		record, err := asRecord[T](key, value)
		if err != nil {
			return false, err
		}
		return f(record)
	})
}

// startLockout notes the credentials that exist at the cutover of a rotation after a break-in.
func (t *tx) startLockout() {
	idsWith := func(prefix byte) (ids []ID) {
		t.err = errors.Join(t.err, scanPrefix(t.from, dbKey(prefix), func(key, _ []byte) (bool, error) {
			ids = append(ids, idAtEnd(key))
			return true, nil
		}))
		return ids
	}
	l := Lockout{APIKeys: idsWith(prefixAPIKey), JoinTokens: idsWith(prefixToken)}
	issuers, err := signInRecords(t.from, issuerMark)
	t.err = errors.Join(t.err, err)
	for _, r := range issuers {
		l.Issuers = append(l.Issuers, r.Name)
	}
	earlier, err := markedAPIKeys(t.from)
	t.err = errors.Join(t.err, err)
	for _, id := range earlier {
		t.remove(stolenKey(id))
	}
	t.putLockout(l)
	t.mutableCluster().BackupNeeded = t.index // older backups need the master key that is destroyed
}

// putLockout stores the record. At IndexLevel it turns a long list of API keys into marks.
func (t *tx) putLockout(l Lockout) {
	if len(l.APIKeys) > maxUnmarked && t.control.cluster.FeatureLevel >= IndexLevel {
		for _, id := range l.APIKeys {
			t.putBytes(stolenKey(id), []byte{})
		}
		l.APIKeys, l.Marked = nil, l.Marked+uint64(len(l.APIKeys))
	}
	t.put(keyLockout, l)
}

// lockoutChange is the lockout while a command changes it.
type lockoutChange struct {
	Lockout
	t *tx
}

// advanceLockout calls change if a lockout is in progress, and then completes the lockout if it
// can. A command may call it only once, since it reads the state before the command.
func (t *tx) advanceLockout(change func(*lockoutChange)) {
	if t.control.retirement.BreakIn.Index == 0 {
		return
	}
	l := lockoutChange{t: t}
	if t.err = errors.Join(t.err, getRecord(t.from, keyLockout, &l.Lockout)); l.Index != 0 {
		return
	}
	change(&l)
	if l.Marked == 0 && len(l.APIKeys) == 0 && len(l.Issuers) == 0 && !t.control.retirement.Replacing() {
		cluster := t.mutableCluster()
		l.Index, l.FirstBlob, l.Stamp = t.index, cluster.NextBlob, cluster.Pattern.Short()
		cluster.BackupNeeded = t.index // a restore of an earlier backup brings stolen API keys back
	}
	t.putLockout(l.Lockout)
}

func (l *lockoutChange) isMarked(apiKey ID) bool {
	if l.Marked == 0 {
		return false
	}
	found, err := l.t.exists(stolenKey(apiKey))
	l.t.err = errors.Join(l.t.err, err)
	return found
}

// inherit counts a new API key as stolen, unless an API key has created it that is not stolen.
func (l *lockoutChange) inherit(k APIKeyRecord) {
	if l.mayBeIntruder(k.Created.By) {
		l.APIKeys = append(l.APIKeys, k.ID)
	}
}

func (l *lockoutChange) mayBeIntruder(by string) bool {
	creator, err := order.ParseID(by)
	return err != nil || slices.Contains(l.APIKeys, creator) || l.isMarked(creator)
}

// inheritSignIn notes what a new rule or issuer may open to the intruder.
func (l *lockoutChange) inheritSignIn(r SignInRecord) {
	isSuspect := l.mayBeIntruder(r.Created.By)
	if r.Rule != nil {
		if isSuspect || slices.Contains(l.Issuers, r.Rule.Issuer) {
			l.inheritRules(r)
		}
	} else if l.forgetIssuer(r.Name); isSuspect {
		rules, err := l.t.rulesOfIssuer(r.Name, math.MaxInt)
		l.Issuers, l.t.err = append(l.Issuers, r.Name), errors.Join(l.t.err, err)
		l.inheritRules(rules...)
	}
}

// inheritRules counts the API keys of some rules as stolen.
func (l *lockoutChange) inheritRules(rules ...SignInRecord) {
	listed := map[ID]bool{}
	for _, id := range l.APIKeys {
		listed[id] = true
	}
	for _, r := range rules {
		if id := r.Rule.APIKey; !listed[id] && !l.isMarked(id) {
			l.APIKeys, listed[id] = append(l.APIKeys, id), true
		}
	}
}

func (l *lockoutChange) forgetIssuer(name string) {
	l.Issuers = slices.DeleteFunc(l.Issuers, func(other string) bool { return other == name })
}

func (l *lockoutChange) forget(apiKey ID) {
	l.APIKeys = slices.DeleteFunc(l.APIKeys, func(id ID) bool { return id == apiKey })
	if l.isMarked(apiKey) {
		l.t.remove(stolenKey(apiKey))
		l.Marked--
	}
}

// NoteBackup records that a node has made and verified a backup. It changes nothing unless the
// lockout awaits that backup.
type NoteBackup struct {
	Index uint64 `cbor:"1,keyasint"` // of the last log entry in the backup
}

func (c *NoteBackup) apply(t *tx) error {
	var l Lockout
	if err := getRecord(t.from, keyLockout, &l); err != nil && !errors.Is(err, ErrNotFound) {
		return err
	}
	if l.AwaitsBackup(c.Index) {
		l.BackedUp = true
		t.put(keyLockout, l)
	}
	return nil
}
