package rest_test

import (
	"testing"

	"tumbler/fsm"
)

func TestMinDecryptionVersionHoldsForEveryUse(t *testing.T) {
	v := newVault(t)
	const data, setting = "c2VjcmV0", "min_decryption_version"
	input := object{"input": data, "key_version": 1}
	old := object{"ciphertext": v.must("encrypt/root", object{"plaintext": data}).text("ciphertext")}
	uses := map[string]object{
		"decrypt/root": old, "rewrap/root": old, "hmac/root": input, "sign/signer": input,
		"encrypt/root":         {"plaintext": data, "key_version": 1},
		"datakey/wrapped/root": {"key_version": 1},
		"verify/root":          {"input": data, "hmac": v.must("hmac/root", input).text("hmac")},
		"verify/signer":        {"input": data, "signature": v.must("sign/signer", input).text("signature")},
	}
	writer := v.as(fsm.Grant{Role: "Writer"})
	for _, key := range []string{"keys/root", "keys/signer"} {
		v.must(key+"/rotate", nil)
		writer.must(key+"/config", object{setting: 1})
		v.wantError(key+"/config", object{setting: 3}, 400, "from 1 to 2")
		v.wantError(key+"/config", object{setting: -1}, 400, setting)
		v.wantError(key+"/config", object{setting: 2, "min_encryption_version": 1}, 400, "0, or at least 2")
		v.must(key+"/config", object{setting: "2"})
		writer.wantError(key+"/config", object{setting: 1}, 403, "permission denied")
		v.must(key+"/config", object{"deletion_allowed": true})
		v.wantField("GET "+key, nil, setting, 2)
		if shown := v.must("GET "+key, nil).Data["keys"].(object); len(shown) != 1 || shown["2"] == nil {
			t.Errorf("%s has the versions %v, want only 2", key, shown)
		}
	}
	for path, body := range uses {
		v.wantError(path, body, 400, "disallowed by policy (too old)")
	}
	v.wantField("encrypt/root", object{"plaintext": data}, "key_version", 2)
	v.must("keys/root/config", object{setting: 0})
	v.must("keys/signer/config", object{setting: 1})
	for path, body := range uses {
		v.must(path, body)
	}
}
