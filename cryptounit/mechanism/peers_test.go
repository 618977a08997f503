package mechanism

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/tests/fixtures/need"
)

// This file has the other implementations: the program openssl, and the test vectors of Project
// Wycheproof.

var everything = flag.Bool("everything", false, "check all test vectors and not only a sample, and generate large keys too")

// openssl runs the program, and returns its output. An argument that is a []byte becomes the name
// of a file with these bytes. A string can have several arguments.
func openssl(t *testing.T, arguments ...any) []byte {
	t.Helper()
	need.Programs(t, "openssl")
	var words []string
	dir := t.TempDir()
	for i, argument := range arguments {
		if content, ok := argument.([]byte); ok {
			name := fmt.Sprint(i)
			if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
				t.Fatal(err)
			}
			argument = name
		}
		words = append(words, strings.Fields(argument.(string))...)
	}
	var messages bytes.Buffer
	command := exec.CommandContext(t.Context(), "openssl", words...)
	command.Dir, command.Stderr = dir, &messages
	out, err := command.Output()
	if err != nil {
		t.Fatalf("openssl %s: %v\n%s%s", strings.Join(words, " "), err, out, &messages)
	}
	return out
}

var hashName = regexp.MustCompile(`SHA_?\d+(_\d+)?`)

// hashIn returns OpenSSL's name for the hash function in the name of a mechanism, or sha256 if it
// has none.
func hashIn(name string) string {
	if found := hashName.FindString(name); found != "" {
		return strings.NewReplacer("SHA_", "sha", "SHA", "sha", "_", "-").Replace(found)
	}
	return "sha256"
}

// moduleDirs has the directories of the modules in scripts/vectors.mod, by their paths. The first
// call downloads them.
var moduleDirs = sync.OnceValue(func() map[string]string {
	command := exec.Command("go", "mod", "download", "-json", "-modfile=scripts/vectors.mod",
		"github.com/c2sp/wycheproof", "github.com/miekg/pkcs11", "github.com/IBM-Cloud/hpcs-grep11-go") // and not the modules that they need
	command.Dir, command.Stderr = "../..", os.Stderr
	dirs := map[string]string{}
	for decoder := json.NewDecoder(bytes.NewReader(must(command.Output()))); decoder.More(); {
		var module struct{ Path, Dir string }
		must(0, decoder.Decode(&module))
		dirs[module.Path] = module.Dir
	}
	return dirs
})

type hexBytes []byte

func (h *hexBytes) UnmarshalText(text []byte) (err error) {
	*h, err = hex.AppendDecode(nil, text)
	return err
}

// vector is a test of Wycheproof. Each file uses some of the fields.
type vector struct {
	TcID                                     int
	Result                                   string // valid, invalid or acceptable
	Flags                                    []string
	Key, IV, AAD, Msg, Ct, Tag, Sig, Label   hexBytes
	Ctx, Public, Private, Shared, Seed, C, K hexBytes
	Ek                                       hexBytes

	file  string
	group *vectorGroup
}

type vectorGroup struct {
	TagSize, SLen                              uint64
	PublicKeyDer, PrivateKeyPkcs8, PrivateSeed hexBytes
	PublicKey                                  json.RawMessage
	Tests                                      []vector
}

func (v vector) String() string { return fmt.Sprintf("%s, vector %d %v", v.file, v.TcID, v.Flags) }

// publicKey returns a part of the group's public key, or all of it if part is empty.
func (v vector) publicKey(part string) (value hexBytes) {
	text := v.group.PublicKey
	if part != "" {
		var parts map[string]json.RawMessage
		must(0, json.Unmarshal(text, &parts))
		text = parts[part]
	}
	must(0, json.Unmarshal(text, &value))
	return value
}

// wycheproof returns the vectors of a file. For public-key algorithms, which are slow, it returns
// a sample: of those with the same result and flags, the numbers 1, 4, 16, 64 and so on.
func wycheproof(t *testing.T, name string) (vectors []vector) {
	var file struct{ TestGroups []*vectorGroup }
	must(0, json.Unmarshal(must(os.ReadFile(filepath.Join(moduleDirs()["github.com/c2sp/wycheproof"], "testvectors_v1", name+"_test.json"))), &file))
	seen, wantsAll := map[string]int{}, *everything || strings.HasPrefix(name, "aes_") || strings.HasPrefix(name, "hmac_")
	for _, group := range file.TestGroups {
		for _, v := range group.Tests {
			kind := fmt.Sprint(v.Result, v.Flags)
			seen[kind]++
			if n := seen[kind]; wantsAll || n&(n-1) == 0 && n%3 == 1 {
				v.file, v.group = name, group
				vectors = append(vectors, v)
			}
		}
	}
	if len(vectors) == 0 {
		t.Fatalf("%s has no vectors", name)
	}
	return vectors
}

// judge compares a result with what the vector expects.
func (v vector) judge(t *testing.T, want, got []byte, err error) {
	t.Helper()
	switch {
	case err == nil && v.Result == "invalid":
		t.Errorf("%v is not valid, but was accepted", v)
	case err == nil:
		wantBytes(t, v.String(), got, want)
	case v.Result == "valid" || ck.CodeOf(err) == ck.CKR_GENERAL_ERROR:
		t.Errorf("%v: %v", v, err)
	}
}
