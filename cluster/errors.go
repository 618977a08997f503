package cluster

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"tumbler/cluster/reads"
	"tumbler/cluster/storage"
	"tumbler/overload"
)

// replaceLogHint says how to replace an old copy of a log.
const replaceLogHint = "An older copy must never run. To replace it, " + storage.ReplaceHint

var (
	// ErrNoLeader means that the context ended before a leader answered. Nothing was proposed.
	ErrNoLeader = reads.ErrNoLeader

	// ErrNotBootstrapped means that this node belongs to no cluster.
	ErrNotBootstrapped = errors.New("this node does not belong to a cluster yet: set it up with an invitation (`tumbler setup`), " +
		"or add it to a cluster by hand (`tumbler cluster join`). Run `tumbler cluster bootstrap` only if no cluster exists yet")

	// ErrAlreadyBootstrapped means that this node cannot create a cluster, because it belongs to
	// one.
	ErrAlreadyBootstrapped = errors.New("this node already belongs to a cluster: to move it, remove it there, copy the audit log (audit/ in its data directory) " +
		"elsewhere, empty the directory, and join again")

	// ErrOtherCluster means that this node belongs to another cluster than the member to which it
	// should connect.
	ErrOtherCluster = errors.New("this node already belongs to a cluster, and the member to which it should connect belongs to another one")

	// ErrInterrupted means that this node has a term but no log, because it stopped during
	// Bootstrap or Join.
	ErrInterrupted = errors.New("an earlier bootstrap or join of this node was interrupted")

	// ErrOutcomeUnknown means that the context ended, or this node closed, after a command was
	// proposed. The command may still be committed. Proposing the same bytes again gives the
	// answer.
	ErrOutcomeUnknown = errors.New("the change may or may not have been made: send the same request again to find out")

	// ErrShutdown means that the cluster is closed on this node, or has failed.
	ErrShutdown = errors.New("this node is shutting down")

	// ErrNotAuthorized means that a node is not a member, or claims to be another one.
	ErrNotAuthorized = errors.New("not authorized")

	// ErrNotVoter means that a member cannot become the leader, because it is not a voter.
	ErrNotVoter = errors.New("the member has no vote yet, so it cannot become the leader")

	// ErrNotMember means that a node is not a member.
	ErrNotMember = errors.New("not a member of the cluster")

	// ErrLastVoter means that the only voter cannot leave, be removed, or pass on the leadership.
	ErrLastVoter = errors.New("this is the only voter of the cluster")

	// ErrUnreachable means that a node does not answer.
	ErrUnreachable = errors.New("the node does not answer")

	// ErrUnknownMethod means that the called node has no handler for the method.
	ErrUnknownMethod = errors.New("the node does not know this method: it may run another release")

	// ErrNoAdmission means that Config.Admit is not set.
	ErrNoAdmission = errors.New("this node cannot admit new members")

	// ErrNotAdmitted means that Config.Admit rejected the joining node.
	ErrNotAdmitted = errors.New("the cluster rejected the node")

	// ErrInvalidAddress means that an address is not host:port, or too long. Nothing was changed.
	ErrInvalidAddress = errors.New("invalid address of a member: write host:port, at most 259 bytes")

	// ErrNotRemovable means that Config.MayRemove rejected the removal. Nothing was changed.
	ErrNotRemovable = errors.New("the member cannot be removed")

	// ErrNoMajority means that too few of the other members answer to remove one. Nothing was
	// changed.
	ErrNoMajority = errors.New("more than half of the remaining voters must agree to remove a member")

	// ErrLostLog means that the node with the number of a member does not have the log with which
	// it joined. It must not vote as that member.
	ErrLostLog = errors.New("the node does not have the log with which it became a member, so it cannot vote: if a disk is missing, " +
		"mount it and restart the node. " +
		"If the log is lost, remove the node and join it again with a new token: remove it with `tumbler cluster leave --number N` on another node " +
		"if its data directory still has the old unit/. A new node only waits until administrators have signed `tumbler node replace N`")

	// ErrLogCopied means that the log is a copy, or was overwritten with an older copy. Votes and
	// entries that the node has confirmed may be missing in it.
	ErrLogCopied = errors.New("this log is not the one that last ran here: it was copied, moved from another disk, or restored from an older copy. " +
		"If it is the newest copy of this node's data, and no other copy will ever run, start the node once with --accept-copy. " + replaceLogHint)

	// ErrOldLogCopy means that other members have seen a newer log of this node.
	ErrOldLogCopy = errors.New("this log is an older copy: other members have seen newer entries of this node. " + replaceLogHint)

	// ErrNumberTaken means that another node has the number of the joining node.
	ErrNumberTaken = errors.New("another node of the cluster has that number")

	// ErrSeed means that no member answers at the address that was given to Join.
	ErrSeed = errors.New("no member of a cluster answers")

	// ErrTooLarge means that a command, a request or an answer is larger than the limit.
	ErrTooLarge = errors.New("the message is too large")

	// ErrWrongPeer means that the node at the other end of a connection is not the expected one.
	ErrWrongPeer = errors.New("the other end is not the expected node")
)

// ConfigError says which setting is wrong, and what to do.
type ConfigError struct {
	Key   string // as in the configuration file, for instance tls.cert
	Value string
	Err   error
	Hint  string // what to do
}

func (e *ConfigError) Error() string {
	return fmt.Sprintf("configuration: %s %q: %v; %s", e.Key, e.Value, e.Err, e.Hint)
}

func (e *ConfigError) Unwrap() error { return e.Err }

// RemoteError is the error of a handler on another node. errors.Is finds the errors above in it.
type RemoteError struct {
	Node    uint32 // 0 if the node was called by address
	Method  string
	Message string

	kind   error  // one of the errors above, or nil
	leader uint32 // number of the leader, if the other node knows it
}

func (e *RemoteError) Unwrap() error { return e.kind }

func (e *RemoteError) Error() string {
	if e.Node == 0 {
		return fmt.Sprintf("calling %s: %s", e.Method, e.Message)
	}
	return fmt.Sprintf("calling %s on node %d: %s", e.Method, e.Node, e.Message)
}

// errNotLeader means that the called node is not the leader, or cannot act as the leader now. It
// has done nothing, so callLeader tries again.
var errNotLeader = reads.ErrNotLeader

// wireError is the answer to a call that failed.
type wireError struct {
	Code    string `json:"code,omitempty"` // one of wireCodes
	Message string `json:"message"`
	Leader  uint32 `json:"leader,omitempty"` // number of the leader, if known
}

// wireCode is the name of an error in answers to other nodes.
type wireCode struct {
	code string
	err  error
}

// wireCodes returns the errors that errors.Is finds in a RemoteError. If an error wraps several of
// them, the first one is sent.
func wireCodes() []wireCode {
	return []wireCode{
		{"unconfirmed", errUnconfirmed},
		{"outcome-unknown", ErrOutcomeUnknown},
		{"not-leader", errNotLeader},
		{"no-leader", ErrNoLeader},
		{"shutdown", ErrShutdown},
		{"not-bootstrapped", ErrNotBootstrapped},
		{"other-cluster", ErrOtherCluster},
		{"not-authorized", ErrNotAuthorized},
		{"not-member", ErrNotMember},
		{"not-voter", ErrNotVoter},
		{"last-voter", ErrLastVoter},
		{"unknown-method", ErrUnknownMethod},
		{"no-admission", ErrNoAdmission},
		{"not-admitted", ErrNotAdmitted},
		{"lost-log", ErrLostLog},
		{"no-majority", ErrNoMajority},
		{"address", ErrInvalidAddress},
		{"not-removable", ErrNotRemovable},
		{"number-taken", ErrNumberTaken},
		{"too-large", ErrTooLarge},
		{"unreachable", ErrUnreachable},
		{"busy", overload.ErrBusy},
	}
}

// maxMessage is the largest size of an error message for another node, in bytes. The message can
// repeat what that node has sent.
const maxMessage = 4 << 10

func encodeError(err error, leader uint32) []byte {
	message := err.Error()
	out := wireError{Message: strings.ToValidUTF8(message[:min(len(message), maxMessage)], ""), Leader: leader}
	for _, c := range wireCodes() {
		if errors.Is(err, c.err) {
			out.Code = c.code
			break
		}
	}
	b, _ := json.Marshal(out) // cannot fail
	return b
}

// decodeError returns the error in a node's answer. If this release cannot decode the body, the
// returned error says so.
func decodeError(body []byte, node uint32, method string) *RemoteError {
	var in wireError
	if err := json.Unmarshal(body, &in); err != nil || in.Message == "" {
		in = wireError{Message: fmt.Sprintf("the node sent an error (%d bytes) that this release cannot decode", len(body))}
	}
	out := &RemoteError{Node: node, Method: method, Message: in.Message, leader: in.Leader}
	for _, c := range wireCodes() {
		if c.code == in.Code {
			out.kind = c.err
		}
	}
	return out
}
