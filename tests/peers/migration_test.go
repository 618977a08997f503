package peers_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

var movedKeys = flag.Int("moved", level.Pick(60, 1000), "how many keys `tumbler migrate vault` moves")

// kinds has the fields with which Vault creates a key. The kinds at the end are slow, and so rare.
var kinds = []string{
	`"type":"aes256-gcm96"`, `"type":"aes128-gcm96","deletion_allowed":true`, `"type":"chacha20-poly1305","derived":true`,
	`"derived":true,"convergent_encryption":true`, `"type":"hmac","key_size":64`, `"type":"ed25519"`, `"type":"ed25519","derived":true`,
	`"type":"ecdsa-p256","auto_rotate_period":"720h"`, `"type":"ecdsa-p384"`, `"type":"ecdsa-p521"`, `"exportable":true,"allow_plaintext_backup":true`,
	`"type":"rsa-2048"`, `"type":"rsa-3072"`, `"type":"rsa-4096"`,
}

// A check is a request with what Vault has made, and the field that shows that it is accepted.
type check struct {
	path, body, field string
	want              any
}

// fillVault makes keys in the mount old/. It returns the checks for each version that still works,
// and those that must fail.
func fillVault(t *testing.T, vault *server) (accepted, refused []check) {
	vault.must(t, "POST", "sys/mounts/old", `{"type":"transit"}`)
	for n := range *movedKeys {
		kind, name := kinds[n%(len(kinds)-3)], fmt.Sprintf("k.%04d", n)
		if n%100 < 3 {
			kind = kinds[len(kinds)-3+n%100]
		}
		key := vault.must(t, "POST", "old/keys/"+name, "{"+kind+"}")
		versions, lowest := 1+n%4, 1+n%4/2*(n%3)/2+n%4/3
		for version := 1; version <= versions; version++ {
			if version > 1 {
				vault.must(t, "POST", "old/keys/"+name+"/rotate", "")
			}
			made := useKey(t, vault, name, key)
			if version < lowest {
				refused = append(refused, made...)
			} else {
				accepted = append(accepted, made...)
			}
		}
		vault.must(t, "POST", "old/keys/"+name+"/config", fmt.Sprintf(`{"min_decryption_version":%d,"min_encryption_version":%d}`, lowest, versions))
		if lowest > 1 && n%5 < 3 {
			vault.must(t, "POST", "old/keys/"+name+"/trim", `{"min_available_version":2}`)
		}
	}
	return accepted, refused
}

// useKey lets the current version of a key make all that it can, with and without a context.
func useKey(t *testing.T, vault *server, name string, key answer) (checks []check) {
	for _, context := range []string{`"context":"Yw==",`, ""} {
		if context == "" && key.at("data.derived") == true {
			continue
		}
		for _, use := range []struct{ needs, verb, input, field, inverse, result string }{
			{"supports_encryption", "encrypt", "plaintext", "ciphertext", "decrypt", "plaintext"},
			{"supports_signing", "sign", "input", "signature", "verify", "valid"}, {"", "hmac", "input", "hmac", "verify", "valid"},
		} {
			if use.needs == "" || key.at("data."+use.needs) == true {
				body := fmt.Sprintf(`{%s%q:"YQ=="`, context, use.input)
				made := vault.must(t, "POST", "old/"+use.verb+"/"+name, body+"}").at("data." + use.field)
				want := map[string]any{"plaintext": "YQ==", "valid": true}[use.result]
				checks = append(checks, check{"old/" + use.inverse + "/" + name, fmt.Sprintf(`%s,%q:%q}`, body, use.field, made), use.result, want})
			}
		}
	}
	return checks
}

type migration struct {
	Changed, Unchanged int
	Left               []struct{ Name, Reason string }
}

func migrateFromVault(t *testing.T, c *harness.Cluster, tumbler *server) {
	vault, stopVault := startVault(t)
	accepted, refused := fillVault(t, vault)
	environment := func(s *server) []string {
		return slices.Concat(os.Environ(), c.Environment(), []string{"VAULT_ADDR=" + s.url, "VAULT_TOKEN=" + s.token, "VAULT_CACERT=" + s.ca, "HOME=" + t.TempDir()})
	}
	sops := func(s *server, input string, args ...string) string {
		command := exec.CommandContext(t.Context(), "sops", append(args, "--input-type", "yaml", "--output-type", "yaml", "/dev/stdin")...)
		command.Env, command.Stdin, command.Stderr = environment(s), strings.NewReader(input), os.Stderr
		out, err := command.Output()
		require.NoError(t, err)
		return string(out)
	}
	file := sops(vault, "a: b\n", "encrypt", "--hc-vault-transit", vault.url+"/v1/old/keys/k.0000")

	page, err := os.ReadFile("../../docs/use/moving-from-vault.md")
	require.NoError(t, err)
	policy := strings.ReplaceAll(strings.Split(strings.Split(string(page), "```hcl")[1], "```")[0], "transit/", "old/")
	vault.must(t, "POST", "sys/policies/acl/move", fmt.Sprintf(`{"policy":%q}`, policy))
	mover := *vault
	mover.token = fmt.Sprint(vault.must(t, "POST", "auth/token/create", `{"policies":["move"]}`).at("auth.client_token"))
	command := func(flags ...string) *exec.Cmd {
		command := exec.CommandContext(t.Context(), c.Binary(), append([]string{"migrate", "vault", "--mount", "old", "--output", "json"}, flags...)...)
		command.Env, command.Stderr = environment(&mover), os.Stderr
		return command
	}
	migrate := func(flags ...string) (m migration) {
		out, err := command(flags...).Output()
		require.NoError(t, json.Unmarshal(out, &m), "%s", out)
		require.Equal(t, len(m.Left) == 0, err == nil, "%v: %s", err, out)
		return m
	}
	namesHere := func() int {
		a, err := tumbler.send("LIST", "old/keys", "")
		require.NoError(t, err)
		names, _ := a.at("data.keys").([]any)
		return len(names)
	}

	assert.Equal(t, *movedKeys, migrate("--dry-run", "--make-exportable").Changed)
	assert.Zero(t, namesHere())
	first := migrate()
	require.NotEmpty(t, first.Left)
	assert.Equal(t, []any{"not-exportable", *movedKeys, first.Changed}, []any{first.Left[0].Reason, first.Changed + len(first.Left), namesHere()})
	assert.Equal(t, false, vault.must(t, "GET", "old/keys/k.0000", "").at("data.exportable"))

	vault.must(t, "POST", "sys/quotas/rate-limit/old", `{"path":"old/","rate":100}`)
	for _, part := range []int{3, 2} {
		killed := command("--make-exportable")
		require.NoError(t, killed.Start())
		for began := time.Now(); namesHere() < *movedKeys/part; time.Sleep(10 * time.Millisecond) {
			daemon.Check(t)
			require.Less(t, time.Since(began), 5*time.Minute)
		}
		require.NoError(t, killed.Process.Kill())
		// With few keys on a busy machine, the command can be done before the signal comes.
		if err := killed.Wait(); level.IsLong() {
			require.Error(t, err, "the command was done before it was killed")
		}
	}
	last := migrate("--make-exportable")
	require.Empty(t, last.Left)
	assert.Equal(t, *movedKeys, last.Changed+last.Unchanged)
	t.Logf("after two kills %d keys were here, and %d were left to copy", last.Unchanged, last.Changed)
	vault.must(t, "DELETE", "sys/quotas/rate-limit/old", "")

	for n := range len(kinds) * 4 {
		path := fmt.Sprintf("old/keys/k.%04d", n%*movedKeys)
		theirs, ours := vault.must(t, "GET", path, "").at("data").(map[string]any), tumbler.must(t, "GET", path, "").at("data").(map[string]any)
		theirs["exportable"], theirs["allow_plaintext_backup"] = false, false
		delete(theirs, "backup_info")
		delete(ours, "restore_info")
		assert.Equal(t, theirs, ours, path)
	}

	// No key is replaced, and none counts as proved that is not the same.
	for _, kind := range []string{"aes256-gcm96", "ed25519"} {
		for _, s := range []*server{vault, tumbler} {
			s.must(t, "POST", "old/keys/twin-"+kind, fmt.Sprintf(`{"type":%q}`, kind))
		}
	}
	for _, key := range []string{"k.0004", "k.0008", "k.0012"} {
		vault.must(t, "POST", "old/keys/"+key+"/rotate", "")
	}
	tumbler.must(t, "POST", "old/keys/k.0004/rotate", "")
	tumbler.must(t, "POST", "old/keys/k.0016/rotate", "")
	vault.must(t, "POST", "old/keys/k.0003/config", `{"min_decryption_version":1}`)
	left := migrate("--make-exportable", "--only", "k.0003,k.0004,k.0008,k.0012,k.0016,missing,twin-aes256-gcm96,twin-ed25519").Left
	assert.Equal(t, "[{k.0003 switched-off} {k.0004 different} {k.0008 behind} {k.0012 behind} {missing vault-404} {twin-aes256-gcm96 different} {twin-ed25519 different}]", fmt.Sprint(left))
	assert.Equal(t, false, vault.must(t, "GET", "old/keys/twin-ed25519", "").at("data.exportable"))

	assert.Equal(t, "[{k.0020 copy-not-exportable}]", fmt.Sprint(migrate("--only", "k.0020", "--exportable").Left))
	itself := command()
	itself.Env, itself.Stderr = environment(tumbler), nil
	out, _ := itself.CombinedOutput()
	assert.Contains(t, string(out), "is this cluster")

	// The way back.
	require.Empty(t, migrate("--only", "k.0020", "--to-mount", "both/ways", "--exportable").Left)
	tumbler.must(t, "POST", "both/ways/keys/k.0020/rotate", "")
	hmac := tumbler.must(t, "POST", "both/ways/hmac/k.0020", `{"input":""}`).at("data.hmac")
	vault.must(t, "POST", "old/restore/k.0020", fmt.Sprintf(`{"force":true,"backup":%q}`, tumbler.must(t, "GET", "both/ways/backup/k.0020", "").at("data.backup")))
	assert.Equal(t, true, vault.must(t, "POST", "old/verify/k.0020", fmt.Sprintf(`{"input":"","hmac":%q}`, hmac)).at("data.valid"))

	stopVault()
	for _, check := range accepted {
		require.Equal(t, check.want, tumbler.must(t, "POST", check.path, check.body).at("data."+check.field), "%v", check)
	}
	for _, check := range refused {
		a, err := tumbler.send("POST", check.path, check.body)
		require.NoError(t, err)
		require.Contains(t, fmt.Sprint(a.at("errors")), "too old", "%v", check)
	}
	assert.Equal(t, "a: b\n", sops(tumbler, strings.ReplaceAll(file, vault.url, tumbler.url), "decrypt"))
	t.Logf("%d keys: %d ciphertexts, signatures and HMACs are accepted, and %d of old versions are refused", *movedKeys, len(accepted), len(refused))
}
