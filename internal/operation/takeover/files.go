package takeover

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"tumbler/api/client"
	"tumbler/durable"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/strictjson"
)

// The files of a takeover in data_dir.
const (
	planFile    = "takeover-plan.json" // a Plan
	doneFile    = "takeover-done.json" // a list of Done
	endedFile   = "taken-over.json"    // the Notice that has stopped this node
	workDir     = "takeover-work"      // copies of the old store, and the new log
	keptPrefix  = "before-takeover-"
	unitFile    = "unit.sealed"
	raftDirName = "raft"
)

// stateDirs are the directories in data_dir that make a node a member.
var stateDirs = []string{raftDirName, "state"}

// Step says what Dir.Prepare must do for a Plan.
type Step string

// Values of Step.
const (
	StepLeave   Step = "leave"   // move the log and the store aside
	StepRepeat  Step = "repeat"  // the order replaces an unfinished one: remove the log of that
	StepRescue  Step = "rescue"  // nothing: the node has left, and has no state
	StepInstall Step = "install" // put the log of the new cluster into place
)

// Plan is a takeover that a node has accepted. It ends when the node has a state again.
type Plan struct {
	Step    Step        `json:"step"`
	Order   []byte      `json:"order"`   // order.SignedOrder, DER
	Kept    uint64      `json:"kept"`    // the number in the name of the directory with the old files
	Pattern fsm.Pattern `json:"pattern"` // the current master key of the unit when the node left
	Token   string      `json:"token"`   // the node's join token for the new cluster
	// Index is that of the rescued state, once the node may have told it: see Rescued.Pin.
	Index uint64 `json:"index,omitempty"`
	// Revoked has the revoked certificates, which a node without a state would accept.
	Revoked []fsm.Digest `json:"revoked,omitempty"`

	// These are for StepInstall.
	Done     *Done  `json:"done,omitempty"`
	JoinPlan []byte `json:"join_plan,omitempty"` // admits the other nodes
}

// Done is a takeover that has created its cluster.
type Done struct {
	Notice Notice                `json:"notice"`
	At     time.Time             `json:"at"`
	Result client.TakeoverResult `json:"result"`
}

// Dir is the data_dir of a node.
type Dir string

func (d Dir) path(names ...string) string { return filepath.Join(string(d), filepath.Join(names...)) }

// KeptName returns the name of the directory with the files from before a takeover.
func KeptName(number uint64) string { return fmt.Sprint(keptPrefix, number) }

// Kept returns the path of a directory with files from before a takeover, or "" if there is none.
func (d Dir) Kept() (string, error) {
	entries, err := os.ReadDir(string(d))
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), keptPrefix) {
			return d.path(e.Name()), nil
		}
	}
	return "", err
}

// read returns nil if the file does not exist.
func read[T any](path string) (*T, error) {
	data, err := durable.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	value := new(T)
	if err == nil {
		err = strictjson.Unmarshal(data, value)
	}
	if err != nil {
		return nil, fmt.Errorf("reading %s: %w", path, err)
	}
	return value, nil
}

func (d Dir) write(name string, value any) error {
	data, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return failpoint.Step("takeover-file", func() error { return durable.Replace(d.path(name), data) })
}

// SavePlan stores a plan for the next call of Prepare.
func (d Dir) SavePlan(p *Plan) error { return d.write(planFile, p) }

// SaveDone adds a takeover to the result of Done. The earlier ones stay, since each notice stops
// only the nodes that its own takeover has left behind.
func (d Dir) SaveDone(done *Done) error {
	all, err := d.Done()
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(other *Done) bool { return other.Result.Order == done.Result.Order })
	return d.write(doneFile, append(all, done))
}

// Done returns the node's takeovers, the oldest first.
func (d Dir) Done() ([]*Done, error) {
	all, err := read[[]*Done](d.path(doneFile))
	if all == nil {
		return nil, err
	}
	return *all, nil
}

// SaveEnded stores the result of Ended.
func (d Dir) SaveEnded(n Notice) error { return d.write(endedFile, n) }

// Ended returns the takeover that has stopped the node for good, or nil.
func (d Dir) Ended() (*Notice, error) { return read[Notice](d.path(endedFile)) }

// EndPlan removes the plan and its temporary files.
func (d Dir) EndPlan() error { return d.remove(d.path(workDir), d.path(planFile)) }

func (d Dir) remove(paths ...string) error {
	for _, path := range paths {
		if err := failpoint.Step("takeover-removal", func() error { return errors.Join(os.RemoveAll(path), durable.SyncDir(string(d))) }); err != nil {
			return err
		}
	}
	return nil
}

func move(from, to string) error {
	return failpoint.Step("takeover-move", func() error {
		return errors.Join(os.Rename(from, to), durable.SyncDir(filepath.Dir(to)), durable.SyncDir(filepath.Dir(from)))
	})
}

func isMissing(path string) bool {
	_, err := os.Lstat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// CheckMovable returns an error if Prepare could not move the log and the store aside.
func (d Dir) CheckMovable(kept uint64) error {
	if path := d.path(KeptName(kept)); !isMissing(path) {
		return fmt.Errorf("%s exists already: move it away", path)
	}
	for _, name := range stateDirs {
		var parent, dir syscall.Stat_t
		if err := errors.Join(syscall.Stat(string(d), &parent), syscall.Lstat(d.path(name), &dir)); err != nil {
			return fmt.Errorf("%s: %w", d.path(name), err)
		}
		if dir.Dev != parent.Dev || dir.Mode&syscall.S_IFMT != syscall.S_IFDIR {
			return fmt.Errorf("%s is a link or a mount point, so the node cannot move it: restore by hand (docs/operate/disasters.md)", d.path(name))
		}
	}
	return nil
}

// Prepare takes the step of the stored plan, before the node opens its log and its store. It
// returns the plan, or nil if none is left. joinPlan is the path of the node's join plan.
func (d Dir) Prepare(joinPlan string) (*Plan, error) {
	p, err := read[Plan](d.path(planFile))
	if p == nil {
		return nil, err
	}
	switch p.Step {
	case StepRescue:
		return p, nil
	case StepInstall:
		return nil, d.install(p, joinPlan)
	case StepLeave:
		err = d.moveAside(KeptName(p.Kept))
	case StepRepeat:
		err = d.removeState()
	default:
		err = fmt.Errorf("%s has the unknown step %q: run the release that wrote it", d.path(planFile), p.Step)
	}
	if err == nil {
		err = d.remove(joinPlan)
	}
	if err != nil {
		return nil, err
	}
	p.Step = StepRescue
	return p, d.SavePlan(p)
}

// moveAside makes a directory from which the old node can be rescued and restored.
func (d Dir) moveAside(kept string) error {
	file, err := durable.ReadFile(d.path("unit", unitFile))
	if err := errors.Join(err, os.MkdirAll(d.path(kept, "unit"), 0o700)); err != nil {
		return err
	}
	err = failpoint.Step("takeover-unit-copy", func() error {
		return errors.Join(durable.Replace(d.path(kept, "unit", unitFile), file), durable.SyncDir(string(d)))
	})
	for _, name := range stateDirs {
		if err == nil && !isMissing(d.path(name)) {
			err = move(d.path(name), d.path(kept, name))
		}
	}
	return err
}

// removeState removes the log and the store that the node has made since it left the old cluster.
func (d Dir) removeState() error { return d.remove(d.path(stateDirs[0]), d.path(stateDirs[1])) }

func (d Dir) install(p *Plan, joinPlan string) error {
	if built := d.path(workDir, raftDirName); !isMissing(built) {
		if err := d.removeState(); err != nil {
			return err
		}
		if err := move(built, d.path(raftDirName)); err != nil {
			return err
		}
	}
	if len(p.JoinPlan) > 0 {
		if err := failpoint.Step("takeover-join-plan", func() error { return durable.Replace(joinPlan, p.JoinPlan) }); err != nil {
			return err
		}
	}
	if err := d.SaveDone(p.Done); err != nil {
		return err
	}
	return d.EndPlan()
}
