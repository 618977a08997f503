package rescue_test

import (
	"encoding/binary"
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
)

func (h history) createToken(label string) {
	must(ep11.New(h.keys).CreateToken(h.t.Context(), h.manager(), ep11.NewToken{
		ID: fsm.ID{0: label[0], 6: 0x40, 8: 0x80}, Label: label, OfficerPIN: []byte("13572468"),
	}))
}

func TestARestoreWarnsOfEachRecordThatItsHistoryMayHaveDeleted(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	h.createToken("deleted")
	common, lost := h.saveState(), h.fork()
	start := lost.index()
	lost.createToken("new")
	lost.create("root-b")
	require.NoError(t, ep11.New(h.keys).DeleteToken(t.Context(), h.manager(), "deleted", true))

	tokens := []string{"PKCS #11 token deleted", "PKCS #11 token new"}
	report := h.take(h.unpackState(), lost.unpackState())
	require.ElementsMatch(t, append(tokens, "key root-b"), listed(report.Taken))
	require.Equal(t, tokens, listed(report.Warnings))

	// A state cannot have deleted what was made after it.
	h.createToken("later")
	fromLog := unpack(t, common)
	fromLog.Commands = lost.entriesAfter(start)
	for _, report := range []rescue.Report{h.take(fromLog), h.take(unpack(t, common), h.unpackState())} {
		require.NotEmpty(t, report.Taken)
		require.Empty(t, report.Warnings)
	}
}

// withAdapter returns a history with the KMIP adapter disks.
func withAdapter(t *testing.T) history {
	h := newHistory(t)
	h.create("root-a")
	must(kmip.New(h.keys).CreateAdapter(t.Context(), h.manager(), kmip.NewAdapter{Name: "disks", RootKey: "root-a"}))
	return h
}

func TestARestoreWarnsIfAChangeBringsBackAKMIPObject(t *testing.T) {
	t.Parallel()
	h := withAdapter(t)
	must(kmip.New(h.keys).CreateKey(t.Context(), h.manager(), "disks", "one"))
	created := h.lastEntry()
	object := commandOf(created).(*fsm.ChangeVaults).Put[0]
	destroyed, changed := object, object
	destroyed.Revision, destroyed.Terms, changed.Revision = 2, nil, 3
	late := withCommand(created, &fsm.ChangeVaults{Put: []fsm.VaultRecord{changed}}, 0)
	late.Index += 10
	for _, removal := range []*fsm.ChangeVaults{{Put: []fsm.VaultRecord{destroyed}}, {Delete: []fsm.RecordRevision{{ID: object.ID, Revision: 2}}}} {
		h.ApplyUnchecked(removal)
		state, taker := h.unpackState(), rescue.Taker{}
		state.SetAside = append(state.SetAside, late)
		require.NoError(t, taker.TakeAll(state, nil))
		require.Len(t, taker.Report.Warnings, 1)
		require.Equal(t, kms.FormatID(object.ID), taker.Report.Warnings[0].ID)
	}
}

func TestARestoreNamesTheObjectsOfAHistoryThatWasLostLongAgo(t *testing.T) {
	t.Parallel()
	h := withAdapter(t)
	lost := h.fork()
	must(kmip.New(lost.keys).CreateKey(t.Context(), lost.manager(), "disks", "one"))
	h.create("root-b")
	h.create("root-c")
	forgotten, object := binary.BigEndian.AppendUint64(nil, h.index()), []string{"KMIP object"}
	h.node.EditStore(func(db *pebble.DB) error { // as after thousands of commands
		return errors.Join(db.DeleteRange([]byte("q"), []byte("r"), pebble.NoSync), db.Set([]byte("mforgotten"), forgotten, pebble.NoSync))
	})
	require.Equal(t, object, listed(h.take(h.unpackState(), lost.unpackState()).NotTaken))

	// Other term marks prove another history.
	h.node.EditStore(func(db *pebble.DB) error { return db.DeleteRange([]byte("mterm"), []byte("mtern"), pebble.NoSync) })
	require.Equal(t, object, listed(h.take(h.unpackState(), lost.unpackState()).Taken))
}
