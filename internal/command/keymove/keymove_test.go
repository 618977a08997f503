package keymove

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// memory is a token with the mechanisms of a crypto unit. tests/pkcs11 has real ones.
type memory struct {
	keys   map[uint64]*mechanism.Key
	next   uint64
	stored []Object
	fault  func(*call) error
}

func (*memory) mechanisms(context.Context) (all []uint64, _ error) {
	for _, row := range mechanism.All() {
		all = append(all, row.Number)
	}
	return all, nil
}

func (d *memory) discard(o Object) { delete(d.keys, o.handle) }

func (d *memory) do(_ context.Context, c call) (a answer, err error) {
	if err := d.fault(&c); err != nil || c.function == ping {
		return a, err
	}
	var made *mechanism.Key
	switch key := d.keys[c.key.handle]; c.function {
	case create:
		made, err = mechanism.Import(c.template)
	case ck.Generate:
		made, err = mechanism.Generate(c.mechanism, c.template)
	case ck.GenerateKeyPair:
		_, made, err = mechanism.GeneratePair(c.mechanism, ck.Template{ck.CKA_MODULUS_BITS: ck.Number(1024)}, c.template)
	case ck.Unwrap:
		made, err = mechanism.Unwrap(c.mechanism, c.data, key, nil, c.template)
	case ck.Wrap:
		a.data, err = mechanism.Wrap(c.mechanism, d.keys[c.subject.handle], key, nil)
	case ck.Encrypt, ck.Decrypt, ck.Sign, ck.Verify, ck.Digest, ck.Derive:
		a.data, err = (&mechanism.Operation{Function: c.function, Mechanism: c.mechanism}).Finish(key, c.data, c.signature)
	}
	if made != nil && err == nil {
		d.next++
		d.keys[d.next], a.object.handle = made, d.next
		if a.object.Attributes, err = ck.NewObject(c.template, made.Attributes()); c.template.Is(ck.CKA_TOKEN) {
			d.stored = append(d.stored, a.object)
		}
	}
	return a, err
}

func (d *memory) add(label string, value []byte, uses ...ck.Attribute) Object {
	t := temporary(ck.CKK_GENERIC_SECRET, uses...).With(ck.Template{ck.CKA_LABEL: []byte(label), ck.CKA_VALUE: value, ck.CKA_TOKEN: yes, ck.CKA_EXTRACTABLE: yes})
	a, _ := d.do(context.Background(), call{function: create, template: t})
	return a.object
}

func newMemory() *memory {
	return &memory{keys: map[uint64]*mechanism.Key{}, fault: func(*call) error { return nil }}
}

// moveFirst runs a move that ends after count objects, and says what has become of each.
func moveFirst(t *testing.T, count int, from, to *memory) (results []string) {
	m := &Mover{From: &Side{device: from}, To: &Side{device: to, isTarget: true}}
	require.NoError(t, errors.Join(m.From.Connect(t.Context()), m.To.Connect(t.Context()), m.Negotiate(t.Context())))
	for n, earlier := range Match(from.stored, to.stored)[:count] {
		done, err := m.Move(t.Context(), from.stored[n], earlier)
		if why, ok := errors.AsType[*Obstacle](err); ok {
			results = append(results, why.Code)
		} else if err != nil {
			results = append(results, "stopped")
		} else {
			results = append(results, map[bool]string{false: "copied", true: "here"}[done.WasHere])
		}
	}
	m.Close()
	require.Len(t, from.keys, len(from.stored), "temporary keys at the source")
	require.Len(t, to.keys, len(to.stored), "temporary keys at the target")
	return results
}

func TestAKeyThatArrivesChangedIsNotKept(t *testing.T) {
	value := random(100)
	for _, arrives := range [][]byte{random(100), slices.Concat(value, make([]byte, 4))} { // HMAC-SHA-512 accepts the second
		from, to := newMemory(), newMemory()
		key, other := from.add("key", value, ck.CKA_SIGN), from.add("other", arrives)
		delete(key.Attributes, ck.CKA_VALUE_LEN)
		from.fault = func(c *call) error {
			if c.subject.handle == key.handle {
				c.subject = other
			}
			return nil
		}
		require.Equal(t, []string{"proof-failed"}, moveFirst(t, 1, from, to))
		require.Empty(t, to.stored)
	}
}

func TestACopyAllowsNoMoreThanItsOriginal(t *testing.T) {
	from, to, value := newMemory(), newMemory(), random(32)
	delete(from.add("no uses", random(32)).Attributes, ck.CKA_IBM_USE_AS_DATA) // other vendors do not have it
	from.add("restricted there", value, ck.CKA_VERIFY)
	to.add("restricted there", value, ck.CKA_VERIFY, ck.CKA_SIGN)
	from.add("restricted here", value, ck.CKA_VERIFY, ck.CKA_SIGN)
	to.add("restricted here", value, ck.CKA_VERIFY)
	from.add("with a template", value, ck.CKA_SIGN).Attributes[ck.CKA_WRAP_TEMPLATE] = unreadTemplate
	require.Equal(t, []string{"copied", "wider", "here", "template"}, moveFirst(t, 4, from, to))
	require.False(t, slices.ContainsFunc(ck.Uses, to.stored[2].Attributes.Is))
}

func TestNamesakesAndUnnamedKeysArriveOnceWhereverARunEnds(t *testing.T) {
	from, to, value := newMemory(), newMemory(), random(32)
	for _, label := range []string{"twin", ""} {
		from.add(label, value, ck.CKA_SIGN)
		from.add(label, random(32), ck.CKA_SIGN, ck.CKA_VERIFY)
		from.add(label, random(32), ck.CKA_SIGN)
	}
	to.add("", random(32), ck.CKA_SIGN)
	for n := range from.stored {
		require.Equal(t, append(slices.Repeat([]string{"here"}, n), "copied"), moveFirst(t, n+1, from, to))
	}
	to.stored[len(to.stored)-1].Attributes[ck.CKA_SIGN] = no // a restriction must not bring a second copy
	require.NotContains(t, moveFirst(t, len(from.stored), from, to), "copied")
}

func TestTheSameKeyWithOtherUsesIsNeverMissedSilently(t *testing.T) {
	from, interrupted, whole, value := newMemory(), newMemory(), newMemory(), random(32)
	from.add("", value, ck.CKA_SIGN)
	from.add("", value, ck.CKA_SIGN, ck.CKA_VERIFY)
	moveFirst(t, 1, from, interrupted)
	require.Equal(t, []string{"here", "other-uses"}, moveFirst(t, 2, from, interrupted))
	require.Equal(t, []string{"copied", "copied"}, moveFirst(t, 2, from, whole))
	require.Equal(t, []string{"here", "here"}, moveFirst(t, 2, from, whole))
	whole.stored[1].Attributes[ck.CKA_SIGN] = no
	require.Equal(t, []string{"here", "other-uses"}, moveFirst(t, 2, from, whole))
}

func TestOneFaultyKeyStopsNoOtherButADeadSourceDoes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		from, to, calls, isDead := newMemory(), newMemory(), 0, false
		faulty, _, last := from.add("a", random(32), ck.CKA_SIGN), from.add("b", random(32), ck.CKA_SIGN), from.add("c", random(32), ck.CKA_SIGN)
		from.fault = func(c *call) error {
			if isDead = isDead || c.subject.handle == last.handle; isDead || c.subject.handle == faulty.handle {
				return ck.CKR_DEVICE_ERROR
			}
			return nil
		}
		to.fault = func(*call) error { // a rotation
			if calls++; calls > 5 && calls < 30 {
				return ck.CKR_IBM_READONLY
			}
			return nil
		}
		require.Equal(t, []string{"refused-there", "copied", "stopped"}, moveFirst(t, 3, from, to))
	})
}

// quirky answers for attributes as NSS and SoftHSM do.
type quirky struct{ *memory }

func (quirky) do(_ context.Context, c call) (answer, error) {
	if c.template.Has(ck.CKA_END_DATE) {
		return answer{}, ck.CKR_GENERAL_ERROR
	}
	t := temporary(ck.CKK_AES).With(ck.Template{ck.CKA_EXTRACTABLE: yes, ck.CKA_SENSITIVE: ck.Bool(len(c.template) == 1)})
	return answer{object: Object{Attributes: t}}, nil
}

func TestQuirksOfTokensNeitherLoseNorOpenAKey(t *testing.T) {
	token := &Token{Side: Side{device: quirky{}}}
	for range 2 { // the second time it knows what fails
		var o Object
		require.NoError(t, token.Describe(t.Context(), &o))
		require.Nil(t, o.Obstacle())
		require.True(t, o.copyTemplate().Is(ck.CKA_SENSITIVE))
	}
}

func FuzzPublicKeyIn(f *testing.F) {
	info, _ := x509.MarshalPKIXPublicKey(make(ed25519.PublicKey, ed25519.PublicKeySize))
	f.Add(info)
	f.Fuzz(func(t *testing.T, blob []byte) {
		if key, _ := publicKeyIn(blob); key != nil {
			withMAC, isBare := publicKeyIn(slices.Concat(blob, []byte("a MAC")))
			require.Equal(t, key, withMAC)
			require.False(t, isBare)
			require.NoError(t, Object{Attributes: key}.copyTemplate().Check())
		}
	})
}
