package conformance_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/daemon"
)

// object is an object of JavaScript.
type object = map[string]any

// operation calls one operation of the Node.js client. It returns JSON with the fields of the
// result, and the field headers.
type operation func(parameters object) []byte

// nodeClientChecks returns a check for each operation of the published Node.js client. The Go
// client prepares each call, and looks at its effect.
func nodeClientChecks(t *testing.T) (checks []check) {
	all := maps.Clone(nodeOperations)
	maps.Copy(all, nodeInstanceOperations)
	names := slices.Sorted(maps.Keys(all))
	var start sync.Once
	var port int
	for _, name := range names {
		one := check{name: "node-client/" + name, run: func(e *env) {
			start.Do(func() { port = startNodeClient(t, e, names) })
			all[name](e, func(parameters object) []byte {
				answer := must(http.Post(fmt.Sprintf("http://127.0.0.1:%d/%s", port, name), "application/json", bytes.NewReader(must(json.Marshal(parameters)))))
				defer answer.Body.Close()
				body := must(io.ReadAll(answer.Body))
				require.Equal(e, http.StatusOK, answer.StatusCode, string(body))
				return body
			})
		}}
		if nodeInstanceOperations[name] != nil {
			one = changesInstance(one.name, one.run)
		}
		checks = append(checks, one)
	}
	return checks
}

// startNodeClient runs node_client.js until t ends, and returns its port. It fails the check unless
// the client has exactly these operations.
func startNodeClient(t *testing.T, e *env, operations []string) int {
	command := exec.Command("node", "node_client.js")
	command.Env = e.environment()
	line := daemon.Start(t, command).WaitForOutput(e.T, `\{"port":.*\n`)
	var started struct {
		Port       int
		Operations []string
	}
	e.ok(json.Unmarshal([]byte(line), &started))
	require.ElementsMatch(e, started.Operations, operations, "each operation of the Node.js client needs a check")
	return started.Port
}

func resultOf[T any](answer []byte) T {
	result := new(T)
	return *must(result, json.Unmarshal(answer, result))
}

func resourcesOf[T any](answer []byte) []T {
	return resultOf[struct{ Resources []T }](answer).Resources
}

// collectionOf returns the body of a request with one resource.
func collectionOf(kind string, resource object) object {
	return object{"metadata": object{"collectionType": "application/vnd.ibm.kms." + kind + "+json", "collectionTotal": 1}, "resources": []object{resource}}
}

// onKey returns a function that calls the operation for a key.
func (call operation) onKey() func(id string) { return func(id string) { call(object{"id": id}) } }

var nodeOperations = map[string]func(e *env, call operation){
	"createKey": func(e *env, call operation) {
		ring, s := e.useRing(), seal(e.transportKey())
		key := resourcesOf[kp.Key](call(object{"xKmsKeyRing": ring, "prefer": "return=representation", "body": collectionOf("key", object{
			"type": "application/vnd.ibm.kms.key+json", "name": e.keyName(), "extractable": false, "expirationDate": expiry,
			"payload": s.payload, "encryptedNonce": s.nonce, "iv": s.iv, "encryptionAlgorithm": kp.AlgorithmRSAOAEP256,
		})}))[0]
		e.hasMaterial(e.created(root, &key), s.material)
	},
	"getKey": func(e *env, call operation) {
		id := e.standardKey()
		e.equal(resourcesOf[kp.Key](call(object{"id": id}))[0].Payload, must(e.kp.GetKey(e.ctx, id)).Payload)
	},
	"getKeyMetadata": func(e *env, call operation) {
		key := resourcesOf[kp.Key](call(object{"id": e.standardKey()}))[0]
		e.equal([]string{key.Name, key.Payload}, []string{e.keyName(), ""})
	},
	"getKeys": func(e *env, call operation) {
		ring, id, _ := e.useRing(), e.rootKey(), e.standardKey()
		e.equal(idsOf(resourcesOf[kp.Key](call(object{"xKmsKeyRing": ring, "limit": 10, "offset": 0, "state": []int{1, 2}, "extractable": false}))), []string{id})
	},
	"getKeyCollectionMetadata": func(e *env, call operation) {
		ring, _, _, _ := e.useRing(), e.rootKey(), e.rootKey(), e.standardKey()
		e.equal(resultOf[struct{ Headers object }](call(object{"xKmsKeyRing": ring, "state": []int{1}, "extractable": false})).Headers["key-total"], "2")
	},
	"getKeyVersions": func(e *env, call operation) {
		id := e.rootKey()
		first := e.version(id)
		e.ok(e.kp.Rotate(e.ctx, id, ""))
		require.ElementsMatch(e, []string{first, e.version(id)}, idsOf(resourcesOf[kp.Key](call(object{"id": id, "limit": 5}))))
	},
	"deleteKey": func(e *env, call operation) {
		id := e.rootKey()
		unwrap := e.wrapData(id)
		e.equal(resourcesOf[kp.Key](call(object{"id": id, "force": true, "prefer": "return=representation"}))[0].State, kp.Destroyed)
		e.rejected(unwrap(), wrongState)
	},
	"restoreKey": func(e *env, call operation) {
		material := newMaterial()
		id := e.importedKey(material)
		e.ok(e.deleteKey(id))
		e.equal(resourcesOf[kp.Key](call(object{"id": id, "keyRestoreBody": collectionOf("key", object{"payload": material})}))[0].State, kp.Active)
		e.hasMaterial(id, material)
	},
	"wrapKey": func(e *env, call operation) {
		id, data := e.rootKey(), newMaterial()
		e.unwrapsTo(id, resultOf[kp.KeyActionResponse](call(object{"id": id, "keyActionWrapBody": object{"plaintext": data, "aad": aad}})).CipherText, data)
	},
	"unwrapKey": func(e *env, call operation) {
		id := e.rootKey()
		wrapped := must(e.kp.WrapCreateDEKV2(e.ctx, id, aad))
		answer := call(object{"id": id, "keyActionUnwrapBody": object{"ciphertext": wrapped.CipherText, "aad": aad}})
		e.equal(resultOf[kp.KeyActionResponse](answer).PlainText, wrapped.PlainText)
	},
	"rewrapKey": func(e *env, call operation) {
		id := e.rootKey()
		wrapped := must(e.kp.WrapCreateDEKV2(e.ctx, id, aad))
		e.ok(e.kp.Rotate(e.ctx, id, ""))
		answer := resultOf[struct {
			Ciphertext          string
			RewrappedKeyVersion kp.KeyVersion
		}](call(object{"id": id, "keyActionRewrapBody": object{"ciphertext": wrapped.CipherText, "aad": aad}}))
		e.equal(answer.RewrappedKeyVersion.ID, e.version(id))
		e.unwrapsTo(id, answer.Ciphertext, wrapped.PlainText)
	},
	"rotateKey": func(e *env, call operation) {
		id, material := e.importedKey(newMaterial()), newMaterial()
		call(object{"id": id, "keyActionRotateBody": object{"payload": material}})
		e.hasMaterial(id, material)
	},
	"disableKey":              func(e *env, call operation) { e.disables(call.onKey()) },
	"enableKey":               func(e *env, call operation) { e.enables(call.onKey()) },
	"syncAssociatedResources": func(e *env, call operation) { e.syncs(call.onKey()) },
	"unsetKeyForDeletion":     func(e *env, call operation) { e.withdraws(call.onKey()) },
	"setKeyForDeletion": func(e *env, call operation) {
		id := e.dualAuthKey()
		call(object{"id": id})
		e.onlySecondDeletes(id)
	},
	"createKeyAlias": func(e *env, call operation) {
		id := e.rootKey()
		e.equal(resourcesOf[kp.KeyAlias](call(object{"id": id, "alias": e.alias()}))[0].KeyID, id)
		e.hasAlias(id)
	},
	"deleteKeyAlias": func(e *env, call operation) {
		e.freesAlias(func(id string) { call(object{"id": id, "alias": e.alias()}) })
	},
	"createKeyRing": func(e *env, call operation) {
		call(object{"keyRingId": e.prefix + "ring"})
		e.equal(e.hasRing(e.prefix+"ring"), true)
	},
	"deleteKeyRing": func(e *env, call operation) {
		e.ok(e.kp.CreateKeyRing(e.ctx, e.prefix+"ring"))
		call(object{"keyRingId": e.prefix + "ring"})
		e.equal(e.hasRing(e.prefix+"ring"), false)
	},
	"listKeyRings": func(e *env, call operation) {
		ring := e.useRing()
		require.Subset(e, idsOf(resourcesOf[kp.Key](call(nil))), []string{"default", ring})
	},
	"putPolicy": func(e *env, call operation) {
		id := e.rootKey()
		policy := object{"type": "application/vnd.ibm.kms.policy+json", "rotation": object{"interval_month": 1}}
		call(object{"id": id, "policy": "rotation", "setKeyPoliciesOneOf": collectionOf("policy", policy)})
		e.rotatesItself(id)
	},
	"getPolicy": func(e *env, call operation) {
		e.areBothPolicies(resourcesOf[kp.Policy](call(object{"id": e.keyWithPolicies()})))
	},
	"getImportToken": func(e *env, call operation) {
		e.needImportToken()
		e.importsWith(new(resultOf[kp.ImportTokenKeyResponse](call(nil))))
	},
	"getRegistrations": func(e *env, call operation) {
		id := e.rootKey()
		photos, _ := e.register(id, "photos"), e.register(id, "mails")
		answer := call(object{"id": id, "urlEncodedResourceCrnQuery": photos, "preventKeyDeletion": false, "limit": 5, "totalCount": true})
		e.equal(crnsOf(resourcesOf[kp.Registration](answer)), []string{photos})
		e.equal(resultOf[struct{ Metadata kp.CollectionMetadata }](answer).Metadata.TotalCount, 1)
	},
	"getRegistrationsAllKeys": func(e *env, call operation) {
		photos, mails := e.register(e.rootKey(), "photos"), e.register(e.rootKey(), "mails")
		answer := call(object{"urlEncodedResourceCrnQuery": strings.TrimSuffix(photos, "photos") + "*"})
		require.ElementsMatch(e, []string{photos, mails}, crnsOf(resourcesOf[kp.Registration](answer)))
	},
}

// nodeInstanceOperations change the instance, so their checks run alone.
var nodeInstanceOperations = map[string]func(e *env, call operation){
	"postImportToken": func(e *env, call operation) {
		old := e.transportKey()
		e.equal(resultOf[kp.ImportTokenMetadata](call(object{"expiration": tokenSeconds, "maxAllowedRetrievals": tokenRetrievals})).RemainingRetrievals, tokenRetrievals)
		e.rejected(errorOf(e.importSealed(seal(old))), "INCORRECT_NONCE_ERR")
		e.importsWith(e.transportKey())
	},
	"putInstancePolicy": func(e *env, call operation) {
		policy := object{"policy_type": "allowedIP", "policy_data": object{"enabled": true, "attributes": object{"allowed_ip": onlyThisAddress}}}
		e.refusesOthers(func() {
			call(object{"policy": "allowedIP", "setInstancePoliciesOneOf": collectionOf("policy", policy)})
		})
	},
	"getInstancePolicy": func(e *env, call operation) {
		e.ok(e.kp.SetMetricsInstancePolicy(e.ctx, true))
		e.isPolicy(&resourcesOf[kp.InstancePolicy](call(object{"policy": "metrics"}))[0], kp.Metrics, nil)
	},
	"getAllowedIpPort": func(e *env, call operation) {
		e.ok(e.kp.SetAllowedIPInstancePolicy(e.ctx, true, onlyThisAddress))
		e.equal(resourcesOf[map[string]int](call(nil))[0]["private_endpoint_port"], e.cluster.Node(e.node).Port)
	},
}
