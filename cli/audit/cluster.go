package audit

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/operation/auditsearch"
	"tumbler/internal/retry"
)

// followPause is the time between two requests of --follow. Each request has an entry in the log.
const followPause = time.Second

// search is one run of `tumbler audit show` that asks the cluster.
type search struct {
	*command.Invocation
	query   client.AuditQuery
	shown   int
	missing []uint32               // the nodes that did not answer the last request
	notes   []client.AuditNodeNote // that were shown
}

func showFromCluster(ctx context.Context, i *command.Invocation, query client.AuditQuery) error {
	config := i.ClientConfig()
	config.KeyFile = i.String(flagCertKey, command.EnvKey) // --key selects entries here
	admin, err := client.New(config)
	if err != nil {
		return err
	}
	defer admin.Close()
	if warning := config.CertificateWarning(); warning != "" {
		command.PrintWarning(i.Streams.Err, "%s", warning)
	}
	i.Admin = admin
	s := &search{Invocation: i, query: query}
	if query.Follow {
		return s.follow(ctx)
	}
	for more := true; more; {
		if more, err = s.showPage(ctx); err != nil {
			return err
		}
	}
	printEnd(i, s.shown, 0)
	if len(s.missing) > 0 {
		return &command.ExitCodeError{Code: command.ExitDegraded, Err: fmt.Errorf(
			"entries of node %s may be missing: search again when it answers, or search the copy of an audit sink", command.JoinNumbers(s.missing))}
	}
	return nil
}

// follow shows entries until ctx ends. Once the cluster has answered, it waits while no node does.
func (s *search) follow(ctx context.Context) error {
	for waiting := false; ; {
		more, err := s.showPage(ctx)
		switch {
		case ctx.Err() != nil:
			return nil
		case err == nil:
			s.RunsUntilStopped()
		case s.query.Cursor == "" || !isTemporary(err):
			return err
		case !waiting:
			command.PrintLine(s.Streams.Err, "The cluster does not respond (%v). Waiting....", err)
		}
		if waiting = err != nil; !more {
			retry.Sleep(ctx, followPause)
		}
	}
}

func isTemporary(err error) bool {
	if answer, ok := errors.AsType[*client.Error](err); ok {
		return answer.Status == http.StatusServiceUnavailable || answer.Status == http.StatusTooManyRequests
	}
	_, ok := errors.AsType[*client.UnreachableError](err)
	return ok && !errors.Is(err, client.ErrCertificateRejected)
}

// showPage shows the next entries, and reports whether the logs have more.
func (s *search) showPage(ctx context.Context) (more bool, _ error) {
	page, err := s.Admin.SearchAudit(ctx, s.query)
	if err != nil {
		return false, err
	}
	entries, err := auditsearch.Decode(page.Entries)
	if err != nil {
		return false, err
	}
	s.warn(page)
	for _, e := range entries {
		if s.JSON && s.query.Follow {
			err = command.WriteJSONLine(s.Streams.Out, e)
		} else {
			err = printEntry(s.Invocation, e, s.shown == 0)
		}
		if err != nil {
			return false, err
		}
		s.shown++
	}
	s.query.Cursor = page.Cursor
	return page.More, nil
}

// warn says on standard error what a page lacks, unless the previous page lacked it too.
func (s *search) warn(page client.AuditPage) {
	var missing []uint32
	for _, m := range page.Missing {
		if missing = append(missing, m.Node); !slices.Contains(s.missing, m.Node) {
			command.PrintWarning(s.Streams.Err, "the log of node %d cannot be searched: %s", m.Node, m.Text)
		}
	}
	for _, node := range s.missing {
		if !slices.Contains(missing, node) {
			command.PrintLine(s.Streams.Err, "Node %d answers again, and its entries follow, or it has left the cluster.", node)
		}
	}
	s.missing = missing
	for _, note := range page.Notes {
		if !slices.Contains(s.notes, note) {
			s.notes = append(s.notes, note)
			command.PrintWarning(s.Streams.Err, "node %d: %s", note.Node, note.Text)
		}
	}
}
