package order_test

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// orderVariants returns the orders that testdata/needs.txt names.
func orderVariants(t testing.TB) map[string]*order.Order {
	t.Helper()
	parts := func(o *order.Order) *order.Order {
		o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
		return o
	}
	held := newOrder(t, order.Rotate)
	held.Activate = order.NeedsApproval
	asked := newOrder(t, order.Rotate)
	asked.Commit = order.NeedsApproval
	single := newOrder(t, order.Init)
	single.Units, single.Generator = units(4), 4
	return map[string]*order.Order{
		"rotate": newOrder(t, order.Rotate), "rotate-held": held, "rotate-asked": asked,
		"rotate-parts": parts(newOrder(t, order.Rotate)),
		"init":         newOrder(t, order.Init), "init-parts": parts(newOrder(t, order.Init)), "init-single": single,
		"recover": newOrder(t, order.Recover), "enroll": newOrder(t, order.Enroll), "cancel": newOrder(t, order.Cancel),
	}
}

// errorsByWord returns the errors that testdata/needs.txt names.
func errorsByWord() map[string]error {
	return map[string]error{
		"not-named": order.ErrUnitNotNamed, "wrong-kind": order.ErrWrongKind, "two-patterns": order.ErrConflictingPatterns,
		"same-as-current": order.ErrSameAsCurrent, "key-counts": order.ErrKeyCount, "not-cancelled": order.ErrNotCancelled,
	}
}

// TestNeedsScenarios reads testdata/needs.txt. Each line has an order, the evidence, a step, and
// the expected result of Needs.
func TestNeedsScenarios(t *testing.T) {
	file, err := os.Open("testdata/needs.txt")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	orders, scenarios := orderVariants(t), 0
	lines := bufio.NewScanner(file)
	for n := 1; lines.Scan(); n++ {
		line := lines.Text()
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		scenarios++
		t.Run(fmt.Sprintf("line %d", n), func(t *testing.T) {
			columns := strings.Split(line, "|")
			if len(columns) != 4 {
				t.Fatalf("the line %q does not have four columns", line)
			}
			for i := range columns {
				columns[i] = strings.TrimSpace(columns[i])
			}
			o := orders[columns[0]]
			if o == nil {
				t.Fatalf("there is no order %q", columns[0])
			}
			r := newDecodedEvidence(t, o)
			for fact := range strings.SplitSeq(columns[1], ";") {
				addFact(t, r, strings.Fields(fact))
			}
			var step string
			var unit uint32
			if _, err := fmt.Sscan(columns[2]+" 0", &step, &unit); err != nil {
				t.Fatal(err)
			}
			if got := outcome(order.Needs(stepOf(t, step), unit, r)); got != columns[3] {
				t.Errorf("%s\n  got %q", line, got)
			}
		})
	}
	if err := lines.Err(); err != nil || scenarios == 0 {
		t.Fatalf("testdata/needs.txt has %d scenarios (%v)", scenarios, err)
	}
}

func newDecodedEvidence(t testing.TB, o *order.Order) *order.DecodedEvidence {
	t.Helper()
	return &order.DecodedEvidence{Order: o, Digest: newSignedOrder(t, o).Digest(), LastBlob: 3000, KeyCounts: order.Counts{2, 2998, 0}}
}

func steps() []order.Step {
	return []order.Step{
		order.StepPrepare, order.StepGenerate, order.StepLoad, order.StepCommit, order.StepRewrap, order.StepActivate,
		order.StepClearNew, order.StepSetImmediate, order.StepClearCurrent, order.StepZeroize,
	}
}

func stepOf(t testing.TB, word string) order.Step {
	t.Helper()
	for _, s := range steps() {
		if s.String() == word {
			return s
		}
	}
	t.Fatalf("there is no step %q", word)
	return 0
}

// outcome returns the result of Needs in the words of testdata/needs.txt: "ok", "waits …" or
// "refused …".
func outcome(err error) string {
	var missing *order.MissingEvidenceError
	switch {
	case err == nil:
		return "ok"
	case errors.As(err, &missing) && !errors.Is(err, order.ErrMissingEvidence):
		return "a MissingEvidenceError that is not an ErrMissingEvidence"
	case missing != nil && missing.Statement == 0:
		return "waits for approval"
	case missing != nil && missing.Statement == order.Verified:
		return "waits for partitions " + joinNumbers(missing.Partitions)
	case missing != nil:
		return "waits for " + missing.Statement.String() + " " + joinNumbers(missing.Units)
	}
	for word, sentinel := range errorsByWord() {
		if errors.Is(err, sentinel) {
			return "refused " + word
		}
	}
	return err.Error()
}

func joinNumbers(ns []uint32) string {
	return strings.Trim(strings.ReplaceAll(fmt.Sprint(ns), " ", ","), "[]")
}

// addFact adds one fact to the evidence. words are those of testdata/needs.txt, such as "loaded 2
// B".
func addFact(t testing.TB, r *order.DecodedEvidence, words []string) {
	t.Helper()
	if len(words) == 0 {
		return
	}
	arg := func(i int) string {
		if i >= len(words) {
			t.Fatalf("the fact %v has too few words", words)
		}
		return words[i]
	}
	switch words[0] {
	case "key-counts":
		r.KeyCounts = countsOf(t, arg(1))
	case "last":
		scan(t, arg(1), &r.LastBlob)
	case "quarantined":
		r.Quarantined = countsOf(t, arg(1))
	case "approved":
		a := &order.Approval{
			Step: stepOf(t, arg(1)), Cluster: r.Order.Cluster, Incarnation: r.Order.Incarnation, Order: r.Digest, Pattern: patternOf(arg(2)[0]),
		}
		if err := r.AddApproval(a); err != nil {
			t.Fatal(err)
		}
	case "cancelled":
		c := newOrder(t, order.Cancel)
		c.Subject.Order = r.Digest
		if err := r.SetCancel(c); err != nil {
			t.Fatal(err)
		}
	case "verified": // verified PARTITION pass PASS counts A/B/C [of LAST]
		v := &order.Verification{LastBlob: 3000, Counts: countsOf(t, arg(5))}
		scan(t, arg(1), &v.Partition)
		scan(t, arg(3), &v.Pass)
		if len(words) > 7 {
			scan(t, arg(7), &v.LastBlob)
		}
		addStatement(t, r, &order.Statement{Kind: order.Verified, Unit: 5, Verification: v})
	default: // KIND UNITS [PATTERN]
		for _, unit := range unitsOf(t, arg(1)) {
			s := &order.Statement{Kind: kindOf(t, words[0]), Unit: unit}
			if s.Kind == order.Ready {
				s.ImporterKey = importerKey(unit)
			}
			if len(words) > 2 {
				s.Pattern = patternOf(words[2][0])
			}
			addStatement(t, r, s)
		}
	}
}

func addStatement(t testing.TB, r *order.DecodedEvidence, s *order.Statement) {
	t.Helper()
	s.Order, s.Cluster, s.Incarnation = r.Digest, r.Order.Cluster, r.Order.Incarnation
	if err := r.AddStatement(s); err != nil {
		t.Fatal(err)
	}
}

func kindOf(t testing.TB, word string) order.StatementKind {
	t.Helper()
	for _, k := range statementKinds() {
		if k.String() == word {
			return k
		}
	}
	t.Fatalf("there is no statement %q", word)
	return 0
}

func unitsOf(t testing.TB, text string) (numbers []uint32) {
	t.Helper()
	for part := range strings.SplitSeq(text, ",") {
		from, to, isRange := strings.Cut(part, "-")
		var a, b uint32
		scan(t, from, &a)
		if b = a; isRange {
			scan(t, to, &b)
		}
		for n := a; n <= b; n++ {
			numbers = append(numbers, n)
		}
	}
	return numbers
}

func countsOf(t testing.TB, text string) (c order.Counts) {
	t.Helper()
	for i, n := range strings.Split(text, "/") {
		scan(t, n, &c[i])
	}
	return c
}

func scan(t testing.TB, text string, to any) {
	t.Helper()
	if _, err := fmt.Sscan(text, to); err != nil {
		t.Fatalf("%q: %v", text, err)
	}
}

// facts returns the facts of a complete run of each order in orderVariants.
func facts() map[string][]string {
	verified := []string{"verified 0 pass 1 counts 2/998/0", "verified 1 pass 1 counts 0/1000/0", "verified 2 pass 1 counts 0/1000/0"}
	generated := []string{"ready 1", "ready 2", "ready 3", "ready 4", "ready 5", "generated 4 B", "loaded 1 B", "loaded 2 B", "loaded 3 B", "loaded 5 B"}
	parts := []string{"ready 1", "ready 2", "ready 3", "ready 4", "ready 5", "loaded 1 B", "loaded 2 B", "loaded 3 B", "loaded 4 B", "loaded 5 B"}
	committed := []string{"committed 1 B", "committed 2 B", "committed 3 B", "committed 4 B", "committed 5 B"}
	join := func(lists ...[]string) (all []string) {
		for _, l := range lists {
			all = append(all, l...)
		}
		return all
	}
	return map[string][]string{
		"rotate":       join(generated, committed, verified, []string{"cancelled"}),
		"rotate-held":  join(generated, committed, verified, []string{"approved activate B"}),
		"rotate-asked": join(generated, []string{"approved commit B"}, committed, verified),
		"rotate-parts": join(parts, []string{"approved commit B"}, committed, verified, []string{"approved activate B"}),
		"init":         join(generated, committed),
		"init-parts":   join(parts, []string{"approved commit B"}, committed, []string{"approved set-immediate B", "approved activate B"}),
		"init-single":  {"ready 4", "generated 4 B", "committed 4 B"},
		"recover": {
			"ready 2", "ready 4", "ready 5", "generated 4 A", "loaded 2 A", "loaded 5 A", "committed 2 A", "committed 5 A", "cancelled",
		},
		"enroll": {}, "cancel": {},
	}
}

// TestNeedsWithoutEachFact leaves out one fact of a complete run at a time, and compares the result
// of each step with a golden file.
func TestNeedsWithoutEachFact(t *testing.T) {
	var b strings.Builder
	for _, name := range []string{"init", "init-parts", "init-single", "rotate", "rotate-held", "rotate-asked", "rotate-parts", "recover", "enroll", "cancel"} {
		o, all := orderVariants(t)[name], facts()[name]
		needs := func(step order.Step, without int) string {
			r := newDecodedEvidence(t, o)
			for i, fact := range all {
				if i != without {
					addFact(t, r, strings.Fields(fact))
				}
			}
			return outcome(order.Needs(step, 0, r))
		}
		for _, step := range steps() {
			whole := needs(step, -1)
			fmt.Fprintf(&b, "%s: %v: %s\n", name, step, whole)
			for i, fact := range all {
				if got := needs(step, i); got != whole {
					fmt.Fprintf(&b, "    without %s: %s\n", fact, got)
				}
			}
		}
	}
	golden(t, "needs-each-piece.golden", b.String())
}

// TestNeedsChecksTheUnit checks which units may take each step.
func TestNeedsChecksTheUnit(t *testing.T) {
	for name, want := range map[string]map[order.Step]string{
		"rotate": {
			order.StepPrepare: "1,2,3,4,5", order.StepGenerate: "4", order.StepLoad: "1,2,3,5", order.StepCommit: "1,2,3,4,5",
			order.StepRewrap: "1,2,3,4,5", order.StepActivate: "1,2,3,4,5", order.StepClearNew: "1,2,3,4,5",
		},
		"recover": {
			order.StepPrepare: "2,4,5", order.StepGenerate: "4", order.StepLoad: "2,5", order.StepCommit: "2,5", order.StepActivate: "2,5",
			order.StepClearNew: "1,2,3,4,5",
		},
		"init-parts": {
			order.StepPrepare: "1,2,3,4,5", order.StepLoad: "1,2,3,4,5", order.StepCommit: "1,2,3,4,5",
			order.StepActivate: "1,2,3,4,5", order.StepSetImmediate: "1,2,3,4,5",
		},
	} {
		r := newDecodedEvidence(t, orderVariants(t)[name])
		for _, fact := range facts()[name] {
			addFact(t, r, strings.Fields(fact))
		}
		for step, numbers := range want {
			var may []uint32
			for unit := uint32(1); unit <= 6; unit++ {
				switch err := order.Needs(step, unit, r); {
				case err == nil:
					may = append(may, unit)
				case !errors.Is(err, order.ErrUnitNotNamed):
					t.Errorf("%s: step %v by unit %d: got error %v", name, step, unit, err)
				}
			}
			if joinNumbers(may) != numbers {
				t.Errorf("%s: units %[3]s may take the step %[2]v, want %[4]s", name, step, joinNumbers(may), numbers)
			}
		}
	}
}

func TestMissingEvidenceErrorText(t *testing.T) {
	for _, c := range []struct {
		err  order.MissingEvidenceError
		want string
	}{
		{
			order.MissingEvidenceError{Step: order.StepCommit, Statement: order.Loaded, Units: []uint32{2, 5}},
			"commit waits for the statement `loaded` of crypto unit 2, 5",
		},
		{
			order.MissingEvidenceError{Step: order.StepActivate, Statement: order.Verified, Partitions: []uint32{1, 2}},
			"activate waits for 2 partitions to be verified",
		},
		{order.MissingEvidenceError{Step: order.StepActivate}, "activate waits for the administrators' approval"},
	} {
		if got := c.err.Error(); got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}

func TestPatternWithoutStatements(t *testing.T) {
	if p, err := newDecodedEvidence(t, newOrder(t, order.Rotate)).Pattern(); err == nil || p != (masterkey.Pattern{}) {
		t.Errorf("Pattern returns %v, %v, want an error", p, err)
	}
}

func TestKeyPartsNeedApprovals(t *testing.T) {
	for _, name := range []string{"init-parts", "rotate-parts"} {
		for step, change := range map[string]func(*order.Order){
			"commit":   func(o *order.Order) { o.Commit = order.Automatic },
			"activate": func(o *order.Order) { o.Activate = order.Automatic },
		} {
			o := orderVariants(t)[name]
			if _, err := o.Encode(); err != nil {
				t.Fatal(err)
			}
			change(o)
			if _, err := o.Encode(); !errors.Is(err, order.ErrInvalidOrder) {
				t.Errorf("%s with an automatic %s: got error %v, want ErrInvalidOrder", name, step, err)
			}
		}
	}
}

// TestPartitionsCoverEveryBlob checks that partitions have no gaps, and that their lengths differ
// by at most one.
func TestPartitionsCoverEveryBlob(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		last := rapid.OneOf(rapid.Uint64Range(0, 5000), rapid.Uint64Range(60_000, 70_000), rapid.Uint64()).Draw(t, "last")
		n := order.PartitionCount(last)
		if n > order.MaxPartitions || (n == 0) != (last == 0) {
			t.Fatalf("there are %d partitions of %d blobs", n, last)
		}
		if n < order.MaxPartitions && (last+order.BlobsPerPartition-1)/order.BlobsPerPartition != uint64(n) {
			t.Fatalf("there are %d partitions of %d blobs", n, last)
		}
		next, shortest, longest := uint64(1), last, uint64(0)
		for p := range n {
			from, to, ok := order.PartitionRange(last, p)
			if !ok || from != next || to < from {
				t.Fatalf("partition %d of %d has the blobs %d to %d, but the previous one ended at %d", p, n, from, to, next-1)
			}
			next, shortest, longest = to+1, min(shortest, to-from+1), max(longest, to-from+1)
		}
		if next != last+1 || n > 0 && longest-shortest > 1 {
			t.Fatalf("the partitions end at blob %d of %d, and have %d to %d blobs", next-1, last, shortest, longest)
		}
		if _, _, ok := order.PartitionRange(last, n); ok {
			t.Fatalf("PartitionRange returns partition %d, but there are only %d", n, n)
		}
	})
}

// TestPartitionRangesDoNotChange checks some ranges. They must not change, since signed statements
// name partitions.
func TestPartitionRangesDoNotChange(t *testing.T) {
	for _, c := range []struct {
		last      uint64
		partition uint32
		from, to  uint64
	}{
		{1, 0, 1, 1},
		{1024, 0, 1, 1024},
		{1025, 0, 1, 513},
		{1025, 1, 514, 1025},
		{10_000, 9, 9001, 10_000},
		{1_000_000, 0, 1, 15_625},
		{1_000_000, 63, 984_376, 1_000_000},
		{1_000_001, 0, 1, 15_626},
		{1_000_001, 1, 15_627, 31_251},
	} {
		from, to, ok := order.PartitionRange(c.last, c.partition)
		if !ok || from != c.from || to != c.to {
			t.Errorf("partition %d of the blobs 1 to %d has the blobs %d to %d, want %d to %d", c.partition, c.last, from, to, c.from, c.to)
		}
	}
}
