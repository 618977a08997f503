package node

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"

	"tumbler/api/client"
	"tumbler/internal/textfile"
	"tumbler/keystore"
	"tumbler/keystore/pkcs11"
	"tumbler/label"
	"tumbler/node/internal/sealing"
)

// DefaultTPMDevice is the first TPM 2.0 of a Linux machine, behind the kernel's resource manager.
const DefaultTPMDevice = "/dev/tpmrm0"

// Limits of sealing.pkcs11, in bytes.
const maxTokenLabel, maxKeyLabel, maxPIN = 32, 64, 256

// TokenKey is an AES key in a PKCS #11 token. A node uses it when it starts, and for checks. All
// fields are required.
type TokenKey struct {
	// Module is the path of the PKCS #11 library.
	Module string `yaml:"module"`
	// Token is the label of the token, with at most 32 bytes.
	Token string `yaml:"token"`
	// Key is the label of the key, with at most 64 bytes.
	Key string `yaml:"key"`
	// PINFile has the PIN of the token's user. Only its owner and group may be able to read it.
	PINFile string `yaml:"pin_file"`
}

// NewSpareKey returns the id of a new spare key, the content of its secret file, and that of
// sealing.spare_public_key.
func NewSpareKey() (id, secret, public string, err error) { return sealing.NewSpare() }

// CheckSealing tries the spare key of the configuration, and the device or the transit engine that
// seals. It does not read the crypto unit's file.
func (c Config) CheckSealing() error {
	_, err := c.newSealer(nil)
	return err
}

func (s Sealing) isHardware() bool { return s.Type == SealingTPM || s.Type == SealingPKCS11 }

// hasOnlyFiles reports whether the node opens its file without a device or a transit engine.
func (s Sealing) hasOnlyFiles() bool { return s.Transit == nil && s.PKCS11 == nil && s.tpm() == "" }

// tpm returns the path of the node's TPM, or "".
func (s Sealing) tpm() string {
	if s.TPMDevice == "" && s.Type == SealingTPM {
		return DefaultTPMDevice
	}
	return s.TPMDevice
}

// rawTPM matches a device that only one process can open, and that keeps what a killed one leaves.
var rawTPM = regexp.MustCompile(`^/dev/tpm[0-9]+$`)

func (v *validation) checkHardware(s Sealing) {
	checkPath := func(key, path string) {
		if err := label.CheckPath(path); err != nil && path != "" {
			v.addProblem(key, "%q: %v", path, err)
		}
	}
	checkPath("sealing.spare_public_key", s.SparePublicKey)
	checkPath("sealing.tpm_device", s.TPMDevice)
	if rawTPM.MatchString(s.TPMDevice) {
		v.addProblem("sealing.tpm_device", "%s has no resource manager: give a device such as %s", s.TPMDevice, DefaultTPMDevice)
	}
	k := s.PKCS11
	if k == nil && s.Type != SealingPKCS11 {
		return
	}
	if k == nil || k.Module == "" || k.Token == "" || k.Key == "" || k.PINFile == "" {
		v.addProblem("sealing.pkcs11", "is missing or incomplete: give module, token, key and pin_file")
		return
	}
	checkPath("sealing.pkcs11.module", k.Module)
	checkPath("sealing.pkcs11.pin_file", k.PINFile)
	if len(k.Token) > maxTokenLabel || label.CheckText(k.Token) != nil {
		v.addProblem("sealing.pkcs11.token", "is not a label: give text of at most %d bytes", maxTokenLabel)
	}
	if len(k.Key) > maxKeyLabel || label.CheckText(k.Key) != nil {
		v.addProblem("sealing.pkcs11.key", "is not a label: give text of at most %d bytes", maxKeyLabel)
	}
}

// readSpare returns nil if the node has no spare key. An error is a *ConfigError.
func (s Sealing) readSpare() (*sealing.Spare, error) {
	if s.SparePublicKey == "" {
		return nil, nil
	}
	spare, err := sealing.ReadSpare(s.SparePublicKey)
	if err != nil {
		return nil, &ConfigError{"sealing.spare_public_key", err.Error()}
	}
	return spare, nil
}

func (k TokenKey) readPIN() (string, error) {
	pin, err := textfile.ReadSecret(k.PINFile)
	if err == nil && (pin == "" || len(pin) > maxPIN) {
		err = fmt.Errorf("%s must have a PIN of 1 to %d bytes", k.PINFile, maxPIN)
	}
	if err != nil {
		return "", &ConfigError{"sealing.pkcs11.pin_file", err.Error()}
	}
	return pin, nil
}

const pinGuardFileName = "pin-rejected"

func (c Config) pinGuard() sealing.PINGuard {
	return sealing.PINGuard(filepath.Join(c.DataDir, pinGuardFileName))
}

// tokenKey returns the device for sealing.pkcs11.
func (c Config) tokenKey() pkcs11.SealingKey {
	k, guard := c.Sealing.PKCS11, c.pinGuard()
	return pkcs11.SealingKey{Module: k.Module, Token: k.Token, Label: k.Key, BeforeLogin: guard.Begin, OnWrongPIN: guard.Record, PIN: func() (string, error) {
		if err := guard.Check(); err != nil {
			return "", err
		}
		return k.readPIN()
	}}
}

// protectToken returns open, but without keystores on the token of sealing.pkcs11: callers of the
// API could lock it with wrong PINs. Only the label counts, since two libraries can reach one
// token.
func (s Sealing) protectToken(open keystore.Opener) keystore.Opener {
	return func(c keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
		if s.PKCS11 != nil && c.Type == keystore.TypePKCS11 && c.Token == s.PKCS11.Token {
			return nil, fmt.Errorf("%w: the token %q seals this node, and cannot be a keystore too: use a token with another label", keystore.ErrConfiguration, c.Token)
		}
		return open(c, credentials)
	}
}

// newRescueOpener is like newOpener, but writes nothing to data_dir, which may be read-only. A
// person runs a rescue, and it tries the PIN once, unless the node has found it wrong.
func (c Config) newRescueOpener() (*sealing.Sealer, error) {
	s, err := c.newOpener(nil)
	if err == nil && c.Sealing.Type == SealingTransit {
		err = s.SealWithTransit() // reports a problem of the engine, whatever the file has
	}
	if err == nil && c.Sealing.PKCS11 != nil {
		key := c.tokenKey()
		key.BeforeLogin = nil
		key.OnWrongPIN = func() error {
			return errors.New("it has rejected the PIN, and more attempts could lock it: correct sealing.pkcs11.pin_file")
		}
		s.Token = key
	}
	return s, err
}

// newBackupOpener returns the sealer that shows whether a backup of this node's unit will open.
func (n *Node) newBackupOpener(c Config) (*sealing.Sealer, error) {
	s, err := c.newOpener(nil)
	if err == nil && n.config.Sealing.isHardware() {
		s.BorrowKey(n.sealer)
	}
	return s, err
}

// report describes the unit's file. It is zero until the file is sealed as configured.
func (r *resealer) report() client.NodeSealing {
	if !r.isSealedAsConfigured.Load() {
		return client.NodeSealing{}
	}
	s := r.config.Sealing
	return client.NodeSealing{
		Type: s.Type, SpareKey: r.sealer.Spare.ID(), NeedlessKeyFile: s.isHardware() && s.KeyFile != "", HasSpareSecret: r.sealer.HasSpareSecret(),
	}
}
