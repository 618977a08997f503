package conformance_test

import (
	"encoding/json"
	"maps"
	"net/http"
	"regexp"
	"slices"

	"github.com/IBM/ibm-hpcs-uko-sdk/ukov4"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/localkms"
	"tumbler/tests/fixtures/softhsm"
	"tumbler/tests/harness"
)

// The nodes know SoftHSM2 by the name tokenModule, and it has a token with the label tokenLabel.
const tokenModule, tokenLabel = "soft", "keys"

// moreFields lets the SDK send a request for a keystore with fields that its own types lack.
type moreFields struct {
	ukov4.KeystoreCreationRequestIntf
	ukov4.KeystoreUpdateRequestIntf
	fields []object
}

func (m moreFields) MarshalJSON() ([]byte, error) {
	all := object{}
	for _, some := range m.fields {
		maps.Copy(all, some)
	}
	return json.Marshal(all)
}

// useAllKinds calls the SDK on a vault that has each kind of keystore. It fails the check if it
// leaves out a method for keystores or managed keys.
func (u *uko) useAllKinds(second *harness.Cluster, aws *localkms.Server) {
	stores := u.createAllKinds(second, aws)
	options := u.templateOptions("all")
	options.Key.State = new("pre_activation")
	for _, kind := range []string{"aws_kms", "pkcs11"} {
		options.Keystores = append(options.Keystores, &ukov4.KeystoresPropertiesCreate{Group: new("all"), Type: &kind})
	}
	u.equal(u.getTemplate(got(u.sdk.CreateKeyTemplate(options)).ID).Keystores, options.Keystores)

	k := u.key("all", "key")
	everywhere := func(changed *ukov4.ManagedKey, want string) {
		u.Helper()
		k = u.synced(changed)
		var statuses []string
		for _, s := range got(u.sdk.GetKeyDistributionStatusForKeystores(u.sdk.NewGetKeyDistributionStatusForKeystoresOptions(*k.ID))).StatusInKeystores {
			statuses = append(statuses, *s.Status)
		}
		u.equal(statuses, slices.Repeat([]string{want}, len(stores)))
	}
	everywhere(k, "not_present")
	everywhere(got(u.sdk.ActivateManagedKey(u.sdk.NewActivateManagedKeyOptions(*k.ID, u.edition(k.Href)))), "active")
	everywhere(u.rotate(k), "active")
	everywhere(got(u.sdk.UpdateManagedKey(u.sdk.NewUpdateManagedKeyOptions(*k.ID, u.edition(k.Href)).SetDescription("for orders"))), "active")
	everywhere(got(u.sdk.UpdateManagedKeyFromTemplate(u.sdk.NewUpdateManagedKeyFromTemplateOptions(*k.ID, u.edition(k.Href)))), "active")
	require.Len(u, got(u.sdk.SyncManagedKey(u.sdk.NewSyncManagedKeyOptions(*k.ID, u.edition(k.Href)))).StatusInKeystores, len(stores))
	u.listAllKinds(stores, k)
	everywhere(u.deactivate(k), "not_active")
	everywhere(u.destroy(k), "not_present")
	must(u.sdk.DeleteManagedKey(u.sdk.NewDeleteManagedKeyOptions(*k.ID, u.edition(k.Href))))

	k = u.key("all", "last")
	everywhere(got(u.sdk.ActivateManagedKey(u.sdk.NewActivateManagedKeyOptions(*k.ID, u.edition(k.Href)))), "active")
	for _, store := range stores {
		must(u.sdk.DeleteKeystore(u.sdk.NewDeleteKeystoreOptions(*store.ID, u.edition(store.Href)).SetMode("destroy")))
	}
	u.waitFor("the keystores to close", func() bool { return *u.getVault().KeystoresCount == 0 })

	for _, methods := range []ukoMethods{keystoreMethods, managedKeyMethods, listMethods} {
		for name := range methods {
			if regexp.MustCompile(`^[^N].*(Keystore|ManagedKey)`).MatchString(name) { // a pager calls the method of its list
				assert.True(u, u.methods[name], "the check did not call %s", name)
			}
		}
	}
}

// createAllKinds creates a keystore of each kind, and then moves it to the group "all" and renews
// its credentials.
func (u *uko) createAllKinds(second *harness.Cluster, aws *localkms.Server) (stores []*ukov4.Keystore) {
	url := "https://" + second.Node(1).Address()
	for _, kind := range []struct{ place, credentials object }{
		{object{"name": "internal", "type": kmsType, "ibm_variant": "internal"}, nil},
		{object{"name": "second", "type": kmsType, "ibm_variant": "key_protect", "ibm_api_endpoint": url, "ibm_iam_endpoint": url, "ibm_instance_id": second.Instance,
			"ca_certificate": second.ReadFile("pki/ca.pem")}, object{"ibm_api_key": second.APIKey}},
		{object{"name": "aws", "type": "aws_kms", "aws_region": localkms.Region, "aws_endpoint": aws.URL}, object{"aws_access_key_id": "id", "aws_secret_access_key": "secret"}},
		{object{"name": "token", "type": "pkcs11", "pkcs11_module": tokenModule, "pkcs11_token": tokenLabel}, object{"pkcs11_pin": softhsm.PIN}},
	} {
		creation := moreFields{fields: []object{{"vault": u.vault()}, kind.place, kind.credentials}}
		store := got(u.sdk.CreateKeystore(u.sdk.NewCreateKeystoreOptions(creation))).(*ukov4.Keystore)
		update := moreFields{fields: []object{{"groups": []string{"all"}}, kind.credentials}}
		got(u.sdk.UpdateKeystore(u.sdk.NewUpdateKeystoreOptions(*store.ID, u.edition(store.Href), update)))
		store = u.getKeystore(store.ID)
		u.equal([]any{*store.Name, *store.Type, store.Groups, u.health(store)}, []any{kind.place["name"], kind.place["type"], []string{"all"}, "ok"})
		stores = append(stores, store)
	}
	return stores
}

// listAllKinds reads every list that shows these keystores, or their key, which has two versions.
func (u *uko) listAllKinds(stores []*ukov4.Keystore, k *ukov4.ManagedKey) {
	vault := []string{u.vaultID}
	require.Len(u, got(u.sdk.ListKeystores(u.sdk.NewListKeystoresOptions().SetVaultID(vault))).Keystores, len(stores))
	require.Len(u, got(u.sdk.ListKeystores(u.sdk.NewListKeystoresOptions().SetVaultID(vault).SetType([]string{"pkcs11"}))).Keystores, 1)
	require.Len(u, got(u.sdk.ListKeyTemplates(u.sdk.NewListKeyTemplatesOptions().SetVaultID(vault))).Templates, 1)
	require.Len(u, got(u.sdk.ListManagedKeys(u.sdk.NewListManagedKeysOptions().SetVaultID(vault))).ManagedKeys[0].ReferencedKeystores, len(stores))
	require.Len(u, got(u.sdk.ListManagedKeyVersions(u.sdk.NewListManagedKeyVersionsOptions(*k.ID))).ManagedKeys, 2)
	require.Empty(u, got(u.sdk.ListAssociatedResourcesForManagedKey(u.sdk.NewListAssociatedResourcesForManagedKeyOptions(*k.ID))).AssociatedResources)
	for _, store := range stores {
		require.Len(u, got(u.sdk.ListManagedKeysFromKeystore(u.sdk.NewListManagedKeysFromKeystoreOptions(*store.ID))).ManagedKeys, 1)
		resources := got(u.sdk.ListAssociatedResourcesForTargetKeystore(u.sdk.NewListAssociatedResourcesForTargetKeystoreOptions(*store.ID)))
		require.Empty(u, resources.AssociatedResources)
		answer, _ := u.sdk.DeleteKeystore(u.sdk.NewDeleteKeystoreOptions(*store.ID, u.edition(store.Href)))
		u.refused(answer, http.StatusConflict, "IN_USE_ERR", *k.Label)
	}
}
