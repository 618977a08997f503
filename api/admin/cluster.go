package admin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"slices"
	"strconv"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/fsm"
	"tumbler/label"
	"tumbler/overload"
)

func (s *Server) members(context.Context, request) (client.Members, error) {
	out := client.Members{Removed: s.backend.Cluster.RemovedMembers()}
	if s.viewLocal(func(v *fsm.View) error { out.Members = s.membersAt(v); return nil }) != nil {
		out.Members = s.memberList() // without what only the state knows
	}
	return out, nil
}

// memberList returns the members, and says which are ready.
func (s *Server) memberList() []client.Member {
	members := append([]client.Member{}, s.backend.Cluster.Members()...)
	hasLeader := slices.ContainsFunc(members, isLeader)
	for i, m := range members {
		members[i].Ready = m.Alive && m.NotReady == "" && hasLeader
	}
	return members
}

// membersAt is like memberList, and adds what a view knows about the members.
func (s *Server) membersAt(v *fsm.View) []client.Member {
	members := s.memberList()
	for i, m := range members {
		u, known := v.Unit(m.Number)
		if !known {
			continue
		}
		members[i].APIAddress, members[i].Role = u.APIAddress, u.Role.String()
		if v.Cluster().FeatureLevel >= fsm.SiteLevel { // before, there is only what the node reports
			members[i].Site = u.Site
		}
		if m.Ready && m.Version == "" && !u.IsEnrolled() && !v.Cluster().Pattern.IsZero() { // it has just joined, and has not sent a report yet
			members[i].Ready = false
		}
		if m.Down != nil && m.Down.OrLonger && u.Down && slices.ContainsFunc(members, isLeader) {
			members[i].Down = notifiedAbsence(v, m.Number, m.Down)
		}
	}
	return members
}

// notifiedAbsence returns since when a member is down according to the last notification. seen is
// what this node has seen since it started. notifiedAbsence returns that if the state no longer has
// the notification.
func notifiedAbsence(v *fsm.View, number uint32, seen *client.Absence) *client.Absence {
	notifications, _ := v.Notifications(0) // without them, seen is still true
	for _, n := range slices.Backward(notifications) {
		if n.Kind != fsm.UnitDown || n.Unit != number {
			continue
		}
		if earlier := seen.Since.Sub(n.At.Time()); earlier > 0 {
			return &client.Absence{Since: n.At.Time().UTC().Truncate(time.Second), Seconds: seen.Seconds + int64(earlier.Seconds())}
		}
		break
	}
	return seen
}

func (s *Server) bootstrap(ctx context.Context, r request, _ client.EmptyRequest) (client.BootstrapResult, error) {
	return s.backend.Node.Bootstrap(ctx, r.ClientName)
}

func (s *Server) join(ctx context.Context, _ request, in client.JoinRequest) (client.Result, error) {
	if _, port, err := net.SplitHostPort(in.Address); err != nil || port == "" {
		return client.Result{}, invalid("%q is not an address: give the Raft address of a member, as host:port", in.Address)
	}
	if in.Token == "" && len(s.backend.Cluster.Members()) == 0 { // a node that is a member already needs no token to find the others
		return client.Result{}, invalid("this node is not a member yet, and needs a join token: " +
			"create one with `tumbler cluster token create` on a member, and give it in TUMBLER_JOIN_TOKEN or with --token-file")
	}
	if err := s.backend.Cluster.Join(ctx, in.Address, in.Token); err != nil {
		return client.Result{}, err
	}
	if !slices.ContainsFunc(s.backend.Cluster.Members(), func(m client.Member) bool { return m.Leader }) {
		return client.Result{Message: "The node has found the member at " + in.Address + ". Repeat this for the other nodes: " +
			"the cluster has a leader again when more than half of its members have found each other."}, nil
	}
	return client.Result{Message: "The node has joined the cluster."}, nil
}

func (s *Server) planJoin(_ context.Context, _ request, in client.JoinPlan) (client.Result, error) {
	isBad := func(address string) bool {
		_, port, _ := net.SplitHostPort(address)
		return port == "" || len(address) > 300
	}
	if _, _, err := ParseToken(in.Token); err != nil || len(in.Members) == 0 || len(in.Members) > 64 || slices.ContainsFunc(in.Members, isBad) {
		return client.Result{}, invalid("the request needs a join token, and the Raft addresses of 1 to 64 members, as host:port")
	}
	if s.backend.PlanJoin == nil || len(s.backend.Cluster.Members()) > 0 {
		return client.Result{}, fsm.ErrAlreadyBootstrapped
	}
	return client.Result{Message: "The node joins as soon as the cluster admits it."}, s.backend.PlanJoin(in)
}

func (s *Server) leave(ctx context.Context, _ request, _ client.EmptyRequest) (client.Result, error) {
	if err := s.checkRemovable(ctx, s.backend.Node.Status().Number); err != nil {
		return client.Result{}, err
	}
	return s.removalResult("this node has left the cluster", s.backend.Cluster.Leave(ctx))
}

func (s *Server) remove(ctx context.Context, _ request, in client.RemoveMemberRequest) (client.Result, error) {
	if in.Number == 0 {
		return client.Result{}, invalid("the request has no member number: give 1 or more")
	}
	if err := s.checkRemovable(ctx, in.Number); err != nil {
		return client.Result{}, err
	}
	return s.removalResult("the member was removed", s.backend.Cluster.Remove(ctx, in.Number))
}

// checkRemovable returns an error if ValidateRemoval does not allow an operator to remove this
// member. The leader calls ValidateRemoval again, but its error may not reach the client.
func (s *Server) checkRemovable(ctx context.Context, number uint32) error {
	if !slices.ContainsFunc(s.backend.Cluster.Members(), func(m client.Member) bool { return m.Number == number }) {
		return nil
	}
	return s.viewLinearizable(ctx, func(v *fsm.View) error {
		if err := ValidateRemoval(v, number, func() bool { return s.backend.Cluster.HasLostLog(ctx, number) }); err != nil {
			return err
		}
		return s.checkSecondSiteRemains(v, number)
	})
}

// ValidateRemoval returns an error if an operator may not remove the member with this number. If
// the member's crypto unit is enrolled, or part of an open order, only administrators may remove
// the member.
//
// There is one exception: an operator may remove a node that has lost its Raft log, to let it join
// again. hasLostLog asks the node whether this is so. It must return false if the node does not
// answer. Otherwise an operator could remove a healthy node by cutting off its network.
func ValidateRemoval(v *fsm.View, number uint32, hasLostLog func() bool) error {
	rotation, ok := v.Rotation()
	unit, known := v.Unit(number)
	switch {
	case known && unit.IsEnrolled():
		if hasLostLog() {
			return nil
		}
		return &client.Error{Code: client.CodeForbidden,
			Message: fmt.Sprintf("crypto unit %d belongs to the instance: an operator cannot remove it, unless its node runs and has lost its log", number),
			Hint: fmt.Sprintf("administrators can: `tumbler tke unenroll --units %d`. "+
				"To replace a lost log, stop the node, remove raft/ and state/ in its data directory, start it, and run `tumbler cluster join` there", number)}
	case ok && rotation.State.Open() && slices.Contains(rotation.Params.Units, number):
		if hasLostLog() {
			return nil
		}
		return &client.Error{Code: client.CodeRotationOpen, Message: fmt.Sprintf("order %d is open and names crypto unit %d", rotation.Number, number),
			Hint: "wait until the order is complete, or cancel it first: `tumbler tke rotation cancel`"}
	}
	return nil
}

// removalResult returns the answer to a request that removes a member or a join token. err is the
// error of the removal. If the member or token was already removed before, the answer is a success
// too.
func (s *Server) removalResult(message string, err error) (client.Result, error) {
	for _, gone := range []error{ErrAlreadyRemoved, fsm.ErrTokenUnknown} {
		if errors.Is(err, gone) {
			return client.Result{Message: s.clientError(err).Message, Unchanged: true}, nil
		}
	}
	return client.Result{Message: message}, err
}

func (s *Server) transferLeader(ctx context.Context, _ request, in client.TransferLeaderRequest) (client.Result, error) {
	message := "leadership was transferred"
	_ = s.viewLocal(func(v *fsm.View) error { // the transfer works without the note
		if note := leadershipNote(v, in.Number); note != "" {
			message += "; " + note
		}
		return nil
	})
	return client.Result{Message: message}, s.backend.Cluster.TransferLeadership(ctx, in.Number)
}

func (s *Server) finalizeUpgrade(ctx context.Context, _ request, in client.FinalizeUpgradeRequest) (out client.Result, err error) {
	if in.Level == 0 {
		return out, invalid("the request has no feature level: give 1 or more")
	}
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		out.Unchanged = in.Level <= v.Cluster().FeatureLevel
		return nil
	})
	if err != nil || out.Unchanged {
		return out, err
	}
	return client.Result{Message: "the upgrade is final"}, s.backend.Node.FinalizeUpgrade(ctx, in.Level)
}

func (s *Server) digest(ctx context.Context, _ request, _ client.EmptyRequest) (client.DigestReport, error) {
	return s.backend.Checks.Digest(ctx)
}

const (
	defaultLogEntries = 100
	maxLogEntries     = 1000
)

func (s *Server) logEntries(ctx context.Context, r request) (client.Log, error) {
	from, err := queryNumber(r, "from", 0)
	if err != nil {
		return client.Log{}, err
	}
	limit, err := queryNumber(r, "limit", defaultLogEntries)
	if err != nil {
		return client.Log{}, err
	}
	if limit < 1 || limit > maxLogEntries {
		return client.Log{}, invalid("limit is %d: want 1 to %d", limit, maxLogEntries)
	}
	return s.backend.Node.Log(ctx, from, int(limit))
}

// queryNumber returns the number in the query parameter name, or missing if the query does not have
// this parameter.
func queryNumber(r request, name string, missing uint64) (uint64, error) {
	text := r.URL.Query().Get(name)
	if text == "" {
		return missing, nil
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		return 0, invalid("%s=%q is not a number", name, text)
	}
	return n, nil
}

// pathNumber returns the unit number in the path.
func pathNumber(r request) (uint32, error) {
	n, err := strconv.ParseUint(r.PathValue("number"), 10, 32)
	if err != nil || n == 0 {
		return 0, invalid("%q is not the number of a crypto unit: give 1 or more", r.PathValue("number"))
	}
	return uint32(n), nil
}

// minDownloadRate is the slowest rate at which a client may read a backup, in bytes per second. The
// node must keep a snapshot on its disk until the client has read all of it.
const minDownloadRate = 256 << 10

// deadlineWriter writes a long answer. The client has writeTimeout to read each part that is
// written.
type deadlineWriter struct {
	io.Writer
	control  *http.ResponseController
	deadline time.Time // when the client must have read the whole answer
}

func newDeadlineWriter(w http.ResponseWriter, size int64) deadlineWriter {
	return deadlineWriter{w, http.NewResponseController(w), time.Now().Add(writeTimeout + time.Duration(size/minDownloadRate)*time.Second)}
}

func (p deadlineWriter) Write(b []byte) (int, error) {
	deadline := time.Now().Add(writeTimeout)
	if deadline.After(p.deadline) {
		deadline = p.deadline
	}
	if err := p.control.SetWriteDeadline(deadline); err != nil {
		return 0, err
	}
	return p.Writer.Write(b)
}

func (s *Server) backup(w http.ResponseWriter, r *http.Request) {
	s.sendBackup(w, r, s.backend.Checks.Backup)
}

func (s *Server) rescue(w http.ResponseWriter, r *http.Request) {
	if s.backend.Rescue == nil {
		s.respond(w, r, nil, notFound("this node makes no rescues"))
		return
	}
	s.sendBackup(w, r, s.backend.Rescue)
}

// sendBackup answers with a backup. The header Content-Length has the size, so the client notices
// if the backup is incomplete.
func (s *Server) sendBackup(w http.ResponseWriter, r *http.Request, begin func(context.Context, uint32) (*Backup, error)) {
	unit, err := queryNumber(request{r, callerOf(r).identity.name}, "unit", 0)
	if err == nil && (unit > math.MaxUint32 || unit == 0 && r.URL.Query().Has("unit")) {
		err = invalid("unit=%d is not the number of a crypto unit: give 1 or more", unit)
	}
	if err != nil {
		s.respond(w, r, nil, err)
		return
	}
	caller := callerOf(r).identity.String()
	if !s.backupBudget.TryAcquire(caller, 1) {
		s.respond(w, r, nil, overload.ErrBusy)
		return
	}
	defer s.backupBudget.Release(caller, 1)
	if err := startEntry(r, nil); err != nil {
		s.respond(w, r, nil, err)
		return
	}
	disableDeadlines(w)
	backup, err := begin(r.Context(), uint32(unit))
	if err != nil {
		s.respond(w, r, nil, err)
		return
	}
	defer func() { _ = backup.Close() }()
	detail := fmt.Sprintf("%d bytes, without the file of a crypto unit", backup.Size)
	if unit != 0 {
		detail = fmt.Sprintf("%d bytes, with the file of crypto unit %d", backup.Size, unit)
	}
	audit.CallFromContext(r.Context()).Detail = detail
	if err := endEntry(r, nil); err != nil {
		s.respond(w, r, nil, err)
		return
	}
	if backup.SealingProblem != "" {
		w.Header().Set(client.HeaderSealingProblem, label.Escape(backup.SealingProblem))
	}
	w.Header().Set("Content-Type", client.BackupMediaType)
	w.Header().Set("Content-Length", strconv.FormatInt(backup.Size, 10))
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	if err := backup.Write(newDeadlineWriter(w, backup.Size)); err != nil {
		s.log.Warn("could not send a backup completely", "client", caller, "unit", unit, "bytes", backup.Size, "error", err.Error())
	}
}
