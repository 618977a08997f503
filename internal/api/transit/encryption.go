package transit

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"

	"tumbler/internal/format/transitkey"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// binding is what a ciphertext is bound to, besides its key.
type binding struct {
	Context        optional `json:"context"`
	AssociatedData optional `json:"associated_data"`
}

// aad returns the additional authenticated data for a key that authenticates a context. Without a
// context it is what Vault uses, so a key that was imported from there decrypts its ciphertexts.
func aad(context, associated []byte) ([][]byte, error) {
	const own = "tumbler/v1/"
	switch {
	case len(context) > 0:
		return [][]byte{binary.BigEndian.AppendUint32([]byte(own+"transit-context\x00"), uint32(len(context))), context, associated}, nil
	case bytes.HasPrefix(associated, []byte(own)): // it could pose as a context
		return nil, kms.ErrInvalidField.WithDetail("associated_data must not begin with %s", own)
	}
	return [][]byte{associated}, nil
}

// A binder gives tasks their bindings. It decodes that of the whole request only once, however many
// items inherit it.
type binder struct {
	context, associated       []byte
	badContext, badAssociated error
}

func (b binding) decode() (out binder) {
	out.context, out.badContext = encoded(b.Context).decode("context")
	out.associated, out.badAssociated = encoded(b.AssociatedData).decode("associated_data")
	return out
}

// bind returns a task with the binding of an item.
func (whole binder) bind(item binding, use keyUse) (t kms.Task, err error) {
	own := item.decode()
	if use.isStrict && item.Context == nil {
		own.context, own.badContext = whole.context, whole.badContext
	}
	if use.isStrict && item.AssociatedData == nil {
		own.associated, own.badAssociated = whole.associated, whole.badAssociated
	}
	if use.isStrict {
		t.AAD, err = aad(own.context, own.associated)
	} else {
		t.Context, t.AAD = own.context, [][]byte{own.associated}
	}
	return t, cmp.Or(own.badContext, own.badAssociated, err)
}

// refuseNonce refuses the caller's nonce for an encryption, as Vault does.
func refuseNonce(nonce string) error {
	if nonce != "" {
		return kms.ErrInvalidField.WithDetail("provided nonce not allowed for this key: the crypto unit chooses it")
	}
	return nil
}

type plainItem struct {
	Plaintext  encoded `json:"plaintext"`
	KeyVersion uint32  `json:"key_version"`
	Nonce      string  `json:"nonce"`
	Padding    string  `json:"padding_scheme"`
	binding
	referenced
}

type encryptRequest struct {
	named
	plainItem
	batched[plainItem]
	PartialStatus uint32 `json:"partial_failure_response_code"`
	IV            string `json:"iv"` // for AES-CBC, which no key has
	// These two describe the key if the call creates it.
	Type       string `json:"type"`
	Convergent bool   `json:"convergent_encryption"`
}

func ciphertextFields(out kms.TaskResult) fields {
	return fields{"ciphertext": formatVersioned(out.Item, base64.StdEncoding), "key_version": out.Version}
}

func noFields() fields { return fields{} }

func (s *server) encrypt(ctx context.Context, r route.Request, in encryptRequest) (route.Response, error) {
	items, err := in.items(in.plainItem)
	if err := cmp.Or(err, refuseNonce(in.Nonce+in.IV)); err != nil {
		return route.Response{}, err
	}
	o := batchOptions{action: kms.ActionWrap, isBatch: in.Batch != nil, partialStatus: in.PartialStatus, failure: noFields}
	for i, item := range items {
		if item.Plaintext == nil { // null usually comes from a variable that is not set, so it is not ""
			return route.Response{}, o.missing(i, "plaintext")
		}
		o.contexts += min(len(item.Context), 1)
	}
	o.upsert = &kms.NewTransitKey{Type: cmp.Or(in.Type, transitkey.AES256.String()), Derived: o.contexts > 0, Convergent: in.Convergent}
	whole := in.decode()
	return processItems(ctx, s, r, o, items, func(item plainItem, use keyUse) (kms.Task, error) {
		t, err := whole.bind(item.binding, use)
		if t.Version, t.Padding = item.KeyVersion, item.Padding; use.isStrict {
			t.Version, t.Padding = cmp.Or(item.KeyVersion, in.KeyVersion), cmp.Or(item.Padding, in.Padding)
		}
		var badData error
		t.Data, badData = item.Plaintext.decode("plaintext")
		return t, cmp.Or(badData, err, refuseNonce(item.Nonce))
	}, ciphertextFields)
}

// missing returns the error for an item without a field, which fails the whole request.
func (o batchOptions) missing(index int, field string) error {
	err := kms.ErrInvalidField.WithDetail("%s is missing", field)
	if o.isBatch {
		return ofItem(index, err)
	}
	return err
}

type cipherItem struct {
	Ciphertext string `json:"ciphertext"`
	Nonce      string `json:"nonce"` // a decryption ignores it, since the ciphertext has it
	binding
	referenced
}

func (whole binder) toDecrypt(item cipherItem, use keyUse) (kms.Task, error) {
	t, err := whole.bind(item.binding, use)
	parsed, badText := parseVersioned("ciphertext", item.Ciphertext, base64.StdEncoding)
	t.Version, t.Data = parsed.Version, parsed.Data
	return t, cmp.Or(badText, err)
}

type decryptItem struct {
	cipherItem
	Padding string `json:"padding_scheme"`
}

type decryptRequest struct {
	named
	decryptItem
	batched[decryptItem]
	PartialStatus uint32 `json:"partial_failure_response_code"`
}

func (s *server) decrypt(ctx context.Context, r route.Request, in decryptRequest) (route.Response, error) {
	items, err := in.items(in.decryptItem)
	if err != nil {
		return route.Response{}, err
	}
	o := batchOptions{
		action: kms.ActionUnwrap, isBatch: in.Batch != nil, partialStatus: in.PartialStatus,
		failure: func() fields { return fields{"plaintext": ""} },
	}
	for _, item := range items {
		o.contexts += min(len(item.Context), 1)
	}
	whole := in.decode()
	return processItems(ctx, s, r, o, items, func(item decryptItem, use keyUse) (kms.Task, error) {
		t, err := whole.toDecrypt(item.cipherItem, use)
		t.Padding = cmp.Or(item.Padding, use.ifStrict(in.Padding))
		return t, err
	}, func(out kms.TaskResult) fields {
		return fields{"plaintext": base64.StdEncoding.EncodeToString(out.Data)}
	})
}

type reencryptItem struct {
	cipherItem
	KeyVersion uint32 `json:"key_version"`
	OldPadding string `json:"decrypt_padding_scheme"`
	NewPadding string `json:"encrypt_padding_scheme"`
}

type reencryptRequest struct {
	named
	reencryptItem
	batched[reencryptItem]
}

func (s *server) reencrypt(ctx context.Context, r route.Request, in reencryptRequest) (route.Response, error) {
	items, err := in.items(in.reencryptItem)
	if err != nil {
		return route.Response{}, err
	}
	o := batchOptions{action: kms.ActionRewrap, isBatch: in.Batch != nil, failure: noFields}
	for _, item := range items {
		o.contexts += min(len(item.Context), 1)
	}
	whole := in.decode()
	return processItems(ctx, s, r, o, items, func(item reencryptItem, use keyUse) (kms.Task, error) {
		t, err := whole.toDecrypt(item.cipherItem, use)
		t.Padding, t.NewPadding = cmp.Or(item.OldPadding, use.ifStrict(in.OldPadding)), cmp.Or(item.NewPadding, use.ifStrict(in.NewPadding))
		if t.NewVersion = item.KeyVersion; use.isStrict {
			t.NewVersion = cmp.Or(item.KeyVersion, in.KeyVersion)
		}
		return t, cmp.Or(err, refuseNonce(item.Nonce))
	}, ciphertextFields)
}

type dataKeyRequest struct {
	named
	Kind       inPath `json:"plaintext"`
	Bits       uint32 `json:"bits"`
	KeyVersion uint32 `json:"key_version"`
	Nonce      string `json:"nonce"`
	Padding    string `json:"padding_scheme"`
	binding
}

// dataKey returns a random key as a ciphertext, and with the type plaintext also in the clear.
func (s *server) dataKey(ctx context.Context, r route.Request, in dataKeyRequest) (route.Response, error) {
	bits, kind := cmp.Or(in.Bits, 256), r.PathValue("type")
	if kind != "plaintext" && kind != "wrapped" || bits != 128 && bits != 256 && bits != 512 {
		return route.Response{}, kms.ErrInvalidField.WithDetail("a data key is plaintext or wrapped, and has 128, 256 or 512 bits")
	}
	key := make([]byte, bits/8)
	rand.Read(key)
	defer clear(key)
	return processItems(ctx, s, r, batchOptions{action: kms.ActionWrap}, []referenced{{}}, func(_ referenced, use keyUse) (kms.Task, error) {
		t, err := binder{}.bind(in.binding, use)
		t.Version, t.Data, t.Padding = in.KeyVersion, key, in.Padding
		return t, cmp.Or(err, refuseNonce(in.Nonce))
	}, func(out kms.TaskResult) fields {
		data := fields{"ciphertext": formatVersioned(out.Item, base64.StdEncoding), "key_version": out.Version}
		if kind == "plaintext" {
			data["plaintext"] = base64.StdEncoding.EncodeToString(key)
		}
		return data
	})
}
