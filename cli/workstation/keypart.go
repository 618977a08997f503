package workstation

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"unicode/utf8"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/internal/textfile"
	"tumbler/label"
)

// MaxDescription is the longest description of a key part, in characters.
const MaxDescription = 30

// KeyPartInfo is the unencrypted part of a key part's file. It is compared with the secret before
// the key part is used.
type KeyPartInfo struct {
	KeyNum      int    `json:"keynum"`
	Description string `json:"description"`
	Pattern     string `json:"verification_pattern"` // 64 hex digits, as masterkey.Pattern; empty if a smart card cannot compute it
	Card        string `json:"card,omitempty"`       // PKCS #11 URI, if the key part is on a smart card
}

// KeyPart is an opened part of a master key. The caller must erase it.
type KeyPart struct {
	KeyPartInfo
	valuePattern masterkey.Pattern
	value        []byte
}

// Format writes "[redacted]" in every format.
func (p KeyPart) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "[redacted]") }

// VerificationPattern identifies the key part without revealing it.
func (p *KeyPart) VerificationPattern() masterkey.Pattern { return p.valuePattern }

// Seal encrypts the key part for the importer key of a crypto unit. info is the Info of an
// order.EnvelopeContext.
func (p *KeyPart) Seal(suite order.Suite, importerKey, info []byte) ([]byte, error) {
	return sealPart(suite, importerKey, info, p.value)
}

// Erase overwrites the key part, which cannot be used afterwards.
func (p *KeyPart) Erase() { clear(p.value) }

// keyPartFile is the file of a key part.
type keyPartFile struct {
	KeyPartInfo
	sealedHeader
}

func (i *KeyPartInfo) setKeyNum(n int)  { i.KeyNum = n }
func (i *KeyPartInfo) cardURI() string  { return i.Card }
func (i *KeyPartInfo) checkName() error { return CheckDescription(i.Description) }

// keyPartSecret is the encrypted part of the file, as JSON.
type keyPartSecret struct {
	Description string `json:"description"`
	Value       []byte `json:"value"`
}

// CheckDescription returns an error unless text can describe a key part: 1 to 30 characters that
// label.Check accepts.
func CheckDescription(text string) error {
	if n := utf8.RuneCountInString(text); n == 0 || n > MaxDescription {
		return fmt.Errorf("the description %q has %d characters: use 1 to %d", text, n, MaxDescription)
	}
	if err := label.Check(text); err != nil {
		return fmt.Errorf("the description %q: %w", text, err)
	}
	return nil
}

// RandomKeyPart returns a random value for a key part. The caller must erase it.
func RandomKeyPart() []byte {
	value := make([]byte, masterkey.Size)
	_, _ = rand.Read(value) // it never fails
	return value
}

// ParseKeyPart returns the value of a key part from 64 hex digits. The caller must erase it.
func ParseKeyPart(text string) ([]byte, error) {
	value, err := textfile.Hex([]byte(text))
	if err != nil {
		return nil, fmt.Errorf("the value of a key part must have %d hex digits: %w", 2*masterkey.Size, err)
	}
	if len(value) != masterkey.Size {
		clear(value)
		return nil, fmt.Errorf("the value of a key part must have %d hex digits", 2*masterkey.Size)
	}
	return value, checkKeyPartValue(value)
}

func checkKeyPartValue(value []byte) error {
	if len(value) != masterkey.Size || !slices.ContainsFunc(value, func(b byte) bool { return b != 0 }) {
		return fmt.Errorf("the value of a key part cannot be all zeros: give another value, or use --random")
	}
	return nil
}

// AddKeyPart writes a new key part, protected by a password, under the lowest free number. The
// caller must erase the value.
func (f *Dir) AddKeyPart(description string, value []byte, password string) (KeyPartInfo, error) {
	for _, err := range []error{CheckDescription(description), checkKeyPartValue(value), CheckPassword(password, description)} {
		if err != nil {
			return KeyPartInfo{}, err
		}
	}
	file := keyPartFile{KeyPartInfo: KeyPartInfo{Description: description, Pattern: masterkey.PatternOf(value).String()}}
	existing, err := f.KeyParts()
	if err != nil {
		return KeyPartInfo{}, err
	}
	for _, e := range existing {
		if e.Pattern == file.Pattern {
			return KeyPartInfo{}, fmt.Errorf("KEYNUM %d, %q, has this value already: equal parts cancel each other out", e.KeyNum, e.Description)
		}
	}
	secret, err := json.Marshal(keyPartSecret{description, value})
	if err != nil {
		return KeyPartInfo{}, err
	}
	defer clear(secret)
	err = f.addSealed(keyPartFiles, &file, secret, password)
	return file.KeyPartInfo, err
}

// AddCardKeyPart writes the file of a key part on a smart card, where the description is its label.
// The pattern is zero if the card cannot compute it.
func (f *Dir) AddCardKeyPart(description, uri string, pattern masterkey.Pattern) (KeyPartInfo, error) {
	if err := CheckDescription(description); err != nil {
		return KeyPartInfo{}, err
	}
	file := keyPartFile{KeyPartInfo: KeyPartInfo{Description: description, Card: uri}}
	if !pattern.IsZero() {
		file.Pattern = pattern.String()
	}
	existing, err := f.KeyParts()
	if err != nil {
		return KeyPartInfo{}, err
	}
	for _, e := range existing {
		if e.Card == uri || e.Pattern != "" && e.Pattern == file.Pattern {
			return KeyPartInfo{}, fmt.Errorf("KEYNUM %d, %q, already is this key part", e.KeyNum, e.Description)
		}
	}
	if loads, err := f.Loads(); err == nil && loads[uri] != nil { // those loads were of an earlier key part at the same place of the card
		delete(loads, uri)
		if err := f.write(loadsFile, loads); err != nil {
			return KeyPartInfo{}, err
		}
	}
	err = f.addCard(keyPartFiles, &file)
	return file.KeyPartInfo, err
}

// CheckCardKeyPart compares the file of a key part with the key part on the card. The pattern is
// zero if the card cannot compute it.
func (f *Dir) CheckCardKeyPart(keyNum int, label string, pattern masterkey.Pattern) error {
	shown, err := f.KeyPart(keyNum)
	if err != nil {
		return err
	}
	actual := ""
	if !pattern.IsZero() {
		actual = pattern.String()
	}
	if shown.Description != label || shown.Pattern != actual {
		return f.tamperedError(keyPartFiles, keyNum, fmt.Sprintf("the smart card has %q with verification pattern %s", label, actual))
	}
	return nil
}

// KeyParts lists the key parts by number, without checking their secrets.
func (f *Dir) KeyParts() ([]KeyPartInfo, error) {
	return listFiles(f, keyPartFiles, func(file *keyPartFile) KeyPartInfo { return file.KeyPartInfo })
}

// KeyPart returns the unencrypted part of a key part's file. It returns ErrNotFound if there is no
// such file.
func (f *Dir) KeyPart(keyNum int) (KeyPartInfo, error) {
	var file keyPartFile
	err := f.loadFile(keyPartFiles, keyNum, &file)
	return file.KeyPartInfo, err
}

// OpenKeyPart opens a key part with its password, and compares it with the unencrypted part of the
// file.
func (f *Dir) OpenKeyPart(keyNum int, password string) (*KeyPart, error) {
	var file keyPartFile
	secret, err := f.openSecret(keyPartFiles, keyNum, &file, password)
	if err != nil {
		return nil, err
	}
	defer clear(secret)
	var opened keyPartSecret
	if err := json.Unmarshal(secret, &opened); err != nil || checkKeyPartValue(opened.Value) != nil {
		clear(opened.Value)
		return nil, f.tamperedError(keyPartFiles, keyNum, "the secret is not a key part")
	}
	part := &KeyPart{file.KeyPartInfo, masterkey.PatternOf(opened.Value), opened.Value}
	differs := ""
	switch {
	case opened.Description != file.Description:
		differs = fmt.Sprintf("the description is %q", opened.Description)
	case part.valuePattern.String() != file.Pattern:
		differs = fmt.Sprintf("the verification pattern is %v", part.valuePattern)
	}
	if differs != "" {
		part.Erase()
		return nil, f.tamperedError(keyPartFiles, keyNum, differs)
	}
	return part, nil
}

// RemoveKeyPart deletes the file of a key part.
func (f *Dir) RemoveKeyPart(keyNum int) error {
	return f.removeFile(keyPartFiles, keyNum, &keyPartFile{})
}

const loadsFile = "loaded-parts.json"

// Load says that a crypto unit has accepted a key part from this workstation, or may have.
type Load struct {
	Order  string `json:"order"` // digest of the order, in hex
	Number uint32 `json:"part"`  // position of the key part in the master key
}

// Loads has the loads of each key part, by KeyPartInfo.ID.
type Loads map[string][]Load

// ID identifies a key part: by its verification pattern, or else by its place on a smart card. A
// KEYNUM does not, since it is used again after a removal.
func (i *KeyPartInfo) ID() string { return cmp.Or(i.Pattern, i.Card) }

// Loads returns what RecordLoad has stored.
func (f *Dir) Loads() (Loads, error) {
	var loads Loads
	err := f.read(loadsFile, &loads)
	return loads, err
}

// RecordLoad stores that a key part was loaded, so that it is not proposed for another master key.
func (f *Dir) RecordLoad(keyNum int, load Load) error {
	part, err := f.KeyPart(keyNum)
	if err != nil {
		return err
	}
	loads, err := f.Loads()
	if err != nil || slices.Contains(loads[part.ID()], load) {
		return err
	}
	if loads == nil {
		loads = Loads{}
	}
	loads[part.ID()] = append(loads[part.ID()], load)
	return f.write(loadsFile, loads)
}
