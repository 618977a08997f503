package sitetakeover

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/internal/operation/takeover"
	"tumbler/internal/retry"
)

const (
	flagOthersAreOff = "others-are-off"
	leaderPatience   = 10 * time.Second // a node needs up to three heartbeat timeouts to notice that its leader is gone
)

// OthersAreOffFlag returns the flag that answers the question of ConfirmOthersAreOff.
func OthersAreOffFlag() urfave.Flag {
	return command.BoolFlag(flagOthersAreOff, "for a takeover: state that all nodes that take no part in it are off")
}

// ConfirmOthersAreOff has the signer of a takeover state what no node can check.
func ConfirmOthersAreOff(c *ceremony.Ceremony, o *order.Order) error {
	return c.ConfirmWithFlag(flagOthersAreOff, "A site that still serves would use keys that you disable, and create keys that site %s lacks.\n"+
		"Are all nodes except %s off, or out of the reach of all programs?", o.Takeover.Site, command.JoinNumbers(ceremony.NumbersOf(o.Subject.Units)))
}

// Options are the choices of the operator.
type Options struct {
	Site        string
	Without     []uint32
	Incarnation uint64 // 0: the lowest free one
}

// Run continues the takeover that the site has begun, or else makes an order. It has that signed
// and carried out, or writes it to the file of --order.
func Run(ctx context.Context, c *ceremony.Ceremony, options Options) error {
	if err := errors.Join(c.OpenDir(), c.Connect()); err != nil {
		return err
	}
	nodes, err := findSite(ctx, c, options.Site, nil)
	if err != nil {
		return err
	}
	maps.DeleteFunc(nodes, func(number uint32, _ node) bool { return slices.Contains(options.Without, number) })
	if signed, o := nodes.unfinished(options.Without); o != nil {
		if c.Has(ceremony.FlagOrder) {
			return c.UsageErrorf("the site has a signed order already: to continue with it, leave out --order")
		}
		c.Infof("Continuing with order %d, which the site has already.", o.Number)
		return nodes.submit(ctx, c, signed, o)
	}
	if err := nodes.checkNoLeader(ctx, c); err != nil {
		return err
	}
	r, err := nodes.draft(c, options)
	if err != nil {
		return err
	}
	if !c.Has(ceremony.FlagOrder) || c.Has("keynum") {
		if err := showAndConfirm(c, r); err != nil {
			return err
		}
	}
	if _, err := c.SignOrWrite(r); c.Has(ceremony.FlagOrder) {
		return err
	} else if err != nil {
		return fmt.Errorf("%w\nIf administrators must sign on other workstations, give --order FILE", err)
	}
	return nodes.submit(ctx, c, r.SignedOrder, r.Order)
}

func showAndConfirm(c *ceremony.Ceremony, r *signrequest.SigningRequest) error {
	if !c.JSON || !c.Bool(command.FlagYes) {
		r.Show(c.HumanOutput())
	}
	if err := c.CheckRequestUnits(r); err != nil {
		return err
	}
	if err := ConfirmOthersAreOff(c, r.Order); err != nil {
		return err
	}
	return c.Confirm("%s", r.Question(false))
}

// unfinished returns the last order that a node has accepted, if the site can still carry it out.
func (s site) unfinished(without []uint32) (signed *order.SignedOrder, o *order.Order) {
	for _, n := range s {
		if one, decoded, err := takeover.Decode(n.Accepted); err == nil && (o == nil || decoded.Subject.Incarnation > o.Subject.Incarnation) {
			signed, o = one, decoded
		}
	}
	if o == nil || slices.ContainsFunc(o.Subject.Units, func(u order.UnitRef) bool { return slices.Contains(without, u.Number) }) {
		return nil, nil
	}
	named := site{}
	for _, u := range o.Subject.Units {
		if named[u.Number] = s[u.Number]; s[u.Number].hasDone(signed) || s[u.Number].Draft == nil {
			return signed, o // it is too late or too early to compare
		}
	}
	best, newest, err := named.newest()
	if err != nil || failpoint.Now().After(o.NotAfter) {
		return nil, nil
	}
	hasLeft := best.Accepted != nil
	if hasLeft && takeover.CheckFits(o, newest) != nil || !hasLeft && newest.Takeover.Index > o.Takeover.Index {
		return nil, nil
	}
	return signed, o
}

// checkNoLeader returns an error if a node keeps its leader. It renews the answers of all nodes.
func (s site) checkNoLeader(ctx context.Context, c *ceremony.Ceremony) error {
	for began := time.Now(); ; {
		var follower node
		for _, number := range s.numbers() {
			if s[number] = ask(ctx, c, s[number].address); s[number].err != nil {
				return s[number].err
			} else if s[number].Leader != 0 {
				follower = s[number]
			}
		}
		if follower.Leader == 0 {
			return nil
		}
		if time.Since(began) > leaderPatience || !retry.Sleep(ctx, pollInterval) {
			return fmt.Errorf("the cluster works and needs no takeover: node %d has node %d as its leader. See `tumbler cluster status`", follower.Node, follower.Leader)
		}
	}
}

// draft returns the request to sign the takeover from the newest state at the site.
func (s site) draft(c *ceremony.Ceremony, options Options) (*signrequest.SigningRequest, error) {
	best, o, err := s.newest()
	if err != nil {
		return nil, err
	}
	for _, number := range options.Without {
		if !slices.Contains(ceremony.NumbersOf(o.Subject.Units), number) {
			return nil, c.UsageErrorf("--without %d: site %s has the nodes %s", number, options.Site, command.JoinNumbers(ceremony.NumbersOf(o.Subject.Units)))
		}
	}
	o.Subject.Units = slices.DeleteFunc(o.Subject.Units, func(u order.UnitRef) bool { return slices.Contains(options.Without, u.Number) })
	o.Takeover.Site, o.Takeover.Without = options.Site, options.Without
	if o.NotAfter, err = c.TakeoverExpiry(); err != nil {
		return nil, err
	}
	if err := s.fitToUnits(o); err != nil {
		return nil, err
	}
	latest, err := c.Dir.LatestIncarnation(o.Instance)
	if err != nil {
		return nil, err
	}
	free := max(o.Subject.Incarnation, latest+1)
	if options.Incarnation != 0 && options.Incarnation < free {
		return nil, c.UsageErrorf("--incarnation %d is not higher than those of the clusters that are known here: give %d or more", options.Incarnation, free)
	}
	o.Subject.Incarnation = max(free, options.Incarnation)
	if !slices.ContainsFunc(o.Subject.Units, func(u order.UnitRef) bool { return u.Role == order.Operational }) {
		command.PrintWarning(c.Streams.Err, "no operational node takes over, so the new cluster serves keys only after you have added one")
	}
	list, err := order.DecodeAdministrators(best.Draft.Administrators)
	if err == nil {
		o.Administrators, err = list.Digest()
	}
	if err != nil {
		return nil, err
	}
	return signrequest.ForOrder(*o, list)
}

// fitToUnits adapts an order to what its crypto units sign about themselves. A unit can be ahead of
// the newest state, or behind it.
func (s site) fitToUnits(o *order.Order) error {
	if err := s.checkHas(o.Subject.Units); err != nil {
		return err
	}
	applied, inState, hasKey := uint64(math.MaxUint64), o.CurrentPattern, false
	for _, u := range o.Subject.Units {
		n := s[u.Number]
		own, draftErr := takeover.DecodeDraft(n.Draft)
		report, err := order.VerifyReport(n.Report, u.Number, u.Identity)
		if err := errors.Join(draftErr, err); err != nil {
			return n.cannotTakePart(err)
		}
		if _, earlier, err := takeover.Decode(n.Accepted); err == nil {
			o.Number, o.Subject.Incarnation = max(o.Number, earlier.Number+1), max(o.Subject.Incarnation, earlier.Subject.Incarnation+1)
		}
		o.Number, applied = max(o.Number, report.Report.LastOrder+1), min(applied, report.Report.LastOrder)
		o.Takeover.Addresses[slices.Index(o.Units, u)] = takeover.Addresses(own)[u.Number]
		switch r := report.Report.Registers; {
		case r.CurrentPattern == inState, r.NewPattern == inState && r.New == masterkey.NewRegisterFullCommitted:
			hasKey = true
		case !r.CurrentPattern.IsZero() && n.Accepted == nil:
			// After a power failure, the store can lack a cutover that the rescue finds in the log.
			o.CurrentPattern, hasKey = r.CurrentPattern, true
		case !r.CurrentPattern.IsZero() && report.Incarnation > o.Incarnation:
			return fmt.Errorf("crypto unit %d has activated master key %v for a state that is lost, and the remaining state needs %v. "+
				"Delete nothing: before-takeover-N in the node's data_dir has that state and its key. "+
				"If another node has that key, use --without %[1]d. Otherwise save the directory with `tumbler cluster backup save --data-dir`, and restore that with "+
				"`--unit-file before-takeover-N/unit/unit.sealed`: see docs/operate/takeover.md", u.Number, r.CurrentPattern, inState)
		}
	}
	if !hasKey {
		return fmt.Errorf("no crypto unit that takes over has the master key %v: see docs/operate/disasters.md", inState)
	}
	o.Takeover.Missed = slices.DeleteFunc(o.Takeover.Missed, func(der []byte) bool {
		signed, err := order.DecodeSignedOrder(der)
		if err != nil {
			return true
		}
		missed, err := signed.Decode()
		return err != nil || missed.Number <= applied
	})
	return nil
}
