package fsm

import (
	"errors"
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

// Exposes reports whether a version of a key is older than the lockout.
func (l Lockout) Exposes(v KeyVersion) bool { return l.Index == 0 || v.BlobNumber < l.FirstBlob }

// ExposesStamped reports whether a secret with this stamp is older than the lockout.
func (l Lockout) ExposesStamped(stamp ID) bool { return l.Index == 0 || stamp != l.Stamp }

// AwaitsBackup reports whether a backup at this log index is the first one that has the lockout.
func (l Lockout) AwaitsBackup(index uint64) bool {
	return l.Index != 0 && index >= l.Index && !l.BackedUp
}

// Lockout returns the record of the lockout. It is zero if there was no break-in.
func (v *View) Lockout() (l Lockout, err error) {
	if v.control.retirement.BreakIn.Index != 0 {
		err = getRecord(v.snap.get(), keyLockout, &l)
	}
	return l, err
}

// KeysAfter calls f for each KMS key that is not destroyed and has a higher id than after, by id,
// until f returns false or an error.
func (v *View) KeysAfter(after ID, f func(Key) (bool, error)) error {
	lower, upper := dbKey(prefixKey, after[:], []byte{0}), prefixEnd(dbKey(prefixKey))
	return scanRange(v.snap.get(), lower, upper, func(key, value []byte) (bool, error) {
		var k Key
		if err := decodeRecord(key, value, &k); err != nil || !(KeyFilter{}).matches(&k) {
			return true, err
		}
		return f(k)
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
	t.put(keyLockout, l)
	t.mutableCluster().BackupNeeded = t.index // older backups need the master key that is destroyed
}

// advanceLockout calls change if a lockout is in progress, and then completes the lockout if it
// can. A command may call it only once, since it reads the state before the command.
func (t *tx) advanceLockout(change func(*Lockout)) {
	if t.control.retirement.BreakIn.Index == 0 {
		return
	}
	var l Lockout
	if t.err = errors.Join(t.err, getRecord(t.from, keyLockout, &l)); l.Index != 0 {
		return
	}
	change(&l)
	if len(l.APIKeys) == 0 && len(l.Issuers) == 0 && !t.control.retirement.Replacing() {
		cluster := t.mutableCluster()
		l.Index, l.FirstBlob, l.Stamp = t.index, cluster.NextBlob, cluster.Pattern.Short()
		cluster.BackupNeeded = t.index // a restore of an earlier backup brings stolen API keys back
	}
	t.put(keyLockout, l)
}

// inherit counts a new API key as stolen, unless an API key has created it that is not stolen.
func (l *Lockout) inherit(k APIKeyRecord) {
	if l.mayBeIntruder(k.Created.By) {
		l.APIKeys = append(l.APIKeys, k.ID)
	}
}

func (l *Lockout) mayBeIntruder(by string) bool {
	creator, err := order.ParseID(by)
	return err != nil || slices.Contains(l.APIKeys, creator)
}

// inheritSignIn notes what a new rule or issuer may open to the intruder. rules has the rule
// itself, or those that name the issuer.
func (l *Lockout) inheritSignIn(r SignInRecord, rules []SignInRecord) {
	isSuspect := l.mayBeIntruder(r.Created.By)
	if r.Issuer != nil {
		if l.forgetIssuer(r.Name); isSuspect {
			l.Issuers = append(l.Issuers, r.Name)
		}
	}
	for _, rule := range rules {
		if (isSuspect || slices.Contains(l.Issuers, rule.Rule.Issuer)) && !slices.Contains(l.APIKeys, rule.Rule.APIKey) {
			l.APIKeys = append(l.APIKeys, rule.Rule.APIKey)
		}
	}
}

func (l *Lockout) forgetIssuer(name string) {
	l.Issuers = slices.DeleteFunc(l.Issuers, func(other string) bool { return other == name })
}

func (l *Lockout) forget(apiKey ID) {
	l.APIKeys = slices.DeleteFunc(l.APIKeys, func(id ID) bool { return id == apiKey })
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
