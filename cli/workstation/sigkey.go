package workstation

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"

	"tumbler/cryptounit/order"
)

// SigKeyInfo is the unencrypted part of a signature key's file. It is compared with the secret
// before the key is used.
type SigKeyInfo struct {
	KeyNum               int    `json:"keynum"`
	Name                 string `json:"name"`
	SubjectKeyIdentifier string `json:"subject_key_identifier"` // 64 hex digits, as order.SKI
	PublicKey            []byte `json:"public_key"`             // DER, SubjectPublicKeyInfo
	Card                 string `json:"card,omitempty"`         // PKCS #11 URI, if the key is on a smart card
}

// SigKey is an opened signature key.
type SigKey struct {
	SigKeyInfo
	key *ecdsa.PrivateKey
}

// Format writes the name in every format, and never the key.
func (k SigKey) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, k.SigKeyInfo.String()) }

func (k *SigKey) Info() SigKeyInfo { return k.SigKeyInfo }

func (k *SigKey) Public() *ecdsa.PublicKey { return &k.key.PublicKey }

// SignMessage signs the SHA-512 of a message.
func (k *SigKey) SignMessage(message []byte) ([]byte, error) {
	return order.KeySigner{Key: k.key}.SignMessage(message)
}

// Administrator returns the entry for a list of administrators.
func (i SigKeyInfo) Administrator() order.Administrator {
	return order.Administrator{Name: i.Name, Key: i.PublicKey}
}

// String returns the name and the short identifier, as prompts show them.
func (i SigKeyInfo) String() string {
	return fmt.Sprintf("%s (%s...)", i.Name, ShortSKI(i.SubjectKeyIdentifier))
}

// ShortSKI returns the first 30 hex digits, as lists show them.
func ShortSKI(ski string) string { return ski[:min(len(ski), 30)] }

// sigKeyFile is the file of a signature key.
type sigKeyFile struct {
	SigKeyInfo
	sealedHeader
}

func (i *SigKeyInfo) setKeyNum(n int)  { i.KeyNum = n }
func (i *SigKeyInfo) cardURI() string  { return i.Card }
func (i *SigKeyInfo) checkName() error { return order.CheckAdministratorName(i.Name) }

// sigKeySecret is the encrypted part of the file, as JSON.
type sigKeySecret struct {
	Name string `json:"name"`
	Key  []byte `json:"key"` // DER, PKCS #8
}

// AddSigKey creates a P-521 signature key, protected by a password, under the lowest free number.
func (f *Dir) AddSigKey(name, password string) (SigKeyInfo, error) {
	if err := errors.Join(order.CheckAdministratorName(name), CheckPassword(password, name)); err != nil {
		return SigKeyInfo{}, err
	}
	key, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		return SigKeyInfo{}, err
	}
	info, err := NewSigKeyInfo(name, &key.PublicKey)
	if err != nil {
		return SigKeyInfo{}, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return SigKeyInfo{}, err
	}
	defer clear(der)
	secret, err := json.Marshal(sigKeySecret{name, der})
	if err != nil {
		return SigKeyInfo{}, err
	}
	defer clear(secret)
	file := sigKeyFile{SigKeyInfo: info}
	err = f.addSealed(sigKeyFiles, &file, secret, password)
	return file.SigKeyInfo, err
}

// AddCardSigKey writes the file of a signature key on a smart card, where the name is its label.
func (f *Dir) AddCardSigKey(name, uri string, key *ecdsa.PublicKey) (SigKeyInfo, error) {
	info, err := NewSigKeyInfo(name, key)
	if err != nil {
		return SigKeyInfo{}, err
	}
	info.Card = uri
	existing, err := f.SigKeys()
	if err != nil {
		return SigKeyInfo{}, err
	}
	for _, e := range existing {
		if e.SubjectKeyIdentifier == info.SubjectKeyIdentifier {
			return SigKeyInfo{}, fmt.Errorf("KEYNUM %d, %v, already is this key", e.KeyNum, e)
		}
	}
	file := sigKeyFile{SigKeyInfo: info}
	err = f.addCard(sigKeyFiles, &file)
	return file.SigKeyInfo, err
}

// CardSigKey is an opened signature key on a smart card.
type CardSigKey struct {
	SigKeyInfo
	order.Signer
}

func (k *CardSigKey) Info() SigKeyInfo { return k.SigKeyInfo }

// Format writes the name in every format, and never the key.
func (k CardSigKey) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, k.SigKeyInfo.String()) }

// OpenCardSigKey compares the file of a signature key with the key on the card, and returns the
// key.
func (f *Dir) OpenCardSigKey(keyNum int, label string, signer order.Signer) (*CardSigKey, error) {
	shown, err := f.SigKey(keyNum)
	if err != nil {
		return nil, err
	}
	info, err := NewSigKeyInfo(label, signer.Public())
	if err != nil {
		return nil, err
	}
	if info.Name != shown.Name || info.SubjectKeyIdentifier != shown.SubjectKeyIdentifier || !bytes.Equal(info.PublicKey, shown.PublicKey) {
		return nil, f.tamperedError(sigKeyFiles, keyNum, fmt.Sprintf("the key on the smart card is %v", info))
	}
	return &CardSigKey{shown, signer}, nil
}

// SigKeys lists the signature keys by number, without checking their secrets.
func (f *Dir) SigKeys() ([]SigKeyInfo, error) {
	return listFiles(f, sigKeyFiles, func(file *sigKeyFile) SigKeyInfo { return file.SigKeyInfo })
}

// SigKey returns the unencrypted part of a signature key's file. It returns ErrNotFound if there is
// no such file.
func (f *Dir) SigKey(keyNum int) (SigKeyInfo, error) {
	var file sigKeyFile
	err := f.loadFile(sigKeyFiles, keyNum, &file)
	return file.SigKeyInfo, err
}

// OpenSigKey opens a signature key with its password, and compares it with the unencrypted part of
// the file.
func (f *Dir) OpenSigKey(keyNum int, password string) (*SigKey, error) {
	var file sigKeyFile
	secret, err := f.openSecret(sigKeyFiles, keyNum, &file, password)
	if err != nil {
		return nil, err
	}
	defer clear(secret)
	tampered := func(what string) error { return f.tamperedError(sigKeyFiles, keyNum, what) }
	var opened sigKeySecret
	if err := json.Unmarshal(secret, &opened); err != nil {
		return nil, tampered("the secret is not a signature key")
	}
	defer clear(opened.Key)
	parsed, err := x509.ParsePKCS8PrivateKey(opened.Key)
	key, ok := parsed.(*ecdsa.PrivateKey)
	if err != nil || !ok || key.Curve != elliptic.P521() {
		return nil, tampered("the secret is not a P-521 key")
	}
	info, err := NewSigKeyInfo(opened.Name, &key.PublicKey)
	if err != nil {
		return nil, err
	}
	switch {
	case info.Name != file.Name:
		return nil, tampered(fmt.Sprintf("the name is %q", info.Name))
	case info.SubjectKeyIdentifier != file.SubjectKeyIdentifier:
		return nil, tampered("the subject key identifier is " + info.SubjectKeyIdentifier)
	case !bytes.Equal(info.PublicKey, file.PublicKey):
		return nil, tampered("the public key is different")
	}
	info.KeyNum = keyNum
	return &SigKey{info, key}, nil
}

// RemoveSigKey deletes the file of a signature key, and removes it from the current keys.
func (f *Dir) RemoveSigKey(keyNum int) error {
	if err := f.removeFile(sigKeyFiles, keyNum, &sigKeyFile{}); err != nil {
		return err
	}
	selected, err := f.SelectedSigKeys()
	if err != nil {
		return err
	}
	if rest := slices.DeleteFunc(selected, func(n int) bool { return n == keyNum }); len(rest) != len(selected) {
		return f.SelectSigKeys(rest)
	}
	return nil
}

// NewSigKeyInfo describes a public key. It returns an error if an administrator cannot have this
// name.
func NewSigKeyInfo(name string, public *ecdsa.PublicKey) (SigKeyInfo, error) {
	if err := order.CheckAdministratorName(name); err != nil {
		return SigKeyInfo{}, err
	}
	der, err := x509.MarshalPKIXPublicKey(public)
	if err != nil {
		return SigKeyInfo{}, err
	}
	ski, err := order.SKIOf(public)
	if err != nil {
		return SigKeyInfo{}, err
	}
	return SigKeyInfo{Name: name, SubjectKeyIdentifier: ski.String(), PublicKey: der}, nil
}
