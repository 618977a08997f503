//go:build !(plantedkeys && unsealed)

package cryptounit

import (
	"crypto/cipher"
	"crypto/fips140"
	"crypto/hpke"
	"fmt"
	"os"
	"runtime"
	"syscall"

	"tumbler/cryptounit/importer"
)

// The functions in this file encrypt and erase keys. One test build has sealing_testbuild.go
// instead, in which they do neither. With it, the leak test shows that it would find a key in the
// clear.

// erase overwrites a key.
func erase(b []byte) { clear(b) }

// sealAEAD encrypts a message, and appends the ciphertext and the tag to dst.
func sealAEAD(aead cipher.AEAD, dst, nonce, plaintext, additional []byte) []byte {
	return aead.Seal(dst, nonce, plaintext, additional)
}

// openAEAD decrypts a message, and appends the plaintext to dst.
func openAEAD(aead cipher.AEAD, dst, nonce, ciphertext, additional []byte) ([]byte, error) {
	return aead.Open(dst, nonce, ciphertext, additional)
}

// sealHPKE encrypts a master key to an importer key (RFC 9180, base mode). It is exempt from
// strict FIPS mode: HPKE derives its iv, and version 1.0.0 of the module has no AES-GCM for that.
func sealHPKE(key hpke.PublicKey, info, value []byte) (ciphertext []byte, err error) {
	fips140.WithoutEnforcement(func() {
		ciphertext, err = hpke.Seal(key, hpke.HKDFSHA256(), hpke.AES256GCM(), info, value)
	})
	return ciphertext, err
}

// openHPKE decrypts what sealHPKE returned.
func openHPKE(key hpke.PrivateKey, info, ciphertext []byte) (value []byte, err error) {
	fips140.WithoutEnforcement(func() {
		value, err = hpke.Open(key, hpke.HKDFSHA256(), hpke.AES256GCM(), info, ciphertext)
	})
	return value, err
}

// openRSA and openECDH decrypt a key part that a smart card encrypted.
func openRSA(private, wrapped []byte) ([]byte, error) { return importer.OpenRSA(private, wrapped) }

func openECDH(private, wrapped []byte) ([]byte, error) { return importer.OpenECDH(private, wrapped) }

// madvDontDump is the constant MADV_DONTDUMP of Linux.
const madvDontDump = 16

// newSecret returns a secret of zeros.
func newSecret() (*secret, error) {
	page := os.Getpagesize()
	region, err := syscall.Mmap(-1, 0, 3*page, syscall.PROT_NONE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	if err != nil {
		return nil, fmt.Errorf("allocating memory for a key: %w", err)
	}
	middle := region[page : 2*page]
	if err := protectPage(middle); err != nil {
		_ = syscall.Munmap(region)
		return nil, err
	}
	s := &secret{region: region, bytes: middle[page-secretSize:], subkeys: new(subkeys)}
	runtime.SetFinalizer(s, (*secret).free)
	return s, nil
}

// protectPage makes a page accessible, locks it in memory, and excludes it from core dumps.
func protectPage(page []byte) error {
	if err := syscall.Mprotect(page, syscall.PROT_READ|syscall.PROT_WRITE); err != nil {
		return fmt.Errorf("making the memory for a key accessible: %w", err)
	}
	if err := syscall.Mlock(page); err != nil {
		return fmt.Errorf("locking the memory for a key: %w: raise RLIMIT_MEMLOCK of this process (ulimit -l, LimitMEMLOCK=) to at least 1 MiB", err)
	}
	if err := syscall.Madvise(page, madvDontDump); err != nil {
		return fmt.Errorf("excluding the memory for a key from core dumps: %w", err)
	}
	return nil
}

// free erases the secret and its subkeys.
func (s *secret) free() {
	if s == nil || s.region == nil {
		return
	}
	s.subkeys.free()
	erase(s.bytes)
	_ = syscall.Munmap(s.region)
	s.region, s.bytes = nil, nil
	runtime.SetFinalizer(s, nil)
}
