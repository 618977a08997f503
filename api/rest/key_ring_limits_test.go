package rest_test

import (
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/kms"
)

func TestEachProtocolHasItsAnswerToTheLimitsOfAKeyRing(t *testing.T) {
	const limits = "/api/v2/key_rings/default/limits"
	v, ctx := newVault(t), t.Context()
	for _, body := range []string{`{}`, `{"maxKeys":-1}`, `{"maxKeys":4294967297}`, `{"callsPerSecond":1000001}`, `{"callsPerSecond":0.5}`} {
		require.Equal(t, 400, v.sendAs(kms.RoleManager, "PATCH", limits, body).status, body)
	}
	for body, want := range map[string]string{`{"maxKeys":99999999999999999999}`: "1 to 1000000000,", `{"callsPerSecond":1e30}`: "1 to 1000000,"} {
		require.Contains(t, string(v.sendAs(kms.RoleManager, "PATCH", limits, body).body), want)
	}
	v.setPolicies(`{"export":true}`)
	v.must("keys/out", exportable)
	k := v.tumblerClient(v.listener, v.secret(kms.RoleManager))
	v.check(k.SetKeyRingLimits(ctx, "default", client.KeyRingLimitChanges{MaxKeys: new(1)}))
	v.wantError("encrypt/new", plain, 400, client.ReasonKeyRingFull)
	v.wantError("restore/copy", object{"backup": v.must("GET backup/out", nil).text("backup")}, 400, client.ReasonKeyRingFull)

	v.check(k.SetKeyRingLimits(ctx, "default", client.KeyRingLimitChanges{CallsPerSecond: new(1)}))
	v.wantError("encrypt/root", object{"batch_input": slices.Repeat([]object{plain}, 61)}, 413, "allows 60 items")
	v.must("encrypt/root", object{"batch_input": slices.Repeat([]object{plain}, 60)})
	v.wantError("encrypt/root", plain, 429, "rate limit quota exceeded")
	refused := v.sendAs(kms.RoleReader, "POST", "/api/v2/keys/root/actions/wrap", "{}")
	require.Equal(t, []any{429, client.ReasonKeyRingRate}, []any{refused.status, refused.reason()})
	seconds, _ := strconv.Atoi(refused.header.Get("Retry-After"))
	require.InDelta(t, 40, seconds, 20)

	rings, err := k.KeyRings(ctx)
	v.check(err)
	one, err := k.KeyRingLimits(ctx, "default")
	v.check(err)
	require.Equal(t, client.KeyRingLimits{CallsPerSecond: 1, MaxKeys: 1, Keys: 3}, one)
	require.Equal(t, []client.KeyRing{{ID: "default", Limits: one}}, rings)
}
