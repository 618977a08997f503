package conformance_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/IBM/ibm-hpcs-uko-sdk/ukov4"
	kp "github.com/IBM/keyprotect-go-client"
	awskms "github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/localkms"
	"tumbler/tests/harness"
)

// otherUKOChecks returns the checks of /api/v4 that are not about one method of the SDK. It starts
// the keystores that they need.
func otherUKOChecks(t *testing.T) map[string]func(*uko) {
	second, aws, steadyAWS := harness.NewCluster(t, 1, 1), localkms.New(t), localkms.New(t) // useAWS stops its server
	return map[string]func(*uko){
		"second-cluster": func(u *uko) { u.useSecondCluster(second) }, "aws": func(u *uko) { u.useAWS(aws) },
		"all-kinds-of-keystores": func(u *uko) { u.useAllKinds(second, steadyAWS) },
		"settings":               (*uko).useSettings, "refusals": (*uko).isRefusedByName, "roles-and-dual-control": (*uko).useDualControl, "cluster": (*uko).readCluster,
	}
}

// keyIn creates a keystore, gives it its credentials again, and returns it with a key in it. No
// answer may contain the secret.
func (u *uko) keyIn(request object, renewal *ukov4.KeystoreUpdateRequest, secret string) (*ukov4.Keystore, *ukov4.ManagedKey) {
	request["vault"], request["name"], request["groups"] = u.vault(), "far", []string{"far"}
	created := u.call(http.StatusCreated, "POST", "keystores", request)
	store := u.getKeystore(new(created["id"].(string)))
	got(u.sdk.UpdateKeystore(u.sdk.NewUpdateKeystoreOptions(*store.ID, u.edition(store.Href), renewal)))
	require.NotContains(u, fmt.Sprint(created, u.call(http.StatusOK, "GET", "keystores?vault.id="+u.vaultID, nil)), secret)
	u.equal(u.health(store), "ok")
	u.refused(u.send(u.sdk, "PATCH", "keystores/"+*store.ID, object{"pkcs11_pin": "1234"}), http.StatusBadRequest, "INVALID_FIELD_ERR", "pkcs11")
	options := u.templateOptions("far")
	options.Keystores[0].(*ukov4.KeystoresPropertiesCreate).Type = store.Type
	return store, u.key(*got(u.sdk.CreateKeyTemplate(options)).Name, "key")
}

func (u *uko) useSecondCluster(second *harness.Cluster) {
	url := "https://" + second.Node(1).Address()
	store, key := u.keyIn(object{
		"type": kmsType, "ibm_variant": "key_protect", "ibm_api_endpoint": url, "ibm_iam_endpoint": url, "ibm_instance_id": second.Instance, "ibm_api_key": second.APIKey,
		"ca_certificate": second.ReadFile("pki/ca.pem"),
	}, &ukov4.KeystoreUpdateRequest{IbmApiKey: &second.APIKey}, second.APIKey)
	u.equal([]string{*store.IbmApiEndpoint, *store.IbmInstanceID}, []string{url, second.Instance})
	u.refused(u.send(u.sdk, "PATCH", "keystores/"+*store.ID, object{"ibm_api_key": "wrong"}), http.StatusUnprocessableEntity, "KEYSTORE_CONNECTION_ERR", "")
	there := must(second.KMS(1).Get(u.ctx, *key.Label))
	u.equal([]any{there.ID, there.State}, []any{*key.StatusInKeystores[0].KeyIdInKeystore, int(kp.Active)})
}

func (u *uko) useAWS(aws *localkms.Server) {
	const secret = "the-secret-access-key"
	store, key := u.keyIn(object{"type": "aws_kms", "aws_region": localkms.Region, "aws_endpoint": aws.URL, "aws_access_key_id": "first", "aws_secret_access_key": secret},
		&ukov4.KeystoreUpdateRequest{AwsAccessKeyID: new("second"), AwsSecretAccessKey: new(secret)}, secret)
	must(aws.Client().Encrypt(u.ctx, &awskms.EncryptInput{KeyId: new("alias/" + *key.Label), Plaintext: []byte("order")}))

	count := func(filter string) any {
		return u.call(http.StatusOK, "GET", "managed_keys?vault.id="+u.vaultID+"&"+filter, nil)["total_count"]
	}
	aws.Stop()
	u.equal(u.health(store), "not_responding")
	u.call(http.StatusAccepted, "POST", "vaults/"+u.vaultID+"/sync", nil)
	u.waitFor("the sync to fail", func() bool { return count("keystore_sync_flag=out_of_sync") == 1.0 })
	s := got(u.sdk.GetManagedKey(u.sdk.NewGetManagedKeyOptions(*key.ID))).StatusInKeystores[0]
	u.equal([]any{*s.Status, *s.KeystoreSyncFlag, *s.KeystoreSyncFlagDetail, count("pending=true")}, []any{"error", "error", "connection_error", 1.0})
	aws.Start()
	u.synced(key)
	u.equal([]any{count("keystore_sync_flag=ok"), count("pending=true")}, []any{1.0, 0.0})
}

func (u *uko) useSettings() {
	u.sdk = u.sdk.Clone()
	u.ok(u.sdk.SetServiceURL(u.sdk.GetServiceURL()))
	u.sdk.SetDefaultHeaders(http.Header{"Prefer": {"respond-async"}})
	u.sdk.SetEnableGzipCompression(!u.sdk.GetEnableGzipCompression())
	u.sdk.DisableRetries()
	u.sdk.EnableRetries(10, time.Second)
	u.ok(u.wrapData(*u.activeKey().Label)())
}

func (u *uko) isRefusedByName() {
	const status, code = http.StatusBadRequest, "UNSUPPORTED_ERR"
	for name, change := range map[string]object{
		"azure_key_vault": {"type": "azure_key_vault"}, "google_kms": {"type": "google_kms"}, "cca": {"type": "cca"},
		"azure_tenant": {"azure_tenant": "a"}, "google_credentials": {"google_credentials": "a"}, "cca_port": {"cca_port": 1}, "tls_proxy": {"tls_proxy": "a:1"},
	} {
		request := convert[object](u.keystoreRequest("main"))
		for field, value := range change {
			request[field] = value
		}
		u.refused(u.send(u.sdk, "POST", "keystores", request), status, code, name)
	}
	options := u.templateOptions("main")
	options.Key.Algorithm, options.Key.Size = new("ec"), new("nist-p256")
	u.refused(answerOf(u.sdk.CreateKeyTemplate(options)), status, code, `"ec"`)
	const csv = "application/vnd.ibm.uko.managed-key-list.v4.1.csv+zip"
	u.refused(answerOf(u.sdk.ListManagedKeys(u.sdk.NewListManagedKeysOptions().SetAccept(csv))), status, code, csv)
	for name, query := range map[string]string{"limit": "1001", "sort": "colour", "colour": "red", "state": "asleep", "created_at": "today"} {
		u.refused(u.send(u.sdk, "GET", "managed_keys?"+name+"="+query, nil), status, "BAD_QUERY_PARAM_ERR", name)
	}
	token := object{"vault": u.vault(), "name": "token", "type": "pkcs11", "pkcs11_module": "unknown", "pkcs11_token": "a", "pkcs11_pin": "1234"}
	u.refused(u.send(u.sdk, "POST", "keystores", token), http.StatusUnprocessableEntity, "KEYSTORE_CONNECTION_ERR", "")
}

func (u *uko) useDualControl() {
	key, other := u.activeKey(), u.otherVault()[1].([]string)[0]
	request := client.CreateAPIKeyRequest{Name: u.prefix + "deployer", Grants: []client.Grant{{Role: client.RoleKeyDeployer, Vault: u.vaultID}}}
	deployer := u.newSDK(must(u.cluster.KMS(u.node).CreateAPIKey(u.ctx, request)).Secret)
	u.equal(*got(deployer.ListVaults(deployer.NewListVaultsOptions())).TotalCount, 1)
	u.isMissing(u.send(deployer, "GET", "vaults/"+other, nil))
	u.isMissing(u.send(deployer, "GET", "managed_keys?label=a&vault.id="+other, nil))
	u.equal(u.send(deployer, "POST", "managed_keys/"+*key.ID+"/rotate", nil).StatusCode, http.StatusForbidden)
	u.equal(u.send(deployer, "GET", "notifications", nil).StatusCode, http.StatusForbidden)

	u.call(http.StatusOK, "PATCH", "vaults/"+u.vaultID, object{"dual_control": true})
	ask := func() string {
		return "approvals/" + *u.refused(u.send(deployer, "POST", "managed_keys/"+*key.ID+"/deactivate", nil), http.StatusConflict, "APPROVAL_REQUIRED_ERR", "").Target.Name
	}
	u.call(http.StatusNoContent, "DELETE", ask(), nil)
	approval := ask()
	seen := u.call(http.StatusOK, "GET", approval, nil)
	u.equal([]any{seen["action"], seen["mine"], seen["requested_by"].(object)["name"]}, []any{"managedkeys.deactivate", false, request.Name})
	u.equal(u.call(http.StatusOK, "GET", "approvals?vault.id="+u.vaultID, nil)["approvals"], []any{seen})
	u.equal([]any{u.send(deployer, "POST", approval+"/approve", nil).StatusCode, *u.synced(key).State}, []any{http.StatusConflict, "active"})
	u.call(http.StatusNoContent, "POST", approval+"/approve", nil)
	u.equal(*u.synced(key).State, "deactivated")
}

func (u *uko) readCluster() {
	want := must(u.cluster.Admin(u.node).Rotation(u.ctx))
	seen := convert[client.RotationStatus](u.call(http.StatusOK, "GET", "master_key_rotation", nil)["rotation"])
	u.equal([]string{seen.PatternBefore, seen.PatternAfter}, []string{want.PatternBefore, want.PatternAfter})
	notifications := u.call(http.StatusOK, "GET", "notifications", nil)["notifications"]
	if want.State != client.StateComplete {
		require.NotEmpty(u, notifications)
	}
}
