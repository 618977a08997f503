package fsm

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"

	"tumbler/cryptounit/order"
)

// TestRepeatedProposalReturnsFirstResult: a command that is proposed twice is applied once, and
// gets its first result again, also after a restart. If the request is so old that its result may
// be forgotten, the command is not applied.
func TestRepeatedProposalReturnsFirstResult(t *testing.T) {
	s := newTestStore(t)
	accepted, rejected := NewRequestID(s.index), NewRequestID(s.index)
	token := func(id byte) *CreateToken {
		return &CreateToken{Token: TokenRecord{ID: ID{id}, Hash: [32]byte{1}, Expires: 1}}
	}
	first, err := s.proposeWithID(accepted, token(1))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.proposeWithID(rejected, token(1)); !errors.Is(err, ErrTokenExists) {
		t.Fatal(err)
	}
	s.expect(nil, &RevokeToken{ID: ID{1}})
	for range 2 {
		if again, err := s.proposeWithID(accepted, token(1)); err != nil || !reflect.DeepEqual(again, first) {
			t.Fatalf("the first result is %+v, the second %+v, %v", first, again, err)
		}
		if _, err := s.proposeWithID(rejected, token(1)); !errors.Is(err, ErrTokenExists) {
			t.Fatalf("the command was rejected the first time, and now the error is %v", err)
		}
		if _, err := s.store.Snapshot(); err != nil { // a snapshot flushes the store
			t.Fatal(err)
		}
		if err := s.store.Close(); err != nil {
			t.Fatal(err)
		}
		s.store = openStore(t, s.store.config.Dir)
	}
	old := NewRequestID(1)
	batch := make([]*raft.Log, 0, maxResults)
	for range maxResults {
		s.index++
		batch = append(batch, &raft.Log{Index: s.index, Type: raft.LogCommand, Data: must(Encode(&RevokeToken{ID: ID{99}}, NewRequestID(s.index-1)))})
	}
	applyEntries(t, s.store, batch)
	if _, err := s.proposeWithID(old, token(2)); !errors.Is(err, ErrOutcomeUnknown) {
		t.Fatal(err)
	}
	if _, err := s.proposeWithID(accepted, token(1)); !errors.Is(err, ErrOutcomeUnknown) {
		t.Fatal(err)
	}
}

func TestWaitAndWatch(t *testing.T) {
	s := newTestStore(t)
	version, changed := s.store.Watch()
	done := make(chan error, 1)
	wait := func(index uint64) { done <- s.store.WaitApplied(context.Background(), index) }
	go wait(s.index + 2)
	s.expect(nil, &CreateToken{Token: TokenRecord{ID: ID{1}, Hash: [32]byte{1}, Expires: 1}})
	select {
	case <-changed:
		t.Fatal("Watch reports a join token")
	default:
	}
	s.expect(nil, &RaiseFeatureLevel{Level: FeatureLevel})
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	<-changed
	if now, _ := s.store.Watch(); now <= version {
		t.Fatalf("Watch returned version %d, and later %d", version, now)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Millisecond)
	defer cancel()
	if err := s.store.WaitApplied(ctx, s.index+100); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatal(err)
	}
	go wait(s.index + 100)
	if err := s.store.Close(); err != nil {
		t.Fatal(err)
	}
	if err := <-done; !errors.Is(err, ErrStopped) {
		t.Fatal(err)
	}
}

// TestCloseWaitsOnlyForViews: an open view stays usable while Close waits for it, and Close does
// not hold the mutex meanwhile.
func TestCloseWaitsOnlyForViews(t *testing.T) {
	s := newTestStore(t)
	v := must(s.store.View())
	var done sync.WaitGroup
	done.Go(func() {
		if err := s.store.Close(); err != nil {
			t.Error(err)
		}
	})
	for { // until Close has begun
		again, err := s.store.View()
		if errors.Is(err, ErrStopped) && again == nil {
			break
		}
		if err != nil || again == nil {
			t.Fatalf("View returned %v, %v while the store closes", again, err)
		}
		again.Close()
	}
	if s.store.AppliedIndex() != s.index || v.Cluster().ID != (ID{1}) {
		t.Error("the open view has another state")
	}
	if _, err := v.APIKeys(); err != nil {
		t.Error(err)
	}
	v.Close()
	done.Wait()
	if err := s.store.Close(); err != nil {
		t.Errorf("the second Close failed: %v", err)
	}
	if v, err := s.store.View(); v != nil || !errors.Is(err, ErrStopped) {
		t.Errorf("View returned %v, %v after Close", v, err)
	}
}

// TestViewIsConsistent: a view that is opened while entries are applied has the records that belong
// to its index.
func TestViewIsConsistent(t *testing.T) {
	const keys = 400
	s := newTestStore(t)
	var log []*raft.Log
	for i := range keys {
		c := &CreateAPIKey{APIKey: APIKeyRecord{ID: ID{byte(i), byte(i >> 8), 1}, Grants: []Grant{{Role: "Reader"}}, Hash: [32]byte{1}}}
		log = append(log, &raft.Log{Index: s.index + 1 + uint64(i), Term: 1, Type: raft.LogCommand, Data: must(Encode(c, NewRequestID(s.index)))})
	}
	base := s.index
	check := func() (uint64, error) {
		v, err := s.store.View()
		if err != nil {
			return 0, err
		}
		defer v.Close()
		all, err := v.APIKeys()
		if err != nil {
			return 0, err
		}
		stored, err := readLastCommand(v.snap.get())
		if err != nil {
			return 0, err
		}
		if v.appliedIndex != stored.index || v.appliedIndex-base != uint64(len(all)) {
			return 0, fmt.Errorf("a view has index %d, its store index %d, and %d API keys", v.appliedIndex, stored.index, len(all))
		}
		return v.appliedIndex, nil
	}
	var reading sync.WaitGroup
	failed := make(chan error, 2)
	for range 2 {
		reading.Go(func() {
			for {
				index, err := check()
				if err != nil || index == base+keys {
					failed <- err
					return
				}
			}
		})
	}
	for from, size := 0, 1; from < keys; from, size = from+size, size%7+1 {
		applyEntries(t, s.store, log[from:min(from+size, keys)])
	}
	for range 2 {
		if err := <-failed; err != nil {
			t.Error(err)
		}
	}
	reading.Wait()
}

// TestIteratorsAreReopenedForEachBatch: a long scan uses a new iterator after each scanBatchSize
// keys. Otherwise Pebble would keep all files that existed when the scan began.
func TestIteratorsAreReopenedForEachBatch(t *testing.T) {
	const keys = 2*scanBatchSize + 1
	db := newTestStore(t).store.db
	write := func(numbers ...uint64) {
		t.Helper()
		for _, n := range numbers {
			for epoch := uint64(1); epoch <= 2; epoch++ {
				if err := db.Set(blobKey(epoch, n), []byte("blob"), pebble.NoSync); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
	for n := uint64(1); n <= keys; n++ {
		write(n)
	}
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	kept := func() int64 { return db.Metrics().Table.ZombieCount }
	for what, read := range map[string]func(v *View, each func() error) error{
		"Blobs": func(v *View, each func() error) error {
			return v.Blobs(1, 1, keys+1, func(uint64, []byte) (bool, error) { return true, each() })
		},
		"Pairs": func(v *View, each func() error) error {
			return v.Pairs(1, 2, 1, keys+1, func(uint64, []byte, []byte) error { return each() })
		},
	} {
		v := &View{snap: (&lazySnapshot{db: db}).acquire()}
		count := 0
		err := read(v, func() error {
			switch count++; count {
			case 1:
				write(1, keys) // so that a compaction replaces all files
				if err := db.Compact(t.Context(), epochPrefix(1), epochPrefix(3), false); err != nil {
					return err
				}
				if kept() == 0 {
					t.Errorf("%s: no file is kept for the scan", what)
				}
			case scanBatchSize + 1:
				if n := kept(); n != 0 {
					t.Errorf("%s: %d files are kept after the first batch", what, n)
				}
			}
			return nil
		})
		if err != nil || count != keys {
			t.Errorf("%s read %d of %d keys, %v", what, count, keys, err)
		}
		if err := v.snap.get().Close(); err != nil {
			t.Error(err)
		}
	}
}

func TestEpochBytes(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.mustPropose(w.order(order.Init, nil))
	w.advanceTo(StateComplete)
	if n, err := w.store.EpochBytes(); err != nil || n != 0 {
		t.Errorf("without keys: %d bytes, %v", n, err)
	}
	const keys = 200
	for i := range keys {
		w.createKey(byte(i + 1))
	}
	if err := w.store.db.Flush(); err != nil {
		t.Fatal(err)
	}
	n, err := w.store.EpochBytes()
	if err != nil || n < keys*140 || n > keys*400 {
		t.Errorf("%d keys: %d bytes, %v", keys, n, err)
	}
}
