package conformance_test

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/IBM/keyprotect-go-client/iam"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/wrapformat"
)

// This file has what the checks of both clients use to prepare a call, and to see its effect.

const (
	tooEarly     = "REQ_TOO_EARLY_ERR"
	wrongState   = "KEY_ACTION_INVALID_STATE_ERR"
	keyNotFound  = "KEY_NOT_FOUND_ERR"
	notPermitted = "KEY_CREATE_IMPORT_ACCESS_ERR"
)

// newMaterial returns 32 random bytes in base64.
func newMaterial() string {
	material := make([]byte, 32)
	rand.Read(material)
	return base64.StdEncoding.EncodeToString(material)
}

func fromBase64(text string) []byte { return must(base64.StdEncoding.DecodeString(text)) }

func (e *env) keyName() string { return e.prefix + "key" }

// alias returns the alias that hasAlias looks for.
func (e *env) alias() string { return e.prefix + "alias" }

func (e *env) rootKey() string     { return must(e.kp.CreateRootKey(e.ctx, e.keyName(), nil)).ID }
func (e *env) standardKey() string { return must(e.kp.CreateStandardKey(e.ctx, e.keyName(), nil)).ID }

func (e *env) importedKey(material string) string {
	return must(e.kp.CreateImportedRootKey(e.ctx, e.keyName(), nil, material, "", "")).ID
}

func (e *env) metadata(id string) *kp.Key { return must(e.kp.GetKeyMetadata(e.ctx, id)) }
func (e *env) version(id string) string   { return e.metadata(id).KeyVersion.ID }

func (e *env) deleteKey(id string) error { return errorOf(e.kp.DeleteKey(e.ctx, id, kp.ReturnMinimal)) }

func idsOf(keys []kp.Key) (ids []string) {
	for _, key := range keys {
		ids = append(ids, key.ID)
	}
	return ids
}

// useRing creates a key ring, and limits e.kp to it. The ring and its keys are deleted after the
// check.
func (e *env) useRing() string {
	ring := e.prefix + "ring"
	e.ok(e.kp.CreateKeyRing(e.ctx, ring))
	e.kp.Config.KeyRing = ring
	e.Cleanup(func() {
		keys, err := e.kp.GetKeys(e.ctx, 0, 0)
		e.ok(err)
		for _, key := range keys.Keys {
			e.ok(e.deleteKey(key.ID))
		}
		e.ok(e.second.DeleteKeyRing(e.ctx, ring, kp.WithForce(true)))
	})
	return ring
}

func (e *env) hasRing(id string) bool {
	return slices.ContainsFunc(must(e.kp.GetKeyRings(e.ctx)).KeyRings, func(ring kp.KeyRing) bool { return ring.ID == id })
}

func (e *env) hasAlias(id string) {
	e.Helper()
	e.equal(e.metadata(e.alias()).ID, id)
}

// wrapData wraps a new data key. The function that it returns unwraps that data key, and compares
// it.
func (e *env) wrapData(id string) (unwrap func() error) {
	data := []byte(newMaterial())
	ciphertext := must(e.kp.Wrap(e.ctx, id, data, nil))
	return func() error {
		again, err := e.kp.Unwrap(e.ctx, id, ciphertext, nil)
		if err == nil {
			e.equal(again, data)
		}
		return err
	}
}

// hasMaterial fails unless the current version of a key is material. A root key cannot be read, so
// hasMaterial decrypts one of its ciphertexts itself.
func (e *env) hasMaterial(id, material string) {
	e.Helper()
	key := must(e.kp.GetKey(e.ctx, id))
	e.equal(key.Imported, true)
	if key.Extractable {
		e.equal(key.Payload, material)
		return
	}
	e.equal(key.Payload, "")
	answer := must(e.kp.WrapCreateDEKV2(e.ctx, id, nil))
	e.equal(must(wrapformat.Open(fromBase64(material), answer.CipherText)), fromBase64(answer.PlainText))
}

// Each import token costs an RSA key of 4096 bits, so checks share one. Checks that replace it run
// alone, and leave one that lasts as long.
const tokenSeconds, tokenRetrievals = 3600, 500

var firstImportToken sync.Once

func (e *env) needImportToken() {
	firstImportToken.Do(func() { must(e.second.CreateImportToken(e.ctx, tokenSeconds, tokenRetrievals)) })
}

func (e *env) transportKey() *kp.ImportTokenKeyResponse {
	e.needImportToken()
	return must(e.kp.GetImportTokenTransportKey(e.ctx))
}

// sealed is new material, encrypted for a secure import.
type sealed struct{ material, payload, nonce, iv string }

// seal encrypts new material with RSA-OAEP and SHA-256, and the nonce with AES-GCM.
func seal(token *kp.ImportTokenKeyResponse) sealed {
	return sealWith(token, kp.EncryptKey, kp.EncryptNonce)
}

// sealSHA1 encrypts new material with RSA-OAEP and SHA-1, and the nonce with AES-CBC.
func sealSHA1(token *kp.ImportTokenKeyResponse) sealed {
	return sealWith(token, kp.EncryptKeyWithSHA1, kp.EncryptNonceWithCBCPAD) //nolint:staticcheck // existing programs use SHA-1
}

func sealWith(token *kp.ImportTokenKeyResponse, key func(string, string) (string, error), nonce func(string, string, string) (string, string, error)) sealed {
	material := newMaterial()
	encrypted, iv, err := nonce(material, token.Nonce, "")
	return sealed{material, must(key(material, token.Payload)), must(encrypted, err), iv}
}

func (e *env) importSealed(s sealed) (*kp.Key, error) {
	return e.kp.CreateImportedRootKey(e.ctx, e.keyName(), nil, s.payload, s.nonce, s.iv)
}

// importsWith fails unless a key can be imported with this import token.
func (e *env) importsWith(token *kp.ImportTokenKeyResponse) {
	e.Helper()
	s := seal(token)
	e.hasMaterial(must(e.importSealed(s)).ID, s.material)
}

// rotatesItself waits until a schedule has given a key a new version. Then it ends the schedule.
func (e *env) rotatesItself(id string) {
	e.Helper()
	unwrap, first := e.wrapData(id), e.version(id)
	e.waitFor("the schedule to rotate key "+id, func() bool { return e.version(id) != first })
	must(e.kp.DisableRotationPolicy(e.ctx, id))
	e.ok(unwrap())
}

// needsTwo fails unless two API keys must agree to delete a key. It deletes the key.
func (e *env) needsTwo(id string) {
	e.Helper()
	e.rejected(e.deleteKey(id), "AUTHORIZATIONS_NOT_MET")
	e.ok(e.kp.InitiateDualAuthDelete(e.ctx, id))
	e.onlySecondDeletes(id)
}

// onlySecondDeletes deletes a key whose deletion the first API key has authorized.
func (e *env) onlySecondDeletes(id string) {
	e.Helper()
	e.rejected(e.deleteKey(id), "AUTHORIZATIONS_NOT_MET")
	must(e.second.DeleteKey(e.ctx, id, kp.ReturnMinimal))
	e.equal(e.metadata(id).State, kp.Destroyed)
}

func (e *env) dualAuthKey() string {
	id := e.rootKey()
	must(e.kp.SetDualAuthDeletePolicy(e.ctx, id, true))
	return id
}

// register registers a resource for a key, and returns its CRN. The clients have no method for
// that.
func (e *env) register(id, resource string) string {
	crn := "crn:v1:tumbler:private:storage:local:a/1:" + e.prefix + "store:bucket:" + resource
	tokens := iam.IAMTokenSource{TokenURL: e.url + "/identity/token", APIKey: e.apiKey}
	request := must(http.NewRequestWithContext(e.ctx, http.MethodPost, e.url+"/api/v2/keys/"+id+"/registrations/"+url.QueryEscape(crn), nil))
	request.Header.Set("authorization", "Bearer "+must(tokens.Token()).AccessToken)
	request.Header.Set("bluemix-instance", e.instance)
	answer := must(http.DefaultClient.Do(request))
	defer answer.Body.Close()
	require.Equal(e, http.StatusCreated, answer.StatusCode, string(must(io.ReadAll(answer.Body))))
	return crn
}

// syncs fails unless sync makes a notification about a key with a registration.
func (e *env) syncs(sync func(id string)) {
	e.Helper()
	id, admin := e.rootKey(), e.cluster.Admin(e.node)
	e.register(id, "photos")
	notified := func() bool {
		return slices.ContainsFunc(must(admin.Notifications(e.ctx, client.NotificationFilter{All: true})).Notifications, func(n client.Notification) bool {
			return n.Kind == "key-sync" && strings.Contains(string(must(json.Marshal(n))), id)
		})
	}
	e.equal(notified(), false)
	sync(id)
	e.waitFor("the notification key-sync", notified)
}

// refusesOthers fails unless restrict makes the node refuse calls from 127.0.0.2, and serve those
// from 127.0.0.1.
func (e *env) refusesOthers(restrict func()) {
	e.Helper()
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.DialContext = (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}).DialContext
	defer transport.CloseIdleConnections()
	other, id := e.client(e.apiKey), e.rootKey()
	other.HttpClient.Transport = transport
	must(other.WrapCreateDEKV2(e.ctx, id, nil))
	restrict()
	e.rejected(errorOf(other.WrapCreateDEKV2(e.ctx, id, nil)), "NETWORK_NOT_ALLOWED_ERR")
	e.ok(e.wrapData(id)())
	e.resetPolicies()
	must(other.WrapCreateDEKV2(e.ctx, id, nil))
}

// resetPolicies switches all policies of the instance off.
func (e *env) resetPolicies() {
	e.Helper()
	e.ok(e.second.SetInstancePolicies(e.ctx, kp.MultiplePolicies{
		DualAuthDelete: &kp.BasicPolicyData{}, Metrics: &kp.BasicPolicyData{}, Rotation: &kp.RotationPolicyData{}, AllowedIP: &kp.AllowedIPPolicyData{},
		AllowedNetwork: &kp.AllowedNetworkPolicyData{Network: "public-and-private"}, KeyCreateImportAccess: &kp.KeyCreateImportAccessInstancePolicy{},
	}))
}

// changesInstance returns a check that runs alone, and switches all policies of the instance off at
// its end.
func changesInstance(name string, run func(*env)) check {
	return check{name: name, alone: true, run: func(e *env) {
		e.Cleanup(e.resetPolicies)
		run(e)
	}}
}

func crnsOf(registrations []kp.Registration) (crns []string) {
	for _, r := range registrations {
		crns = append(crns, r.ResourceCrn)
	}
	return crns
}

// disables fails unless a key cannot unwrap after disable.
func (e *env) disables(disable func(id string)) {
	e.Helper()
	id := e.rootKey()
	unwrap := e.wrapData(id)
	disable(id)
	e.equal(e.metadata(id).State, kp.Suspended)
	e.rejected(unwrap(), wrongState)
}

// enables fails unless a disabled key can unwrap again after enable.
func (e *env) enables(enable func(id string)) {
	e.Helper()
	id := e.rootKey()
	unwrap := e.wrapData(id)
	e.ok(e.kp.DisableKey(e.ctx, id))
	e.rejected(unwrap(), wrongState)
	enable(id)
	e.ok(unwrap())
}

// freesAlias fails unless another key can have the alias of a key after remove.
func (e *env) freesAlias(remove func(id string)) {
	e.Helper()
	remove(must(e.kp.CreateKeyWithAliases(e.ctx, e.keyName(), nil, root, []string{e.alias()})).ID)
	e.rejected(errorOf(e.kp.GetKey(e.ctx, e.alias())), keyNotFound)
	e.hasAlias(must(e.kp.CreateKeyAlias(e.ctx, e.alias(), e.rootKey())).KeyID)
}

// withdraws fails unless an authorization to delete a key no longer counts after cancel.
func (e *env) withdraws(cancel func(id string)) {
	e.Helper()
	id := e.dualAuthKey()
	e.ok(e.kp.InitiateDualAuthDelete(e.ctx, id))
	cancel(id)
	e.rejected(errorOf(e.second.DeleteKey(e.ctx, id, kp.ReturnMinimal)), "AUTHORIZATIONS_NOT_MET")
}
