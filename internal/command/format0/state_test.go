package format0

import (
	"encoding/binary"
	"testing"

	"github.com/fxamacker/cbor/v2"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// These tests have the commands that the frozen logs of tests/format0 lack.

type fields = map[int]any

// testLog is a state with a master key, to which a test applies commands.
type testLog struct {
	*state
	t testing.TB
}

func newTestLog(t testing.TB) testLog {
	s, err := openState("")
	require.NoError(t, err)
	t.Cleanup(s.close)
	s.cluster = cluster{ID: order.ID{1}, NextBlob: 1}
	s.initialize(masterkey.Pattern{1})
	return testLog{s, t}
}

func encode(t testing.TB, value any) []byte {
	data, err := cbor.Marshal(value)
	require.NoError(t, err)
	return data
}

// request returns a new request id.
func (l testLog) request() (id requestID) {
	binary.BigEndian.PutUint64(id[:], l.applied)
	return id
}

func (l testLog) proposeAs(request requestID, command uint8, payload []byte) error {
	e := entry{Format: 1, Command: command, Request: request, Payload: payload}
	e.Checksum = e.checksum()
	return l.applyEntry(l.applied+1, encode(l.t, e), func() ([]byte, error) { return nil, nil })
}

func (l testLog) propose(command uint8, payload any) {
	require.NoError(l.t, l.proposeAs(l.request(), command, encode(l.t, payload)))
}

func creation(id byte, pattern masterkey.Pattern, aliases ...string) newKey {
	m := material{Blobs: []patternBlob{{pattern, []byte{pattern[0]}}}}
	return newKey{ID: order.ID{id}, Class: order.KMS, State: keyActive, Metadata: metadata{Aliases: aliases}, Material: m}
}

func (l testLog) hasKey(id byte) bool {
	_, found := l.key(order.ID{id}, 0)
	return found
}

func TestAPurgeFreesTheAliasOfADeletedKey(t *testing.T) {
	l := newTestLog(t)
	l.propose(cmdCreateKey, creation(1, l.cluster.Pattern, "orders"))
	l.propose(cmdPurgeKey, fields{1: order.ID{1}})
	require.True(t, l.hasKey(1), "only a deleted key can be purged")
	l.propose(cmdDeleteKey, fields{1: order.ID{1}})
	l.propose(cmdCreateKey, creation(2, l.cluster.Pattern, "orders"))
	l.propose(cmdPurgeKey, fields{1: order.ID{1}})
	l.propose(cmdCreateKey, creation(3, l.cluster.Pattern, "orders"))
	require.Equal(t, []bool{false, false, true}, []bool{l.hasKey(1), l.hasKey(2), l.hasKey(3)})
}

func TestAKeyHasTheMaterialOfItsAcceptedAttempt(t *testing.T) {
	l := newTestLog(t)
	l.propose(cmdCreateKey, creation(1, masterkey.Pattern{9})) // under a master key that was replaced
	l.propose(cmdCreateKey, creation(1, l.cluster.Pattern))
	k, _ := l.key(order.ID{1}, 0)
	blob, _ := l.bytes(blobKey(1, k.Versions[0].Blob))
	require.Equal(t, []byte{1}, blob)
	require.Empty(t, l.rejectedKeys())
}

func TestMaterialThatARotationRejectsIsReported(t *testing.T) {
	l := newTestLog(t)
	replaced := creation(2, masterkey.Pattern{9})
	l.propose(cmdCreateKey, creation(1, l.cluster.Pattern, "orders"))
	l.propose(cmdCreateKey, replaced)
	l.propose(cmdCreateKey, creation(3, l.cluster.Pattern, "orders")) // rejected whatever the rotation does
	l.propose(cmdAddKeyVersion, fields{1: order.ID{1}, 3: order.ID{4}, 4: replaced.Material})
	require.Equal(t, []string{order.ID{1}.String(), order.ID{2}.String()}, l.rejectedKeys())
	l.propose(cmdAddKeyVersion, fields{1: order.ID{1}, 3: order.ID{4}, 4: creation(1, l.cluster.Pattern).Material})
	require.Equal(t, []string{order.ID{2}.String()}, l.rejectedKeys())
}

func TestARepeatedRequestIsAppliedOnce(t *testing.T) {
	l := newTestLog(t)
	request, create := l.request(), encode(t, fields{1: apiKey{ID: order.ID{1}}})
	require.NoError(t, l.proposeAs(request, cmdCreateAPIKey, create))
	l.propose(cmdDeleteAPIKey, fields{1: order.ID{1}})
	for range 2 { // while the state remembers the request, and when it has forgotten it
		require.NoError(t, l.proposeAs(request, cmdCreateAPIKey, create))
		require.False(t, l.has(dbKey(prefixAPIKey, []byte{1, 15: 0})), "the deleted API key is back")
		for range maxRecent {
			l.propose(22, fields{})
		}
	}
}

func TestARestrictedRotationRejectsKeysUntilTheLastUnitIsFenced(t *testing.T) {
	l := newTestLog(t)
	r := &l.rotation
	r.Order, r.State, r.Rewrap.Epoch, r.done = order.Digest{1}, stateActivating, 2, []uint32{1}
	r.Plan.Policy, r.Plan.Units = "documented", []uint32{1, 2}
	l.propose(cmdCreateKey, creation(1, l.cluster.Pattern))
	l.propose(cmdFenceUnit, fields{1: r.Order, 2: 2})
	l.propose(cmdCreateKey, creation(2, l.cluster.Pattern))
	require.Equal(t, []bool{false, true}, []bool{l.hasKey(1), l.hasKey(2)})
}

// The cluster gives the number of a rejected order to the next one.
func TestACancelWithTheNumberOfAQuarantineIsNotDroppedInSilence(t *testing.T) {
	l := newTestLog(t)
	r := &l.rotation
	r.Order, r.State, r.Rewrap.Partitions = order.Digest{1}, stateRewrapping, []partition{{}}
	quarantine := order.Order{Kind: order.Quarantine, Number: 5}
	quarantine.Subject.Order = r.Order
	cancel := quarantine
	cancel.Kind = order.Cancel
	for range 2 {
		l.takeOrder(order.Digest{2}, &quarantine)
	}
	require.NoError(t, l.err)
	require.Less(t, l.cluster.LastOrder, cancel.Number, "the cancel must not be skipped for its number")
	l.takeOrder(order.Digest{3}, &cancel)
	require.ErrorIs(t, l.err, errLostTrack)
}

// A unit clears its new register only after a cancel, so the state has missed one.
func TestAClearedRegisterInARewrapIsNotIgnored(t *testing.T) {
	l := newTestLog(t)
	r := &l.rotation
	r.Order, r.State, r.Plan.Kind, r.Plan.Units = order.Digest{1}, stateRewrapping, order.Rotate.String(), []uint32{1}
	l.takeStatement(&order.Statement{Kind: order.Cleared, Order: r.Order, Unit: 1, Generation: 1}, order.Identity{1})
	require.ErrorIs(t, l.err, errLostTrack)
}

func TestAMajorityOfNodesMayLackAMajorityOfVoters(t *testing.T) {
	require.Equal(t, 2, members{voters: 3}.needed())
	require.Equal(t, 3, members{voters: 4}.needed())
	require.Equal(t, 3, members{voters: 3, others: 1}.needed())
}

// FuzzCommands checks that a command with a correct checksum causes no panic, and leaves every
// version of a key with a blob. The decoders skip fields, so a command does not encode to the same
// bytes.
func FuzzCommands(f *testing.F) {
	create := creation(2, masterkey.Pattern{1}, "alias")
	f.Add(uint8(cmdCreateKey), encode(f, create))
	f.Add(uint8(cmdAddKeyVersion), encode(f, fields{1: order.ID{1}, 4: create.Material}))
	f.Add(uint8(cmdGroup), encode(f, fields{1: []any{[]any{cmdDeleteKey, fields{1: order.ID{1}}}}}))
	f.Add(uint8(cmdPutBatch), encode(f, fields{}))
	f.Fuzz(func(t *testing.T, command uint8, payload []byte) {
		l := newTestLog(t)
		l.propose(cmdCreateKey, creation(1, l.cluster.Pattern))
		if l.proposeAs(l.request(), command, payload) != nil {
			return
		}
		l.scan([]byte{prefixKey}, func(_, value []byte) {
			var k key
			require.True(t, l.decode(value, &k))
			for _, v := range k.Versions {
				require.True(t, l.has(blobKey(1, v.Blob)))
			}
		})
	})
}
