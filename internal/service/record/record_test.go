package record_test

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

type note struct {
	Text string `cbor:"1,keyasint"`
}

// The state does not read the content, so the tests borrow two kinds.
var (
	folders = record.Kind[note]{Number: fsm.KindToken}
	notes   = record.Kind[note]{Number: fsm.KindTemplate}
)

// fixture has the notes a and b in one folder, and another note with the name "a" in a second one.
type fixture struct {
	t                     *testing.T
	node                  *testcluster.Node
	call                  *kms.Call
	folder, a, b, foreign fsm.ID
}

func newFixture(t *testing.T) *fixture {
	t.Parallel()
	c := testcluster.New(t, testcluster.Options{})
	f := &fixture{t: t, node: c.Nodes[0]}
	c.SignIn(t.Context(), f.node.NewKMS(kms.Config{}), c.APIKey) // creates the key for tags
	f.begin()
	f.folder = f.add(folders, fsm.ID{}, "first")
	f.b, f.a = f.add(notes, f.folder, "b"), f.add(notes, f.folder, "a")
	f.foreign = f.add(notes, f.add(folders, fsm.ID{}, "second"), "a")
	return f
}

func (f *fixture) begin() {
	var err error
	f.call, err = f.node.NewKMS(kms.Config{}).BeginOwn(f.t.Context(), true)
	require.NoError(f.t, err)
	f.t.Cleanup(f.call.End)
}

func (f *fixture) commit(change fsm.ChangeVaults) error {
	err := record.Commit(f.call, record.ByCaller(f.call), &change)
	require.NoError(f.t, f.call.Refresh())
	return err
}

func (f *fixture) put(r *record.Record[note]) error {
	return f.commit(fsm.ChangeVaults{Put: []fsm.VaultRecord{r.Next()}})
}

func (f *fixture) add(kind record.Kind[note], parent fsm.ID, name string) fsm.ID {
	r := kind.New(kms.NewID(), parent, name, note{name})
	require.NoError(f.t, f.put(r))
	return r.ID
}

func (f *fixture) load(id fsm.ID) *record.Record[note] {
	r, err := notes.Load(f.call, id)
	require.NoError(f.t, err)
	return r
}

func (f *fixture) list(ctx context.Context) (texts []string, err error) {
	err = notes.EachIn(ctx, f.call, f.folder, func(r *record.Record[note]) { texts = append(texts, r.Content.Text) })
	return texts, err
}

func (f *fixture) editStore(edit func(*pebble.DB) error) {
	f.call.End()
	f.node.EditStore(edit)
	f.begin()
}

func errorOf[T any](_ T, err error) error { return err }

func TestAChangeNeedsTheNewestRevision(t *testing.T) {
	f := newFixture(t)
	r, err := notes.ByName(f.call, f.folder, "a")
	require.NoError(t, err)
	r.Content.Text = "new"
	require.NoError(t, f.put(r))
	require.Equal(t, "\xa1\x01\x63new", string(f.load(f.a).Body))
	require.ErrorIs(t, f.put(r), fsm.ErrRecordChanged)
	require.ErrorIs(t, f.commit(fsm.ChangeVaults{Delete: r.AsRead()}), fsm.ErrRecordChanged)
	require.ErrorIs(t, f.put(notes.New(kms.NewID(), f.folder, "a", note{})), fsm.ErrRecordChanged)

	require.NoError(t, f.commit(fsm.ChangeVaults{Delete: f.load(f.a).AsRead()}))
	require.ErrorIs(t, errorOf(notes.Load(f.call, f.a)), record.ErrNotFound)
	require.ErrorIs(t, errorOf(notes.ByName(f.call, f.folder, "a")), record.ErrNotFound)
}

func TestAnotherKindOrParentIsNotFound(t *testing.T) {
	f := newFixture(t)
	require.ErrorIs(t, errorOf(folders.Load(f.call, f.a)), record.ErrNotFound)
	require.ErrorIs(t, errorOf(notes.LoadIn(f.call, f.folder, f.foreign)), record.ErrNotFound)
	require.Error(t, errorOf(folders.Peek(f.load(f.a).VaultRecord)))
	var found []fsm.ID
	add := func(r *record.Record[note]) { found = append(found, r.ID) }
	require.NoError(t, notes.Each(t.Context(), f.call, []fsm.ID{f.b, f.folder, kms.NewID(), f.a}, add))
	require.Equal(t, []fsm.ID{f.b, f.a}, found)
}

func TestAListSpansBatches(t *testing.T) {
	f, want := newFixture(t), []string{"a", "b"}
	for i := range 256 {
		want = append(want, fmt.Sprintf("c%03d", i))
		f.add(notes, f.folder, want[len(want)-1])
	}
	got, err := f.list(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, got)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, errorOf(f.list(ended)), context.Canceled)
}

func TestARecordThatWasChangedOnDiskIsRejected(t *testing.T) {
	f := newFixture(t)
	changed, misplaced := f.load(f.a).Next(), f.load(f.b).VaultRecord
	for _, forged := range []fsm.VaultRecord{changed, misplaced} {
		f.editStore(func(db *pebble.DB) error {
			return testcluster.EditRecord(db, append([]byte{'v'}, f.a[:]...), func(r *fsm.VaultRecord) { *r = forged })
		})
		require.ErrorIs(t, errorOf(notes.Load(f.call, f.a)), kms.ErrRecordNotAuthentic)
		require.ErrorIs(t, errorOf(notes.ByName(f.call, f.folder, "a")), kms.ErrRecordNotAuthentic)
		require.ErrorIs(t, errorOf(f.list(t.Context())), kms.ErrRecordNotAuthentic)
		require.Panics(t, func() { (&record.Record[note]{VaultRecord: forged}).Next() })
	}
	hiding := record.Kind[note]{Number: notes.Number, HideMisplaced: true}
	require.ErrorIs(t, errorOf(hiding.Load(f.call, f.a)), record.ErrNotFound)
}

func TestTheIndexIsNotBelieved(t *testing.T) {
	f := newFixture(t)
	entry := slices.Concat([]byte{'l', byte(notes.Number)}, f.folder[:], []byte("a"))
	f.editStore(func(db *pebble.DB) error { return db.Set(entry, f.b[:], pebble.NoSync) })
	require.ErrorIs(t, errorOf(notes.ByName(f.call, f.folder, "a")), record.ErrWrongIndex)
	f.editStore(func(db *pebble.DB) error { return db.Set(entry, f.foreign[:], pebble.NoSync) })
	require.ErrorIs(t, errorOf(notes.ByName(f.call, f.folder, "a")), record.ErrNotFound)
	got, err := f.list(t.Context())
	require.NoError(t, err)
	require.Equal(t, []string{"b"}, got)
}

// FuzzContent checks that what decodes is stored without loss. The bytes may differ, since the
// decoder ignores unknown fields.
func FuzzContent(f *testing.F) {
	for _, body := range []string{"\xa1\x01\x61a", "\xa2\x01\x61a\x02\x00", "\xa1\x01"} {
		f.Add([]byte(body))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		content, err := notes.Peek(fsm.VaultRecord{Kind: notes.Number, Body: body})
		if err != nil {
			return
		}
		again, err := notes.Peek(notes.New(fsm.ID{1}, fsm.ID{2}, "a", content).Next())
		require.NoError(t, err)
		require.Equal(t, content, again)
	})
}
