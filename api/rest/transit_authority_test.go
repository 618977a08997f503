package rest_test

import (
	"crypto"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

// endTrimsAfter lets time pass, and does what the leader then does. want is the number of due keys.
func (v vault) endTrimsAfter(d time.Duration, want int) {
	v.t.Helper()
	v.clock.Add(int64(d))
	due, err := v.service.KeysWithEndedTrims(10, nil)
	v.check(err)
	require.Len(v.t, due, want)
	for _, id := range due {
		removed, err := v.service.RemoveTrimmedVersions(v.context(), id)
		v.check(err)
		require.True(v.t, removed)
	}
	v.cluster.MustPropose(&fsm.SweepPurged{Limit: 10})
}

func (v vault) rotateMasterKey(retired order.RetiredKeyPolicy) {
	v.cluster.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = retired })
	v.cluster.AdvanceTo(fsm.StateComplete)
}

func TestATrimCanBeUndoneFor30Days(t *testing.T) {
	const day = 24 * time.Hour
	v := newVault(t)
	trimBelow := func(n int) {
		v.must("keys/root/rotate", nil)
		v.must("keys/root/config", object{"min_decryption_version": n, "min_encryption_version": n})
		v.wantField("keys/root/trim", object{"min_available_version": n}, "min_available_version", n)
	}
	restoreFrom := func(n uint32) error {
		_, err := v.service.SetMinVersion(v.context(), v.manager(), "root", n)
		return err
	}
	first := v.encrypted("root")
	trimBelow(2)
	second := v.encrypted("root")
	v.rotateMasterKey(order.Destroy)
	v.endTrimsAfter(29*day, 0)
	v.wantError("decrypt/root", first, 400, "too old")
	v.check(restoreFrom(1))
	v.endTrimsAfter(2*day, 0)
	v.wantField("decrypt/root", first, "plaintext", message)

	trimBelow(2)
	v.endTrimsAfter(20*day, 0)
	trimBelow(3) // each version has its own 30 days
	v.endTrimsAfter(10*day, 1)
	require.ErrorContains(t, restoreFrom(1), "from 2 to 4")
	v.check(restoreFrom(2))
	v.wantField("decrypt/root", second, "plaintext", message)
}

// team returns the Manager of a new key ring.
func (v vault) team(name string) vault {
	v.check(v.service.CreateKeyRing(v.context(), v.manager(), name))
	v.namespace = name
	return v.as(fsm.Grant{Role: "Manager", KeyRing: name})
}

// wrapped returns the body of an import.
func (v vault) wrapped() object {
	public, err := transitkey.ParsePublic(v.must("GET wrapping_key", nil).text("public_key"))
	v.check(err)
	ciphertext, err := transitkey.Wrap(public, crypto.SHA256, make([]byte, 32))
	v.check(err)
	return object{"ciphertext": ciphertext}
}

func TestAnImportBelongsToOneKeyRingAndOneMasterKey(t *testing.T) {
	level.CI(t)
	t.Parallel()
	v := vault{testServer: newTestServerWith(t, testcluster.Options{FeatureLevel: fsm.AuthorityLevel - 1})}.as(fsm.Grant{Role: "Manager"})
	v.setPolicies(`{"export":true}`)
	shop, bank := v.team("shop"), v.team("bank")
	shared := shop.wrapped()
	shop.must("keys/early/import", shared)
	bank.wantError("keys/copy/import", object{"ciphertext": shared["ciphertext"], "exportable": true}, 400, "upgrade")
	shop.wantError("keys/early/trim", object{"min_available_version": 1}, 400, "upgrade")

	v.cluster.MustPropose(&fsm.RaiseFeatureLevel{Level: fsm.AuthorityLevel})
	own := shop.wrapped()
	shop.must("keys/cards/import", own)
	for _, seen := range []object{shared, own} {
		bank.wantError("keys/copy/import", seen, 400, "-namespace=bank")
	}
	v.must("keys/late/import", shared)

	v.rotateMasterKey(order.Keep)
	next := shop.wrapped()
	v.clock.Add(int64(fsm.WrappingKeyGrace - time.Minute))
	shop.must("keys/cards/import_version", own)
	v.clock.Add(int64(2 * time.Minute))
	shop.wantError("keys/cards/import_version", own, 400, "-namespace=shop")
	v.wantError("keys/late/import_version", shared, 400, "-namespace=default")
	shop.must("keys/cards/import_version", next)
	v.rotateMasterKey(order.Destroy)
	shop.wantError("keys/cards/import_version", next, 400, "-namespace=shop")
}

func TestAKeyFromABackupCountsAsImported(t *testing.T) {
	v := newVault(t)
	v.setPolicies(`{"export":true}`)
	v.must("keys/out", exportable)
	v.must("restore/copy", object{"backup": v.must("GET backup/out", nil).text("backup")})
	isImported := func() bool {
		return strings.Contains(string(v.sendAs(kms.RoleReader, http.MethodGet, "/api/v2/keys/copy/metadata", "").body), `"imported":true`)
	}
	require.True(t, isImported())
	v.wantField("GET keys/copy", nil, "imported_key", false) // as in Vault
	v.must("keys/copy/rotate", nil)
	require.False(t, isImported())
}

func TestNoMountMakesOrOpensTheCiphertextsOfWrap(t *testing.T) {
	v := newVault(t)
	v.must("/v1/sys/mounts/sops", transitType)
	for _, mount := range []string{"/v1/transit/", "/v1/sops/"} {
		body := object{"plaintext": message}
		body["ciphertext"] = v.must(mount+"encrypt/first", body).text("ciphertext")
		body["associated_data"] = b64([]byte("tumbler/v1/wrap\x00and the id of a version"))
		for _, path := range []string{"encrypt", "decrypt", "rewrap", "datakey/wrapped"} {
			v.wantError(mount+path+"/first", body, 400, "must not begin with")
		}
	}
}
