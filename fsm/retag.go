package fsm

import (
	"cmp"
	"crypto/sha256"
	"slices"
)

// When the record key has a new version, the state accepts only commands with tags of that version.
// Retag then visits all records in the order of their keys, and gives them new tags. Until it has
// reached the last one, readers also accept the old tags.

// TagVersion is a part of every command that brings tags.
type TagVersion struct {
	// RecordKey is the version of the record key that has made the tags, see StoredVersion.
	RecordKey uint32 `cbor:"23,keyasint,omitzero"`
}

func (v *TagVersion) tagVersion() *TagVersion { return v }

type taggedCommand interface{ tagVersion() *TagVersion }

// SetTagVersion notes in a command which version of the record key has made its tags, if it has
// any.
func SetTagVersion(c Command, number uint32) {
	if tagged, ok := c.(taggedCommand); ok {
		tagged.tagVersion().RecordKey = StoredVersion(number)
	}
}

// checkTagVersion returns ErrOwnKeyChanged unless the current record key has made the tags.
func (t *tx) checkTagVersion(v TagVersion) error {
	r := &t.control.retirement
	if v.RecordKey != r.RecordKey {
		return ErrOwnKeyChanged.with("the tags are not of version %d of the record key", r.TagVersion())
	}
	t.bringsNewTags = r.IsRetagging()
	return nil
}

// TagVersion returns the number of the version of the record key that makes tags.
func (r Retirement) TagVersion() uint32 { return max(1, r.RecordKey) }

// OldestTagVersion returns the number of the oldest version of the record key whose tags are valid.
func (r Retirement) OldestTagVersion() uint32 { return cmp.Or(r.OldTags, r.TagVersion()) }

// IsRetagging reports whether records may still have tags of an old record key.
func (r Retirement) IsRetagging() bool { return r.OldTags != 0 }

// NeedsNewTags reports whether tags of a record key from before a break-in are still valid.
func (v *View) NeedsNewTags() bool {
	key, err := v.Key(recordKeyID)
	return v.Retirement().IsRetagging() || err == nil && v.Retirement().MustReplace(&key)
}

func (t *tx) startRetagging(version uint32) {
	r := t.control.retirement
	r.OldTags = r.OldestTagVersion()
	r.RecordKey, r.Retagged, r.Untagged = version, RecordRef{}, 0
	t.setRetirement(r)
	t.removePrefix(dbKey(prefixNewTag))
}

// taggedPrefixes has the prefixes of the records with tags, in ascending order.
var taggedPrefixes = []byte{prefixSignIn, prefixInstance, prefixAPIKey, prefixKey, prefixVaultRecord}

// noteNewTag notes that Retag can pass over a record that the command stores.
func (t *tx) noteNewTag(key []byte) {
	if t.bringsNewTags && slices.Contains(taggedPrefixes, key[0]) {
		t.putBytes(dbKey(prefixNewTag, key), []byte{})
	}
}

// RecordRef names a record by its prefix in the store, and its id. The instance has the id 0.
type RecordRef [1 + len(ID{})]byte

// TaggedRecord is a record that needs a new tag.
type TaggedRecord struct {
	Digest Digest // of its key and value in the store
	Data   []byte // what its tag covers
	Tag    AuthTag
}

// storedRecord is a decoded record of a kind that has tags. tag is nil if it has none.
type storedRecord struct {
	key    []byte
	digest Digest
	record interface{ AuthenticatedData() []byte }
	tag    *AuthTag
}

func decodeTagged(key, value []byte) (storedRecord, error) {
	s := storedRecord{key: slices.Clone(key), digest: sha256.Sum256(slices.Concat(key, value))}
	switch key[0] {
	case prefixSignIn:
		r := new(SignInRecord)
		s.record, s.tag = r, &r.Tag
	case prefixInstance:
		r := new(InstanceSettings)
		s.record, s.tag = r, &r.Tag
	case prefixAPIKey:
		r := new(APIKeyRecord)
		s.record, s.tag = r, &r.Tag
	case prefixKey:
		r := new(Key)
		s.record, s.tag = r, &r.Tag
	default:
		r := new(VaultRecord)
		s.record, s.tag = r, &r.Tag
	}
	err := decodeRecord(key, value, s.record)
	if k, ok := s.record.(*Key); ok && (k.Class != ClassKMS || k.Purged) {
		s.tag = nil
	}
	return s, err
}

// Limits of one Retag, which keep its log entry from delaying others.
const (
	maxRetagRecords = 500
	maxRetagBytes   = 1 << 20
)

// nextRecords returns those of the next records after a position that have tags. last is the new
// position, or zero if no record follows. Unless it is zero, until is the highest position.
func nextRecords(from reader, after, until RecordRef) (records []storedRecord, last RecordRef, err error) {
	count, size, isCut := 0, 0, false
	for _, prefix := range taggedPrefixes {
		lower := dbKey(prefix)
		if prefix < after[0] {
			continue
		} else if prefix == after[0] {
			lower = append(after[:], 0)
		}
		err := scanRange(from, lower, prefixEnd(dbKey(prefix)), func(key, value []byte) (bool, error) {
			if until != (RecordRef{}) && slices.Compare(key, until[:]) > 0 {
				last, isCut = until, true
			}
			if isCut = isCut || count == maxRetagRecords || size > maxRetagBytes; isCut {
				return false, nil
			}
			count, size = count+1, size+len(value)
			copy(last[:], key)
			s, err := decodeTagged(key, value)
			if s.tag != nil {
				records = append(records, s)
			}
			return true, err
		})
		if err != nil || isCut {
			return records, last, err
		}
	}
	return records, RecordRef{}, nil
}

// NextRetag returns the next Retag without its tags, and the records for which it needs them.
func (v *View) NextRetag() (*Retag, []TaggedRecord, error) {
	r := v.control.retirement
	stored, last, err := nextRecords(v.snap.get(), r.Retagged, RecordRef{})
	records := make([]TaggedRecord, len(stored))
	for i, s := range stored {
		records[i] = TaggedRecord{s.digest, s.record.AuthenticatedData(), *s.tag}
	}
	return &Retag{RecordKey: r.RecordKey, After: r.Retagged, Until: last}, records, err
}

// Retag gives the next records tags of the current record key. It changes no revision. It is
// rejected with ErrRecordsDiffer unless the proposer has read each record as the state has it.
type Retag struct {
	RecordKey uint32    `cbor:"1,keyasint"` // Retirement.RecordKey
	After     RecordRef `cbor:"2,keyasint"` // Retirement.Retagged
	Until     RecordRef `cbor:"3,keyasint"` // the last record that the proposer has read; zero: all
	Tags      []NewTag  `cbor:"4,keyasint,omitempty"`
}

// NewTag is the new tag of one record.
type NewTag struct {
	Digest Digest  `cbor:"1,keyasint"`          // TaggedRecord.Digest
	Tag    AuthTag `cbor:"2,keyasint,omitzero"` // zero: the old tag is wrong, so the record gets none
}

func (c *Retag) apply(t *tx) error {
	r := t.control.retirement
	if !r.IsRetagging() || c.RecordKey != r.RecordKey || c.After != r.Retagged {
		return ErrOwnKeyChanged.with("these are not the next records that need new tags")
	}
	records, last, err := nextRecords(t.from, c.After, c.Until)
	if err != nil {
		return err
	}
	tags := make(map[Digest]AuthTag, len(c.Tags))
	for _, n := range c.Tags {
		tags[n.Digest] = n.Tag
	}
	for _, s := range records {
		switch tag, wasRead := tags[s.digest]; {
		case !wasRead:
			if hasNewTag, err := t.exists(dbKey(prefixNewTag, s.key)); err != nil {
				return err
			} else if !hasNewTag {
				return ErrRecordsDiffer.with("record %x", s.key)
			}
		case tag == AuthTag{}:
			r.Untagged++
		default:
			*s.tag = tag
			t.put(s.key, s.record)
			if settings, ok := s.record.(*InstanceSettings); ok {
				t.mutableControl().settings = settings
			}
		}
	}
	if r.Retagged = last; last == (RecordRef{}) {
		r.OldTags = 0
		t.removePrefix(dbKey(prefixNewTag))
	}
	t.setRetirement(r)
	return nil
}
