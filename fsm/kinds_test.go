package fsm

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/salvage"
)

// The tests add these kinds with the shortest rows that a new service could have.
const (
	kindNote RecordKind = 250 + iota
	kindSafe
	kindInSafe
)

// eachKind runs a test for every row of the table. It gets a cluster that has all which the new
// record needs, and the command that creates the record.
func eachKind(t *testing.T, test func(*testing.T, *testCluster, *ChangeVaults, VaultRecord)) {
	recordKinds[kindNote] = kindRow{name: "test note", level: FeatureLevel}
	recordKinds[kindSafe] = kindRow{name: "test safe", level: FeatureLevel, key: ownKEK}
	recordKinds[kindInSafe] = kindRow{name: "test secret", level: FeatureLevel, parent: kindSafe}
	defer clear(recordKinds[kindNote:])
	for _, kind := range kindsThat(RecordKind.isKnown) {
		t.Run(kind.row().name, func(t *testing.T) {
			require.Less(t, kind.row().parent, kind, "a rescue must take the parent first")
			require.False(t, kind.row().parent != 0 && (kind.ownsKEK() || kind.needsRecordKey()), "own keys are only for kinds without a parent")
			w := newInitializedCluster(t, 1)
			w.store.config.KeepsChanges = true
			w.store.config.ManagedKeyVersions = func(body []byte) int { return len(body) }
			w.mustPropose(w.newKey(recordKeyID, ClassSystem))
			create := w.newRecord(kind)
			test(t, w, create, create.Put[0])
		})
	}
}

func (w *testCluster) newKey(id ID, class Class) *CreateKey {
	pattern := w.store.control.cluster.Pattern
	h := cryptounit.Header{Use: cryptounit.UseRoot, Class: class, Instance: w.instance, Key: id, Version: 1}
	blobs := []PatternBlob{{pattern, must(w.units[0].GenerateKey(h, 32, pattern))[0]}}
	return &CreateKey{Key: id, Class: class, State: KeyActive, Material: Material{ID: ID{byte(w.index)}, Blobs: blobs}, At: w.clock}
}

// newRecord stores the parents of a record, and returns the command that creates it.
func (w *testCluster) newRecord(kind RecordKind) *ChangeVaults {
	id, row := ID{100, byte(kind)}, kind.row()
	c := &ChangeVaults{Put: []VaultRecord{{ID: id, Kind: kind, Name: id.String(), Revision: 1, Body: []byte{1}}}, At: w.clock}
	r := &c.Put[0]
	if kind == KindRegistration {
		*r = w.missedRegistration()
	}
	if row.parent != 0 {
		parent := w.newRecord(row.parent)
		w.mustPropose(parent)
		r.Vault = parent.Put[0].ID
	}
	if row.key != noKey {
		c.Keys = []*CreateKey{w.newKey(id, row.key.class())}
	}
	if !r.hasValidFields() {
		r.RootKey = ID{1}
	}
	if r.IsDestroyed() {
		v := w.view()
		defer v.Close()
		r.KeyVersion, r.RootVersion, r.Terms = 1, must(v.Key(r.RootKey)).Versions[0].ID, []Term{{1}}
	}
	return c
}

// nextRevision returns a command that gives a record a longer body.
func nextRevision(r VaultRecord) *ChangeVaults {
	r.Revision, r.Body = r.Revision+1, append(slices.Clone(r.Body), 1)
	return &ChangeVaults{Put: []VaultRecord{r}, At: 1}
}

// viewOf returns a view that is open until the test ends.
func viewOf(t *testing.T, s *Store) *View {
	v := must(s.View())
	t.Cleanup(func() { v.Close() })
	return v
}

// requireRecord checks that a store has a record, and the blob of its key.
func requireRecord(t *testing.T, s *Store, want VaultRecord) {
	t.Helper()
	f, err := viewOf(t, s).foundRecord(want.ID)
	require.NoError(t, err)
	require.Equal(t, want, *f.record)
	require.Equal(t, want.Kind.row().key != noKey, len(f.blobs) > 0)
}

func TestEveryKindNeedsItsLevel(t *testing.T) {
	eachKind(t, func(t *testing.T, _ *testCluster, create *ChangeVaults, r VaultRecord) {
		level := r.Kind.row().level
		require.True(t, level >= 1 && level <= FeatureLevel, "set the level of the row")
		require.NoError(t, checkFeatureLevel(create, level))
		if level > 1 {
			require.ErrorIs(t, checkFeatureLevel(create, level-1), ErrFeatureLevel)
			require.ErrorIs(t, checkFeatureLevel(&TakeKey{Find: Find{Record: &r}}, level-1), ErrFeatureLevel)
		}
	})
}

// Nodes of one level must agree on the kinds that they store.
func TestEveryKindHasTheLevelThatRecordsIt(t *testing.T) {
	for _, kind := range kindsThat(RecordKind.isKnown) {
		record := must(os.ReadFile(fmt.Sprintf("../tests/formats/testdata/level-%d.txt", kind.row().level)))
		isRecorded := regexp.MustCompile(fmt.Sprintf(`(?m)^vault record / 2 / value %d\b`, kind)).Match(record)
		require.True(t, isRecorded, "give kind %d the newest level, and run `go test ./tests/formats -update`", kind)
	}
}

func TestEveryKindIsInIncrements(t *testing.T) {
	eachKind(t, func(t *testing.T, w *testCluster, create *ChangeVaults, r VaultRecord) {
		start := w.index
		w.mustPropose(create)
		restored, change := copyOfStore(t, w.store), nextRevision(r)
		w.mustPropose(change)
		v := viewOf(t, w.store)
		require.Equal(t, !r.Kind.row().isBookkeeping, v.NewChanges(start).Count == 2)
		require.Equal(t, r.Kind.hasMaterial() || len(create.Keys) > 0, v.NewKeys(start).Count > 0)
		applyChanges(t, restored, must(v.Changes(restored.AppliedIndex(), 1<<20, anyBlob)))
		requireRecord(t, restored, change.Put[0])
	})
}

func TestEveryKindSurvivesARotationAfterABreakIn(t *testing.T) {
	eachKind(t, func(t *testing.T, w *testCluster, create *ChangeVaults, r VaultRecord) {
		if r.Kind == KindSubkey {
			return // such a rotation must destroy it, which the tests of package ep11 check
		}
		w.mustPropose(create)
		w.registerAll()
		w.mustPropose(w.order(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn }))
		w.advanceTo(StateRewrapping)
		w.rewrap(1, 2)
		w.advanceTo(StateComplete)
		replace := func(id ID) {
			w.mustPropose(&ReplaceOwnKey{Key: id, Version: 2, Material: w.newKey(id, ClassSystem).Material, At: w.clock})
		}
		replace(recordKeyID)
		retag, records, err := viewOf(t, w.store).NextRetag()
		require.NoError(t, err)
		r.Tag = AuthTag{2}
		for _, each := range records {
			retag.Tags = append(retag.Tags, NewTag{each.Digest, r.Tag})
		}
		w.mustPropose(retag)
		w.mustPropose(&FinishReplacement{Order: w.store.control.retirement.Cutover.Order})
		require.Equal(t, r.Kind.ownsKEK() || r.Kind.row().parent.ownsKEK(), w.store.control.retirement.VaultsLeft > 0)
		requireRecord(t, w.store, r)

		sealer := recordKeyID
		switch {
		case r.Kind.isSealedByParent():
			sealer = r.Vault
			replace(sealer)
		case !r.Kind.needsRecordKey():
			require.NotEqual(t, kindInSafe, r.Kind, "the KEK of a parent seals by default")
			return
		}
		remove, move := &RemoveOwnVersions{Key: sealer, Below: 2}, nextRevision(r)
		w.expectRejected(t, rejected{"a needed version", remove, ErrVersionInUse})
		v := viewOf(t, w.store)
		old := must(v.RecordsUnderOldVersions(new(must(v.Key(sealer)))))
		require.Contains(t, old, r.ID)
		move.RecordKey, move.Put[0].KeyVersion = 2, 3
		w.expectRejected(t, rejected{"a missing version", move, ErrOwnKeyChanged})
		for _, id := range old {
			move = nextRevision(must(v.VaultRecord(id)))
			move.RecordKey, move.Put[0].KeyVersion = 2, 2
			w.mustPropose(move)
		}
		w.mustPropose(remove)
	})
}

func TestEveryKindIsRescued(t *testing.T) {
	taker := KeyTaker{VersionsOf: versionsInBody, Retag: func(_ []byte, tag AuthTag, _ []byte) (AuthTag, error) { return tag, nil }}
	eachKind(t, func(t *testing.T, w *testCluster, create *ChangeVaults, r VaultRecord) {
		require.True(t, r.Kind < kindNote || r.Kind.hasMaterial(), "a body has key material by default")
		if !r.Kind.isRescued() {
			require.Empty(t, KeysIn(create))
			return
		}
		take := func(s *Store, f FoundKey) error {
			if v := viewOf(t, s); !v.HasEarlier(f) && !must(v.Lacks(f, versionsInBody)) {
				return nil
			}
			return s.TakeKey(f, taker)
		}
		fromLog, fromState, steps := copyOfStore(t, w.store), copyOfStore(t, w.store), []*ChangeVaults{create}
		if r.Kind.hasMaterial() {
			steps = append(steps, nextRevision(r))
			if r.Kind.needsKey() {
				require.ErrorIs(t, take(fromLog, KeysIn(steps[1])[0]), ErrKeyNotFound)
			}
		}
		w.mustPropose(&TakeKey{Find: KeysIn(create)[0].Find(), TokenRevision: 1}) // as an intake does
		require.Len(t, must(lackingRecords(r.Kind, fromLog.db, viewOf(t, w.store), versionsInBody)), 1, "it is set aside")
		for _, c := range steps {
			if c != create {
				w.mustPropose(c)
			}
			require.NoError(t, take(fromLog, KeysIn(c)[0]))
			require.NoError(t, viewOf(t, w.store).EachKey(func(f FoundKey) error { return take(fromState, f) }))
			requireRecord(t, fromLog, c.Put[0])
			requireRecord(t, fromState, c.Put[0])
		}
	})
}

func TestEveryKindIsSalvaged(t *testing.T) {
	eachKind(t, func(t *testing.T, w *testCluster, create *ChangeVaults, r VaultRecord) {
		w.mustPropose(create)
		for _, with := range []Mending{{Others: []*View{viewOf(t, w.store)}}, {Committed: []Command{create}}} {
			with.Header = func([]byte) salvage.Blob { return salvage.Blob{} }
			with.Retag = func(_ [][]byte, _ []byte, tag AuthTag, _ []byte) (AuthTag, error) { return tag, nil }
			damaged := copyOfStore(t, w.store)
			require.NoError(t, damaged.db.Delete(dbKey(prefixVaultRecord, r.ID[:]), pebble.NoSync))
			findings := must(damaged.MendSalvaged(with))
			isNamed := slices.ContainsFunc(findings, func(f salvage.Finding) bool { return f.Kind == r.Kind.row().name })
			require.Equal(t, !r.Kind.row().isBookkeeping, isNamed)
			if r.Kind.row().rescue != noRescue {
				requireRecord(t, damaged, r)
			}
		}
	})
}
