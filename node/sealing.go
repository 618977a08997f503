package node

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/rest"
	"tumbler/cryptounit"
	"tumbler/internal/textfile"
	"tumbler/node/internal/sealing"
	"tumbler/reconcile"
)

// Sealer implements cryptounit.Sealer. A crypto unit encrypts its file unit.sealed with a random
// key, the file key. Sealer encrypts the file key with a sealing key from sealing.key_file.
type Sealer sealing.Sealer

// NewSealingKey returns the content of a new sealing.key_file.
func NewSealingKey() string { return sealing.NewKeyFile() }

// NewSealer returns a Sealer with the keys in the file at path, which has the form of
// sealing.key_file.
func NewSealer(path string) (*Sealer, error) {
	s, err := sealing.FromKeyFile(path)
	return (*Sealer)(s), err
}

// Seal encrypts a file key.
func (s *Sealer) Seal(fileKey []byte) ([]byte, error) { return (*sealing.Sealer)(s).Seal(fileKey) }

// Open decrypts a file key with whichever sealing key encrypted it.
func (s *Sealer) Open(sealed []byte) ([]byte, error) { return (*sealing.Sealer)(s).Open(sealed) }

// Transit is a key in the transit engine of another Tumbler, or of OpenBao or Vault. A node calls
// it when it starts, and for checks.
type Transit struct {
	// Addresses has https://host:port of one or more servers, which the node tries in turn.
	// Required.
	Addresses []string `yaml:"addresses"`
	// Key is the name of the key. In a Tumbler give the id of a root key, since an alias can move
	// to another key. Required.
	Key string `yaml:"key"`
	// Mount is the path of the engine. Default transit.
	Mount string `yaml:"mount"`
	// TokenFile has the token. For a Tumbler that is an API key with the role Reader for the key.
	// Only its owner and group may be able to read the file. Required.
	TokenFile string `yaml:"token_file"`
	// CA is a PEM file with the CA of the servers. Default: the CAs of this machine.
	CA string `yaml:"ca"`
}

func (v *validation) checkTransit(t *Transit) {
	for _, address := range t.Addresses {
		if u, err := url.Parse(address); err != nil || u.Scheme != "https" || u.Host == "" || strings.TrimSuffix(address, "/") != "https://"+u.Host {
			v.addProblem("sealing.transit.addresses", "%q is not https://host:port", address)
		}
	}
	for _, required := range []struct {
		key, what string
		isGiven   bool
	}{
		{"addresses", "a list of https://host:port", len(t.Addresses) > 0},
		{"key", "the name of the key", t.Key != ""},
		{"token_file", "a file with the token or API key", t.TokenFile != ""},
	} {
		if !required.isGiven {
			v.addProblem("sealing.transit."+required.key, "is missing: give %s", required.what)
		}
	}
}

// readCredentials reads the token and the CA. An error is a *ConfigError.
func (t Transit) readCredentials() (token []byte, authorities *x509.CertPool, err error) {
	secret, err := textfile.ReadSecret(t.TokenFile)
	if err != nil {
		return nil, nil, &ConfigError{"sealing.transit.token_file", err.Error()}
	}
	if authorities, err = readServerCA(t.CA); err != nil {
		return nil, nil, &ConfigError{"sealing.transit.ca", err.Error()}
	}
	return []byte(secret), authorities, nil
}

// newOpener returns a sealer that is only for Open. It decrypts with whatever the configuration
// has. See sealing.Transit for wait.
func (c Config) newOpener(wait func(problem error) error) (*sealing.Sealer, error) {
	s, err := sealing.NewOpener(c.Sealing.KeyFile, c.transitEngine(wait))
	if err != nil {
		return nil, err
	}
	if path := c.Sealing.tpm(); path != "" {
		s.TPM = sealing.TPM(path)
	}
	if c.Sealing.PKCS11 != nil {
		s.Token = c.tokenKey()
	}
	return s, nil
}

// transitEngine returns the client for sealing.transit, or nil if the configuration has none.
func (c Config) transitEngine(wait func(problem error) error) *sealing.Transit {
	t := c.Sealing.Transit
	if t == nil {
		return nil
	}
	return &sealing.Transit{
		Addresses: t.Addresses, Key: t.Key, Mount: t.Mount, Credentials: t.readCredentials, Wait: wait,
		IsOwnInstance: func(h http.Header) bool { return strings.EqualFold(h.Get(rest.HeaderInstance), c.Instance) },
	}
}

// newSealer is like newOpener, but the sealer also encrypts, as sealing.type says.
func (c Config) newSealer(wait func(problem error) error) (*sealing.Sealer, error) {
	s, err := c.newOpener(wait)
	if err != nil {
		return nil, err
	}
	if s.Spare, err = c.Sealing.readSpare(); err != nil {
		return nil, err
	}
	switch c.Sealing.Type {
	case SealingKeyFile:
		err = s.CheckKeyFile()
	case SealingTransit:
		err = s.SealWithTransit()
	case SealingTPM:
		err = s.SealWithTPM()
	case SealingPKCS11:
		err = s.SealWithToken()
	}
	if err != nil {
		return nil, err
	}
	return s, nil
}

// waitForTransit returns sealing.Transit.Wait for a node that starts. The transit engine may be
// starting too.
func waitForTransit(ctx context.Context, systemd *systemdReporter, log hclog.Logger) func(error) error {
	var logged time.Time
	return func(problem error) error {
		systemd.notify("", "waiting for the transit engine: "+problem.Error())
		if time.Since(logged) > time.Minute {
			logged = time.Now()
			log.Warn("waiting for the transit engine, without which the crypto unit's file cannot be decrypted", "error", problem)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Second):
			return nil
		}
	}
}

// restoreSealer encrypts with the configured sealing keys, and decrypts only with those that were
// kept for a backup. So a restore for practice shows whether the right ones were kept.
type restoreSealer struct {
	*sealing.Sealer
	opener *sealing.Sealer
}

// Open decrypts the file key of the unit in the backup.
func (s restoreSealer) Open(sealed []byte) ([]byte, error) {
	key, err := s.opener.Open(sealed)
	if err != nil && sealing.OpensWithKeyFile(sealed) { // otherwise the flag is of no use
		return nil, fmt.Errorf("%w (--sealing-key)", err)
	}
	return key, err
}

// newRestoreSealer returns the Sealer for a restore. If path is empty, the configured keys also
// decrypt.
func newRestoreSealer(c Config, path string) (restoreSealer, error) {
	own, err := c.newSealer(nil)
	if err != nil || path == "" {
		return restoreSealer{own, own}, err
	}
	opener, err := openSealingKey(path)
	return restoreSealer{own, opener}, err
}

// openSealingKey returns the Sealer for a file that an operator has named.
func openSealingKey(path string) (*sealing.Sealer, error) {
	if problem := checkFile(path, true, "give the file with the sealing key of the unit's node"); problem != "" {
		return nil, errors.New(problem)
	}
	return sealing.FromKeyFile(path)
}

// resealer encrypts the crypto unit's file again when its sealing key changes.
type resealer struct {
	config          *Config
	log             hclog.Logger
	unit            *cryptounit.Unit
	sealer          *sealing.Sealer
	submitter       *reconcile.StatementSubmitter
	handleUnitError func(error)

	isSealedAsConfigured atomic.Bool   // false until a start has sealed the unit's file again, if it must
	sealedSince          atomic.Uint64 // see schedule.Judge.Present
}

// start warns of doubtful settings, and seals the file as the configuration says.
func (r *resealer) start() {
	if r.sealer.Expired() != nil {
		r.log.Warn("the transit key has expired, so the crypto unit's file keeps its sealing key, and no new node can start", "error", r.sealer.Expired())
	}
	if r.config.Sealing.Transit != nil && r.config.Sealing.Type == SealingKeyFile {
		r.log.Warn("sealing.key_file seals this node, and sealing.transit only decrypts: to seal with it, set sealing.type to transit")
	}
	if s := r.config.Sealing; !s.isHardware() && (s.PKCS11 != nil || s.TPMDevice != "") {
		r.log.Warn("the TPM or token of this node only decrypts: to seal with it, set sealing.type to tpm or pkcs11")
	}
	switch {
	case !r.sealer.NeedsReseal():
		r.isSealedAsConfigured.Store(true)
	case r.config.Sealing.hasOnlyFiles(): // the key was replaced while the node was down
		r.reloadSealingKeys()
	default:
		r.resealAfterStart()
	}
}

// resealAfterStart encrypts the unit's file as sealing.type says. With a transit engine, that is
// the newest version of its key.
func (r *resealer) resealAfterStart() {
	isSameKey := r.sealer.KeepsItsWays()
	if err := r.submitter.WithSigningLock(r.unit.Reseal); err != nil {
		r.handleUnitError(err)
		r.log.Error("cannot encrypt the crypto unit's file again: keep the previous sealing key", "error", err)
		return
	}
	r.isSealedAsConfigured.Store(true)
	if isSameKey && r.config.Sealing.isHardware() {
		r.log.Info("the crypto unit's file has a new sealing key from its device")
		return
	}
	if isSameKey {
		r.log.Info("the crypto unit's file is sealed with the newest version of the transit key")
		return
	}
	r.sealedSince.Store(r.unit.Status().Generation)
	r.log.Info("the crypto unit's file is encrypted again, and needs only the key of this sealing.type: keep the previous key for the backups that need it",
		"type", r.config.Sealing.Type, "spare_key", r.sealer.Spare.ID())
}

// reloadSealingKeys encrypts the unit's file with the first key in the changed sealing.key_file, or
// logs why it cannot.
func (r *resealer) reloadSealingKeys() {
	path := r.config.Sealing.KeyFile
	var err error
	if problem := checkFile(path, true, "the previous keys are still used"); problem != "" {
		err = errors.New(problem)
	} else {
		err = r.resealUnit()
	}
	if err != nil {
		r.log.Error("cannot use the changed sealing keys, still using the previous ones", "file", path, "error", err)
		return
	}
	if r.isSealedAsConfigured.Store(true); r.sealer.NeedsReseal() { // that is about the replaced file
		r.sealedSince.Store(r.unit.Status().Generation)
	}
	r.log.Info("the crypto unit's file is encrypted with the first key of sealing.key_file: you can remove the other keys from it, "+
		"but keep a copy for the backups that need them", "file", path)
}

// resealUnit encrypts the unit's file with the first sealing key. One of the keys must already
// decrypt the file, so that the node can start again after a crash at any moment.
func (r *resealer) resealUnit() error {
	next, err := sealing.FromKeyFile(r.config.Sealing.KeyFile)
	if err == nil {
		err = next.CheckKeyFile()
	}
	if err != nil {
		return err
	}
	undo := r.sealer.ReplaceKeys(next)
	if err := r.submitter.WithSigningLock(r.unit.Reseal); err != nil {
		undo()
		r.handleUnitError(err)
		return fmt.Errorf("keep the previous key on a second line until the node logs that the file is encrypted with the new one: %w", err)
	}
	return nil
}
