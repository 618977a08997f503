package migration

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"net/http"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/remote/kmsclient"
	"tumbler/internal/service/core"
)

// oldCiphertext is a ciphertext that an old service may have made. Its format is not known.
type oldCiphertext struct {
	Text string   `json:"ciphertext"`
	AAD  []string `json:"aad,omitempty"`
}

// Labels of oldCiphertext.digest. The state has the first digest. The second one goes into the key
// that encrypts the data key, and does not follow from the first.
const (
	oldCiphertextHash   = "tumbler/v1/old-ciphertext-hash\x00"
	oldCiphertextOrigin = "tumbler/v1/old-ciphertext-origin\x00"
)

func (o oldCiphertext) digest(label string, key fsm.ID) [sha256.Size]byte {
	data := binary.BigEndian.AppendUint32([]byte(label), uint32(len(o.Text)))
	return sha256.Sum256(slices.Concat(data, []byte(o.Text), core.AdditionalData(key, o.AAD)))
}

// version returns the version that the ciphertext names, or else that with the id of the key.
func (o oldCiphertext) version(key fsm.ID) core.Version {
	var named struct{ Handle string }
	raw, _ := base64.StdEncoding.DecodeString(o.Text)
	_ = json.Unmarshal(raw, &named) // the format may be another one
	id, _ := core.ParseID(named.Handle)
	return core.Version{ID: core.FormatID(cmp.Or(id, key))}
}

// Open implements core.Bridge.
func (b *Bridges) Open(c core.KeyCall, key fsm.Key, text string, aad []string) (out core.Wrapped, _ fsm.Key, err error) {
	old := oldCiphertext{text, aad}
	out.Version = old.version(key.ID)
	key, out.Plaintext, _, err = call{c, b}.openOld(key, old, fsm.FromCall)
	return out, key, err
}

// openOld returns the data key of an old ciphertext after the state has stored it. wasKnown reports
// whether the old service was not needed. The call goes on with the returned record of the key.
func (c call) openOld(key fsm.Key, old oldCiphertext, source fsm.DataKeySource) (_ fsm.Key, dataKey []byte, wasKnown bool, err error) {
	dataKey, number, err := c.recall(key, old)
	if err == nil && number < key.CurrentVersion().Number { // so that the older version can be switched off
		if _, err = c.remember(key.ID, old, dataKey, fsm.FromState); source == fsm.FromCall {
			err = nil // the older record still opens
		}
	}
	if !core.IsNotFound(err) && !errors.Is(err, fsm.ErrQuarantined) || dataKey != nil {
		return key, dataKey, true, err
	}
	id := key.ID
	if c.View().Cluster().DataKeys >= c.View().DataKeyLimit() && number == 0 {
		err = fsm.ErrBridgeFull
	} else if dataKey, err = c.fetch(key, old); err == nil {
		key, err = c.remember(id, old, dataKey, source)
	} else if number != 0 && errors.Is(err, errNoBridge) {
		err = core.ErrQuarantined.WithDetail("the data key is under version %d, which is quarantined. With the bridge on, the old service is asked again", number)
	}
	if err != nil && !errors.Is(err, errRejectedThere) && (source == fsm.FromCall || c.Context().Err() == nil) { // a program may give up before the timeout
		c.bridges.failures.add(id, fsm.Tally{Count: 1, Last: fsm.TimeOf(c.Now())})
	}
	return key, dataKey, false, err
}

var errRejectedThere = core.ErrInvalidCiphertext.WithDetail("neither this key nor the old service made this ciphertext with this aad")

// recall returns the data key of an old ciphertext, or fsm.ErrNotFound. number is that of the
// version that encrypts it.
func (c call) recall(key fsm.Key, old oldCiphertext) (dataKey []byte, number uint32, err error) {
	if err := core.CheckAAD(old.AAD); err != nil {
		return nil, 0, err
	}
	stored, err := c.View().DataKey(key.ID, old.digest(oldCiphertextHash, key.ID))
	if err != nil {
		return nil, 0, err
	}
	if number = key.VersionNumber(stored.Version); number != 0 {
		_, err = c.WithVersion(key, number, func(unit *cryptounit.Unit, root cryptounit.KeyBlob) (err error) {
			dataKey, err = unit.OpenDataKey(root, old.digest(oldCiphertextOrigin, key.ID), stored.Sealed)
			return err
		})
	}
	if number == 0 || errors.Is(err, cryptounit.ErrNotAuthentic) {
		return nil, 0, core.ChangedOnDisk("a data key of key", key.ID)
	}
	if err == nil {
		err = c.AddDetail("remembered data key")
	}
	return dataKey, number, err
}

// remember commits a data key under the current version of a key, and returns the record of the
// key. It checks the key again, since the call of the old service may have taken seconds.
func (c call) remember(id fsm.ID, old oldCiphertext, dataKey []byte, source fsm.DataKeySource) (key fsm.Key, err error) {
	err = c.Retry(func() (err error) {
		if key, err = c.usableRootKey(id); err != nil {
			return err
		}
		command := &fsm.RememberDataKey{ExpectedRevision: key.Revision, Source: source, By: c.Author(), At: fsm.TimeOf(c.Now())}
		if command.DataKey, err = c.sealDataKey(key, old, dataKey); err != nil {
			return err
		}
		if err = c.ProposeCommand(command); errors.Is(err, fsm.ErrRevisionConflict) {
			return core.ErrUnavailable.WithDetail("other calls keep changing the key").WithCause(fsm.ErrRecordChanged)
		}
		return err
	})
	if errors.Is(err, core.ErrOutcomeUnknown) { // to a client, an unwrap changes nothing
		err = core.ErrUnavailable.WithDetail("the cluster did not confirm in time that it has the data key").WithCause(errors.New(err.Error()))
	}
	return key, err
}

// usableRootKey returns a root key if the caller may still unwrap with it.
func (c call) usableRootKey(id fsm.ID) (fsm.Key, error) {
	key, err := c.AuthorizedKey(id)
	if err == nil {
		err = c.CheckRootKey(key, fsm.KeyActive, fsm.KeyDeactivated)
	}
	return key, err
}

// sealDataKey encrypts a data key under the current version of a key. It decrypts the result once,
// since that will be the only copy.
func (c call) sealDataKey(key fsm.Key, old oldCiphertext, dataKey []byte) (fsm.DataKey, error) {
	version, origin := key.CurrentVersion(), old.digest(oldCiphertextOrigin, key.ID)
	d := fsm.DataKey{Key: key.ID, Hash: old.digest(oldCiphertextHash, key.ID), Version: version.ID}
	err := c.WithMaterial(key, version, func(root cryptounit.KeyBlob) (err error) {
		if d.Sealed, err = c.Unit().SealDataKey(root, origin, dataKey); err != nil {
			return err
		}
		again, err := c.Unit().OpenDataKey(root, origin, d.Sealed)
		defer clear(again)
		if err == nil && subtle.ConstantTimeCompare(dataKey, again) != 1 {
			err = cryptounit.ErrNotAuthentic
		}
		return err
	})
	return d, err
}

// fetch has the old service unwrap a ciphertext.
func (c call) fetch(key fsm.Key, old oldCiphertext) ([]byte, error) {
	bridge, err := c.View().Bridge(key.CopiedFrom)
	switch {
	case core.IsNotFound(err):
		return nil, c.WithLoss(errNoBridge).WithCause(errNoBridge)
	case err != nil:
		return nil, core.TranslateError(err)
	case bridge.Instance != key.CopiedFrom:
		return nil, core.ChangedOnDisk("the bridge to", key.CopiedFrom)
	}
	connection, err := c.connectionOf(bridge)
	if err := cmp.Or(err, c.AddDetail("asks the old service")); err != nil {
		return nil, err
	}
	var answer struct{ Plaintext []byte }
	rejected := c.WithLoss(errRejectedThere).WithCause(errRejectedThere)
	err = c.awaitOldService(func(ctx context.Context) error {
		unwrap := kmsclient.Request{What: "unwrapping", Method: http.MethodPost, Path: "/keys/" + core.FormatID(key.ID) + "/actions/unwrap", Body: old}
		err := connection.Call(ctx, unwrap, &answer)
		if core.Code(kmsclient.RefusalIn(err).Code) == core.ErrInvalidCiphertext.Code { // after any other refusal the ciphertext may be good
			return rejected
		}
		if n := len(answer.Plaintext); err == nil && (n < 1 || n > core.MaxStandardPayload) {
			err = kmsclient.ErrOtherService
		}
		return oldServiceError(err)
	})
	if err != nil {
		clear(answer.Plaintext)
		return nil, err
	}
	return answer.Plaintext, nil
}

var errNoBridge = core.ErrInvalidCiphertext.WithDetail("this key did not make this ciphertext with this aad. If the old service did, " +
	"its data key was not remembered, and the bridge is off: a Manager can run `tumbler migrate bridge on`")

// RememberCiphertext has the bridge remember the data key of an old ciphertext, which it does not
// return. It reports whether the ciphertext has opened without the old service before.
func (s *Service) RememberCiphertext(ctx context.Context, caller core.Caller, idOrAlias, text string, aad []string) (wasKnown bool, err error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionRememberCiphertext, idOrAlias)
	if err != nil {
		return false, err
	}
	defer c.End()
	if !core.IsOldCiphertext(key, text) {
		own, err := c.Unwrap(key, text, aad)
		clear(own.Plaintext)
		return true, err
	}
	if err := c.CheckRootKey(key, fsm.KeyActive, fsm.KeyDeactivated); err != nil {
		return false, err
	}
	_, dataKey, wasKnown, err := c.openOld(key, oldCiphertext{text, aad}, fsm.FromList)
	clear(dataKey)
	return wasKnown, core.TranslateError(err)
}

// ProveBridge returns nil if an old ciphertext without aad gives this plaintext through the bridge,
// and the crypto unit can encrypt that plaintext under the key. It stores nothing, and counts no
// call.
func (s *Service) ProveBridge(ctx context.Context, caller core.Caller, idOrAlias, text string, plaintext []byte) error {
	c, key, err := s.beginWithKey(ctx, caller, ActionProveBridge, idOrAlias)
	if err != nil {
		return err
	}
	defer c.End()
	if err := c.CheckRootKey(key, fsm.KeyActive, fsm.KeyDeactivated); err != nil {
		return err
	}
	if !core.IsOldCiphertext(key, text) {
		return core.ErrInvalidField.WithDetail("key %s is no copy, or the ciphertext is not from its old service", core.FormatID(key.ID))
	}
	old := oldCiphertext{Text: text}
	dataKey, err := c.fetch(key, old)
	if err != nil {
		return err
	}
	defer clear(dataKey)
	if subtle.ConstantTimeCompare(dataKey, plaintext) != 1 {
		return core.ErrInvalidCiphertext.WithDetail("through the bridge, the ciphertext gives another plaintext")
	}
	_, err = c.sealDataKey(key, old, dataKey)
	return core.TranslateError(err)
}
