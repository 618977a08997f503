package rescue_test

import (
	"encoding/binary"
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/keystore/external"
	"tumbler/kms"
	"tumbler/orchestrator"
)

func (h history) checkFollows(state *rescue.Unpacked) error {
	present, saved := h.View(), must(state.View())
	defer present.Close()
	defer saved.Close()
	return rescue.CheckFollows(present, saved)
}

func TestABackupOfAnotherHistoryIsRecognizedAlsoMuchLater(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	h.create("root-a")
	vault := h.newVault()
	earlier, withKey, withManagedKey := h.unpackState(), h.fork(), h.fork()
	withKey.create("root-b")
	withManagedKey.changeVaults(orchestrator.Request{Action: kms.ActionCreateManagedKey, ID: vault, Name: new("invoices"), Key: orchestrator.KeyFields{Template: "aes"}, NoWait: true})
	lost := []*rescue.Unpacked{withKey.unpackState(), withManagedKey.unpackState()}
	ofManagedKey := fsm.ErrOtherHistory
	for _, goOn := range []func(){
		func() {},
		func() { h.create("root-c"); h.create("root-d") },
		func() { // as after thousands of commands
			ofManagedKey = rescue.ErrDeletedOrLost
			forgotten := binary.BigEndian.AppendUint64(nil, h.index())
			h.node.EditStore(func(db *pebble.DB) error {
				return errors.Join(db.DeleteRange([]byte("q"), []byte("r"), pebble.NoSync), db.Set([]byte("mforgotten"), forgotten, pebble.NoSync))
			})
		},
	} {
		goOn()
		require.NoError(t, h.checkFollows(earlier))
		require.ErrorIs(t, h.checkFollows(lost[0]), fsm.ErrOtherHistory)
		require.ErrorIs(t, h.checkFollows(lost[1]), ofManagedKey)
	}
}

func (h history) changeVaults(r orchestrator.Request) orchestrator.Result {
	return must(must(orchestrator.New(orchestrator.Config{KMS: h.keys, Node: 1, Open: external.Opener(external.Settings{})})).Change(h.t.Context(), h.manager(), r))
}

// newVault returns the id of a vault with the template aes.
func (h history) newVault() string {
	vault := h.changeVaults(orchestrator.Request{Action: kms.ActionCreateVault, Name: new("payments")}).Vault.ID.String()
	h.changeVaults(orchestrator.Request{Action: kms.ActionCreateKeystore, ID: vault, Name: new("here"), Keystore: orchestrator.KeystoreFields{
		Type: "ibm_cloud_kms", Variant: "internal", Groups: &[]string{"all"},
	}})
	h.changeVaults(orchestrator.Request{Action: kms.ActionCreateTemplate, ID: vault, Name: new("aes"), Template: orchestrator.TemplateFields{
		Targets: &[]orchestrator.Target{{Type: "ibm_cloud_kms", Group: "all"}}, State: new(orchestrator.PreActivation),
	}})
	return vault
}

func TestAVersionOfAnotherHistoryUndoesNoDeactivation(t *testing.T) {
	t.Parallel()
	h := newHistory(t)
	id := h.changeVaults(orchestrator.Request{Action: kms.ActionCreateManagedKey, ID: h.newVault(), Name: new("invoices"), Key: orchestrator.KeyFields{Template: "aes"}, NoWait: true}).Key.ID
	do := func(h history, action kms.Action) {
		h.changeVaults(orchestrator.Request{Action: action, ID: id.String(), ETag: "*", NoWait: true})
	}
	do(h, kms.ActionActivateManagedKey)
	lost := h.fork()
	do(lost, kms.ActionRotateManagedKey)
	do(h, kms.ActionDeactivateManagedKey)
	state := h.unpackState()
	require.Empty(t, h.take(state, lost.unpackState()).NotTaken)
	h.load(recordsIn(t, state))
	key := must(must(orchestrator.New(orchestrator.Config{KMS: h.keys, Node: 1, Open: external.Opener(external.Settings{})})).Key(t.Context(), h.manager(), id.String()))
	require.Equal(t, orchestrator.Deactivated, key.State)
	require.Len(t, key.Versions, 2)
}
