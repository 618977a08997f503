package keymove

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// A way is a mechanism and a key with which the source wraps, and the target unwraps.
type way struct {
	mechanism   ck.Mechanism
	there, here Object
}

// isRSA reports whether the way takes only secret keys, since a private key is too long for it.
func (w way) isRSA() bool { return w.here.is(ck.CKO_PRIVATE_KEY) }

func named(name string) ck.Mechanism { return ck.Mechanism{Type: mechanism.Number(name)} }

// Values of CK_RSA_PKCS_MGF_TYPE.
const mgfSHA1, mgfSHA256, mgfSHA384, mgfSHA512 = 1, 2, 3, 4

func oaep(hash string, mgf uint64) ck.Mechanism {
	return ck.Mechanism{Type: mechanism.Number("CKM_RSA_PKCS_OAEP"), Hash: mechanism.Number(hash), MGF: mgf}
}

// The mechanisms to try, the best first. A list of mechanisms does not say which hash functions or
// which padding a token has, so each is tried with a new key.
var (
	rsaMechanisms = []ck.Mechanism{oaep("CKM_SHA256", mgfSHA256), oaep("CKM_SHA_1", mgfSHA1), named("CKM_RSA_PKCS")}
	aesMechanisms = []ck.Mechanism{
		named("CKM_AES_KEY_WRAP_KWP"), named("CKM_AES_KEY_WRAP_PAD"), named("CKM_AES_KEY_WRAP"),
		{Type: mechanism.Number("CKM_AES_GCM"), Value: make([]byte, 12), Size: 128},
		{Type: mechanism.Number("CKM_AES_CBC_PAD"), Value: make([]byte, 16)},
	}
)

func describe(m ck.Mechanism) string {
	if m.Hash != 0 {
		return mechanism.Name(m.Type) + " with " + mechanism.Name(m.Hash)
	}
	return mechanism.Name(m.Type)
}

func random(size int) []byte {
	b := make([]byte, size)
	rand.Read(b)
	return b
}

// temporary returns the template of a secret key that nobody can read, and that no token stores.
func temporary(keyType ck.KeyType, uses ...ck.Attribute) ck.Template {
	t := onlyUses(uses...).With(classAndType(ck.CKO_SECRET_KEY, keyType), ck.Template{ck.CKA_TOKEN: no, ck.CKA_SENSITIVE: yes, ck.CKA_EXTRACTABLE: no})
	delete(t, ck.CKA_IBM_USE_AS_DATA) // other vendors do not know it
	return t
}

// newAES returns a temporary key that can be wrapped.
func (s *Side) newAES(ctx context.Context, use ck.Attribute) (Object, error) {
	t := temporary(ck.CKK_AES, use).With(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32), ck.CKA_EXTRACTABLE: yes})
	a, err := s.call(ctx, call{function: ck.Generate, mechanism: named("CKM_AES_KEY_GEN"), template: t})
	return a.object, err
}

// carry wraps a key at the source, and unwraps it at the target. It also returns the latter call.
func (m *Mover) carry(ctx context.Context, w way, key Object, t ck.Template) (Object, call, error) {
	w.mechanism.Value = random(len(w.mechanism.Value))
	wrapped, err := m.From.call(ctx, call{function: ck.Wrap, mechanism: w.mechanism, key: w.there, subject: key})
	if errors.Is(err, ck.CKR_IBM_WKID_MISMATCH) && key.Blob != nil { // the blob has opened before
		return Object{}, call{}, errors.New("the master key of the source has changed, so rewrap the old blobs there")
	} else if err != nil {
		return Object{}, call{}, err
	}
	unwrap := call{function: ck.Unwrap, mechanism: w.mechanism, key: w.here, data: wrapped.data, template: t}
	unwrapped, err := m.To.call(ctx, unwrap)
	return unwrapped.object, unwrap, err
}

// Negotiate finds the ways that both sides have. If there is none, only public objects will move.
// It wraps only keys that it has made. Close destroys those.
func (m *Mover) Negotiate(ctx context.Context) error {
	var transport way
	var err error
	transport.there, err = m.From.newAES(ctx, ck.CKA_WRAP)
	if err != nil {
		return m.tried("making an AES key", err)
	}
	m.discardLater(m.From, transport.there)
	var direct way
	for _, bits := range []int{3072, 2048} {
		if direct, transport.here, err = m.sendTransportKey(ctx, transport.there, bits); !isRefusal(err) {
			break
		}
	}
	if err != nil {
		return m.tried("wrapping with RSA", err)
	}
	m.discardLater(m.To, transport.here)
	if err := m.findWays(ctx, transport); err != nil {
		return err
	}
	m.ways = append(m.ways, direct)
	return nil
}

// tried notes a refusal for the advice, and returns any other error.
func (m *Mover) tried(what string, err error) error {
	if isRefusal(err) {
		m.refused = append(m.refused, fmt.Sprintf("%s: %v", what, err))
		return nil
	}
	return err
}

// sendTransportKey makes a receiver, and returns its way and the target's copy of the transport
// key.
func (m *Mover) sendTransportKey(ctx context.Context, key Object, bits int) (w way, sent Object, err error) {
	private, err := m.To.call(ctx, call{
		function: ck.GenerateKeyPair, mechanism: named("CKM_RSA_PKCS_KEY_PAIR_GEN"),
		template: onlyUses(ck.CKA_UNWRAP), public: ck.Template{ck.CKA_MODULUS_BITS: ck.Number(bits)},
	})
	if err != nil {
		return w, sent, err
	}
	m.discardLater(m.To, private.object)
	public, err := m.From.call(ctx, call{function: create, key: key, template: private.object.publicHalf().With(ck.Template{ck.CKA_TOKEN: no, ck.CKA_WRAP: yes})})
	if err != nil {
		return w, sent, err
	}
	m.discardLater(m.From, public.object)
	var refusals []string
	for _, mech := range rsaMechanisms {
		if !m.From.offers(mech) {
			continue
		}
		w = way{mech, public.object, private.object}
		if sent, _, err = m.carry(ctx, w, key, temporary(ck.CKK_AES, ck.CKA_UNWRAP)); !isRefusal(err) {
			return w, sent, err
		}
		refusals = append(refusals, fmt.Sprintf("%s: %v", describe(mech), err))
	}
	return w, sent, refusal{error: errors.New(cmp.Or(strings.Join(refusals, "; "), "the source has no such mechanism"))}
}

// findWays tries each mechanism of the transport key.
func (m *Mover) findWays(ctx context.Context, w way) error {
	sample, err := m.From.newAES(ctx, ck.CKA_ENCRYPT)
	if err != nil {
		return m.tried("making an AES key", err)
	}
	defer m.From.discard(sample)
	for _, w.mechanism = range aesMechanisms {
		if !m.From.offers(w.mechanism) {
			continue
		}
		arrived, _, err := m.carry(ctx, w, sample, temporary(ck.CKK_AES, ck.CKA_DECRYPT))
		if err == nil {
			m.To.discard(arrived)
			m.ways = append(m.ways, w)
		} else if err := m.tried(describe(w.mechanism), err); err != nil {
			return err
		}
	}
	return nil
}

// Way describes the best way for people, or returns "" if there is none.
func (m *Mover) Way() string {
	switch n := len(m.ways); n {
	case 0:
		return ""
	case 1:
		return describe(m.ways[0].mechanism)
	default:
		return describe(m.ways[0].mechanism) + ", and the transport key with " + describe(m.ways[n-1].mechanism)
	}
}

func (m *Mover) discardLater(s *Side, o Object) {
	m.atClose = append(m.atClose, func() { s.discard(o) })
}

// Close destroys the transport key and the receiver, on both sides.
func (m *Mover) Close() {
	for _, discard := range m.atClose {
		discard()
	}
	m.atClose = nil
}
