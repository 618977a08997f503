package upgrade_test

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	kmsapi "k8s.io/kms/apis/v2"

	"tumbler/api/client"
)

const (
	keys    = "/api/v2/keys/"
	transit = "/v1/transit/"

	message  = "what a program keeps for years"
	material = "\x00\x01 32 bytes of key material \xfc\xfd\xfe\xff"
)

// createKey creates a key whose name is also its alias, and returns its id.
func (s *site) createKey(name string, flags ...string) string {
	s.t.Helper()
	s.run("kms key create --name "+name+" --alias "+name, flags...)
	return s.keyID(name)
}

func (s *site) keyID(alias string) string {
	s.t.Helper()
	return s.field(s.get(keys+alias+"/metadata"), "resources", 0, "id")
}

// wrap wraps the message, and returns the call that unwraps it.
func (s *site) wrap(key string, aad ...string) call {
	s.t.Helper()
	body := object{"plaintext": encode(message)}
	if aad != nil {
		body["aad"] = aad
	}
	body["ciphertext"] = s.field(s.post(keys+key+"/actions/wrap", body), "ciphertext")
	delete(body, "plaintext")
	return call{Request: "POST " + keys + key + "/actions/unwrap", Body: body}
}

func (s *site) mustUnwrap(c call) {
	s.t.Helper()
	s.equal(c.Request, s.field(s.send(c), "plaintext"), encode(message))
}

// rejected returns the call with the status of a rejection.
func (c call) rejected(status int) call {
	c.Status = status
	return c
}

func (c call) by(apiKey string) call {
	c.APIKey = apiKey
	return c
}

func writeRootKeys(s *site) {
	id := s.createKey("orders", "--description", "three versions")
	var unwraps []call
	for version := range 3 {
		if version > 0 {
			s.run("kms key rotate orders")
		}
		unwraps = append(unwraps, s.wrap(id), s.wrap("orders", "one", "two"))
	}
	for _, c := range unwraps {
		s.equal("the plaintext", s.field(s.record(c), "plaintext"), encode(message))
	}
	s.record(call{Request: unwraps[1].Request, Body: object{"ciphertext": unwraps[1].Body["ciphertext"]}, Status: http.StatusUnprocessableEntity})
	s.recordGet(keys+id, keys+"orders/versions")
	s.keep(unwraps[1])
}

func useRootKeys(s *site) {
	s.mustUnwrap(s.wrap("orders", "new"))
	old := kept[call](s)
	old.Body["ciphertext"] = s.field(s.post(keys+"orders/actions/rewrap", old.Body), "ciphertext")
	s.mustUnwrap(old)
}

// A standard key has only one version.
func writeStandardKeys(s *site) {
	s.createKey("generated", "--standard")
	s.createKey("password", "--standard", "--import", s.file("payload", strings.Repeat(message, 100)))
	s.post("/api/v2/keys", object{
		"metadata":  object{"collectionType": "application/vnd.ibm.kms.key+json", "collectionTotal": 1},
		"resources": []object{{"name": "expires", "aliases": []string{"expires"}, "extractable": true, "expirationDate": "2199-01-01T00:00:00Z"}},
	})
	s.recordGet(keys+"generated", keys+"password", keys+"expires")
}

func writeImportedKeys(s *site) {
	s.createKey("imported", "--import", s.file("material", material[:16]))
	unwraps := []call{s.wrap("imported")}
	s.run("kms key rotate imported --import", s.file("material", material[:24]))
	unwraps = append(unwraps, s.wrap("imported"))
	s.run("kms key rotate imported --import-token --import", s.file("material", material))
	s.run("kms import --bulk", s.file("keys.jsonl", fmt.Sprintf(`{"name":"bulk","aliases":["bulk"],"payload":%q}`+"\n"+`{"name":"bulk-2"}`, encode(material))))
	for _, c := range append(unwraps, s.wrap("imported"), s.wrap("bulk")) {
		s.record(c)
	}
	s.recordGet(keys+"imported", keys+"imported/versions", keys+"bulk")
}

func writeTransit(s *site) {
	s.post(transit+"keys/app.data", object{})
	var calls []call
	for version := 1; version <= 2; version++ {
		for _, body := range []object{{}, {"associated_data": encode("row 7")}, {"context": encode("tenant"), "associated_data": encode("row 7")}} {
			body["plaintext"] = encode(message)
			body["ciphertext"] = s.field(s.post(transit+"encrypt/app.data", body), "data", "ciphertext")
			delete(body, "plaintext")
			calls = append(calls, call{Request: "POST " + transit + "decrypt/app.data", Body: body})
		}
		for _, hash := range []string{"sha2-256", "sha2-512"} {
			calls = append(calls, call{Request: "POST " + transit + "hmac/app.data/" + hash, Body: object{"input": encode(message), "key_version": version}})
		}
		s.post(transit+"keys/app.data/rotate", object{})
	}
	for _, c := range calls {
		s.record(c)
	}
	s.recordGet(transit + "keys/app.data")
}

var signingKeyTypes = []string{"ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "ed25519", "rsa-2048", "rsa-3072", "rsa-4096"}

// sign signs the message with a version of a key, and returns the call that verifies the signature.
func (s *site) sign(key string, version int) call {
	s.t.Helper()
	signed := s.post(transit+"sign/"+key, object{"input": encode(message), "key_version": version})
	return call{Request: "POST " + transit + "verify/" + key, Body: object{"input": encode(message), "signature": s.field(signed, "data", "signature")}}
}

func writeSigningKeys(s *site) {
	for _, key := range signingKeyTypes {
		s.post(transit+"keys/"+key, object{"type": key})
		first := s.sign(key, 1)
		s.post(transit+"keys/"+key+"/rotate", object{})
		for _, c := range []call{first, s.sign(key, 2)} {
			s.equal("the signature is valid", s.field(s.record(c), "data", "valid"), true)
		}
		s.record(call{Request: "POST " + transit + "hmac/" + key, Body: object{"input": encode(message)}})
		s.recordGet(transit+"keys/"+key, keys+key) // with the public keys
	}
	s.keep(signingKeyTypes)
}

func useSigningKeys(s *site) {
	for _, key := range kept[[]string](s) {
		for version := 1; version <= 2; version++ {
			s.equal("a new signature of "+key+" is valid", s.field(s.send(s.sign(key, version)), "data", "valid"), true)
		}
	}
}

// kubernetes starts the KMS plugin, and returns a client like that of kube-apiserver.
func (s *site) kubernetes() kmsapi.KeyManagementServiceClient {
	dir, err := os.MkdirTemp("", "kms") // the path of a socket must be short
	s.must(err)
	s.t.Cleanup(func() { _ = os.RemoveAll(dir) })
	socket := filepath.Join(dir, "socket")
	s.background("kubernetes-kms", "--socket", socket, "--root-key", "kubernetes", "--address", s.Node(1).Address())
	s.WaitFor("the socket of the plugin", func() (bool, string) {
		_, err := os.Stat(socket)
		return err == nil, fmt.Sprint(err)
	})
	conn, err := grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
	s.must(err)
	s.t.Cleanup(func() { _ = conn.Close() })
	return kmsapi.NewKeyManagementServiceClient(conn)
}

func writeKubernetes(s *site) {
	s.createKey("kubernetes")
	stored, err := s.kubernetes().Encrypt(s.t.Context(), &kmsapi.EncryptRequest{Plaintext: []byte(message)})
	s.must(err)
	s.keep(stored)
}

func useKubernetes(s *site) {
	opened, err := s.kubernetes().Decrypt(s.t.Context(), kept[*kmsapi.DecryptRequest](s))
	s.must(err)
	s.equal("the secret", string(opened.Plaintext), message)
}

func writeKeyStates(s *site) {
	disabled, deleted, purged := s.createKey("disabled"), s.createKey("deleted"), s.createKey("purged")
	unwraps := []call{s.wrap(disabled), s.wrap(deleted)}
	s.createKey("restored")
	restored := s.wrap("restored")
	s.post(keys+"disabled/actions/disable", nil)
	for _, key := range []string{"deleted", "purged", "restored"} {
		s.run("kms key delete --yes " + key)
	}
	s.run("kms key restore restored")
	s.purge(purged)
	s.record(restored)
	for _, c := range unwraps {
		s.record(c.rejected(http.StatusConflict))
	}
	s.record(call{Request: "GET " + keys + purged, Status: http.StatusNotFound})
	s.recordGet(keys+disabled, keys+deleted, keys+"restored", "/api/v2/keys?state=2,5&search=disabled")
	s.keep(unwraps)
}

func reviveKeys(s *site) {
	s.run("kms key enable disabled")
	s.run("kms key restore deleted")
	for _, c := range kept[[]call](s) {
		s.mustUnwrap(c)
	}
}

// apiKey returns the secret of the API key with this name. It creates one if the site has none.
func (s *site) apiKey(name, flags string) string {
	s.t.Helper()
	if _, err := os.Stat(s.Path(name + ".key")); err != nil {
		s.run("kms apikey create --name "+name+" "+flags+" --secret-out", s.Path(name+".key"))
	}
	return strings.TrimSpace(s.ReadFile(name + ".key"))
}

func (s *site) purge(id string) {
	s.t.Helper()
	s.send(call{Request: "DELETE " + keys + id + "/purge", APIKey: s.apiKey("purger", "--role KeyPurge")})
}

func writeKeyRings(s *site) {
	for _, ring := range []string{"shop", "managed", "branch", "removed"} {
		s.run("kms key-ring create " + ring)
	}
	s.createKey("invoices", "--key-ring", "shop", "--alias", "bills")
	s.createKey("moved", "--key-ring", "removed")
	s.run("kms key move moved shop")
	s.run("kms key-ring delete removed")
	s.run("kms alias create invoices receipts")
	s.run("kms alias delete invoices bills --yes")
	s.record(s.wrap("receipts"))
	s.record(call{Request: "GET " + keys + "bills", Status: http.StatusNotFound})
	s.recordGet("/api/v2/key_rings", keys+"receipts", keys+"moved", "/api/v2/keys?search=invoices")
}

func writeRegistrations(s *site) {
	s.createKey("database")
	s.run("kms registration create database crn:v1:example:private:postgres:eu:::database:a --prevent-key-deletion --description shop --metadata row")
	s.run("kms registration create database crn:v1:example:private:postgres:eu:::database:b")
	s.run("kms key sync database")
	s.record(call{Request: "DELETE " + keys + "database?force=true", Status: http.StatusConflict})
	s.recordGet(keys+"database/registrations", keys+"registrations", keys+"database")
}

func writeKeyPolicies(s *site) {
	s.createKey("quarterly", "--rotation", "3")
	s.createKey("guarded", "--dual-auth-delete", "on", "--yes")
	s.post(keys+"guarded/actions/setKeyForDeletion", nil)
	s.record(call{Request: "DELETE " + keys + "guarded", Status: http.StatusConflict})
	s.recordGet(keys+"quarterly", keys+"quarterly/policies", keys+"guarded", keys+"guarded/policies")
}

func deleteAsSecondUser(s *site) {
	s.send(call{Request: "DELETE " + keys + "guarded", APIKey: s.apiKey("second", "--role Manager")})
}

func writeAPIKeys(s *site) {
	orders, invoices := s.wrap("orders"), s.wrap("invoices")
	oneKey := s.apiKey("one-key", "--role Reader --only-key orders --until 2199-01-01")
	oneRing := s.apiKey("one-ring", "--role Writer --only-key-ring shop")
	s.record(orders.by(oneKey))
	s.record(invoices.by(oneKey).rejected(http.StatusForbidden))
	s.record(invoices.by(oneRing))
	s.record(orders.by(oneRing).rejected(http.StatusNotFound))
	payload := call{Request: "GET " + keys + "generated"}
	s.record(payload.by(s.apiKey("reader-plus", "--role ReaderPlus")))
	s.record(payload.by(s.apiKey("reader", "--role Reader")).rejected(http.StatusForbidden))
	s.record(payload.by(s.apiKey("second", "--role Manager")))

	s.run("tke apikey-add --name ordered --keynum 1,2 --secret-out", s.Path("ordered.key"))
	s.record(payload.by(s.apiKey("ordered", "")))
	ended := s.apiKey("ended", "--role Manager")
	s.run("kms apikey delete ended --yes")
	s.record(call{Request: "GET " + transit + "keys/orders", APIKey: ended, Status: http.StatusForbidden})
	s.recordGet(admin + "apikeys")
	s.keep(s.accessToken(oneKey))
}

// useAccessToken uses a token that the release has issued less than an hour ago.
func useAccessToken(s *site) {
	status, _ := s.exchange("GET", keys+"orders/metadata", http.Header{"Authorization": {"Bearer " + kept[string](s)}, "Bluemix-Instance": {s.Instance}}, nil)
	s.equal("the status", status, http.StatusOK)
}

// writeImportToken keeps key material that is encrypted for the token. The keystore with /api/v2
// retrieves the same token.
func writeImportToken(s *site) {
	s.run("kms import-token create --expiration 24h --max-retrievals 500")
	token, err := s.KMS().RetrieveImportToken(s.t.Context())
	s.must(err)
	s.keepImport(token)
}

func (s *site) keepImport(token client.ImportToken) {
	payload, e, err := token.Encrypt([]byte(material))
	s.must(err)
	s.keep(object{"name": "securely", "extractable": false, "payload": payload, "encryptionAlgorithm": e.Algorithm, "encryptedNonce": e.EncryptedNonce, "iv": e.IV})
}

func useImportToken(s *site) { s.mustImport(s.APIKey) }

func (s *site) mustImport(apiKey string) {
	made := s.send(call{Request: "POST /api/v2/keys", APIKey: apiKey, Body: object{
		"metadata":  object{"collectionType": "application/vnd.ibm.kms.key+json", "collectionTotal": 1},
		"resources": []object{kept[object](s)},
	}})
	s.equal("the HMAC with the imported key", s.hmac(s.field(made, "resources", 0, "id")), s.hmac("bulk"))
}

// hmac returns a value that depends only on the material of the current version of a root key.
func (s *site) hmac(key string) string {
	s.t.Helper()
	text := s.field(s.post(transit+"hmac/"+key, object{"input": encode(message)}), "data", "hmac")
	return text[strings.LastIndex(text, ":")+1:]
}

func writeInstancePolicies(s *site) {
	s.run("kms instance-policy set --rotation 6 --dual-auth-delete off --metrics on --create-standard-key off --enforce-token on " +
		"--allowed-ip 127.0.0.0/8,::1,192.0.2.0/24 --allowed-network private-only")
	s.record(call{Request: "POST /api/v2/keys", Status: http.StatusConflict, Body: object{
		"metadata":  object{"collectionType": "application/vnd.ibm.kms.key+json", "collectionTotal": 1},
		"resources": []object{{"name": "forbidden", "extractable": true}},
	}})
	s.recordGet("/api/v2/instance/policies")
}
