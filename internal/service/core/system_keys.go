package core

import (
	"cmp"
	"context"
	"errors"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// systemKey is the name of a system internal key: a key with which the crypto unit makes HMACs for
// Tumbler itself. A master key rotation rewraps it like every other key, and Service.ReplaceOwnKeys
// replaces it.
type systemKey string

const (
	tokenSigningKey         systemKey = "token-signing-key"         // signs bearer tokens and tickets
	recordAuthenticationKey systemKey = "record-authentication-key" // authenticates the records that decide who may use a key
)

// id returns the id of the key, which is the same in every cluster.
func (k systemKey) id() fsm.ID { return fsm.SystemKeyID(string(k)) }

// errNoSystemKey means that a system internal key does not exist yet, or that its material is
// quarantined and can be replaced with new material.
var errNoSystemKey = errors.New("there is no such system internal key")

// currentVersion is the number that asks for the current version of a system internal key.
const currentVersion = 0

// lookupSystemKey returns the record of a system internal key, and the blob of one version. If it
// returns errNoSystemKey because the material is quarantined, it also returns the record.
func (c *call) lookupSystemKey(k systemKey, number uint32) (fsm.Key, cryptounit.KeyBlob, error) {
	key, err := c.view.Key(k.id())
	version, found := key.Version(cmp.Or(number, key.CurrentVersion().Number))
	if IsNotFound(err) || err == nil && !found {
		return key, cryptounit.KeyBlob{}, errNoSystemKey
	}
	if err != nil {
		return key, cryptounit.KeyBlob{}, err
	}
	material, err := c.currentBlob(k.id(), version)
	if errors.Is(err, fsm.ErrQuarantined) {
		if err = errNoSystemKey; k == recordAuthenticationKey {
			err = ErrRecordKeyLost
		}
	}
	return key, material, err
}

// mac returns the HMAC of each message, made with a system internal key. It returns errNoSystemKey
// if there is no such key.
func (c *call) mac(k systemKey, messages ...[]byte) ([][]byte, error) {
	macs, _, err := c.macWithVersion(k, currentVersion, messages...)
	return macs, err
}

// macWithVersion is like mac for one version of the key, which it also returns.
func (c *call) macWithVersion(k systemKey, number uint32, messages ...[]byte) (macs [][]byte, version fsm.KeyVersion, err error) {
	if c.cachedOnly {
		return nil, version, ErrTooManyRequests
	}
	err = c.retryWithFreshView(func() error {
		record, key, err := c.lookupSystemKey(k, number)
		if err != nil {
			return err
		}
		version, _ = record.Version(key.Version)
		macs, err = c.service.cfg.Unit.MAC(key, messages...)
		return c.reportDamage(version, err)
	})
	return macs, version, err
}

// EnsureSystemKeys creates the system internal keys that do not exist yet. A node calls it as soon
// as there is a master key, so that the first caller does not have to wait for them.
func (s *Service) EnsureSystemKeys(ctx context.Context) error {
	c := &call{service: s, ctx: ctx}
	defer c.end()
	if err := c.refresh(); err != nil {
		return err
	}
	return TranslateError(c.prepareSystemKeys())
}

// prepareSystemKeys creates the system internal keys that do not exist yet. After a break-in it
// replaces the record key.
func (c *call) prepareSystemKeys() error {
	for _, k := range []systemKey{recordAuthenticationKey, tokenSigningKey} {
		lost, _, err := c.lookupSystemKey(k, currentVersion)
		if errors.Is(err, errNoSystemKey) {
			if err = c.createSystemKey(k, lost); err == nil {
				err = c.refresh()
			}
		}
		if err != nil {
			return err
		}
	}
	if !c.view.Retirement().Replacing() {
		return nil
	}
	_, err := c.renewOwnKey(recordAuthenticationKey.id(), cryptounit.UseMAC)
	return err
}

// createSystemKey creates a system internal key. It returns nil too if another node has just
// created it. If lost is not zero, it is the record of a key with quarantined material. Then
// createSystemKey gives that key new material. For the token signing key this means that all tokens
// become invalid, and callers need new ones.
func (c *call) createSystemKey(k systemKey, lost fsm.Key) error {
	defer func(ctx context.Context) { c.ctx = ctx }(c.ctx)
	c.ctx = withoutValues{c.ctx} // the context has the call's entry in the audit log, and the entry must not say that the caller made this key
	header := c.newBlobHeader(k.id(), max(1, lost.CurrentVersion().Number), cryptounit.UseMAC)
	header.Class, header.Owner = fsm.ClassSystem, ownerSystem
	err := c.makeKeyAndPropose(header, nil, nil, nil, func(m fsm.Material) (fsm.Command, error) {
		if lost.Revision != 0 {
			return &fsm.AddKeyVersion{
				Key: k.id(), ExpectedRevision: lost.Revision, Replaces: lost.CurrentVersion().Number, Material: m, By: ownerSystem, At: fsm.TimeOf(c.now()),
			}, nil
		}
		create := &fsm.CreateKey{
			Key: k.id(), Class: fsm.ClassSystem, Metadata: fsm.KeyMetadata{Name: string(k)}, State: fsm.KeyActive,
			Material: m, By: ownerSystem, At: fsm.TimeOf(c.now()),
		}
		if k != recordAuthenticationKey {
			return create, nil
		}
		return create, c.tagInitialAPIKeys(newKeyBlob(header, m.Blobs[0].Blob), create)
	})
	switch {
	case errors.Is(err, fsm.ErrKeyExists), errors.Is(err, fsm.ErrRevisionConflict):
		return nil
	case errors.Is(err, fsm.ErrInvalid): // the API keys of this node are not those of the cluster: see tagInitialAPIKeys
		return ErrRecordNotAuthentic.WithDetail("somebody changed the API keys on this node's disk").WithCause(err)
	}
	return err
}

// newOwnedKey lets the crypto unit make a key that belongs to something else, and returns the
// command that creates it. That is an EP11 key for the use cryptounit.UseEP11, and otherwise a
// system internal key. spec needs no header.
func (c *call) newOwnedKey(id fsm.ID, name string, use cryptounit.Use, spec cryptounit.KeySpec, by fsm.Change) (*fsm.CreateKey, error) {
	spec.Header = c.newBlobHeader(id, 1, use)
	spec.Header.Class, spec.Header.Owner = fsm.ClassSystem, ownerSystem
	if use == cryptounit.UseEP11 {
		spec.Header.Class, spec.Header.Owner = fsm.ClassEP11, "pkcs11"
	}
	state, blobs, err := c.makeKeys([]cryptounit.KeySpec{spec})
	if err != nil {
		return nil, err
	}
	return &fsm.CreateKey{
		Key: id, Class: spec.Header.Class, Metadata: fsm.KeyMetadata{Name: name}, State: fsm.KeyActive,
		Material: newMaterial(spec.Header, state, blobs[0]), By: by.By, At: by.At,
	}, nil
}

// withoutValues is a context that hides the values of the context in it.
type withoutValues struct{ context.Context }

func (withoutValues) Value(any) any { return nil }
