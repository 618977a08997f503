package cryptounit

import (
	"bytes"
	"crypto"
	"crypto/rsa"
	"errors"

	"tumbler/internal/format/transitkey"
)

// GenerateTransitKey returns the material of a new version of a key, for blobs with UseTransit. It
// can take seconds.
func GenerateTransitKey(spec transitkey.Spec) (*HiddenMaterial, error) {
	return secretly(func() (*HiddenMaterial, error) {
		material, err := transitkey.Generate(spec, func(b []byte) { random(kindKey, b) })
		return hide(UseTransit, material), err
	})
}

// ImportTransitKey returns the material of a version that a program brings, for blobs with
// UseTransit. The caller must erase the parts.
func ImportTransitKey(spec transitkey.Spec, parts transitkey.Parts) (*HiddenMaterial, error) {
	return secretly(func() (*HiddenMaterial, error) {
		material, err := transitkey.Import(spec, parts)
		return hide(UseTransit, material), err
	})
}

// UnwrapTransitKey is like ImportTransitKey, for a secret that transitkey.Wrap has encrypted for
// the key in a blob with UseTransport. It also returns the size of the secret in bytes.
func (u *Unit) UnwrapTransitKey(wrapping KeyBlob, hash crypto.Hash, wrapped []byte, spec transitkey.Spec) (m *HiddenMaterial, size int, err error) {
	err = u.withTransportKey(wrapping, func(private *rsa.PrivateKey) error {
		secret, err := secretly(func() ([]byte, error) { return transitkey.Unwrap(private, hash, wrapped) })
		if err != nil {
			return err
		}
		defer erase(secret)
		material, err := transitkey.Import(spec, transitkey.Parts{Secret: secret})
		m, size = hide(UseTransit, material), len(secret)
		return err
	})
	return m, size, err
}

// TransitBackup is a transit key that a program brings with all its versions.
type TransitBackup struct {
	*transitkey.Backup                   // its versions have no secrets
	Material           []*HiddenMaterial // of each version, for blobs with UseTransit
}

// Erase overwrites the material.
func (b TransitBackup) Erase() {
	for _, m := range b.Material {
		m.Erase()
	}
}

// ImportTransitBackup reads the JSON of a backup. Unless mayExport is true, the material is not
// exportable, whatever Backup.Exportable says. The caller must erase the text and the result.
func ImportTransitBackup(text []byte, maxVersions int, mayExport bool) (TransitBackup, error) {
	return secretly(func() (out TransitBackup, err error) {
		if out.Backup, err = transitkey.DecodeBackup(text, maxVersions); err != nil {
			return out, err
		}
		defer out.Backup.Erase()
		spec := out.Spec
		spec.Exportable = spec.Exportable && mayExport
		for _, v := range out.Versions {
			material, err := transitkey.Import(spec, v.Parts)
			if err != nil {
				out.Erase()
				return TransitBackup{}, err
			}
			out.Material = append(out.Material, hide(UseTransit, material))
		}
		return out, nil
	})
}

// DecryptTransitBackup is like ImportTransitBackup, for a backup that transitkey.EncryptBackup has
// encrypted for the key in a blob with UseTransport.
func (u *Unit) DecryptTransitBackup(wrapping KeyBlob, encrypted []byte, maxVersions int, mayExport bool) (TransitBackup, error) {
	var text []byte
	defer func() { erase(text) }()
	err := u.withTransportKey(wrapping, func(private *rsa.PrivateKey) (err error) {
		text, err = transitkey.DecryptBackup(private, encrypted)
		return err
	})
	if err != nil {
		return TransitBackup{}, err
	}
	return ImportTransitBackup(text, maxVersions, mayExport) // without the unit's lock, since RSA keys are slow to check
}

// Transit does an operation with the key in a blob with UseTransit or UseSigning. It exports the
// key only if the material in the blob says that it is exportable. If the request is at fault, the
// error is ErrNotAuthentic or a transitkey.Refusal.
func (u *Unit) Transit(blob KeyBlob, r *transitkey.Request) (out transitkey.Result, err error) {
	h, err := checkedHeader(blob)
	if err != nil {
		return out, err
	}
	if h.Use != UseTransit && h.Use != UseSigning {
		return out, errorf(ErrWrongUse, "it is neither a transit key nor a signing key")
	}
	var cache *keyCache
	if err := u.withRegister(h.Pattern, func(register *secret) error { cache = &register.subkeys.opened; return nil }); err != nil {
		return out, err
	}
	name := append([]byte("transit"), blob.Blob...) // Unit.Sign may cache the same blob in another form
	pair, isCached := cache.get(name)
	if !isCached {
		err = u.withMaterial(blob.Blob, func(material []byte) (err error) {
			if h.Use == UseSigning || transitkey.IsPair(material) {
				pair.transit, err = decodePair(h.Use, bytes.Clone(material))
				return err
			}
			key, err := transitkey.Decode(material) // as with a root key, the material is erased after each use
			if err == nil {
				out, err = key.Do(r)
			}
			return err
		})
	}
	if err == nil && pair.transit != nil { // without the unit's lock, since it can take 10 ms
		if !isCached {
			cache.add(name, pair)
		}
		inSecret(func() { out, err = pair.transit.Do(r) })
	}
	if errors.Is(err, transitkey.ErrNotAuthentic) {
		err = ErrNotAuthentic
	}
	return out, err
}

func decodePair(use Use, material []byte) (*transitkey.Key, error) {
	decode := transitkey.Decode
	if use == UseSigning {
		decode = transitkey.DecodeSigningKey
	}
	key, err := decode(material)
	return &key, err
}
