package model

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Kind is the kind of a step in a trace. rotation.pml has the same numbers.
type Kind int

// Kinds of log entries. Those up to Written are statements of crypto units.
const (
	Ready Kind = iota + 1
	Generated
	Loaded
	Committed
	Verified
	Activated
	Cleared
	Written
	Assign
	Create
	Order
	Cancel
	Approve
	Fence
)

// Kinds of steps of a crypto unit. Crash and Start are those of its node.
const (
	Accept Kind = iota + 21
	Generate
	Load
	Commit
	Check
	Activate
	Clear
	Rewrap
	Crash
	Start
)

// Any is the value of a number that the trace does not record. The model may choose it.
const Any = -1

// Step is a log entry or a step of a crypto unit. Units are numbered from 0, except in fields where
// 0 means no unit: there they are numbered from 1. Orders, master keys and blobs are numbered from
// 1, in the order of their creation. These numbers are not those of the code.
type Step struct {
	Kind Kind
	Unit int
	// For a step of a unit: the recording shows that it took place after at least Earliest and at
	// most Latest log entries.
	Earliest, Latest int
	Statement        Kind // for a step of a unit: the statement that the unit signed in this step
	StatementStep    int  // for a log entry with a statement: index of the step in which the unit signed it
	Order            int
	Key, Next        int
	Partition        int
	Pass, Lease      int
	From, To         int // range of blobs. For Assign: the owner and the verifier, from 1
	Begins           int // for Assign: 1 if the partition starts over. For Order: 1 if the activation needs an approval
	Accepted         int // for a log entry: 1 if the state machine accepted it
	State            int // for a log entry: the state of the rotation after it
	// Current and New are the numbers of the master keys in the unit's registers after the step, or
	// 0 for an empty register. NewCommitted is 1 if the new register is committed.
	Current, New, NewCommitted int
}

// Trace is a recorded run of the real code in a simulated cluster.
type Trace struct {
	Generator       int      // unit that generates the new master key
	Blobs           int      // number of blobs at the start
	SecondPartition int      // first blob of the second partition, or 0 if there is only one partition
	Log             []Step   // log entries
	Units           [][]Step // steps of each crypto unit
}

// Steps returns the number of all steps in the trace.
func (t Trace) Steps() int {
	n := len(t.Log)
	for _, steps := range t.Units {
		n += len(steps)
	}
	return n
}

// Relaxed returns a trace in which each unit may take each of its steps up to `by` log entries
// earlier or later.
func (t Trace) Relaxed(by int) Trace {
	return t.each(func(s *Step) { s.Earliest, s.Latest = max(s.Earliest-by, 0), s.Latest+by })
}

// Without returns the trace without the log entry with index at.
func (t Trace) Without(at int) Trace {
	t.Log = slices.Delete(slices.Clone(t.Log), at, at+1)
	return t.each(func(s *Step) {
		if s.Earliest > at {
			s.Earliest--
		}
		if s.Latest > at {
			s.Latest--
		}
	})
}

// Swapped returns the trace with the log entries at-1 and at in reverse order.
func (t Trace) Swapped(at int) Trace {
	t.Log = slices.Clone(t.Log)
	t.Log[at-1], t.Log[at] = t.Log[at], t.Log[at-1]
	return t
}

// each returns a copy of the trace, in which change was called for every step of a unit.
func (t Trace) each(change func(*Step)) Trace {
	t.Units = slices.Clone(t.Units)
	for unit := range t.Units {
		t.Units[unit] = slices.Clone(t.Units[unit])
		for i := range t.Units[unit] {
			change(&t.Units[unit][i])
		}
	}
	return t
}

// Limits and marks of the format in which trace.pml reads a trace: rows of numbers.
const (
	columns    = 18   // numbers in a row
	maxRows    = 2000 // rows in a trace
	maxBlobs   = 60
	maxPending = 12    // statements that are signed and not in the log yet
	noLimit    = 32767 // value of Latest in the row after the last step of a unit
	endMark    = 9999  // first number after the rows
)

// ErrTraceTooLarge means that a trace does not fit into the arrays of the model.
var ErrTraceTooLarge = errors.New("the trace is too large for the arrays of the model")

// Rejected is the error for a trace that is not a possible run of the model.
type Rejected struct {
	Entries  int    // number of log entries that the model can reproduce
	Total    int    // number of log entries in the trace
	Broken   string // condition that the trace violates, or ""
	Expected string // next steps of the trace, which the model cannot reproduce
}

func (r *Rejected) Error() string {
	return fmt.Sprintf("the model can reproduce only %d of %d log entries of the trace. Next steps: %s. Violated condition: %q", r.Entries, r.Total, r.Expected, r.Broken)
}

// Replayer checks whether traces are possible runs of the model.
type Replayer struct {
	units   int    // number of crypto units in a trace
	program string // path of the search program
}

// NewReplayer returns a Replayer for traces with this number of crypto units. dir must be an empty
// directory, for the files of the search program.
func NewReplayer(ctx context.Context, dir string, units int) (*Replayer, error) {
	s := Search{Defines: []string{
		"TRACE", "UNITS=" + strconv.Itoa(units), "GENERATOR=generator", "HOLD=hold", "KEYS=" + strconv.Itoa(maxBlobs), "CREATES=0",
		"PARTITION=" + strconv.Itoa(maxBlobs/2), "LATES=" + strconv.Itoa(maxPending), "PASSES=8", "SMALL=8", "WHO=3", "NOTES=16",
		"WROTE=" + strconv.Itoa(2*units), "ORDERS=200", "CANCELS=200", "CRASHES=250", "CHANGES=0",
	}}
	program, err := s.build(ctx, dir)
	return &Replayer{units, program}, err
}

var (
	entries = regexp.MustCompile(`(?m)^entries: (\d+)$`)
	isRun   = "assertion violated  !(replayed)"
)

// Replay checks whether the model has a run with the same steps as the trace. It returns a
// *Rejected error if there is none. dir must be an empty directory.
func (r *Replayer) Replay(ctx context.Context, dir string, t Trace) error {
	text, err := t.encode(r.units)
	if err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(dir, "trace.txt"), []byte(text), 0o600); err != nil {
		return err
	}
	found, out, err := run(ctx, dir, r.program, "-m100000", "-w16")
	if err != nil {
		return err
	}
	if strings.HasPrefix(found.Broken, strings.TrimSuffix(isRun, ")")) {
		return nil
	}
	rejected := &Rejected{Total: len(t.Log), Broken: found.Broken}
	if all := entries.FindAllStringSubmatch(out, -1); all != nil {
		if rejected.Entries, err = strconv.Atoi(all[len(all)-1][1]); err != nil {
			return err
		}
	}
	rejected.Expected = t.expectedAfter(rejected.Entries)
	return rejected
}

// expectedAfter describes the steps of the trace that can come next after at log entries.
func (t Trace) expectedAfter(at int) (text string) {
	for _, steps := range t.Units {
		for _, s := range steps {
			if s.Earliest <= at && s.Latest >= at {
				text += fmt.Sprintf("unit %+v; ", s)
			}
		}
	}
	if at < len(t.Log) {
		text += fmt.Sprintf("entry %+v; ", t.Log[at])
	}
	return text
}

// encode returns the trace in the format that trace.pml reads.
func (t Trace) encode(units int) (string, error) {
	slots, err := t.slots(units)
	if err != nil {
		return "", err
	}
	var rows [][columns]int
	for _, s := range t.Log {
		slot := 0
		switch {
		case s.Kind <= Written:
			of := slots[stepRef{s.Unit, s.StatementStep}]
			slot, slots[stepRef{s.Unit, s.StatementStep}] = of[0], append(of[1:], of[0])
		case s.Kind == Assign:
			slot = units
		case s.Kind == Create:
			slot = units + 1
		}
		rows = append(rows, [columns]int{
			int(s.Kind), s.Unit, 0, 0, slot, 0, s.Order, s.Key, s.Next, s.Partition, s.Pass, s.Lease, s.From, s.To, s.Begins, 0, s.Accepted, s.State,
		})
	}
	rows = append(rows, [columns]int{})
	var heads []int
	for unit, steps := range t.Units {
		heads = append(heads, len(rows))
		for i, s := range steps {
			in := slots[stepRef{unit, i}]
			if len(in) == 0 {
				in = []int{unit} // the statement of this step never got into the log
			}
			for _, slot := range in {
				rows = append(rows, [columns]int{
					int(s.Kind), unit, s.Earliest, s.Latest, slot, int(s.Statement), s.Order, s.Key, s.Next, s.Partition, s.Pass, s.Lease, s.From, s.To,
					s.NewCommitted, s.Current, s.New,
				})
			}
		}
		rows = append(rows, [columns]int{3: noLimit})
	}
	second := t.SecondPartition
	if second == 0 {
		second = maxBlobs + 1
	}
	if len(rows) > maxRows || t.Blobs > maxBlobs || len(t.Units) != units {
		return "", fmt.Errorf("%w: it has %d rows", ErrTraceTooLarge, len(rows))
	}
	end := append(append([]int{endMark}, heads...), t.Generator, second, t.Blobs)
	return formatRows(rows) + strings.Trim(fmt.Sprint(end), "[]") + "\n", nil
}

func formatRows(rows [][columns]int) string {
	var b strings.Builder
	for _, r := range rows {
		b.WriteString(strings.Trim(fmt.Sprintln(r), "[]\n") + "\n")
	}
	return b.String()
}

// stepRef identifies a step by the number of its unit and its index.
type stepRef struct{ unit, step int }

// slots assigns an index in the model's array of pending proposals to each statement in the log.
// The statement uses this index from the step in which its unit signs it until its log entry.
func (t Trace) slots(units int) (map[stepRef][]int, error) {
	type use struct {
		of       stepRef
		from, to int
	}
	var uses []use
	for at, s := range t.Log {
		if s.Kind > Written {
			continue
		}
		if s.Unit >= len(t.Units) || s.StatementStep >= len(t.Units[s.Unit]) {
			return nil, fmt.Errorf("the trace has no step in which a unit signs the statement in log entry %d", at)
		}
		uses = append(uses, use{stepRef{s.Unit, s.StatementStep}, t.Units[s.Unit][s.StatementStep].Earliest, at})
	}
	slices.SortStableFunc(uses, func(a, b use) int { return cmp.Compare(a.from, b.from) })
	slots := map[stepRef][]int{}
	var taken [maxPending]int // for each index: the log entry until which a statement uses it
	for _, u := range uses {
		i := slices.IndexFunc(taken[:], func(until int) bool { return until <= u.from })
		if i < 0 {
			return nil, fmt.Errorf("%w: it has more than %d pending proposals at the same time", ErrTraceTooLarge, maxPending)
		}
		taken[i] = u.to + 1
		slots[u.of] = append(slots[u.of], units+2+i)
	}
	return slots, nil
}
