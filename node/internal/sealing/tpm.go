package sealing

import (
	"bytes"
	"crypto/fips140"
	"errors"
	"fmt"
	"sync"

	"github.com/google/go-tpm/tpm2"
	"github.com/google/go-tpm/tpm2/transport"
)

// TPM is a Device: the path of a TPM 2.0, or of the Unix socket of swtpm. A sealing key becomes a
// sealed data object below the storage root key, which the TPM derives from its seed for each call.
// So nothing is stored in the TPM.
type TPM string

const tpmNonceSize = 16

// tpmInUse lets one call run at a time, because a TPM may have room for only three objects.
var tpmInUse sync.Mutex

var errOtherTPM = errors.New("another TPM has sealed the crypto unit's file, or this one was cleared")

// rootKey is the storage root key, while it is loaded.
type rootKey struct {
	tpm2.NamedHandle
	tpm    transport.TPM
	public tpm2.TPMTPublic
}

// session returns a session for one command, which encrypts a secret on its way to or from the TPM.
// Only the TPM with the root key learns the key of the session.
func (r rootKey) session(encryption tpm2.AuthOption) tpm2.Session {
	return tpm2.HMAC(tpm2.TPMAlgSHA256, tpmNonceSize, encryption, tpm2.Salted(r.Handle, r.public))
}

// Wrap returns three fields: the name of the root key, and the public and the private area of the
// sealed object.
func (t TPM) Wrap(key []byte) (wrapped []byte, err error) {
	err = t.use(func(root rootKey) error {
		object, err := tpm2.Create{
			ParentHandle: tpm2.AuthHandle{Handle: root.Handle, Name: root.Name, Auth: root.session(tpm2.AESEncryption(128, tpm2.EncryptInOut))},
			InSensitive: tpm2.TPM2BSensitiveCreate{Sensitive: &tpm2.TPMSSensitiveCreate{
				Data: tpm2.NewTPMUSensitiveCreate(&tpm2.TPM2BSensitiveData{Buffer: key}),
			}},
			InPublic: tpm2.New2B(tpm2.TPMTPublic{
				Type: tpm2.TPMAlgKeyedHash, NameAlg: tpm2.TPMAlgSHA256,
				// Without NoDA each power cut would count as a wrong password, and a few of them
				// would lock the object. It has no password that somebody could guess.
				ObjectAttributes: tpm2.TPMAObject{FixedTPM: true, FixedParent: true, UserWithAuth: true, NoDA: true},
			}),
		}.Execute(root.tpm)
		if err != nil {
			return fmt.Errorf("sealing a key: %w", err)
		}
		wrapped = appendField(appendField(appendField(nil, root.Name.Buffer), object.OutPublic.Bytes()), object.OutPrivate.Buffer)
		return nil
	})
	return wrapped, err
}

// Unwrap returns the key that Wrap has sealed.
func (t TPM) Unwrap(wrapped []byte) (key []byte, err error) {
	name, rest, _ := cutField(wrapped)
	public, rest, _ := cutField(rest)
	private, rest, ok := cutField(rest)
	if !ok || len(rest) > 0 {
		return nil, lastingError{errDamaged}
	}
	err = t.use(func(root rootKey) error {
		if !bytes.Equal(name, root.Name.Buffer) {
			return lastingError{errOtherTPM}
		}
		object, err := tpm2.Load{
			ParentHandle: root.NamedHandle, InPublic: tpm2.BytesAs2B[tpm2.TPMTPublic](public), InPrivate: tpm2.TPM2BPrivate{Buffer: private},
		}.Execute(root.tpm)
		if errors.As(err, new(tpm2.TPMFmt1Error)) { // the TPM refuses a parameter
			err = lastingError{err}
		}
		if err != nil {
			return fmt.Errorf("loading the sealed key: %w", err)
		}
		defer flush(root.tpm, object.ObjectHandle)
		unsealed, err := tpm2.Unseal{
			ItemHandle: tpm2.AuthHandle{Handle: object.ObjectHandle, Name: object.Name, Auth: root.session(tpm2.AESEncryption(128, tpm2.EncryptOut))},
		}.Execute(root.tpm)
		if err != nil {
			return fmt.Errorf("unsealing the key: %w", err)
		}
		key = unsealed.OutData.Buffer
		return nil
	})
	return key, err
}

// use connects to the TPM, and calls f with its root key.
func (t TPM) use(f func(rootKey) error) error {
	tpmInUse.Lock()
	defer tpmInUse.Unlock()
	tpm, isSocket, err := t.connect()
	if err != nil {
		return fmt.Errorf("cannot reach the TPM: %w. Check sealing.tpm_device, and see \"A TPM\" and \"If the device is lost\" in docs/operate/sealing.md", err)
	}
	defer func() { _ = tpm.Close() }()
	// The sessions of a TPM encrypt with AES-CFB, which is not in Go's validated module.
	fips140.WithoutEnforcement(func() {
		err = withRootKey(tpm, f)
		if isSocket && (errors.Is(err, tpm2.TPMRCObjectMemory) || errors.Is(err, tpm2.TPMRCSessionMemory)) {
			flushLeftovers(tpm)
			err = withRootKey(tpm, f)
		}
	})
	if err != nil {
		return fmt.Errorf("the TPM %s: %w", t, err)
	}
	return nil
}

func withRootKey(tpm transport.TPM, f func(rootKey) error) error {
	created, err := tpm2.CreatePrimary{PrimaryHandle: tpm2.TPMRHOwner, InPublic: tpm2.New2B(tpm2.ECCSRKTemplate)}.Execute(tpm)
	if err != nil {
		return fmt.Errorf("deriving its root key, which needs a TPM 2.0 with P-256 and without an owner password: %w", err)
	}
	defer flush(tpm, created.ObjectHandle)
	public, err := created.OutPublic.Contents()
	if err != nil {
		return err
	}
	name, err := tpm2.ObjectName(public) // the name in the answer need not belong to this key
	if err != nil {
		return err
	}
	return f(rootKey{tpm2.NamedHandle{Handle: created.ObjectHandle, Name: *name}, tpm, *public})
}

// flush unloads an object or a session. If that fails, the kernel or flushLeftovers does it later.
func flush(tpm transport.TPM, handle tpm2.TPMHandle) {
	_, _ = tpm2.FlushContext{FlushHandle: handle}.Execute(tpm)
}

// flushLeftovers unloads what a killed node has left in swtpm. For a device the kernel does that.
func flushLeftovers(tpm transport.TPM) {
	for _, kind := range []tpm2.TPMHT{tpm2.TPMHTTransient, tpm2.TPMHTHMACSession} {
		answer, err := tpm2.GetCapability{Capability: tpm2.TPMCapHandles, Property: uint32(kind) << 24, PropertyCount: 64}.Execute(tpm)
		if err != nil {
			return // the next command reports the problem
		}
		if list, err := answer.CapabilityData.Data.Handles(); err == nil {
			for _, handle := range list.Handle {
				flush(tpm, handle)
			}
		}
	}
}
