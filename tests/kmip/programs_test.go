package kmip_test

import (
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"

	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
)

// setUpPyKMIP returns a use of Debian's PyKMIP, which is for Debian's Python. The script also makes
// the calls of TrueNAS and Barbican.
func (s *suite) setUpPyKMIP() use {
	s.cluster.ReplaceFile("pykmip.conf", s.setUp("pykmip").Settings)
	script := must(filepath.Abs("testdata/with_pykmip.py"))
	run := func(verb, input string) string {
		return outputOf(command(s.cluster.Path("pykmip"), "/usr/bin/python3", script, s.cluster.Path("pykmip.conf"), verb), input)
	}
	return func() func() {
		stored := run("store", "")
		return func() { run("open", stored) }
	}
}

// setUpOpenBao returns a use of OpenBao's seal: with the AES key of the printed settings, and with
// an RSA key and each hash function.
func (s *suite) setUpOpenBao() use {
	printed, seal := s.setUp("openbao"), s.cluster.Path("openbao-seal")
	outputOf(exec.Command("go", "build", "-C", "openbao", "-cover=false", "-ldflags=-s -w", "-o", seal, "."), "")
	withAES := map[string]string{}
	for _, line := range regexp.MustCompile(`(?m)^\s*(\w+)\s*= "(.*)"$`).FindAllStringSubmatch(printed.Settings, -1) {
		withAES[line[1]] = line[2]
	}
	all := []map[string]string{withAES}

	r := s.newReplay(kmipclient.Identity{Certificate: must(tls.LoadX509KeyPair(printed.Files.Certificate, printed.Files.Key))})
	defer r.hangUp()
	private, public := r.createPair()
	r.change(kmip.Activate, private)
	r.change(kmip.Activate, public)
	for _, hash := range []string{"SHA256", "SHA384", "SHA512"} {
		withRSA := maps.Clone(withAES)
		withRSA["kms_key_id"], withRSA["encrypt_alg"] = private.Text(), "RSA_OAEP_"+hash
		all = append(all, withRSA)
	}
	run := func(verb string, settings map[string]string, input string) string {
		return outputOf(command(os.TempDir(), seal, verb, string(must(json.Marshal(settings)))), input)
	}
	return func() func() {
		secret := rand.Text()
		var sealed []string
		for _, settings := range all {
			sealed = append(sealed, run("seal", settings, secret))
		}
		return func() {
			for i, settings := range all {
				check.Equal(secret, run("unseal", settings, sealed[i]))
			}
		}
	}
}

// createPair creates an RSA key of 2048 bits.
func (r *replay) createPair(ofBoth ...ttlv.Item) (private, public ttlv.Item) {
	common := append([]ttlv.Item{enum(algorithm, algorithmRSA), number(length, 2048)}, ofBoth...)
	made := fields(r.do(kmip.CreateKeyPair, ttlv.Structure(ttlv.CommonTemplateAttribute, common...)), ttlv.PrivateKeyUniqueIdentifier, ttlv.PublicKeyUniqueIdentifier)
	return made[0].As(ttlv.UniqueIdentifier), made[1].As(ttlv.UniqueIdentifier)
}
