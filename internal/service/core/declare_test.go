package core

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
)

var (
	actionPutNote = DeclareAction("notes.put", ScopeInstance, RoleWriter)
	errNoNote     = DeclareError("NOTE_NOT_FOUND_ERR", http.StatusNotFound, "put it first")
)

func init() { DeclareChanges(actionPutNote) }

func TestOnlyTheDeclaredRolesAllowAnAction(t *testing.T) {
	allows := func(a Action, role Role, ring string) bool {
		return grantsAllow([]fsm.Grant{{Role: string(role), KeyRing: ring}}, a, a.Scope().satisfiedBy, time.Now())
	}
	for _, role := range Roles() {
		require.Equal(t, role == RoleWriter, allows(actionPutNote, role, ""), role)
		require.False(t, allows(actionPutNote, role, "team"), role)
		require.False(t, allows("notes.undeclared", role, ""), role)
	}
	require.Contains(t, Actions(), actionPutNote)
}

func TestNothingIsDeclaredTwice(t *testing.T) {
	for _, action := range []Action{actionPutNote, ActionPurge, ActionIssueToken, ActionRevokeOwnToken} {
		require.Panics(t, func() { DeclareAction(action, ScopeAny, RoleReader) })
		require.False(t, RoleReader.Allows(action))
	}
	require.Panics(t, func() { _ = DeclareError(errNoNote.Code, http.StatusOK, "") })
	answer, _ := AnswerTo(errNoNote.Code)
	require.Equal(t, Answer{http.StatusNotFound, "put it first"}, answer)
}
