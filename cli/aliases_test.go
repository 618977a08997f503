package cli

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/devcluster"
	"tumbler/cli/tke/signing"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

// format0Interface returns the items of one kind in the interface of that release, each as its
// words.
func format0Interface(t *testing.T, kind string) (items [][]string) {
	t.Helper()
	for line := range strings.Lines(string(mustRead(t, "testdata/format0.txt"))) {
		if words := strings.Fields(line); words[0] == kind {
			items = append(items, words[1:])
		}
	}
	if len(items) == 0 {
		t.Fatalf("format0.txt has no %s", kind)
	}
	return items
}

// parse runs a command line, but calls do instead of the command. It returns standard error.
func parse(args []string, do func(*urfave.Context)) (string, error) {
	var errs bytes.Buffer
	app := newApp(command.Streams{Out: io.Discard, Err: &errs, Env: func(string) string { return "" }})
	app.Action = func(c *urfave.Context) error { do(c); return nil }
	for list := app.Commands; len(list) > 0; list = slices.Concat(list[1:], list[0].Subcommands) {
		list[0].Action = app.Action
	}
	err := app.Run(append([]string{"tumbler"}, args...))
	return errs.String(), err
}

func TestEveryCommandOfFormat0TakesAllItsFlags(t *testing.T) {
	parallel(t)
	for _, args := range format0Interface(t, "command") {
		for n, arg := range args {
			if strings.HasSuffix(arg, "=") {
				args[n] += "1"
			}
		}
		var left []string // an unknown command would be an argument of its group
		if _, err := parse(args, func(c *urfave.Context) { left = append([]string{""}, c.Args().Slice()...) }); err != nil || len(left) != 1 {
			t.Errorf("%s: %v, arguments %q", args, err, left)
		}
	}
}

func TestEveryVariableOfFormat0BelongsToAFlag(t *testing.T) {
	parallel(t)
	var help strings.Builder
	help.WriteString(signing.EnvLastTry + "\n") // only the error of a smart card names it
	forEachCommand(func(_ []string, c *urfave.Command) { printHelp(&help, &urfave.Command{Flags: c.Flags}) })
	for _, name := range format0Interface(t, "env") {
		if !regexp.MustCompile(`\b` + name[0] + `(\b|<)`).MatchString(help.String()) {
			t.Errorf("no command reads %s", name[0])
		}
	}
}

func TestOldFlagsSetTheirSuccessors(t *testing.T) {
	parallel(t)
	for _, tc := range []struct{ line, flag, want, notice string }{
		{"node run --stand-by", "maintenance", "true", "--stand-by has a new name: use --maintenance."},
		{"node run --stand-by=false", "maintenance", "false", "--stand-by has"},
		{"node run --stand-by --maintenance", "maintenance", "true", "--stand-by has"},
		{"tke cryptounit-mk-load --one-custodian", "single-custodian", "true", "use --single-custodian."},
		{"tke cryptounit-mk-load --retire destroy", "retired-key", "destroy", "use --retired-key."},
		{"tke auto-mk-rotate --retired-key keep --retire keep", "retired-key", "keep", "use --retired-key."},
		{"tke cryptounit-mk-load --policy documented", "policy", "restricted", "use --policy restricted."},
		{"tke auto-mk-rotate --policy online --retired-key keep", "policy", "online", ""},
	} {
		got := ""
		errs, err := parse(strings.Fields(tc.line), func(c *urfave.Context) { got = (&command.Invocation{Context: c}).String(tc.flag, "") })
		if lines := min(1, len(tc.notice)); err != nil || got != tc.want || !strings.Contains(errs, tc.notice) || strings.Count(errs, "\n") != lines {
			t.Errorf("%s: --%s is %q, error %v, standard error %q", tc.line, tc.flag, got, err, errs)
		}
	}
	f := newFakeNode(t)
	for line, says := range map[string]string{
		"tke auto-mk-rotate --retire destroy --retired-key keep": "--retire is the old name of --retired-key, which has another value",
		"node run --maintenance=false --stand-by":                "give only --maintenance",
		"tke auto-mk-rotate --retire keep --retire destroy":      "given twice",
		"tke auto-mk-rotate --policy documented --policy online": "given twice",
	} {
		f.mustExit(command.ExitUsage, says, "", strings.Fields(line)...)
	}
}

func TestOldCommandsSubmitTheOrdersOfTheirSuccessors(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	f.addJoinedUnit(4, order.Recovery)
	check := func(line, successor string, want order.Kind) {
		t.Helper()
		_, out, errs := f.run(t.Context(), "", strings.Fields(line+" --yes --output json")...)
		notice, _, _ := strings.Cut(errs, "\n")
		if got := f.orders[len(f.orders)-1].Kind; got != want || !json.Valid([]byte(out)) || !strings.Contains(notice, "use `tumbler "+successor+"`.") {
			t.Errorf("%s: the order is %v:\n%s%s", line, got, out, errs)
		}
	}
	check("tke enrol", "tke enroll", order.Enroll)
	check("tke unenrol --units 4", "tke unenroll", order.Unenroll)
	f.retired = []client.RetiredKey{{Pattern: patternOf(1).String(), Units: []uint32{3}}}
	check("tke retired destroy "+patternOf(1).String(), "tke retired-key", order.DestroyRetiredKey)
	f.setOpenOrder("rotate", client.StateBlocked)
	f.rotation.SuspectBlobs = []client.SuspectBlob{{Number: 17, Class: "KMS", SHA256: strings.Repeat("cd", 32), Units: []uint32{1, 2}}}
	check("tke rotation settle", "tke rotation quarantine", order.Quarantine)
}

func TestAliasesAreHiddenAndDocumented(t *testing.T) {
	parallel(t)
	f, document := newFakeNode(t), string(mustRead(t, "../docs/reference/compatibility.md"))
	hidden := func(old string, args ...string) {
		t.Helper()
		_, out, errs := f.run(t.Context(), "", args...)
		if text := out + errs; text == "" || regexp.MustCompile(`(?m)(^ *|")`+old+`(\s\s|\t|"| [A-Z])`).MatchString(text) {
			t.Errorf("%s shows %s:\n%s", args, old, text)
		}
	}
	for _, a := range commandAliases {
		words := strings.Fields(a.old)
		group, name := slices.Clip(words[:len(words)-1]), words[len(words)-1]
		hidden(name, append(group, "--help")...)
		hidden(name, append(group, name+"x")...) // it would be the best suggestion
		hidden(name, slices.Concat([]string{completeWord}, group, []string{""})...)
	}
	forEachCommand(func(words []string, c *urfave.Command) {
		for _, a := range flagAliases {
			if slices.ContainsFunc(c.Flags, func(f urfave.Flag) bool { return f.Names()[0] == a.old }) {
				hidden("--"+a.old, append(words, "--help")...)
				hidden("--"+a.old, slices.Concat([]string{completeWord}, words, []string{"-"})...)
			}
		}
	})
	for _, a := range slices.Concat(commandAliases, flagAliases, valueAliases, envAliases) {
		if !regexp.MustCompile(a.old + "`.*" + a.successor + "`").MatchString(document) {
			t.Errorf("docs/reference/compatibility.md has no row for %s", a.old)
		}
	}
}

// TestKindsOfAliasesThatNoReleaseNeedsYet adds rows for a variable, and for a repeated flag that
// all commands have.
func TestKindsOfAliasesThatNoReleaseNeedsYet(t *testing.T) {
	variables, flags := envAliases, flagAliases
	t.Cleanup(func() { envAliases, flagAliases = variables, flags })
	envAliases = []alias{{old: "TUMBLER_FORMAT", successor: command.EnvOutput}}
	flagAliases = []alias{{old: "node", successor: "address"}}

	f := newFakeNode(t)
	f.env["TUMBLER_FORMAT"] = "json"
	if code, out, errs := f.run(t.Context(), "", "version"); code != 0 || !json.Valid([]byte(out)) || !strings.Contains(errs, "use TUMBLER_OUTPUT.") {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
	f.env[command.EnvOutput] = "text"
	f.mustExit(command.ExitUsage, "give only TUMBLER_OUTPUT", "", "version")

	for _, line := range []string{"--node a:1 --node b:1 cluster status", "cluster status --node a:1 --node b:1"} {
		var got []string
		_, err := parse(strings.Fields(line), func(c *urfave.Context) { got = (&command.Invocation{Context: c}).StringSlice("address") })
		if err != nil || !slices.Equal(got, []string{"a:1", "b:1"}) {
			t.Errorf("%s: the addresses are %q, error %v", line, got, err)
		}
	}
}

func TestCompletionScriptsOfFormat0GetWords(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	for line, want := range map[string]string{"cluster token": "create\nlist\nrevoke\n", "node run --ma": "--maintenance\n"} {
		if got := f.mustRun("", append(strings.Fields(line), oldCompleteFlag)...); got != want {
			t.Errorf("%s is completed to %q", line, got)
		}
	}
}

// TestFormat0OnARealCluster uses old keys of the configuration, old commands, and every old route
// and metric.
func TestFormat0OnARealCluster(t *testing.T) {
	level.CI(t)
	routes, health, metrics := format0Interface(t, "route"), format0Interface(t, "health"), format0Interface(t, "metric")
	d := newDevCommands(t)
	t.Cleanup(func() {
		if c, err := devcluster.Open(command.DefaultDevDir); err == nil {
			_ = c.Delete()
		}
	})
	d.run(0, "", "tumbler dev up --nodes 1+1")
	c, err := devcluster.Open(command.DefaultDevDir)
	if err != nil {
		t.Fatal(err)
	}
	recovery := c.Nodes[1]
	config := strings.Replace(string(mustRead(t, recovery.Path("node.yaml"))), "health:", "health_loopback_plaintext:", 1)
	mustWrite(t, recovery.Path("node.yaml"), config+"gossip: {key_file: ../gossip.key}\n")
	d.run(0, "write listen.health", "tumbler node run --check --stand-by --config "+recovery.Path("node.yaml"))
	d.run(0, "write listen.health", "tumbler dev stop 2; tumbler dev start 2; tumbler dev wait 1 2; cat "+recovery.Path("log"))

	env := ". " + filepath.Join(command.DefaultDevDir, "env") + "; "
	d.run(0, `"retired_key": "destroy"`, env+"tumbler tke auto-mk-rotate --retire destroy --policy documented --output json")
	d.run(0, `"number": 2`, env+"tumbler cluster snapshot save --unit 2 saved; tumbler cluster snapshot show saved --output json")
	d.run(1, "For safety, a client certificate alone cannot", env+"TUMBLER_API_KEY= tumbler kms apikey create --role Reader --name shop")

	call := operatorCalls(t, c.ClientConfig())
	for _, route := range append(routes, []string{"GET", "/admin/v1/never"}, []string{"GET", "/api/v2/never"}) {
		// Without a token and with this query a route does nothing, but its error shows that it
		// exists.
		path := strings.NewReplacer("{", "", "}", "").Replace(route[1])
		status, body := call(route[0], "https://"+c.Nodes[0].Address()+path+"?unknown=1")
		exists := status == http.StatusBadRequest || status == http.StatusUnauthorized || status == http.StatusUnsupportedMediaType
		if namesTheWay := strings.Contains(body, "for safety") && strings.Contains(body, "/api/v2/"); (exists || namesTheWay) == strings.HasSuffix(path, "/never") {
			t.Errorf("%s answers %d %s", route, status, body)
		}
	}
	answers := ""
	for _, path := range health {
		status, body := call("GET", fmt.Sprintf("http://%s%s", c.Nodes[0].HealthAddress(), path[0]))
		if answers += body; status != http.StatusOK {
			t.Errorf("%s answers %d", path, status)
		}
	}
	for _, name := range metrics {
		if !strings.Contains(answers, "# TYPE "+name[0]+" gauge\n") {
			t.Errorf("the metric %s is gone", name[0])
		}
	}
}

// operatorCalls returns a function that sends a request with the certificate in config.
func operatorCalls(t *testing.T, config client.Config) func(method, url string) (int, string) {
	t.Helper()
	certificate, err := tls.LoadX509KeyPair(config.CertFile, config.KeyFile)
	pool := x509.NewCertPool()
	if err != nil || !pool.AppendCertsFromPEM(mustRead(t, config.CAFile)) {
		t.Fatal("reading the certificates:", err)
	}
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool, Certificates: []tls.Certificate{certificate}, MinVersion: tls.VersionTLS13}}
	t.Cleanup(transport.CloseIdleConnections)
	return func(method, url string) (int, string) {
		t.Helper()
		request, err := http.NewRequestWithContext(t.Context(), method, url, nil)
		if err != nil {
			t.Fatal(err)
		}
		answer, err := transport.RoundTrip(request)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = answer.Body.Close() }()
		body, err := io.ReadAll(answer.Body)
		if err != nil {
			t.Fatal(err)
		}
		return answer.StatusCode, string(body)
	}
}
