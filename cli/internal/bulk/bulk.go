// Package bulk does one change to many keys: with progress, and with a report of the keys that are
// left.
package bulk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"math"
	"net/http"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/spool"
)

const keysPerReason = 10 // how many keys the text names for each reason

// Reason says why a key needs more work. As an error, it is no failure of the command.
type Reason struct{ Code, Advice string }

func (r Reason) Error() string { return r.Advice }

// LeftKey is a key that needs more work.
type LeftKey struct {
	ID     string `json:"id"`
	Name   string `json:"name"`
	Reason string `json:"reason"` // Reason.Code, or the code of an error
	Advice string `json:"advice"`
	Kind   string `json:"kind,omitempty"`
}

// Result says what has become of the keys.
type Result struct {
	Changed   int       `json:"changed"`
	Unchanged int       `json:"unchanged"` // needed no change
	Failed    int       `json:"failed"`    // these are in Left too
	Left      []LeftKey `json:"left"`

	Noun string `json:"-"` // for one job in the text; "": key

	// These have the keys for which Stream had no room in Left.
	moreByReason map[string]int
	moreLeft     spool.List[LeftKey] // only with --output json
}

// CountLeft returns how many keys need more work.
func (r *Result) CountLeft() int {
	count := len(r.Left)
	for _, more := range r.moreByReason {
		count += more
	}
	return count
}

// Close frees what Stream has kept for Print.
func (r *Result) Close() { r.moreLeft.Clear() }

func (r *Result) count(n int) string { return command.Plural(n, cmp.Or(r.Noun, "key")) }

// Job is the change of one key.
type Job struct {
	ID, Name string
	Kind     string // if the jobs have several kinds of things
	Do       func(context.Context) error
}

// Run does atOnce jobs at a time, and counts their results. It stops at an error that the other
// keys would get too.
func (r *Result) Run(ctx context.Context, i *command.Invocation, atOnce int, jobs []Job) error {
	return r.run(ctx, i, atOnce, len(jobs), math.MaxInt, func(yield func(Job, error) bool) {
		for _, job := range jobs {
			if !yield(job, nil) {
				return
			}
		}
	})
}

// Stream is like Run for the items of some lists, and needs little memory however long they are.
// Result.Left gets only the first keys that are left, but Print reports all. Call Close after that.
func Stream[T any](ctx context.Context, i *command.Invocation, r *Result, atOnce int, jobOf func(T) Job, lists ...*spool.List[T]) error {
	total := 0
	for _, list := range lists {
		total += list.Len()
	}
	return r.run(ctx, i, atOnce, total, spool.InMemory, func(yield func(Job, error) bool) {
		for _, list := range lists {
			for item, err := range list.All() {
				if !yield(jobOf(item), err) {
					return
				}
			}
		}
	})
}

// run does the jobs. When Left has maxLeft keys, it only takes those that the text needs.
func (r *Result) run(ctx context.Context, i *command.Invocation, atOnce, total, maxLeft int, jobs iter.Seq2[Job, error]) error {
	progress := i.NewProgress()
	defer progress.Stop()
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(atOnce)
	var mu sync.Mutex
	var done uint64
	r.Left, r.moreByReason = []LeftKey{}, map[string]int{}
	byReason := map[string]int{}
	leave := func(k LeftKey) error {
		if byReason[k.Reason]++; len(r.Left) < maxLeft || byReason[k.Reason] <= keysPerReason {
			r.Left = append(r.Left, k)
		} else if r.moreByReason[k.Reason]++; i.JSON {
			return r.moreLeft.Add(k)
		}
		return nil
	}
	for job, err := range jobs {
		if err = cmp.Or(err, running.Err()); err != nil {
			group.Go(func() error { return err })
			break
		}
		group.Go(func() error {
			err := job.Do(running)
			if err != nil && running.Err() != nil { // it may be a refusal that the job was waiting out
				return running.Err()
			}
			mu.Lock()
			defer mu.Unlock()
			if err = r.record(job, err, leave); err == nil {
				done++
				progress.Show(100*float64(done)/float64(total), "%s of %s", command.FormatCount(done), r.count(total))
			}
			return err
		})
	}
	err := group.Wait()
	if ctx.Err() != nil {
		err = command.ErrInterrupted
	}
	if err != nil {
		return fmt.Errorf("stopped after %s of %s: %w", command.FormatCount(done), r.count(total), err)
	}
	slices.SortFunc(r.Left, func(a, b LeftKey) int {
		return slices.Compare([]string{a.Name, a.ID, a.Kind}, []string{b.Name, b.ID, b.Kind})
	})
	return nil
}

// record counts the outcome of a job. It returns an error if the run must stop.
func (r *Result) record(job Job, err error, leave func(LeftKey) error) error {
	switch why, isLeft := errors.AsType[Reason](err); {
	case isLeft:
		return leave(LeftKey{job.ID, job.Name, why.Code, why.Advice, job.Kind})
	case isAboutOneKey(err):
		r.Failed++
		return leave(LeftKey{job.ID, job.Name, command.DescribeError(err).Code, err.Error(), job.Kind})
	case err == nil:
		r.Changed++
	}
	return err
}

// isAboutOneKey reports whether err is a refusal that says nothing about other keys.
func isAboutOneKey(err error) bool {
	e, ok := errors.AsType[*client.KMSError](err)
	if client.HasReason(err, "KEY_RING_RATE_LIMIT_ERR") { // other key rings have their own rates
		return true
	}
	general := []string{"MASTER_KEY_ROTATION_IN_PROGRESS", "REQ_TOO_EARLY_ERR", "API_KEY_NOT_FOUND_ERR"}
	return ok && e.Status < http.StatusTooManyRequests && e.Status != http.StatusUnauthorized &&
		!slices.ContainsFunc(general, func(code string) bool { return client.HasReason(err, code) })
}

// Print prints value, or the lines and the keys that are left. If a key has failed, so does the
// command.
func (r *Result) Print(i *command.Invocation, value any, lines ...string) (err error) {
	if r.moreLeft.Len() > 0 {
		err = r.moreLeft.AppendJSON(i.Streams.Out, value, "left")
	} else {
		err = i.PrintResult(value, func(w io.Writer) { r.printText(w, lines) })
	}
	if err == nil && r.Failed > 0 {
		return command.Exit(command.ExitFailed)
	}
	return err
}

func (r *Result) printText(w io.Writer, lines []string) {
	byReason := map[string][]LeftKey{}
	for _, k := range r.Left {
		byReason[k.Reason] = append(byReason[k.Reason], k)
	}
	if r.Failed > 0 {
		command.PrintLine(w, "FAILED for %s", r.count(r.Failed))
	} else {
		command.PrintLine(w, "OK")
	}
	for _, line := range lines {
		command.PrintLine(w, "%s", line)
	}
	for _, code := range slices.Sorted(maps.Keys(byReason)) {
		keys := byReason[code]
		count := len(keys) + r.moreByReason[code]
		command.PrintLine(w, "\n%s left (%s):", r.count(count), code)
		differ := slices.ContainsFunc(keys, func(k LeftKey) bool { return k.Advice != keys[0].Advice })
		for _, k := range keys[:min(len(keys), keysPerReason)] {
			if command.PrintLine(w, "  %s", strings.Trim(k.ID+"  "+k.Name+"  "+k.Kind, " ")); differ {
				command.PrintWrapped(w, "    ", command.Sprintf("%s", k.Advice))
			}
		}
		if more := count - keysPerReason; more > 0 {
			command.PrintLine(w, "  and %s more: --output json lists all", command.FormatCount(uint64(more)))
		}
		if !differ {
			command.PrintWrapped(w, "  ", command.Sprintf("%s", keys[0].Advice))
		}
	}
}
