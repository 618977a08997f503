package orchestrator

import (
	"cmp"
	"context"
	"crypto"
	"crypto/rsa"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/service/findings"
	"tumbler/keystore"
	"tumbler/kms"
)

// material implements keystore.Material for one version of a key.
type material struct {
	service *Service
	ctx     context.Context
	key     *Key
	version uint32
}

// with calls use with the sealed version and its KEK.
func (m material) with(c *call, use func(cryptounit.KeyBlob, cryptounit.ManagedKey) error) error {
	open := func(k *Key) error {
		return c.withKEK(&k.Entry, func(kek cryptounit.KeyBlob) error { return use(kek, k.sealedVersion(m.version)) })
	}
	if err := open(m.key); !errors.Is(err, fsm.ErrOwnKeyChanged) {
		return err
	}
	current, err := load[Key](c, m.key.ID) // the KEK was replaced since the turn began
	if err != nil {
		return err
	}
	return open(current)
}

func (m material) Wrap(public *rsa.PublicKey, hash crypto.Hash) (wrapped []byte, err error) {
	err = m.service.own(m.ctx, false, func(c *call) error {
		return m.with(c, func(kek cryptounit.KeyBlob, key cryptounit.ManagedKey) (err error) {
			wrapped, err = c.Unit().WrapManagedKey(kek, key, public, hash)
			return err
		})
	})
	return wrapped, err
}

func (m material) EncryptNonce(nonce []byte, cbc bool) (encrypted, iv []byte, err error) {
	err = m.service.own(m.ctx, false, func(c *call) error {
		return m.with(c, func(kek cryptounit.KeyBlob, key cryptounit.ManagedKey) (err error) {
			encrypted, iv, err = c.Unit().EncryptNonce(kek, key, nonce, cbc)
			return err
		})
	})
	return encrypted, iv, err
}

// internalKeystore keeps managed keys as root keys of this cluster, in one key ring. A new version
// of a managed key is a new version of its root key, so that applications can still unwrap their
// old ciphertexts.
//
// The id of the root key, and the material id of each version, are derived from the managed key. So
// every node finds what another one has made, and nothing is made twice.
type internalKeystore struct {
	service *Service
	keyRing string
}

// RootKeyDescription is the description of such a root key. The id of its managed key follows.
const RootKeyDescription = "Managed key "

func derivedID(purpose string, parts ...any) (id fsm.ID) {
	sum := sha256.Sum256(fmt.Appendf(nil, "tumbler/v1/%s\x00%q", purpose, fmt.Sprintln(parts...)))
	copy(id[:], sum[:])
	id[6], id[8] = id[6]&0x0f|0x80, id[8]&0x3f|0x80 // a UUID of version 8 (RFC 9562, section 5.8)
	return id
}

func materialID(key keystore.Key, version uint32) fsm.ID {
	return derivedID("managed-material", key.ID, version)
}

// internalCopy is what an internal keystore has of a managed key.
type internalCopy struct {
	id  fsm.ID  // that its root key has or will get
	key fsm.Key // that root key; empty: there is none
	// foreign is a key of somebody else to which an earlier release has given material of the
	// managed key; empty: there is none.
	foreign fsm.Key
}

// findInternalKey looks for the root key of a managed key. Anybody can compute its id, so only the
// author in the authentic record proves that a key is the orchestrator's. An id is never used
// again, so each purged or foreign key leads to the next id.
func (c *call) findInternalKey(managedKey, keyRing, name string) (found internalCopy, _ error) {
	for taken := 0; ; taken++ {
		found.id = derivedID("managed-root-key", managedKey, cmp.Or(keyRing, kms.DefaultKeyRing), name, taken)
		switch key, err := c.Key(kms.FormatID(found.id)); {
		case errors.Is(err, kms.ErrKeyNotFound):
			if isPurged, err := c.View().IsPurged(found.id); err != nil || !isPurged {
				return found, err
			}
		case err != nil || key.Created.By == kms.ByOrchestrator:
			found.key = key
			return found, err
		case findings.HasManagedMaterial(&key):
			found.foreign = key
		}
	}
}

// rememberDeletedRootKey notes the root key that the mode destroy of an internal keystore has
// deleted. It can be restored until the managed key is destroyed.
func (c *call) rememberDeletedRootKey(k *Key, held Copy) error {
	if !held.Store.Connection.IsInternal() {
		return nil
	}
	root, err := c.findInternalKey(kms.FormatID(k.ID), held.Store.Connection.KeyRing, held.Name)
	if err == nil && root.key.State == kms.Destroyed && !slices.Contains(k.DeletedRootKeys, root.id) {
		k.DeletedRootKeys = append(k.DeletedRootKeys, root.id)
	}
	return err
}

func (k *Key) mustPurge() bool { return k.State == Destroyed && len(k.DeletedRootKeys) > 0 }

// purgeDeletedRootKeys purges Key.DeletedRootKeys. It leaves one that somebody has restored, like
// any copy in a keystore that was disconnected.
func (c *call) purgeDeletedRootKeys(k *Key) error {
	for _, id := range k.DeletedRootKeys {
		root, err := c.Key(kms.FormatID(id))
		if err == nil && root.State == kms.Destroyed {
			err = c.service.cfg.Audit(ActionDistribute, k.ID, fmt.Sprintf("%q, destroyed: purge of root key %s", k.Name, kms.FormatID(id)), func() error {
				_, err := c.SetState(root, kms.Destroyed)
				return err
			})
		}
		if err != nil && !errors.Is(err, kms.ErrKeyNotFound) {
			return err
		}
	}
	if k.DeletedRootKeys = nil; !slices.ContainsFunc(k.Copies, func(held Copy) bool { return held.Pending }) {
		k.Tried = k.Asked
	}
	return c.commit(changes{put: []entity{k}})
}

func (s internalKeystore) Ping(ctx context.Context) error {
	return s.service.own(ctx, false, func(c *call) error {
		_, err := c.View().KeyRing(s.keyRing)
		if errors.Is(err, fsm.ErrNotFound) {
			return kms.ErrKeyRingNotFound.WithDetail("there is no key ring %q", s.keyRing).WithCause(keystore.ErrConfiguration)
		}
		return err
	})
}

func (internalKeystore) Close() error { return nil }

func (s internalKeystore) Inspect(ctx context.Context, want keystore.Key) (h keystore.Holding, err error) {
	err = s.service.own(ctx, false, func(c *call) (err error) {
		h, _, err = s.compare(c, want)
		return err
	})
	return h, err
}

// maxInternalSteps is more than the steps from any state of a root key to any other: restore,
// enable, a new version, the alias.
const maxInternalSteps = 8

func (s internalKeystore) Apply(ctx context.Context, want keystore.Key) (h keystore.Holding, err error) {
	for done, steps := false, 0; !done && err == nil && steps < maxInternalSteps; steps++ {
		err = s.service.own(ctx, false, func(c *call) error { // this node has applied each earlier step
			var next func() (fsm.Key, error)
			var err error
			if h, next, err = s.compare(c, want); err == nil && next != nil {
				_, err = next()
			}
			done = next == nil
			return err
		})
	}
	return h, err
}

// compare returns what the cluster has of a key, and the next step that brings it in sync. next is
// nil if it is in sync, or if a foreign key is in the way.
func (s internalKeystore) compare(c *call, want keystore.Key) (h keystore.Holding, next func() (fsm.Key, error), err error) {
	found, err := c.findInternalKey(want.ID, s.keyRing, want.Name)
	if err != nil {
		return h, nil, err
	}
	id, key, named := found.id, found.key, found.key
	if key.State == kms.Destroyed || !slices.Contains(key.Metadata.Aliases, want.Name) { // otherwise no other key can have the alias
		named, err = c.Key(want.Name)
	}
	if err != nil && !errors.Is(err, kms.ErrKeyNotFound) {
		return h, nil, err
	}
	exists, isDeleted := key.Revision != 0, key.State == kms.Destroyed
	isNameTaken := err == nil && named.ID != id && named.State != kms.Destroyed
	h = holdingOf(want, key)
	set := func(state kms.State) func() (fsm.Key, error) {
		return func() (fsm.Key, error) { return c.SetState(key, state) }
	}
	switch state := want.Current().State; {
	case state == keystore.Absent && exists && (!isDeleted || want.IsDestroyed):
		h.Detail, next = "the keystore still has the key", set(kms.Destroyed)
	case state == keystore.Inactive && key.State == kms.Active:
		h.Detail, next = "the key is enabled in the keystore", set(kms.Suspended)
	case found.foreign.Revision != 0 && (state != keystore.Active || isNameTaken && named.ID == found.foreign.ID):
		h.Status, h.Detail = keystore.StatusWrongKey, fmt.Sprintf("the foreign key %s has material of this key: see `tumbler cluster status`", found.foreign.ID)
	case state != keystore.Active:
		h.InSync = true
	case isNameTaken:
		h.Status, h.Detail = keystore.StatusWrongKey, fmt.Sprintf("another key has the alias %q", want.Name)
	case key.Metadata.KeyRing == kms.DefaultKeyRing && cmp.Or(s.keyRing, kms.DefaultKeyRing) != kms.DefaultKeyRing && (isDeleted || h.Version < want.InUse):
		// The deletion of a key ring moves keys there, and nobody has meant to share them.
		h.Status, h.Detail = keystore.StatusWrongKey, fmt.Sprintf("key %s is in the key ring default: move it back to %q", id, s.keyRing)
	case isDeleted:
		h.Detail, next = "the key was deleted in the keystore", set(kms.Active)
	case exists && key.State != kms.Active:
		h.Detail, next = "the key is disabled in the keystore", set(kms.Active)
	case h.Version < want.InUse:
		h.Detail = map[bool]string{false: "the keystore does not have the key", true: "the keystore has another version of the key"}[exists]
		next = func() (fsm.Key, error) { return s.put(c, want, id, key) }
	case !slices.Contains(key.Metadata.Aliases, want.Name):
		h.Detail, next = fmt.Sprintf("the key has lost its alias %q", want.Name), func() (fsm.Key, error) { return c.AddAlias(key, want.Name) }
	default:
		h.InSync = true
	}
	return h, next, nil
}

// holdingOf returns the status, the version and the id of a root key, whose record may be empty.
func holdingOf(want keystore.Key, key fsm.Key) keystore.Holding {
	if key.Revision == 0 || key.State == kms.Destroyed {
		return keystore.Holding{Status: keystore.StatusNotPresent}
	}
	h := keystore.Holding{Status: keystore.StatusWrongKey, ID: kms.FormatID(key.ID)}
	for _, v := range slices.Backward(want.Versions) {
		if key.CurrentVersion().MaterialID == materialID(want, v.Number) {
			h.Version, h.Status = v.Number, keystore.StatusActive
			break
		}
	}
	if key.State != kms.Active {
		h.Status = keystore.StatusNotActive
	}
	return h
}

// put gives the root key the version that is in use. The material goes from under the KEK to under
// the master key inside the crypto unit.
func (s internalKeystore) put(c *call, want keystore.Key, id fsm.ID, key fsm.Key) (fsm.Key, error) {
	source := want.Current().Material.(material)
	var hidden *cryptounit.HiddenMaterial
	err := source.with(c, func(kek cryptounit.KeyBlob, sealed cryptounit.ManagedKey) (err error) {
		hidden, err = c.Unit().OpenManagedKey(kek, sealed)
		return err
	})
	if err != nil {
		return key, err
	}
	defer hidden.Erase()
	metadata := fsm.KeyMetadata{Name: want.Name, Description: RootKeyDescription + want.ID, KeyRing: s.keyRing, Aliases: []string{want.Name}}
	return c.PutRootKey(key, id, metadata, hidden, materialID(want, want.InUse))
}
