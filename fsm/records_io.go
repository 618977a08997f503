package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
)

// Prefixes of the keys in the store. Each comment has the rest of the key, an arrow, and the value.
// Numbers in keys have a fixed width, big-endian. Never change a prefix: snapshots contain it.
const (
	prefixMeta       byte = 'm' // "applied" → lastCommand; "forgotten" → recentResults.lastForgotten; "term", log index → termMark
	prefixCluster    byte = 'c' // nothing → Cluster
	prefixUnit       byte = 'u' // number → Unit
	prefixOrder      byte = 'o' // digest → OrderRecord
	prefixRotation   byte = 'r' // order number → Rotation
	prefixStatement  byte = 's' // order digest, log index → order.SignedStatement, DER
	prefixApproval   byte = 'p' // order digest, log index → order.SignedApproval, DER
	prefixEnvelope   byte = 'e' // order digest, unit → order.Envelope, DER
	prefixKey        byte = 'k' // id → Key
	prefixAlias      byte = 'a' // alias → key id
	prefixIndex      byte = 'f' // see indexEntry
	prefixBlob       byte = 'b' // epoch, number → blob
	prefixQuarantine byte = 'x' // number → quarantined blob
	prefixPurged     byte = 'd' // id of a purged or trimmed key → nothing
	prefixAPIKey     byte = 'i' // id → APIKeyRecord
	prefixToken      byte = 't' // id → TokenRecord
	prefixResult     byte = 'q' // log index → resultRecord
	prefixUnitOrder  byte = 'w' // number of an order that each unit applies on its own → its digest

	prefixSignedOrder byte = '9' // number and digest of an order that is not derived → OrderRecord.Kind

	prefixInstance   byte = 'g' // nothing → InstanceSettings
	prefixKeyRing    byte = '5' // see ringKey
	prefixSchedule   byte = 'y' // months of the rotation policy, time of the current version, key id → expiration date of the key (unsigned varint)
	prefixRegistered byte = 'z' // id of a key with registrations → nothing
	prefixTrimmed    byte = 'N' // KeptUntil of the oldest version, key id → nothing

	prefixSignIn      byte = 'A' // SignInRecord.ID → SignInRecord
	prefixKnownToken  byte = 'B' // id of an API key, id of a bearer token → KnownToken
	prefixAPIKeyState byte = 'E' // id of an API key → APIKeyState
	prefixRenewal     byte = 'F' // id of an API key, RenewBearerToken.Limit, id of a bearer token → Renewal

	prefixAccessList  byte = '6' // AccessKind.list, position → key of a record, see AccessItem.entries
	prefixAccessCount byte = '7' // AccessKind.list → counter

	prefixEncryptions byte = 'U' // key id, number of a version → EncryptionCount

	prefixBridge    byte = 'H' // id of an old service's instance → Bridge
	prefixBridgeUse byte = 'I' // key id → BridgeUse
	prefixDataKey   byte = 'J' // key id, DataKey.Hash → DataKey

	prefixVaultRecord byte = 'v' // id → VaultRecord
	prefixRecordName  byte = 'l' // kind, vault, name → VaultRecord.nameValue
	prefixRecordUser  byte = 'j' // id of a VaultRecord, kind and id of one that needs it → the second id
	prefixRecordDue   byte = 'D' // time, id of a VaultRecord → that id
	prefixRecordList  byte = '4' // see record_lists.go

	prefixRecordTerm  byte = 'K' // vault, term, name of a VaultRecord → its id
	prefixRootKeyUser byte = 'L' // key id, number of a version, id of a VaultRecord → the second id
	prefixObjectCount byte = 'M' // id of a KMIP adapter → ObjectCounts

	prefixNotification byte = 'n' // number → Notification
	prefixWebhook      byte = 'h' // id → WebhookPosition
	prefixStall        byte = 'W' // nothing → ReportStall
	prefixSetup        byte = 'V' // nothing → Setup

	prefixRetirement byte = 'R' // nothing → Retirement
	prefixNewTag     byte = 'T' // key of a record that was stored while Retag is at work → nothing
	prefixCleanup    byte = 'S' // nothing → Cleanup
	prefixStanding   byte = 'O' // nothing → StandingOrder
	prefixLockout    byte = 'X' // nothing → Lockout; id of an API key → nothing, see Lockout.Marked

	prefixLoss      byte = 'G' // nothing → Loss
	prefixLastTaken byte = 'Y' // nothing → IntakePosition

	prefixProposal   byte = 'Z' // ProposalRecord.ID → ProposalRecord
	prefixRevocation byte = 'C' // fingerprint of a key → Revocation

	prefixSites       byte = 'P' // nothing → Sites
	prefixRecordEntry byte = 'Q' // id of a VaultRecord → index of the log entry that created it, see tracksEntryOf

	prefixBuiltIndexes byte = '0' // nothing → builtIndexes
	prefixListCount    byte = '1' // scope, a zero byte, listClass → counter of keys
	prefixList         byte = '2' // see listEntries
	prefixRegisteredIn byte = '8' // see registeredIn
)

var (
	keyApplied   = dbKey(prefixMeta, []byte("applied"))
	keyForgotten = dbKey(prefixMeta, []byte("forgotten"))
	keyCluster   = dbKey(prefixCluster)
	keyInstance  = dbKey(prefixInstance)

	keyRetirement = dbKey(prefixRetirement)
)

func dbKey(prefix byte, fields ...[]byte) []byte {
	return slices.Concat(append([][]byte{{prefix}}, fields...)...)
}

func blobKey(epoch, number uint64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(append(make([]byte, 0, 17), prefixBlob), epoch), number)
}

func epochPrefix(epoch uint64) []byte { return dbKey(prefixBlob, u64(epoch)) }

// blobNumber returns the number at the end of a blob's key.
func blobNumber(key []byte) uint64 { return binary.BigEndian.Uint64(key[len(key)-8:]) }

func u64(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }
func u32(n uint32) []byte { return binary.BigEndian.AppendUint32(nil, n) }

// prefixEnd returns the first key after all keys with that prefix.
func prefixEnd(prefix []byte) []byte {
	end := slices.Clone(prefix)
	for i := len(end) - 1; i >= 0; i-- {
		end[i]++
		if end[i] != 0 {
			return end[:i+1]
		}
	}
	return nil
}

// reader is a Pebble store, batch or snapshot.
type reader = pebble.Reader

// getRecord decodes the record of a key, or returns ErrNotFound.
func getRecord(from reader, key []byte, record any) error {
	value, err := getBytes(from, key)
	if err != nil {
		return err
	}
	return decodeRecord(key, value, record)
}

func decodeRecord(key, value []byte, record any) error {
	if err := decMode.Unmarshal(value, record); err != nil {
		return fmt.Errorf("%w: record %q: %w", ErrUndecodable, key[:1], err)
	}
	return nil
}

// getBytes returns a copy of the value of a key, or ErrNotFound.
func getBytes(from reader, key []byte) ([]byte, error) {
	value, closer, err := from.Get(key)
	if errors.Is(err, pebble.ErrNotFound) {
		return nil, ErrNotFound
	}
	if err != nil {
		return nil, err
	}
	defer closer.Close()
	return slices.Clone(value), nil
}

// seekBytes is like getBytes, but much faster for many keys in ascending order. The value is valid
// until iter moves.
func seekBytes(iter *pebble.Iterator, key []byte) ([]byte, error) {
	if !iter.SeekGE(key) || !slices.Equal(iter.Key(), key) {
		return nil, cmp.Or(iter.Error(), ErrNotFound)
	}
	return iter.ValueAndErr()
}

// scanBatchSize is the number of keys that are read with one iterator. While an iterator is open,
// Pebble deletes none of the files that it started with.
const scanBatchSize = 4096

// scanRange calls f for every key from lower up to but not including upper (nil: all following
// ones), in order, until f returns false or an error. The bytes are valid until f returns.
func scanRange(from reader, lower, upper []byte, f func(key, value []byte) (bool, error)) error {
	for more := true; more; {
		var err error
		if lower, more, err = scanBatch(from, lower, upper, f); err != nil {
			return err
		}
	}
	return nil
}

// scanBatch does the work of scanRange for at most scanBatchSize keys. more reports whether
// scanRange must continue, and next is the key where it continues.
func scanBatch(from reader, lower, upper []byte, f func(key, value []byte) (bool, error)) (next []byte, more bool, err error) {
	iter, err := from.NewIter(&pebble.IterOptions{LowerBound: lower, UpperBound: upper})
	if err != nil {
		return nil, false, err
	}
	defer iter.Close()
	keys := 0
	for valid := iter.First(); valid; valid = iter.Next() {
		if keys++; keys > scanBatchSize {
			return slices.Clone(iter.Key()), true, nil
		}
		if more, err := f(iter.Key(), iter.Value()); err != nil || !more {
			return nil, false, err
		}
	}
	return nil, false, iter.Error()
}

func scanPrefix(from reader, prefix []byte, f func(key, value []byte) (bool, error)) error {
	return scanRange(from, prefix, prefixEnd(prefix), f)
}

// getRecords decodes all records with a prefix.
func getRecords[T any](from reader, prefix []byte) ([]T, error) {
	return getRecordsBetween[T](from, prefix, prefixEnd(prefix))
}

// getRecordsBetween decodes the records from lower up to but not including upper.
func getRecordsBetween[T any](from reader, lower, upper []byte) ([]T, error) {
	var all []T
	err := scanRange(from, lower, upper, func(_, value []byte) (bool, error) {
		var record T
		if err := decMode.Unmarshal(value, &record); err != nil {
			return false, fmt.Errorf("%w: record %q: %w", ErrUndecodable, lower[:1], err)
		}
		all = append(all, record)
		return true, nil
	})
	return all, err
}

// controlState is the small part of the state that nearly every command and call needs. The store
// keeps it decoded in memory. Readers share it: a command that changes it makes a copy.
type controlState struct {
	cluster  Cluster
	settings *InstanceSettings      // never nil. A command replaces the record, and does not change it
	units    []Unit                 // by number
	rotation *Rotation              // the open init, rotation or recovery, or else the last one; nil: there was none
	evidence *order.DecodedEvidence // evidence of the rotation's order; nil: there was no rotation

	retirement Retirement
	cleanup    Cleanup
	standing   StandingOrder
	sites      Sites
	loss       Loss
	indexes    builtIndexes
	revoked    revokedKeys // a command replaces the map, and does not change it
}

// unshare gives a shallow copy its own units, rotation and evidence. Slices inside units, and of
// the retired keys, are still shared.
func (c *controlState) unshare() {
	c.units = slices.Clone(c.units)
	if c.rotation != nil {
		r := *c.rotation
		r.Rewrap.Partitions = slices.Clone(r.Rewrap.Partitions)
		r.SuspectBlobs = slices.Clone(r.SuspectBlobs)
		c.rotation = &r
	}
	if c.evidence != nil {
		r := *c.evidence
		r.Statements = slices.Clip(r.Statements)
		r.Approvals = slices.Clip(r.Approvals)
		c.evidence = &r
	}
}

// unit returns a unit, or nil.
func (c *controlState) unit(number uint32) *Unit {
	for i := range c.units {
		if c.units[i].Number == number {
			return &c.units[i]
		}
	}
	return nil
}

// openRotation returns the rotation if its order is open, and nil otherwise.
func (c *controlState) openRotation() *Rotation {
	if c.rotation != nil && c.rotation.State.Open() {
		return c.rotation
	}
	return nil
}

func (s *Store) loadControl(from reader) (*controlState, error) {
	c := &controlState{settings: new(InstanceSettings)}
	err := getRecord(from, keyCluster, &c.cluster)
	// The record of a newer release may have unknown fields. The decoder reads the level before
	// them.
	if err := s.checkSupported(c.cluster.FeatureLevel); err != nil {
		return nil, err
	}
	if err != nil && !errors.Is(err, ErrNotFound) {
		return nil, err
	}
	for prefix, record := range map[byte]any{
		prefixInstance: c.settings, prefixRetirement: &c.retirement, prefixCleanup: &c.cleanup, prefixStanding: &c.standing, prefixSites: &c.sites,
		prefixBuiltIndexes: &c.indexes,
	} {
		if err := getRecord(from, dbKey(prefix), record); err != nil && !errors.Is(err, ErrNotFound) {
			return nil, err
		}
	}
	if c.loss, err = loadLoss(from, &c.cluster); err != nil {
		return nil, err
	}
	if c.revoked, err = loadRevokedKeys(from); err != nil {
		return nil, err
	}
	if c.units, err = getRecords[Unit](from, dbKey(prefixUnit)); err != nil {
		return nil, err
	}
	err = eachRotation(from, func(r Rotation) bool { c.rotation = &r; return false })
	if err != nil || c.rotation == nil {
		return c, err
	}
	receipt, err := readReceipt(from, c.rotation.Order)
	if err != nil {
		return nil, err
	}
	evidence, err := receipt.Evidence(*c.rotation)
	if err != nil {
		return nil, err
	}
	c.evidence, err = evidence.Decode()
	return c, err
}
