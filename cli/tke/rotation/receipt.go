package rotation

import (
	"bytes"
	"context"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/internal/textfile"
)

// receiptBlock is the type of the PEM block in which a receipt is printed.
const receiptBlock = "TUMBLER RECEIPT"

func receipt(ctx context.Context, i *command.Invocation) error {
	digest := i.Args[0]
	if path := i.String("verify", ""); path != "" {
		if digest != "" || i.Has("out") {
			return i.UsageErrorf("--verify cannot be used with a digest or with --out")
		}
		return verifyReceipt(i, path)
	}
	// A number or a digest names an order, even if a file has that name.
	if _, err := os.Stat(digest); err == nil && strings.Trim(digest, "0123456789abcdefABCDEF.") != "" {
		return i.UsageErrorf("%s is a file, not an order. To check the receipt in it, give --verify %[1]s", digest)
	}
	if err := i.CheckRequires("administrators", "verify"); err != nil {
		return err
	}
	if err := i.Connect(); err != nil {
		return err
	}
	if digest == "" {
		last, err := i.Admin.Rotation(ctx)
		if err != nil {
			return err
		}
		if last.Order == nil {
			return errors.New("there has been no rotation yet, so there is no receipt")
		}
		digest = last.Order.Digest
	} else if len(digest) < len(order.Digest{}.String()) {
		history, err := i.Admin.RotationsWith(ctx, digest)
		if err != nil {
			return err
		}
		var all []command.Candidate
		for _, r := range history.Rotations {
			if r.Order != nil {
				all = append(all, command.Candidate{ID: r.Order.Digest, Name: fmt.Sprint(r.Order.Number)})
			}
		}
		if digest, err = i.Pick(digest, "order", "tumbler tke rotation history", all); err != nil {
			return err
		}
	}
	r, err := i.Admin.Receipt(ctx, digest)
	if err != nil {
		return err
	}
	path := i.String("out", "")
	if path == "" {
		return i.PrintResult(r, func(w io.Writer) {
			_ = pem.Encode(w, &pem.Block{Type: receiptBlock, Headers: map[string]string{"Order": r.Digest, "State": r.State}, Bytes: r.Evidence})
		})
	}
	if existing, err := os.ReadFile(path); err != nil || !bytes.Equal(existing, r.Evidence) { // otherwise an earlier run has written this receipt
		file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
		if errors.Is(err, fs.ErrExist) {
			return command.FileExistsError(path)
		}
		if err != nil {
			return err
		}
		if err := durable.WriteAndClose(file, r.Evidence); err != nil {
			return err
		}
	}
	return i.PrintOK(map[string]string{"digest": r.Digest, "state": r.State, "file": path},
		fmt.Sprintf("The receipt of order %s (%s) is in %s", ceremony.ShortDigest(r.Digest), r.State, path))
}

// checkedReceipt is what a receipt proves.
type checkedReceipt struct {
	Valid         bool         `json:"valid"`
	Digest        string       `json:"digest"`
	Number        uint64       `json:"number"`
	Kind          string       `json:"kind"`
	AfterBreakIn  bool         `json:"after_break_in,omitempty"`
	Instance      string       `json:"instance"`
	Outcome       string       `json:"outcome"` // complete or cancelled
	PatternBefore string       `json:"pattern_before,omitempty"`
	PatternAfter  string       `json:"pattern_after,omitempty"`
	KeyCounts     order.Counts `json:"key_counts"` // system internal, KMS, EP11
	Quarantined   order.Counts `json:"quarantined"`
	Partitions    uint32       `json:"partitions"`
	Statements    int          `json:"statements"`
	KeyParts      uint32       `json:"key_parts,omitempty"`
	Suite         string       `json:"suite,omitempty"` // with which the key parts were encrypted
	Signed        []signedStep `json:"signed"`
	// Unconfirmed are the crypto units that have not yet confirmed the end of the order: that they
	// activated the new master key, or cleared it after a cancellation.
	Unconfirmed []uint32 `json:"unconfirmed"`

	StandingOrder *receiptStandingOrder `json:"standing_order,omitempty"`
}

// receiptStandingOrder is the standing order that allowed a rotation.
type receiptStandingOrder struct {
	Number   uint64 `json:"number"`
	Digest   string `json:"digest"`
	Schedule string `json:"schedule"`
}

// signedStep is an order, or a step of it, with the names of the administrators who signed it.
type signedStep struct {
	Step    string   `json:"step"` // order, standing-order, commit, activate, set-immediate, cancel or quarantine
	Pattern string   `json:"pattern,omitempty"`
	By      []string `json:"by"`
}

// verifyReceipt checks a receipt without a cluster. It trusts the administrators in the file of
// --administrators, or those that this workstation stored when they were set, and never the list in
// the receipt.
func verifyReceipt(i *command.Invocation, path string) error {
	evidence, err := readReceipt(path)
	if err != nil {
		return err
	}
	o, err := evidence.Order.Decode()
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return CheckReceipt(i, evidence, o, evidence.Verify)
}

// CheckReceipt does the work of `rotation receipt --verify` for a receipt that is decoded already.
// o is its order. verify must verify all its signatures, as order.Evidence.Verify does.
func CheckReceipt(i *command.Invocation, evidence *order.Evidence, o *order.Order, verify func(*order.Administrators) (*order.DecodedEvidence, error)) error {
	trusted := i.String("administrators", "")
	if trusted == "" {
		dir, err := i.WorkstationDir()
		if err != nil {
			return fmt.Errorf("name the administrators to trust with --administrators FILE (%w)", err)
		}
		if trusted, err = dir.AdministratorsFileOfOrder(o.Instance, o.Number); err != nil {
			return err
		}
	}
	list, err := workstation.ReadAdministrators(trusted)
	if err != nil {
		return err
	}
	decoded, err := verify(list)
	if errors.Is(err, order.ErrAdministratorsMismatch) {
		return fmt.Errorf("the receipt does not match the administrators in %s: %w. Give the list that was valid for order %d with --administrators FILE", trusted, err, o.Number)
	}
	var checked checkedReceipt
	if err == nil {
		checked, err = checkEvidence(decoded)
	}
	if errors.Is(err, order.ErrMissingEvidence) {
		return fmt.Errorf("the receipt is not complete: %w. Get it again when the rotation has ended", err)
	}
	if err == nil {
		checked.Signed, err = listSigners(evidence, decoded, list)
	}
	if err != nil {
		return fmt.Errorf("the receipt is not valid: %w", err)
	}
	return i.PrintResult(checked, func(w io.Writer) { showReceipt(w, checked, trusted) })
}

// receiptDER returns the receipt in a file that has what `rotation receipt` wrote with --out, or
// printed as text or as JSON.
func receiptDER(data []byte) ([]byte, error) {
	if textfile.IsDER(data) {
		return data, nil
	}
	text, err := textfile.PEM(data)
	if err != nil {
		return nil, err
	}
	if block, _ := pem.Decode(text); block != nil && block.Type == receiptBlock {
		return block.Bytes, nil
	}
	var printed client.Receipt
	if json.Unmarshal(text, &printed) == nil && len(printed.Evidence) > 0 {
		return printed.Evidence, nil
	}
	return data, nil // the decoder rejects it
}

func readReceipt(path string) (*order.Evidence, error) {
	data, err := textfile.ReadBytes(path)
	if err != nil {
		return nil, err
	}
	if data, err = receiptDER(data); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if err := order.CheckFormat(data); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	evidence, err := order.DecodeEvidence(data)
	if err != nil {
		return nil, fmt.Errorf("%s is not a receipt: %w", path, err)
	}
	return evidence, nil
}

// listSigners returns who signed the evidence. All signatures were verified before.
func listSigners(e *order.Evidence, decoded *order.DecodedEvidence, list *order.Administrators) ([]signedStep, error) {
	var steps []signedStep
	var failed error
	add := func(step, pattern string, by []order.Administrator, err error) {
		failed = errors.Join(failed, err)
		names := []string{}
		for _, a := range by {
			names = append(names, a.Name)
		}
		steps = append(steps, signedStep{step, pattern, names})
	}
	step, signed := "order", &e.Order
	if decoded.Order.IsDerived() {
		step = "standing-order"
		if signed, _, failed = decoded.Order.StandingOrder(); failed != nil {
			return nil, failed
		}
	}
	by, err := signed.Signers(list)
	add(step, "", by, err)
	for n := range e.Approvals {
		a, err := order.DecodeApproval(e.Approvals[n].Approval)
		if err != nil {
			return nil, err
		}
		by, err := e.Approvals[n].Signers(list)
		add(a.Step.String(), ceremony.FormatPattern(a.Pattern), by, err)
	}
	for n := range e.Quarantines {
		by, err := e.Quarantines[n].Signers(list)
		add(order.Quarantine.String(), "", by, err)
	}
	if e.Cancel != nil && !decoded.Cancel.IsDerived() {
		by, err := e.Cancel.Signers(list)
		add(order.Cancel.String(), "", by, err)
	}
	return steps, failed
}

// completedSteps returns the steps of an order that has ended, with the crypto units that took
// them. With key parts, the commit also needs the administrators' approval of the verification
// pattern.
func completedSteps(r *order.DecodedEvidence) map[order.Step][]uint32 {
	if r.Cancel != nil {
		return map[order.Step][]uint32{order.StepClearNew: r.Order.Targets()}
	}
	steps := map[order.Step][]uint32{order.StepLoad: r.Order.Loaders(), order.StepCommit: r.Order.Targets(), order.StepActivate: r.Order.Targets()}
	if r.Order.Generator != 0 {
		steps[order.StepGenerate] = []uint32{r.Order.Generator}
	}
	if r.Order.Kind == order.Rotate {
		steps[order.StepRewrap] = r.Order.Targets()
	}
	if r.Order.Kind == order.Init && r.Order.Parts > 0 && r.LatestApproval(order.StepActivate) == nil {
		delete(steps, order.StepActivate)
		steps[order.StepSetImmediate] = r.Order.Targets()
	}
	return steps
}

// checkEvidence checks that the evidence, whose signatures were verified, has everything that each
// step needed. Crypto units use the same function, order.Needs, before they take a step.
func checkEvidence(r *order.DecodedEvidence) (checkedReceipt, error) {
	checked := checkedReceipt{Valid: true, Digest: r.Digest.String(), Number: r.Order.Number, Kind: r.Order.Kind.String(), Instance: r.Order.Instance.String(),
		AfterBreakIn:  r.Order.RetiredKey == order.AfterBreakIn,
		PatternBefore: ceremony.FormatPattern(r.Order.CurrentPattern), KeyCounts: r.KeyCounts, Quarantined: r.Quarantined, Statements: len(r.Statements), Unconfirmed: []uint32{}}
	if checked.KeyParts = r.Order.Parts; checked.KeyParts > 0 {
		checked.Suite = r.Order.Suite.String()
	}
	if r.Order.IsDerived() {
		signed, standing, err := r.Order.StandingOrder()
		if err != nil {
			return checked, err
		}
		checked.StandingOrder = &receiptStandingOrder{standing.Number, signed.Digest().String(), standing.Schedule.String()}
	}
	last := order.Activated
	checked.Outcome = "complete"
	if r.Cancel != nil {
		// Anybody can derive a cancel, so only the units' statements prove that there was one.
		if r.Cancel.IsDerived() && hasStatement(r, order.Activated) {
			return checked, errors.New("it says that the rotation cancelled itself, but a crypto unit activated the new master key")
		}
		if r.Cancel.IsDerived() && !hasStatement(r, order.Cleared) {
			return checked, fmt.Errorf("%w: no crypto unit has confirmed the cancel", order.ErrMissingEvidence)
		}
		last = order.Cleared
		checked.Outcome = "cancelled"
	} else {
		pattern, err := r.Pattern()
		if err != nil {
			return checked, err
		}
		checked.PatternAfter = ceremony.FormatPattern(pattern)
		if r.Order.Kind == order.Rotate {
			checked.Partitions = order.PartitionCount(r.LastBlob)
		}
	}
	steps := completedSteps(r)
	for _, step := range slices.Sorted(maps.Keys(steps)) {
		for _, unit := range steps[step] {
			if err := order.Needs(step, unit, r); err != nil {
				return checked, err
			}
		}
	}
	for _, unit := range r.Order.Targets() {
		switch statement := r.LatestStatement(last, unit); {
		case statement == nil:
			checked.Unconfirmed = append(checked.Unconfirmed, unit)
		case ceremony.FormatPattern(statement.Pattern) != checked.PatternAfter:
			return checked, fmt.Errorf("crypto unit %d activated another master key, %s", unit, ceremony.FormatPattern(statement.Pattern))
		}
	}
	if len(checked.Unconfirmed) > 0 {
		checked.Outcome += ", but not confirmed by every crypto unit"
	}
	return checked, nil
}

func hasStatement(r *order.DecodedEvidence, kind order.StatementKind) bool {
	return slices.ContainsFunc(r.Statements, func(s *order.Statement) bool { return s.Kind == kind })
}

func showReceipt(w io.Writer, r checkedReceipt, trusted string) {
	command.PrintLine(w, "OK\nThe receipt is valid. It was checked with the administrators in %s", trusted)
	command.PrintFields(w,
		"Order", fmt.Sprintf("%d (%s)", r.Number, r.Kind),
		"Digest", r.Digest,
		"Instance", r.Instance,
		"Outcome", r.Outcome,
		"Pattern before", command.DashIfEmpty(r.PatternBefore),
		"Pattern after", command.DashIfEmpty(r.PatternAfter))
	if r.AfterBreakIn {
		command.PrintFields(w, "Reason", "a break-in")
	}
	if s := r.StandingOrder; s != nil {
		command.PrintFields(w, "Standing order", fmt.Sprintf("%d, %s", s.Number, s.Schedule), "Its digest", s.Digest)
	}
	if r.KeyParts > 0 {
		command.PrintFields(w, "Key parts", fmt.Sprintf("%d, encrypted with %s", r.KeyParts, signrequest.DescribeSuite(r.Suite)))
	}
	if r.Partitions > 0 {
		command.PrintFields(w, "Keys", fmt.Sprintf("%s in %s, each verified by another crypto unit than the one that rewrapped it",
			command.FormatCount(r.KeyCounts.Total()-r.Quarantined.Total()), command.Plural(r.Partitions, "partition")))
	}
	if n := r.Quarantined.Total(); n > 0 {
		command.PrintFields(w, "Excluded keys", command.FormatCount(n))
	}
	command.PrintFields(w, "Statements", fmt.Sprintf("%d, signed by the crypto units of the order", r.Statements))
	for _, s := range r.Signed {
		command.PrintFields(w, "Signed", fmt.Sprintf("%s, by %s", s.Step, strings.Join(s.By, ", ")))
	}
	if len(r.Unconfirmed) > 0 {
		last := "activated"
		if r.PatternAfter == "" { // the order was cancelled
			last = "erased"
		}
		command.PrintWarning(w, "crypto unit %s has not confirmed yet that it %s the new master key.", command.JoinNumbers(r.Unconfirmed), last)
	}
}
