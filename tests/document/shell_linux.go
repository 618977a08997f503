package document

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"tumbler/tests/harness"
)

// Shell is a bash process that runs the commands of a document.
type Shell struct {
	t         *testing.T
	dir       string
	program   string // path of tumbler
	portShift int    // difference between the ports that the test uses and those in the document
	in        io.Writer
	out       *bufio.Reader
}

// documentedBasePort is the base port of the clusters in the documents.
const documentedBasePort = 8433

// endMarker is the text that the shell prints after each command, before the exit code.
const endMarker = "the command has ended with "

// NewShell starts a shell in a new directory, with free ports for a cluster of this size. programs names scripts that NewShell creates in the directory.
// Each script runs tumbler with an additional environment variable, such as "NAME=value", or with none if the value is "".
func NewShell(t *testing.T, nodes int, programs map[string]string) *Shell {
	t.Helper()
	base, err := harness.FreeBasePort(nodes)
	if err != nil {
		t.Fatal(err)
	}
	s := &Shell{t: t, dir: t.TempDir(), program: harness.Program(t), portShift: base - documentedBasePort}
	for name, env := range programs {
		if err := os.MkdirAll(filepath.Join(s.dir, filepath.Dir(name)), 0o700); err != nil {
			t.Fatal(err)
		}
		script := fmt.Sprintf("#!/bin/sh\n%s exec '%s' \"$@\"\n", env, s.program)
		syscall.ForkLock.RLock() // a process that a parallel test starts now would inherit the open file, and the script could not run
		err := os.WriteFile(filepath.Join(s.dir, name), []byte(script), 0o700)
		syscall.ForkLock.RUnlock()
		if err != nil {
			t.Fatal(err)
		}
	}
	bash := exec.Command("bash")
	bash.Dir = s.dir
	bash.Env = append(os.Environ(), "TUMBLER_DEV_PORT="+strconv.Itoa(base), "TUMBLER_AGE_WORK_FACTOR=10")
	in, err := bash.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := bash.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := bash.Start(); err != nil {
		t.Fatal(err)
	}
	s.in, s.out = in, bufio.NewReader(out)
	t.Cleanup(func() {
		s.stopCluster()
		_ = in.Close()
		_ = bash.Wait()
	})
	return s
}

var documentedPorts = regexp.MustCompile(`\blocalhost:(84[0-9]{2})\b`)

// RunDocument runs the commands of a document, and compares their output with the output in the document. It fails the test if the document has fewer commands
// than least.
func (s *Shell) RunDocument(path string, least int) {
	s.t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		s.t.Fatal(err)
	}
	steps := ParseSteps(string(text))
	if len(steps) < least {
		s.t.Fatalf("found only %[2]d commands in %[1]s", path, len(steps))
	}
	for _, step := range steps {
		printed, code := s.run(step.Command)
		s.t.Logf("$ %s\n%s", step.Command, printed)
		if code != 0 {
			s.t.Fatalf("%s:%d: the command ends with exit code %d", path, step.Line, code)
		}
		if missing := MissingLine(step.Output, printed); missing != "" {
			s.t.Errorf("%s:%d: the command does not print %q", path, step.Line, missing)
		}
	}
}

// run runs a command in the shell. It returns the command's output, with standard output and standard error together, and the exit code.
func (s *Shell) run(command string) (printed string, code int) {
	s.t.Helper()
	command = documentedPorts.ReplaceAllStringFunc(command, func(address string) string {
		port, _ := strconv.Atoi(strings.TrimPrefix(address, "localhost:")) // four digits
		return fmt.Sprintf("localhost:%d", port+s.portShift)
	})
	fmt.Fprintf(s.in, "{ %s\n} </dev/null 2>&1\nprintf '\\n%s%%d\\n' $?\n", command, endMarker)
	var b strings.Builder
	for {
		line, err := s.out.ReadString('\n')
		if text, last := strings.CutPrefix(line, endMarker); last {
			code, err = strconv.Atoi(strings.TrimSpace(text))
			if err == nil {
				return strings.TrimSpace(b.String()), code
			}
		}
		if err != nil {
			s.t.Fatalf("the shell has ended: %v\n%s", err, b.String())
		}
		b.WriteString(line)
	}
}

// stopCluster stops the cluster. If the test failed, it prints the end of each log.
func (s *Shell) stopCluster() {
	logs, _ := filepath.Glob(filepath.Join(s.dir, ".dev-cluster", "node-*", "log"))
	if down, err := exec.Command(s.program, "dev", "down", "--dir", filepath.Join(s.dir, ".dev-cluster")).CombinedOutput(); err != nil {
		s.t.Errorf("stopping the cluster: %v\n%s", err, down)
	}
	for _, log := range logs {
		content, err := os.ReadFile(log)
		if err != nil {
			s.t.Fatal(err)
		}
		text := string(content)
		if strings.Contains(text, "WARNING: DATA RACE") {
			s.t.Errorf("%s has a data race", log)
		}
		if lines := strings.Split(text, "\n"); s.t.Failed() {
			s.t.Logf("%s ends with:\n%s", log, strings.Join(lines[max(len(lines)-40, 0):], "\n"))
		}
	}
}
