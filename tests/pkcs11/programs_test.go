//go:build cgo

package pkcs11_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// programChecks run on the quiet cluster, and on the disturbed one.
var programChecks = append([]check{
	{"grep11-examples", checkExamples},
	{"crypto11", checkCrypto11},
	{"crypto11-threads", checkCrypto11Threads},
	{"pkcs11-tool-test", checkSelfTest},
	{"c-program", checkCalls},
	{"threads", checkThreads},
}, recipeChecks...)

var recipeChecks = []check{
	{"pkcs11-tool", recipeCheck("pkcs11-tool", "Signature is valid")},
	{"p11tool", recipeCheck("p11tool", `Verifying against public key in the token\.\.\. ok`)},
	{"openssl", recipeCheck("OpenSSL", "Verified OK", "self-signature verify OK")},
	{"java", func(e *env) {
		e.disturbOnlyInLongForm()
		recipeCheck("Java", "verified: true", "decrypted: hello")(e)
	}},
	{"ssh", checkSSH},
	{"nginx", func(e *env) { checkNginx(e, recipe("OpenSSL")[0]+recipe("nginx")[0]) }},
}

// quietRecipeChecks do not run on the disturbed cluster.
var quietRecipeChecks = []check{
	{"set-up", checkSetUp},
	{"p11tool-import", func(e *env) {
		e.useTokens(e.newLabel())
		e.shell(recipe("p11tool")[2])
	}},
}

// newModuleRecipeChecks are like newModuleChecks, for recipes.
var newModuleRecipeChecks = []check{
	{"moving-a-key", checkMovingAKey},
	{"trusted-certificate", checkTrustedCertificate},
	{"always-auth", recipeCheck("A PIN for each signature", "Signature is valid", "always authenticate")},
	{"java-oaep", recipeCheck("Java and OAEP", "decrypted: hello")},
	{"nginx-provider", func(e *env) {
		// Debian lacks pkcs11-provider. Without its library, only checkSessionCopies makes its
		// calls.
		level.OnRequest(e, os.Getenv("PKCS11_PROVIDER") != "")
		checkNginx(e, strings.Join(recipe("nginx with pkcs11-provider"), ""))
	}},
}

// checkSelfTest runs the tests of pkcs11-tool, which need the profile compatible.
func checkSelfTest(e *env) {
	e.useTokens(e.newLabel())
	e.shell(recipe("pkcs11-tool")[0])
	e.repeat(func() {
		require.Regexp(e, `(?s)Signatures.*RSA-PKCS: OK.*Decryption.*RSA-PKCS: OK.*No errors`, e.shell(tool+`--login --pin "$PIN" --test`))
	})
}

// checkKeytoolDefaults lets keytool generate a session key, and copy it to the token.
func checkKeytoolDefaults(e *env) {
	e.useTokens(e.newLabel())
	e.shell(strings.Replace(strings.Join(recipe("Java"), ""), "-providerarg keytool.cfg", "-providerarg java.cfg", 1))
}

// recipe returns the shell blocks below a heading of docs/use/pkcs11.md.
func recipe(heading string) []string { return recipeIn("pkcs11.md", heading) }

func recipeIn(page, heading string) (blocks []string) {
	_, section, _ := strings.Cut(string(must(os.ReadFile("../../docs/use/"+page))), "# "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n##")
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(section, -1) {
		blocks = append(blocks, block[1])
	}
	return blocks
}

func (e *env) shell(script string) string {
	e.Helper()
	return e.execute("bash", "-euo", "pipefail", "-c", script)
}

// recipeCheck runs a recipe with a new token. Its first block makes keys, and its second block uses
// them. The output of that must match the patterns.
func recipeCheck(heading string, patterns ...string) func(*env) {
	return func(e *env) {
		blocks := recipe(heading)
		e.useTokens(e.newLabel())
		e.variables = append(e.variables, "JAVA_TOOL_OPTIONS=-XX:TieredStopAtLevel=1 -XX:+UseSerialGC") // Java starts faster
		e.shell(blocks[0])
		e.repeat(func() {
			out := e.shell(blocks[1])
			for _, pattern := range patterns {
				require.Regexp(e, pattern, out)
			}
		})
	}
}

// showLogIfFailed is deferred. It prints the end of the log of a server that is no child of this
// process, or that serves only one connection. Its clients fail at once if it has ended.
func (e *env) showLogIfFailed(name string) {
	if log, err := os.ReadFile(filepath.Join(e.dir, name)); err == nil && e.Failed() {
		e.Logf("%s ends with:\n%s", name, log[max(len(log)-4000, 0):])
	}
}

// checkSSH logs in to an sshd that accepts only the key in the token.
func checkSSH(e *env) {
	blocks := recipe("ssh")
	e.useTokens(e.newLabel())
	e.shell(tool + `--login --pin "$PIN" --keypairgen --key-type EC:prime256v1 --id 09 --label "not ssh"; ` + blocks[0])
	require.Regexp(e, `^\S+ \S+ ssh\n$`, e.read("authorized_keys"), "no other key of the token is authorized")
	e.execute("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "host_key")
	e.write("sshd_config", fmt.Sprintf("HostKey %[1]s/host_key\nAuthorizedKeysFile %[1]s/authorized_keys\nAuthenticationMethods publickey\nStrictModes no\n", e.dir))
	if os.Getuid() == 0 {
		require.NoError(e, os.MkdirAll("/run/sshd", 0o755)) // sshd needs it, and its service would create it
	}
	listener := must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	defer listener.Close()
	e.write("ssh_config", fmt.Sprintf("HostName 127.0.0.1\nPort %d\nUser %s\nIdentityFile none\nIdentityAgent none\nKexAlgorithms curve25519-sha256\n"+
		"StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n", listener.Addr().(*net.TCPAddr).Port, must(user.Current()).Username))
	defer e.showLogIfFailed("sshd.log")
	e.write("askpass", "#!/bin/sh\necho $PIN\n")
	e.variables = append(e.variables, "SSH_ASKPASS="+e.dir+"/askpass", "SSH_ASKPASS_REQUIRE=force")
	e.repeat(func() {
		sshd := e.command("/usr/sbin/sshd", "-i", "-f", "sshd_config", "-E", "sshd.log")
		var server errgroup.Group
		server.Go(func() error {
			conn, err := listener.AcceptTCP()
			if err != nil {
				return err
			}
			socket, err := conn.File()
			if err != nil {
				return err
			}
			sshd.Stdin, sshd.Stdout = socket, socket
			return errors.Join(sshd.Start(), socket.Close(), conn.Close())
		})
		require.Contains(e, e.shell(`ssh() { command ssh -F ssh_config "$@"; }; `+blocks[1]), "logged in\n")
		require.NoError(e, server.Wait())
		_ = sshd.Wait() // it fails when the client disconnects
	})
	require.Contains(e, e.read("sshd.log"), "Accepted publickey")
}

// checkNginx is checkHandshakes with a new token.
func checkNginx(e *env, start string) {
	e.useTokens(e.newLabel())
	checkHandshakes(e, start)
}

// checkHandshakes makes full TLS handshakes with nginx, 1,000 in the long form. Both of its workers
// must serve some, and no worker may be replaced.
func checkHandshakes(e *env, start string) {
	const clients = 8
	handshakes := level.Pick(100, 1000)
	port := must(harness.FreeBasePort(1)) + 10 // that of the first node, if a cluster had this base
	e.variables = append(e.variables, fmt.Sprint("PORT=", port), "PATH="+os.Getenv("PATH")+":/usr/sbin")
	defer e.showLogIfFailed("error.log")
	e.shell(start)
	defer func() {
		// The group also has the workers of a master that has ended.
		assert.NoError(e, syscall.Kill(-must(strconv.Atoi(strings.TrimSpace(e.read("nginx.pid")))), syscall.SIGTERM))
	}()
	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "www.example.com", CurvePreferences: []tls.CurveID{tls.X25519}} // it resumes no session
	require.True(e, config.RootCAs.AppendCertsFromPEM([]byte(e.read("cert.pem"))))
	var mu sync.Mutex
	served := map[string]int{}
	e.repeat(func() {
		group, ctx := errgroup.WithContext(e.Context())
		group.SetLimit(clients)
		for i := 0; i < handshakes && ctx.Err() == nil; i++ {
			group.Go(func() error {
				worker, err := get(fmt.Sprint("127.0.0.1:", port), config)
				mu.Lock()
				defer mu.Unlock()
				served[worker]++
				return err
			})
		}
		require.NoError(e, group.Wait())
		require.Len(e, served, 2, "the answers of the workers")
	})
}

// get returns the first page of a server, through a new connection.
func get(address string, config *tls.Config) (string, error) {
	transport := &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}
	answer, err := (&http.Client{Transport: transport, Timeout: programTimeout}).Get("https://" + address)
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	page, err := io.ReadAll(answer.Body)
	return string(page), err
}

// buildCalls builds testdata/calls.c with the headers of OASIS, not with those of the module.
func buildCalls(program string) (string, error) {
	headers, err := outputOf("go", "list", "-m", "-f", "{{.Dir}}", "github.com/miekg/pkcs11")
	if err == nil {
		_, err = outputOf("gcc", "-Wall", "-Werror", "-I", headers, "-o", program, "testdata/calls.c", "-ldl")
	}
	return program, err
}

func checkCalls(e *env) {
	program := must(e.calls())
	e.useTokens(e.newLabel())
	e.repeat(func() {
		const withoutConfig = "tumbler-pkcs11: open .*: no such file .*\n" // from its last C_Initialize
		require.Regexp(e, "^generation 2 is done\ngeneration 1 is done\n"+withoutConfig+"generation 0 is done\n$", e.execute(program))
	})
}

// checkThreads keeps calls under way on every node, so that each kill hits some. The other programs
// mostly wait for one call at a time.
func checkThreads(e *env) {
	const threads, calls = 24, 50
	first, mac := e.loggedIn(), with(p11.CKM_SHA256_HMAC, nil)
	key := first.importSecret(p11.CKK_GENERIC_SECRET, secret)
	e.repeat(func() {
		var group errgroup.Group
		for range threads {
			s := e.open(first.slot, 0)
			group.Go(func() error {
				for range calls {
					if err := s.verify(mac, key, message, hmacOf(message)); err != nil {
						return err
					}
				}
				return e.lib.CloseSession(s.handle)
			})
		}
		require.NoError(e, group.Wait())
	})
}
