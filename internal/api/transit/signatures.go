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

	"tumbler/internal/format/transitkey"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

type signedItem struct {
	Input     encoded `json:"input"`
	Context   encoded `json:"context"`
	Signature string  `json:"signature"` // only to verify
	HMAC      string  `json:"hmac"`      // only to verify
	// Vault's paid edition has the next two.
	CMAC             string `json:"cmac"`
	SignatureContext string `json:"signature_context"`
	referenced
}

// signRequest is the body of sign, verify and hmac.
type signRequest struct {
	named
	signedItem
	batched[signedItem]
	PathHash   inPath          `json:"urlalgorithm"`
	KeyVersion uint32          `json:"key_version"`
	Hash       string          `json:"hash_algorithm"`
	OldHash    string          `json:"algorithm"` // the same for an HMAC, and in old clients
	Prehashed  bool            `json:"prehashed"`
	Padding    string          `json:"signature_algorithm"`
	Marshaling string          `json:"marshaling_algorithm"`
	Salt       json.RawMessage `json:"salt_length"`
	MACLength  uint32          `json:"mac_length"` // of a CMAC
}

var hashFunctions = map[string]crypto.Hash{
	"sha1": crypto.SHA1, "sha2-224": crypto.SHA224, "sha2-256": crypto.SHA256, "sha2-384": crypto.SHA384, "sha2-512": crypto.SHA512,
	"sha3-224": crypto.SHA3_224, "sha3-256": crypto.SHA3_256, "sha3-384": crypto.SHA3_384, "sha3-512": crypto.SHA3_512, "none": 0,
}

// hashFunction returns the function with the first name that is not "", or else SHA-256.
func hashFunction(names ...string) (crypto.Hash, error) {
	name := cmp.Or(cmp.Or(names...), "sha2-256")
	hash, ok := hashFunctions[name]
	if !ok {
		return 0, kms.ErrInvalidField.WithDetail("%.40q is no hash function: give sha2-224, sha2-256, sha2-384, sha2-512, or the same with sha3", name)
	}
	return hash, nil
}

// options returns what a request says about its signatures, except for the hash function.
func (in signRequest) options() (o kms.SignatureOptions, err error) {
	o = kms.SignatureOptions{Prehashed: in.Prehashed, PKCS1: in.Padding == "pkcs1v15", Plain: in.Marshaling == "jws"}
	switch salt := strings.ToLower(textOf(in.Salt)); salt {
	case "", "auto":
	case "hash":
		o.Salt = rsa.PSSSaltLengthEqualsHash
	default:
		o.Salt, err = strconv.Atoi(salt)
	}
	switch {
	case err != nil || o.Salt < rsa.PSSSaltLengthEqualsHash:
		return o, kms.ErrInvalidField.WithDetail("salt_length must be auto, hash, or a number of bytes")
	case !slices.Contains([]string{"", "asn1", "jws"}, in.Marshaling):
		return o, kms.ErrInvalidField.WithDetail("marshaling_algorithm must be asn1 or jws")
	}
	return o, in.refuse()
}

// checkPadding accepts anything unless the key is RSA, as Vault does.
func (in signRequest) checkPadding(use keyUse) error {
	if use.isRSA && !slices.Contains([]string{"", "pss", "pkcs1v15"}, in.Padding) {
		return kms.ErrInvalidField.WithDetail("signature_algorithm must be pss or pkcs1v15")
	}
	return nil
}

// encoding returns how signatures are written.
func (in signRequest) encoding() *base64.Encoding {
	if in.Marshaling == "jws" {
		return base64.RawURLEncoding
	}
	return base64.StdEncoding
}

// task returns the task for an item. hashes are the names of the hash function, of which the first
// one counts that is given.
func (item signedItem) task(o kms.SignatureOptions, hashes ...string) (t kms.Task, err error) {
	var badInput, badContext error
	t.Data, badInput = item.Input.decode("input")
	t.Context, badContext = item.Context.decode("context")
	if item.Input == nil { // null usually comes from a variable that is not set, so it is not ""
		badInput = kms.ErrInvalidField.WithDetail("input is missing")
	}
	o.Hash, err = hashFunction(hashes...)
	t.Options = o
	return t, cmp.Or(badInput, badContext, err, item.refuse())
}

func (item signedItem) refuse() error {
	return refuseFields("there is no CMAC and no Ed25519ctx", map[string]bool{"cmac": item.CMAC != "", "signature_context": item.SignatureContext != ""})
}

// ifStrict returns a field that Vault ignores in this call, if the key does not.
func (use keyUse) ifStrict(value string) string {
	if use.isStrict {
		return value
	}
	return ""
}

func (s *server) sign(ctx context.Context, r route.Request, in signRequest) (route.Response, error) {
	items, badBatch := in.items(in.signedItem)
	options, badOptions := in.options()
	_, badHash := hashFunction(r.PathValue("option"), in.Hash)
	if err := cmp.Or(badBatch, badOptions, badHash); err != nil {
		return route.Response{}, err
	}
	notesOf(r.Request).ignore("signature", "hmac", "cmac", "mac_length")
	o := batchOptions{action: kms.ActionKeySign, isBatch: in.Batch != nil, failure: func() fields { return fields{"key_version": 0} }}
	return processItems(ctx, s, r, o, items, func(item signedItem, use keyUse) (kms.Task, error) {
		if use.isStrict && len(item.Context) > 0 { // such a key authenticates it only in a ciphertext
			notesOf(r.Request).noteUnused("context")
		}
		t, err := item.task(options, r.PathValue("option"), in.Hash, use.ifStrict(in.OldHash))
		t.Version = in.KeyVersion
		return t, cmp.Or(err, in.checkPadding(use))
	}, func(out kms.TaskResult) fields {
		data := fields{"signature": formatVersioned(out.Item, in.encoding()), "key_version": out.Version}
		switch public := transitkey.FormatPublic(transitkey.Ed25519, out.PublicKey); {
		case public == "":
		case o.isBatch:
			data["publickey"] = public
		default:
			data["public_key"] = public
		}
		return data
	})
}

func invalid() fields { return fields{"valid": false} }

func (s *server) hmac(ctx context.Context, r route.Request, in signRequest) (route.Response, error) {
	items, badBatch := in.items(in.signedItem)
	_, badHash := hashFunction(r.PathValue("option"), in.OldHash)
	if err := cmp.Or(badBatch, badHash); err != nil {
		return route.Response{}, err
	}
	n := notesOf(r.Request)
	n.ignore("signature", "hmac", "cmac", "mac_length", "context", "signature_context", "prehashed", "signature_algorithm", "marshaling_algorithm", "salt_length")
	o, isFirst := batchOptions{action: kms.ActionKeyHMAC, isBatch: in.Batch != nil, failure: invalid}, true
	return processItems(ctx, s, r, o, items, func(item signedItem, use keyUse) (kms.Task, error) {
		if isFirst && !use.isStrict {
			n.ignore("hash_algorithm")
		}
		isFirst = false
		t, err := signedItem{Input: item.Input}.task(kms.SignatureOptions{}, r.PathValue("option"), use.ifStrict(in.Hash), in.OldHash)
		t.Version = in.KeyVersion
		return t, err
	}, func(out kms.TaskResult) fields {
		data := fields{"hmac": formatVersioned(out.Item, base64.StdEncoding)}
		if o.isBatch {
			data["valid"] = false // it means nothing, but Vault has it
		}
		return data
	})
}

// verify checks signatures, or HMACs. One request has only one kind.
func (s *server) verify(ctx context.Context, r route.Request, in signRequest) (route.Response, error) {
	items, badBatch := in.items(in.signedItem)
	options, badOptions := in.options()
	_, badHash := hashFunction(r.PathValue("option"), in.Hash, in.OldHash)
	if err := cmp.Or(badBatch, badOptions, badHash); err != nil {
		return route.Response{}, err
	}
	isHMAC, field, encoding := items[0].HMAC != "", "signature", in.encoding()
	if isHMAC {
		field, encoding = "hmac", base64.StdEncoding
	}
	if slices.ContainsFunc(items, func(item signedItem) bool { return (item.HMAC != "") != isHMAC || (item.Signature != "") == isHMAC }) {
		return route.Response{}, kms.ErrInvalidField.WithDetail("give either signature or hmac, and the same for all items")
	}
	notesOf(r.Request).ignore("key_version")
	o := batchOptions{action: kms.ActionKeyVerify, isBatch: in.Batch != nil, failure: invalid}
	return processItems(ctx, s, r, o, items, func(item signedItem, use keyUse) (kms.Task, error) {
		oldHash := use.ifStrict(in.OldHash)
		if isHMAC {
			oldHash = in.OldHash
		}
		t, err := item.task(options, r.PathValue("option"), in.Hash, oldHash)
		// cosign signs with pkcs1v15, and does not say so when it verifies.
		t.Options.OrPKCS1 = use.isStrict && in.Padding == "" && options.Salt == rsa.PSSSaltLengthAuto
		proof, badProof := parseVersioned(field, item.Signature+item.HMAC, encoding)
		t.Version, t.Proof, t.IsHMAC = proof.Version, proof.Data, isHMAC
		return t, cmp.Or(err, badProof, in.checkPadding(use))
	}, func(out kms.TaskResult) fields { return fields{"valid": out.Valid} })
}
