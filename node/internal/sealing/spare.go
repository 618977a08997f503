package sealing

import (
	"crypto/cipher"
	"crypto/hpke"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"tumbler/internal/textfile"
)

// A spare key is the second way to open a unit's file. It is a key pair of HPKE (RFC 9180) with
// ML-KEM-768 and P-256. A node has only the public half, so its disk opens nothing. Each half is
// one line of text: a prefix, the id of the pair, a colon, and the key in base64.
const (
	sparePublicPrefix = "tumbler-spare-public:"
	spareSecretPrefix = "TUMBLER-SPARE-SECRET:"
	spareInfo         = "tumbler spare key 1"
	spareIDSize       = 8 // bytes of the SHA-256 of the public half
)

// Spare is the public half of a spare key.
type Spare struct{ key hpke.PublicKey }

// ID returns the id of the spare key in hex, or "" if s is nil.
func (s *Spare) ID() string {
	if s == nil {
		return ""
	}
	return spareID(s.key)
}

func spareID(key hpke.PublicKey) string {
	sum := sha256.Sum256(key.Bytes())
	return hex.EncodeToString(sum[:spareIDSize])
}

func spareLine(prefix string, pair hpke.PublicKey, half []byte) string {
	return prefix + spareID(pair) + ":" + base64.StdEncoding.EncodeToString(half)
}

// NewSpare returns the id of a new spare key, and the contents of its two files.
func NewSpare() (id, secret, public string, err error) {
	key, err := hpke.MLKEM768P256().GenerateKey()
	if err != nil {
		return "", "", "", err
	}
	seed, err := key.Bytes()
	pair := key.PublicKey()
	return spareID(pair), spareLine(spareSecretPrefix, pair, seed) + "\n", spareLine(sparePublicPrefix, pair, pair.Bytes()) + "\n", err
}

// keyInLine returns the key in a line of spareLine. The caller must compare the line with that of
// the key: the id then shows a typing error.
func keyInLine(line string) []byte {
	key, _ := base64.StdEncoding.DecodeString(line[strings.LastIndex(line, ":")+1:])
	return key
}

func parseSpareSecret(line string) (hpke.PrivateKey, bool) {
	seed := keyInLine(line)
	key, err := hpke.MLKEM768P256().NewPrivateKey(seed)
	return key, err == nil && line == spareLine(spareSecretPrefix, key.PublicKey(), seed)
}

func parseSparePublic(line string) (hpke.PublicKey, bool) {
	key, err := hpke.MLKEM768P256().NewPublicKey(keyInLine(line))
	return key, err == nil && line == spareLine(sparePublicPrefix, key, key.Bytes())
}

// ReadSpare reads the file with the public half of a spare key.
func ReadSpare(path string) (*Spare, error) {
	data, err := textfile.Read(path)
	if err != nil {
		return nil, err
	}
	if strings.Contains(string(data), spareSecretPrefix) {
		return nil, fmt.Errorf("%s has the secret half of a spare key: move it off this machine, and give the file that ends with .pub", path)
	}
	key, ok := parseSparePublic(textfile.Trim(string(data)))
	if !ok {
		return nil, fmt.Errorf("%s is not the public half of a spare key, or is damaged: copy the file .pub of `tumbler node spare-key`", path)
	}
	return &Spare{key}, nil
}

// exportedCipher returns AES-256-GCM with a key from an HPKE context. HPKE's own encryption chooses
// its nonces in a way that Go's validated module refuses in strict mode.
func exportedCipher(export func(string, int) ([]byte, error)) (cipher.AEAD, error) {
	key, err := export("", KeySize)
	if err != nil {
		return nil, err
	}
	defer clear(key)
	return newCipher(key)
}

// seal adds the file key, encrypted for the spare key, to the result of the first way.
func (s *Spare) seal(first, fileKey []byte) ([]byte, error) {
	encapsulated, sender, err := hpke.NewSender(s.key, hpke.HKDFSHA256(), hpke.ExportOnly(), []byte(spareInfo))
	if err != nil {
		return nil, err
	}
	key, err := exportedCipher(sender.Export)
	if err != nil {
		return nil, err
	}
	header := appendField(appendField(appendField([]byte{sealedWithSpare}, first), []byte(s.ID())), encapsulated)
	return key.Seal(slices.Clone(header), nil, fileKey, header), nil
}

// openWithSpare opens a result of Spare.seal, in either way. The first way does not notice a change
// in the part of the spare key, but the unit does: its file authenticates all of sealed.
func (s *Sealer) openWithSpare(sealed []byte) (fileKey []byte, id string, err error) {
	first, rest, _ := cutField(sealed[1:])
	idField, rest, _ := cutField(rest)
	encapsulated, rest, ok := cutField(rest)
	id = string(idField)
	if sum, err := hex.DecodeString(id); !ok || err != nil || len(sum) != spareIDSize {
		return nil, "", errDamaged
	}
	secret := s.spareSecrets[id]
	if secret == nil || s.errExpired != nil {
		if fileKey, err = s.openFirstWay(first); err != nil {
			err = fmt.Errorf("%w. The spare key %s also opens the file: see docs/operate/sealing.md", err, id)
			if secret == nil && len(s.spareSecrets) > 0 {
				err = fmt.Errorf("you gave another spare key than %s: %w", id, err)
			}
		}
		return fileKey, id, err
	}
	recipient, err := hpke.NewRecipient(encapsulated, secret, hpke.HKDFSHA256(), hpke.ExportOnly(), []byte(spareInfo))
	if err != nil {
		return nil, "", errors.Join(errDamaged, err)
	}
	key, err := exportedCipher(recipient.Export)
	if err != nil {
		return nil, "", err
	}
	if fileKey, err = key.Open(nil, nil, rest, sealed[:len(sealed)-len(rest)]); err != nil {
		return nil, "", errDamaged
	}
	s.openedWithOldKey, s.keepsItsWays = true, false
	return fileKey, id, nil
}

// HasSpareSecret reports whether the key file had the secret half of a spare key when it was read.
func (s *Sealer) HasSpareSecret() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.spareSecrets) > 0
}
