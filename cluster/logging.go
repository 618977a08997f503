package cluster

import (
	"errors"
	"log"
	"slices"
	"strings"

	"github.com/hashicorp/go-hclog"

	"tumbler/quiet"
)

// routineLines are the beginnings of lines that Raft and memberlist write for as long as a member
// or the leader is missing, and when it returns. presence logs these events once.
var routineLines = []string{
	"entering follower state", "entering candidate state", "entering leader state", "heartbeat timeout reached", "Election timeout reached", "no known peers",
	"pre-vote successful", "pre-vote campaign failed", "election won", "duplicate requestVote", "rejecting vote request", "rejecting pre-vote request",
	"peer has newer term", "added peer, starting replication", "failed to contact", "failed to get previous log", "appendEntries rejected, sending older logs",
	"memberlist: Suspect ", "memberlist: Marking ", "memberlist: Refuting a ", "memberlist: Push/Pull with ",
}

// connectionLines are the beginnings of Raft's lines about a message that was not sent or received.
// They are routine only if the other end is gone.
var connectionLines = []string{
	"failed to heartbeat to", "failed to appendEntries to", "failed to make requestVote RPC", receiveFailed,
}

// libraryRule returns the rule for the lines of Raft and memberlist. A warning or an error that it
// does not know is logged, but not its repetitions.
func libraryRule(shuttingDown func() bool) quiet.Rule {
	return func(level hclog.Level, message string, args []any) quiet.Treatment {
		begins := func(prefix string) bool { return strings.HasPrefix(message, prefix) }
		switch {
		case level == hclog.Error && shuttingDown(): // each closed connection causes some
			return quiet.Never
		case slices.ContainsFunc(routineLines, begins), slices.ContainsFunc(connectionLines, begins) && slices.ContainsFunc(args, isAbsence):
			return quiet.Never
		case level == hclog.Info:
			return quiet.Always
		}
		return quiet.Once
	}
}

// isAbsence reports whether the value of a field is an error that only says that one member does
// not answer, or that too few do. An error of another node arrives as text.
func isAbsence(value any) bool {
	err, ok := value.(error)
	return ok && (quiet.Kind(err) == quiet.NoAnswer || errors.Is(err, ErrLostLog) || strings.Contains(err.Error(), errMembersUnconfirmed.Error()))
}

// ownRule is the rule for the lines of this package. A node that is rejected connects again several
// times a second.
func ownRule(level hclog.Level, message string, args []any) quiet.Treatment {
	switch {
	case message != rejectedConnection:
		return quiet.Retries(level, message, args)
	case slices.ContainsFunc(args, isAbsence): // the other end went away during the handshake
		return quiet.Never
	}
	return quiet.Once
}

// lineLogger returns a logger for memberlist, whose lines begin with their level.
func lineLogger(to hclog.Logger) *log.Logger { return log.New(lineWriter{to}, "", 0) }

type lineWriter struct{ to hclog.Logger }

func (w lineWriter) Write(line []byte) (int, error) {
	level, message := hclog.Info, strings.TrimSpace(string(line))
	for prefix, l := range map[string]hclog.Level{"[DEBUG] ": hclog.Debug, "[INFO] ": hclog.Info, "[WARN] ": hclog.Warn, "[ERR] ": hclog.Error, "[ERROR] ": hclog.Error} {
		if rest, ok := strings.CutPrefix(message, prefix); ok {
			level, message = l, rest
			break
		}
	}
	w.to.Log(level, message)
	return len(line), nil
}
