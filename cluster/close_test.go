package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime/pprof"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// TestMain also finds the goroutines that the tests after TestCloseLeavesNothingRunning leave.
func TestMain(m *testing.M) {
	if m.Run() != 0 {
		return // a test that has failed may have left some
	}
	if err := waitForGoroutinesToEnd(); err != nil {
		fmt.Println("FAIL: after the last test:", err)
		os.Exit(1)
	}
}

// stacks returns the stacks of all goroutines, with an empty line after each.
func stacks() string {
	var all strings.Builder
	check(pprof.Lookup("goroutine").WriteTo(&all, 2))
	return all.String()
}

// waitForGoroutinesToEnd waits until the process has only the goroutines of package testing. After
// a minute it returns an error with the others.
func waitForGoroutinesToEnd() error {
	deadline := time.Now().Add(time.Minute)
	for tick := time.Tick(20 * time.Millisecond); ; <-tick {
		left := ""
		for stack := range strings.SplitSeq(stacks(), "\n\n") {
			// Package testing runs the tests, and starts the other two for profiles and fuzzing.
			if !strings.Contains(stack, "\ncreated by ") || strings.Contains(stack, "\ncreated by testing.") ||
				strings.Contains(stack, "\ncreated by runtime/") || strings.Contains(stack, "\ncreated by os/signal.") {
				continue
			}
			left += "\n\n" + stack
		}
		if left == "" {
			return nil
		}
		if time.Now().After(deadline) {
			return errors.New("these goroutines do not end:" + left)
		}
	}
}

// TestCloseLeavesNothingRunning looks at the whole process, so it must not run in parallel.
func TestCloseLeavesNothingRunning(t *testing.T) {
	f := newFixture(t)
	nodes := f.cluster(3)
	leading := nodes[0].LeaderCh()
	_, err := nodes[0].Propose(f.ctx(), []byte("x"), bigTable())
	f.noError(err)
	for _, n := range nodes {
		f.stop(n)
	}
	for open := true; open; {
		_, open = <-leading
	}
	f.noError(waitForGoroutinesToEnd())
}

// TestCloseEndsProposalsThatRaftDrops: while Raft stops, it decides by chance before each committed
// command whether to apply it, or to drop it with all later ones. It answers none that it drops.
func TestCloseEndsProposalsThatRaftDrops(t *testing.T) {
	const commands = 30
	f := newFixture(t)
	n := f.cluster(1)[0]
	release := n.fsm.Block()
	defer release()
	ctx, results := f.ctx(), make(chan error, commands)
	for i := range commands {
		before := n.raft.CommitIndex()
		go func() {
			_, err := n.Propose(ctx, fmt.Append(nil, "word ", i), nil)
			results <- err
		}()
		f.waitFor("the command to be committed", func() bool { return n.raft.CommitIndex() > before })
	}
	closed := make(chan error, 1)
	go func() { closed <- n.Close() }()
	f.waitFor("Raft to begin its shutdown", func() bool { return n.raft.State() == raft.Shutdown })
	release()
	f.noError(<-closed)
	for range commands {
		if err := <-results; err != nil {
			f.isError(err, ErrOutcomeUnknown)
		}
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		t.Error("Propose has waited until its context ended")
	}
}
