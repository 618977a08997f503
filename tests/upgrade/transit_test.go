package upgrade_test

import "net/http"

const mount = "/v1/team-keys/"

// writeMount makes a mount with a key of each further type, and with each use of a context.
func writeMount(s *site) {
	s.post("/v1/sys/mounts/team-keys", object{"type": "transit", "description": "of a team"})
	for name, settings := range map[string]object{
		"aes128":     {"type": "aes128-gcm96"},
		"chacha":     {"type": "chacha20-poly1305"},
		"derived":    {"derived": true},
		"convergent": {"derived": true, "convergent_encryption": true},
		"rsa":        {"type": "rsa-2048"},
	} {
		s.post(mount+"keys/"+name, settings)
		sealed := s.post(mount+"encrypt/"+name, object{"plaintext": encode(message), "context": encode("tenant")})
		s.record(call{Request: "POST " + mount + "decrypt/" + name, Body: object{"ciphertext": s.field(sealed, "data", "ciphertext"), "context": encode("tenant")}})
		s.recordGet(mount + "keys/" + name)
	}
	s.record(call{Request: "POST " + mount + "encrypt/convergent", Body: object{"plaintext": encode(message), "context": encode("tenant")}})
	s.post(mount+"keys/mac", object{"type": "hmac", "key_size": 48})
	s.record(call{Request: "POST " + mount + "hmac/mac", Body: object{"input": encode(message)}})
	s.recordGet("/v1/sys/mounts") // archives below level 9 also have wrapping_key, which rotations now replace
}

// writeRestoredKey trims an exportable key, and restores its backup under another name.
func writeRestoredKey(s *site) {
	s.run("kms transit set --export on")
	s.post(mount+"keys/trimmed", object{"exportable": true, "allow_plaintext_backup": true})
	first := s.field(s.post(mount+"encrypt/trimmed", object{"plaintext": encode(message)}), "data", "ciphertext")
	s.post(mount+"keys/trimmed/rotate", object{})
	s.post(mount+"keys/trimmed/config", object{"min_decryption_version": 2, "min_encryption_version": 2})
	s.post(mount+"keys/trimmed/trim", object{"min_available_version": 2})
	second := s.field(s.post(mount+"encrypt/trimmed", object{"plaintext": encode(message)}), "data", "ciphertext")
	s.post(mount+"restore/copy", object{"backup": s.field(s.get(mount+"backup/trimmed"), "data", "backup")})
	for _, name := range []string{"trimmed", "copy"} {
		s.record(call{Request: "POST " + mount + "decrypt/" + name, Body: object{"ciphertext": first}, Status: http.StatusBadRequest})
		s.record(call{Request: "POST " + mount + "decrypt/" + name, Body: object{"ciphertext": second}})
		s.recordGet(mount+"keys/"+name, mount+"export/encryption-key/"+name)
	}
	s.recordGet("/api/v2/instance/transit")
}

// writeChildToken keeps a renewed token, and its child.
func writeChildToken(s *site) {
	login := object{"role_id": "renews", "secret_id": s.apiKey("renews", "--role Reader")}
	parent := s.field(s.post("/v1/auth/approle/login", login), "auth", "client_token")
	s.send(call{Request: "POST /v1/auth/token/renew-self", APIKey: parent, Body: object{}})
	child := s.field(s.send(call{Request: "POST /v1/auth/token/create", APIKey: parent, Body: object{}}), "auth", "client_token")
	s.keep([]string{parent, child})
}

func useChildToken(s *site) {
	lookup, tokens := call{Request: "GET /v1/auth/token/lookup-self"}, kept[[]string](s)
	s.send(lookup.by(tokens[1]))
	s.send(call{Request: "POST /v1/auth/token/revoke-self", APIKey: tokens[0]})
	s.send(lookup.by(tokens[1]).rejected(http.StatusForbidden))
}
