package core

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// generatedPlaintextSize is the size in bytes of the plaintext that Wrap makes if the caller gives
// none.
const generatedPlaintextSize = 32

// IVSize is the size of the iv that cryptounit.Unit.Wrap returns, in bytes.
const IVSize = 12

// Wrapped is the result of Wrap, Unwrap and Rewrap.
type Wrapped struct {
	Plaintext        []byte   // the plaintext that Unwrap decrypted, or that Wrap made because the caller gave none
	Ciphertext       string   // made with the current version of the key. "" from Unwrap if the given ciphertext was made with the current version already
	Version          Version  // the version with which the given ciphertext was made; from Wrap, the version that made Ciphertext
	RewrappedVersion *Version // from Unwrap and Rewrap, the version that made Ciphertext; nil if there is none
}

// Wrap encrypts plaintext with the current version of a root key. If plaintext is nil, it encrypts
// 32 random bytes, and also returns them. To unwrap the ciphertext, a caller must give the same aad
// (additional authenticated data).
func (s *Service) Wrap(ctx context.Context, caller Caller, idOrAlias string, plaintext []byte, aad []string) (Wrapped, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionWrap, idOrAlias)
	if err != nil {
		return Wrapped{}, err
	}
	defer c.end()
	if err := CheckAAD(aad); err != nil {
		return Wrapped{}, err
	}
	var out Wrapped
	if plaintext == nil {
		plaintext = make([]byte, generatedPlaintextSize)
		rand.Read(plaintext)
		out.Plaintext = plaintext
	} else if err := checkStandardPayload("plaintext", len(plaintext)); err != nil {
		return Wrapped{}, err
	}
	if err := c.checkRootKey(key, fsm.KeyActive); err != nil {
		return Wrapped{}, err
	}
	out.Version = versionOf(key.CurrentVersion())
	out.Ciphertext, err = c.wrapUnder(key, key.CurrentVersion(), plaintext, aad)
	if err != nil {
		return Wrapped{}, err
	}
	return out, nil
}

// Unwrap decrypts a ciphertext that Wrap returned. If the key has a newer version by now, the
// result also has a new ciphertext, made with that version. The copy of a root key also decrypts
// what its old service has made, and then always returns a new ciphertext: see SwitchBridgeOn.
func (s *Service) Unwrap(ctx context.Context, caller Caller, idOrAlias, ciphertext string, aad []string) (Wrapped, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionUnwrap, idOrAlias)
	if err != nil {
		return Wrapped{}, err
	}
	defer c.end()
	return c.unwrapAndRewrap(key, ciphertext, aad, false)
}

// Rewrap decrypts a ciphertext, and encrypts its plaintext with the current version of the key. It
// does not return the plaintext.
func (s *Service) Rewrap(ctx context.Context, caller Caller, idOrAlias, ciphertext string, aad []string) (Wrapped, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionRewrap, idOrAlias)
	if err != nil {
		return Wrapped{}, err
	}
	defer c.end()
	out, err := c.unwrapAndRewrap(key, ciphertext, aad, true)
	clear(out.Plaintext)
	out.Plaintext = nil
	return out, err
}

// unwrapAndRewrap decrypts a ciphertext. If an older version of the key made it, or if always is
// true, it also encrypts the plaintext with the current version.
func (c *call) unwrapAndRewrap(key fsm.Key, text string, aad []string, always bool) (Wrapped, error) {
	if err := c.checkRootKey(key, fsm.KeyActive, fsm.KeyDeactivated); err != nil {
		return Wrapped{}, err
	}
	wrapped, err := c.parseCiphertext(key, text, aad)
	if err != nil && c.service.bridge != nil && IsOldCiphertext(key, text) {
		return c.unwrapOld(key, text, aad)
	}
	if err != nil {
		return Wrapped{}, err
	}
	out := Wrapped{Version: versionOf(wrapped.version)}
	_, err = c.withVersion(key, wrapped.version.Number, func(_ *cryptounit.Unit, material cryptounit.KeyBlob) (err error) {
		out.Plaintext, err = c.decrypt(wrapped, material)
		return err
	})
	if errors.Is(err, cryptounit.ErrNotAuthentic) {
		return Wrapped{}, ErrInvalidCiphertext.WithDetail("the ciphertext was changed, or the aad is not the one that it was wrapped with").WithCause(err)
	}
	if err != nil {
		return Wrapped{}, TranslateError(err)
	}
	current := key.CurrentVersion()
	if current.ID == wrapped.version.ID && !always || c.skipsRewrap(key) {
		return out, nil
	}
	if out.Ciphertext, err = c.wrapUnder(key, current, out.Plaintext, aad); err != nil {
		return Wrapped{}, err
	}
	newer := versionOf(current)
	out.RewrappedVersion = &newer
	return out, nil
}

// wrapUnder encrypts plaintext with one version of a key.
func (c *call) wrapUnder(key fsm.Key, version fsm.KeyVersion, plaintext []byte, aad []string) (string, error) {
	wrap := (*cryptounit.Unit).WrapXAES
	if c.view.Cluster().FeatureLevel < fsm.RetirementLevel { // other nodes may not know XAES yet
		wrap = (*cryptounit.Unit).Wrap
	}
	var out string
	err := c.withMaterial(key, version, func(material cryptounit.KeyBlob) error {
		iv, sealed, err := wrap(c.service.cfg.Unit, material, plaintext, AdditionalData(version.ID, aad))
		if err == nil {
			out = encodeCiphertext(version.ID, iv, sealed)
		}
		return err
	})
	if err != nil {
		return "", TranslateError(err)
	}
	return out, nil
}

// checkRootKey returns an error unless the key is a root key, and in one of the given states.
func (c *call) checkRootKey(key fsm.Key, states ...fsm.KeyState) error {
	if key.Metadata.Extractable {
		return ErrRootKeyRequired.WithDetail("key %s is a standard key; only a root key can wrap and unwrap", FormatID(key.ID))
	}
	if key.Metadata.Algorithm != "" {
		return ErrRootKeyRequired.WithDetail("key %s is a %s; only a root key can wrap and unwrap", FormatID(key.ID), kindOf(key))
	}
	if !slices.Contains(states, key.StateAt(fsm.TimeOf(c.now()))) {
		return c.keyStateError(key)
	}
	return nil
}

// ciphertext is a parsed ciphertext, with the additional authenticated data that it was wrapped
// with.
type ciphertext struct {
	version       fsm.KeyVersion // the version of the key that made the ciphertext
	iv, data, aad []byte
}

// parseCiphertext parses a text that Wrap returned for this key and this aad.
func (c *call) parseCiphertext(key fsm.Key, text string, aad []string) (none ciphertext, err error) {
	if err := CheckAAD(aad); err != nil {
		return none, err
	}
	id, iv, data, err := decodeCiphertext(text)
	if err != nil {
		return none, err
	}
	if version, found := c.view.VersionByID(&key, id); found {
		return ciphertext{version, iv, data, AdditionalData(id, aad)}, nil
	}
	if below := key.Metadata.Transit.MinAvailable; below > 1 {
		return none, c.withLoss(ErrInvalidCiphertext.WithDetail(
			"key %s did not make this ciphertext, or one of its versions below %d did, which were trimmed", FormatID(key.ID), below))
	}
	if c.view.Loss().At != 0 { // a lost version of the key may have made it
		return none, c.withLoss(ErrInvalidCiphertext.WithDetail(
			"key %s has no version %s, which made this ciphertext", FormatID(key.ID), FormatID(id)))
	}
	return none, ErrInvalidCiphertext.WithDetail("key %s did not make this ciphertext", FormatID(key.ID))
}

// decrypt returns the plaintext of a ciphertext, or cryptounit.ErrNotAuthentic if the ciphertext
// was not made with this material.
func (c *call) decrypt(w ciphertext, material cryptounit.KeyBlob) ([]byte, error) {
	if len(w.iv) == IVSize { // made below fsm.RetirementLevel
		return c.service.cfg.Unit.Unwrap(material, w.iv, w.data, w.aad)
	}
	return c.service.cfg.Unit.UnwrapXAES(material, w.iv, w.data, w.aad)
}

// ciphertextVersion is the version of the ciphertext format. It must never change, since clients
// store ciphertexts.
const ciphertextVersion = "4.0.0"

// wrappedData is the JSON in a ciphertext, which is then encoded in base64. Every ciphertext has
// only one valid encoding.
type wrappedData struct {
	Ciphertext []byte `json:"ciphertext"`
	IV         []byte `json:"iv"`
	Version    string `json:"version"`
	Handle     string `json:"handle"` // id of the version of the key
}

// encodeCiphertext returns the text that a client gets from a wrap: wrappedData, in base64.
func encodeCiphertext(version fsm.ID, iv, ciphertext []byte) string {
	data := wrappedData{Ciphertext: ciphertext, IV: iv, Version: ciphertextVersion, Handle: FormatID(version)}
	raw, _ := json.Marshal(data) // it has only bytes and texts
	return base64.StdEncoding.EncodeToString(raw)
}

var errMalformedCiphertext = ErrInvalidCiphertext.WithDetail("the ciphertext is malformed: give exactly the text that a wrap returned")

// decodeCiphertext is the inverse of encodeCiphertext.
func decodeCiphertext(s string) (version fsm.ID, iv, ciphertext []byte, err error) {
	raw, err := base64.StdEncoding.Strict().DecodeString(s)
	if err != nil {
		return version, nil, nil, errMalformedCiphertext
	}
	var e wrappedData
	if json.Unmarshal(raw, &e) != nil || e.Version != ciphertextVersion || len(e.IV) == 0 || len(e.Ciphertext) == 0 {
		return version, nil, nil, errMalformedCiphertext
	}
	version, ok := ParseID(e.Handle)
	if !ok || encodeCiphertext(version, e.IV, e.Ciphertext) != s { // this also rejects further fields
		return fsm.ID{}, nil, nil, errMalformedCiphertext
	}
	return version, e.IV, e.Ciphertext, nil
}

// WrapLabel begins the additional authenticated data of every wrap.
const WrapLabel = "tumbler/v1/wrap\x00"

// AdditionalData encodes the additional authenticated data of a ciphertext: the id of the key's
// version and the caller's strings. It writes the length of each string, so that different lists
// never give the same bytes.
func AdditionalData(version fsm.ID, aad []string) []byte {
	out := append(append(make([]byte, 0, 64), WrapLabel...), version[:]...)
	out = binary.BigEndian.AppendUint32(out, uint32(len(aad)))
	for _, s := range aad {
		out = binary.BigEndian.AppendUint32(out, uint32(len(s)))
		out = append(out, s...)
	}
	return out
}
