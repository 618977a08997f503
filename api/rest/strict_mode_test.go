package rest_test

import (
	"crypto/fips140"
	"testing"

	"tumbler/tests/fixtures/level"
)

// `make test-fips` also runs this test in strict mode.
func TestStrictModeSignsWithRSA(t *testing.T) {
	v := newVault(t)
	v.must("keys/rsa", object{"type": "rsa-2048"})
	for _, padding := range []string{"pss", "pkcs1v15"} {
		for _, hash := range []string{"sha2-224", "sha2-256", "sha2-384", "sha2-512"} {
			body := object{"input": message, "signature_algorithm": padding, "hash_algorithm": hash}
			body["signature"] = v.must("sign/rsa", body).text("signature")
			v.wantField("verify/rsa", body, "valid", true)
		}
	}
	if fips140.Enforced() {
		v.wantError("sign/rsa", object{"input": message, "salt_length": 33}, 400, "strict FIPS mode")
	}
}

func TestStrictModeImportsKeys(t *testing.T) {
	level.FIPS(t)
	t.Run("ImportedKeyDecryptsWhatVaultEncrypted", TestImportedKeyDecryptsWhatVaultEncrypted)
}
