package cryptounit

import (
	"bytes"
	"cmp"
	"crypto/rand"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
)

// EP11 does the cryptography of GREP11 and PKCS #11 for one call. It is named after Enterprise PKCS
// #11, whose model it follows: the unit keeps nothing, and each call brings its keys and its state.
//
// A key is a held blob, or a reference to a key in the key store. The attributes of a key are
// encrypted with it, and no method widens them. No method turns a stored key into a held one: a
// program could use that after the key was deleted. Errors that the caller has caused have a
// cryptoki.Code.
type EP11 struct {
	Unit   *Unit
	Source EP11Source
	Under  [masterkey.ShortPatternSize]byte // the pattern of the master key for new held blobs

	Policy   mechanism.Policy // of the instance
	Recorder UseRecorder      // may be nil

	// Token is the id of the token that will store the new keys; zero: the caller will hold them.
	Token order.ID
	// IsUpgraded says that all nodes have feature level 4, see mechanism.CheckKnownToAll.
	IsUpgraded bool

	Generated *Generated // may be nil
	Turns     Turns      // may be nil
}

// Turns limits how many calls compute with slow keys at once, see mechanism.IsSlow.
type Turns interface {
	// WaitForTurn is called before each use of a slow key. Its error ends the call. The unit calls
	// it without holding a lock.
	WaitForTurn() error
}

// Generated keeps the keys that a call has generated, for its next attempt. Generating can take
// longer than a rotation, and then each attempt would find that its master key was replaced.
type Generated struct{ key, public *mechanism.Key }

// HasKey reports whether an attempt has generated a key.
func (g *Generated) HasKey() bool { return g.key != nil }

// EP11Source gives EP11 what it needs from the replicated state. The unit calls it without holding
// a lock.
type EP11Source interface {
	// Stored returns the blob that a reference means, and the attributes of its object, which may
	// be stricter than those in the blob.
	Stored(reference []byte) (KeyBlob, ck.Template, error)
	// StoreSubkeyIfInUse reports whether a master key is the current or the new one. If so, it
	// first makes sure that the state has its EP11 subkey, which may commit a command. The unit
	// calls it before it opens or seals a held blob.
	StoreSubkeyIfInUse(pattern [masterkey.ShortPatternSize]byte) (isInUse bool, err error)
	// RetiredSubkey returns the blob of the EP11 subkey of an earlier master key. It returns an
	// error if held blobs under that master key must not be used.
	RetiredSubkey(pattern [masterkey.ShortPatternSize]byte) (KeyBlob, error)
	// RecordKeyUse is called with the id of each key that the call uses or makes.
	RecordKeyUse(key order.ID)
}

// HeldKey is a new held blob with what a program may know about it.
type HeldKey struct {
	Blob       []byte
	ID         order.ID // random. It stays the same when the blob is rewrapped or restricted
	Attributes ck.Template
}

// secretly returns what f returns, and runs it in inSecret.
func secretly[T any](f func() (T, error)) (result T, err error) {
	inSecret(func() { result, err = f() })
	return result, err
}

// key opens the key of a call.
func (e EP11) key(blob []byte) (key openedKey, err error) {
	if ck.IsReference(blob) {
		key, err = e.storedKey(blob)
	} else {
		key, err = e.heldKey(blob)
	}
	if err == nil {
		e.Source.RecordKeyUse(key.id)
	}
	return key, err
}

// keys opens several keys. An optional key that is empty gives nil.
func (e EP11) keys(optional []byte, needed ...[]byte) (opened []*mechanism.Key, optionalKey *mechanism.Key, err error) {
	for _, blob := range needed {
		key, err := e.key(blob)
		if err != nil {
			return nil, nil, err
		}
		opened = append(opened, key.InObject(key.object))
	}
	if len(optional) == 0 {
		return opened, nil, nil
	}
	key, err := e.key(optional)
	return opened, key.Key, err
}

func (e EP11) heldKey(blob []byte) (openedKey, error) {
	h, retired, err := e.parseAndPrepareSubkey(blob, kindOfKey)
	if err != nil {
		return openedKey{}, err
	}
	pattern := h.pattern
	if retired != nil {
		header, err := checkedHeader(*retired)
		if pattern = header.Pattern; err != nil {
			return openedKey{}, err
		}
	}
	return e.Unit.cachedKey(blob, h.id, pattern, e.Turns, func() ([]byte, error) { return e.openHeld(h, retired) })
}

func (e EP11) storedKey(reference []byte) (openedKey, error) {
	stored, attributes, err := e.Source.Stored(reference)
	if err != nil {
		return openedKey{}, err
	}
	key, err := e.Unit.openStored(stored, UseEP11, e.Turns)
	if err != nil {
		return openedKey{}, err
	}
	key.Key = key.Restricted(attributes)
	key.object = attributes
	return key, nil
}

// openStored opens a blob of the key store whose material is a key of package mechanism.
func (u *Unit) openStored(stored KeyBlob, use Use, turns Turns) (openedKey, error) {
	h, err := checkedHeader(stored) // also if the key is in the cache
	if err != nil {
		return openedKey{}, err
	}
	if h.Use != use {
		return openedKey{}, errorf(ErrWrongUse, "its use is %d, not %d", h.Use, use)
	}
	return u.cachedKey(stored.Blob, h.Key, h.Pattern, turns, func() (plaintext []byte, err error) {
		err = u.withMaterial(stored.Blob, func(material []byte) error {
			plaintext = bytes.Clone(material)
			return nil
		})
		return plaintext, err
	})
}

// cachedKey returns the key with this blob and id from the cache, or else decodes what decrypt
// returns. The key is cached with the master key that is needed to open it, which has the pattern.
// turns may be nil.
func (u *Unit) cachedKey(blob []byte, id order.ID, pattern [masterkey.ShortPatternSize]byte, turns Turns, decrypt func() ([]byte, error)) (openedKey, error) {
	var cache *keyCache
	if err := u.withRegister(pattern, func(register *secret) error { cache = &register.subkeys.opened; return nil }); err != nil {
		return openedKey{}, err
	}
	key, isCached := cache.get(blob)
	var plaintext []byte
	var err error
	if !isCached {
		if plaintext, err = decrypt(); err != nil {
			return openedKey{}, err
		}
		inSecret(func() { key = openedKey{id: id, isSlow: mechanism.IsSlow(plaintext)} })
	}
	if key.isSlow && turns != nil { // before decoding, which is as slow as an operation
		err = turns.WaitForTurn()
	}
	if err != nil || isCached {
		return key, err
	}
	if key.Key, err = secretly(func() (*mechanism.Key, error) { return mechanism.Decode(plaintext) }); err == nil {
		cache.add(blob, key)
	}
	return key, err
}

// hold returns the held blob of a key.
func (e EP11) hold(key *mechanism.Key, id order.ID) (HeldKey, error) {
	attributes := key.Attributes()
	if err := mechanism.CheckKnownToAll(attributes); err != nil && !e.IsUpgraded {
		return HeldKey{}, err
	}
	blob, err := e.sealHeld(heldBlob{der: key.DER(), kind: kindOfKey, id: id}, key.Encode)
	e.Source.RecordKeyUse(id)
	return HeldKey{blob, id, attributes}, err
}

// holdNew returns the held blob of the key that newKey returns.
func (e EP11) holdNew(planned mechanism.Use, asked ck.Template, makeKey func() (*mechanism.Key, error)) (HeldKey, error) {
	key, err := e.newKey(planned, asked, makeKey)
	if err != nil {
		return HeldKey{}, err
	}
	var id order.ID
	rand.Read(id[:])
	return e.hold(key, id)
}

// Generate returns a new secret key, or new domain parameters.
func (e EP11) Generate(m ck.Mechanism, asked ck.Template) (HeldKey, error) {
	g := cmp.Or(e.Generated, new(Generated))
	return e.holdNew(mechanism.UseToGenerate(ck.Generate, m, asked), asked, func() (*mechanism.Key, error) {
		if !g.HasKey() {
			key, err := mechanism.Generate(m, asked)
			if err != nil {
				return nil, err
			}
			g.key = key
		}
		return g.key, nil
	})
}

// GeneratePair returns a new pair of keys. It can take seconds.
func (e EP11) GeneratePair(m ck.Mechanism, askedPublic, askedPrivate ck.Template) (public, private HeldKey, err error) {
	g := cmp.Or(e.Generated, new(Generated))
	planned := mechanism.UseToGenerate(ck.GenerateKeyPair, m, askedPrivate.With(askedPublic))
	silent := e // the two keys count as one call
	silent.Recorder = nil
	private, err = silent.holdNew(planned, askedPrivate, func() (*mechanism.Key, error) {
		if !g.HasKey() {
			publicKey, privateKey, err := mechanism.GeneratePair(m, askedPublic, askedPrivate)
			if err != nil {
				return nil, err
			}
			g.public, g.key = publicKey, privateKey
		}
		return g.key, nil
	})
	if err == nil {
		public, err = silent.holdNew(planned, askedPublic, func() (*mechanism.Key, error) { return g.public, nil })
	}
	if g.HasKey() {
		e.record(planned.WithNewKey(g.public, askedPublic).WithNewKey(g.key, askedPrivate))
	} else if e.Policy.Check(planned) != nil {
		e.record(planned)
	}
	return public, private, err
}

// Import returns the blob of a key or of private data, which the template has in the clear.
func (e EP11) Import(t ck.Template) (HeldKey, error) {
	return e.holdNew(mechanism.UseToImport(t), t, func() (*mechanism.Key, error) { return mechanism.Import(t) })
}

// Wrap does what mechanism.Wrap does. mac may be empty.
func (e EP11) Wrap(m ck.Mechanism, key, kek, mac []byte) ([]byte, error) {
	keys, macKey, err := e.keys(mac, key, kek)
	if err == nil {
		err = e.admit(mechanism.UseToWrap(m, keys[0], keys[1]), keys[0].Use(), macKey.Use())
	}
	if err != nil {
		return nil, err
	}
	return secretly(func() ([]byte, error) { return mechanism.Wrap(m, keys[0], keys[1], macKey) })
}

// Unwrap does what mechanism.Unwrap does. mac may be empty.
func (e EP11) Unwrap(m ck.Mechanism, wrapped, kek, mac []byte, asked ck.Template) (HeldKey, error) {
	keys, macKey, err := e.keys(mac, kek)
	if err == nil {
		err = cmp.Or(e.admit(mechanism.UseOf(ck.Unwrap, m, keys[0]), macKey.Use()), keys[0].CheckUnwrapsInto(e.Token))
	}
	if err == nil && e.Turns != nil && mechanism.MayUnwrapSlowKey(m, mechanism.AskedOfUnwrap(m, keys[0], asked)) {
		err = e.Turns.WaitForTurn()
	}
	if err != nil {
		return HeldKey{}, err
	}
	unwrap := func() (*mechanism.Key, error) { return mechanism.Unwrap(m, wrapped, keys[0], macKey, asked) }
	return e.holdNew(mechanism.Use{}, mechanism.AskedOfUnwrap(m, keys[0], asked), unwrap)
}

// Derive does what mechanism.Derive does.
func (e EP11) Derive(m ck.Mechanism, base []byte, asked ck.Template) (derived HeldKey, ciphertext []byte, err error) {
	key, err := e.key(base)
	if err == nil {
		err = e.admit(mechanism.UseOf(ck.Derive, m, key.Key))
	}
	if err != nil {
		return derived, nil, err
	}
	derived, err = e.holdNew(mechanism.Use{}, asked, func() (made *mechanism.Key, err error) {
		made, ciphertext, err = mechanism.Derive(m, key.Key, asked)
		return made, err
	})
	return derived, ciphertext, err
}

// Attributes returns the attributes of a key. With withValue they include its secret values, or the
// error is CKR_ATTRIBUTE_SENSITIVE.
func (e EP11) Attributes(blob []byte, withValue bool) (ck.Template, error) {
	key, err := e.key(blob)
	if err != nil {
		return nil, err
	}
	var secrets ck.Template
	if withValue {
		secrets, err = secretly(key.Secrets)
	}
	return key.Attributes().With(secrets), err
}

// Change returns a held key with stricter Boolean attributes. A key that was rewrapped for the new
// master key stays under it: the current one may be about to be destroyed.
func (e EP11) Change(blob []byte, change ck.Template) (HeldKey, error) {
	h, retired, err := e.parseAndPrepareSubkey(blob, kindOfKey)
	if err != nil {
		return HeldKey{}, err
	}
	if retired == nil { // its master key is the current or the new one
		e.Under = h.pattern
	}
	key, err := e.heldKey(blob)
	if err == nil {
		key.Key, err = key.Changed(change)
	}
	if err != nil {
		return HeldKey{}, err
	}
	return e.hold(key.Key, key.id)
}

// MaterialToStore returns a key as the material of a blob with UseEP11, for the key store. It adds
// the restrictions that a template has, and returns the key's attributes.
func (e EP11) MaterialToStore(blob []byte, restrictions ck.Template) (*HiddenMaterial, ck.Template, error) {
	opened, err := e.key(blob)
	if err != nil {
		return nil, nil, err
	}
	if !ck.IsReference(blob) {
		e.record(mechanism.UseToStore(opened.Key))
	}
	key := opened.Restricted(restrictions)
	m, _ := secretly(func() (*HiddenMaterial, error) { return hide(UseEP11, key.Encode()), nil })
	if m.size > MaxMaterial {
		return nil, nil, ck.CKR_DEVICE_MEMORY.With("the value with its attributes has %d bytes, and a token stores at most %d", m.size, MaxMaterial)
	}
	return m, key.Attributes(), nil
}

// keyOf opens the key of an operation. For a digest it returns nil. If DigestKey has added a stored
// key to the digest, blob is the reference to that key, and keyOf checks that the caller may still
// use it.
func (e EP11) keyOf(f ck.Function, blob []byte) (*mechanism.Key, error) {
	if f == ck.Digest && !ck.IsReference(blob) {
		return nil, nil
	}
	key, err := e.key(blob)
	if f == ck.Digest {
		return nil, err
	}
	return key.Key, err
}

// Single does a whole operation: f is Encrypt, Decrypt, Digest, Sign or Verify. See
// mechanism.Operation.Finish.
func (e EP11) Single(f ck.Function, m ck.Mechanism, blob, data, signature []byte) ([]byte, error) {
	return e.finish(&mechanism.Operation{Function: f, Mechanism: m}, blob, data, signature)
}

// Reencrypt decrypts data with one key, and encrypts it with another one. The plaintext does not
// leave the unit.
func (e EP11) Reencrypt(decryption, encryption ck.Mechanism, from, to, ciphertext []byte) ([]byte, error) {
	plaintext, err := e.Single(ck.Decrypt, decryption, from, ciphertext, nil)
	if err != nil {
		return nil, err
	}
	defer erase(plaintext)
	return e.Single(ck.Encrypt, encryption, to, plaintext, nil)
}

// Begin is like Update, for the first part of an operation. data may be empty. Every later part
// checks the key again.
func (e EP11) Begin(f ck.Function, m ck.Mechanism, blob, data []byte) (state, out []byte, err error) {
	if f == ck.Digest {
		blob = nil // nothing checks these bytes, so the state must not carry them
	}
	return e.step(&mechanism.Operation{Function: f, Mechanism: m}, blob, data)
}

// Update processes a part of the data. It returns the next state, and the output so far.
func (e EP11) Update(f ck.Function, state, data []byte) (next, out []byte, err error) {
	o, blob, err := e.operation(f, state)
	if err != nil {
		return nil, nil, err
	}
	return e.step(o, blob, data)
}

// Finish processes the last part of the data. See mechanism.Operation.Finish.
func (e EP11) Finish(f ck.Function, state, data, signature []byte) ([]byte, error) {
	o, blob, err := e.operation(f, state)
	if err != nil {
		return nil, err
	}
	return e.finish(o, blob, data, signature)
}

// DigestKey adds the value of a key to a digest, and returns the next state. A digest can include
// only one stored key, which every later part checks again.
func (e EP11) DigestKey(state, blob []byte) ([]byte, error) {
	o, stored, err := e.operation(ck.Digest, state)
	if err != nil {
		return nil, err
	}
	if ck.IsReference(blob) {
		if len(stored) > 0 && !bytes.Equal(stored, blob) {
			return nil, ck.CKR_KEY_INDIGESTIBLE.With("a digest can include only one key of a token")
		}
		stored = blob
	}
	key, err := e.key(blob)
	if err == nil {
		err = e.admit(mechanism.UseOf(ck.Digest, o.Mechanism, key.Key))
	}
	if err == nil {
		inSecret(func() { err = o.DigestKey(key.Key) })
	}
	if err != nil {
		return nil, err
	}
	return e.sealHeld(heldBlob{kind: kindOfState, key: stored}, o.Encode)
}

func (e EP11) step(o *mechanism.Operation, blob, data []byte) (state, out []byte, err error) {
	key, err := e.keyOf(o.Function, blob)
	if err == nil {
		err = e.admit(mechanism.UseOf(o.Function, o.Mechanism, key))
	}
	if err == nil {
		out, err = secretly(func() ([]byte, error) { return o.Update(key, data) })
	}
	if err == nil {
		state, err = e.sealHeld(heldBlob{kind: kindOfState, key: blob}, o.Encode)
	}
	return state, out, err
}

// operation opens a state, and returns the operation and its key.
func (e EP11) operation(f ck.Function, state []byte) (o *mechanism.Operation, key []byte, err error) {
	h, retired, err := e.parseAndPrepareSubkey(state, kindOfState)
	if err != nil {
		return nil, nil, err
	}
	plaintext, err := e.openHeld(h, retired)
	if err == nil {
		o, err = secretly(func() (*mechanism.Operation, error) { return mechanism.DecodeOperation(plaintext) })
	}
	if err == nil && o.Function != f {
		err = ck.CKR_OPERATION_NOT_INITIALIZED.With("this is the state of an operation to %v, not to %v", o.Function, f)
	}
	return o, h.key, err
}
