package setup_test

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"tumbler/tests/fixtures/document"
)

// team runs the commands of the manual where their prompts say, and answers their questions. Each
// person and each machine has a directory.
type team struct {
	*site
	hosts   []string          // the names of the machines so far
	values  map[string]string // of placeholders, such as LINE_OF_BOB
	holder  map[string]string // the path of the newest copy of each file that is carried
	waiting []*job            // commands that wait for somebody else
	signed  map[string]int    // how often each person has unlocked a signature key in this task
	carried []string          // the orders that were carried in this task
}

// job is a running command of the manual.
type job struct {
	document.Step
	who      string
	output   string // name of the file
	input    io.Writer
	answered int // length of the output at the last answer
	ended    chan struct{}
	err      error
}

var (
	promptRegexp      = regexp.MustCompile(`(?m)^([a-z][a-z0-9-]*)\$ +`)
	hostRegexp        = regexp.MustCompile(`^(node|new)-\d\w?$`)
	carriedRegexp     = regexp.MustCompile(`^[\w-]+\.(invite|workstation|order|order\.signed)$`)
	shownRegexp       = regexp.MustCompile(`Fingerprint: +([0-9a-f]{64})`)
	publicKeyRegexp   = regexp.MustCompile(`tumbler-admin-1:\S+`)
	waitsForOneRegexp = regexp.MustCompile(`Waiting until|Waiting for the new node`)
)

func newTeam(t *testing.T) *team {
	return &team{site: newSiteOf(t, 8), values: map[string]string{}, holder: map[string]string{}, signed: map[string]int{}}
}

// follow runs the commands with a named prompt below a heading, up to the next heading. replace has
// pairs of texts that the reader puts in.
func (m *team) follow(page, heading string, replace ...string) {
	m.t.Helper()
	data, err := os.ReadFile("../../docs/" + page)
	_, section, _ := strings.Cut(string(data), "# "+heading+"\n")
	section, _, _ = strings.Cut(strings.NewReplacer(replace...).Replace(section), "\n#")
	if err != nil || !promptRegexp.MatchString(section) {
		m.t.Fatalf("%s has no commands below %q: %v", page, heading, err)
	}
	var steps []document.Step
	for block := range strings.SplitSeq(section, "```") {
		if promptRegexp.MatchString(block) {
			steps = append(steps, document.ParseSteps("```console\n"+promptRegexp.ReplaceAllString(strings.TrimSpace(block), "$$ $1 "))...)
		}
	}
	for _, step := range steps {
		m.take(step)
	}
	m.finish(func(*job) bool { return true })
}

// take runs a step, whose first word says where.
func (m *team) take(step document.Step) {
	m.t.Helper()
	who, line, _ := strings.Cut(strings.ReplaceAll(step.Command, "\\\n", ""), " ")
	line, _, _ = strings.Cut(line, " #")
	isMachine := hostRegexp.MatchString(who)
	if isMachine && m.read(who+"/restore.order") != "" { // the restore waits for this file
		m.carry("restore.order.signed", who)
	}
	m.finish(func(j *job) bool { return j.who == who || !isMachine && !hostRegexp.MatchString(j.who) })
	m.run("mkdir -p " + who)
	words := strings.Fields(strings.TrimPrefix(line, "sudo "))
	for n, word := range words {
		words[n] = m.fillIn(word, who)
	}
	step.Command = strings.Join(words, " ")
	if isMachine && words[1] == "setup" { // the test takes the place of systemd
		if out := m.at(who, "setup . --no-start "+strings.Join(words[2:], " ")); strings.Contains(out, "backup restore") {
			return
		}
		m.start(who)
		step.Command, step.Output = "setup .", nil
	}
	if words[0] == "." { // the shell keeps what the file has now
		step.Command = "cp " + words[1] + " sourced"
	}
	j := m.begin(who, step)
	m.waitFor(step.Command, func() bool { return m.attend(j) || waitsForOneRegexp.MatchString(m.read(j.output)) })
	m.waiting = append(m.waiting, j)
	m.remember(j)
}

// fillIn returns what the reader types for a word of the manual, and fetches a file that it names.
func (m *team) fillIn(word, who string) string {
	if carriedRegexp.MatchString(word) {
		m.carry(word, who)
	}
	if hostRegexp.MatchString(word) {
		if !slices.Contains(m.hosts, word) {
			m.hosts = append(m.hosts, word)
		}
		return m.host(1 + slices.Index(m.hosts, word))
	}
	for placeholder, value := range m.values {
		if before, found := strings.CutSuffix(word, placeholder); found {
			return before + value
		}
	}
	return strings.Replace(word, "/etc/tumbler", "etc", 1)
}

func (m *team) carry(file, to string) {
	switch from := m.holder[file]; {
	case !strings.Contains(file, ".order"):
		m.run(fmt.Sprintf("mv alice/tumbler-cluster/%s %s", file, to))
	case from != "" && from != m.path(to+"/"+file):
		m.run(fmt.Sprintf("cp %s %s", from, to))
		m.carried = append(m.carried, file)
	}
}

// remember notes what a command has printed and written for other people.
func (m *team) remember(j *job) {
	if match := shownRegexp.FindStringSubmatch(m.read(j.output)); match != nil && hostRegexp.MatchString(j.who) {
		m.values["FINGERPRINT_OF_"+j.who] = match[1]
	}
	if line := publicKeyRegexp.FindString(m.read(j.output)); line != "" {
		m.values["LINE_OF_"+strings.ToUpper(j.who)] = line
	}
	orders, _ := filepath.Glob(m.path(j.who + "/*.order*"))
	for _, path := range orders {
		m.holder[filepath.Base(path)] = path
	}
}

// inDirectoryOf returns a line for the shell of a person or machine.
func inDirectoryOf(who, line string) string {
	return "cd " + who + "; unset TUMBLER_SIGKEY_PASSWORD; [ ! -e sourced ] || . ./sourced; " + line
}

// at runs a line that is not from the manual.
func (m *team) at(who, line string, want ...string) string {
	m.t.Helper()
	return m.run(inDirectoryOf(who, line), want...)
}

func (m *team) begin(who string, step document.Step) *job {
	j := &job{Step: step, who: who, output: who + ".out", ended: make(chan struct{})}
	out, err := os.Create(m.path(j.output))
	if err != nil {
		m.t.Fatal(err)
	}
	defer out.Close()
	command := m.shell(inDirectoryOf(who, step.Command))
	command.Stdout, command.Stderr, command.SysProcAttr = out, out, &syscall.SysProcAttr{Setpgid: true}
	if j.input, err = command.StdinPipe(); err == nil {
		err = command.Start()
	}
	if err != nil {
		m.t.Fatal(err)
	}
	go func() { j.err = command.Wait(); close(j.ended) }()
	m.t.Cleanup(func() {
		if !j.hasEnded() {
			_ = syscall.Kill(-command.Process.Pid, syscall.SIGKILL)
			<-j.ended
			m.t.Logf("%s$ %s has not ended:\n%s", who, j.Command, m.read(j.output))
		}
	})
	return j
}

func (j *job) hasEnded() bool {
	select {
	case <-j.ended:
		return true
	default:
		return false
	}
}

// attend answers the question that a command asks, if any. It reports whether the command has
// ended.
func (m *team) attend(j *job) bool {
	ended, out := j.hasEnded(), m.read(j.output)
	if ended && j.err != nil && !strings.Contains(out, "WAITING FOR SIGNATURES") {
		m.t.Fatalf("%s$ %s: %v\n%s", j.who, j.Command, j.err, out)
	}
	question, _, asks := strings.Cut(out[j.answered:], "\n> ")
	if !asks || ended {
		return ended
	}
	j.answered += len(question) + len("\n> ")
	answer := fmt.Sprintf("three otters juggle %d lamps", j.who[0]) // everybody has another password
	switch {
	case strings.HasSuffix(question, "[y/N]:"):
		answer = "y"
	case strings.Contains(j.Command, "sigkey-"):
	case strings.Contains(question, "Enter the password"):
		m.signed[j.who]++
	default:
		m.t.Fatalf("%s$ %s asks what the manual does not explain:\n%s", j.who, j.Command, out)
	}
	fmt.Fprintln(j.input, answer)
	return false
}

// finish waits for the end of some commands, and compares their output with that in the manual.
func (m *team) finish(chosen func(*job) bool) {
	m.t.Helper()
	m.waiting = slices.DeleteFunc(m.waiting, func(j *job) bool {
		if !chosen(j) {
			return false
		}
		m.waitFor("the end of "+j.Command, func() bool { return m.attend(j) })
		m.t.Logf("%s$ %s\n%s", j.who, j.Command, m.read(j.output))
		if missing := document.MissingLine(j.Output, strings.ReplaceAll(m.read(j.output), "\n> ", "\n")); missing != "" {
			m.t.Errorf("%s$ %s does not print %q", j.who, j.Command, missing)
		}
		return true
	})
}
