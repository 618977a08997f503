package core

import (
	"cmp"
	"context"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// This file has what internal/service/kmip needs from a Call, and what adapters need from root
// keys.

// ErrKeyInUse means that a KMIP adapter needs a root key, or one of its old versions.
var ErrKeyInUse = &Error{Code: "KEY_USED_BY_KMIP_ERR"}

// kmipClientRole stands in the audit log for the roles of a KMIP client.
const kmipClientRole = "KmipClient"

// BeginKMIP is like Begin for a KMIP client, which has no API key and no role. identify returns the
// id and the name of the client's certificate, or an error if it may not call. The policies of the
// instance decide from where it may call.
func (s *Service) BeginKMIP(ctx context.Context, caller Caller, action Action, identify func(*Call) (fsm.ID, string, error)) (*Call, error) {
	c := &call{service: s, ctx: ctx, caller: caller}
	c.event = Event{Action: action, CorrelationID: caller.CorrelationID, RemoteAddr: caller.RemoteAddr}
	err := c.refresh()
	if err == nil {
		err = TranslateError(c.admitKMIPClient(identify))
	}
	c.event.At, c.event.Allowed = c.now(), err == nil
	if failed := c.recordEvent(); err == nil {
		err = failed
	}
	if err != nil {
		c.end()
		return nil, err
	}
	return &Call{c}, nil
}

func (c *call) admitKMIPClient(identify func(*Call) (fsm.ID, string, error)) error {
	id, name, err := identify(&Call{c})
	if id != (fsm.ID{}) {
		c.event.Principal, c.event.Name, c.event.Role = FormatID(id), name, kmipClientRole
	}
	if err != nil {
		return err
	}
	i, err := c.instance()
	if err != nil {
		return err
	}
	return c.checkNetwork(i, c.event.Action)
}

// RootKey returns the authentic record of a root key, if it is in one of these states. It does not
// check the caller's roles.
func (c *Call) RootKey(idOrAlias string, states ...fsm.KeyState) (fsm.Key, error) {
	key, err := c.call.lookupKey(idOrAlias)
	if err == nil {
		err = c.call.checkRootKey(key, states...)
	}
	return key, err
}

// WithRootKey calls use with the blob of one version of a key that RootKey has returned. If the
// master key changes meanwhile, it calls use again with the new blob.
func (c *Call) WithRootKey(key fsm.Key, number uint32, use func(*cryptounit.Unit, cryptounit.KeyBlob) error) error {
	_, err := c.call.withVersion(key, number, use)
	return err
}

// AwaitProcessor waits for the turn of an operation with a private key, or of one that generates an
// RSA key. The caller must call release.
func (c *Call) AwaitProcessor(generates bool) (release func(), err error) {
	slots := signingSlots
	if generates {
		slots = generatingSlots
	}
	return func() {
		if slots.Release(1); generates {
			c.call.renewDeadline()
		}
	}, slots.Acquire(c.call.ctx, 1)
}

// CheckKMIPLevel returns ErrTooEarly below fsm.KMIPLevel.
func (c *Call) CheckKMIPLevel() error {
	if c.View().Cluster().FeatureLevel < fsm.KMIPLevel {
		return UpgradeNotFinal("KMIP can be used")
	}
	return nil
}

func (c *call) checkKMIPGrant(g Grant) error {
	switch {
	case g.Role != RoleKMIPAdapterManager:
		return nil
	case g.Key != "" || g.KeyRing != "":
		return ErrInvalidField.WithDetail("grants: the role %s is for the instance", g.Role)
	}
	return (&Call{c}).CheckKMIPLevel()
}

// checkNoAdapter returns an error if a KMIP adapter has a root key. The state checks that too.
func (c *call) checkNoAdapter(key fsm.Key) error {
	adapters, err := c.view.AdaptersOf(key.ID)
	if err != nil || len(adapters) == 0 {
		return err
	}
	adapter, err := c.view.VaultRecord(adapters[0])
	return cmp.Or(err, error(ErrKeyInUse.WithDetail("key %s encrypts the objects of the KMIP adapter %q", FormatID(key.ID), adapter.Name)))
}

// checkNoObjectsBelow returns an error if a KMIP object needs a version with a lower number. The
// state checks that too.
func (c *call) checkNoObjectsBelow(key fsm.Key, number uint32) error {
	return c.view.ObjectsBelow(key.ID, number, func(object fsm.ID) (bool, error) {
		return false, ErrTooEarly.WithDetail("KMIP object %s still needs an older version of key %s. While the key is enabled, "+
			"the cluster moves all objects to the current version: try again in a minute", FormatID(object), FormatID(key.ID))
	})
}

// entryName returns what an error calls a record of this kind.
func entryName(kind fsm.RecordKind) string {
	if kind == fsm.KindKMIPAdapter || kind == fsm.KindKMIPCertificate || kind == fsm.KindKMIPObject {
		return "KMIP entry"
	}
	if isRegistration(kind) {
		return "registration"
	}
	return "vault entry"
}
