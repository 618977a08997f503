package node

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"sync"
	"time"

	"tumbler/cluster"
)

// Sealer implements cryptounit.Sealer. A crypto unit encrypts its file unit.sealed with a random key, the file key. Sealer encrypts the file key with a sealing
// key, which is in the file sealing.key_file. An encrypted file key consists of sealedKeyFormat, a nonce, and the file key encrypted with AES-256-GCM.
type Sealer struct {
	mu               sync.Mutex
	keys             []cipher.AEAD // the first one encrypts; all of them decrypt
	path             string        // path of the file with the sealing keys
	openedWithOldKey bool          // the last call of Open needed another key than the first
}

// sealedKeyFormat is the first byte of an encrypted file key. It is authenticated too.
const sealedKeyFormat = 1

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
		block, err := aes.NewCipher(key)
		if err != nil {
			return nil, err
		}
		gcm, err := cipher.NewGCMWithRandomNonce(block)
		if err != nil {
			return nil, err
		}
		s.keys = append(s.keys, gcm)
	}
	return s, nil
}

// Seal encrypts a file key with the first sealing key.
func (s *Sealer) Seal(fileKey []byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	format := []byte{sealedKeyFormat}
	return s.keys[0].Seal(format, nil, fileKey, format), nil
}

// Open decrypts a file key with whichever sealing key encrypted it.
func (s *Sealer) Open(sealed []byte) ([]byte, error) {
	if len(sealed) == 0 || sealed[0] != sealedKeyFormat {
		return nil, errors.New("the encrypted key of the crypto unit's file has an unknown format: the file may be damaged, or come from a newer release")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, key := range s.keys {
		if fileKey, err := key.Open(nil, nil, sealed[1:], sealed[:1]); err == nil {
			s.openedWithOldKey = i > 0
			return fileKey, nil
		}
	}
	return nil, fmt.Errorf("no sealing key in %s decrypts the crypto unit's file: give the one that encrypted it", s.path)
}

// replaceKeys uses the keys of another Sealer from now on, and returns the previous ones.
func (s *Sealer) replaceKeys(keys []cipher.AEAD) (previous []cipher.AEAD) {
	s.mu.Lock()
	defer s.mu.Unlock()
	previous, s.keys = s.keys, keys
	return previous
}

// needsReseal reports whether the last call of Open needed another key than the first. Then the unit's file should be encrypted again.
func (s *Sealer) needsReseal() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.openedWithOldKey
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
	if err != nil {
		return nil, fmt.Errorf("%w (--sealing-key)", err)
	}
	return key, nil
}

// newRestoreSealer returns the Sealer for a restore. If path is empty, the configured keys also decrypt.
func newRestoreSealer(c Sealing, path string) (restoreSealer, error) {
	own, err := NewSealer(c.KeyFile)
	if err != nil || path == "" {
		return restoreSealer{own, own}, err
	}
	if problem := checkFile(path, true, "give the file with the sealing key of the unit's node"); problem != "" {
		return restoreSealer{}, errors.New(problem)
	}
	opener, err := NewSealer(path)
	return restoreSealer{own, opener}, err
}

// renewalCheckInterval is how often a node checks whether its certificates and sealing keys were replaced. SIGHUP makes it check at once.
const renewalCheckInterval = 2 * time.Second

// watchCredentials loads changed certificates and sealing keys while the node runs. If it cannot use them, it logs why, and uses the previous ones until the
// file changes again.
func (n *Node) watchCredentials(ctx context.Context) {
	path := n.config.Sealing.KeyFile
	seen := cluster.FileVersionOf(path)
	if n.sealer.needsReseal() { // the key was replaced while the node was down
		n.reloadSealingKeys()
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
		case <-ticker.C:
		}
		n.credentials.Config()
		if now := cluster.FileVersionOf(path); now != seen {
			seen = now
			n.reloadSealingKeys()
		}
	}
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
