package conformance_test

import (
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/IBM/ibm-hpcs-uko-sdk/ukov4"
	kp "github.com/IBM/keyprotect-go-client"
	"github.com/go-openapi/strfmt"
	"github.com/stretchr/testify/require"
)

func (u *uko) getVault() *ukov4.Vault {
	return got(u.sdk.GetVault(u.sdk.NewGetVaultOptions(*u.vault().ID)))
}

var vaultMethods = ukoMethods{
	"CreateVault": func(u *uko) {
		options := u.sdk.NewCreateVaultOptions(u.prefix + "shop").SetDescription("for orders").SetRecoveryKeyLabel("safe")
		u.vaultID = *got(u.sdk.CreateVault(options)).ID
		v := u.getVault()
		u.equal([]string{*v.Name, *v.Description, *v.RecoveryKeyLabel}, []string{u.prefix + "shop", "for orders", "safe"})
		u.refused(answerOf(u.sdk.CreateVault(options)), http.StatusConflict, "NAME_NOT_UNIQUE_ERR", "shop")
	},
	"GetVault": func(u *uko) {
		u.keystore("other")
		u.activeKey()
		v := u.getVault()
		u.equal([]int64{*v.KeysCount, *v.KeyTemplatesCount, *v.KeystoresCount}, []int64{1, 1, 2})
		require.WithinDuration(u, time.Now(), time.Time(*v.CreatedAt), 10*time.Minute)
	},
	"UpdateVault": func(u *uko) {
		options := u.sdk.NewUpdateVaultOptions(*u.vault().ID, u.edition(u.getVault().Href)).SetName(u.prefix + "new")
		next := eTag(u.sdk.UpdateVault(options))
		u.refused(answerOf(u.sdk.UpdateVault(options.SetDescription("lost"))), http.StatusPreconditionFailed, "IF_MATCH_FAILED_ERR", next)
		u.refused(answerOf(u.sdk.UpdateVault(options.SetIfMatch(""))), http.StatusPreconditionRequired, "IF_MATCH_REQUIRED_ERR", "")
		got(u.sdk.UpdateVault(options.SetIfMatch(next).SetDescription("kept")))
		u.equal([]string{*u.getVault().Name, *u.getVault().Description}, []string{u.prefix + "new", "kept"})
	},
	"DeleteVault": func(u *uko) {
		store := u.keystore("main")
		options := u.sdk.NewDeleteVaultOptions(u.vaultID, u.edition(u.getVault().Href))
		answer, _ := u.sdk.DeleteVault(options)
		u.refused(answer, http.StatusConflict, "IN_USE_ERR", "not empty")
		u.call(http.StatusNoContent, "DELETE", "keystores/"+*store.ID, nil)
		must(u.sdk.DeleteVault(options))
		u.isMissing(answerOf(u.sdk.GetVault(u.sdk.NewGetVaultOptions(u.vaultID))))
	},
}

func (u *uko) getKeystore(id *string) *ukov4.Keystore {
	return got(u.sdk.GetKeystore(u.sdk.NewGetKeystoreOptions(*id))).(*ukov4.Keystore)
}

var keystoreMethods = ukoMethods{
	"CreateKeystore": func(u *uko) {
		options := u.sdk.NewCreateKeystoreOptions(u.keystoreRequest("main"))
		u.equal([]any{answerOf(u.sdk.CreateKeystore(options.SetDryRun(true))).StatusCode, *u.getVault().KeystoresCount}, []any{http.StatusOK, int64(0)})
		u.equal([]any{answerOf(u.sdk.CreateKeystore(options.SetDryRun(false))).StatusCode, *u.getVault().KeystoresCount}, []any{http.StatusCreated, int64(1)})
	},
	"GetKeystore": func(u *uko) {
		k := u.getKeystore(u.keystore("main").ID)
		u.equal([]string{*k.Name, *k.Description, k.Groups[0], *k.Type, *k.IbmVariant, *k.Vault.ID}, []string{"main", "the main", "main", kmsType, "internal", u.vaultID})
	},
	"UpdateKeystore": func(u *uko) {
		k := u.keystore("main")
		got(u.sdk.UpdateKeystore(u.sdk.NewUpdateKeystoreOptions(*k.ID, u.edition(k.Href), &ukov4.KeystoreUpdateRequest{Name: new("new"), Groups: []string{"a", "b"}})))
		k = u.getKeystore(k.ID)
		u.equal([]any{*k.Name, *k.Description, k.Groups}, []any{"new", "the main", []string{"a", "b"}})
	},
	"DeleteKeystore": func(u *uko) {
		key := u.activeKey()
		store := key.ReferencedKeystores[0]
		options := u.sdk.NewDeleteKeystoreOptions(*store.ID, u.edition(store.Href))
		answer, _ := u.sdk.DeleteKeystore(options)
		u.refused(answer, http.StatusConflict, "IN_USE_ERR", *key.Label)
		must(u.sdk.DeleteKeystore(options.SetMode("deactivate")))
		u.waitFor("the keystore to close", func() bool {
			return u.send(u.sdk, "GET", "keystores/"+*store.ID, nil).StatusCode == http.StatusNotFound
		})
		u.equal(u.metadata(*key.Label).State, kp.Suspended)
	},
	"GetKeystoreStatus": func(u *uko) { u.equal(u.health(u.keystore("main")), "ok") },
}

func (u *uko) health(k *ukov4.Keystore) string {
	return *got(u.sdk.GetKeystoreStatus(u.sdk.NewGetKeystoreStatusOptions(*k.ID))).HealthStatus
}

func (u *uko) getTemplate(id *string) *ukov4.Template {
	return got(u.sdk.GetKeyTemplate(u.sdk.NewGetKeyTemplateOptions(*id)))
}

var templateMethods = ukoMethods{
	"CreateKeyTemplate": func(u *uko) {
		u.keystore("main")
		got(u.sdk.CreateKeyTemplate(u.templateOptions("main").SetNamingScheme(u.prefix + "<app>")))
		key := u.call(http.StatusCreated, "POST", "managed_keys", object{"vault": u.vault(), "template_name": "main", "label_tags": []object{{"name": "app", "value": "shop"}}})
		u.equal(key["label"], u.prefix+"shop")
	},
	"GetKeyTemplate": func(u *uko) {
		t, sent := u.getTemplate(u.activeKey().Template.ID), u.templateOptions("main")
		sent.Key.DeactivateOnRotation = new(false)
		u.equal([]any{*t.Name, t.Key, t.Keystores, *t.KeysCount, t.Type, *t.State}, []any{"main", sent.Key, sent.Keystores, int64(1), []string{"user_defined"}, "unarchived"})
	},
	"UpdateKeyTemplate": func(u *uko) {
		t := u.template("main")
		got(u.sdk.UpdateKeyTemplate(u.sdk.NewUpdateKeyTemplateOptions(*t.ID, u.edition(t.Href)).SetName("new").SetKey(&ukov4.KeyPropertiesUpdate{Size: new("128")})))
		t = u.getTemplate(t.ID)
		u.equal([]any{*t.Name, *t.Key.Size, *t.Key.ExpirationDate, *t.Version}, []any{"new", "128", "P1Y", int64(2)})
	},
	"DeleteKeyTemplate": func(u *uko) {
		t := u.template("main")
		must(u.sdk.DeleteKeyTemplate(u.sdk.NewDeleteKeyTemplateOptions(*t.ID, u.edition(t.Href))))
		u.isMissing(answerOf(u.sdk.GetKeyTemplate(u.sdk.NewGetKeyTemplateOptions(*t.ID))))
	},
	"ArchiveKeyTemplate": func(u *uko) {
		t := u.template("main")
		u.equal(*got(u.sdk.ArchiveKeyTemplate(u.sdk.NewArchiveKeyTemplateOptions(*t.ID, u.edition(t.Href)))).State, "archived")
		u.refused(answerOf(u.sdk.CreateManagedKey(u.sdk.NewCreateManagedKeyOptions("main", u.vault()))), http.StatusConflict, "INVALID_STATE_ERR", "archived")
	},
	"UnarchiveKeyTemplate": func(u *uko) {
		t := got(u.sdk.CreateKeyTemplate(u.templateOptions("main").SetState("archived")))
		got(u.sdk.UnarchiveKeyTemplate(u.sdk.NewUnarchiveKeyTemplateOptions(*t.ID, u.edition(t.Href))))
		u.equal([]string{*t.State, *u.getTemplate(t.ID).State}, []string{"archived", "unarchived"})
	},
	"ExposeKeyTemplate": func(u *uko) {
		t := got(u.sdk.CreateKeyTemplate(u.templateOptions("main").SetType([]string{"shadow"})))
		list := &ukov4.ListKeyTemplatesOptions{VaultID: []string{u.vaultID}}
		require.Empty(u, got(u.sdk.ListKeyTemplates(list)).Templates)
		got(u.sdk.ExposeKeyTemplate(u.sdk.NewExposeKeyTemplateOptions(*t.ID, u.edition(t.Href))))
		u.equal(got(u.sdk.ListKeyTemplates(list)).Templates[0].Type, []string{"user_defined"})
	},
}

// stands ends the check unless a key gets this state, and this status in its first keystore.
func (u *uko) stands(key *ukov4.ManagedKey, state, status, detail string) {
	u.Helper()
	key = u.synced(key)
	u.equal([]string{*key.State, *key.StatusInKeystores[0].Status, *key.StatusInKeystores[0].KeystoreSyncFlagDetail}, []string{state, status, detail})
}

func (u *uko) deactivate(key *ukov4.ManagedKey) *ukov4.ManagedKey {
	return u.synced(got(u.sdk.DeactivateManagedKey(u.sdk.NewDeactivateManagedKeyOptions(*key.ID, u.edition(key.Href)))))
}

func (u *uko) destroy(key *ukov4.ManagedKey) *ukov4.ManagedKey {
	u.waitFor("the time between a deactivation and a destruction to pass", func() bool { // it is 1 ms, but the cluster may correct its time by more
		destroyed, answer, err := u.sdk.DestroyManagedKey(u.sdk.NewDestroyManagedKeyOptions(*key.ID, u.edition(key.Href)))
		if err != nil && answer != nil && strings.Contains(fmt.Sprint(answer.Result), tooEarly) {
			return false
		}
		key = got(destroyed, answer, err)
		return true
	})
	return u.synced(key)
}

// rotate returns the key when its next version is in use.
func (u *uko) rotate(key *ukov4.ManagedKey) (next *ukov4.ManagedKey) {
	got(u.sdk.RotateManagedKey(u.sdk.NewRotateManagedKeyOptions(*key.ID, u.edition(key.Href))))
	u.waitFor("the next version", func() bool {
		next = u.synced(key)
		return *next.Version == *key.Version+1
	})
	return next
}

var managedKeyMethods = ukoMethods{
	"CreateManagedKey": func(u *uko) { u.ok(u.wrapData(*u.activeKey().Label)()) },
	"GetManagedKey": func(u *uko) {
		k := u.activeKey()
		u.equal([]string{*k.Label, *k.Algorithm, *k.Size, *k.Template.Name, *k.Vault.Name}, []string{u.prefix + "key", "aes", "256", "main", u.prefix + "vault"})
		u.equal(time.Time(*k.ExpirationDate), time.Time(*k.ActivationDate).AddDate(1, 0, 0))
		u.equal(k.Instances[0].(*ukov4.KeyInstance).Keystore, &ukov4.InstanceInKeystore{Group: new("main"), Type: new(kmsType)})
		require.Regexp(u, "^[0-9A-F]{6}$", *k.VerificationPatterns[0].Value)
	},
	"UpdateManagedKey": func(u *uko) {
		k, day := u.activeKey(), strfmt.Date(*expiry)
		got(u.sdk.UpdateManagedKey(u.sdk.NewUpdateManagedKeyOptions(*k.ID, u.edition(k.Href)).SetLabel("new").SetDescription("for orders").SetExpirationDate(&day)))
		k = u.synced(k)
		u.equal([]string{*k.Label, *k.Description, k.ExpirationDate.String()}, []string{"new", "for orders", "2199-01-02"})
		require.Contains(u, u.call(http.StatusOK, "PATCH", "managed_keys/"+*k.ID, object{"rotation_period": "P90D"}), "next_rotation_at")
	},
	"ActivateManagedKey": func(u *uko) {
		u.keystore("main")
		options := u.templateOptions("main")
		options.Key.State = new("pre_activation")
		k := u.key(*got(u.sdk.CreateKeyTemplate(options)).Name, "key")
		u.stands(k, "pre_activation", "not_present", "pre_active_key_is_not_present_in_keystore")
		u.stands(got(u.sdk.ActivateManagedKey(u.sdk.NewActivateManagedKeyOptions(*k.ID, u.edition(k.Href)))), "active", "active", "active_key_is_active_in_keystore")
		u.ok(u.wrapData(*k.Label)())
	},
	"DeactivateManagedKey": func(u *uko) {
		k := u.activeKey()
		unwrap := u.wrapData(*k.Label)
		u.stands(u.deactivate(k), "deactivated", "not_active", "deactivated_key_is_deactivated_in_keystore")
		u.rejected(unwrap(), wrongState)
	},
	"DestroyManagedKey": func(u *uko) {
		k := u.activeKey()
		u.stands(u.destroy(u.deactivate(k)), "destroyed", "not_present", "destroyed_key_is_not_present_in_keystore")
		u.rejected(errorOf(u.kp.GetKeyMetadata(u.ctx, *k.StatusInKeystores[0].KeyIdInKeystore)), "KEY_NOT_FOUND_ERR")
	},
	"DeleteManagedKey": func(u *uko) {
		k := u.destroy(u.deactivate(u.activeKey()))
		must(u.sdk.DeleteManagedKey(u.sdk.NewDeleteManagedKeyOptions(*k.ID, u.edition(k.Href))))
		u.isMissing(answerOf(u.sdk.GetManagedKey(u.sdk.NewGetManagedKeyOptions(*k.ID))))
	},
	"RotateManagedKey": func(u *uko) {
		k := u.activeKey()
		unwrap, before := u.wrapData(*k.Label), u.version(*k.Label)
		require.NotNil(u, u.rotate(k).RotatedAt)
		require.NotEqual(u, before, u.version(*k.Label))
		u.ok(unwrap())
	},
	"GetKeyDistributionStatusForKeystores": func(u *uko) {
		k := u.activeKey()
		s := got(u.sdk.GetKeyDistributionStatusForKeystores(u.sdk.NewGetKeyDistributionStatusForKeystoresOptions(*k.ID))).StatusInKeystores[0]
		u.equal([]string{*s.Keystore.Name, *s.Status, *s.KeyIdInKeystore}, []string{"main", "active", u.metadata(*k.Label).ID})
	},
	"SyncManagedKey": func(u *uko) {
		k := u.activeKey()
		u.ok(u.kp.DisableKey(u.ctx, *k.Label))
		require.Len(u, got(u.sdk.SyncManagedKey(u.sdk.NewSyncManagedKeyOptions(*k.ID, u.edition(k.Href)))).StatusInKeystores, 1)
		u.waitFor("the key to be enabled", func() bool { return u.metadata(*k.Label).State == int(kp.Active) })
	},
	"UpdateManagedKeyFromTemplate": func(u *uko) {
		k := u.activeKey()
		u.keystore("other")
		u.call(http.StatusOK, "PATCH", "templates/"+*k.Template.ID, object{"keystores": []object{{"group": "other", "naming_scheme": "<label>-2"}}})
		options := u.sdk.NewUpdateManagedKeyFromTemplateOptions(*k.ID, u.edition(k.Href))
		u.equal(*got(u.sdk.UpdateManagedKeyFromTemplate(options.SetDryRun(true))).ReferencedKeystores[0].Name, "other")
		u.equal(u.call(http.StatusOK, "GET", "managed_keys/"+*k.ID, nil)["unaligned"], true)
		u.stands(got(u.sdk.UpdateManagedKeyFromTemplate(options.SetDryRun(false))), "active", "not_active", "target_keystore_removed_by_user")
		u.ok(u.wrapData(*k.Label + "-2")())
	},
}
