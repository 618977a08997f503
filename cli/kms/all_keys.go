package kms

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// This file has what the commands with --all share.

const (
	changesAtOnce = 16 // calls at the same time share entries of the log
	keysPerPage   = 5000
	keysPerReason = 10 // how many keys the text names for each reason
)

// listAllKeys returns all keys that the caller may see, also deleted ones. A purge moves keys to an
// earlier page. So pages overlap, and if one has no known key, the list goes back by one page.
func listAllKeys(ctx context.Context, i *command.Invocation, kms *client.KMS) (all []client.Key, err error) {
	const step = keysPerPage - 10
	defer i.Busy("Listing the keys")()
	seen := map[string]bool{}
	for o := (client.ListOptions{Limit: keysPerPage, States: allStates}); ; {
		page, err := kms.List(ctx, o)
		if err != nil {
			return nil, err
		}
		if o.Offset > 0 && !slices.ContainsFunc(page, func(k client.Key) bool { return seen[k.ID] }) {
			o.Offset -= step
			continue
		}
		for _, k := range page {
			if !seen[k.ID] {
				seen[k.ID], all = true, append(all, k)
			}
		}
		if len(page) < keysPerPage {
			return all, nil
		}
		o.Offset += step
	}
}

// reason says why a key needs more work. As an error, it is no failure of the command.
type reason struct{ code, advice string }

func (r reason) Error() string { return r.advice }

// leftKey is a key that needs more work.
type leftKey struct {
	ID     string `json:"id"`
	Name   string `json:"name"`
	Reason string `json:"reason"` // reason.code, or the code of an error
	Advice string `json:"advice"`
}

// allResult is the result of a command with --all.
type allResult struct {
	Changed   int       `json:"changed"`
	Unchanged int       `json:"unchanged"` // needed no change
	Failed    int       `json:"failed"`    // these are in Left too
	Left      []leftKey `json:"left"`
}

// keyJob is the change of one key.
type keyJob struct {
	id, name string
	do       func(context.Context) error
}

// run does the jobs in parallel, and counts their results. It stops at an error that the other keys
// would get too.
func (r *allResult) run(ctx context.Context, i *command.Invocation, jobs []keyJob) error {
	progress := i.NewProgress()
	defer progress.Stop()
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(changesAtOnce)
	var mu sync.Mutex
	var done uint64
	r.Left = []leftKey{}
	for _, job := range jobs {
		if running.Err() != nil {
			break
		}
		group.Go(func() error {
			err := job.do(running)
			mu.Lock()
			defer mu.Unlock()
			if why, isLeft := errors.AsType[reason](err); isLeft {
				r.Left = append(r.Left, leftKey{job.id, job.name, why.code, why.advice})
			} else if isAboutOneKey(err) {
				r.Failed++
				r.Left = append(r.Left, leftKey{job.id, job.name, command.DescribeError(err).Code, err.Error()})
			} else if err != nil {
				return err
			} else {
				r.Changed++
			}
			done++
			progress.Show(100*float64(done)/float64(len(jobs)), "%s of %s",
				command.FormatCount(done), command.Plural(len(jobs), "key"))
			return nil
		})
	}
	err := group.Wait()
	if ctx.Err() != nil {
		err = command.ErrInterrupted
	}
	if err != nil {
		return fmt.Errorf("stopped after %s of %s: %w", command.FormatCount(done), command.Plural(len(jobs), "key"), err)
	}
	slices.SortFunc(r.Left, func(a, b leftKey) int {
		return slices.Compare([]string{a.Name, a.ID}, []string{b.Name, b.ID})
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

// print prints value, or the lines and the keys that are left. If a key has failed, so does the
// command.
func (r *allResult) print(i *command.Invocation, value any, lines ...string) error {
	byReason := map[string][]leftKey{}
	for _, k := range r.Left {
		byReason[k.Reason] = append(byReason[k.Reason], k)
	}
	err := i.PrintResult(value, func(w io.Writer) {
		if r.Failed > 0 {
			command.PrintLine(w, "FAILED for %s", command.Plural(r.Failed, "key"))
		} else {
			command.PrintLine(w, "OK")
		}
		for _, line := range lines {
			command.PrintLine(w, "%s", line)
		}
		for _, code := range slices.Sorted(maps.Keys(byReason)) {
			keys := byReason[code]
			command.PrintLine(w, "\n%s left (%s):", command.Plural(len(keys), "key"), code)
			for _, k := range keys[:min(len(keys), keysPerReason)] {
				command.PrintLine(w, "  %s  %s", k.ID, k.Name)
			}
			if more := len(keys) - keysPerReason; more > 0 {
				command.PrintLine(w, "  and %s more: --output json lists all", command.FormatCount(uint64(more)))
			}
			command.PrintWrapped(w, "  ", command.Sprintf("%s", keys[0].Advice))
		}
	})
	if err == nil && r.Failed > 0 {
		return command.Exit(command.ExitFailed)
	}
	return err
}
