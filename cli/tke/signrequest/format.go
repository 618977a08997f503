package signrequest

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"tumbler/cli/command"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/proposal"
)

// Show prints every field of the request. Administrators must see all that they sign.
func (r *SigningRequest) Show(w io.Writer) {
	switch {
	case r.Intake != nil:
		r.Intake.show(w)
	case r.Revocation != nil:
		showRevocation(w, r.Revocation)
	case r.IsOrder():
		r.ShowOrders(w)
	default:
		r.showApprovals(w)
	}
	ShowAdministrators(w, r.Administrators)
	r.showSetup(w)
	r.ShowSideEffects(w)
	if r.Order != nil && r.Order.RetiredKey == order.AfterBreakIn {
		ShowBreakInCosts(w)
	}
}

func (r *SigningRequest) showApprovals(w io.Writer) {
	command.PrintLine(w, "APPROVAL: %s", DescribeStep(r.Step()))
	command.PrintFields(w, "Instance", r.Instance)
	for _, a := range r.Approvals {
		cluster := fmt.Sprintf("%v, incarnation %d", a.Approval.Cluster, a.Approval.Incarnation)
		if !a.Approval.NotAfter.IsZero() {
			command.PrintFields(w, "Submit until", command.FormatTime(a.Approval.NotAfter))
		}
		if a.Unit == 0 {
			command.PrintFields(w, "Cluster", cluster, "Order", a.Approval.Order, "New master key", a.Approval.Pattern)
			continue
		}
		if a.Approval.Cluster.IsZero() {
			cluster = fmt.Sprintf("any, incarnation %d", a.Approval.Incarnation)
		}
		command.PrintFields(w, fmt.Sprintf("Crypto unit %d", a.Unit), fmt.Sprintf("fingerprint %v, unchanged since generation %d", a.Approval.Unit, a.Approval.Generation), "Cluster", cluster)
		if !a.Approval.Pattern.IsZero() {
			command.PrintFields(w, "Master key", a.Approval.Pattern)
		}
	}
	if r.SignedOrder != nil {
		command.PrintLine(w, "THIS IS A STEP OF ORDER %d, WHICH A QUORUM HAS SIGNED: %s", r.Order.Number, DescribeKind(r.Order.Kind))
		showOrder(w, r.Order, r.Administrators)
	}
}

// showOrder prints every field of an order. TestEveryFieldOfAnOrderIsShown checks that. list has
// the current administrators: if the order has a new list, the text shows the differences.
func showOrder(w io.Writer, o *order.Order, list *order.Administrators) {
	current := "none"
	if !o.CurrentPattern.IsZero() {
		current = o.CurrentPattern.String()
	}
	command.PrintFields(w,
		"Number", o.Number,
		"Cluster", fmt.Sprintf("%v, incarnation %d", o.Cluster, o.Incarnation),
		"Instance", o.Instance,
		"Current key", current)
	if !o.After.IsZero() {
		command.PrintFields(w, "Only after order", o.After)
	}
	showEffect(w, o, list)
	command.PrintFields(w, "Signed by", fmt.Sprintf("administrators of the list %v", o.Administrators))
	if o.Kind == order.Restore && o.Takeover == nil {
		command.PrintLine(w, "  Crypto units of the original cluster, which the new one does not have:")
	} else {
		command.PrintLine(w, "  Crypto units of the instance:")
	}
	showUnits(w, o.Units)
}

// showEffect prints what an order does. It leaves out a field only if that has its default value,
// and means nothing for the kind.
func showEffect(w io.Writer, o *order.Order, list *order.Administrators) {
	showIf := func(matters bool, name string, value any) {
		if matters {
			command.PrintFields(w, name, value)
		}
	}
	rotates, makesKey := o.Kind == order.Rotate, o.Kind == order.Rotate || o.Kind == order.Init
	showIf(o.Generator != 0 && makesKey, "New master key", fmt.Sprintf("from crypto unit %d", o.Generator))
	showIf(o.Generator != 0 && !makesKey, "Sent by", fmt.Sprintf("crypto unit %d", o.Generator))
	showIf(o.Parts != 0, "New master key", fmt.Sprintf("from %d key parts", o.Parts))
	showIf(o.Kind.StaysOpen() || o.Suite != order.SuiteHPKE, "Encryption", DescribeSuite(o.Suite.String()))
	showSubject(w, o, list)
	ShowRetired(w, o)
	ShowSchedule(w, o.Schedule)
	showIf(!o.Since.IsZero(), "Next rotation", command.FormatTime(o.Since.Add(o.Schedule.Interval())))
	when := "while keys are rewrapped"
	if rotates && o.Parts != 0 && o.Policy == order.Restricted {
		when = "from Rotate on (at feature level 1: from Commit on)"
	}
	showIf(makesKey || o.Commit != order.Automatic, "Commit", describeApprovalMode(o.Commit))
	showIf(makesKey || o.Activate != order.Automatic, "Activation", describeApprovalMode(o.Activate))
	showIf(rotates || o.Policy != order.Restricted, "Policy", fmt.Sprintf("%v %s", o.Policy, when))
	showIf(rotates || o.RetiredKey != order.Keep, "Replaced key", describeRetirement(o.RetiredKey))
	command.PrintFields(w, "Submit until", command.FormatTime(o.NotAfter))
}

func showSubject(w io.Writer, o *order.Order, list *order.Administrators) {
	s := &o.Subject
	if !s.Order.IsZero() || s.OrderNumber != 0 {
		command.PrintFields(w, "Changes order", fmt.Sprintf("%d, %v", s.OrderNumber, s.Order))
	}
	if !s.Pattern.IsZero() {
		command.PrintFields(w, "Master key", s.Pattern)
	}
	if !s.Backup.IsZero() {
		command.PrintFields(w, "Backup", s.Backup)
	}
	if ShowRestorePoint(w, o.RestorePoint); o.Kind == order.Restore && o.RestorePoint == nil && o.Takeover == nil {
		command.PrintFields(w, "Increments", "none")
	}
	showTakeover(w, o.Takeover)
	if s.Incarnation != 0 {
		command.PrintFields(w, "New incarnation", s.Incarnation)
	}
	if len(s.Units) > 0 {
		command.PrintLine(w, "  %s", unitsHeading(o))
		showUnits(w, s.Units)
	}
	for _, b := range s.Blobs {
		command.PrintFields(w, "Quarantined key", fmt.Sprintf("number %d (%v), SHA-256 %v", b.Number, b.Class, b.Digest))
	}
	if len(s.APIKey) > 0 {
		if key, err := order.DecodeAPIKey(s.APIKey); err != nil { // cannot happen: Order.Check has decoded it before
			command.PrintFields(w, "API key", fmt.Sprintf("cannot be read: %v", err))
		} else {
			command.PrintFields(w, "API key", fmt.Sprintf("%v, hash %v, named %s", key.ID, key.Hash, key.Name))
		}
	}
	if len(s.Administrators) > 0 {
		next, err := order.DecodeAdministrators(s.Administrators)
		if err != nil { // cannot happen: Order.Check has decoded it before
			command.PrintLine(w, "  New administrators: cannot be read: %v", err)
			return
		}
		ShowNewAdministrators(w, list, next)
		if AllMustSign(len(next.List), next.SignatureThreshold) {
			WarnAllMustSign(w)
		}
	}
}

// ShowRetired prints the retired master keys that an order moves, if there are any.
func ShowRetired(w io.Writer, o *order.Order) {
	if len(o.Retired) > 0 {
		command.PrintLine(w, "  Recovery units that get the master key also get these retired master keys:")
	}
	for _, p := range o.Retired {
		command.PrintLine(w, "    %v", p)
	}
}

// showRemovedKeys says that a request can remove the last copy of a master key, if that is so. It
// is for a workstation that cannot ask the cluster.
func (r *SigningRequest) showRemovedKeys(w io.Writer) {
	if r.removesKeys() {
		command.PrintWrapped(w, "", "This can remove the last copy of a master key that older backups need. "+
			"Only the cluster can name those backups.")
	}
}

func (r *SigningRequest) removesKeys() bool {
	if r.Order == nil {
		return len(r.Approvals) > 0 && r.Step() == order.StepZeroize
	}
	return removesKeys(r.Order) || slices.ContainsFunc(r.Later, func(s Step) bool { return removesKeys(s.Order) })
}

// ShowSideEffects prints what follows from a request, whatever a node says.
func (r *SigningRequest) ShowSideEffects(w io.Writer) {
	r.showRemovedKeys(w)
	for _, s := range r.Steps() {
		if s.Kind == order.Unenroll {
			command.PrintLine(w, "A removed node stops, and so do its backups. Its disk keeps the master keys and its audit log.")
		} else if s.Kind == order.Standing && s.Since.IsZero() {
			command.PrintLine(w, "This replaces the standing order, if one is in force.")
		}
	}
	if r.EndsStandingOrder() {
		command.PrintLine(w, "This ends the standing order, if one is in force.")
	}
}

func removesKeys(o *order.Order) bool {
	isRecovery := func(u order.UnitRef) bool { return u.Role == order.Recovery }
	return o.Kind == order.DestroyRetiredKey || o.Kind == order.Standing ||
		o.Kind == order.Unenroll && slices.ContainsFunc(o.Subject.Units, isRecovery) ||
		o.Kind == order.Rotate && (o.RetiredKey != order.Keep || !slices.ContainsFunc(o.Units, isRecovery))
}

func showUnits(w io.Writer, units []order.UnitRef) {
	for _, u := range units {
		command.PrintLine(w, "    %d (%v), fingerprint %v", u.Number, u.Role, u.Identity)
	}
}

// WarnAllMustSign prints the warning for a list of administrators for which AllMustSign returns
// true.
func WarnAllMustSign(w io.Writer) {
	command.PrintWarning(w, "Every administrator must sign. If one signature key or its password is lost, nobody can change the master key, the administrators or the thresholds ever again.")
}

// AllMustSign reports whether every administrator must sign. Then one lost signature key locks the
// instance forever.
func AllMustSign(administrators int, threshold uint32) bool {
	return threshold > 0 && administrators == int(threshold)
}

// ShowAdministrators prints thresholds and administrators, each with the full key identifier.
func ShowAdministrators(w io.Writer, list *order.Administrators) {
	command.PrintLine(w, "ADMINISTRATORS\n  Signature threshold %d, revocation threshold %d", list.SignatureThreshold, list.RevocationThreshold)
	for _, a := range list.List {
		showAdministrator(w, "", a)
	}
}

// ShowNewAdministrators prints a list that replaces another one. It marks administrators who are
// new, renamed or removed.
func ShowNewAdministrators(w io.Writer, previous, next *order.Administrators) {
	command.PrintFields(w, "New thresholds", fmt.Sprintf("signature %d, revocation %d", next.SignatureThreshold, next.RevocationThreshold))
	command.PrintLine(w, "  New administrators:")
	for _, a := range next.List {
		switch before, known := findByKey(previous, a); {
		case !known:
			showAdministrator(w, "NEW      ", a)
		case before.Name != a.Name:
			showAdministrator(w, "RENAMED  ", a)
		default:
			showAdministrator(w, "         ", a)
		}
	}
	for _, a := range previous.List {
		if _, stays := findByKey(next, a); !stays {
			showAdministrator(w, "REMOVED  ", a)
		}
	}
}

func findByKey(list *order.Administrators, a order.Administrator) (order.Administrator, bool) {
	ski, err := a.SKI()
	if err != nil { // the list was checked when it was decoded
		return order.Administrator{}, false
	}
	return list.Find(ski)
}

// showAdministrator prints the name last. So a name in a script that is written from right to left
// cannot move other text.
func showAdministrator(w io.Writer, mark string, a order.Administrator) {
	ski, err := a.SKI()
	if err != nil { // the list was checked when it was decoded
		command.PrintLine(w, "    %s%v: %s", mark, err, a.Name)
		return
	}
	command.PrintLine(w, "    %s%v  %s", mark, ski, a.Name)
}

// ShowSigners prints who has signed, and how many signatures are needed.
func ShowSigners(w io.Writer, signers []order.Administrator, needed int) {
	names := make([]string, len(signers))
	for n, a := range signers {
		names[n] = a.Name
	}
	command.PrintLine(w, "SIGNED BY %s; %d of %s", cmp.Or(strings.Join(names, ", "), "nobody"), len(signers), command.Plural(needed, "signature"))
}

// DescribeKind returns what an order of a kind does.
func DescribeKind(k order.Kind) string { return proposal.DescribeKind(k) }

// DescribeStep returns what administrators approve with an approval of a step.
func DescribeStep(s order.Step) string {
	switch s { //nolint:exhaustive // the others need no approval
	case order.StepCommit:
		return "commit the new master key"
	case order.StepActivate:
		return "make the new master key the current one"
	case order.StepSetImmediate:
		return "make the first master key the current one"
	case order.StepClearCurrent:
		return "clear the current master key register"
	case order.StepZeroize:
		return "zeroize the crypto unit: clear everything in it"
	}
	return fmt.Sprintf("%v, which this release does not know", s)
}

// CommandFor returns the command that creates an order of the same kind.
func CommandFor(o *order.Order) string {
	name := map[order.Kind]string{
		order.Init:                 "tke auto-init",
		order.Rotate:               "tke auto-mk-rotate",
		order.Recover:              "tke auto-recover",
		order.Enroll:               "tke enroll",
		order.Unenroll:             "tke unenroll",
		order.ChangeAdministrators: "tke cryptounit-admin-add, -admin-rm or -thrhld-set",
		order.Quarantine:           "tke rotation quarantine",
		order.Restore:              "cluster backup restore",
		order.DestroyRetiredKey:    "tke retired-key destroy",
		order.Cancel:               "tke rotation cancel",
		order.GrantAPIKey:          "tke apikey-add",
		order.Standing:             "tke standing-order create",
		order.EndStanding:          "tke standing-order end",
	}[o.Kind]
	if o.Takeover != nil {
		name = "cluster takeover"
	}
	if o.Parts > 0 {
		name = "tke cryptounit-mk-load"
	}
	if o.RetiredKey == order.AfterBreakIn {
		name += " --after-break-in"
	}
	return "`tumbler " + name + "`"
}

func describeApprovalMode(a order.ApprovalMode) string {
	if a == order.NeedsApproval {
		return "needs approval"
	}
	return a.String()
}

func describeRetirement(r order.RetiredKeyPolicy) string {
	if r == order.Keep {
		return "kept by recovery crypto units, to restore old backups"
	}
	if r == order.AfterBreakIn {
		return "destroyed, after a break-in"
	}
	return r.String() + ": GREP11 blobs that are not rewrapped are lost"
}

func unitsHeading(o *order.Order) string {
	if o.Takeover != nil {
		return "Crypto units that take over; all others stop for good:"
	}
	switch o.Kind { //nolint:exhaustive // the other kinds have no crypto units of their own
	case order.Recover:
		return "Crypto units that get the master key:"
	case order.Enroll:
		return "Crypto units that are added:"
	case order.Unenroll:
		return "Crypto units that are removed:"
	case order.Restore:
		return "Crypto unit of the new cluster:"
	}
	return "Crypto units that are changed:"
}

// DescribeSuite returns the name of an importer suite, and says if it is not post-quantum.
func DescribeSuite(suite string) string {
	if suite == order.SuiteHPKE.String() {
		return suite
	}
	return suite + ", which is not post-quantum"
}

// Question returns the question that an administrator must answer before signing the request.
func (r *SigningRequest) Question(practice bool) string {
	switch {
	case r.IsTakeover():
		return "Do you want to sign it? Changes that have not reached the site are lost, and no other node may run again."
	case r.IsRestore() && practice:
		return "Do you want to sign it for practice? The original cluster stays in use."
	case r.IsRestore():
		return "Do you want to sign it? All changes after the backup are lost, and no node of the original cluster may run again."
	}
	return "Do you want to sign it?"
}
