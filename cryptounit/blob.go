package cryptounit

import (
	"encoding/binary"
	"math"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Use says what a key is for. The unit uses the key for nothing else.
type Use uint8

// Values of Use. Blobs contain the numbers, so they never change.
const (
	UseRoot      Use = 1 // root key: wraps and unwraps data of programs
	UseStandard  Use = 2 // standard key: a payload that programs may read
	UseMAC       Use = 3 // key for HMAC-SHA-256, which only Tumbler itself uses
	UseKEK       Use = 4 // key that encrypts keys for other key stores
	UseTransport Use = 5 // RSA key of an import token, or the wrapping key: decrypts keys that programs import
	UseEP11      Use = 6 // key of a PKCS #11 token with its attributes, see EP11
	UseSubkey    Use = 7 // EP11 subkey of a master key: decrypts the blobs that programs hold, see EP11
	UseSigning   Use = 8 // signing key: the private key of a pair, which signs data of programs
	UseTransit   Use = 9 // a key with one of Vault's types and its own key for HMACs, see package transitkey
)

// Header describes the key in a blob. The header is not encrypted, but it is authenticated together
// with the key: a unit rejects the blob if somebody has changed the header. Rewrapping a blob
// changes only Pattern.
type Header struct {
	Use      Use
	Class    order.Class
	Instance order.ID
	// Pattern is the first half of the verification pattern of the master key under which the key
	// is encrypted. MakeKeys sets it.
	Pattern [masterkey.ShortPatternSize]byte
	Key     order.ID // id of the key
	Version uint32   // version of the key
	// WrappingKey is the id of the key under which the blob is encrypted, or zero for the master
	// key.
	WrappingKey order.ID
	Owner       string // interface that the key belongs to, such as kms. At most 255 bytes
	Attributes  []byte // further data that the key is bound to, at most 1,024 bytes
}

// A blob consists of
//   - format, use, class and 0, in one byte each
//   - instance, pattern, and key, in 16 bytes each
//   - version (4 bytes) and wrapping key (16 bytes)
//   - length of the owner (1 byte) and the owner, length of the attributes (2 bytes) and the
//     attributes
//   - nonce (24 bytes), ciphertext, and tag (16 bytes)
//
// All bytes before the nonce are the header. The blob of a key of 32 bytes without owner and
// attributes has 147 bytes.
const (
	blobFormat      = 1
	patternOffset   = 4 + 16
	fixedHeaderSize = 4 + 16 + masterkey.ShortPatternSize + 16 + 4 + 16
	maxAttributes   = 1024
	// MaxMaterial is the largest size of a key, in bytes.
	MaxMaterial = 8192
)

// append appends the encoded header to b.
func (h *Header) append(b []byte) ([]byte, error) {
	if h.Use < UseRoot || h.Use > UseTransit || h.Class < order.SystemInternal || h.Class > order.EP11 ||
		len(h.Owner) > math.MaxUint8 || len(h.Attributes) > maxAttributes {
		return nil, errorf(ErrInvalidBlob, "one of these is out of range: use %d, class %d, owner of %d bytes, attributes of %d bytes",
			h.Use, h.Class, len(h.Owner), len(h.Attributes))
	}
	b = append(b, blobFormat, byte(h.Use), byte(h.Class), 0)
	b = append(b, h.Instance[:]...)
	b = append(b, h.Pattern[:]...)
	b = append(b, h.Key[:]...)
	b = binary.BigEndian.AppendUint32(b, h.Version)
	b = append(b, h.WrappingKey[:]...)
	b = append(b, byte(len(h.Owner)))
	b = append(b, h.Owner...)
	b = binary.BigEndian.AppendUint16(b, uint16(len(h.Attributes)))
	return append(b, h.Attributes...), nil
}

// headerLength returns the length of a blob's header in bytes. It returns an error if the bytes
// cannot be a blob.
func headerLength(blob []byte) (int, error) {
	if len(blob) < fixedHeaderSize+3+xaesOverhead {
		return 0, errorf(ErrInvalidBlob, "it has only %d bytes", len(blob))
	}
	if blob[0] != blobFormat {
		return 0, errorf(ErrInvalidBlob, "its format %d is unknown: this release knows format %d", blob[0], blobFormat)
	}
	if use := Use(blob[1]); use < UseRoot || use > UseTransit || blob[2] < byte(order.SystemInternal) || blob[2] > byte(order.EP11) || blob[3] != 0 {
		return 0, errorf(ErrInvalidBlob, "its use %d or class %d is unknown", blob[1], blob[2])
	}
	n := fixedHeaderSize + 1 + int(blob[fixedHeaderSize])
	if len(blob) < n+2+xaesOverhead {
		return 0, errorf(ErrInvalidBlob, "its end is missing")
	}
	attributes := int(binary.BigEndian.Uint16(blob[n:]))
	n += 2 + attributes
	if attributes > maxAttributes || len(blob) < n+xaesOverhead || len(blob) > n+xaesOverhead+MaxMaterial {
		return 0, errorf(ErrInvalidBlob, "its length does not match its header")
	}
	return n, nil
}

// ParseHeader decodes the header of a blob. The header may be forged: only a successful decryption
// of the blob shows that it is authentic.
func ParseHeader(blob []byte) (Header, error) {
	n, err := headerLength(blob)
	if err != nil {
		return Header{}, err
	}
	owner := int(blob[fixedHeaderSize])
	h := Header{
		Use: Use(blob[1]), Class: order.Class(blob[2]),
		Version: binary.BigEndian.Uint32(blob[patternOffset+32:]),
		Owner:   string(blob[fixedHeaderSize+1 : fixedHeaderSize+1+owner]),
	}
	if a := blob[fixedHeaderSize+1+owner+2 : n]; len(a) > 0 {
		h.Attributes = append([]byte(nil), a...)
	}
	copy(h.Instance[:], blob[4:])
	copy(h.Pattern[:], blob[patternOffset:])
	copy(h.Key[:], blob[patternOffset+16:])
	copy(h.WrappingKey[:], blob[patternOffset+36:])
	return h, nil
}

// blobPattern returns the short pattern of the master key under which a blob is encrypted.
func blobPattern(blob []byte) [masterkey.ShortPatternSize]byte {
	return [masterkey.ShortPatternSize]byte(blob[patternOffset : patternOffset+masterkey.ShortPatternSize])
}

// blobPurpose returns the purpose of the subkey that encrypts keys with this use.
func blobPurpose(use Use) purpose {
	if use == UseKEK {
		return purposeKEK
	}
	return purposeBlob
}
