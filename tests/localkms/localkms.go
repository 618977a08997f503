// Package localkms starts AWS KMS for tests: a process of local-kms, on loopback, with plain HTTP. It accepts any credentials.
package localkms

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/kms"
)

// Region is the region of each Server.
const Region = "eu-central-1"

// Server is one account.
type Server struct {
	URL string // http://127.0.0.1:PORT

	t            testing.TB
	dir, address string
	process      *exec.Cmd // nil while it is stopped
}

// program builds the server, and returns its path.
var program = sync.OnceValues(func() (string, error) {
	module, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "tumbler").Output()
	if err != nil {
		return "", fmt.Errorf("finding the module's directory: %w", err)
	}
	root := strings.TrimSpace(string(module))
	path := filepath.Join(root, "bin", "local-kms")
	built := fmt.Sprintf("%s.%d", path, os.Getpid()) // the tests of another package may run path at this moment
	// The settings are those of a release, to share its compiled packages. `go tool` would ignore -trimpath.
	build := exec.Command("go", "build", "-modfile=scripts/localkms.mod", "-buildvcs=false", "-trimpath", "-ldflags=-s -w", "-o", built, "tumbler/tests/localkms/testdata/server")
	build.Dir, build.Env = root, append(os.Environ(), "CGO_ENABLED=0", "GOEXPERIMENT=runtimesecret")
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("building local-kms: %w\n%s", err, out)
	}
	return path, os.Rename(built, path)
})

// New starts a server without keys. It ends with the test.
func New(t testing.TB) *Server {
	t.Helper()
	s := &Server{t: t, dir: t.TempDir(), address: "127.0.0.1:0"}
	t.Cleanup(s.Stop)
	s.Start()
	return s
}

// Start starts a stopped server again, with the same keys and the same URL.
func (s *Server) Start() {
	s.t.Helper()
	check := func(err error) {
		if err != nil {
			s.t.Fatal("starting local-kms: ", err)
		}
	}
	path, err := program()
	check(err)
	process := exec.Command(path, s.dir, Region, s.address)
	_, err = process.StdinPipe() // it ends the server if the test is killed
	check(err)
	var output io.Reader
	output, err = process.StdoutPipe()
	check(err)
	check(process.Start())
	s.process = process
	line, err := bufio.NewReader(output).ReadString('\n')
	check(err)
	s.address = strings.TrimSpace(line)
	s.URL = "http://" + s.address
}

// Stop kills the server, if it runs.
func (s *Server) Stop() {
	if s.process != nil {
		_ = s.process.Process.Kill() // it may have ended already
		_ = s.process.Wait()
		s.process = nil
	}
}

// Client returns a client, as an application has it.
func (s *Server) Client() *kms.Client {
	return kms.New(kms.Options{Region: Region, BaseEndpoint: new(s.URL), Credentials: aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
		return aws.Credentials{AccessKeyID: "application", SecretAccessKey: "secret"}, nil
	})})
}
