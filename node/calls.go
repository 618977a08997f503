package node

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"tumbler/api/admin"
	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/reconcile"
	"tumbler/rewrap"
)

// The calls that nodes make to each other, in addition to those of package cluster.
const (
	callReport            = "unit-report"
	callSetAdministrators = "unit-set-administrators"
	callRegister          = "unit-register"
	callZeroize           = "unit-zeroize"
	callReportIfStaying   = "unit-stays"
	callLoadPart          = "unit-load-part"
	callUnitFile          = "unit-file"
	callSealingCheck      = "sealing-check"
	callMembershipStatus  = "membership-status"
	callDigest            = "state-digest"
	callDiverged          = "state-differs"
	callVerifyFailure     = "rewrap-found"
	callFeatureLevel      = "feature-level"
	callFinalizeUpgrade   = "finalize-upgrade"
	callPeerReport        = cluster.ReportMethod
	callConfirm           = "site-confirm"
	callWebhooks          = "webhooks"
	callKeptBackups       = "kept-backups"
	callEnforce           = "enforce-revocations"
	callSearchAudit       = "audit-search"
	callTakeKeys          = "take-keys"
	callTakeoverShare     = "takeover-share"
	callTakeoverNotice    = "takeover-notice"
)

// handleCalls registers the handlers of all calls. This node calls itself in the same way as
// others.
func (n *Node) handleCalls() {
	withoutBody := func(answer func(context.Context) ([]byte, error)) cluster.Handler {
		return func(ctx context.Context, _ cluster.Peer, _ []byte) ([]byte, error) { return answer(ctx) }
	}
	n.cluster.Handle(callReport, withoutBody(n.handleReport))
	n.cluster.Handle(callSetAdministrators, n.handleSetAdministrators)
	n.cluster.Handle(callRegister, withoutBody(n.handleRegister))
	n.cluster.Handle(callZeroize, n.handleZeroize)
	n.cluster.Handle(callReportIfStaying, withoutBody(n.lastKeyGuard.reportIfStaying))
	n.cluster.Handle(callLoadPart, n.handleLoadPart)
	n.cluster.Handle(callUnitFile, withoutBody(n.backupMaker.handleUnitFile))
	n.cluster.Handle(callSealingCheck, withoutBody(n.handleSealingCheck))
	n.cluster.HandleAnyNode(callMembershipStatus, n.handleMembershipStatus)
	n.cluster.Handle(callDigest, n.handleDigest)
	n.cluster.Handle(callDiverged, n.handleDiverged)
	n.cluster.Handle(callVerifyFailure, n.handleVerifyFailure)
	n.cluster.Handle(callFeatureLevel, withoutBody(handleFeatureLevel))
	n.cluster.Handle(callFinalizeUpgrade, n.handleFinalizeUpgrade)
	n.cluster.Handle(callPeerReport, withoutBody(n.peers.handleReport))
	n.cluster.Handle(callConfirm, n.handleConfirm)
	n.cluster.Handle(callWebhooks, withoutBody(n.handleWebhooks))
	n.cluster.Handle(callKeptBackups, withoutBody(n.backups.handleKeptBackups))
	n.cluster.Handle(callEnforce, n.handleEnforce)
	n.cluster.Handle(callSearchAudit, n.handleSearchAudit)
	n.cluster.Handle(callTakeKeys, n.intake.handleTakeKeys)
	n.cluster.HandleAnyNode(callTakeoverShare, n.takeover.handleShare)
	n.cluster.HandleAnyNode(callTakeoverNotice, n.takeover.handleNotice)
}

// answer is the answer of one node to callAll.
type answer struct {
	node       uint32
	body       []byte
	err        error
	answeredAt time.Time // estimated: halfway between the call and the answer
}

// callAll makes a call to several nodes at the same time, and returns their answers in the order of
// numbers.
func callAll(ctx context.Context, c *cluster.Cluster, numbers []uint32, method string, body []byte) []answer {
	answers := make([]answer, len(numbers))
	var calls sync.WaitGroup
	for i, number := range numbers {
		calls.Go(func() {
			start := time.Now()
			result, err := c.Call(ctx, number, method, body)
			answers[i] = answer{number, result, err, start.Add(time.Since(start) / 2)}
		})
	}
	calls.Wait()
	return answers
}

func memberNumbers(members []cluster.Member) (numbers []uint32) {
	for _, m := range members {
		numbers = append(numbers, m.Number)
	}
	return numbers
}

// callErrors returns the errors of units that the calling node must recognize. A call transmits
// only the text of an error, so callUnit searches it for these.
func callErrors() []error {
	return []error{
		cryptounit.ErrNotImprint, cryptounit.ErrImprint, order.ErrTooFewSignatures, order.ErrInvalidSignature, order.ErrNotAdministrator,
		order.ErrSignatureThresholdZero, order.ErrSignatureThreshold, order.ErrRevocationThresholdZero, order.ErrRevocationThreshold,
		order.ErrTooManyAdministrators, order.ErrAdministratorExists,
		order.ErrMissingEvidence, order.ErrWrongKind, masterkey.ErrSameAsCurrent, masterkey.ErrNewNotEmpty,
		cryptounit.ErrSameCustodian, cryptounit.ErrPartNumberTaken, cryptounit.ErrPartsMismatch, cryptounit.ErrInvalidPart,
		cryptounit.ErrInvalidEnvelope, cryptounit.ErrImporterKey, cryptounit.ErrOrderNotOpen,
		reconcile.ErrNotLoading, admin.ErrLastMasterKeyCopy, admin.ErrNotAccepted,
	}
}

// unitError is an error of a unit, as the unit's node has returned it.
type unitError struct {
	unit    uint32
	message string
	kind    error // one of callErrors
}

func (e *unitError) Error() string { return fmt.Sprintf("crypto unit %d: %s", e.unit, e.message) }
func (e *unitError) Unwrap() error { return e.kind }

// callUnit makes a call to the node of a unit, and returns an error that package admin understands.
func callUnit(ctx context.Context, c *cluster.Cluster, number uint32, method string, body []byte) ([]byte, error) {
	result, err := c.Call(ctx, number, method, body)
	if errors.Is(err, cluster.ErrUnreachable) {
		return nil, err
	}
	var remote *cluster.RemoteError
	if errors.As(err, &remote) {
		for _, known := range callErrors() {
			if strings.Contains(remote.Message, known.Error()) {
				return nil, &unitError{remote.Node, remote.Message, known}
			}
		}
	}
	return result, err
}

func (n adminBackend) Report(ctx context.Context, number uint32) ([]byte, error) {
	return callUnit(ctx, n.cluster, number, callReport, nil)
}

func (n *Node) handleReport(context.Context) ([]byte, error) {
	report, err := n.unit.Report()
	if err != nil {
		return nil, err
	}
	return report.Encode()
}

type setAdministratorsRequest struct {
	Administrators []byte   `json:"administrators"`
	Signatures     [][]byte `json:"signatures"`
}

func (n adminBackend) SetAdministrators(ctx context.Context, number uint32, administrators []byte, signatures [][]byte) error {
	body, err := json.Marshal(setAdministratorsRequest{administrators, signatures})
	if err != nil {
		return err
	}
	_, err = callUnit(ctx, n.cluster, number, callSetAdministrators, body)
	return err
}

func (n *Node) handleSetAdministrators(ctx context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	var in setAdministratorsRequest
	if err := json.Unmarshal(body, &in); err != nil {
		return nil, err
	}
	list, err := order.DecodeAdministrators(in.Administrators)
	if err != nil {
		return nil, err
	}
	var signatures []order.Signature
	for _, der := range in.Signatures {
		s, err := order.DecodeSignature(der)
		if err != nil {
			return nil, err
		}
		signatures = append(signatures, *s)
	}
	if err := n.unit.SetAdministrators(*list, signatures); err != nil {
		return nil, err
	}
	if err := n.submitter.Register(ctx); err != nil {
		n.log.Warn("the crypto unit has its first administrators, but the cluster does not know them yet: the unit reports them before the next order", "error", err)
	}
	return nil, nil
}

// loadPartResponse is the answer to callLoadPart. The body of the call is an envelope (DER).
type loadPartResponse struct {
	Reply  []byte `json:"reply,omitempty"` // order.SignedPartReply, DER
	Loaded bool   `json:"loaded"`          // the unit has all key parts
}

func (n adminBackend) LoadPart(ctx context.Context, number uint32, envelope []byte) (reply []byte, loaded bool, err error) {
	body, err := callUnit(ctx, n.cluster, number, callLoadPart, envelope)
	if err != nil {
		return nil, false, err
	}
	var response loadPartResponse
	err = json.Unmarshal(body, &response)
	return response.Reply, response.Loaded, err
}

// handleLoadPart gives a key part to this node's unit. The reply is only for the custodian, so it
// must not be logged.
func (n *Node) handleLoadPart(ctx context.Context, caller cluster.Peer, body []byte) ([]byte, error) {
	envelope, err := order.DecodeEnvelope(body)
	if err != nil {
		return nil, err
	}
	reply, loaded, err := n.submitter.LoadPart(ctx, *envelope)
	if err != nil {
		return nil, err
	}
	n.log.Info("the crypto unit has accepted a key part", "part", envelope.Part, "order", envelope.Order.String(), "loaded", loaded, "from_node", caller.Number)
	response := loadPartResponse{Loaded: loaded}
	if reply != nil {
		if response.Reply, err = reply.Encode(); err != nil {
			return nil, err
		}
	}
	return json.Marshal(response)
}

// refreshTimeout is how long a node that does not answer can delay an order.
const refreshTimeout = 3 * time.Second

func (n adminBackend) Refresh(ctx context.Context, units []uint32) (lowDisk []uint32, err error) {
	size, err := n.store.EpochBytes()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	for _, a := range callAll(ctx, n.cluster, units, callRegister, nil) {
		switch free, callErr := decodeNumber(a.body, a.err); {
		case errors.Is(callErr, cluster.ErrUnreachable):
			err = errors.Join(err, callErr)
		case callErr != nil:
			err = errors.Join(err, fmt.Errorf("%w: crypto unit %d: %w", admin.ErrUnitUnreachable, a.node, callErr))
		case free < requiredSpace(size):
			lowDisk = append(lowDisk, a.node)
		}
	}
	slices.Sort(lowDisk)
	return lowDisk, err
}

// requiredSpace returns how many bytes a rotation needs above disk.min_free_mib. The new blobs need
// twice the space of the current ones, because tables are merged (1.6 times were measured). The
// rest is for the Raft log.
func requiredSpace(blobBytes uint64) uint64 { return 256<<20 + 2*blobBytes }

// handleRegister submits a new report of the unit, and returns how many bytes are free above
// disk.min_free_mib.
func (n *Node) handleRegister(ctx context.Context) ([]byte, error) {
	if err := n.submitter.Register(ctx); err != nil {
		return nil, err
	}
	free, err := diskFree(n.config.DataDir)
	return encodeNumber(free - min(free, n.config.Disk.minFreeBytes())), err
}

func encodeNumber(number uint64) []byte { return binary.BigEndian.AppendUint64(nil, number) }

// decodeNumber decodes an answer of encodeNumber. It returns err if that is not nil.
func decodeNumber(body []byte, err error) (uint64, error) {
	if err == nil && len(body) != 8 {
		err = fmt.Errorf("got %d bytes instead of a number", len(body))
	}
	if err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(body), nil
}

// reportVerifyFailure tells the leader that a unit could not verify a partition.
func (n *Node) reportVerifyFailure(ctx context.Context, failure rewrap.VerifyFailure) error {
	leader, known := n.cluster.Leader()
	if !known {
		return cluster.ErrNoLeader
	}
	body, err := json.Marshal(failure)
	if err != nil {
		return err
	}
	_, err = n.cluster.Call(ctx, leader, callVerifyFailure, body)
	return err
}

func (n *Node) handleVerifyFailure(_ context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	var failure rewrap.VerifyFailure
	if err := json.Unmarshal(body, &failure); err != nil {
		return nil, err
	}
	if planner := n.planner.Load(); planner != nil {
		planner.AddFailure(failure)
	}
	return nil, nil
}
