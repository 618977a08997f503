package conformance_test

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// outputOf runs a command, and returns all that it prints. It ends the check with a panic if the
// command fails.
func outputOf(command *exec.Cmd) string {
	out, err := command.CombinedOutput()
	if err != nil {
		panic(fmt.Sprintf("%s: %v\n%s", command.Args[0], err, out))
	}
	return string(out)
}

// builder returns a function that builds a program once, and returns its path. module is a
// directory with a go.mod, and source a package or a file.
func builder(t *testing.T, module, source string) func() string {
	program := filepath.Join(t.TempDir(), "program")
	return sync.OnceValue(func() string {
		// With coverage, a program would print a warning unless it gets GOCOVERDIR.
		outputOf(exec.Command("go", "build", "-C", module, "-buildvcs=false", "-cover=false", "-ldflags=-s -w", "-o", program, source))
		return program
	})
}

// environment returns the variables by which the examples, the integration tests and node_client.js
// find the cluster.
func (e *env) environment() []string {
	return append(os.Environ(), "SSL_CERT_FILE="+e.ca, "NODE_EXTRA_CA_CERTS="+e.ca,
		"TUMBLER_URL="+e.url, "TUMBLER_INSTANCE="+e.instance, "TUMBLER_API_KEY="+e.apiKey, "KP_INSTANCE_ID="+e.instance, "IBMCLOUD_API_KEY="+e.apiKey)
}

// execute runs a program in that environment, and returns what it prints.
func (e *env) execute(program string, args ...string) string {
	command := exec.CommandContext(e.ctx, program, args...)
	command.Env = e.environment()
	return outputOf(command)
}

// integrationChecks returns a check for each integration test of the published Go client. They run
// alone, because they use fixed aliases, delete all keys with a fixed name, and set policies of the
// instance.
func integrationChecks(t *testing.T) (checks []check) {
	// This test wants a new key to have no lastUpdateDate. The documentation of the published
	// service shows one, and so does Tumbler.
	const leftOut = "TestRotatedKeyHasLastUpdatedAndRotated"

	module := must(exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/IBM/keyprotect-go-client").Output())
	source, dir := filepath.Join(strings.TrimSpace(string(module)), "integration_test.go"), t.TempDir()
	program := sync.OnceValue(func() string {
		overlay, program := filepath.Join(dir, "overlay.json"), filepath.Join(dir, "integration.test")
		added := map[string]any{"Replace": map[string]string{"testdata/integration/integration_test.go": source}}
		must(overlay, os.WriteFile(overlay, must(json.Marshal(added)), 0o600))
		outputOf(exec.Command("go", "test", "-c", "-vet=off", "-cover=false", "-ldflags=-s -w", "-tags=integration", "-overlay", overlay, "-o", program, "./testdata/integration"))
		return program
	})
	for _, test := range regexp.MustCompile(`(?m)^func (Test\w+)\(`).FindAllStringSubmatch(string(must(os.ReadFile(source))), -1) {
		if name := test[1]; name != leftOut {
			checks = append(checks, changesInstance("go-integration/"+name, func(e *env) {
				require.Contains(e, e.execute(program(), "-test.v", "-test.run=^"+name+"$"), "--- PASS: "+name)
			}))
		}
	}
	require.Len(t, checks, 9)
	return checks
}

// exampleChecks returns checks that run the examples on the pages about the two clients.
func exampleChecks(t *testing.T) []check {
	example := func(page, language string) string {
		text := must(os.ReadFile("../../docs/use/programs/" + page))
		return regexp.MustCompile("(?s)\n```" + language + "\n(.*?)\n```").FindStringSubmatch(string(text))[1]
	}
	source := filepath.Join(t.TempDir(), "main.go")
	require.NoError(t, os.WriteFile(source, []byte(example("go-client.md", "go")), 0o600))
	program := builder(t, ".", source)
	return []check{
		{name: "example/go-client.md", run: func(e *env) { e.equal(e.execute(program()), "a data key\n") }},
		{name: "example/node-client.md", run: func(e *env) {
			e.equal(e.execute("node", "--no-deprecation", "-e", example("node-client.md", "js")), "a data key\n")
		}},
	}
}
