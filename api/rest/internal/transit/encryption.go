package transit

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"strconv"

	"tumbler/api/rest/internal/route"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/strictjson"
)

// binding is what a ciphertext is bound to, besides its key.
type binding struct {
	Context        strictjson.WrappedBytes `json:"context"`
	AssociatedData strictjson.WrappedBytes `json:"associated_data"`
}

// aad returns the additional authenticated data. Without a context it is what Vault uses, so a key
// that was imported from there decrypts its ciphertexts.
func (b binding) aad() ([][]byte, error) {
	const own = "tumbler/v1/"
	switch {
	case len(b.Context) > 0:
		return [][]byte{binary.BigEndian.AppendUint32([]byte(own+"transit-context\x00"), uint32(len(b.Context))), b.Context, b.AssociatedData}, nil
	case bytes.HasPrefix(b.AssociatedData, []byte(own)): // it could pose as a context, or as the aad of a wrap
		return nil, kms.ErrInvalidField.WithDetail("associated_data must not begin with %s", own)
	}
	return [][]byte{b.AssociatedData}, nil
}

// or returns b with the fields of the whole request where an item has none.
func (b binding) or(whole binding) binding {
	if b.Context == nil {
		b.Context = whole.Context
	}
	if b.AssociatedData == nil {
		b.AssociatedData = whole.AssociatedData
	}
	return b
}

type plainItem struct {
	Plaintext  requiredBytes `json:"plaintext"`
	KeyVersion loose[uint32] `json:"key_version"`
	binding
	referenced
}

type encryptRequest struct {
	plainItem
	batched[plainItem]
}

func ciphertextFields(item kms.Item) fields {
	return fields{"ciphertext": formatVersioned(item, base64.StdEncoding), "key_version": item.Version}
}

func (s *server) encrypt(ctx context.Context, r route.Request, in encryptRequest) (route.Response, error) {
	return processItems(r, in.plainItem, in.Batch, func(p plainItem) (kms.Item, error) {
		if p.Plaintext == nil {
			return kms.Item{}, kms.ErrInvalidField.WithDetail("plaintext is missing")
		}
		aad, err := p.or(in.binding).aad()
		return kms.Item{Version: cmp.Or(p.KeyVersion.value, in.KeyVersion.value), Data: p.Plaintext, AAD: aad}, err
	}, func(items []kms.Item) ([]kms.Item, error) { return s.kms.Encrypt(ctx, r.Caller, r.Key(), items) }, ciphertextFields)
}

type cipherItem struct {
	Ciphertext string `json:"ciphertext"`
	binding
	referenced
}

type decryptRequest struct {
	cipherItem
	batched[cipherItem]
}

func (in decryptRequest) convert(c cipherItem) (kms.Item, error) {
	item, err := parseVersioned("ciphertext", c.Ciphertext, base64.StdEncoding)
	if err == nil {
		item.AAD, err = c.or(in.binding).aad()
	}
	return item, err
}

func (s *server) decrypt(ctx context.Context, r route.Request, in decryptRequest) (route.Response, error) {
	return processItems(r, in.cipherItem, in.Batch, in.convert,
		func(items []kms.Item) ([]kms.Item, error) { return s.kms.Decrypt(ctx, r.Caller, r.Key(), items) },
		func(item kms.Item) fields { return fields{"plaintext": base64.StdEncoding.EncodeToString(item.Data)} })
}

type reencryptRequest struct {
	decryptRequest
	KeyVersion loose[uint32] `json:"key_version"`
}

func (s *server) reencrypt(ctx context.Context, r route.Request, in reencryptRequest) (route.Response, error) {
	return processItems(r, in.cipherItem, in.Batch, in.convert,
		func(items []kms.Item) ([]kms.Item, error) {
			return s.kms.Reencrypt(ctx, r.Caller, r.Key(), in.KeyVersion.value, items)
		}, ciphertextFields)
}

type dataKeyRequest struct {
	Bits       loose[uint32] `json:"bits"`
	KeyVersion loose[uint32] `json:"key_version"`
	binding
}

// dataKey returns a random key as a ciphertext, and with the type plaintext also in the clear.
func (s *server) dataKey(ctx context.Context, r route.Request, in dataKeyRequest) (route.Response, error) {
	bits, kind := cmp.Or(in.Bits.value, 256), r.PathValue("type")
	if kind != "plaintext" && kind != "wrapped" || bits != 128 && bits != 256 && bits != 512 {
		return route.Response{}, kms.ErrInvalidField.WithDetail("a data key is plaintext or wrapped, and has 128, 256 or 512 bits")
	}
	aad, err := in.aad()
	if err != nil {
		return route.Response{}, err
	}
	key := make([]byte, bits/8)
	rand.Read(key)
	defer clear(key)
	items, err := s.kms.Encrypt(ctx, r.Caller, r.Key(), []kms.Item{{Version: in.KeyVersion.value, Data: key, AAD: aad}})
	if err != nil {
		return route.Response{}, err
	}
	data := ciphertextFields(items[0])
	if kind == "plaintext" {
		data["plaintext"] = base64.StdEncoding.EncodeToString(key)
	}
	return answer(r, data), nil
}

type randomRequest struct {
	Bytes  loose[uint32] `json:"bytes"`
	Format string        `json:"format"`
}

func (s *server) random(ctx context.Context, r route.Request, in randomRequest) (route.Response, error) {
	const usual, most = 32, 128 << 10
	if _, err := s.kms.Identify(ctx, r.Caller, kms.ActionKeyRandom); err != nil {
		return route.Response{}, err
	}
	size, err := strconv.ParseUint(cmp.Or(r.PathValue("option"), strconv.Itoa(int(cmp.Or(in.Bytes.value, usual)))), 10, 32)
	encode := map[string]func([]byte) string{"base64": base64.StdEncoding.EncodeToString, "hex": hex.EncodeToString}[cmp.Or(in.Format, "base64")]
	if err != nil || size == 0 || size > most || encode == nil {
		return route.Response{}, kms.ErrInvalidField.WithDetail("ask for 1 to %d bytes, in the format base64 or hex", most)
	}
	limits := route.StateOf(r.Request).Limits
	if err := limits.Admit(ctx, limits.Caller(), overload.Cost{Body: 2 * int64(size)}); err != nil { // the answer takes memory until the caller has read it
		return route.Response{}, err
	}
	random := make([]byte, size)
	rand.Read(random)
	return answer(r, fields{"random_bytes": encode(random)}), nil
}
