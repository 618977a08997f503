package transitkey

import (
	"bytes"
	"cmp"
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"time"
)

// Backup is a key with its settings and all its versions, in the clear.
type Backup struct {
	Name string
	Spec
	AllowBackup, DeletionAllowed bool
	Imported, AllowRotation      bool
	// BindsContext says that the key authenticates a context. Vault cannot do that, and ignores the
	// field.
	BindsContext                               bool
	MinDecryption, MinEncryption, MinAvailable uint32
	AutoRotate                                 time.Duration
	BackedUp, Restored                         *Event    // nil: never
	Versions                                   []Version // the oldest first
}

// Event says when a key was backed up or restored, and which version was its latest.
type Event struct {
	Time    time.Time `json:"time"`
	Version uint32    `json:"version"`
}

// Version is one version of a key in a Backup.
type Version struct {
	Number  uint32
	Created time.Time
	Parts
}

// MaterialSize returns how many bytes the material of all versions has.
func (b *Backup) MaterialSize() (size int) {
	for _, v := range b.Versions {
		size += secretOffset + cmp.Or(len(v.Secret), len(v.Public))
	}
	return size
}

// Erase overwrites the secrets.
func (b *Backup) Erase() {
	for _, v := range b.Versions {
		v.Erase()
	}
}

// backupFile is the JSON of a backup. Policy.Keys has the versions from the lowest that decrypts
// on. Archive has all of them, version n at the index n - MinAvailable.
type backupFile struct {
	Policy  *backupPolicy `json:"policy"`
	Archive struct {
		Keys []backupEntry `json:"keys"`
	} `json:"archived_keys"`
}

type backupPolicy struct {
	Name              string                 `json:"name"`
	Type              int                    `json:"type"`
	Size              int                    `json:"key_size,omitzero"`
	Keys              map[string]backupEntry `json:"keys"`
	Derived           bool                   `json:"derived"`
	KDF               int                    `json:"kdf"`
	Convergent        bool                   `json:"convergent_encryption"`
	ConvergentVersion int                    `json:"convergent_version"`
	Exportable        bool                   `json:"exportable"`
	AllowBackup       bool                   `json:"allow_plaintext_backup"`
	DeletionAllowed   bool                   `json:"deletion_allowed"`
	Latest            uint32                 `json:"latest_version"`
	MinDecryption     uint32                 `json:"min_decryption_version"`
	MinEncryption     uint32                 `json:"min_encryption_version"`
	MinAvailable      uint32                 `json:"min_available_version"`
	LatestInArchive   uint32                 `json:"archive_version"`
	FirstInArchive    uint32                 `json:"archive_min_version"`
	AutoRotate        time.Duration          `json:"auto_rotate_period"`
	Prefix            string                 `json:"version_template"`
	BackedUp          *Event                 `json:"backup_info"`
	Restored          *Event                 `json:"restore_info"`
	Imported          bool                   `json:"Imported"`
	AllowRotation     bool                   `json:"AllowImportedKeyRotation"`
	BindsContext      bool                   `json:"tumbler_binds_context,omitzero"`
	IsDeleted         *bool                  `json:"soft_deleted,omitzero"` // only OpenBao has the field
}

// Values in a backup.
const (
	kdfHKDF                = 1
	convergentByEntry      = -1 // each version says how it converges
	currentConvergent      = 3
	hmacInBackupOfOpenBao  = 10
	maxVersionInBackup     = 1<<31 - 10_000 // programs may read a number as an int32, also after more rotations
	defaultPrefixInBackups = "vault:v{{version}}:"
)

// Encode returns the JSON of the backup.
func (b *Backup) Encode() ([]byte, error) {
	first, latest := b.Versions[0].Number, b.Versions[len(b.Versions)-1].Number
	p := &backupPolicy{
		Name: b.Name, Type: types[b.Type].inBackup, Size: b.Size, Keys: map[string]backupEntry{}, Derived: b.Derived, Convergent: b.Convergent,
		Exportable: b.Exportable, AllowBackup: b.AllowBackup, DeletionAllowed: b.DeletionAllowed, AutoRotate: b.AutoRotate,
		Latest: latest, MinDecryption: b.MinDecryption, MinEncryption: b.MinEncryption, MinAvailable: b.MinAvailable, FirstInArchive: b.MinAvailable,
		BackedUp: b.BackedUp, Restored: b.Restored, Imported: b.Imported, AllowRotation: b.AllowRotation, BindsContext: b.BindsContext,
	}
	if b.Derived {
		p.KDF = kdfHKDF
	}
	if b.Convergent {
		p.ConvergentVersion = convergentByEntry
	}
	file := backupFile{Policy: p}
	// A list cannot have gaps. Without an archive, Vault makes one from Policy.Keys.
	hasArchive := first == max(b.MinAvailable, 1) && int(latest-first) == len(b.Versions)-1
	if p.LatestInArchive = max(b.MinAvailable, 1) - 1; hasArchive {
		p.LatestInArchive, file.Archive.Keys = latest, make([]backupEntry, first-b.MinAvailable)
	}
	for _, v := range b.Versions {
		entry, err := newEntry(b.Spec, v)
		if err != nil {
			return nil, err
		}
		if hasArchive {
			file.Archive.Keys = append(file.Archive.Keys, entry)
		}
		if !hasArchive || v.Number >= b.MinDecryption {
			p.Keys[strconv.Itoa(int(v.Number))] = entry
		}
	}
	return json.Marshal(file)
}

// DecodeBackup reads a backup that Vault, OpenBao or Backup.Encode has written, with at most
// maxVersions versions. Its errors are Refusals. Import checks the parts of each version.
func DecodeBackup(text []byte, maxVersions int) (*Backup, error) {
	// An empty entry has three bytes here, and hundreds in memory. Vault writes each version twice,
	// with fewer than 50 values.
	if values := bytes.Count(text, []byte(",")); values > 100*(maxVersions+1) || bytes.Count(text, []byte("{")) > 10*(maxVersions+1) {
		return nil, refuse("the backup has more than the %d versions that a key can have: trim it first", maxVersions)
	}
	if len(text) == 0 {
		return nil, refuse("backup is empty")
	}
	var file backupFile
	if json.Unmarshal(text, &file) != nil || file.Policy == nil { // the error could show a key
		return nil, refuse("backup is not the text that backup/NAME has returned")
	}
	p := file.Policy
	b := &Backup{
		Name: p.Name, AllowBackup: p.AllowBackup, DeletionAllowed: p.DeletionAllowed, Imported: p.Imported, AllowRotation: p.AllowRotation,
		MinDecryption: max(p.MinDecryption, 1), MinEncryption: p.MinEncryption, MinAvailable: p.MinAvailable, AutoRotate: p.AutoRotate,
		BackedUp: p.BackedUp, Restored: p.Restored, BindsContext: p.BindsContext,
	}
	var err error
	if b.Spec, err = p.spec(); err != nil {
		return nil, err
	}
	entries, err := file.entries()
	if err != nil {
		return nil, err
	}
	if len(entries) > maxVersions {
		return nil, refuse("the backup has %d versions, and a key can have %d: trim it first", len(entries), maxVersions)
	}
	for _, number := range slices.Sorted(maps.Keys(entries)) {
		v, err := entries[number].version(b.Spec, number)
		if err != nil {
			b.Erase()
			return nil, refuse("version %d in the backup: %v", number, err)
		}
		b.Versions = append(b.Versions, v)
	}
	return b, nil
}

func (p *backupPolicy) spec() (Spec, error) {
	s := Spec{Derived: p.Derived, Convergent: p.Convergent, Exportable: p.Exportable}
	s.Type = findType(func(t typeInfo) bool { return t.inBackup == p.Type })
	if p.Type == hmacInBackupOfOpenBao || s.Type == HMAC { // each server has another type at the number of the other's HMAC
		switch s.Size = p.Size; {
		case p.Size != 0:
			s.Type = HMAC
		case p.Type == types[XChaCha20].inBackup:
			s.Type = XChaCha20
		default:
			s.Type = 0
		}
	}
	switch {
	case s.Type == 0:
		return s, refuse("the key in the backup has the type number %d, which is none of %v", p.Type, Types())
	case p.Derived && p.KDF != kdfHKDF && (!p.Imported || p.IsDeleted != nil): // Vault uses HKDF for imported keys, whatever they say. OpenBao does not
		return s, refuse("the key in the backup is derived in counter mode, and Tumbler has only HKDF")
	case p.Prefix != "" && p.Prefix != defaultPrefixInBackups:
		return s, refuse("the key in the backup has its own version_template")
	}
	return s, s.Check()
}

// entries returns all versions by their numbers.
func (f *backupFile) entries() (map[uint32]backupEntry, error) {
	p, all := f.Policy, map[uint32]backupEntry{}
	if max(p.MinDecryption, p.MinEncryption, p.MinAvailable) > p.Latest || p.Latest > maxVersionInBackup {
		return nil, refuse("the numbers of the versions in the backup are impossible")
	}
	add := func(number uint64, e backupEntry) bool {
		if !e.isEmpty() {
			all[uint32(number)] = e
		}
		return e.isEmpty() || number >= uint64(max(p.MinAvailable, 1)) && number <= uint64(p.Latest)
	}
	isValid := true
	for i, e := range f.Archive.Keys {
		isValid = add(uint64(i)+uint64(p.MinAvailable), e) && isValid
	}
	for text, e := range p.Keys {
		number, err := strconv.ParseUint(text, 10, 32)
		isValid = add(number, e) && err == nil && isValid
	}
	if _, hasLatest := all[p.Latest]; !isValid || !hasLatest {
		return nil, refuse("the backup lacks its latest version, or has versions with impossible numbers")
	}
	return all, nil
}
