package layers_test

import (
	"flag"
	"go/ast"
	"go/types"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "write the list of failpoints")

// failpointsFile is the list of failpoints that tests/chaos uses.
const failpointsFile = "../chaos/points.txt"

// durableCalls are the calls that write to disk or commit a log entry. A name without a receiver
// matches any receiver. The list has no calls that remove files, because a node removes files that
// a crash left behind at its next start.
var durableCalls = []string{
	"os.Rename", "files.Rename", "os.Link", "files.Link", "os.WriteFile", "vfs.Copy", "vfs.LinkOrCopy", "Sync", "SyncDir", "durable.Create", "durable.Replace", "durable.Finish", // files
	"Bolt.StoreLog", "Bolt.StoreLogs", "Bolt.DeleteRange", "Bolt.Set", "Bolt.SetUint64", "stable.Set", "stable.SetUint64", // Raft's log
	"cluster.Propose", "Proposer.ProposeTable", "Submitter.Submit", "Unit.BeginPartition", // calls that commit a log entry or write a crypto unit's file
}

// storeCalls are further durable calls, in package fsm only.
var storeCalls = []string{"Commit", "Flush", "Ingest", "Checkpoint"}

// failpointFinder is an ast.Visitor that collects the names of failpoints, and the durable calls
// outside failpoint.Step.
type failpointFinder struct {
	sourceFile
	names, missing *[]string
	inStep         bool // the visited code is inside a call of failpoint.Step
}

func (f failpointFinder) Visit(n ast.Node) ast.Visitor {
	call, ok := n.(*ast.CallExpr)
	if !ok {
		return f
	}
	name := types.ExprString(call.Fun)
	isCall := func(c string) bool { return name == c || strings.HasSuffix(name, "."+c) }
	switch {
	case name == "failpoint.At":
		if point, ok := call.Args[0].(*ast.BasicLit); ok { // the only other argument is the state of a rotation
			*f.names = append(*f.names, unquote(point))
		}
	case name == "failpoint.Step":
		if point, ok := call.Args[0].(*ast.BasicLit); ok {
			*f.names = append(*f.names, "before-"+unquote(point), "after-"+unquote(point))
		} else {
			*f.missing = append(*f.missing, f.line(n)+": the name of the failpoint is not a literal")
		}
		f.inStep = true
	case !f.inStep && (slices.ContainsFunc(durableCalls, isCall) || f.pkg == "fsm" && slices.ContainsFunc(storeCalls, isCall)):
		*f.missing = append(*f.missing, f.line(n)+": "+name)
	}
	return f
}

func unquote(literal *ast.BasicLit) string {
	text, _ := strconv.Unquote(literal.Value) // the parser has checked it
	return text
}

// failpoints returns the sorted names of all failpoints, and the durable calls outside
// failpoint.Step.
func failpoints(all []sourceFile) (names, missing []string) {
	for _, f := range all {
		if f.isProduct() && slices.Contains([]string{"audit", "backup/schedule", "cryptounit", "fsm", "cluster", "cluster/storage", "rewrap", "reconcile", "node", "node/internal/auditsink"}, f.pkg) {
			ast.Walk(failpointFinder{f, &names, &missing, false}, f.syntax)
		}
	}
	slices.Sort(names)
	return names, missing
}

// TestEveryDurableStepHasFailpoints checks that every durable call has a failpoint before and after
// it, at which tests can kill the process. It also checks that the list of failpoints is up to
// date.
func TestEveryDurableStepHasFailpoints(t *testing.T) {
	names, missing := failpoints(sources(t))
	for _, step := range missing {
		t.Errorf("%s: put this call into failpoint.Step", step)
	}
	if unique := slices.Compact(slices.Clone(names)); len(unique) != len(names) || len(unique) < 30 {
		t.Errorf("%d failpoints have %d different names: each needs its own name, and there should be at least 30", len(names), len(unique))
	}
	list := strings.Join(names, "\n") + "\n"
	if *update {
		if err := os.WriteFile(failpointsFile, []byte(list), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if text, err := os.ReadFile(failpointsFile); err != nil || string(text) != list {
		t.Errorf("%s is out of date (%v): run go test ./tests/layers -update", failpointsFile, err)
	}
}

// TestStepsWithoutFailpointsAreFound checks that failpoints finds one mistake of each kind.
func TestStepsWithoutFailpointsAreFound(t *testing.T) {
	names, missing := failpoints([]sourceFile{parse(t, "fsm/f.go", `package fsm
func f() {
	failpoint.At("alone")
	failpoint.Step("sync", file.Sync)
	failpoint.Step("rename", func() error { return os.Rename(a, b) })
	_ = file.Sync()
	_ = os.Rename(a, b)
	_ = b.Commit(pebble.NoSync)
	_ = s.Bolt.StoreLogs(entries)
	failpoint.Step(name, db.Flush)
}`)})
	want := []string{
		"fsm/f.go:6: file.Sync", "fsm/f.go:7: os.Rename", "fsm/f.go:8: b.Commit", "fsm/f.go:9: s.Bolt.StoreLogs",
		"fsm/f.go:10: the name of the failpoint is not a literal",
	}
	if !slices.Equal(missing, want) {
		t.Errorf("found\n%s\nnot\n%s", strings.Join(missing, "\n"), strings.Join(want, "\n"))
	}
	if want := []string{"after-rename", "after-sync", "alone", "before-rename", "before-sync"}; !slices.Equal(names, want) {
		t.Errorf("the failpoints are %v, not %v", names, want)
	}
}
