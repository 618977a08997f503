package backup

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"time"
)

// Digest is the SHA-256 of a part or of the manifest. The digest of the manifest identifies a
// backup.
type Digest [32]byte

func (d Digest) String() string { return hex.EncodeToString(d[:]) }

// MarshalText returns 64 hex digits.
func (d Digest) MarshalText() ([]byte, error) { return []byte(d.String()), nil }

// UnmarshalText accepts 64 hex digits.
func (d *Digest) UnmarshalText(text []byte) error {
	b, err := hex.DecodeString(string(text))
	if err != nil || len(b) != len(d) {
		return fmt.Errorf("%q is not 64 hex digits", text)
	}
	copy(d[:], b)
	return nil
}

// Manifest describes a backup, and says what a restore needs. People keep backups for years, so
// later releases must be able to read the manifest.
type Manifest struct {
	Format    int    `json:"format"`
	CreatedAt int64  `json:"created_at"` // seconds since 1970
	Release   string `json:"release"`    // release of Tumbler that wrote the backup

	Cluster      string `json:"cluster"`       // UUID
	Instance     string `json:"instance"`      // UUID
	Incarnation  uint32 `json:"incarnation"`   // grows each time the instance is restored from a backup
	FeatureLevel uint32 `json:"feature_level"` // newest log format that every node understood

	Index uint64 `json:"index"` // log index of the last command that the state includes
	Epoch uint64 `json:"epoch"` // number of the current master key in the key store
	// Patterns has the verification patterns (in hex) of the master keys that decrypt the keys in
	// the state.
	Patterns  []string  `json:"patterns"`
	KeyCounts KeyCounts `json:"keys"`
	State     Part      `json:"state"`
	Unit      *Unit     `json:"unit"` // null if the backup has no crypto unit

	Rescue *Rescue `json:"rescue,omitempty"` // nil unless the backup is a rescue
}

// KeyCounts is the number of keys under the current master key, for each key class.
type KeyCounts struct {
	SystemInternal uint64 `json:"system_internal"`
	KMS            uint64 `json:"kms"`
	EP11           uint64 `json:"ep11"`
}

// Part describes one part of a backup.
type Part struct {
	Size   int64  `json:"size"` // bytes
	SHA256 Digest `json:"sha256"`
}

// Unit describes the crypto unit whose encrypted file is in the backup, as the unit was at the time
// of the backup. The key that encrypts the file is not in the backup.
type Unit struct {
	Number     uint32   `json:"number"`
	Role       string   `json:"role"`       // operational or recovery
	Identity   string   `json:"identity"`   // Ed25519 public key, in hex
	Generation uint64   `json:"generation"` // grows with each write of the unit's file
	Pattern    string   `json:"pattern"`    // verification pattern of its current master key, in hex
	Retired    []string `json:"retired"`    // verification patterns of its retired keys, in hex
	File       Part     `json:"file"`
}

// Time returns when the backup was made, in UTC.
func (m *Manifest) Time() time.Time { return time.Unix(m.CreatedAt, 0).UTC() }

// Size returns the size of the whole backup, in bytes.
func (m *Manifest) Size() (int64, error) {
	line, err := m.encode()
	if err != nil {
		return 0, err
	}
	return headSize + m.State.Size + m.unitSize() + int64(len(line)) + tailSize, nil
}

func (m *Manifest) unitSize() int64 {
	if m.Unit == nil {
		return 0
	}
	return m.Unit.File.Size
}

func (m *Manifest) encode() ([]byte, error) {
	line, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	return append(line, '\n'), nil
}

// decodeManifest decodes a manifest. It accepts only the exact bytes that encode returns.
func decodeManifest(line []byte) (*Manifest, error) {
	m := new(Manifest)
	err := json.Unmarshal(line, m) // it reads the format even if other fields have new types
	if m.Format > format {
		return nil, fmt.Errorf("%w: it has format %d, and this release reads format %d: use a newer release", ErrFormat, m.Format, format)
	}
	if err != nil {
		return nil, damaged("decoding its manifest: %v", err)
	}
	strict := json.NewDecoder(bytes.NewReader(line))
	strict.DisallowUnknownFields()
	if err := strict.Decode(new(Manifest)); err != nil { // the manifest has its digest, so this is no damage
		return nil, fmt.Errorf("%w: another release wrote its manifest (%w)", ErrFormat, err)
	}
	again, err := m.encode()
	switch {
	case err != nil:
		return nil, damaged("decoding its manifest: %v", err)
	case !bytes.Equal(again, line):
		return nil, damaged("its manifest was changed")
	case m.Format != format || m.State.Size <= 0 || m.Index == 0 || m.Incarnation == 0 || len(m.Patterns) == 0:
		return nil, damaged("its manifest has impossible values")
	case m.Unit != nil && (m.Unit.File.Size <= 0 || m.Unit.File.Size > MaxUnit || m.Unit.Number == 0):
		return nil, damaged("its manifest has impossible values")
	}
	return m, nil
}
