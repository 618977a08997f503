package fsm

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

// testStore is a bootstrapped store without crypto units.
type testStore struct {
	t     *testing.T
	store *Store
	index uint64
}

func newTestStore(t *testing.T) *testStore {
	t.Helper()
	s := &testStore{t: t, store: openStore(t, t.TempDir())}
	s.expect(nil, &Bootstrap{Cluster: ID{1}, Instance: ID{2}, Incarnation: 1, FeatureLevel: 1})
	return s
}

func (s *testStore) proposeWithID(request RequestID, c Command) (Result, error) {
	s.t.Helper()
	s.index++
	answer, ok := s.store.Apply(&raft.Log{Index: s.index, Type: raft.LogCommand, Data: must(Encode(c, request))}).([]byte)
	if !ok {
		s.t.Fatalf("%T stopped the store: %v", c, answer)
	}
	return DecodeResult(answer)
}

// expect applies a command, and checks its error.
func (s *testStore) expect(want error, c Command) {
	s.t.Helper()
	if _, err := s.proposeWithID(NewRequestID(s.index), c); !errors.Is(err, want) {
		s.t.Errorf("%T: the error is %v, not %v", c, err, want)
	}
}

func TestJoinTokens(t *testing.T) {
	s := newTestStore(t)
	token := TokenRecord{ID: ID{1}, Hash: [32]byte{2}, Expires: 100}
	s.expect(nil, &CreateToken{Token: token})
	s.expect(ErrTokenExists, &CreateToken{Token: token})
	s.expect(ErrTokenUnknown, &UseToken{ID: ID{9}, Hash: [32]byte{2}, Unit: 4, At: 50})
	s.expect(ErrTokenUnknown, &UseToken{ID: ID{1}, Hash: [32]byte{3}, Unit: 4, At: 50})
	s.expect(ErrTokenExpired, &UseToken{ID: ID{1}, Hash: [32]byte{2}, Unit: 4, At: 101})
	s.expect(nil, &UseToken{ID: ID{1}, Hash: [32]byte{2}, Unit: 4, At: 100})
	s.expect(nil, &UseToken{ID: ID{1}, Hash: [32]byte{2}, Unit: 4, At: 100}) // the join was interrupted
	s.expect(ErrTokenExpired, &UseToken{ID: ID{1}, Hash: [32]byte{2}, Unit: 4, At: 101})
	s.expect(ErrTokenUsed, &UseToken{ID: ID{1}, Hash: [32]byte{2}, Unit: 5, At: 100})
	s.expect(nil, &CreateToken{Token: TokenRecord{ID: ID{7}, Hash: [32]byte{7}, Unit: 6, Expires: 100}})
	s.expect(ErrTokenUnknown, &UseToken{ID: ID{7}, Hash: [32]byte{7}, Unit: 5, At: 1})
	s.expect(nil, &RevokeToken{ID: ID{7}})
	s.expect(ErrTokenUnknown, &UseToken{ID: ID{7}, Hash: [32]byte{7}, Unit: 6, At: 1})
}

func TestAPIKeys(t *testing.T) {
	s := newTestStore(t)
	key := APIKeyRecord{ID: ID{1}, Grants: []Grant{{Role: "Manager"}}, Hash: [32]byte{2}}
	s.expect(nil, &CreateAPIKey{APIKey: key})
	s.expect(ErrAPIKeyExists, &CreateAPIKey{APIKey: key})
	s.expect(ErrInvalid, &CreateAPIKey{APIKey: APIKeyRecord{ID: ID{3}, Grants: []Grant{{Role: "Reader"}}}})
	s.expect(nil, &DeleteAPIKey{ID: ID{1}})
	s.expect(ErrAPIKeyNotFound, &DeleteAPIKey{ID: ID{1}})
	s.expect(ErrAlreadyBootstrapped, &Bootstrap{Cluster: ID{1}, Instance: ID{2}, Incarnation: 1, FeatureLevel: FeatureLevel + 1})
	s.expect(ErrNoMasterKey, &CreateKey{Key: ID{1}, Class: ClassKMS, State: KeyActive})
	s.expect(ErrUnitUnknown, &RemoveUnit{Number: 1})
}

// TestRepeatedRequestCreatesOneAPIKey: a client may repeat a request at another node, before that
// node has applied the first CreateAPIKey. Then the second one is rejected, unless it replaces the
// first API key.
func TestRepeatedRequestCreatesOneAPIKey(t *testing.T) {
	s := newTestStore(t)
	create := func(id byte, request uint64, after time.Duration, replaces byte) *CreateAPIKey {
		return &CreateAPIKey{Replaces: ID{replaces}, APIKey: APIKeyRecord{
			ID: ID{id}, Grants: []Grant{{Role: "Reader"}}, Hash: [32]byte{id}, Created: Change{At: 1 + Time(after), By: "b", Request: request},
		}}
	}
	s.expect(nil, create(1, 7, 0, 0))
	s.expect(nil, create(2, 8, 0, 0))
	s.expect(ErrAPIKeyExists, create(3, 7, time.Minute, 0))
	s.expect(ErrAPIKeyExists, create(3, 7, time.Minute, 2))
	s.expect(nil, create(3, 7, time.Minute, 1))
	s.expect(nil, create(4, 9, time.Minute, 2)) // another request created API key 2
	s.expect(nil, create(5, 7, time.Minute+RepeatTime, 0))
	s.expect(ErrAPIKeyNotFound, &DeleteAPIKey{ID: ID{1}})
	for _, id := range []byte{2, 3, 4, 5} {
		s.expect(nil, &DeleteAPIKey{ID: ID{id}})
	}
}

// TestCommandsOfDeletedAPIKeyAreRejected: a node may still accept a deleted API key, if somebody
// has restored an older copy of its disk.
func TestCommandsOfDeletedAPIKeyAreRejected(t *testing.T) {
	s := newTestStore(t)
	create := func(n byte, by string) *CreateAPIKey {
		return &CreateAPIKey{APIKey: APIKeyRecord{ID: ID{n}, Grants: []Grant{{Role: "Manager"}}, Hash: [32]byte{n}, Created: Change{By: by}}}
	}
	first, second := order.ID{1}.String(), order.ID{2}.String()
	s.expect(nil, create(1, "order 7"))
	s.expect(nil, create(2, first))
	s.expect(nil, &DeleteAPIKey{ID: ID{1}, By: first})
	s.expect(ErrCallerDeleted, create(3, first))
	s.expect(ErrCallerDeleted, &DeleteAPIKey{ID: ID{2}, By: first})
	s.expect(nil, &DeleteAPIKey{ID: ID{2}, By: second})
}

// TestEntriesOfOneBatchSeeADeletedAPIKey also checks that the batch leaves the cluster's record on
// the disk as it is in memory.
func TestEntriesOfOneBatchSeeADeletedAPIKey(t *testing.T) {
	w := newInitializedCluster(t, 1)
	by := order.ID{1}.String()
	w.mustPropose(&CreateAPIKey{APIKey: APIKeyRecord{ID: ID{1}, Grants: []Grant{{Role: "Manager"}}, Hash: [32]byte{1}}})
	create := func(id ID) Command {
		return &CreateKey{Key: id, Class: ClassKMS, State: KeyActive, Material: w.material(id), By: by}
	}
	var entries []*raft.Log
	for i, c := range []Command{create(ID{71}), create(ID{72}), &DeleteAPIKey{ID: ID{1}, By: by}, create(ID{73})} {
		index := w.store.AppliedIndex()
		entries = append(entries, &raft.Log{Index: index + 1 + uint64(i), Data: must(Encode(c, NewRequestID(index)))})
	}
	for i, answer := range w.store.ApplyBatch(entries) {
		if _, err := DecodeResult(answer.([]byte)); !errors.Is(err, []error{nil, nil, nil, ErrCallerDeleted}[i]) {
			t.Errorf("entry %d: %v", i, err)
		}
	}
	if stored := must(getBytes(w.store.db, keyCluster)); !bytes.Equal(stored, must(encMode.Marshal(&w.store.control.cluster))) {
		t.Error("the stored record of the cluster is not the current one")
	}
}

func TestCommandsBeforeBootstrapAreRejected(t *testing.T) {
	s := &testStore{t: t, store: openStore(t, t.TempDir())}
	s.expect(ErrNotBootstrapped, &CreateAPIKey{APIKey: APIKeyRecord{ID: ID{1}, Grants: []Grant{{Role: "Manager"}}, Hash: [32]byte{2}}})
	s.expect(ErrInvalid, &Bootstrap{Cluster: ID{1}})
	s.expect(nil, &Bootstrap{Cluster: ID{1}, Instance: ID{2}, Incarnation: 1, FeatureLevel: 1})
}

func TestAComparisonHashesEachAPIKeyOnce(t *testing.T) {
	level.WithoutRace(t)
	w := newInitializedCluster(t, 0)
	var digests []Digest
	for n := range byte(100) {
		k := APIKeyRecord{ID: ID{5, n}, Grants: []Grant{{Role: "Reader"}}, Hash: [32]byte{5}}
		w.mustPropose(&CreateAPIKey{APIKey: k})
		digests = append(digests, k.Digest())
	}
	state := &tx{from: w.store.db}
	allocations := func(some []Digest) float64 {
		return testing.AllocsPerRun(5, func() { require.NoError(t, state.checkAPIKeys(some)) })
	}
	require.Less(t, allocations(digests), 2*allocations(digests[:1]))
}
