// Package bulk does one change to many keys: with progress, and with a report of the keys that are
// left.
package bulk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/command"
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
}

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
	progress := i.NewProgress()
	defer progress.Stop()
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(atOnce)
	var mu sync.Mutex
	var done uint64
	r.Left = []LeftKey{}
	for _, job := range jobs {
		if running.Err() != nil {
			break
		}
		group.Go(func() error {
			err := job.Do(running)
			mu.Lock()
			defer mu.Unlock()
			if why, isLeft := errors.AsType[Reason](err); isLeft {
				r.Left = append(r.Left, LeftKey{job.ID, job.Name, why.Code, why.Advice, job.Kind})
			} else if isAboutOneKey(err) {
				r.Failed++
				r.Left = append(r.Left, LeftKey{job.ID, job.Name, command.DescribeError(err).Code, err.Error(), job.Kind})
			} else if err != nil {
				return err
			} else {
				r.Changed++
			}
			done++
			progress.Show(100*float64(done)/float64(len(jobs)), "%s of %s",
				command.FormatCount(done), r.count(len(jobs)))
			return nil
		})
	}
	err := group.Wait()
	if ctx.Err() != nil {
		err = command.ErrInterrupted
	}
	if err != nil {
		return fmt.Errorf("stopped after %s of %s: %w", command.FormatCount(done), r.count(len(jobs)), err)
	}
	slices.SortFunc(r.Left, func(a, b LeftKey) int {
		return slices.Compare([]string{a.Name, a.ID, a.Kind}, []string{b.Name, b.ID, b.Kind})
	})
	return nil
}

// isAboutOneKey reports whether err is a refusal that says nothing about other keys.
func isAboutOneKey(err error) bool {
	e, ok := errors.AsType[*client.KMSError](err)
	general := []string{"MASTER_KEY_ROTATION_IN_PROGRESS", "REQ_TOO_EARLY_ERR", "API_KEY_NOT_FOUND_ERR"}
	return ok && e.Status < http.StatusTooManyRequests && e.Status != http.StatusUnauthorized &&
		!slices.ContainsFunc(general, func(code string) bool { return client.HasReason(err, code) })
}

// Print prints value, or the lines and the keys that are left. If a key has failed, so does the
// command.
func (r *Result) Print(i *command.Invocation, value any, lines ...string) error {
	byReason := map[string][]LeftKey{}
	for _, k := range r.Left {
		byReason[k.Reason] = append(byReason[k.Reason], k)
	}
	err := i.PrintResult(value, func(w io.Writer) {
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
			command.PrintLine(w, "\n%s left (%s):", r.count(len(keys)), code)
			differ := slices.ContainsFunc(keys, func(k LeftKey) bool { return k.Advice != keys[0].Advice })
			for _, k := range keys[:min(len(keys), keysPerReason)] {
				if command.PrintLine(w, "  %s", strings.Trim(k.ID+"  "+k.Name+"  "+k.Kind, " ")); differ {
					command.PrintWrapped(w, "    ", command.Sprintf("%s", k.Advice))
				}
			}
			if more := len(keys) - keysPerReason; more > 0 {
				command.PrintLine(w, "  and %s more: --output json lists all", command.FormatCount(uint64(more)))
			}
			if !differ {
				command.PrintWrapped(w, "  ", command.Sprintf("%s", keys[0].Advice))
			}
		}
	})
	if err == nil && r.Failed > 0 {
		return command.Exit(command.ExitFailed)
	}
	return err
}
