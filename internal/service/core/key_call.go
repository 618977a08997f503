package core

import (
	"context"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// KeyCall is a Call of a service that works with the keys of programs. Unlike Call, it is not
// public. Copies of a KeyCall are the same call.
//
// This file has the methods that find and use keys, key_call_changes.go those that create and
// change them, and named_keys.go those for mounts. A few stand with trims and wrapping keys. Their
// errors may come from packages fsm and cryptounit: a service passes them through TranslateError
// before it returns them.
type KeyCall struct{ Call }

// Begin is like Service.Begin.
func Begin(ctx context.Context, s *Service, caller Caller, action Action, target string) (KeyCall, error) {
	c, err := s.begin(ctx, caller, action, target)
	return KeyCall{Call{c}}, err
}

// BeginWithKey is like Begin for a call that uses one key, and returns that key. It returns an
// error unless the caller's roles allow the action on the key.
func BeginWithKey(ctx context.Context, s *Service, caller Caller, action Action, idOrAlias string) (KeyCall, fsm.Key, error) {
	c, key, err := s.beginWithKey(ctx, caller, action, idOrAlias)
	return KeyCall{Call{c}}, key, err
}

// BeginBatch is like BeginWithKey. Each item counts as a call for the rate of the key's key ring.
func BeginBatch(ctx context.Context, s *Service, caller Caller, action Action, idOrAlias string, items int) (KeyCall, fsm.Key, error) {
	c, key, err := s.beginBatch(ctx, caller, action, idOrAlias, items)
	return KeyCall{Call{c}}, key, err
}

// Context returns the context of the call. NewMaterial may give it a later deadline.
func (k KeyCall) Context() context.Context { return k.call.ctx }

// Author returns the text by which the state names the caller.
func (k KeyCall) Author() string { return k.call.apiKeyID() }

// Settings returns the authentic settings of the instance. Calls share them, and must not change
// them.
func (k KeyCall) Settings() (*fsm.InstanceSettings, error) { return settingsOf(k.call.instance()) }

func settingsOf(i *instance, err error) (*fsm.InstanceSettings, error) {
	if err != nil {
		return nil, err
	}
	return i.InstanceSettings, nil
}

// SetAction changes the action that the audit log names, and that later steps authorize. It checks
// no role itself.
func (k KeyCall) SetAction(action Action) { k.call.event.Action = action }

// SetDetail says in the audit log what the call does.
func (k KeyCall) SetDetail(detail string) error { return k.call.recordDetail(detail) }

// AddDetail is like SetDetail, but keeps the earlier details.
func (k KeyCall) AddDetail(detail string) error { return k.call.addDetail(detail) }

// RecordEvent passes the call's present action and key to the audit log, as SetDetail does too.
func (k KeyCall) RecordEvent() error { return k.call.recordEvent() }

// AllowsOn reports whether the caller's roles allow an action on a key.
func (k KeyCall) AllowsOn(action Action, key fsm.Key) bool { return k.call.isAllowedOn(action, key) }

// AuthorizeOn returns ErrForbidden unless the caller's roles allow the action of the call on a key.
// idOrAlias is how the caller has named the key. The new action may count for the key ring's rate.
func (k KeyCall) AuthorizeOn(key fsm.Key, idOrAlias string) error {
	if action := k.call.event.Action; !k.AllowsOn(action, key) {
		return k.call.forbidden(action, idOrAlias)
	}
	return k.call.spendRate(key.Metadata.KeyRing, key.ID)
}

// LookupKey returns the authentic record of a key. It does not check the caller's roles.
func (k KeyCall) LookupKey(id fsm.ID) (fsm.Key, error) { return k.call.lookupKey(FormatID(id)) }

// AuthorizedKey is like LookupKey, but the caller's roles must allow the action of the call.
func (k KeyCall) AuthorizedKey(id fsm.ID) (fsm.Key, error) { return k.call.authorizedKey(FormatID(id)) }

// SecondKey is like AuthorizedKey for another key and action. The entry in the audit log stays
// about the first key.
func (k KeyCall) SecondKey(action Action, idOrAlias string) (fsm.Key, error) {
	c := k.call
	defer func(event Event) { c.event = event }(c.event)
	c.event.Action, c.event.Target = action, ""
	return c.authorizedKey(c.resolveName(idOrAlias))
}

// Describe returns a key as callers see it.
func (k KeyCall) Describe(key fsm.Key) Key { return k.call.toKey(key) }

// RotationPeriod returns the age of a version at which a key gets the next one; 0: never.
func (k KeyCall) RotationPeriod(key fsm.Key) time.Duration { return k.call.rotationPeriod(key) }

// CheckRootKey returns an error unless the key is a root key in one of these states.
func (k KeyCall) CheckRootKey(key fsm.Key, states ...State) error {
	return k.call.checkRootKey(key, states...)
}

// StateError returns ErrKeyState for an action that the state of a key does not allow.
func (k KeyCall) StateError(key fsm.Key) error { return k.call.keyStateError(key) }

// WithLoss adds the last restore to an error that a lost key or version may have caused.
func (k KeyCall) WithLoss(e *Error) *Error { return k.call.withLoss(e) }

// WithVersion calls use with the blob of a version that is not switched off, and returns its
// number. The number 0 means the current one. If the master key changes meanwhile, it calls use
// again with the new blob.
func (k KeyCall) WithVersion(key fsm.Key, number uint32, use func(*cryptounit.Unit, cryptounit.KeyBlob) error) (uint32, error) {
	return k.call.withVersion(key, number, use)
}

// WithMaterial is like WithVersion, but also takes a version that is switched off.
func (k KeyCall) WithMaterial(key fsm.Key, version fsm.KeyVersion, use func(cryptounit.KeyBlob) error) error {
	return k.call.withMaterial(key, version, use)
}

// Unwrap does what Service.Unwrap does, for a key that the call has authorized.
func (k KeyCall) Unwrap(key fsm.Key, text string, aad []string) (Wrapped, error) {
	return k.call.unwrapAndRewrap(key, text, aad, false)
}

// CountEncryption counts one message towards the fsm.EncryptionLimit of a version.
func (k KeyCall) CountEncryption(key fsm.ID, version uint32) {
	k.call.service.encryptions.count(key, version)
}
