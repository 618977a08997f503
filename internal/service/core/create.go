package core

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// generatedKeySize is the size in bytes of the material that the crypto unit makes for a key.
const generatedKeySize = 32

// NewKey describes a key to create or, if it has a payload, to import.
type NewKey struct {
	Name        string
	Description string
	Aliases     []string
	Tags        []string
	Extractable bool      // true for a standard key, false for a root key
	Algorithm   string    // one of SigningAlgorithms for a signing key, and otherwise "". CreateMany does not take it
	Expires     time.Time // when the key expires; zero: never
	Payload     []byte    // material to import; nil: the crypto unit makes 32 random bytes. Create and CreateMany erase Payload

	Encryption *Encryption // nil unless Payload is encrypted for the import token. CreateMany does not take it
	// Overrides are the policies of the key. It then does not get the rotation policy of the
	// instance, and the instance's dual authorization only if Overrides says nothing about
	// that. nil: the key gets the policies of the instance. CreateMany does not take it.
	Overrides       *KeyPolicyChanges
	InheritRotation bool // the key gets the rotation policy of the instance if Overrides says nothing about rotation
}

// Create creates or imports a key in the caller's key ring, and returns the payload of a standard
// key.
func (s *Service) Create(ctx context.Context, caller Caller, want NewKey) (Key, error) {
	defer clear(want.Payload)
	action := ActionCreate
	if want.Payload != nil {
		action = ActionImport
	}
	if want.Overrides != nil {
		action = ActionCreateWithPolicies
	}
	c, err := s.beginWithDetail(ctx, caller, action, want.describe(caller.KeyRing))
	if err != nil {
		return Key{}, err
	}
	defer c.end()
	if _, err := c.authorizedKeyRing(c.keyRingOfNewKeys()); err != nil {
		return Key{}, err
	}
	metadata, err := want.checkedMetadata(c.keyRingOfNewKeys())
	if err != nil {
		return Key{}, err
	}
	c.event.Alias = strings.Join(want.Aliases, ",")
	if err := c.recordEvent(); err != nil {
		return Key{}, err
	}
	digest, err := c.digestRequest(action, fsm.ID{}, append(want.requestContent(), []byte(metadata.KeyRing))...)
	if err != nil {
		return Key{}, err
	}
	var key fsm.Key
	var payload []byte
	ids, created := []fsm.ID{{}}, c.newChange(digest) // createOnce replaces the zero id
	earlier, err := c.createOnce(digest, created, ids, func(otherIDs []fsm.ID) (err error) {
		key, payload, err = c.proposeKey(want, metadata, ids[0], otherIDs, created)
		return err
	})
	if err != nil {
		return Key{}, c.explainTakenAlias(err, want.Aliases)
	}
	if earlier.ID != (fsm.ID{}) {
		if key = earlier; key.Metadata.KeyRing != metadata.KeyRing { // the caller may have no role for the key any more
			key.Metadata, key.Registrations, key.Registered = metadata, nil, fsm.RegistrationTotals{}
		} else if want.Extractable && key.State == Active {
			payload, err = c.exportPayload(key)
		}
	}
	out := c.toKey(key)
	out.Payload = payload
	return out, OutcomeUnknown(err)
}

// keyRingOfNewKeys returns the name of the key ring in which the call creates keys.
func (c *call) keyRingOfNewKeys() string { return cmp.Or(c.caller.KeyRing, DefaultKeyRing) }

// describe returns what the audit log says about a new key in this key ring, besides its id and
// aliases.
func (n NewKey) describe(keyRing string) string {
	var words []string
	if keyRing != "" {
		words = append(words, "in key ring "+Printable(keyRing))
	}
	if n.Algorithm != "" {
		words = append(words, "signing key "+Printable(n.Algorithm))
	}
	if n.Encryption != nil {
		words = append(words, "with the import token")
	} else if n.Payload != nil && n.Overrides != nil { // the action does not say it
		words = append(words, "imported")
	}
	if n.Overrides != nil {
		words = append(words, cmp.Or(n.Overrides.describe(), "no policies"))
	}
	return strings.Join(words, ", ")
}

// proposeKey lets the crypto unit make a key, and proposes it. It returns the record, and the
// payload of a standard key. The unit exports the payload before the key is proposed, since a call
// must not fail after it has made its change.
func (c *call) proposeKey(want NewKey, metadata fsm.KeyMetadata, id fsm.ID, otherIDs []fsm.ID, created fsm.Change) (key fsm.Key, payload []byte, err error) {
	if err := checkInFuture("expirationDate", want.Expires, created.At.Time()); err != nil {
		return key, nil, err
	}
	header := c.newBlobHeader(id, 1, useOf(want.Extractable))
	err = c.makeKeyAndPropose(header, &metadata, want.Payload, want.Encryption, func(m fsm.Material) (_ fsm.Command, err error) {
		instance, err := c.instanceWithKeyRing(metadata.KeyRing)
		if err == nil {
			metadata.Policies, err = c.policiesOfNewKey(instance, want, created)
		}
		if err != nil {
			return nil, err
		}
		create := &fsm.CreateKey{
			Key: id, Class: fsm.ClassKMS, Metadata: metadata, State: fsm.KeyActive, Material: m,
			Imported: want.Payload != nil, By: created.By, At: created.At, Request: created.Request, OtherIDs: otherIDs, InstanceRevision: instance.Revision,
		}
		clear(payload) // if this is not the first attempt, payload is that of a key that was not created
		if key, err = c.applyAndTag(fsm.Key{}, create, &create.Tag); err == nil && want.Extractable {
			payload, err = c.service.cfg.Unit.Export(newKeyBlob(header, m.Blobs[0].Blob))
		}
		return create, err
	})
	if err != nil {
		clear(payload)
		return key, nil, err
	}
	return key, payload, nil
}

// explainTakenAlias adds to ErrAliasTaken which of the aliases is taken. It returns all other
// errors unchanged.
func (c *call) explainTakenAlias(err error, aliases []string) error {
	if !errors.Is(err, ErrAliasTaken) || c.refresh() != nil {
		return err
	}
	for _, alias := range aliases {
		if c.isAliasTaken(alias) {
			return aliasTaken(alias)
		}
	}
	return err
}

// newBlobHeader returns the header of the blobs for new material of a key. The material gets a
// random id.
func (c *call) newBlobHeader(key fsm.ID, version uint32, use cryptounit.Use) cryptounit.Header {
	materialID := NewID()
	return cryptounit.Header{
		Use: use, Class: fsm.ClassKMS, Instance: c.view.Cluster().Instance, Key: key, Version: version, Attributes: materialID[:], Owner: ownerKMS,
	}
}

// newKeyBlob returns a new blob in the form that methods of the crypto unit take. h is the header
// with which the blob was made.
func newKeyBlob(h cryptounit.Header, blob []byte) cryptounit.KeyBlob {
	return cryptounit.KeyBlob{Blob: blob, Key: h.Key, Version: h.Version, Attributes: h.Attributes}
}

func useOf(extractable bool) cryptounit.Use {
	if extractable {
		return cryptounit.UseStandard
	}
	return cryptounit.UseRoot
}

// requestContent returns everything that describes the new key, for call.digestRequest.
func (n NewKey) requestContent() [][]byte {
	flags := fmt.Appendf(nil, "%t %t%s", n.Extractable, n.Payload != nil, n.Algorithm)
	expires := binary.BigEndian.AppendUint64(nil, uint64(fsm.TimeOf(n.Expires)))
	parts := [][]byte{[]byte(n.Name), []byte(n.Description), flags, expires, n.Payload, EncodeRequest([]any{n.Encryption, n.Overrides, n.InheritRotation})}
	for _, list := range [][]string{n.Aliases, n.Tags} {
		parts = append(parts, []byte{byte(len(list))})
		for _, text := range list {
			parts = append(parts, []byte(text))
		}
	}
	return parts
}

// Limits of CreateMany. All its keys are in one log entry, with two blobs for each key during a
// rotation, and nodes keep the newest log entries in memory.
const (
	MaxBulkKeys = 2000    // keys
	MaxBulkSize = 1 << 20 // bytes of all material, names, descriptions, aliases and tags together
)

// BulkKey is one key of CreateMany.
type BulkKey struct {
	ID string // a UUID; "": the service chooses one
	NewKey
}

// Problem says why CreateMany would reject the key whatever the state is, or returns "". A client
// can check all its keys with it before the first of several calls.
func (k BulkKey) Problem() string {
	_, badMetadata := k.checkedMetadata("")
	_, badID := k.checkedID()
	if e, ok := errors.AsType[*Error](cmp.Or(badMetadata, badID)); ok {
		return e.Detail
	}
	return ""
}

// checkedID returns the id that the caller chose, or zero.
func (k BulkKey) checkedID() (fsm.ID, error) {
	id, err := ParseKeyID(k.ID)
	if err == nil && fsm.IsDerivedID(id) {
		err = ErrInvalidField.WithDetail("id: %s is a UUID of version 8, and Tumbler keeps those for managed keys: use version 4", id)
	}
	return id, err
}

// ParseKeyID parses the id that a caller has chosen for a key. It returns zero for "".
func ParseKeyID(text string) (fsm.ID, error) {
	id, ok := ParseID(text)
	if text != "" && (!ok || id == (fsm.ID{})) {
		return id, ErrInvalidField.WithDetail("id: %q is not the UUID of a key", Printable(text))
	}
	return id, nil
}

// CreateMany creates or imports up to MaxBulkKeys keys, and returns their ids in the same order. If
// it returns an error, it has created none of them, unless the error is ErrOutcomeUnknown.
func (s *Service) CreateMany(ctx context.Context, caller Caller, want []BulkKey) ([]string, error) {
	defer func() {
		for i := range want {
			clear(want[i].Payload)
		}
	}()
	c, err := s.begin(ctx, caller, ActionBulkCreate, fmt.Sprintf("%d keys", len(want)))
	if err != nil {
		return nil, err
	}
	defer c.end()
	c.items = min(len(want), MaxBulkKeys)
	imported := len(slices.DeleteFunc(slices.Clone(want), func(k BulkKey) bool { return k.Payload == nil }))
	if err := c.recordDetail(fmt.Sprintf("in key ring %s, %d imported", Printable(c.keyRingOfNewKeys()), imported)); err != nil {
		return nil, err
	}
	if _, err := c.authorizedKeyRing(c.keyRingOfNewKeys()); err != nil {
		return nil, err
	}
	keys, err := c.prepareBulkKeys(want)
	if err != nil {
		return nil, err
	}
	ids, content := make([]fsm.ID, len(keys)), [][]byte{[]byte(c.keyRingOfNewKeys())}
	for i, k := range keys {
		ids[i] = k.Key
		content = append(append(content, k.Key[:]), want[i].requestContent()...)
	}
	digest, err := c.digestRequest(ActionBulkCreate, fsm.ID{}, content...)
	if err != nil {
		return nil, err
	}
	created := c.newChange(digest)
	_, err = c.createOnce(digest, created, ids, func(otherIDs []fsm.ID) error { // createOnce replaces the ids that are zero
		return c.proposeBulkKeys(want, keys, ids, otherIDs, created)
	})
	if err != nil {
		var aliases []string
		for _, k := range want {
			aliases = append(aliases, k.Aliases...)
		}
		return nil, c.explainTakenAlias(err, aliases)
	}
	out := make([]string, len(ids))
	for i, id := range ids {
		out[i] = FormatID(id)
	}
	return out, nil
}

// prepareBulkKeys checks what the caller wants to create, and returns the keys without their blobs.
// A key has a zero id if the caller did not choose one.
func (c *call) prepareBulkKeys(want []BulkKey) ([]fsm.BulkKey, error) {
	if len(want) == 0 || len(want) > MaxBulkKeys {
		return nil, ErrBadBody.WithDetail("resources: %d keys; one call can create 1 to %d", len(want), MaxBulkKeys)
	}
	size := 0
	keys := make([]fsm.BulkKey, len(want))
	for i, w := range want {
		metadata, err := w.checkedMetadata(c.keyRingOfNewKeys())
		if err == nil && (w.Encryption != nil || w.Overrides != nil || w.Algorithm != "") {
			err = ErrInvalidField.WithDetail("a key with an import token or with its own policies needs a call of its own")
		}
		if err != nil {
			return nil, withBulkIndex(i, err)
		}
		keys[i] = fsm.BulkKey{MaterialID: NewID(), Metadata: metadata, Imported: w.Payload != nil}
		if keys[i].Key, err = w.checkedID(); err != nil {
			return nil, withBulkIndex(i, err)
		}
		size += max(len(w.Payload), generatedKeySize) + metadataSize(metadata)
	}
	if size > MaxBulkSize {
		return nil, ErrBodyTooLarge.WithDetail("the material and metadata of the keys have %d bytes; one call can create keys with at most %d bytes", size,
			MaxBulkSize)
	}
	return keys, nil
}

func metadataSize(m fsm.KeyMetadata) int {
	size := len(m.Name) + len(m.Description)
	for _, text := range slices.Concat(m.Aliases, m.Tags) {
		size += len(text)
	}
	return size
}

// withBulkIndex adds the position of a key in the request to an error about this key. i is 0 for
// the first key.
func withBulkIndex(i int, err error) error {
	var rejection *Error
	if errors.As(err, &rejection) {
		return rejection.WithDetail("resources[%d]: %s", i, rejection.Detail)
	}
	return err
}

// proposeBulkKeys lets the crypto unit make the keys, and proposes them in one command.
func (c *call) proposeBulkKeys(want []BulkKey, keys []fsm.BulkKey, ids, otherIDs []fsm.ID, created fsm.Change) error {
	made := make([]cryptounit.KeySpec, len(keys))
	for i := range keys {
		if err := checkInFuture("expirationDate", want[i].Expires, created.At.Time()); err != nil {
			return withBulkIndex(i, err)
		}
		keys[i].Key = ids[i]
		header := c.newBlobHeader(ids[i], 1, useOf(want[i].Extractable))
		header.Attributes = keys[i].MaterialID[:]
		made[i] = cryptounit.KeySpec{Header: header, Material: want[i].Payload, Size: generatedKeySize}
	}
	create := &fsm.CreateKeys{Class: fsm.ClassKMS, Keys: keys, By: created.By, At: created.At, Request: created.Request, OtherIDs: otherIDs}
	return c.makeKeysAndPropose(made, func(state fsm.ServiceState, blobs [][][]byte) (fsm.Command, error) {
		instance, err := c.instanceWithKeyRing(c.keyRingOfNewKeys())
		if err != nil {
			return nil, err
		}
		create.Order, create.Patterns, create.InstanceRevision = state.Order, state.Patterns, instance.Revision
		records := make([][]byte, len(keys))
		for i := range keys {
			keys[i].Blobs = blobs[i]
			if keys[i].Metadata.Policies, err = c.policiesOfNewKey(instance, want[i].NewKey, created); err != nil {
				return nil, withBulkIndex(i, err)
			}
			record, err := create.CommandAt(i).ApplyTo(fsm.Key{})
			if err != nil {
				return nil, err
			}
			records[i] = record.AuthenticatedData()
		}
		tags, err := c.recordTags(records...)
		for i := range tags {
			keys[i].Tag = tags[i]
		}
		return create, err
	})
}
