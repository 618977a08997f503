package node

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/cluster"
)

// Sealer implements cryptounit.Sealer. A crypto unit encrypts its file unit.sealed with a random key, the file key. Sealer encrypts the file key with a sealing
// key. An encrypted file key consists of a header, a nonce, and the file key encrypted with AES-256-GCM, which also authenticates the header.
//
// The sealing key is in the file sealing.key_file, or a transit engine has encrypted it. In the second case each start of the node makes a new one, and keeps it
// in memory. So the node needs the transit engine only to start, and for checks.
type Sealer struct {
	mu               sync.Mutex
	keys             []cipher.AEAD // of sealing.key_file: the first one encrypts; all of them decrypt
	path             string        // path of that file
	openedWithOldKey bool          // the last call of Open needed another key than Seal uses

	transit           *transitKey            // nil without sealing.transit
	transitKeys       map[string]cipher.AEAD // by their headers
	transitHeader     string                 // of the key that encrypts instead of keys[0]; "" unless sealing.type is transit
	errExpired        error                  // set if the transit key has expired. Seal then uses the sealing key that Open has decrypted
	openedWithTransit bool                   // the last call of Open needed the transit key
}

// The first byte of an encrypted file key.
const (
	sealedKeyFormat    = 1 // it is the whole header
	sealedByTransitKey = 2 // the ciphertext of the sealing key follows, and a zero
)

// NewSealingKey returns the content of a new sealing.key_file.
func NewSealingKey() string {
	key := make([]byte, sealingKeySize)
	rand.Read(key)
	return base64.StdEncoding.EncodeToString(key) + "\n"
}

// NewSealer returns a Sealer with the keys in the file at path, which has the form of sealing.key_file.
func NewSealer(path string) (*Sealer, error) {
	keys, err := readSealingKeys(path)
	if err != nil {
		return nil, err
	}
	s := &Sealer{path: path}
	for _, key := range keys {
		gcm, err := newSealingCipher(key)
		if err != nil {
			return nil, err
		}
		s.keys = append(s.keys, gcm)
	}
	return s, nil
}

func newSealingCipher(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// newOpener returns a Sealer that is only for Open. It decrypts with whatever the configuration has. See transitKey for wait.
func (c Config) newOpener(wait func(problem error) error) (s *Sealer, err error) {
	if s = new(Sealer); c.Sealing.KeyFile != "" {
		if s, err = NewSealer(c.Sealing.KeyFile); err != nil {
			return nil, err
		}
	}
	if c.Sealing.Transit != nil {
		s.transit, s.transitKeys = &transitKey{*c.Sealing.Transit, c.Instance, wait}, map[string]cipher.AEAD{}
	}
	return s, nil
}

// newSealer is like newOpener, but the Sealer also encrypts, as sealing.type says.
func (c Config) newSealer(wait func(problem error) error) (*Sealer, error) {
	s, err := c.newOpener(wait)
	if err != nil || c.Sealing.Type != SealingTransit {
		return s, err
	}
	key, ciphertext, err := s.transit.newSealingKey()
	switch {
	case errors.Is(err, errTransitKeyExpired):
		s.errExpired = err
	case err != nil:
		return nil, err
	default:
		s.transitHeader = string([]byte{sealedByTransitKey}) + ciphertext + "\x00"
		s.transitKeys[s.transitHeader] = key
	}
	return s, nil
}

// Seal encrypts a file key.
func (s *Sealer) Seal(fileKey []byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key, header := s.transitKeys[s.transitHeader], []byte(s.transitHeader)
	if key == nil && s.errExpired != nil {
		return nil, s.errExpired
	}
	if key == nil {
		key, header = s.keys[0], []byte{sealedKeyFormat}
	}
	return key.Seal(slices.Clone(header), nil, fileKey, header), nil
}

// Open decrypts a file key with whichever sealing key encrypted it.
func (s *Sealer) Open(sealed []byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case bytes.HasPrefix(sealed, []byte{sealedByTransitKey}):
		return s.openWithTransit(sealed)
	case !bytes.HasPrefix(sealed, []byte{sealedKeyFormat}):
		return nil, errors.New("the encrypted key of the crypto unit's file has an unknown format: if a newer release wrote the file, run that release. " +
			"If no other release has used it, put back an intact copy")
	case s.errExpired != nil: // Seal would fail later
		return nil, s.errExpired
	case s.path == "":
		return nil, errors.New("a key file has sealed the crypto unit's file: keep it as sealing.key_file until the node has sealed the file with the transit key")
	}
	for i, key := range s.keys {
		if fileKey, err := key.Open(nil, nil, sealed[1:], sealed[:1]); err == nil {
			s.openedWithOldKey, s.openedWithTransit = i > 0 || s.transitHeader != "", false
			return fileKey, nil
		}
	}
	return nil, fmt.Errorf("no sealing key in %s decrypts the crypto unit's file: give the one that encrypted it", s.path)
}

func (s *Sealer) openWithTransit(sealed []byte) (fileKey []byte, err error) {
	if s.transit == nil {
		return nil, errors.New("a transit engine has sealed the crypto unit's file: give its key as sealing.transit")
	}
	ciphertext, rest, _ := bytes.Cut(sealed[1:], []byte{0})
	header := string(sealed[:len(sealed)-len(rest)])
	key := s.transitKeys[header]
	if key == nil {
		if key, err = s.transit.sealingKey(string(ciphertext)); err != nil {
			return nil, err
		}
	}
	if fileKey, err = key.Open(nil, nil, rest, []byte(header)); err != nil {
		return nil, errors.New("the encrypted key of the crypto unit's file is damaged")
	}
	if s.errExpired != nil {
		s.transitHeader = header
	}
	s.transitKeys[header], s.openedWithOldKey, s.openedWithTransit = key, header != s.transitHeader, true
	return fileKey, nil
}

// replaceKeys uses the keys of another Sealer from now on, and returns the previous ones.
func (s *Sealer) replaceKeys(keys []cipher.AEAD) (previous []cipher.AEAD) {
	s.mu.Lock()
	defer s.mu.Unlock()
	previous, s.keys = s.keys, keys
	return previous
}

// needsReseal reports whether the last call of Open needed another key than Seal uses. Then the unit's file should be encrypted again.
func (s *Sealer) needsReseal() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.openedWithOldKey
}

// staysWithTransit reports whether the last call of Open needed the transit key, and Seal uses it too.
func (s *Sealer) staysWithTransit() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.openedWithTransit && s.transitHeader != ""
}

// restoreSealer encrypts with the configured sealing keys, and decrypts only with those that were kept for a backup. So a restore for practice shows
// whether the right ones were kept.
type restoreSealer struct {
	*Sealer
	opener *Sealer
}

// Open decrypts the file key of the unit in the backup.
func (s restoreSealer) Open(sealed []byte) ([]byte, error) {
	key, err := s.opener.Open(sealed)
	if err != nil && bytes.HasPrefix(sealed, []byte{sealedKeyFormat}) { // the flag is of no use for a backup that a transit key has sealed
		return nil, fmt.Errorf("%w (--sealing-key)", err)
	}
	return key, err
}

// newRestoreSealer returns the Sealer for a restore. If path is empty, the configured keys also decrypt.
func newRestoreSealer(c Config, path string) (restoreSealer, error) {
	own, err := c.newSealer(nil)
	if err != nil || path == "" {
		return restoreSealer{own, own}, err
	}
	opener, err := openSealingKey(path)
	return restoreSealer{own, opener}, err
}

// openSealingKey returns the Sealer for a file that an operator has named.
func openSealingKey(path string) (*Sealer, error) {
	if problem := checkFile(path, true, "give the file with the sealing key of the unit's node"); problem != "" {
		return nil, errors.New(problem)
	}
	return NewSealer(path)
}

// renewalCheckInterval is how often a node checks whether its certificates and sealing keys were replaced. SIGHUP makes it check at once.
const renewalCheckInterval = 2 * time.Second

// watchCredentials loads changed certificates and sealing keys while the node runs. If it cannot use them, it logs why, and uses the previous ones until the
// file changes again.
func (n *Node) watchCredentials(ctx context.Context) {
	path := n.config.Sealing.KeyFile
	seen := cluster.FileVersionOf(path)
	if n.sealer.errExpired != nil {
		n.log.Warn("the transit key has expired, so the crypto unit's file keeps its sealing key, and no new node can start", "error", n.sealer.errExpired)
	}
	if n.config.Sealing.Transit != nil && n.config.Sealing.Type == SealingKeyFile {
		n.log.Warn("sealing.key_file seals this node, and sealing.transit only decrypts: to seal with it, set sealing.type to transit")
	}
	switch {
	case !n.sealer.needsReseal():
	case n.config.Sealing.Transit == nil: // the key was replaced while the node was down
		n.reloadSealingKeys()
	default:
		n.resealAfterStart()
	}
	ticker := time.NewTicker(renewalCheckInterval)
	defer ticker.Stop()
	var expiries expiryLog
	for {
		expiries.update(n)
		select {
		case <-ctx.Done():
			return
		case <-n.hangup:
			n.log.Info("received SIGHUP: checking for changed certificates and keys")
			n.startCheck.requestCheck()
		case <-ticker.C:
		}
		n.credentials.Config()
		if now := cluster.FileVersionOf(path); now != seen && n.config.Sealing.Type == SealingKeyFile {
			seen = now
			n.reloadSealingKeys()
		}
	}
}

// resealAfterStart encrypts the unit's file as sealing.type says. With a transit engine, that is the newest version of its key.
func (n *Node) resealAfterStart() {
	isSameKey := n.sealer.staysWithTransit()
	if err := n.submitter.WithSigningLock(n.unit.Reseal); err != nil {
		n.handleUnitError(err)
		n.log.Error("cannot encrypt the crypto unit's file again: keep the previous sealing key", "error", err)
		return
	}
	if isSameKey {
		n.log.Info("the crypto unit's file is sealed with the newest version of the transit key")
		return
	}
	n.log.Info("the crypto unit's file is encrypted again, and needs only the key of this sealing.type: keep the previous key for the backups that need it",
		"type", n.config.Sealing.Type)
}

// reloadSealingKeys encrypts the unit's file with the first key in the changed sealing.key_file, or logs why it cannot.
func (n *Node) reloadSealingKeys() {
	path := n.config.Sealing.KeyFile
	var err error
	if problem := checkFile(path, true, "the previous keys are still used"); problem != "" {
		err = errors.New(problem)
	} else {
		err = n.resealUnit()
	}
	if err != nil {
		n.log.Error("cannot use the changed sealing keys, still using the previous ones", "file", path, "error", err)
		return
	}
	n.log.Info("the crypto unit's file is encrypted with the first key of sealing.key_file: you can remove the other keys from it, "+
		"but keep a copy for the backups that need them", "file", path)
}

// resealUnit encrypts the unit's file with the first sealing key. One of the keys must already decrypt the file, so that the node can start again after a crash
// at any moment.
func (n *Node) resealUnit() error {
	next, err := NewSealer(n.config.Sealing.KeyFile)
	if err != nil {
		return err
	}
	previous := n.sealer.replaceKeys(next.keys)
	if err := n.submitter.WithSigningLock(n.unit.Reseal); err != nil {
		n.sealer.replaceKeys(previous)
		n.handleUnitError(err)
		return fmt.Errorf("keep the previous key on a second line until the node logs that the file is encrypted with the new one: %w", err)
	}
	return nil
}
