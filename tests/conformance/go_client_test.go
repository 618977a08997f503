package conformance_test

import (
	"encoding/json"
	"maps"
	"net/http"
	"reflect"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/stretchr/testify/require"
)

// methods has a check for some methods of the published Go client, by their names.
type methods map[string]func(e *env)

// goClientChecks returns a check for each method of the published Go client. It fails the test if
// a method has none.
func goClientChecks(t *testing.T) (checks []check) {
	all := methods{}
	for _, some := range []methods{createMethods, keyMethods, wrapMethods, keyPolicyMethods, instanceMethods, kmipMethods} {
		maps.Copy(all, some)
	}
	for method := range reflect.TypeFor[*kp.Client]().Methods() {
		if all[method.Name] == nil {
			t.Errorf("the method %s of the Go client has no check", method.Name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		one := check{name: "go-client/" + name, run: func(e *env) {
			witness := &callWitness{method: name}
			e.kp.HttpClient.Transport = witness
			all[name](e)
			require.True(e, witness.called, "the check did not call its method")
		}}
		if instanceMethods[name] != nil {
			one = changesInstance(one.name, one.run)
		}
		checks = append(checks, one)
	}
	return checks
}

// callWitness is a transport that notes whether a method of the client has sent a request.
type callWitness struct {
	method string
	called bool
}

func (w *callWitness) RoundTrip(request *http.Request) (*http.Response, error) {
	w.called = w.called || strings.Contains(string(debug.Stack()), "keyprotect-go-client.(*Client)."+w.method+"(")
	return http.DefaultTransport.RoundTrip(request)
}

const root, standard = false, true // values of extractable

var expiry = new(time.Date(2199, 1, 2, 3, 4, 5, 0, time.UTC))

// created returns the id of a new key. It fails unless the key was stored with the name of the
// check and with expiry, is of this kind, and can be used.
func (e *env) created(extractable bool, key *kp.Key) string {
	e.Helper()
	stored := must(e.kp.GetKey(e.ctx, key.ID))
	e.equal([]any{stored.Name, stored.Extractable, stored.State, stored.Expiration}, []any{e.keyName(), extractable, int(kp.Active), expiry})
	if extractable {
		e.equal(len(fromBase64(stored.Payload)), 32)
	} else {
		e.equal(stored.Payload, "")
		e.ok(e.wrapData(key.ID)())
	}
	return key.ID
}

var createMethods = methods{
	"CreateKey":         func(e *env) { e.created(root, must(e.kp.CreateKey(e.ctx, e.keyName(), expiry, root))) },
	"CreateRootKey":     func(e *env) { e.created(root, must(e.kp.CreateRootKey(e.ctx, e.keyName(), expiry))) },
	"CreateStandardKey": func(e *env) { e.created(standard, must(e.kp.CreateStandardKey(e.ctx, e.keyName(), expiry))) },
	"CreateKeyWithAliases": func(e *env) {
		e.hasAlias(e.created(root, must(e.kp.CreateKeyWithAliases(e.ctx, e.keyName(), expiry, root, []string{e.alias()}))))
	},
	"CreateKeyWithOptions": func(e *env) {
		key := must(e.kp.CreateKeyWithOptions(e.ctx, e.keyName(), root, kp.WithExpiration(expiry), kp.WithDescription("for orders"), kp.WithTags([]string{"shop"})))
		key = e.metadata(e.created(root, key))
		e.equal([]any{key.Description, key.Tags}, []any{"for orders", []string{"shop"}})
	},
	"CreateImportedKey": func(e *env) {
		material := newMaterial()
		e.hasMaterial(e.created(root, must(e.kp.CreateImportedKey(e.ctx, e.keyName(), expiry, material, "", "", root))), material)
	},
	"CreateImportedStandardKey": func(e *env) {
		material := newMaterial()
		e.hasMaterial(e.created(standard, must(e.kp.CreateImportedStandardKey(e.ctx, e.keyName(), expiry, material))), material)
	},
	"CreateImportedRootKey": func(e *env) {
		token := e.transportKey()
		s, other := seal(token), seal(token)
		e.rejected(errorOf(e.kp.CreateImportedRootKey(e.ctx, e.keyName(), expiry, s.payload, other.nonce, other.iv)), "INCORRECT_NONCE_ERR")
		e.hasMaterial(e.created(root, must(e.kp.CreateImportedRootKey(e.ctx, e.keyName(), expiry, s.payload, s.nonce, s.iv))), s.material)
	},
	"CreateImportedKeyWithAliases": func(e *env) {
		s := seal(e.transportKey())
		e.created(root, must(e.kp.CreateImportedKeyWithAliases(e.ctx, e.keyName(), expiry, s.payload, s.nonce, s.iv, root, []string{e.alias()})))
		e.hasMaterial(e.alias(), s.material)
	},
	"CreateImportedKeyWithSHA1": func(e *env) {
		s := sealSHA1(e.transportKey())
		e.created(root, must(e.kp.CreateImportedKeyWithSHA1(e.ctx, e.keyName(), expiry, s.payload, s.nonce, s.iv, root, []string{e.alias()})))
		e.hasMaterial(e.alias(), s.material)
	},
	"GetImportTokenTransportKey": func(e *env) { e.importsWith(e.transportKey()) },

	"CreateKeyWithPolicyOverrides": func(e *env) {
		id := e.created(root, must(e.kp.CreateKeyWithPolicyOverrides(e.ctx, e.keyName(), expiry, root, []string{e.alias()}, dualAuth)))
		e.hasAlias(id)
		e.needsTwo(id)
	},
	"CreateKeyWithPolicyOverridesWithOptions": func(e *env) {
		both := kp.Policy{Rotation: monthly.Rotation, DualAuth: dualAuth.DualAuth}
		id := e.created(root, must(e.kp.CreateKeyWithPolicyOverridesWithOptions(e.ctx, e.keyName(), root, both, kp.WithExpiration(expiry))))
		e.rotatesItself(id)
		e.needsTwo(id)
	},
	"CreateRootKeyWithPolicyOverrides": func(e *env) {
		e.rotatesItself(e.created(root, must(e.kp.CreateRootKeyWithPolicyOverrides(e.ctx, e.keyName(), expiry, nil, monthly))))
	},
	"CreateStandardKeyWithPolicyOverrides": func(e *env) {
		e.needsTwo(e.created(standard, must(e.kp.CreateStandardKeyWithPolicyOverrides(e.ctx, e.keyName(), expiry, nil, dualAuth))))
	},
	"CreateImportedKeyWithPolicyOverrides": func(e *env) {
		material := newMaterial()
		e.importedForTwo(root, material, must(e.kp.CreateImportedKeyWithPolicyOverrides(e.ctx, e.keyName(), expiry, material, "", "", root, nil, dualAuth)))
	},
	"CreateImportedKeyWithPolicyOverridesWithSHA1": func(e *env) {
		s := sealSHA1(e.transportKey())
		e.importedForTwo(root, s.material, must(e.kp.CreateImportedKeyWithPolicyOverridesWithSHA1(e.ctx, e.keyName(), expiry, s.payload, s.nonce, s.iv, root, nil, dualAuth)))
	},
	"CreateImportedRootKeyWithPolicyOverrides": func(e *env) {
		s := seal(e.transportKey())
		e.importedForTwo(root, s.material, must(e.kp.CreateImportedRootKeyWithPolicyOverrides(e.ctx, e.keyName(), expiry, s.payload, s.nonce, s.iv, nil, dualAuth)))
	},
	"CreateImportedStandardKeyWithPolicyOverrides": func(e *env) {
		material := newMaterial()
		e.importedForTwo(standard, material, must(e.kp.CreateImportedStandardKeyWithPolicyOverrides(e.ctx, e.keyName(), expiry, material, nil, dualAuth)))
	},
}

func (e *env) importedForTwo(extractable bool, material string, key *kp.Key) {
	e.Helper()
	e.hasMaterial(e.created(extractable, key), material)
	e.needsTwo(key.ID)
}

var keyMethods = methods{
	"GetKey": func(e *env) {
		key := must(e.kp.CreateStandardKey(e.ctx, e.keyName(), expiry))
		e.ok(e.deleteKey(e.created(standard, key)))
		deleted := must(e.kp.GetKey(e.ctx, key.ID))
		e.equal([]any{deleted.State, deleted.Payload}, []any{int(kp.Destroyed), ""})
	},
	"GetKeyMetadata": func(e *env) {
		key := e.metadata(e.standardKey())
		e.equal([]any{key.Name, key.Extractable, key.Payload}, []any{e.keyName(), true, ""})
	},
	"GetKeys": func(e *env) {
		e.useRing()
		ids := []string{e.rootKey(), e.standardKey(), e.rootKey()}
		first, second := must(e.kp.GetKeys(e.ctx, 2, 0)).Keys, must(e.kp.GetKeys(e.ctx, 2, 2)).Keys
		e.equal(len(first), 2)
		require.ElementsMatch(e, ids, idsOf(append(first, second...)))
	},
	"ListKeys": func(e *env) {
		e.useRing()
		rotated, readable, deleted := e.rootKey(), e.standardKey(), e.rootKey()
		e.ok(e.kp.Rotate(e.ctx, rotated, ""))
		e.ok(e.deleteKey(deleted))
		must(e.kp.CreateKeyAlias(e.ctx, e.alias(), readable))
		made, filter := *e.metadata(rotated).CreationDate, kp.GetFilterQueryBuilder
		for _, list := range []struct {
			options kp.ListKeysOptions
			want    []string
		}{
			{kp.ListKeysOptions{Extractable: new(true)}, []string{readable}},
			{kp.ListKeysOptions{State: []kp.KeyState{kp.Destroyed}}, []string{deleted}},
			{kp.ListKeysOptions{Sort: kp.GetKeySortStr(kp.WithExtractableDesc())}, []string{readable, rotated}},
			{kp.ListKeysOptions{Search: must(kp.GetKeySearchQuery(new(e.alias()), kp.WithExactMatch(), kp.AddAliasScope()))}, []string{readable}},
			{kp.ListKeysOptions{Filter: new(filter().LastRotationDate().GreaterThanOrEqual(made).Build())}, []string{rotated}},
			{kp.ListKeysOptions{Filter: new(filter().ExpirationDate().None().Extractable(true).Build())}, []string{readable}},
			{kp.ListKeysOptions{Filter: new(filter().State([]kp.KeyState{kp.Destroyed}).Build())}, []string{deleted}},
			{kp.ListKeysOptions{Filter: new(filter().CreationDate().LessThan(made).Build())}, nil},
		} {
			require.Equal(e, list.want, idsOf(must(e.kp.ListKeys(e.ctx, &list.options)).Keys), "%s", must(json.Marshal(list.options)))
		}
	},
	"ListKeyVersions": func(e *env) {
		id := e.rootKey()
		first := e.version(id)
		e.ok(e.kp.Rotate(e.ctx, id, ""))
		page := func(offset uint32) string {
			list := must(e.kp.ListKeyVersions(e.ctx, id, &kp.ListKeyVersionsOptions{Limit: new(uint32(1)), Offset: &offset, TotalCount: new(true), AllKeyStates: new(true)}))
			e.equal([]int{len(list.KeyVersion), int(*list.Metadata.TotalCount)}, []int{1, 2})
			return list.KeyVersion[0].ID
		}
		require.ElementsMatch(e, []string{first, e.version(id)}, []string{page(0), page(1)})
	},
	"DeleteKey": func(e *env) {
		id := e.rootKey()
		unwrap := e.wrapData(id)
		e.register(id, "photos")
		e.rejected(e.deleteKey(id), "PROTECTED_RESOURCE_ERR")
		e.equal(must(e.kp.DeleteKey(e.ctx, id, kp.ReturnRepresentation, kp.ForceOpt{Force: true})).State, kp.Destroyed)
		e.rejected(unwrap(), wrongState)
		e.rejected(e.deleteKey(id), "KEY_DELETED_ERR")
	},
	"RestoreKey": func(e *env) {
		id := e.rootKey()
		unwrap := e.wrapData(id)
		e.ok(e.deleteKey(id))
		e.rejected(unwrap(), wrongState)
		e.equal(must(e.kp.RestoreKey(e.ctx, id)).State, kp.Active)
		e.ok(unwrap())
	},
	"PurgeKey": func(e *env) {
		id := e.rootKey()
		e.ok(e.deleteKey(id))
		e.rejected(errorOf(e.kp.PurgeKey(e.ctx, id, kp.ReturnMinimal)), "FORBIDDEN_ERR")
		e.waitFor("the time between a deletion and a purge to pass", func() bool { // it is 1 ms, but the cluster may correct its time by more
			key, err := e.second.PurgeKey(e.ctx, id, kp.ReturnRepresentation)
			return reasonOf(err) != tooEarly && must(key, err).ID == id
		})
		e.rejected(errorOf(e.kp.RestoreKey(e.ctx, id)), keyNotFound)
	},
	"DisableKey": func(e *env) { e.disables(func(id string) { e.ok(e.kp.DisableKey(e.ctx, id)) }) },
	"EnableKey":  func(e *env) { e.enables(func(id string) { e.ok(e.kp.EnableKey(e.ctx, id)) }) },
	"CreateKeyAlias": func(e *env) {
		id := e.rootKey()
		alias := must(e.kp.CreateKeyAlias(e.ctx, e.alias(), id))
		e.equal([]string{alias.KeyID, alias.Alias}, []string{id, e.alias()})
		e.rejected(errorOf(e.kp.CreateKeyAlias(e.ctx, e.alias(), e.rootKey())), "KEY_ALIAS_NOT_UNIQUE_ERR")
		e.hasAlias(id)
	},
	"DeleteKeyAlias": func(e *env) { e.freesAlias(func(id string) { e.ok(e.kp.DeleteKeyAlias(e.ctx, e.alias(), id)) }) },
	"CreateKeyRing": func(e *env) {
		outside, ring := e.rootKey(), e.useRing()
		e.equal(e.metadata(e.rootKey()).KeyRingID, ring)
		e.rejected(errorOf(e.kp.GetKey(e.ctx, outside)), keyNotFound)
	},
	"GetKeyRings": func(e *env) {
		e.equal([]bool{e.hasRing("default"), e.hasRing(e.prefix + "ring"), e.hasRing(e.useRing())}, []bool{true, false, true})
	},
	"DeleteKeyRing": func(e *env) {
		id, ring := e.rootKey(), e.prefix+"ring"
		e.ok(e.kp.CreateKeyRing(e.ctx, ring))
		must(e.kp.SetKeyRing(e.ctx, id, ring))
		e.rejected(e.kp.DeleteKeyRing(e.ctx, ring, kp.WithForce(true)), "KEY_RING_NOT_EMPTY_ERR")
		e.ok(e.deleteKey(id))
		e.ok(e.kp.DeleteKeyRing(e.ctx, ring, kp.WithForce(true)))
		e.equal([]any{e.hasRing(ring), e.metadata(id).KeyRingID}, []any{false, "default"})
	},
	"SetKeyRing": func(e *env) {
		e.useRing()
		id := e.rootKey()
		e.equal(must(e.kp.SetKeyRing(e.ctx, id, "default")).KeyRingID, "default")
		e.rejected(errorOf(e.kp.GetKey(e.ctx, id)), keyNotFound)
		e.equal(must(e.second.GetKey(e.ctx, id)).KeyRingID, "default")
	},
	"ListRegistrations": func(e *env) {
		a, b := e.rootKey(), e.rootKey()
		photos, mails := e.register(a, "photos"), e.register(b, "mails")
		list := func(id, query string) []string {
			return crnsOf(must(e.kp.ListRegistrations(e.ctx, id, query)).Registrations)
		}
		e.equal(list(a, ""), []string{photos})
		e.equal(list("", strings.TrimSuffix(mails, "ils")+"*"), []string{mails})
		require.Subset(e, list("", ""), []string{photos, mails})
	},
	"SyncAssociatedResources": func(e *env) { e.syncs(func(id string) { e.ok(e.kp.SyncAssociatedResources(e.ctx, id)) }) },
}

var aad = &[]string{"orders", "2026"}

// unwrapsTo fails unless a ciphertext has this data key, and needs aad.
func (e *env) unwrapsTo(id, ciphertext, data string) {
	e.Helper()
	e.equal(len(fromBase64(data)), 32)
	e.equal(string(must(e.kp.Unwrap(e.ctx, id, []byte(ciphertext), aad))), data)
	e.rejected(errorOf(e.kp.Unwrap(e.ctx, id, []byte(ciphertext), nil)), "UNPROCESSABLE_CIPHERTEXT_ERR")
}

func wrapAndUnwrap(e *env) {
	id, data := e.rootKey(), newMaterial()
	e.unwrapsTo(id, string(must(e.kp.Wrap(e.ctx, id, []byte(data), aad))), data)
}

var wrapMethods = methods{
	"Wrap":   wrapAndUnwrap,
	"Unwrap": wrapAndUnwrap,
	"WrapV2": func(e *env) {
		id, data := e.rootKey(), newMaterial()
		answer := must(e.kp.WrapV2(e.ctx, id, []byte(data), aad))
		e.equal(answer.KeyVersion.ID, e.version(id))
		e.unwrapsTo(id, answer.CipherText, data)
	},
	"WrapCreateDEK": func(e *env) {
		id := e.rootKey()
		data, ciphertext, err := e.kp.WrapCreateDEK(e.ctx, id, aad)
		e.ok(err)
		e.unwrapsTo(id, string(ciphertext), string(data))
	},
	"WrapCreateDEKV2": func(e *env) {
		id := e.rootKey()
		answer := must(e.kp.WrapCreateDEKV2(e.ctx, id, aad))
		e.unwrapsTo(id, answer.CipherText, answer.PlainText)
	},
	"UnwrapV2": func(e *env) {
		id := e.rootKey()
		old := must(e.kp.WrapCreateDEKV2(e.ctx, id, aad))
		e.ok(e.kp.Rotate(e.ctx, id, ""))
		data, rewrapped, err := e.kp.UnwrapV2(e.ctx, id, []byte(old.CipherText), aad)
		e.ok(err)
		e.equal(string(data), old.PlainText)
		require.NotEqual(e, old.CipherText, string(rewrapped))
		e.unwrapsTo(id, string(rewrapped), old.PlainText)
	},
	"Rotate": func(e *env) {
		id, material := e.importedKey(newMaterial()), newMaterial()
		unwrap := e.wrapData(id)
		e.rejected(e.kp.Rotate(e.ctx, id, ""), "KEY_PAYLOAD_REQ_ERR")
		e.ok(e.kp.Rotate(e.ctx, id, material))
		e.hasMaterial(id, material)
		e.ok(unwrap())
	},
	"RotateV2": func(e *env) {
		id, s := e.importedKey(newMaterial()), seal(e.transportKey())
		e.ok(e.kp.RotateV2(e.ctx, id, new(kp.NewKeyPayload(s.payload, s.nonce, s.iv).WithRSA256())))
		e.hasMaterial(id, s.material)
		generated := e.rootKey()
		first := e.version(generated)
		e.ok(e.kp.RotateV2(e.ctx, generated, nil))
		require.NotEqual(e, first, e.version(generated))
	},
}
