// Package ceremony has what the commands share that change the instance by signed orders.
//
// A [Ceremony] is one run of such a command. Open connects it to the cluster, which proposes the
// content of the next order. Draft makes the order and checks the crypto units that it names
// against those that this workstation knows (fingerprints.go, learn.go). SignAndSubmit has
// administrators sign it, here or on other workstations (sign.go, propose.go). Follow shows what
// the cluster then does (follow.go), and the functions in outcome.go check that it was done.
// units.go reads what crypto units sign about themselves, and active_order.go the order that is in
// progress.
package ceremony

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
)

// Ceremony is one run of a command that signs, submits or follows orders.
type Ceremony struct {
	*signing.Session
	// Cluster is what the cluster proposes for the next order: its IDs, crypto units and
	// administrators, and the order in progress. Open sets it.
	Cluster client.OrderContext
	// Submitted means that an order was sent. The cluster may have accepted it even if an error
	// came back.
	Submitted bool

	shownAdministrators string   // the administrators that were printed last
	orderWritten        bool     // the file of --order was written
	isProposed          bool     // others must sign before anything happens
	trusted             []byte   // the administrators (DER) that the workstation knows
	proposed            [][]byte // the messages of the last call of Propose
	learnedBelow        uint64   // learn has seen the orders below this number
}

// Action returns the library's action for a command.
func Action(s command.Streams, do func(context.Context, *Ceremony) error) urfave.ActionFunc {
	return command.Action(s, func(ctx context.Context, i *command.Invocation) error {
		if err := cmp.Or(i.CheckRequires(flagOrderLife, FlagOrder), i.CheckExclusive(flagProposalLife, FlagOrder)); err != nil {
			return err
		}
		c := &Ceremony{Session: &signing.Session{Invocation: i}}
		if i.Has(FlagOrder) && hasFlag(i, flagOrderLife) {
			i.BeforeResult = c.checkOrderWritten
		}
		if err := do(ctx, c); err != nil || !c.isProposed {
			return c.withStartAdvice(ctx, err)
		}
		return command.Exit(command.ExitDegraded)
	})
}

func hasFlag(i *command.Invocation, name string) bool {
	return slices.ContainsFunc(i.Context.Command.Flags, func(f urfave.Flag) bool { return f.Names()[0] == name })
}

// Open sets Dir, Admin and Cluster. It also tells the workstation what a quorum has changed.
func (c *Ceremony) Open(ctx context.Context) error {
	if c.Dir == nil {
		if err := c.OpenDir(); err != nil {
			return err
		}
	}
	err := c.ReadCluster(ctx)
	if err == nil && c.learnedBelow != c.Cluster.NextNumber {
		if err = c.learn(ctx); err == nil {
			c.learnedBelow = c.Cluster.NextNumber
		}
	}
	return err
}

// ReadCluster sets Admin and Cluster.
func (c *Ceremony) ReadCluster(ctx context.Context) error {
	if err := c.Connect(); err != nil {
		return err
	}
	cluster, err := c.Admin.OrderContext(ctx)
	if err == nil {
		c.Cluster = cluster
	}
	return err
}

// orderLifetime is how long the cluster may accept an order that is submitted at once.
const orderLifetime = time.Hour

// maxClockSkew is the largest accepted difference between this workstation's clock and the
// cluster's time. Without this limit, a compromised node could report a wrong time and so get an
// order signed that is valid for years.
const maxClockSkew = 5 * time.Minute

func checkClock(c client.OrderContext, now time.Time) error {
	if skew := c.Now.Sub(now).Abs(); skew > maxClockSkew {
		return fmt.Errorf("the clock of this workstation differs from the cluster's time by %s: set the clock. If it is right, use another node (--address)", skew.Round(time.Second))
	}
	return nil
}

// Draft checks the identities of the crypto units with CheckKnownIdentities, and then returns the
// order that DraftOrder makes.
func (c *Ceremony) Draft(kind order.Kind) (order.Order, error) {
	if err := c.CheckKnownIdentities(); err != nil {
		return order.Order{}, err
	}
	return DraftOrder(kind, c.Cluster, failpoint.Now())
}

// CheckKnownIdentities returns an error if a crypto unit of the instance has another identity than
// this workstation remembers.
func (c *Ceremony) CheckKnownIdentities() error {
	units, err := InstanceUnits(c.Cluster)
	if err != nil {
		return err
	}
	_, err = c.checkIdentities(IncarnationOf(c.Cluster), Identities(units))
	return err
}

// DraftOrder returns an order with what the cluster proposes: IDs, number, crypto units and the
// time until which it can be submitted. Everything that the user can choose has its default value.
func DraftOrder(kind order.Kind, c client.OrderContext, now time.Time) (order.Order, error) {
	if err := checkClock(c, now); err != nil {
		return order.Order{}, err
	}
	o := order.Order{
		Kind: kind, Incarnation: uint64(c.Incarnation), Number: c.NextNumber, Suite: order.SuiteHPKE,
		Policy: order.Restricted, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		NotAfter: c.Now.Add(orderLifetime).UTC().Truncate(time.Second),
	}
	var err error
	if o.Cluster, err = order.ParseID(c.Cluster); err != nil {
		return o, fmt.Errorf("decoding the cluster's ID: %w", err)
	}
	if o.Instance, err = order.ParseID(c.Instance); err != nil {
		return o, fmt.Errorf("decoding the instance's ID: %w", err)
	}
	if c.CurrentPattern != "" {
		if err := o.CurrentPattern.UnmarshalText([]byte(c.CurrentPattern)); err != nil {
			return o, fmt.Errorf("decoding the current master key's verification pattern: %w", err)
		}
	}
	o.Units, err = InstanceUnits(c)
	return o, err
}

// InstanceUnits returns the crypto units of the instance: those that are enrolled, or, before there
// is a master key, all that have joined.
func InstanceUnits(c client.OrderContext) ([]order.UnitRef, error) {
	return UnitRefs(slices.DeleteFunc(slices.Clone(c.Units), func(u client.OrderUnit) bool { return c.CurrentPattern != "" && !u.Enrolled }))
}

// UnitRefs returns crypto units as orders name them, by number.
func UnitRefs(units []client.OrderUnit) ([]order.UnitRef, error) {
	var refs []order.UnitRef
	for _, u := range units {
		ref := order.UnitRef{Number: u.Number}
		switch u.Role {
		case order.Operational.String():
			ref.Role = order.Operational
		case order.Recovery.String():
			ref.Role = order.Recovery
		default:
			return nil, fmt.Errorf("crypto unit %d has the unknown role %q: use the same release of Tumbler as the nodes", u.Number, u.Role)
		}
		if copy(ref.Identity[:], u.Identity) != len(u.Identity) || len(u.Identity) != len(ref.Identity) {
			return nil, fmt.Errorf("crypto unit %d has an identity of %d bytes, not %d: use the same release of Tumbler as the nodes", u.Number, len(u.Identity), len(ref.Identity))
		}
		refs = append(refs, ref)
	}
	SortUnits(refs)
	for n := 1; n < len(refs); n++ {
		if refs[n].Number == refs[n-1].Number {
			return nil, fmt.Errorf("the cluster lists crypto unit %d twice: nothing was signed", refs[n].Number)
		}
	}
	if len(refs) == 0 {
		return nil, errors.New("the cluster has no crypto units: check that its nodes have joined (`tumbler cluster members`)")
	}
	return refs, nil
}

// SortUnits sorts crypto units by number, as an order lists them.
func SortUnits(units []order.UnitRef) {
	slices.SortFunc(units, func(a, b order.UnitRef) int { return cmp.Compare(a.Number, b.Number) })
}

// ChooseGenerator returns the recovery unit that generates a master key: the first one that
// responds.
func ChooseGenerator(c client.OrderContext) (uint32, error) {
	generator := uint32(0)
	for _, u := range c.Units {
		if u.Role == order.Recovery.String() && u.Alive && (u.Enrolled || c.CurrentPattern == "") && (generator == 0 || u.Number < generator) {
			generator = u.Number
		}
	}
	if generator == 0 {
		return 0, errors.New("no recovery crypto unit responds, and only those generate master keys: start one, or load a master key from key parts (`tumbler tke cryptounit-mk-load`)")
	}
	return generator, nil
}

// IncarnationOf identifies the cluster for the workstation directory. If the instance's ID is not a
// UUID, it uses the zero ID, which the directory rejects.
func IncarnationOf(c client.OrderContext) workstation.Incarnation {
	instance, _ := order.ParseID(c.Instance)
	return workstation.Incarnation{Instance: instance, Number: uint64(c.Incarnation)}
}

// Identities returns the identities of crypto units by number.
func Identities(units []order.UnitRef) map[uint32]order.Identity {
	all := map[uint32]order.Identity{}
	for _, u := range units {
		all[u.Number] = u.Identity
	}
	return all
}

// NumbersOf returns the numbers of crypto units.
func NumbersOf(units []order.UnitRef) []uint32 {
	all := make([]uint32, len(units))
	for n, u := range units {
		all[n] = u.Number
	}
	return all
}

// FormatPattern returns a verification pattern in hex, or "" for none.
func FormatPattern(p masterkey.Pattern) string {
	if p.IsZero() {
		return ""
	}
	return p.String()
}

// CheckReady returns an error if the instance has no master key, or if an order is in progress.
func (c *Ceremony) CheckReady() error {
	if c.Cluster.CurrentPattern == "" || len(c.Cluster.Administrators) == 0 {
		return errors.New("the instance has no master key yet: create the first one with `tumbler tke auto-init`")
	}
	return c.CheckNoActiveOrder()
}

// CheckNoActiveOrder returns an error if an order is in progress.
func (c *Ceremony) CheckNoActiveOrder() error {
	if o := c.Cluster.Open; o != nil {
		return fmt.Errorf("order %d (%s, %s) is in progress: wait for it (`tumbler tke rotation watch`), or cancel it (`tumbler tke rotation cancel`)", o.Number, o.Kind, o.State)
	}
	return nil
}

// PolicyFlag returns --policy, which says whether programs can create and import keys while all
// keys are rewrapped.
func PolicyFlag() urfave.Flag {
	return command.StringFlag("policy", "`POLICY` while keys are rewrapped: online blocks nothing; restricted (the default) blocks creating and importing keys, "+
		"and all use of keys through GREP11 and PKCS #11. Afterwards programs must rewrap their blobs, and recreate their session objects. "+
		"With key parts nothing is blocked before cryptounit-mk-rotate")
}

// RetireFlag returns --retired-key, which says whether recovery units keep the replaced master key.
func RetireFlag() urfave.Flag {
	return command.StringFlag("retired-key", "what recovery units do with the replaced master key: `ACTION` keep (the default), to restore old backups, or destroy. "+
		"With destroy, the blobs of GREP11 that programs have not rewrapped are lost")
}

// PolicyAndRetirement reads --policy, --retired-key and --after-break-in.
func (c *Ceremony) PolicyAndRetirement() (policy order.Policy, retire order.RetiredKeyPolicy, err error) {
	policy, retire = order.Restricted, order.Keep
	switch text := c.String("policy", ""); text {
	case "", order.Restricted.String():
	case order.Online.String():
		policy = order.Online
	default:
		return 0, 0, c.UsageErrorf("--policy %s is not restricted or online", text)
	}
	switch text := c.String("retired-key", ""); text {
	case "", order.Keep.String():
	case order.Destroy.String():
		retire = order.Destroy
	default:
		return 0, 0, c.UsageErrorf("--retired-key %s is not keep or destroy", text)
	}
	if c.Bool(flagBreakIn) {
		if c.Has("retired-key") && retire == order.Keep {
			return 0, 0, c.UsageErrorf("--%s destroys the old master key: leave out --retired-key keep", flagBreakIn)
		}
		retire = order.AfterBreakIn
	}
	return policy, retire, nil
}

// WarnAboutPrograms says what a rotation would do to programs that use GREP11 or PKCS #11. It
// prints nothing if the cluster knows that there are none, except for the costs of a rotation after
// a break-in.
func WarnAboutPrograms(w io.Writer, cluster client.OrderContext, policy order.Policy, retire order.RetiredKeyPolicy) {
	if policy == order.Restricted && (cluster.HeldBlobs || cluster.PKCS11Tokens > 0) {
		command.PrintWarning(w, "The restricted policy interrupts GREP11 and PKCS #11.")
		command.PrintWrapped(w, "", "If programs use them, their calls fail with CKR_IBM_READONLY while keys are rewrapped (with key parts: from Rotate on). Afterwards they must rewrap their blobs (RewrapKeyBlob), "+
			"and recreate their session objects. The objects of tokens work as before. With --policy online nothing is interrupted.")
	}
	if retire == order.AfterBreakIn {
		warnAboutBreakIn(w, cluster)
	}
	if retire == order.Destroy && cluster.HeldBlobs {
		command.PrintWarning(w, "--retired-key destroy loses the keys that programs hold.")
		command.PrintWrapped(w, "", "Blobs of GREP11 and session objects of PKCS #11 can never be used again, unless the program calls RewrapKeyBlob before the "+
			"new master key becomes the current one. To give programs that time, let the rotation wait (auto-mk-rotate --hold). The objects of tokens are kept.")
	}
}

// DetachFlag returns --detach. With it a command does not wait until the order is complete.
func DetachFlag() urfave.Flag {
	return command.BoolFlag(flagDetach, "return when the cluster has accepted the order, without waiting until it is complete")
}

const flagDetach = "detach"
