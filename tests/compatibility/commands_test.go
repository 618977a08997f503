package compatibility_test

import (
	"go/ast"
	"go/constant"
	"go/types"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli"
	"tumbler/cli/command"
	"tumbler/tests/compatibility/dryrun"
)

// tumbler runs the command line in this process, and returns its exit code.
func tumbler(args ...string) int {
	return cli.Main(append([]string{"tumbler"}, args...), command.Streams{
		In: strings.NewReader(""), Out: io.Discard, Err: io.Discard, Env: func(string) string { return "" },
	})
}

// commandTree returns the real commands, the hidden ones too. The library gives them to the
// function that prints the help.
func commandTree(t testing.TB) *urfave.Command {
	var root *urfave.Command
	printHelp := urfave.HelpPrinter
	defer func() { urfave.HelpPrinter = printHelp }()
	urfave.HelpPrinter = func(_ io.Writer, _ string, subject any) {
		if app, ok := subject.(*urfave.App); ok {
			root = &urfave.Command{Name: app.Name, Subcommands: app.Commands, Flags: app.Flags}
		}
	}
	if tumbler("--help"); root == nil {
		t.Fatal("`tumbler --help` has not called urfave.HelpPrinter: teach commandTree to find the commands")
	}
	return root
}

var ourVariable = regexp.MustCompile(`^TUMBLER_[A-Z0-9_]+$`)

// A commandReader goes through the real commands, and follows the code of each.
type commandReader struct {
	*jsonWatcher
	t         testing.TB
	facts     facts
	app       dryrun.Value    // the urfave.App
	variables map[string]bool // of the environment, that any command reads
	always    []string        // those that are read before any command

	path string // of the command that is read now
	// flags has each flag of that command with its old names, and globalFlags those of tumbler
	// itself.
	flags, globalFlags map[string][]string
}

func readCommandLine(t testing.TB, s *dryrun.Source, f facts) {
	f.add("exit after success: %d", tumbler("version"))
	f.add("exit after a failure: %d", tumbler("cluster", "members"))
	f.add("exit after wrong usage: %d", tumbler("version", "--no-such-flag"))

	root := commandTree(t)
	r := &commandReader{t: t, facts: f, path: root.Name, variables: map[string]bool{}}
	silent := []string{"node", "api", "internal/api", "internal/service/route", "cli/card", "cli/devcluster", "cli/signservice", "cli/workstation"}
	readsVariables := func(pkg string) bool { return pkg == "overload" }
	r.jsonWatcher = watchJSON(s, slices.DeleteFunc(slices.Concat(core, silent), readsVariables), r.onCall)
	r.Variables[s.Lookup("os", "Stdout")], r.OnNew = dryrun.Of(user), r.onNew
	main, ok := s.Lookup("tumbler/cli/tumbler", "main").(*types.Func)
	if !ok {
		t.Fatal("cli/tumbler has no function main")
	}
	r.Call(dryrun.FunctionValue(main))
	f.addShapes("output of a failed command", r.written)
	r.read(root.Name, root, r.Struct("Subcommands", r.app.Field("Commands")))
	r.checkAllReached(t)
	for x, known := range s.Info.Types {
		if _, ok := x.(*ast.BasicLit); ok && known.Value != nil && known.Value.Kind() == constant.String {
			if name := constant.StringVal(known.Value); ourVariable.MatchString(name) && !r.variables[name] {
				t.Errorf("%s: found no command that reads %s: teach package dryrun to follow the code",
					s.Positions.Position(x.Pos()), name)
			}
		}
	}
}

// read adds the facts about c and the commands below it. code is c as the dry run knows it.
func (r *commandReader) read(path string, c *urfave.Command, code dryrun.Value) {
	r.path, r.flags = path, map[string][]string{}
	if r.globalFlags == nil {
		r.globalFlags = r.flags
	}
	required := ""
	for _, flag := range c.Flags {
		name, documented := flag.Names()[0], flag.(urfave.DocGenerationFlag)
		for _, name := range flag.Names() {
			r.facts.add("flag %s --%s: %s", path, name, describeFlag(documented))
		}
		if successor, ok := strings.CutPrefix(documented.GetUsage(), "an old name of --"); ok {
			r.flags[successor] = append(r.flags[successor], name)
		}
		r.flags[name] = append(r.flags[name], name)
		if f, ok := flag.(urfave.RequiredFlag); ok && f.IsRequired() {
			required += " and --" + name
		}
		for _, variable := range documented.GetEnvVars() {
			r.variables[variable] = true
			r.facts.add("env %s: %s", path, variable)
		}
	}
	for _, count := range argumentCounts(c.ArgsUsage) {
		r.facts.add("command %s: runs with %s%s", path, count, required)
	}
	for _, name := range r.always { // such as the old name of a variable
		r.facts.imply("env " + path + ": " + name)
	}
	actions := code.Field("Action")
	isFunction := func(one dryrun.One) bool { _, ok := one.Data.(*dryrun.Function); return ok }
	if len(c.Subcommands) == 0 && !slices.ContainsFunc(actions, isFunction) {
		r.t.Errorf("found no code of `%s`: teach package dryrun to follow how the command is made", path)
	}
	output := r.documents(r.t, func() { r.Call(actions) })
	if slices.Contains(slices.Concat(output...), unknownDocument) {
		r.t.Errorf("`%s` prints JSON of an unknown type: teach package dryrun to follow the value", path)
	}
	r.facts.addShapes("output "+path, output)
	for _, sub := range c.Subcommands {
		if sub.Name == "help" { // the library's own
			continue
		}
		for _, name := range sub.Names() {
			r.read(path+" "+name, sub, subcommand(code, sub.Name))
		}
	}
}

func subcommand(parent dryrun.Value, name string) dryrun.Value {
	all, _ := parent.Field("Subcommands").Elements()
	return dryrun.Join(slices.DeleteFunc(all, func(c dryrun.Value) bool { return !c.Field("Name").Has(name, 0) })...)
}

func describeFlag(f urfave.DocGenerationFlag) string {
	kind := "takes a value"
	if list, ok := f.(urfave.DocGenerationSliceFlag); ok && list.IsSliceFlag() {
		kind = "takes a value, and can be repeated"
	} else if on, ok := f.(*urfave.BoolFlag); ok && on.Value {
		return "is a switch that is on"
	} else if !f.TakesValue() {
		return "is a switch"
	}
	if f.GetValue() != "" {
		kind += ", default " + f.GetValue()
	}
	return kind
}

// argumentCounts returns how many arguments a usage such as "KEY [RING]" or "FILE..." allows.
func argumentCounts(usage string) (counts []string) {
	words := strings.Fields(usage)
	most := len(words)
	if strings.Contains(usage, "...") {
		most, counts = 3, []string{"many arguments"}
	}
	needed := slices.DeleteFunc(words, func(word string) bool { return strings.HasPrefix(word, "[") })
	for n := len(needed); n <= most; n++ {
		counts = append(counts, command.Plural(n, "argument"))
	}
	return counts
}

func (r *commandReader) onCall(name string, arguments []dryrun.Value) ([]dryrun.Value, bool) {
	var text string // the first argument after a receiver
	if len(arguments) > 1 {
		text, _ = dryrun.Known[string](arguments[1])
	}
	switch name {
	case "(*github.com/urfave/cli/v2.App).RunContext":
		if r.app == nil {
			r.app = arguments[0]
		}
		return nil, true
	case "(*github.com/urfave/cli/v2.Command).Command":
		return []dryrun.Value{subcommand(arguments[0], text)}, true
	case "(*tumbler/cli/command.Invocation).Has": // so no command gets the output for a flag that it lacks
		return []dryrun.Value{dryrun.Of(false)}, text != "" && r.flags[text] == nil && r.globalFlags[text] == nil
	case "(*tumbler/cli/command.Invocation).Duration":
		if fallback, ok := dryrun.Known[int64](arguments[2]); ok {
			r.describe(text, "is a duration, default "+time.Duration(fallback).String())
		}
	case "(*tumbler/cli/command.Invocation).Uint":
		r.describe(text, "is a number")
	case "os.Getenv", "os.LookupEnv":
		for _, one := range arguments[0] {
			if variable, ok := one.Data.(string); ok && variable != "" && variable != "TERM" {
				r.facts.add("env %s: %s", r.path, variable)
				if r.variables[variable] = true; r.app == nil {
					r.always = append(r.always, variable)
				}
			}
		}
	}
	return nil, false
}

// describe adds what the code of the command shows about one of its flags.
func (r *commandReader) describe(flag, statement string) {
	for _, name := range r.flags[flag] {
		r.facts.add("flag %s --%s: %s", r.path, name, statement)
	}
}

// onNew adds the exit codes that only some commands have.
func (r *commandReader) onNew(v dryrun.Value) {
	is := func(name string) bool {
		return v[0].Type.Type == types.Unalias(r.Source.Lookup("tumbler/cli/command", name).Type())
	}
	if is("ExitCodeError") {
		v = v.Field("Code")
	} else if !is("Exit") {
		return
	}
	for _, one := range v {
		if code, ok := one.Data.(int64); ok && r.path != "tumbler" {
			r.facts.add("exit %s: %d", r.path, code)
		}
	}
}

var getenvInC = regexp.MustCompile(`getenv\("(\w+)"\)`)

// readEnvironment adds the variables that the node and the PKCS #11 module read themselves.
func readEnvironment(t testing.TB, s *dryrun.Source, f facts) {
	s.Calls(func(_, called *types.Func, call *ast.CallExpr) {
		if name := called.FullName(); name != "os.Getenv" && name != "os.LookupEnv" {
			return
		}
		if variable := s.Info.Types[call.Args[0]].Value; variable != nil {
			f.add("env of the process: %s", constant.StringVal(variable))
		} else {
			t.Errorf("%s: name the variable with a constant", s.Positions.Position(call.Pos()))
		}
	})
	files, err := filepath.Glob(filepath.Join(s.Dir, "pkcs11/*/*.c"))
	must(t, err)
	found := false
	for _, file := range files {
		text, err := os.ReadFile(file)
		must(t, err)
		for _, match := range getenvInC.FindAllSubmatch(text, -1) {
			f.add("env of the process: %s", match[1])
			found = true
		}
	}
	if !found {
		t.Errorf("found no call of getenv in the PKCS #11 module: %v", files)
	}
}
