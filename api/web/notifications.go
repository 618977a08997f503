package web

import (
	"context"
	"fmt"
	"net/http"
	"strconv"

	"tumbler/kms"
)

// dismissURL returns the URL to which the form that dismisses a notification is sent.
func dismissURL(number uint64) string {
	return fmt.Sprintf("%snotifications/%d/dismiss", homePath, number)
}

// dismissNotification dismisses one notification, and with the field "older" also all before it.
// Those that came after the page was shown stay, since nobody has read them.
func (s *Server) dismissNotification(w http.ResponseWriter, r *request) error {
	number, err := strconv.ParseUint(r.PathValue("number"), 10, 64)
	if err != nil {
		return errNoPage
	}
	dismiss, what := s.Cluster.DismissNotification, "notification"
	if r.isChecked("older") {
		dismiss, what = s.DismissThrough, "notifications through"
	}
	r.entry.Detail = fmt.Sprintf("%s %d", what, number)
	if err := r.entry.Start(); err != nil { // a change needs an entry on the disk before it is made
		return kms.ErrUnavailable.WithDetail("this node cannot write its audit log").WithCause(err)
	}
	return s.finish(w, r, homePath, dismiss(r.Context(), number))
}

// dismissShown is the default of Config.DismissThrough.
func (s *Server) dismissShown(ctx context.Context, through uint64) error {
	o, err := s.Cluster.Overview(ctx)
	for _, n := range o.Notifications {
		if err == nil && n.Number <= through {
			err = s.Cluster.DismissNotification(ctx, n.Number)
		}
	}
	return err
}
