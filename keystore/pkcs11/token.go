//go:build cgo

package pkcs11

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rsa"
	"errors"
	"fmt"
	"math/big"
	"slices"

	"tumbler/keystore"
	"tumbler/keystore/objects"

	p11 "github.com/miekg/pkcs11"
)

// token is a session with a token. It implements objects.Store.
type token struct {
	library *p11.Ctx
	slot    uint
	session p11.SessionHandle
	pins    *pins
	pin     pinDigest // of the login; zero: none

	// The key pair for which the crypto unit encrypts. It is a session object: nobody else can
	// replace it, and no crash leaves it behind.
	public   *rsa.PublicKey // nil: there is none yet
	private  p11.ObjectHandle
	onlySHA1 bool // the token has no OAEP with SHA-256

	isProbe bool // keys are session objects, and the key pair has probeBits
}

const (
	unwrappingBits = 3072
	maxFound       = 16 // objects with the same label or id
)

var attribute = p11.NewAttribute

// objectID returns the CKA_ID of a version.
func objectID(key keystore.Key, version uint32) string { return fmt.Sprintf("%s/%d", key.ID, version) }

// versionLabel returns the label of a version that is not in use. No name has a dot.
func versionLabel(key keystore.Key, version uint32) string {
	return fmt.Sprintf("%s.v%d", key.Name, version)
}

// uses returns the attributes that say what an enabled or a disabled key can do.
func uses(enabled bool) []*p11.Attribute {
	return []*p11.Attribute{
		attribute(p11.CKA_ENCRYPT, enabled), attribute(p11.CKA_DECRYPT, enabled), attribute(p11.CKA_WRAP, false), attribute(p11.CKA_UNWRAP, false),
		attribute(p11.CKA_SIGN, false), attribute(p11.CKA_VERIFY, false), attribute(p11.CKA_DERIVE, false),
	}
}

// find returns the secret keys that have an attribute.
func (t *token) find(ctx context.Context, kind uint, value string) (all []p11.ObjectHandle, err error) {
	err = call(ctx, "searching for the key", func() error {
		err := t.library.FindObjectsInit(t.session, []*p11.Attribute{attribute(kind, value), attribute(p11.CKA_CLASS, p11.CKO_SECRET_KEY)})
		if err != nil {
			return err
		}
		for more := true; more && len(all) < maxFound; {
			var found []p11.ObjectHandle
			found, _, err = t.library.FindObjects(t.session, maxFound)
			all, more = append(all, found...), err == nil && len(found) > 0
		}
		return errors.Join(err, t.library.FindObjectsFinal(t.session))
	})
	return all, err
}

// get returns the values of attributes.
func (t *token) get(ctx context.Context, h p11.ObjectHandle, kinds ...uint) (values [][]byte, err error) {
	template := make([]*p11.Attribute, len(kinds))
	for i, kind := range kinds {
		template[i] = attribute(kind, nil)
	}
	err = call(ctx, "reading the key's attributes", func() (err error) {
		template, err = t.library.GetAttributeValue(t.session, h, template)
		return err
	})
	for _, a := range template {
		values = append(values, a.Value)
	}
	return values, err
}

func (t *token) set(ctx context.Context, o objects.Object, attributes ...*p11.Attribute) error {
	return call(ctx, "changing the key's attributes", func() error { return t.library.SetAttributeValue(t.session, p11.ObjectHandle(o.Handle), attributes) })
}

// Read finds the versions by label and by CKA_ID. A search reads all objects of some tokens, so it
// makes none for a version that the label has found, as long as the key is active. After that it
// must also find duplicates with another label, or they would stay usable.
func (t *token) Read(ctx context.Context, key keystore.Key) (c objects.Copy, err error) {
	has := func(version uint32) bool {
		return slices.ContainsFunc(c.Objects, func(o objects.Object) bool { return o.Version == version })
	}
	hasChecked := map[uint32]bool{} // by version. Only two equal check values prove a duplicate
	add := func(kind uint, value, foreign string) error {
		handles, err := t.find(ctx, kind, value)
		if err != nil {
			return err
		}
		for _, h := range handles {
			if slices.ContainsFunc(c.Objects, func(o objects.Object) bool { return o.Handle == uint(h) }) {
				continue
			}
			o, isChecked, err := t.inspect(ctx, key, h)
			if err != nil {
				return err
			}
			if o.Named, o.Spare = kind == p11.CKA_LABEL, isChecked && hasChecked[o.Version]; o.ID == "" {
				c.Foreign = foreign
			} else {
				c.Objects = append(c.Objects, o)
				hasChecked[o.Version] = hasChecked[o.Version] || isChecked
			}
		}
		return nil
	}
	err = add(p11.CKA_LABEL, key.Name, "another key in the token has the label "+key.Name+": delete it, or change its label")
	for _, v := range key.Versions {
		if id := objectID(key, v.Number); err == nil && (!has(v.Number) || key.Current().State != keystore.Active) {
			err = add(p11.CKA_ID, id, "the token has other material under the id "+id+": delete that key, or change its id")
		}
	}
	return c, err
}

// inspect returns an object without an ID if the key is not a version of the managed key. isChecked
// is false if only the id says that it is one, because the token gives no check value.
func (t *token) inspect(ctx context.Context, key keystore.Key, h p11.ObjectHandle) (none objects.Object, isChecked bool, err error) {
	kinds := []uint{p11.CKA_ID, p11.CKA_EXTRACTABLE}
	for _, a := range uses(false) {
		kinds = append(kinds, a.Type)
	}
	values, err := t.get(ctx, h, kinds...)
	if err != nil {
		return none, false, err
	}
	i := slices.IndexFunc(key.Versions, func(v keystore.Version) bool { return objectID(key, v.Number) == string(values[0]) })
	if i < 0 || !bytes.Equal(values[1], []byte{0}) {
		return none, false, nil
	}
	o := objects.Object{ID: string(values[0]), Handle: uint(h), Version: key.Versions[i].Number, State: objects.Altered}
	for state, enabled := range map[objects.State]bool{objects.Enabled: true, objects.Disabled: false} {
		if slices.EqualFunc(values[2:], uses(enabled), func(value []byte, a *p11.Attribute) bool { return bytes.Equal(value, a.Value) }) {
			o.State = state
		}
	}
	check, err := t.checkValue(ctx, h, bytes.Equal(values[2], []byte{1}))
	if err != nil || check != nil && !bytes.HasPrefix(check, key.Versions[i].Check[:]) {
		return none, false, err
	}
	return o, check != nil, nil
}

// checkValue returns CKA_CHECK_VALUE. Not every token has it for an unwrapped key: then the key
// encrypts a block of zeros. If it may not, the result is nil.
func (t *token) checkValue(ctx context.Context, h p11.ObjectHandle, canEncrypt bool) (check []byte, err error) {
	values, err := t.get(ctx, h, p11.CKA_CHECK_VALUE)
	switch {
	case err == nil && len(values[0]) > 0:
		return values[0], nil
	case err != nil && !is(err, p11.CKR_ATTRIBUTE_TYPE_INVALID):
		return nil, err
	case !canEncrypt:
		return nil, nil
	}
	err = call(ctx, "computing the key's check value", func() (err error) {
		if err = t.library.EncryptInit(t.session, []*p11.Mechanism{p11.NewMechanism(p11.CKM_AES_ECB, nil)}, h); err == nil {
			check, err = t.library.Encrypt(t.session, make([]byte, 16))
		}
		return err
	})
	clear(check[min(len(check), 3):]) // the whole block is the key with which AES-GCM authenticates
	return check, err
}

func (t *token) Import(ctx context.Context, key keystore.Key, o objects.Object) (objects.Object, error) {
	if err := t.createUnwrappingKey(ctx); err != nil {
		return o, err
	}
	o.ID, o.State = objectID(key, o.Version), objects.Enabled
	template := append(uses(true),
		attribute(p11.CKA_CLASS, p11.CKO_SECRET_KEY), attribute(p11.CKA_KEY_TYPE, p11.CKK_AES), attribute(p11.CKA_TOKEN, !t.isProbe), attribute(p11.CKA_PRIVATE, true),
		attribute(p11.CKA_SENSITIVE, true), attribute(p11.CKA_EXTRACTABLE, false), attribute(p11.CKA_ID, o.ID), attribute(p11.CKA_LABEL, versionLabel(key, o.Version)))
	unwrap := func(hash crypto.Hash, mechanism, mask uint) error {
		return call(ctx, "unwrapping the key", func() error {
			wrapped, err := key.Versions[o.Version-1].Material.Wrap(t.public, hash)
			if err != nil {
				return err
			}
			oaep := p11.NewMechanism(p11.CKM_RSA_PKCS_OAEP, p11.NewOAEPParams(mechanism, mask, p11.CKZ_DATA_SPECIFIED, nil))
			h, err := t.library.UnwrapKey(t.session, []*p11.Mechanism{oaep}, t.private, wrapped, template)
			o.Handle = uint(h)
			return err
		})
	}
	if !t.onlySHA1 {
		if err := unwrap(crypto.SHA256, p11.CKM_SHA256, p11.CKG_MGF1_SHA256); !is(err, p11.CKR_ARGUMENTS_BAD, p11.CKR_MECHANISM_PARAM_INVALID) {
			return o, err
		}
	}
	err := unwrap(crypto.SHA1, p11.CKM_SHA_1, p11.CKG_MGF1_SHA1) // OAEP does not need a hash that resists collisions
	t.onlySHA1 = t.onlySHA1 || err == nil
	return o, err
}

func (t *token) createUnwrappingKey(ctx context.Context) error {
	if t.public != nil {
		return nil
	}
	const exponent = 65537
	bits := unwrappingBits
	if t.isProbe {
		bits = probeBits
	}
	return call(ctx, "generating a key for unwrapping", func() error {
		public, private, err := t.library.GenerateKeyPair(t.session, []*p11.Mechanism{p11.NewMechanism(p11.CKM_RSA_PKCS_KEY_PAIR_GEN, nil)},
			[]*p11.Attribute{
				attribute(p11.CKA_TOKEN, false), attribute(p11.CKA_WRAP, true), attribute(p11.CKA_MODULUS_BITS, bits),
				attribute(p11.CKA_PUBLIC_EXPONENT, big.NewInt(exponent).Bytes()),
			}, []*p11.Attribute{
				attribute(p11.CKA_TOKEN, false), attribute(p11.CKA_PRIVATE, true), attribute(p11.CKA_SENSITIVE, true), attribute(p11.CKA_EXTRACTABLE, false),
				attribute(p11.CKA_UNWRAP, true), attribute(p11.CKA_DECRYPT, false), attribute(p11.CKA_SIGN, false),
			})
		if err != nil {
			return err
		}
		modulus, err := t.library.GetAttributeValue(t.session, public, []*p11.Attribute{attribute(p11.CKA_MODULUS, nil)})
		if err == nil {
			t.public, t.private = &rsa.PublicKey{N: new(big.Int).SetBytes(modulus[0].Value), E: exponent}, private
		}
		return errors.Join(err, t.library.DestroyObject(t.session, public))
	})
}

func (t *token) Change(ctx context.Context, _ keystore.Key, o objects.Object, c objects.Change) error {
	if c == objects.Delete {
		return call(ctx, "destroying the key", func() error { return t.library.DestroyObject(t.session, p11.ObjectHandle(o.Handle)) })
	}
	return t.set(ctx, o, uses(c == objects.Enable)...) // no object is Doomed or Loose
}

// Name gives the label to the new version first, so that an application always finds a key.
func (t *token) Name(ctx context.Context, key keystore.Key, from []objects.Object, to objects.Object) (err error) {
	if to.ID != "" {
		err = t.set(ctx, to, attribute(p11.CKA_LABEL, key.Name))
	}
	for _, o := range from {
		if err == nil {
			err = t.set(ctx, o, attribute(p11.CKA_LABEL, versionLabel(key, o.Version)))
		}
	}
	return err
}
