package intake

import (
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/kms"
)

func TestRegistrationsComeOnlyWithTheirKey(t *testing.T) {
	h, lost := twoHistories(t)
	const crn = "crn:v1:example:private:postgres:eu:::database:"
	id, ctx := lost.create("orders", ""), t.Context()
	for _, r := range [][2]string{{id, "a"}, {id, "b"}, {"common", "c"}} {
		must(lost.keys.CreateRegistration(ctx, lost.manager(), r[0], kms.NewRegistration{Resource: crn + r[1], PreventKeyDeletion: true}))
	}
	skipped, _ := kms.ParseID(id)
	require.Empty(t, h.plan(lost, Options{Skip: []fsm.ID{skipped}}).NotTaken)
	require.Empty(t, h.take(h.plan(lost, Options{})))
	require.Len(t, must(h.keys.RegistrationPage(ctx, h.manager(), "", kms.RegistrationOptions{})).Registrations, 2)
	for _, name := range []string{"a", "b"} {
		_, err := h.keys.Delete(ctx, h.manager(), id, true)
		require.ErrorIs(t, err, kms.ErrDeletionPrevented)
		require.NoError(t, h.keys.DeleteRegistration(ctx, h.manager(), id, crn+name))
	}
	require.Empty(t, h.plan(lost, Options{MaybeDeleted: true}).Taken)
	must(h.keys.Delete(ctx, h.manager(), id, false))
}
