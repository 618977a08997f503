package transit

import (
	"cmp"
	"context"
	"crypto"
	"crypto/rsa"
	"encoding/base64"
	"encoding/json"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/rest/internal/route"
	"tumbler/kms"
)

type signedItem struct {
	Input     requiredBytes `json:"input"`
	Signature string        `json:"signature"` // only to verify
	HMAC      string        `json:"hmac"`      // only to verify
	referenced
}

// signRequest is the body of sign, verify and hmac.
type signRequest struct {
	signedItem
	batched[signedItem]
	KeyVersion loose[uint32]   `json:"key_version"`
	Hash       string          `json:"hash_algorithm"`
	OldHash    string          `json:"algorithm"` // the same for hmac, and in old clients
	Prehashed  loose[bool]     `json:"prehashed"`
	Padding    string          `json:"signature_algorithm"`
	Marshaling string          `json:"marshaling_algorithm"`
	Salt       json.RawMessage `json:"salt_length"`
}

var hashFunctions = map[string]crypto.Hash{"sha2-224": crypto.SHA224, "sha2-256": crypto.SHA256, "sha2-384": crypto.SHA384, "sha2-512": crypto.SHA512}

// options returns what a request says about its signatures, and how they are encoded.
func (in signRequest) options(r route.Request) (o kms.SignatureOptions, encoding *base64.Encoding, err error) {
	hash := cmp.Or(r.PathValue("option"), in.Hash, in.OldHash, "sha2-256")
	o = kms.SignatureOptions{Hash: hashFunctions[hash], Prehashed: in.Prehashed.value, PKCS1: in.Padding == "pkcs1v15", Plain: in.Marshaling == "jws"}
	switch salt := strings.ToLower(strings.Trim(string(in.Salt), `"`)); salt {
	case "", "null", "auto":
	case "hash":
		o.Salt = rsa.PSSSaltLengthEqualsHash
	default:
		o.Salt, err = strconv.Atoi(salt)
	}
	switch {
	case err != nil:
		return o, nil, kms.ErrInvalidField.WithDetail("salt_length must be auto, hash, or a number of bytes")
	case o.Hash == 0:
		return o, nil, kms.ErrInvalidField.WithDetail("the hash function must be sha2-224, sha2-256, sha2-384 or sha2-512, not %.40q", hash)
	case !slices.Contains([]string{"", "pss", "pkcs1v15"}, in.Padding):
		return o, nil, kms.ErrInvalidField.WithDetail("signature_algorithm must be pss or pkcs1v15")
	case !slices.Contains([]string{"", "asn1", "jws"}, in.Marshaling):
		return o, nil, kms.ErrInvalidField.WithDetail("marshaling_algorithm must be asn1 or jws")
	case o.Plain:
		return o, base64.RawURLEncoding, nil
	}
	return o, base64.StdEncoding, nil
}

// toSign returns an item whose signature or HMAC the caller wants.
func (in signRequest) toSign(s signedItem) (kms.Item, error) {
	if s.Input == nil || s.Signature != "" || s.HMAC != "" {
		return kms.Item{}, kms.ErrInvalidField.WithDetail("input is required, and only verify takes signature and hmac")
	}
	return kms.Item{Version: in.KeyVersion.value, Data: s.Input}, nil
}

func (s *server) sign(ctx context.Context, r route.Request, in signRequest) (route.Response, error) {
	o, encoding, err := in.options(r)
	if err != nil {
		return route.Response{}, err
	}
	return processItems(r, in.signedItem, in.Batch, in.toSign,
		func(items []kms.Item) ([]kms.Item, error) { return s.kms.Sign(ctx, r.Caller, r.Key(), o, items) },
		func(item kms.Item) fields {
			return fields{"signature": formatVersioned(item, encoding), "key_version": item.Version}
		})
}

func (s *server) hmac(ctx context.Context, r route.Request, in signRequest) (route.Response, error) {
	o, _, err := in.options(r)
	if err != nil {
		return route.Response{}, err
	}
	return processItems(r, in.signedItem, in.Batch, in.toSign,
		func(items []kms.Item) ([]kms.Item, error) { return s.kms.HMAC(ctx, r.Caller, r.Key(), o.Hash, items) },
		func(item kms.Item) fields { return fields{"hmac": formatVersioned(item, base64.StdEncoding)} })
}

// verify checks signatures, or HMACs. One request has only one kind.
func (s *server) verify(ctx context.Context, r route.Request, in signRequest) (route.Response, error) {
	o, encoding, err := in.options(r)
	if err != nil {
		return route.Response{}, err
	}
	o.OrPKCS1 = in.Padding == "" && o.Salt == rsa.PSSSaltLengthAuto // cosign signs with pkcs1v15, and does not say so when it verifies
	isHMAC, field := in.HMAC != "" || len(in.Batch) > 0 && in.Batch[0].HMAC != "", "signature"
	if isHMAC {
		encoding, field = base64.StdEncoding, "hmac"
	}
	convert := func(s signedItem) (kms.Item, error) {
		if s.Input == nil || (s.HMAC != "") != isHMAC || (s.Signature != "") == isHMAC {
			return kms.Item{}, kms.ErrInvalidField.WithDetail("input is required, and either signature or hmac: the same for all items")
		}
		proof, err := parseVersioned(field, s.Signature+s.HMAC, encoding)
		return kms.Item{Version: proof.Version, Data: s.Input, Proof: proof.Data}, err
	}
	return processItems(r, in.signedItem, in.Batch, convert, func(items []kms.Item) ([]kms.Item, error) {
		if isHMAC {
			return s.kms.VerifyHMAC(ctx, r.Caller, r.Key(), o.Hash, items)
		}
		return s.kms.Verify(ctx, r.Caller, r.Key(), o, items)
	}, func(item kms.Item) fields { return fields{"valid": item.Valid} })
}
