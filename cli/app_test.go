package cli

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"
	"github.com/rogpeppe/go-internal/testscript"
	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/tests/fixtures/level"
)

func TestMain(m *testing.M) {
	testscript.Main(m, map[string]func(){
		"tumbler": func() { os.Exit(Main(os.Args, command.ProcessStreams())) },
		// These programs run tumbler, and succeed only if its exit code is 1 (fails), 2 (wrong) or
		// 78 (stops). `! exec` would accept every exit code except 0.
		"fails": func() { expectExitCode(command.ExitFailed) },
		"wrong": func() { expectExitCode(command.ExitUsage) },
		"stops": func() { expectExitCode(command.ExitNeedsOperator) },
	})
}

func expectExitCode(code int) {
	if got := Main(append([]string{"tumbler"}, os.Args[1:]...), command.ProcessStreams()); got != code {
		_, _ = os.Stderr.WriteString("an unexpected exit code\n")
		os.Exit(10 + got)
	}
}

func TestScripts(t *testing.T) {
	level.CI(t)
	testscript.Run(t, testscript.Params{
		Dir:                 "testdata/script",
		UpdateScripts:       os.Getenv("UPDATE_SCRIPTS") != "",
		RequireExplicitExec: true,
		Setup: func(env *testscript.Env) error {
			env.Setenv("CLOUDTKEFILES", env.WorkDir+"/tke")
			env.Setenv("GORACE", "atexit_sleep_ms=0") // with the race detector every command would sleep for a second
			env.Setenv("TUMBLER_AGE_WORK_FACTOR", "10")
			return nil
		},
	})
}

var noon = time.Date(2026, 11, 25, 12, 0, 0, 0, time.UTC)

const testInstance = "0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10"

func testStatus() client.Status {
	return client.Status{
		Node: client.NodeStatus{Number: 1, Role: "operational", Location: "eu-de.zone-1.01.01", Version: "1.0", StartedAt: noon, Ready: true, AppliedIndex: 1234, Reconciled: true, Disk: client.Disk{Free: 2 << 30, MinFree: 512 << 20, Reserved: 64 << 20}, Clock: &client.Clock{AheadSeconds: 18000, Wrong: true}},
		Cluster: client.ClusterStatus{FeatureLevel: 3, Bootstrapped: true, ID: "11111111-1111-4111-8111-111111111111", Incarnation: 1, Instance: testInstance,
			Leader: 2, Members: 5, Alive: 4, Initialized: true, CurrentPattern: strings.Repeat("3", 64), Epoch: 1, Blobs: client.KeyCounts{SystemInternal: 1, KMS: 10000}},
		Service:  client.ServiceStatus{BlockedOperations: []string{"create", "import"}, Reason: "MASTER_KEY_ROTATION_IN_PROGRESS"},
		Rotation: &client.RotationSummary{Number: 2, Kind: "rotate", State: client.StateRewrapping, Percent: 41.5, WaitingFor: "partitions to be written"},
		Members:  testMembers(),
		Warnings: []string{"node 5 has not answered since 2026-11-25T12:00:00Z (3h05m)"},
	}
}

// testMembers returns members with long addresses and large numbers, which the tables must have
// room for.
func testMembers() (members []client.Member) {
	for n := uint32(1); n <= 5; n++ {
		members = append(members, client.Member{Number: n, Address: fmt.Sprintf("node-%d.example.com:8444", n), APIAddress: fmt.Sprintf("node-%d.example.com:8443", n),
			Role: "operational", Version: "1.0", FeatureLevel: 3, Voter: true, Leader: n == 2, Alive: true, Ready: true, AppliedIndex: 12_345_678, DiskFree: 200 << 30,
			Clock: &client.Clock{AheadSeconds: -0.2}})
	}
	members[2].Version, members[2].FeatureLevel, members[2].DiskLow, members[2].Clock = "1.1", 4, true, &client.Clock{AheadSeconds: -5184000, Wrong: true}
	members[4] = client.Member{Number: 5, Address: members[4].Address, APIAddress: members[4].APIAddress, Role: "recovery", Voter: true,
		Down: &client.Absence{Since: noon, Seconds: 11100}}
	return members
}

func TestClusterStatusText(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.answer("GET /status", func(*http.Request) any { return testStatus() })
	code, out, errs := f.run(t.Context(), "", "cluster", "status")
	if code != command.ExitDegraded || errs != "" {
		t.Errorf("the exit code is %d, and standard error has %q", code, errs)
	}
	checkGolden(t, "cluster-status.txt", out)
	checkGolden(t, "cluster-upgrade-status.txt", f.mustRun("", "cluster", "upgrade", "status"))
}

func TestUpgradeCommandsWaitForTheReleaseOfANodeThatHasJustStarted(t *testing.T) {
	parallel(t)
	for _, c := range []struct {
		command string
		alive   bool   // gossip has noticed the node already
		level   uint32 // the cluster is at level 3
		want    string
	}{
		{"finalize", false, 3, "already at feature level 3"},
		{"status", true, 4, "run `tumbler cluster upgrade finalize`"},
	} {
		f, calls := newFakeNode(t), 0
		f.answer("GET /status", func(*http.Request) any {
			s := testStatus()
			s.Members = []client.Member{{Number: 1, Alive: true, FeatureLevel: c.level}, {Number: 2, Alive: c.alive}}
			if calls++; calls > 1 {
				s.Members[1].Alive, s.Members[1].FeatureLevel = true, c.level
			}
			return s
		})
		f.answer("POST /cluster/upgrade/finalize", func(*http.Request) any { return client.Result{Unchanged: true} })
		if out := f.mustRun("", "cluster", "upgrade", c.command); !strings.Contains(out, c.want) {
			t.Errorf("%s should say %q:\n%s", c.command, c.want, out)
		}
	}
}

func TestMembersText(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	bootstrapped := false
	f.answer("GET /members", func(*http.Request) any {
		if !bootstrapped {
			return client.Members{}
		}
		return client.Members{Members: testMembers()}
	})
	before := f.mustRun("", "cluster", "members")
	bootstrapped = true
	checkGolden(t, "cluster-members.txt", before+f.mustRun("", "cluster", "members"))
}

func TestCryptoUnitsAndTheirSelection(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.answer("GET /orders/context", func(*http.Request) any { return client.OrderContext{Instance: testInstance} })
	f.answer("GET /units", func(*http.Request) any {
		return client.Units{Units: []client.Unit{{Number: 1, Role: "operational", Location: "eu-de.zone-1.01.01"}, {Number: 10, Role: "recovery", Location: "eu-de.zone-2.01.02"}}}
	})
	out := f.mustRun("", "tke", "cryptounits")
	out += f.mustRun("10\n", "tke", "cryptounit-rm")
	out += f.mustRun("", "tke", "cryptounit-add", "--units", "10,1")
	checkGolden(t, "cryptounits.txt", out)
	f.mustExit(command.ExitUsage, "3 is not a CRYPTO UNIT NUM of this instance", "1 3\n", "tke", "cryptounit-rm")
}

func TestBootstrapKeepsTheSecretInAFile(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.answer("POST /cluster/bootstrap", func(*http.Request) any {
		return client.BootstrapResult{Cluster: "c", Instance: testInstance, APIKey: client.CreatedAPIKey{ID: "1", Secret: "the-secret"}}
	})
	file := filepath.Join(t.TempDir(), "manager.key")
	for _, format := range []string{"json", "text"} {
		out := f.mustRun("", "cluster", "bootstrap", "--api-key-out", file, "--output", format)
		if strings.Contains(out, "the-secret") {
			t.Errorf("the secret is shown as well: %s", out)
		}
		data, err := os.ReadFile(file)
		info, _ := os.Stat(file)
		if err != nil || string(data) != "the-secret\n" || info.Mode().Perm() != 0o600 {
			t.Errorf("the file with the API key has %q and mode %v: %v", data, info.Mode(), err)
		}
		f.mustFail("exists already", "", "cluster", "bootstrap", "--api-key-out", file)
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
	}
	f.mustPrint("the-secret (Manager). Write it down", "", "cluster", "bootstrap")
}

func TestRejectedBootstrapLeavesNoFile(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.answer("POST /cluster/bootstrap", func(*http.Request) any {
		return &client.Error{Code: client.CodeConflict, Message: "the node belongs to a cluster already", Hint: "look at `tumbler cluster status`", Status: http.StatusConflict}
	})
	file := filepath.Join(t.TempDir(), "manager.key")
	code, _, errs := f.run(t.Context(), "", "cluster", "bootstrap", "--api-key-out", file)
	if code != command.ExitFailed || errs != "FAILED\nthe node belongs to a cluster already\nlook at `tumbler cluster status`\n" {
		t.Errorf("exit code %d: %s", code, errs)
	}
	if _, err := os.Stat(file); err == nil {
		t.Error("the rejected command left a file")
	}
}

func TestReturnCodesAreShown(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.answer("POST /cluster/leave", func(*http.Request) any {
		return &client.Error{Code: client.CodeTooFewSignatures, Message: "one signature is needed", Hint: "sign", ReturnCode: 208, ReasonCode: 3, Status: http.StatusForbidden}
	})
	code, out, errs := f.run(t.Context(), "", "cluster", "leave", "--yes", "--output", "json")
	if code != command.ExitFailed || errs != "FAILED\nError reported by EP11 crypto module.\nReturn code: 208\nReason code: 3\nError message: one signature is needed\nsign\n" {
		t.Errorf("exit code %d: %s", code, errs)
	}
	var wire struct{ Error command.JSONError }
	if err := json.Unmarshal([]byte(out), &wire); err != nil || wire.Error != (command.JSONError{Code: "too_few_signatures", Message: "one signature is needed", Hint: "sign", ReturnCode: 208, ReasonCode: 3}) {
		t.Errorf("the JSON error (decoding: %v): %s", err, out)
	}
}

func TestJoinTakesItsTokenFromTheEnvironmentOrAFile(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.answer("POST /cluster/join", func(r *http.Request) any {
		if got := decodeBody[client.JoinRequest](t, r); got != (client.JoinRequest{Address: "localhost:8444", Token: "a-token"}) {
			t.Errorf("the node got the request %+v", got)
		}
		return client.Result{}
	})
	file := filepath.Join(t.TempDir(), "token")
	mustWrite(t, file, "a-token\n")
	f.mustRun("", "cluster", "join", "--member", "localhost:8444", "--token-file", file)
	f.env["TUMBLER_JOIN_TOKEN"] = "a-token\n"
	f.mustRun("", "cluster", "join", "--member", "localhost:8444")
}

// TestSecretVariablesMayEndWithALineEnd checks secrets in variables that were filled from a file.
func TestSecretVariablesMayEndWithALineEnd(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	f.env[signing.EnvSigKeyPassword], f.env["TUMBLER_KEYPART_PASSWORD"] = testPassword+"\n", testPassword+"\r\n"
	f.env["TUMBLER_KEYPART_VALUE"], f.env[command.EnvAPIKey] = strings.Repeat("ab", 32)+"\n", "the-secret\n"
	f.mustRun("", "tke", "sigkey-add", "--name", "Alice")
	f.mustRun("", "tke", "mk-add", "--value", "--description", "first")
	f.mustRun("", "kms", "key", "list")
	f.env[signing.EnvSigKeyPassword] = ""
	f.mustRun(testPassword+"\n", "tke", "sigkey-sel", "--keynum", "1")
	f.env[signing.EnvSigKeyPassword+"_1"] = testPassword + "\n"
	f.mustRun("", "tke", "sigkey-sel", "--keynum", "1")
	dir, err := workstation.Open(f.env[workstation.EnvDir], workstation.MinWorkFactor)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := dir.OpenKeyPart(1, testPassword); err != nil {
		t.Error(err)
	}
}

func TestTokens(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	token := client.Token{ID: "t1", Unit: 4, State: "unused", CreatedAt: noon, ExpiresAt: noon.Add(time.Hour)}
	f.answer("POST /cluster/tokens", func(r *http.Request) any {
		if got := decodeBody[client.CreateTokenRequest](t, r); got != (client.CreateTokenRequest{Unit: 4, TTLSeconds: 600}) {
			t.Errorf("the node got the request %+v", got)
		}
		return client.CreatedToken{Token: token, Secret: "once"}
	})
	f.answer("GET /cluster/tokens", func(*http.Request) any { return client.Tokens{Tokens: []client.Token{token}} })
	f.answer("DELETE /cluster/tokens/t1", func(*http.Request) any { return client.Result{} })
	checkGolden(t, "cluster-token.txt", f.mustRun("", "cluster", "token", "create", "--ttl", "10m", "--unit", "4")+
		f.mustRun("", "cluster", "token", "list")+f.mustRun("", "cluster", "token", "revoke", "t1"))
}

func TestDivergedDigestFails(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	report := client.DigestReport{Index: 77, Agreed: true, Nodes: []client.NodeDigest{{Number: 1, Digest: "aa"}, {Number: 2, Digest: "aa"}, {Number: 3, Error: "does not answer"}}}
	f.answer("POST /cluster/digest", func(*http.Request) any { return report })
	f.mustFail("node 3 was not compared", "", "cluster", "digest")
	report.Nodes[2] = client.NodeDigest{Number: 3, Digest: "aa"}
	out := f.mustRun("", "cluster", "digest")
	report.Agreed, report.Majority, report.Nodes[2] = false, "aa", client.NodeDigest{Number: 3, Digest: "bb", Diverged: true, Stopped: true}
	code, more, errs := f.run(t.Context(), "", "cluster", "digest")
	if code != command.ExitFailed {
		t.Errorf("exit code %d", code)
	}
	checkGolden(t, "cluster-digest.txt", out+more+errs)
	report.Majority, report.Nodes[1] = "", client.NodeDigest{Number: 2, Error: "does not answer"}
	f.mustFail("no majority of the nodes has the same digest", "", "cluster", "digest")
	report.Nodes = []client.NodeDigest{{Number: 1, Digest: "aa"}, {Number: 2, Digest: "bb"}}
	f.mustFail("the replicated states differ", "", "cluster", "digest")
}

func TestTheLogIsReadPageByPage(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	const last = 1200
	f.answer("GET /cluster/log", func(r *http.Request) any {
		from, _ := strconv.ParseUint(r.URL.Query().Get("from"), 10, 64)
		limit, _ := strconv.Atoi(r.URL.Query().Get("limit"))
		from = max(from, 1)
		log := client.Log{First: 1, Last: last}
		for index := from; index <= last && len(log.Entries) < limit; index++ {
			log.Entries = append(log.Entries, client.LogEntry{Index: index, Term: 1, Type: "command", Kind: "CreateKey"})
		}
		if next := from + uint64(len(log.Entries)); next <= last {
			log.Next = next
		}
		return log
	})
	for _, tc := range []struct {
		args  []string
		first uint64
		count int
		note  string
	}{
		{nil, 1, 1200, ""}, {[]string{"--from", "1100"}, 1100, 101, ""}, {[]string{"--limit", "7"}, 1, 7, "give --from 8.\n"}, {[]string{"--from", "100", "--limit", "700"}, 100, 700, "give --from 800.\n"},
	} {
		args := append([]string{"cluster", "log", "dump"}, tc.args...)
		code, out, errs := f.run(t.Context(), "", args...)
		if code != command.ExitDone || !strings.HasSuffix(errs, tc.note) || tc.note == "" && errs != "" {
			t.Errorf("%v: exit code %d: %s", tc.args, code, errs)
		}
		lines := strings.Split(strings.TrimSpace(out), "\n")
		if !strings.HasPrefix(lines[0], fmt.Sprintf(`{"index":%d,`, tc.first)) || len(lines) != tc.count {
			t.Errorf("%v: %d lines from %s", tc.args, len(lines), lines[0])
		}
		var entries []client.LogEntry
		_, out, _ = f.run(t.Context(), "", append(args, "--output", "json")...)
		if err := json.Unmarshal([]byte(out), &entries); err != nil || len(entries) != tc.count {
			t.Errorf("%v: %d entries, %v", tc.args, len(entries), err)
		}
	}
}

func TestLeavingAsksFirst(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	removed := uint32(0)
	f.answer("POST /cluster/remove", func(r *http.Request) any {
		removed = decodeBody[client.RemoveMemberRequest](t, r).Number
		return client.Result{}
	})
	if code, _, errs := f.run(t.Context(), "n\n", "cluster", "leave", "--number", "3"); code != command.ExitFailed || removed != 0 {
		t.Errorf("exit code %d, removed %d: %s", code, removed, errs)
	}
	f.mustRun("y\n", "cluster", "leave", "--number", "3")
	if removed != 3 {
		t.Errorf("removed %d", removed)
	}
}

// TestEveryCommandHasHelpAndWorkingExamples checks the help of every command and flag, and runs the
// examples with a node that answers nothing.
func TestEveryCommandHasHelpAndWorkingExamples(t *testing.T) {
	f := newFakeNode(t)
	f.env[signing.EnvSigKeyPassword], f.env["TUMBLER_KEYPART_PASSWORD"] = testPassword, testPassword
	t.Chdir(t.TempDir()) // some commands write files
	words, examples := regexp.MustCompile(`'[^']*'|(\$\([^)]*\)|[^\s'()])+`), 0
	var check func(path string, list []*urfave.Command)
	check = func(path string, list []*urfave.Command) {
		for _, c := range list {
			if c.Hidden { // an alias has the help of its successor
				continue
			}
			name := path + " " + c.Name
			if c.Usage == "" || strings.HasSuffix(c.Usage, ".") {
				t.Errorf("%s: usage %q", name, c.Usage)
			}
			if len(c.Subcommands) > 0 {
				check(name, c.Subcommands)
				continue
			}
			if !strings.Contains(c.Description, name) || !slices.ContainsFunc(c.Flags, func(f urfave.Flag) bool { return f.Names()[0] == command.FlagOutput }) {
				t.Errorf("%s has no example, or takes no --%s", name, command.FlagOutput)
			}
			for _, f := range c.Flags {
				if documented, ok := f.(urfave.DocGenerationFlag); !ok || documented.GetUsage() == "" {
					t.Errorf("%s --%s says nothing", name, f.Names()[0])
				}
				if yes, ok := f.(*urfave.BoolFlag); ok && strings.Contains(yes.Usage, "`") { // the library shows this text as the flag's value
					t.Errorf("%s --%s takes no value, and its usage has a backquote", name, yes.Name)
				}
			}
			for line := range strings.Lines(strings.ReplaceAll(c.Description, "\\\n", " ")) {
				_, example, found := strings.Cut(line, name+" ")
				// These would end this process after an error, start a cluster, and run until
				// Ctrl-C.
				if !found || slices.Contains([]string{"tumbler node run", "tumbler dev up", "tumbler tke app", "tumbler kubernetes-kms"}, name) {
					continue
				}
				examples++
				example, _, _ = strings.Cut(example, " > ")
				args := words.FindAllString(example, -1)
				for n := range args {
					args[n] = strings.Replace(strings.Trim(args[n], "'"), "~/", "home/", 1) // as a shell does
				}
				code, _, errs := f.run(t.Context(), strings.Repeat("y\n", 9), append(strings.Fields(name)[1:], args...)...)
				if code == command.ExitUsage || c.ArgsUsage == "ID" && uuid.Validate(args[0]) != nil {
					t.Errorf("%s does not take its example%s: %s", name, example, errs)
				}
			}
		}
	}
	check("tumbler", newApp(command.Streams{Env: f.getenv}).Commands)
	if examples < 60 {
		t.Errorf("only %d examples were run", examples)
	}
}

func TestFlagsMayStandAnywhere(t *testing.T) {
	parallel(t)
	app := newApp(command.Streams{Env: func(string) string { return "" }})
	for in, want := range map[string]string{
		"kms key show orders --output json":           "kms key show --output json orders",
		"--output json kms key show orders":           "--output json kms key show orders",
		"kms key delete orders --yes --force":         "kms key delete --yes --force orders",
		"kms key show --output=json orders --ca x":    "kms key show --output=json --ca x orders",
		"kms key show -- --orders":                    "kms key show -- --orders",
		"kms key wrap show --in - --aad a":            "kms key wrap --in - --aad a show",
		"tke rotation receipt abcd --out x --frob on": "tke rotation receipt --out x --frob abcd on",
	} {
		if got := strings.Join(moveFlagsFirst(app.Commands, app.Flags, strings.Fields(in)), " "); got != want {
			t.Errorf("%q became %q, not %q", in, got, want)
		}
	}
}

// TestBlankAndDoubledValuesAreRejected checks values that could be mistaken for no value, and flags
// that are given twice.
func TestBlankAndDoubledValuesAreRejected(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	for _, args := range [][]string{
		{"kms", "key", "create", "--name", "legacy", "--import", ""},
		{"kms", "key", "create", "--name", "one", "--name", "two"},
		{"kms", "key", "delete", " ", "--yes"},
		{"tke", "cryptounit-zeroize", "--units", ""},
		{"tke", "cryptounit-zeroize", "--units", ","},
		{"tke", "rotation", "receipt", ""},
		{"cluster", "token", "create", "--ttl", "500ms"},
		{"--files", "a", "tke", "sigkeys", "--files", "b"},
		{"--address", "localhost:1", "cluster", "status", "--address", "localhost:2"},
		{"tke", "sigkeys", "--files", "tke\n"},
		{"tke", "mk-add", "--random", "--description", "x", "--generate-password", "--value-file", "x"},
		{"cluster", "backup", "restore", "x.tumbler", "--order", "x.order", "--keynum", "1"},
	} {
		if code, out, errs := f.run(t.Context(), "", args...); code != command.ExitUsage {
			t.Errorf("%q: exit code %d: %s%s", args, code, out, errs)
		}
	}
	f.mustRun("", "--files", f.env[workstation.EnvDir], "tke", "sigkeys", "--files", f.env[workstation.EnvDir])
	if code, _, errs := f.run(t.Context(), "", "--key", "tls.pem", "audit", "show", "--key", "orders", t.TempDir()); code != command.ExitFailed {
		t.Errorf("flags of two commands with the same name are treated as one flag: exit code %d: %s", code, errs)
	}
}
