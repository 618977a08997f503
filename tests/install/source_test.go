package install_test

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

var _ = flag.Bool("source", false, "has no effect: the tests that install from a clone run without -short")

// user is somebody with a directory of their own, and without the settings of the make that runs
// this test.
type user struct {
	t         *testing.T
	home      string
	settings  string // commands of bash that run before each script
	sourceURL string
}

func newUser(t *testing.T) *user {
	level.CI(t)
	level.WithoutRace(t)
	need.Programs(t, "git", "make", "gcc", "man", "groff")
	port, err := harness.FreeBasePort(3)
	if err != nil {
		t.Fatal(err)
	}
	u := &user{t: t, home: filepath.Join(t.TempDir(), "a user"), sourceURL: "file://" + must(t, "git", "rev-parse", "--show-toplevel")}
	u.settings = fmt.Sprintf(`set -eo pipefail; unset MAKEFLAGS MAKELEVEL PREFIX DESTDIR SUDO_USER CGO_ENABLED GOEXPERIMENT
		mkdir -p '%s'; cd '%[1]s'; export PATH="$PWD/prefix/bin:$PATH" TUMBLER_DEV_PORT=%d; `, u.home, port)
	t.Cleanup(func() { _, _ = try("bash", "-c", u.settings+"tumbler dev down") }) // there may be no cluster
	return u
}

// expect runs a script, whose output must match each regular expression. It returns the output.
func (u *user) expect(script string, patterns ...string) string {
	u.t.Helper()
	out := must(u.t, "bash", "-c", u.settings+script)
	for _, pattern := range patterns {
		find(u.t, out, pattern)
	}
	return out
}

const startCluster = "tumbler dev up --nodes 2+1; . .dev-cluster/env; tumbler kms key create --name orders --alias orders; "

func TestTheInstalledProgramRotatesWithoutItsSource(t *testing.T) {
	u := newUser(t)
	u.expect("git clone --quiet '"+u.sourceURL+`' clone; umask 077; make -C clone install PREFIX="$PWD/prefix"`, "^Installed tumbler ")

	// A packager's directory gets the same files. sudo, which has no Go, installs what is built.
	u.expect(`PATH=/usr/bin:/bin make -C clone install DESTDIR="$PWD/staged" PREFIX=/opt/tumbler; diff -r prefix staged/opt/tumbler`)
	u.expect(`make -C clone uninstall DESTDIR="$PWD/staged" PREFIX=/opt/tumbler; echo "left: [$(find staged -type f)]"`, `^left: \[\]$`)
	// sudo builds nothing, also if it has Go. If a file is missing, nothing is installed.
	u.expect(`rm clone/bin/tumbler-cards; SUDO_USER=user make -C clone install PREFIX="$PWD/partial" || test ! -e partial`, "are not built")
	u.expect("! SUDO_USER=user make -C clone install PREFIX=relative", "must be an absolute path")
	u.expect(`rm -rf clone; echo "private: [$(find prefix -mindepth 1 ! -perm -o=r)]"`, `^private: \[\]$`)

	u.expect(startCluster + "echo 'a secret' | tumbler kms key wrap orders --in - >secret.wrapped")
	u.expect(". .dev-cluster/env; tumbler tke auto-mk-rotate; tumbler kms key unwrap orders --in secret.wrapped",
		"Master key rotation successful", "^a secret$")
	const status = "until tumbler cluster status || [ $SECONDS -gt 120 ]; do sleep 1; done; "
	if out := u.expect(". .dev-cluster/env; tumbler --version; tumbler-cards version; "+status+"cat .dev-cluster/node-1/log",
		"with smart cards", "^HEALTHY", "the node has started"); strings.Contains(out, "erase keys") {
		t.Errorf("the installed programs must erase keys:\n%s", out)
	}
	u.expect("LD_PRELOAD=libtumbler-pkcs11.so LD_LIBRARY_PATH=prefix/lib cat /proc/self/maps", `/lib/libtumbler-pkcs11\.so$`)

	// man finds the pages beside a directory of PATH.
	u.expect("man tumbler-tke-auto-mk-rotate", `--policy POLICY`)
	u.expect("man tumbler-cards", `^COMMANDS`)
	u.expect(`echo "faults: [$(zcat prefix/share/man/man1/* | groff -k -man -Tutf8 -ww -z 2>&1)]"`, `^faults: \[\]$`)
}

// TestAnotherModuleImportsTheClient follows docs/use/go-package.md. Git reads the URL of that page
// as this repository, and may use no network.
func TestAnotherModuleImportsTheClient(t *testing.T) {
	u := newUser(t)
	page, err := os.ReadFile(filepath.Join(root, "docs/use/go-package.md"))
	if err != nil {
		t.Fatal(err)
	}
	commands, example := find(t, string(page), "(?s)^```sh\n(.*?)^```"), find(t, string(page), "(?s)^```go\n(.*?)^```")
	u.expect("git clone --quiet '" + u.sourceURL + `' clone; git -C clone checkout --quiet -B main; make -C clone install CARDS= PREFIX="$PWD/prefix"
		git config --file gitconfig "url.file://$PWD/clone.insteadOf" https://git.example.com/keys/tumbler
		git config --file gitconfig protocol.allow never; git config --file gitconfig protocol.file.allow always
		mkdir shop; cd shop; go mod init example.com/shop`)
	if err := os.WriteFile(filepath.Join(u.home, "shop/main.go"), []byte(example), 0o600); err != nil {
		t.Fatal(err)
	}
	// The tutorial shares this module and this cluster.
	tutorial, err := os.ReadFile(filepath.Join(root, "docs/use/tutorial.md"))
	if err != nil {
		t.Fatal(err)
	}
	block := func(heading, language string) string {
		return find(t, string(tutorial), "(?s)^## "+heading+"\n.*?^```"+language+"\n(.*?)^```")
	}
	u.expect("mkdir shop/envelope; cat >shop/envelope/main.go <<'END'\n" + block("Write the program", "go") + "END\n")
	// The module cache is a new one, which takes other modules from the usual one. The short form
	// builds with the settings of the tests, so that most packages are compiled already.
	settings := level.Pick(fmt.Sprintf(`GOEXPERIMENT=%q GOFLAGS="$GOFLAGS -modcacherw -trimpath"`, os.Getenv("GOEXPERIMENT")), "GOFLAGS='-modcacherw -trimpath'")
	u.expect(`export GIT_CONFIG_GLOBAL="$PWD/gitconfig" GOPROXY="file://$(go env GOMODCACHE)/cache/download,$(go env GOPROXY)"
		export GOMODCACHE="$PWD/modules" ` + settings + "; cd shop; " + commands + "go build; " + block("Write the program", "sh"))
	u.expect("rm -rf clone; "+startCluster+"shop/shop; cd shop; "+block("Encrypt a file", "sh")+block("Replace the master key", "sh"),
		"^a data key$", "^Master key rotation successful", "^Meet at noon.$")
}
