package node

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/sitename"
	"tumbler/kms"
	"tumbler/reconcile"
)

// newAdminBackend returns what package admin needs from this node.
func (n *Node) newAdminBackend() admin.Backend {
	return admin.Backend{
		KeptBackups: n.keptBackups,
		Rescue:      n.backupMaker.rescue,
		TakeKeys:    n.intake.takeKeys,
		PlanJoin:    n.joiner.planJoin,
		Findings:    n.lastFindings,
		AuditLogs:   auditLogs{n},

		TakeoverStatus: n.takeover.status,
		TakeOver:       n.takeover.accept,

		Now:      n.clock.Now,
		Audit:    n.audit,
		Requests: n.requests,
		State:    n.replica,
		Proposer: n.replica,
		Node:     adminBackend{n},
		Cluster:  adminCluster{n.cluster, n},
		Units:    adminBackend{n},
		Checks:   adminBackend{n},
		Errors: []admin.ErrorCode{
			{Err: cluster.ErrSeed, Code: "no_member_answers"},
			{Err: cluster.ErrOtherCluster, Code: "other_cluster"},
			{Err: cluster.ErrInterrupted, Code: "join_interrupted"},
			{Err: cluster.ErrNumberTaken, Code: "number_taken"},
			{Err: cluster.ErrNoAdmission, Code: client.CodeConflict},
			{Err: cluster.ErrAlreadyBootstrapped, Code: client.CodeConflict},
			{Err: cluster.ErrNotBootstrapped, Code: client.CodeNotReady},
			{Err: cluster.ErrLostLog, Code: client.CodeConflict},
			{Err: cluster.ErrNoMajority, Code: "no_majority"},
			{Err: cluster.ErrInvalidAddress, Code: client.CodeInvalidRequest},
			{Err: cluster.ErrNotRemovable, Code: client.CodeForbidden},
			{Err: cluster.ErrLastVoter, Code: "last_voter"},
			{Err: cluster.ErrNotAdmitted, Code: "not_admitted"},
			{Err: cluster.ErrNotMember, Code: "member_unknown"},
			{Err: cluster.ErrNotVoter, Code: "not_a_voter"},
			{Err: cluster.ErrNotAuthorized, Code: client.CodeConflict},
			{Err: cluster.ErrNoLeader, Code: client.CodeNoLeader},
			{Err: kms.ErrDiskSpace, Code: client.CodeNotReady},
			{Err: cluster.ErrUnreachable, Code: client.CodeUnitUnreachable},
			{Err: cryptounit.ErrImprint, Code: client.CodeImprintMode},
			{Err: cryptounit.ErrNotImprint, Code: client.CodeConflict},
			{Err: cryptounit.ErrSameCustodian, Code: "key_part_source"},
			{Err: cryptounit.ErrPartNumberTaken, Code: "key_part_waits"},
			{Err: cryptounit.ErrPartsMismatch, Code: "key_parts_mismatch"},
			{Err: cryptounit.ErrInvalidPart, Code: "key_part"},
			{Err: cryptounit.ErrInvalidEnvelope, Code: "key_part_envelope"},
			{Err: cryptounit.ErrImporterKey, Code: "key_part_envelope"},
			{Err: cryptounit.ErrOrderNotOpen, Code: "order_not_open"},
			{Err: reconcile.ErrNotLoading, Code: "not_loading"},
		},
		BlobKeyID: blobKeyID,
		Logger:    n.log.Named("admin"),

		MaxMasterKeyAge: n.config.Keys.MaxMasterKeyAge,

		Authorities:        n.authorities,
		EnforceRevocations: n.enforceRevocations,
	}
}

// blobKeyID returns the id of the key that a blob belongs to, or "" if the blob has no readable
// header.
func blobKeyID(blob []byte) string {
	h, err := cryptounit.ParseHeader(blob)
	if err != nil {
		return ""
	}
	return h.Key.String()
}

// adminBackend implements admin.Node, admin.Units and admin.Checks. Some of its methods are in
// calls.go, zeroize.go, divergence.go and backup.go.
type adminBackend struct{ *Node }

func (n adminBackend) Status() client.NodeStatus {
	reason := n.notReadyReason()
	return client.NodeStatus{
		Number: n.config.Number, Role: n.config.Role, Location: n.config.Location, Version: Version, StartedAt: n.started.UTC(),
		Ready: reason == "", NotReady: reason, Joining: n.joiner.progress() != "", Stale: n.isStale(),
		AppliedIndex: n.store.AppliedIndex(), Reconciled: n.reconciled.Load(),
		Disk: n.disk.status(), Clock: n.peers.clockOf(n.config.Number), DroppedLines: n.log.DroppedLines(), ErasesKeys: new(ErasesKeys()),
		Fingerprint: n.unit.Status().Identity.String(), Instance: n.config.Instance, Site: n.config.Site,
	}
}

// isStale reports whether this node has not caught up with its cluster since it started. A new node
// that has no cluster is not stale.
func (n *Node) isStale() bool {
	return !n.caughtUp.Load() && (n.cluster.Bootstrapped() || n.cluster.LostLog() || n.joiner.progress() != "" || !n.unit.Status().Cluster.IsZero())
}

// Bootstrap creates a cluster, and its first API key.
func (n adminBackend) Bootstrap(ctx context.Context, by string) (client.BootstrapResult, error) {
	key, secret, err := order.NewAPIKey(firstAPIKeyName)
	if err != nil {
		return client.BootstrapResult{}, err
	}
	id, err := n.joiner.createCluster(ctx, NewCluster{By: by, APIKeyID: key.ID, APIKeyHash: key.Hash}, time.Time{})
	if err != nil {
		return client.BootstrapResult{}, err
	}
	return client.BootstrapResult{Cluster: id.String(), Instance: n.config.Instance, APIKey: client.CreatedAPIKey{ID: kms.FormatID(key.ID), Secret: secret}}, nil
}

func (n adminBackend) PrepareRotation(ctx context.Context) error {
	return n.ep11.tokens.PrepareRotation(ctx)
}

func (n adminBackend) TagGrant(ctx context.Context, signed order.SignedOrder, at fsm.Time) (fsm.AuthTag, error) {
	return n.kms.TagGrant(ctx, signed, at)
}

// maxLogPageBytes limits the size of the commands in a page of the log. One command may have a
// megabyte.
const maxLogPageBytes = 4 << 20

// Log returns entries of the Raft log, from the index from on. If it cannot decode the command of
// an entry, that entry has the error.
func (n adminBackend) Log(_ context.Context, from uint64, limit int) (client.Log, error) {
	out := client.Log{Entries: []client.LogEntry{}, Last: n.store.AppliedIndex()}
	for size := 0; ; {
		entries, err := n.cluster.LogEntries(from, 1)
		if err != nil || len(entries) == 0 {
			return out, err
		}
		e := entries[0]
		if len(out.Entries) == 0 {
			out.First = e.Index
		}
		if len(out.Entries) == limit || size > maxLogPageBytes {
			out.Next = e.Index
			return out, nil
		}
		out.Entries = append(out.Entries, logEntry(e))
		out.Last = max(out.Last, e.Index)
		size += len(e.Data)
		from = e.Index + 1
	}
}

func logEntry(e storage.LogEntry) client.LogEntry {
	out := client.LogEntry{Index: e.Index, Term: e.Term, Type: e.Type}
	if !e.AppendedAt.IsZero() {
		at := e.AppendedAt.UTC()
		out.Time = &at
	}
	if e.ExtensionSize > 0 {
		out.Table = &client.LogTable{Size: e.ExtensionSize, SHA256: hex.EncodeToString(e.ExtensionDigest[:])}
	}
	if e.Type != "command" {
		return out
	}
	command, request, err := fsm.Decode(e.Data)
	if err != nil {
		out.Error = err.Error()
		return out
	}
	out.Kind, out.KindNumber, out.RequestID = fmt.Sprintf("%T", command)[len("*fsm."):], uint32(fsm.CommandNumber(command)), request.String()
	if out.Command, err = json.Marshal(command); err != nil {
		out.Error = err.Error()
	}
	return out
}

// maxUndecryptable is how many keys the answer of a dry run names. A unit with another master key
// decrypts none of millions.
const maxUndecryptable = 10_000

// DryRun lets this node's unit decrypt every blob of the current epoch.
func (n adminBackend) DryRun(ctx context.Context) (client.DryRun, error) {
	view, err := n.store.View()
	if err != nil {
		return client.DryRun{}, err
	}
	defer view.Close()
	counts := view.KeyCounts()
	out := client.DryRun{Keys: client.KeyCounts{SystemInternal: counts[0], KMS: counts[1], EP11: counts[2]}, Undecryptable: []client.SuspectBlob{},
		Problems: []client.Error{}}
	start, failed := time.Now(), uint64(0)
	err = view.Blobs(view.CurrentEpoch(), 1, view.Cluster().NextBlob, func(number uint64, blob []byte) (bool, error) {
		if err := n.unit.Check(blob); err != nil {
			n.damaged.add(number)
			if failed++; failed <= maxUndecryptable {
				out.Undecryptable = append(out.Undecryptable, client.SuspectBlob{Number: number, Key: blobKeyID(blob)})
			}
			return true, ctx.Err()
		}
		out.Decrypted++
		return true, ctx.Err()
	})
	out.Seconds = time.Since(start).Seconds()
	if failed > maxUndecryptable {
		out.Problems = append(out.Problems, client.Error{Code: client.CodeConflict,
			Message: fmt.Sprintf("crypto unit %d cannot decrypt %s keys, and only the first %s are listed",
				n.config.Number, client.FormatCount(failed), client.FormatCount(maxUndecryptable)),
			Hint: "run `tumbler tke cryptounit-compare` and `tumbler cluster digest`"})
	}
	return out, err
}

// adminCluster implements admin.Cluster. The embedded cluster.Cluster has its other methods.
type adminCluster struct {
	*cluster.Cluster
	node *Node
}

func (c adminCluster) Members() []client.Member {
	members := []client.Member{}
	restored := len(c.MembersInOtherCluster()) > 0 // then this node must be replaced, and not the others
	for _, m := range c.Cluster.Members() {
		report, _ := c.node.peers.lastReport(m.Number)
		if m.Number == c.node.config.Number {
			report.NotReady, report.KeyParts, report.Site = c.node.notReadyReason(), keyParts(c.node.unit), c.node.ownSiteReport()
		}
		member := client.Member{
			Number: m.Number, ID: m.ID, Address: m.Address, Voter: m.Voter, Leader: m.Leader, Alive: m.Alive, LostLog: m.LostLog && !restored,
			NotReady: report.NotReady, AppliedIndex: report.Applied, Version: report.Version, FeatureLevel: report.FeatureLevel,
			DiskFree: report.Free, DiskLow: report.Low, Clock: c.node.peers.clockOf(m.Number), KeyParts: report.KeyParts,
			SelfCheck: c.node.lastSelfCheck(m.Number),
		}
		if sitename.Check(report.Site.Name) == nil {
			member.Site, member.TimingProblem = report.Site.Name, report.Site.TimingProblem
		}
		if m.Alive && c.node.config.Site != "" {
			member.RoundTripSeconds = c.RoundTrip(m.Number).Round(time.Microsecond).Seconds()
		}
		if !m.Alive {
			member.StartCommand = c.node.peers.startCommand(m.Number)
			downFor := time.Since(m.LastAnswer)
			member.Down = &client.Absence{Since: c.node.clock.NowOrMachineTime().Add(-downFor).UTC().Truncate(time.Second), Seconds: int64(downFor.Seconds()),
				OrLonger: m.NeverAnswered}
		}
		members = append(members, member)
	}
	return members
}

func (c adminCluster) Join(ctx context.Context, address, token string) error {
	return c.node.joiner.join(ctx, address, token)
}

func (c adminCluster) TransferLeadership(ctx context.Context, number uint32) error {
	if err := c.node.replica.requireLeader(ctx); err != nil {
		return err
	}
	return c.Cluster.TransferLeadership(ctx, number)
}

func (c adminCluster) Leave(ctx context.Context) error {
	if !slices.Contains(memberNumbers(c.Cluster.Members()), c.node.config.Number) {
		return admin.ErrAlreadyRemoved
	}
	return c.Cluster.Leave(ctx)
}

func (c adminCluster) Remove(ctx context.Context, number uint32) error {
	err := c.Cluster.Remove(ctx, number)
	if errors.Is(err, cluster.ErrNotMember) && slices.Contains(c.RemovedMembers(), number) {
		return admin.ErrAlreadyRemoved
	}
	return err
}
