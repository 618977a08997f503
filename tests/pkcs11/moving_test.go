//go:build cgo

package pkcs11_test

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"

	"tumbler/tests/harness"
)

// withOfficer creates a token in a cluster, and returns a check in the same directory whose
// programs can log in to it as the user and as the security officer.
func (e *env) withOfficer(c *harness.Cluster) *env {
	in, label := *e, e.newLabel()
	e.write("tumbler", fmt.Sprintf("#!/bin/sh\nexec %q \"$@\"\n", c.Binary()))
	e.write("so-pin.txt", officerPIN)
	e.write("pin.txt", userPIN)
	in.variables = slices.Concat(e.variables, c.Env(), []string{
		"PATH=" + e.dir + ":" + os.Getenv("PATH"), "TOKEN=" + label, "SO_PIN=" + officerPIN, "TUMBLER_PKCS11_CONFIG=" + label + ".yaml",
	})
	in.shell(`tumbler pkcs11 token create "$TOKEN" --so-pin-file so-pin.txt --pin-file pin.txt; ` + movingRecipe("The security officer's API key")[0])
	return &in
}

func movingRecipe(heading string) []string { return recipeIn("moving-keys.md", heading) }

// checkMovingAKey moves a key to a second cluster. There the user tries to read it.
func checkMovingAKey(e *env) {
	second := harness.NewCluster(e.T, 2, 1)
	if strings.Contains(e.Name(), "modern") {
		second.MustRun("kms", "mechanisms", "set", "--profile", "modern", "--yes")
	}
	source, target, blocks := e.withOfficer(e.cluster), e.withOfficer(second), movingRecipe("Between two clusters")
	target.shell(blocks[0] + blocks[1])
	source.shell(blocks[2])
	listed := source.shell(`tumbler pkcs11 token show "$TOKEN"`)
	require.Contains(e, listed, `Extractable only by trusted keys: ["ca"]`)
	require.Contains(e, listed, `Trusted: ["transport"]`)
	require.Contains(e, target.shell(blocks[3]), "Verified OK")

	const (
		receiver  = `find("receiver", CKO_PRIVATE_KEY), Path("transport").read_bytes(), `
		transport = `s.unwrapKey(` + receiver + `hidden, oaep), Path("wrapped").read_bytes(), `
	)
	for _, attempt := range []struct {
		in         *env
		call, code string
	}{
		{source, `s.wrapKey(s.generateKey(aes + true(CKA_WRAP, CKA_TOKEN)), find("ca", CKO_PRIVATE_KEY), kwp)`, "CKR_KEY_NOT_WRAPPABLE"},
		{source, `s.decrypt(find("transport", CKO_SECRET_KEY), Path("wrapped").read_bytes(), kwp)`, "CKR_KEY_FUNCTION_NOT_PERMITTED"},
		{target, `s.decrypt(` + receiver + `oaep)`, "CKR_KEY_FUNCTION_NOT_PERMITTED"},
		{target, `s.unwrapKey(` + receiver + `hidden + true(CKA_DECRYPT), oaep)`, "CKR_TEMPLATE_INCONSISTENT"},
		{target, `s.decrypt(` + transport + `kwp)`, "CKR_KEY_FUNCTION_NOT_PERMITTED"},
		{target, `s.unwrapKey(` + transport + `true(CKA_TOKEN, CKA_EXTRACTABLE), kwp)`, "CKR_TEMPLATE_INCONSISTENT"},
		{target, `s.unwrapKey(` + transport + `false(CKA_TOKEN), kwp)`, "CKR_TEMPLATE_INCONSISTENT"},
	} {
		e.write("attempt.py", e.read("move.py")+attempt.call+"\n")
		require.Contains(e, attempt.in.failure("/usr/bin/python3 attempt.py none"), attempt.code, attempt.call)
	}
}

func checkTrustedCertificate(e *env) {
	require.Regexp(e, `(?s)Label: root.*CKA_TRUSTED`, e.withOfficer(e.cluster).shell(movingRecipe("Trusted certificates")[0]))
}
