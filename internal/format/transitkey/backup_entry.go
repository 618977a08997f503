package transitkey

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"math/big"
	"slices"
	"time"
)

// backupEntry is one version of a key in the JSON of a backup.
type backupEntry struct {
	Key         []byte      `json:"key"` // symmetric, or the seed and the public key of Ed25519
	HMACKey     []byte      `json:"hmac_key"`
	Created     time.Time   `json:"time"`
	CreatedUnix int64       `json:"creation_time"`
	Convergent  int         `json:"convergent_version,omitzero"`
	X           *jsonNumber `json:"ec_x,omitzero"`
	Y           *jsonNumber `json:"ec_y,omitzero"`
	D           *jsonNumber `json:"ec_d,omitzero"`
	RSA         *rsaNumbers `json:"rsa_key,omitzero"`
	RSAPublic   *rsaNumbers `json:"rsa_public_key,omitzero"`
	Public      string      `json:"public_key,omitzero"` // see FormatPublic; not for RSA
}

type rsaNumbers struct {
	N      jsonNumber   `json:"N"`
	E      int          `json:"E"`
	D      *jsonNumber  `json:"D,omitzero"`
	Primes []jsonNumber `json:"Primes,omitzero"`
}

// jsonNumber is a number of up to 4,096 bits. Reading a longer one could take minutes.
type jsonNumber struct{ value *big.Int }

const maxDigits = 1234

func (n jsonNumber) MarshalJSON() ([]byte, error) { return n.value.MarshalJSON() }

func (n *jsonNumber) UnmarshalJSON(text []byte) error {
	if len(text) > maxDigits || text[0] < '1' || text[0] > '9' {
		return errors.New("the number is too large, or not positive")
	}
	n.value = new(big.Int)
	return n.value.UnmarshalJSON(text)
}

func numberOf(b []byte) *jsonNumber { return &jsonNumber{new(big.Int).SetBytes(b)} }

func (e backupEntry) isEmpty() bool {
	return len(e.Key) == 0 && e.D == nil && e.RSA == nil && e.RSAPublic == nil && e.Public == ""
}

func newEntry(s Spec, v Version) (e backupEntry, err error) {
	e = backupEntry{HMACKey: v.HMACKey, Created: v.Created, CreatedUnix: v.Created.Unix()}
	if s.Convergent {
		e.Convergent = currentConvergent
	}
	if !s.Type.Signs() {
		e.Key = v.Secret
		return e, nil
	}
	public, err := x509.ParsePKIXPublicKey(v.Public)
	if err != nil {
		return e, err
	}
	e.Public = FormatPublic(s.Type, v.Public)
	switch key := public.(type) {
	case *rsa.PublicKey:
		e.Public, e.RSAPublic = "", &rsaNumbers{N: jsonNumber{key.N}, E: key.E}
	case *ecdsa.PublicKey:
		point, n := v.Public[len(v.Public)-2*halfSize(key):], halfSize(key)
		e.X, e.Y = numberOf(point[:n]), numberOf(point[n:])
	}
	if v.Secret == nil {
		return e, nil
	}
	private, err := x509.ParsePKCS8PrivateKey(v.Secret)
	switch key := private.(type) {
	case ed25519.PrivateKey:
		e.Key = key
	case *rsa.PrivateKey:
		e.RSA = &rsaNumbers{N: jsonNumber{key.N}, E: key.E, D: &jsonNumber{key.D}}
		for _, prime := range key.Primes {
			e.RSA.Primes = append(e.RSA.Primes, jsonNumber{prime})
		}
	case *ecdsa.PrivateKey:
		var d []byte
		d, err = key.Bytes()
		e.D = numberOf(d)
	}
	return e, err
}

func (e backupEntry) version(s Spec, number uint32) (v Version, err error) {
	v = Version{Number: number, Created: e.Created}
	if v.Created.IsZero() {
		v.Created = time.Unix(e.CreatedUnix, 0)
	}
	if len(e.HMACKey) > 0 {
		v.HMACKey = e.HMACKey
	}
	if s.Convergent && e.Convergent != currentConvergent {
		return v, refuse("its convergent encryption is an old and unsafe kind")
	}
	if !s.Type.Signs() {
		v.Secret = e.Key
		return v, nil
	}
	private, err := e.privateKey(s.Type)
	switch {
	case err != nil:
	case private != nil:
		if v.Public, err = x509.MarshalPKIXPublicKey(private.(crypto.Signer).Public()); err == nil {
			v.Secret, err = x509.MarshalPKCS8PrivateKey(private)
		}
	case e.RSAPublic != nil && e.RSAPublic.N.value != nil:
		v.Public, err = x509.MarshalPKIXPublicKey(&rsa.PublicKey{N: e.RSAPublic.N.value, E: e.RSAPublic.E})
	case s.Type == Ed25519:
		raw, _ := base64.StdEncoding.DecodeString(e.Public) // Import checks the size
		v.Public, err = x509.MarshalPKIXPublicKey(ed25519.PublicKey(raw))
	default:
		v.Public, err = ParsePublic(e.Public)
	}
	return v, err
}

// privateKey returns nil if the entry has only a public key.
func (e backupEntry) privateKey(t Type) (any, error) {
	wrong := refuse("it has no valid key of the type %v", t)
	switch curve := types[t].curve; {
	case e.RSA != nil:
		if e.RSA.N.value == nil || e.RSA.D == nil || len(e.RSA.Primes) != 2 {
			return nil, wrong
		}
		return newRSAKey(rsa.PublicKey{N: e.RSA.N.value, E: e.RSA.E}, e.RSA.D.value, e.RSA.Primes[0].value, e.RSA.Primes[1].value)
	case e.D != nil:
		if curve == nil || e.D.value.BitLen() > curve.Params().BitSize {
			return nil, wrong
		}
		return ecdsa.ParseRawPrivateKey(curve, e.D.value.FillBytes(make([]byte, (curve.Params().BitSize+7)/8)))
	case len(e.Key) == 0:
		return nil, nil
	case len(e.Key) != ed25519.PrivateKeySize || !bytes.Equal(ed25519.NewKeyFromSeed(e.Key[:ed25519.SeedSize]), e.Key):
		return nil, wrong
	}
	return ed25519.PrivateKey(slices.Clone(e.Key)), nil
}
