//go:build cgo

package pkcs11_test

import (
	"fmt"
	"os"
	"strings"

	"github.com/stretchr/testify/require"
)

// This file checks what an operator meets while setting up an application.

const tool = `pkcs11-tool --module "$MODULE" `

// failure runs a script that must end with status 1, and not by a signal. It returns all that the
// script prints.
func (e *env) failure(script string) string {
	e.Helper()
	out, err := e.command("bash", "-c", script).CombinedOutput()
	require.EqualError(e, err, "exit status 1", "%s:\n%s", script, out)
	return string(out)
}

// checkLimits shows that the module ends no application whose limits are too low, and works a
// little above the limits that it asks for.
func checkLimits(e *env) {
	e.useTokens(e.newLabel())
	for option, value := range map[string]int{"-f": 1000, "-v": 400_000, "-d": 50_000, "-n": 7} {
		require.Regexp(e, `(?s)too low.*\(ulimit `+option+`\).*CKR_GENERAL_ERROR`, e.failure(fmt.Sprintf("ulimit %s %d; %s --list-slots", option, value, tool)))
	}
	require.Contains(e, e.shell("ulimit -f 32000 -v 2200000 -d 280000 -n 24; "+tool+"--list-slots"), "token label")
}

// checkSetUp runs the commands with which docs/use/pkcs11.md sets up a token, and then makes the
// mistakes that the module must explain.
func checkSetUp(e *env) {
	e.write("tumbler", fmt.Sprintf("#!/bin/sh\nexec %q \"$@\"\n", e.cluster.Binary()))
	e.write("so-pin.txt", officerPIN+"\n")
	e.write("pin.txt", userPIN+"\n")
	e.variables = append(append(e.variables, e.cluster.Env()...), "PATH="+e.dir+":"+os.Getenv("PATH"))
	out := e.shell(recipe("Set up")[0])
	require.Regexp(e, `token label +: web\n`, out)
	require.Equal(e, 1, strings.Count(out, "token label"), "the application sees only its token")
	require.NotContains(e, out, "tumbler-pkcs11:")
	e.variables = append(e.variables, "TUMBLER_PKCS11_CONFIG=pkcs11.yaml", "PIN=a new PIN")

	require.Contains(e, e.failure(tool+"--login --login-type so --so-pin "+officerPIN+" --init-pin --new-pin 1234"), "--so-api-key-file")
	e.shell(recipe("A forgotten PIN")[0] + tool + `--login --pin "$PIN" --keygen --key-type AES:32 --label open`)
	_, privateKey, _ := strings.Cut(recipe("pkcs11-tool")[0], "\n")
	require.Regexp(e, `\ndata .* private  .*\nopen .* public \(needs no PIN\)`, e.shell(privateKey+"tumbler pkcs11 token show web"))

	e.write("typo.yaml", strings.Replace(e.read("pkcs11.yaml"), "- web", "- wbe", 1))
	require.Regexp(e, `the token "wbe" .* \["web"\]`, e.failure("TUMBLER_PKCS11_CONFIG=typo.yaml "+tool+"--list-slots"))
	require.Contains(e, e.failure("cp so.key web.key; "+tool+"--list-slots"), "reload or restart", "that API key is deleted")
	e.shell("tumbler kms apikey delete web --yes; tumbler pkcs11 token delete web --force --yes") // for the next run
}
