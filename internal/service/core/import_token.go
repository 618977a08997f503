package core

import (
	"cmp"
	"context"
	"crypto"
	"crypto/fips140"
	"crypto/rand"
	"crypto/sha256"
	"encoding/pem"
	"errors"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// An import token lets a program import a root key so that only a crypto unit sees it. The token is
// an RSA key pair and a nonce. The program encrypts its key with the public key, and the nonce with
// its key. The private key is a system internal key, so a master key rotation rewraps it.

// Limits of an import token in IBM's interface.
const (
	minTokenLifetime     = 300 * time.Second
	defaultTokenLifetime = 600 * time.Second
	maxTokenLifetime     = 24 * time.Hour
	maxTokenRetrievals   = 500
	tokenNonceSize       = 12 // bytes
)

// ImportToken is the import token of the instance.
type ImportToken struct {
	fsm.ImportToken
	PublicKey []byte // PEM; only RetrieveImportToken returns it
}

// CreateImportToken replaces the import token of the instance with a new one, which takes seconds.
// lifetime is 5 minutes to 24 hours; 0: 10 minutes. retrievals says how often RetrieveImportToken
// returns the token: 1 to 500; 0: once.
//
// A caller whose role is only for a key ring cannot replace a token that can still be retrieved,
// since others may be about to use it.
func (s *Service) CreateImportToken(ctx context.Context, caller Caller, lifetime time.Duration, retrievals int) (ImportToken, error) {
	c, err := s.begin(ctx, caller, ActionCreateImportToken, "")
	if err != nil {
		return ImportToken{}, err
	}
	defer c.end()
	lifetime, retrievals = cmp.Or(lifetime, defaultTokenLifetime), cmp.Or(retrievals, 1)
	switch {
	case lifetime < minTokenLifetime || lifetime > maxTokenLifetime:
		return ImportToken{}, ErrInvalidField.WithDetail("expiration: %.0f seconds; want %.0f to %.0f",
			lifetime.Seconds(), minTokenLifetime.Seconds(), maxTokenLifetime.Seconds())
	case retrievals < 1 || retrievals > maxTokenRetrievals:
		return ImportToken{}, ErrInvalidField.WithDetail("maxAllowedRetrievals: %d; want 1 to %d", retrievals, maxTokenRetrievals)
	case c.view.ServiceState().MasterKeyRotationInProgress: // before the slow work
		return ImportToken{}, TranslateError(fsm.ErrMasterKeyRotationInProgress)
	}
	i, err := c.instance()
	if err == nil {
		err = c.checkMayReplace(i.ImportToken)
	}
	if err != nil {
		return ImportToken{}, err
	}
	private, err := c.generateTransportKey()
	if err != nil {
		return ImportToken{}, err
	}
	defer private.Erase()
	after, err := c.updateInstance(EncodeRequest([]any{lifetime, retrievals}), func(u *fsm.UpdateInstance) (err error) {
		if err := c.checkMayReplace(u.Settings.ImportToken); err != nil {
			return err
		}
		token := fsm.ImportToken{Key: NewID(), Nonce: make([]byte, tokenNonceSize), Created: u.At, By: u.By}
		token.Expires, token.MaxRetrievals = u.At+fsm.Time(lifetime), uint32(retrievals)
		rand.Read(token.Nonce)
		u.Settings.ImportToken = token
		u.TokenKey, err = c.newOwnedKey(token.Key, "import-token", cryptounit.UseTransport, cryptounit.KeySpec{Hidden: private}, fsm.Change{At: u.At, By: u.By})
		return err
	})
	if err != nil {
		return ImportToken{}, err
	}
	return ImportToken{ImportToken: after.ImportToken}, nil
}

// checkMayReplace returns ErrForbidden if the caller's role is only for a key ring, and somebody
// else has made a token that can still be retrieved.
func (c *call) checkMayReplace(token fsm.ImportToken) error {
	isUsable := token.Retrievals < token.MaxRetrievals && c.now().Before(token.Expires.Time())
	if _, gone := c.view.Key(token.Key); isUsable && !IsNotFound(gone) && token.By != c.apiKeyID() && !c.isAllowed(ActionCreateImportToken, ScopeInstance.satisfiedBy) {
		return ErrForbidden.WithDetail("the instance has an import token that can still be retrieved: use it. Only a Writer of the instance may replace it")
	}
	return nil
}

// generateTransportKey returns a new private key for an import token, and refreshes the view. A
// node generates one key at a time, so that the callers leave a processor for others.
func (c *call) generateTransportKey() (*cryptounit.HiddenMaterial, error) {
	c.end() // an open view keeps deleted data on the disk
	select {
	case c.service.generating <- struct{}{}:
	case <-c.ctx.Done():
		return nil, ErrTooManyRequests.WithDetail("this node is busy with other import tokens")
	}
	private, err := cryptounit.GenerateTransportKey()
	<-c.service.generating
	if err == nil {
		c.renewDeadline()
		err = c.refresh()
	}
	if err != nil {
		private.Erase()
		return nil, TranslateError(err)
	}
	return private, nil
}

// RetrieveImportToken returns the import token with its public key, and counts the retrieval. After
// the last retrieval, programs can still import keys with the token until it expires.
func (s *Service) RetrieveImportToken(ctx context.Context, caller Caller) (ImportToken, error) {
	c, err := s.begin(ctx, caller, ActionGetImportToken, "")
	if err != nil {
		return ImportToken{}, err
	}
	defer c.end()
	var out ImportToken
	err = c.withImportToken(func(token fsm.ImportToken, key cryptounit.KeyBlob) error { // first, since a call must not fail after it has made its change
		der, err := s.cfg.Unit.TransportPublicKey(key)
		out = ImportToken{token, pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der})}
		return err
	})
	if err != nil {
		return ImportToken{}, err
	}
	after, err := c.updateInstance(out.Key[:], func(u *fsm.UpdateInstance) error {
		token := &u.Settings.ImportToken
		switch {
		case token.Key != out.Key:
			return ErrConflict.WithDetail("another call has replaced the import token at the same time")
		case token.Retrievals >= token.MaxRetrievals:
			return ErrImportTokenExpired.WithDetail("the import token has no retrievals left (maxAllowedRetrievals is %d)", token.MaxRetrievals)
		}
		token.Retrievals++
		return nil
	})
	if err != nil {
		return ImportToken{}, err
	}
	if after.ImportToken.Key == out.Key {
		out.ImportToken = after.ImportToken
	}
	out.Nonce = c.nonceFor(out.ImportToken, c.keyRingOfImports())
	return out, nil
}

// nonceFor returns the nonce for an import into a key ring. With "" the nonce is for the caller,
// whatever the key ring is.
//
// All teams share the token's key, and can send each other's ciphertexts. But only who knows the
// imported key can encrypt another nonce with it. This nonce has two blocks, since another iv
// changes the first block of CBC at will.
func (c *call) nonceFor(token fsm.ImportToken, ring string) []byte {
	if !c.hasAuthorityLevel() || ring == "" && c.importsEverywhere() {
		return token.Nonce
	}
	sum := sha256.Sum256([]byte("tumbler/v1/import-nonce\x00" + string(token.Nonce) + cmp.Or(ring, "\x00"+c.apiKeyID())))
	return sum[:]
}

// withImportToken calls use with the import token and the blob of its private key, unless there is
// no token or it has expired.
func (c *call) withImportToken(use func(fsm.ImportToken, cryptounit.KeyBlob) error) error {
	return TranslateError(c.retryWithFreshView(func() error {
		i, err := c.instance()
		if err != nil {
			return err
		}
		token := i.ImportToken
		switch {
		case token.Key == fsm.ID{}:
			return ErrImportTokenNotFound.WithDetail("the instance has no import token")
		case !c.now().Before(token.Expires.Time()):
			return ErrImportTokenExpired.WithDetail("the import token expired at %s", token.Expires.Time().Format(time.RFC3339))
		}
		ended := ErrImportTokenExpired.WithDetail("a rotation of the master key has ended the import token")
		return c.withTransportKey(token.Key, ended, func(key cryptounit.KeyBlob) error { return use(token, key) })
	}))
}

// withTransportKey calls use with the blob of a key that the settings of the instance name. It
// returns unusable if the key is older than a break-in, or its material is missing.
func (c *call) withTransportKey(id fsm.ID, unusable error, use func(cryptounit.KeyBlob) error) error {
	// The record of this key has no tag. It needs none: the settings name the key, and the crypto
	// unit checks that the blob belongs to it.
	record, err := c.view.Key(id)
	if err == nil && c.view.Retirement().BreakIn.Exposes(record.CurrentVersion()) {
		return unusable
	}
	var key cryptounit.KeyBlob
	if err == nil {
		key, err = c.currentBlob(id, record.CurrentVersion())
	}
	if IsNotFound(err) || errors.Is(err, fsm.ErrQuarantined) {
		return unusable
	}
	if err != nil {
		return err
	}
	return c.reportDamage(record.CurrentVersion(), use(key))
}

// Algorithms with which a payload can be encrypted for the import token.
const (
	AlgorithmSHA256 = "RSAES_OAEP_SHA_256"
	AlgorithmSHA1   = "RSAES_OAEP_SHA_1"
)

// Encryption says that the payload of a root key is encrypted for the import token, and how.
type Encryption struct {
	Algorithm      string // AlgorithmSHA256 or AlgorithmSHA1; "": the first
	EncryptedNonce []byte // see cryptounit.EncryptedImport
	IV             []byte
}

// checkPayload returns an error unless a key of this kind can have the payload. payload is nil if
// the crypto unit makes the material, and e is nil unless the payload is encrypted.
func checkPayload(payload []byte, e *Encryption, extractable bool) error {
	switch {
	case e == nil && payload == nil:
		return nil
	case e == nil && extractable:
		return checkStandardPayload("payload", len(payload))
	case e == nil:
		return checkRootPayload(len(payload))
	case extractable:
		return ErrRootKeyRequired.WithDetail("encryptedNonce, iv, encryptionAlgorithm: only a root key can be imported with an import token")
	case len(payload) == 0 || len(e.EncryptedNonce) == 0 || len(e.IV) == 0:
		return ErrInvalidField.WithDetail("payload, encryptedNonce, iv: an import with an import token needs all three")
	case e.Algorithm != "" && e.Algorithm != AlgorithmSHA256 && e.Algorithm != AlgorithmSHA1:
		return ErrInvalidField.WithDetail("encryptionAlgorithm: %q; want %s or %s", Printable(e.Algorithm), AlgorithmSHA256, AlgorithmSHA1)
	case e.Algorithm == AlgorithmSHA1 && fips140.Enforced():
		return ErrInvalidField.WithDetail("encryptionAlgorithm: this node runs in strict FIPS mode, which does not allow SHA-1: use %s", AlgorithmSHA256)
	}
	return nil
}

// newKeySpec describes new material for the crypto unit. If e is not nil, the unit decrypts the
// payload for the key ring in m, and the caller must erase the field Hidden of the result.
func (c *call) newKeySpec(h cryptounit.Header, m *fsm.KeyMetadata, payload []byte, e *Encryption) (cryptounit.KeySpec, error) {
	if e == nil {
		return cryptounit.KeySpec{Header: h, Material: payload, Size: generatedKeySize}, nil
	}
	spec := cryptounit.KeySpec{Header: h}
	if err := c.checkMayOpenImports(m.KeyRing); err != nil {
		return spec, err
	}
	encrypted := cryptounit.EncryptedImport{Payload: payload, Hash: crypto.SHA256, EncryptedNonce: e.EncryptedNonce, IV: e.IV}
	if e.Algorithm == AlgorithmSHA1 {
		encrypted.Hash = crypto.SHA1
	}
	err := c.withImportToken(func(token fsm.ImportToken, key cryptounit.KeyBlob) (err error) {
		for _, ring := range []string{"", m.KeyRing} {
			encrypted.Nonce = c.nonceFor(token, ring)
			if spec.Hidden, err = c.service.cfg.Unit.OpenImport(key, encrypted); !errors.Is(err, cryptounit.ErrNotAuthentic) {
				return err
			}
		}
		return ErrIncorrectNonce.WithDetail("payload, encryptedNonce, iv and encryptionAlgorithm do not fit each other and the current import token: "+
			"retrieve it for the key ring %q", m.KeyRing)
	})
	return spec, err
}
