package core

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"slices"

	"tumbler/cryptounit"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/fair"
)

// Somebody who can write to a node's disk can change every record in that node's copy of the state.
// So the records of keys and API keys have a tag. It is an HMAC that only a crypto unit can make,
// since its key is a system internal key. This package uses such a record only if the tag is
// correct.

// maxAuthenticRecords is the largest number of entries in Service.recordCache, which saves checking
// the same record with the crypto unit again. All API keys fit, in about 12 MiB.
const maxAuthenticRecords = 1 << 16

// maxCachedRecords is the largest number of entries in Service.keyCache. While the state does not
// change, it also saves encoding and hashing a record.
const maxCachedRecords = 8192

// cachedKey is the authentic record of a key. Calls share it, so they must not change it.
type cachedKey struct {
	key   fsm.Key
	index uint64 // fsm.View.VisibleIndex of the state that had this record
}

// recordTags returns the tag of each record, for the next command that the call proposes.
func (c *call) recordTags(records ...[]byte) ([]fsm.AuthTag, error) {
	macs, version, err := c.macWithVersion(recordAuthenticationKey, currentVersion, records...)
	c.taggedWith = cmp.Or(c.taggedWith, version.Number)
	return toTags(macs), err
}

func toTags(macs [][]byte) []fsm.AuthTag {
	tags := make([]fsm.AuthTag, len(macs))
	for i, mac := range macs {
		tags[i] = fsm.AuthTag(mac)
	}
	return tags
}

// applyAndTag returns the record that a key will have after the change, and writes the tag of that
// record to tag. tag points to the field Tag of change.
func (c *call) applyAndTag(before fsm.Key, change fsm.KeyCommand, tag *fsm.AuthTag) (after fsm.Key, err error) {
	if after, err = change.ApplyTo(before); err != nil {
		return after, err
	}
	tags, err := c.recordTags(after.AuthenticatedData())
	if err == nil {
		*tag = tags[0]
	}
	return after, err
}

// isAuthentic reports whether tag is a valid tag of record.
func (c *call) isAuthentic(record []byte, tag fsm.AuthTag) (bool, error) {
	return c.hasValidTag(sha256.Sum256(record), tag, func() []byte { return record })
}

// hasValidTag is like isAuthentic for a record with this SHA-256. It calls record only if the
// crypto unit has not authenticated it before.
func (c *call) hasValidTag(digest fsm.Digest, tag fsm.AuthTag, record func() []byte) (bool, error) {
	_ = fair.Yield(c.ctx) // lists authenticate each record that they return
	message := append(append(make([]byte, 0, sha256.BlockSize), digest[:]...), tag[:]...)
	message = binary.BigEndian.AppendUint32(message, c.view.Retirement().OldestTagVersion())
	seen := cacheKey{sha256.Sum256(message), c.view.Cluster().Epochs.Current}
	if _, ok := c.service.recordCache.Get(seen); ok {
		return true, nil
	}
	valid, err := c.checkTags([][]byte{record()}, []fsm.AuthTag{tag})
	if err != nil || !valid[0] {
		return false, err
	}
	c.service.recordCache.Add(seen, struct{}{})
	return true, nil
}

// checkTags reports for each record whether a version of the record key whose tags are valid has
// made its tag.
func (c *call) checkTags(records [][]byte, tags []fsm.AuthTag) (valid []bool, err error) {
	var initial []fsm.AuthTag
	if slices.Contains(tags, fsm.AuthTag{}) {
		if initial, err = c.initialAPIKeyTags(); err != nil && !IsNotFound(err) {
			return nil, err
		}
	}
	valid = make([]bool, len(records))
	r := c.view.Retirement()
	for version := r.TagVersion(); version >= r.OldestTagVersion() && slices.Contains(valid, false); version-- {
		macs, _, err := c.macWithVersion(recordAuthenticationKey, version, records...)
		if err != nil && !(c.tagsEnded && errors.Is(err, errNoSystemKey)) {
			return nil, err
		}
		for i, want := range toTags(macs) {
			isWanted := func(tag fsm.AuthTag) bool { return hmac.Equal(tag[:], want[:]) }
			valid[i] = valid[i] || isWanted(tags[i]) || tags[i] == fsm.AuthTag{} && slices.ContainsFunc(initial, isWanted)
		}
	}
	if c.tagsEnded && slices.Contains(valid, false) { // the record may be from the earlier view
		return nil, fsm.ErrOwnKeyChanged
	}
	return valid, nil
}

// retagNext gives the next records tags of the current record key, if their old tags are valid.
func (c *call) retagNext() error {
	retag, records, err := c.view.NextRetag()
	if err != nil {
		return err
	}
	data, tags := make([][]byte, len(records)), make([]fsm.AuthTag, len(records))
	for i, r := range records {
		data[i], tags[i] = r.Data, r.Tag
	}
	valid, err := c.checkTags(data, tags)
	if err != nil {
		return err
	}
	macs, _, err := c.macWithVersion(recordAuthenticationKey, retag.RecordKey, data...)
	if err != nil {
		return err
	}
	for i, tag := range toTags(macs) {
		if !valid[i] {
			tag = fsm.AuthTag{}
		}
		retag.Tags = append(retag.Tags, fsm.NewTag{Digest: records[i].Digest, Tag: tag})
	}
	return failpoint.Step("retag", func() error { return c.propose(retag) })
}

// checkKey returns ErrRecordNotAuthentic if the record of a key is not authentic, or if isRequested
// is false: then the state has returned the record of another key than the caller asked for.
func (c *call) checkKey(key fsm.Key, digest fsm.Digest, isRequested bool) error {
	authentic, err := c.hasValidTag(digest, key.Tag, key.AuthenticatedData)
	if err == nil && !(authentic && isRequested) {
		err = ChangedOnDisk("key", key.ID)
	}
	return TranslateError(err)
}

// checkAPIKey returns ErrRecordNotAuthentic unless the record of an API key is authentic and has
// this id.
func (c *call) checkAPIKey(record fsm.APIKeyRecord, id fsm.ID) error {
	authentic, err := c.isAuthentic(record.AuthenticatedData(), record.Tag)
	if err == nil && !(authentic && record.ID == id) {
		err = ChangedOnDisk("API key", id)
	}
	return err
}

// authenticAPIKey returns the record of an API key after checkAPIKey, or fsm.ErrNotFound.
func (c *call) authenticAPIKey(id fsm.ID) (fsm.APIKeyRecord, error) {
	record, err := c.view.APIKey(id)
	if err == nil {
		err = c.checkAPIKey(record, id)
	}
	return record, err
}

// authenticSignIn is like authenticAPIKey, for the issuer or the rule that read returns.
func (c *call) authenticSignIn(read func(*fsm.View, string) (fsm.SignInRecord, error), want fsm.SignInRecord) (fsm.SignInRecord, error) {
	record, err := read(c.view, want.Name)
	if err != nil {
		return record, err
	}
	authentic, err := c.isAuthentic(record.AuthenticatedData(), record.Tag)
	if err == nil && !(authentic && record.ID() == want.ID()) {
		err = ChangedOnDisk("issuer or sign-in rule", record.Serial)
	}
	return record, err
}

func (c *call) issuer(name string) (fsm.SignInRecord, error) {
	return c.authenticSignIn((*fsm.View).Issuer, fsm.SignInRecord{Name: name})
}

func (c *call) signInRule(name string) (fsm.SignInRecord, error) {
	return c.authenticSignIn((*fsm.View).SignInRule, fsm.SignInRecord{Name: name, Rule: new(fsm.SignInRule)})
}

// ChangedOnDisk returns ErrRecordNotAuthentic for the record with this id. what names its kind.
func ChangedOnDisk(what string, id fsm.ID) error {
	return ErrRecordNotAuthentic.WithDetail("somebody changed the record of %s %s on this node's disk", what, FormatID(id))
}

// API keys that are older than the first master key have no tag in their record, since no crypto
// unit could make one. They get their tags when recordAuthenticationKey is made: the crypto unit
// makes the tags at once, and the record of recordAuthenticationKey stores them. The command that
// creates this key has the digests of all API keys. Each node rejects the command unless its own
// API keys have the same digests. So an API key that somebody wrote to one node's disk gets no tag.

// tagInitialAPIKeys adds the digests and tags of all API keys to create, the command that creates
// recordAuthenticationKey. key is the blob of that key.
func (c *call) tagInitialAPIKeys(key cryptounit.KeyBlob, create *fsm.CreateKey) error {
	records, err := c.view.APIKeys()
	if err != nil {
		return err
	}
	messages := make([][]byte, len(records))
	create.APIKeyDigests = make([]fsm.Digest, len(records))
	for i, record := range records {
		messages[i], create.APIKeyDigests[i] = record.AuthenticatedData(), record.Digest()
	}
	macs, err := c.service.cfg.Unit.MAC(key, messages...)
	create.Metadata.Extra = nil
	for _, tag := range toTags(macs) {
		create.Metadata.Extra = append(create.Metadata.Extra, tag[:]...)
	}
	return err
}

// initialAPIKeyTags returns the tags that tagInitialAPIKeys stored in the record of
// recordAuthenticationKey.
func (c *call) initialAPIKeyTags() (tags []fsm.AuthTag, err error) {
	key, err := c.view.Key(recordAuthenticationKey.id())
	for tag := range slices.Chunk(key.Metadata.Extra, len(fsm.AuthTag{})) {
		if len(tag) == len(fsm.AuthTag{}) {
			tags = append(tags, fsm.AuthTag(tag))
		}
	}
	return tags, err
}
