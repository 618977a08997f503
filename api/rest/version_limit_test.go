package rest_test

import (
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/kms"
)

func TestTheAdviceForAFullKeyMakesRoom(t *testing.T) {
	v := newVault(t)
	inTeam := v.manager()
	v.check(v.service.CreateKeyRing(v.context(), inTeam, "team"))
	inTeam.KeyRing = "team"
	key, err := v.service.Create(v.context(), inTeam, kms.NewKey{Name: "full"})
	v.check(err)
	id, _ := kms.ParseID(key.ID)
	rotateByPolicy := func() (bool, error) {
		v.clock.Add(int64(time.Hour))
		return v.service.RotateIfDue(v.context(), id)
	}
	v.must("keys/"+key.ID+"/config", object{"auto_rotate_period": "1h"})
	v.cluster.PadVersions(key.ID, kms.MaxVersions-1)
	v.must("keys/"+key.ID+"/rotate", nil)
	view := v.cluster.View()
	last, err := view.Notifications(view.LastNotification() - 1)
	view.Close()
	v.check(err)
	require.Equal(t, []any{fsm.KeyFull, id}, []any{last[0].Kind, last[0].Key})

	key, err = v.service.Metadata(v.context(), v.manager(), key.ID)
	v.check(err)
	v.wantError("keys/"+key.ID+"/rotate", nil, 400, key.VersionLimit)
	_, err = rotateByPolicy()
	require.ErrorContains(t, err, key.VersionLimit)
	for _, command := range regexp.MustCompile("`vault write transit/(\\S+) (.*?)`").FindAllStringSubmatch(key.VersionLimit, -1) {
		body := object{}
		for field := range strings.FieldsSeq(command[2]) {
			body[strings.TrimSuffix(field, "=N")] = 1000
		}
		v.must(command[1], body)
	}
	isRotated, err := rotateByPolicy()
	v.check(err)
	require.True(t, isRotated)
}
