package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"reflect"
)

// Withdrawals names the revocations and deletions that a later state has, and that a restore of the
// view undoes. Those of access come first. It reads all records of both states.
func (v *View) Withdrawals(later *View, visit func(text string)) error {
	say := func(when bool, format string, args ...any) {
		if when {
			visit(fmt.Sprintf(format, args...))
		}
	}
	before, after := v.control, later.control
	say(!bytes.Equal(before.cluster.Administrators, after.cluster.Administrators), "the administrators were changed")
	say(before.retirement.BreakIn != after.retirement.BreakIn, "the master key was rotated after a break-in")
	say(!reflect.DeepEqual(before.settings.Policies, after.settings.Policies), "the policies of the instance were changed")
	from, to := v.snap.get(), later.snap.get()
	return errors.Join(
		v.keyRingWithdrawals(later, say),
		eachDifference(to, from, prefixRevocation, func(_ []byte, r, was Revocation) {
			say(was.Key != r.Key, "the certificate %v of %q was revoked", r.Key, r.Owner)
		}),
		eachDifference(from, to, prefixAPIKey, func(_ []byte, k, now APIKeyRecord) { say(now.ID != k.ID, "API key %v %q was deleted", k.ID, k.Name) }),
		eachDifference(from, to, prefixSignIn, func(_ []byte, r, now SignInRecord) {
			r.Tag = now.Tag
			say(!reflect.DeepEqual(r, now), "the issuer or sign-in rule %q was deleted or changed", r.Name)
		}),
		eachDifference(to, from, prefixAPIKeyState, func(key []byte, s, was APIKeyState) {
			say(s.RevokedBefore > was.RevokedBefore, "all tokens of API key %v were revoked", idAtEnd(key))
		}),
		eachDifference(to, from, prefixKnownToken, func(_ []byte, t, was KnownToken) {
			say(t.Revoked && !was.Revoked, "token %v of API key %v was revoked", t.ID, t.APIKey)
		}),
		eachDifference(from, to, prefixVaultRecord, func(_ []byte, r, now VaultRecord) {
			client := r.Kind.row().admits
			say(client != "" && (now.Revision == 0 || now.Vault != r.Vault), "%s %v %q was deleted", client, r.ID, r.Name)
		}),
		eachDifference(from, to, prefixKey, func(_ []byte, k, now Key) {
			what := k.withdrawal(&now)
			say(what != "", "key %v %q %s", k.ID, k.Metadata.Name, what)
		}),
		eachDifference(from, to, prefixVaultRecord, func(_ []byte, r, now VaultRecord) {
			what := r.withdrawal(&now)
			say(what != "", "%s %v %q %s", r.Kind.row().name, r.ID, r.nameForPeople(), what)
		}),
	)
}

func (k *Key) withdrawal(now *Key) string {
	switch {
	case k.Class != ClassKMS || k.Purged || now.ID != k.ID && !now.Purged:
		return ""
	case now.Purged:
		return "was purged"
	case now.State != k.State && now.State == KeyDestroyed:
		return "was deleted"
	case now.State != k.State && now.State != KeyActive:
		return "was disabled"
	case now.Metadata.KeyRing != k.Metadata.KeyRing:
		return "was moved to another key ring"
	case now.MinVersion > k.MinVersion || now.Metadata.Transit.MinAvailable > k.Metadata.Transit.MinAvailable:
		return "had old versions switched off"
	}
	return ""
}

func (r *VaultRecord) withdrawal(now *VaultRecord) string {
	switch {
	case !r.Kind.isRescued() || r.Kind.row().isKnownByName || r.IsDestroyed():
		return ""
	case now.Revision == 0 || now.IsDestroyed():
		return "was deleted"
	case !bytes.Equal(r.Body, now.Body) && (r.Kind.hasMaterial() || r.Kind.row().hasCredentials):
		return "was changed, which may have ended its use" // the state cannot read the body
	}
	return ""
}

// eachDifference calls visit for each record of a store that is different in another one, or
// missing there and so zero.
func eachDifference[T any](from, other reader, prefix byte, visit func(key []byte, record, others T)) error {
	iter, err := other.NewIter(nil)
	if err != nil {
		return err
	}
	defer iter.Close()
	return scanPrefix(from, dbKey(prefix), func(key, value []byte) (bool, error) {
		theirs, err := seekBytes(iter, key)
		if bytes.Equal(value, theirs) {
			return true, nil
		}
		var record, others T
		if err == nil {
			err = decodeRecord(key, theirs, &others)
		} else if errors.Is(err, ErrNotFound) {
			err = nil
		}
		if err = cmp.Or(err, decodeRecord(key, value, &record)); err == nil {
			visit(key, record, others)
		}
		return true, err
	})
}
