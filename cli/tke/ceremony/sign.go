package ceremony

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
)

// FlagOrder is the name of the flag that writes an order or approval to a file instead of
// submitting it.
const FlagOrder = "order"

const (
	flagOrderLife     = "order-life"
	flagProposalLife  = "proposal-life"
	fileOrderLifetime = 24 * time.Hour
	maxOrderLifetime  = 30 * 24 * time.Hour
	minOrderLifetime  = time.Minute
)

// OrderFlags returns a command's own flags, followed by the flags of all commands whose order or
// approval can be signed on this or on other workstations.
func OrderFlags(own ...urfave.Flag) []urfave.Flag {
	return signing.SignFlags(append(own,
		command.StringFlag(FlagOrder, "write the order to this new `FILE` instead of submitting it. To sign it too, give --keynum. Then use `tke order sign` and `tke order submit`"),
		command.StringFlag(flagOrderLife, "with --order: how long the file can be submitted. `DURATION` from 1m to 720h, 24h by default. The approval of a step expires only with this flag"),
		command.StringFlag(flagProposalLife, "how long others can sign, if the keys here are no quorum. `DURATION` from 1m to 720h, 24h by default"),
	)...)
}

// Administrators returns the list of administrators that the cluster reports. An order contains the
// digest of this list. Each crypto unit compares the digest with its own list, and so rejects an
// order that was made with a forged list.
func Administrators(c client.OrderContext) (*order.Administrators, error) {
	if len(c.Administrators) == 0 {
		return nil, errors.New("the crypto units have no administrators yet: install them with `tumbler tke auto-init`")
	}
	list, err := order.DecodeAdministrators(c.Administrators)
	if err != nil {
		return nil, fmt.Errorf("decoding the cluster's list of administrators: %w", err)
	}
	return list, nil
}

// showAdministrators prints a list of administrators, unless it was the last one printed.
func (c *Ceremony) showAdministrators(list *order.Administrators) {
	var b strings.Builder
	signrequest.ShowAdministrators(&b, list)
	if b.String() != c.shownAdministrators && !c.JSON {
		c.shownAdministrators = b.String()
		_, _ = io.WriteString(c.Streams.Out, b.String())
	}
}

// ShowNewAdministrators prints a list that replaces another one.
func (c *Ceremony) ShowNewAdministrators(previous, next *order.Administrators) {
	if !c.JSON {
		signrequest.ShowNewAdministrators(c.Streams.Out, previous, next)
	}
}

// SignAndSubmit has as many administrators sign an order as it needs, submits it, and returns its
// digest. If other workstations must sign (see SignOrPass), it returns "": then the command has
// nothing more to do.
func (c *Ceremony) SignAndSubmit(ctx context.Context, o order.Order) (digest string, err error) {
	list, err := Administrators(c.Cluster)
	if err != nil {
		return "", err
	}
	if o.Administrators, err = list.Digest(); err != nil {
		return "", err
	}
	if len(o.Subject.Administrators) > 0 {
		next, err := order.DecodeAdministrators(o.Subject.Administrators)
		if err != nil {
			return "", err
		}
		c.ShowNewAdministrators(list, next)
	}
	r, err := signrequest.ForOrder(o, list)
	if err := cmp.Or(err, c.CheckNoChangeOfNodes(&o)); err != nil {
		return "", err
	}
	if c.WarnAboutOtherOrders(r); c.Has(FlagOrder) {
		return "", c.WriteOrder(o, list)
	}
	if isElsewhere, err := c.SignOrPass(ctx, r); isElsewhere || err != nil {
		return "", err
	}
	answer, err := c.SubmitSigned(ctx, *r.SignedOrder)
	return answer.Digest, err
}

// Submit signs an order with keys and submits it. It returns the order's digest.
func (c *Ceremony) Submit(ctx context.Context, o order.Order, keys []signing.SignatureKey) (digest string, err error) {
	signed, err := SignOrder(o, keys)
	if err := cmp.Or(c.CheckNoChangeOfNodes(&o), err); err != nil {
		return "", err
	}
	answer, err := c.SubmitSigned(ctx, signed)
	return answer.Digest, err
}

// SubmitSigned submits an order that has its signatures. The cluster must name the same order in
// its answer.
func (c *Ceremony) SubmitSigned(ctx context.Context, signed order.SignedOrder) (client.SubmittedOrder, error) {
	der, err := signed.Encode()
	if err != nil {
		return client.SubmittedOrder{}, err
	}
	c.Submitted = true
	answer, err := c.Admin.SubmitOrder(ctx, der)
	if digest := signed.Digest().String(); err == nil && answer.Digest != digest {
		err = fmt.Errorf("order %s was submitted, and the node says that order %s was accepted: ask another node (`tumbler tke rotation status --address`)", ShortDigest(digest), ShortDigest(answer.Digest))
	}
	if err != nil {
		return answer, err
	}
	if o, err := signed.Decode(); err == nil && o.Kind == order.Init && c.Cluster.CurrentPattern == "" && c.Dir != nil {
		return answer, c.Dir.LearnFromStart(IncarnationOf(c.Cluster))
	}
	return answer, c.learnFrom(der)
}

// SignOrder signs an order with keys.
func SignOrder(o order.Order, keys []signing.SignatureKey) (signed order.SignedOrder, err error) {
	if signed.Order, err = o.Encode(); err != nil {
		return signed, err
	}
	for _, key := range keys {
		if err := signed.Sign(key); err != nil {
			return signed, err
		}
	}
	return signed, nil
}

// ApproveStep has administrators sign an approval of a step of the order in progress, for the
// master key with this verification pattern, and submits the approval. With --order it writes the
// approval to a file instead, and returns false: then the command has nothing more to do.
func (c *Ceremony) ApproveStep(ctx context.Context, step order.Step, pattern masterkey.Pattern) (submitted bool, err error) {
	signed, o, err := c.DecodeActiveOrder()
	if err != nil {
		return false, err
	}
	list, err := Administrators(c.Cluster)
	if err != nil {
		return false, err
	}
	if o.RetiredKey == order.AfterBreakIn {
		if c.wasReplaced(ctx, pattern) {
			return false, errors.New("the intruder may know this earlier master key, so nothing was signed: " +
				"cancel the order (`tumbler tke cryptounit-mk-clrnew`), and load new key parts")
		}
		signrequest.ShowBreakInCosts(c.HumanOutput())
	}
	c.WarnAboutApproval(ctx, o)
	isRecovery := func(u order.UnitRef) bool { return u.Role == order.Recovery }
	if _, none := ChooseGenerator(c.Cluster); none != nil && step == order.StepActivate && slices.ContainsFunc(o.Units, isRecovery) {
		command.PrintWarning(c.HumanOutput(), "No recovery node answers. If they are lost, no crypto unit keeps the old master key for old backups. To keep it, cancel instead.")
	}
	approval := order.Approval{Step: step, Cluster: o.Cluster, Incarnation: o.Incarnation, Order: signed.Digest(), Pattern: pattern}
	r, err := signrequest.ForApproval(approval, signed, o, list)
	if err != nil {
		return false, err
	}
	if written, err := c.SignOrPass(ctx, r); err != nil || written {
		return false, err
	}
	der, err := r.Approvals[0].Signed.Encode()
	if err != nil {
		return false, err
	}
	_, err = c.Admin.Approve(ctx, approval.Order.String(), der)
	return err == nil, err
}

// SignOrPass is SignOrWrite, but proposes the request in the cluster if the keys of this
// workstation are no quorum. Then it also returns true.
func (c *Ceremony) SignOrPass(ctx context.Context, r *signrequest.SigningRequest) (isElsewhere bool, err error) {
	if isElsewhere, err = c.SignOrWrite(r); c.LacksQuorum(err) {
		return true, c.signAndPropose(ctx, r)
	}
	return isElsewhere, err
}

// SignOrWrite has administrators sign a request. With --order it writes the request to a file
// instead, and returns true.
func (c *Ceremony) SignOrWrite(r *signrequest.SigningRequest) (written bool, err error) {
	if c.Has(FlagOrder) {
		if r, err = c.limitApprovals(r); err != nil {
			return false, err
		}
		return true, c.writeRequest(r)
	}
	needed, err := r.RequiredSignatures()
	if err != nil {
		return false, err
	}
	keys, err := c.OpenQuorum(r.Administrators, needed)
	if err != nil {
		return false, err
	}
	for _, key := range keys {
		if err := r.Sign(key); err != nil {
			return false, err
		}
	}
	return false, nil
}

// limitApprovals gives the approvals of a file the expiry that --order-life asks for. Without that
// flag they do not expire.
func (c *Ceremony) limitApprovals(r *signrequest.SigningRequest) (*signrequest.SigningRequest, error) {
	if len(r.Approvals) == 0 || !c.Has(flagOrderLife) {
		return r, nil
	}
	if !c.Cluster.TakesProposals { // the expiry needs the same feature level
		command.PrintWarning(c.Streams.Err, "the approval will not expire: --%s applies to approvals only after `tumbler cluster upgrade finalize`", flagOrderLife)
		return r, nil
	}
	end, err := c.endOfOrderFile()
	if err != nil {
		return nil, err
	}
	return r.WithExpiry(end)
}

// WriteOrder writes an order to the file of --order.
func (c *Ceremony) WriteOrder(o order.Order, list *order.Administrators) (err error) {
	if o.NotAfter, err = c.endOfOrderFile(); err != nil {
		return err
	}
	r, err := signrequest.ForOrder(o, list)
	if err != nil {
		return err
	}
	return c.writeRequest(r)
}

// endOfOrderFile returns until when a proposal or the file of --order can be submitted.
func (c *Ceremony) endOfOrderFile() (time.Time, error) {
	flag := flagOrderLife
	life, err := c.Duration(flagOrderLife, fileOrderLifetime)
	if c.Has(flagProposalLife) {
		flag = flagProposalLife
		life, err = c.Duration(flagProposalLife, fileOrderLifetime)
	}
	if err != nil {
		return time.Time{}, err
	}
	if life < minOrderLifetime || life > maxOrderLifetime {
		return time.Time{}, c.UsageErrorf("--%s %s is not from 1m to 720h", flag, life)
	}
	if err := checkClock(c.Cluster, failpoint.Now()); err != nil {
		return time.Time{}, err
	}
	return c.Cluster.Now.Add(life).UTC().Truncate(time.Second), nil
}

// writeRequest writes a request to the file of --order. With --keynum it signs the request first.
func (c *Ceremony) writeRequest(r *signrequest.SigningRequest) error {
	path := c.String(FlagOrder, "")
	if c.Has("keynum") {
		c.showAdministrators(r.Administrators)
		if _, err := c.SignMissing(r); err != nil {
			return err
		}
	}
	file, err := command.CreateSecretFile(path)
	if err != nil {
		return err
	}
	defer file.Cleanup()
	der, err := r.Encode()
	if err != nil {
		return err
	}
	missing, err := r.MissingSignatures()
	if err != nil {
		return err
	}
	if err := file.WriteSecret(string(der)); err != nil {
		return err
	}
	c.orderWritten = true
	return c.PrintResult(SignedFile{path, r.Digest(), missing}, func(w io.Writer) {
		command.PrintLine(w, "OK")
		r.ShowSaved(w, path, missing)
	})
}

// checkOrderWritten returns an error if a command with --order has found nothing to sign. A script
// would go on with a file that is missing, or old.
func (c *Ceremony) checkOrderWritten() error {
	if c.orderWritten {
		return nil
	}
	return fmt.Errorf("nothing was written to %s, because nothing needs to be signed: run the command without --%s to see the result", c.String(FlagOrder, ""), FlagOrder)
}

// SignedFile is the result of commands that write or sign a file.
type SignedFile struct {
	File    string       `json:"file"`
	Order   order.Digest `json:"order"`
	Missing int          `json:"missing"` // how many signatures are missing
}

// SignMissing signs a request with the chosen keys of administrators who have not signed it yet,
// but not more than it needs. It returns how many signed.
func (c *Ceremony) SignMissing(r *signrequest.SigningRequest) (signed int, err error) {
	missing, err := r.MissingSignatures()
	if err != nil || missing == 0 {
		return 0, err
	}
	signers, err := r.Signers()
	if err != nil {
		return 0, err
	}
	has := func(list []order.Administrator, key []byte) bool {
		return slices.ContainsFunc(list, func(a order.Administrator) bool { return string(a.Key) == string(key) })
	}
	store, err := c.KeyStore()
	if err != nil {
		return 0, err
	}
	chosen, _, err := c.ChosenKeyNums()
	if err != nil {
		return 0, err
	}
	signedBefore := false
	for index, n := range chosen {
		if signed == missing {
			break
		}
		info, err := store.KeyInfo(n, index)
		if err != nil {
			return 0, err
		}
		if has(signers, info.PublicKey) {
			signedBefore = true
			continue
		}
		if !has(r.Administrators.List, info.PublicKey) {
			continue
		}
		key, err := store.Open(n, index, signing.PasswordPrompt(info))
		if err != nil {
			return 0, err
		}
		if err := r.Sign(key); err != nil {
			return 0, err
		}
		signed++
	}
	if signed == 0 && !signedBefore {
		return 0, errors.New("none of the chosen signature keys belongs to an administrator who has not signed yet: choose others with --keynum or `tumbler tke sigkey-sel`")
	}
	return signed, nil
}

// SignUnitApproval signs an approval that names a crypto unit, and returns the DER.
func SignUnitApproval(approval order.Approval, keys []signing.SignatureKey) ([]byte, error) {
	der, err := approval.Encode()
	if err != nil {
		return nil, err
	}
	signed := order.SignedApproval{Approval: der}
	for _, key := range keys {
		if err := signed.Sign(key); err != nil {
			return nil, err
		}
	}
	return signed.Encode()
}

// SetAdministrators sets the list of administrators (DER) of a crypto unit in imprint mode. keys
// sign the list together with the identity of the crypto unit.
func (c *Ceremony) SetAdministrators(ctx context.Context, unit order.UnitRef, list []byte, keys []signing.SignatureKey) error {
	signed := order.SignedAdministrators{Administrators: list}
	for _, key := range keys {
		if err := signed.SignFor(unit.Identity, key); err != nil {
			return err
		}
	}
	return c.imprint(ctx, unit, signed)
}

// imprint gives a crypto unit in imprint mode a signed list of administrators.
func (c *Ceremony) imprint(ctx context.Context, unit order.UnitRef, signed order.SignedAdministrators) error {
	list := signed.Administrators
	request := client.SetAdministratorsRequest{Administrators: list}
	for _, signature := range signed.Signatures {
		der, err := signature.Encode()
		if err != nil {
			return err
		}
		request.Signatures = append(request.Signatures, der)
	}
	answer, err := c.Admin.SetAdministrators(ctx, unit.Number, request)
	if err != nil {
		return fmt.Errorf("setting the administrators of crypto unit %d: %w", unit.Number, err)
	}
	now := VerifyUnit(answer.Unit, unit)
	if now.Err == nil && string(now.Report.Administrators) != string(list) {
		return fmt.Errorf("crypto unit %d reports other administrators or thresholds than those that were set: check the log of its node", unit.Number)
	}
	return now.Err
}
