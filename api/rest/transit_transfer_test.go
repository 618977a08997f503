package rest_test

import (
	"bytes"
	"crypto"
	"encoding/base64"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
)

var exportable = object{"exportable": true, "allow_plaintext_backup": true}

func (v vault) setPolicies(body string) {
	v.t.Helper()
	if got := v.sendAs(kms.RoleManager, "PUT", "/api/v2/instance/transit", body); got.status != http.StatusNoContent {
		v.t.Fatalf("%d %s", got.status, got.body)
	}
}

func TestAKeyLeavesOnlyWithFlagPolicyAndRole(t *testing.T) {
	v := newVault(t)
	v.wantError("keys/out", exportable, 400, "tumbler kms transit set --export on")
	v.setPolicies(`{"export":true}`)
	v.must("keys/out", exportable)
	v.must("keys/stays", object{"derived": true, "allow_plaintext_backup": true})
	v.must("keys/rsa", object{"type": "rsa-2048"})
	writer, secret := v.as(fsm.Grant{Role: "Writer"}), v.must("GET export/encryption-key/out", nil).Data["keys"].(object)["1"].(string)
	ways := []string{"GET export/encryption-key/", "GET export/hmac-key/", "GET backup/", "GET byok-export/rsa/"}
	for _, way := range ways {
		v.must(way+"out", nil)
		writer.wantError(way+"out", nil, 403, "permission denied")
		for _, key := range []string{"root", "signer", "stays"} {
			v.wantError("keys/"+key+"/config", exportable, 400, "only a new key")
			v.wantField("keys/"+key, exportable, "exportable", false)
			v.wantError(way+key, nil, 400, "not exportable")
		}
	}
	if got := v.sendAs(kms.RoleManager, "GET", "/api/v2/keys/out", "").body; bytes.Contains(got, []byte("payload")) {
		t.Errorf("/api/v2 shows %s", got)
	}
	backup := object{"backup": v.must("GET backup/out", nil).text("backup")}
	v.setPolicies(`{"export":false}`)
	for _, way := range ways {
		v.wantError(way+"out", nil, 400, "allows no exportable keys")
	}
	v.must("restore/copy", backup)
	v.wantField("GET keys/copy", nil, "exportable", false)
	v.wantField("decrypt/copy", v.encrypted("out"), "plaintext", message)
	backup["force"] = true
	v.wantError("restore/root", backup, 400, "never replaces")
	v.wantError("restore", backup, 400, "never replaces")
	for _, e := range audittest.Calls(t, v.auditDir) {
		if all := fmt.Sprintf("%+v", e); strings.Contains(all, secret) || strings.Contains(all, backup["backup"].(string)[:40]) {
			t.Errorf("the audit log has a key: %s", all)
		}
	}
}

func TestImportedAndRestoredKeysSurviveARotation(t *testing.T) {
	level.CI(t)
	v := newVault(t)
	v.setPolicies(`{"export":true}`)
	wrappingKey, err := transitkey.ParsePublic(v.must("GET wrapping_key", nil).text("public_key"))
	v.check(err)
	wrapped := func(b byte) object {
		ciphertext, err := transitkey.Wrap(wrappingKey, crypto.SHA256, bytes.Repeat([]byte{b}, 32))
		v.check(err)
		return object{"ciphertext": ciphertext, "exportable": true, "allow_plaintext_backup": true}
	}
	v.must("keys/in/import", wrapped(1))
	first := v.encrypted("in")
	v.wantError("keys/in/import", wrapped(2), 400, "exists already")
	v.wantError("keys/in/rotate", nil, 400, "")
	v.wantError("keys/root/import_version", wrapped(2), 400, "only for a key")
	v.must("keys/in/import_version", wrapped(2))
	v.must("restore/copy", object{"backup": v.must("GET backup/in", nil).text("backup")})

	text, err := base64.StdEncoding.DecodeString(v.must("GET backup/in", nil).text("backup"))
	v.check(err)
	encrypted, err := transitkey.EncryptBackup(wrappingKey, text)
	v.check(err)
	v.must("restore/encrypted", object{"encrypted_backup": encrypted})
	for _, size := range []int{0, 511, 512, len(encrypted) - 1} {
		v.wantError("restore/cut", object{"encrypted_backup": encrypted[:size]}, 400, "not made for the current wrapping_key")
	}
	v.wantError("keys/cut/import", object{"ciphertext": encrypted}, 400, "not made for the current wrapping_key")

	v.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Online })
	v.cluster.AdvanceTo(fsm.StateRewrapping)
	v.must("restore/during", object{"backup": v.must("GET backup/in", nil).text("backup")})
	v.cluster.AdvanceTo(fsm.StateComplete)
	v.must("keys/in/import_version", wrapped(3))
	for _, key := range []string{"in", "copy", "encrypted", "during"} {
		v.wantField("decrypt/"+key, first, "plaintext", message)
		v.wantField("GET export/encryption-key/"+key+"/2", nil, "keys", object{"2": b64(bytes.Repeat([]byte{2}, 32))})
	}
}

func TestTrimNeedsASecondUserUnderDualAuthorization(t *testing.T) {
	v := newVault(t)
	first, trim := v.encrypted("root"), object{"min_available_version": 2}
	v.must("keys/root/rotate", nil)
	v.wantError("keys/root/trim", trim, 400, "first set")
	v.must("keys/root/config", object{"min_decryption_version": 2, "min_encryption_version": 2})
	_, err := v.service.SetKeyPolicies(v.context(), v.manager(), "root", kms.KeyPolicyChanges{DualAuthDelete: new(true)})
	v.check(err)
	v.wantError("keys/root/trim", trim, 400, "AUTHORIZATIONS_NOT_MET")
	v.check(v.service.SetKeyForDeletion(v.context(), v.manager(), "root"))
	v.wantError("keys/root/trim", trim, 400, "AUTHORIZATIONS_NOT_MET")
	second := v.as(fsm.Grant{Role: "Manager"})
	second.wantField("keys/root/trim", trim, "min_available_version", 2)
	second.wantError("DELETE keys/root", nil, 400, "AUTHORIZATIONS_NOT_MET") // the authorization is used up
	v.wantError("keys/root/config", object{"min_decryption_version": 1}, 400, "trimmed")
	v.wantError("decrypt/root", first, 400, "too old")
	v.wantField("decrypt/root", v.encrypted("root"), "plaintext", message)
}

func TestAutoRotatePeriodRotatesTheKey(t *testing.T) {
	v := newVault(t)
	v.must("keys/hourly", object{"type": "chacha20-poly1305", "auto_rotate_period": "1h"})
	key, err := v.service.Metadata(v.context(), v.manager(), "hourly")
	v.check(err)
	id, _ := kms.ParseID(key.ID)
	for _, want := range []int{1, 2, 2} {
		v.clock.Add(int64(31 * time.Minute))
		_, err := v.service.RotateIfDue(v.context(), id)
		v.check(err)
		v.wantField("GET keys/hourly", nil, "latest_version", want)
	}

	v.setPolicies(`{"export":true}`)
	v.must("keys/old", object{"exportable": true, "allow_plaintext_backup": true, "auto_rotate_period": "1h"})
	backup := object{"backup": v.must("GET backup/old", nil).text("backup")}
	v.clock.Add(int64(2 * time.Hour))
	v.must("restore/restored", backup)
	key, err = v.service.Metadata(v.context(), v.manager(), "restored")
	v.check(err)
	id, _ = kms.ParseID(key.ID)
	for _, want := range []bool{false, true} { // a restored key gets a whole period
		v.clock.Add(int64(31 * time.Minute))
		if due, err := v.service.KeysDueForRotation(10, nil); err != nil || slices.Contains(due, id) != want {
			t.Errorf("the restored key is due: want %t, %v", want, err)
		}
	}
}

// TestARescueOffersEachVersionOfATrimmedKey compares a rescue with a backup from before the key's
// rotations. Its first version is then one that the backup lacks.
func TestARescueOffersEachVersionOfATrimmedKey(t *testing.T) {
	v := newVault(t)
	backup, err := v.node.Store.View()
	v.check(err)
	defer backup.Close()
	v.must("keys/root/rotate", nil)
	v.must("keys/root/rotate", nil)
	v.must("keys/root/config", object{"min_decryption_version": 2, "min_encryption_version": 2})
	v.must("keys/root/trim", object{"min_available_version": 2})
	v.endTrimsAfter(30*24*time.Hour, 1)
	rescue := v.cluster.View()
	defer rescue.Close()
	lacking := func(state, other *fsm.View) (kinds []string) {
		v.check(other.EachKey(func(f fsm.FoundKey) error {
			lacks, err := state.Lacks(f, nil)
			if lacks {
				kinds = append(kinds, f.Kind)
			}
			return err
		}))
		return kinds
	}
	if got := fmt.Sprint(lacking(backup, rescue), lacking(rescue, backup)); got != "[version version] []" {
		t.Errorf("the backup and the rescue lack %s", got)
	}
}
