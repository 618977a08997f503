package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Unit is a crypto unit with the report that it signed about itself.
type Unit struct {
	order.UnitRef                // the signature of the report was checked with UnitRef.Identity
	Shown          client.Unit   // what the node says about its crypto unit, without a signature
	Err            error         // why there is no valid report; the text names the crypto unit
	Report         *order.Report // nil if Err is set, as are the fields below
	Generation     uint64        // generation of the crypto unit's encrypted file
	Administrators *order.Administrators
}

// ErrNoReport means that there is no signed report of a crypto unit, usually because its node is
// down. Errors that wrap it begin with the crypto unit's number.
var ErrNoReport = errors.New("it has not sent a signed report")

// withStartAdvice adds the commands to an error that says "start its node".
func (c *Ceremony) withStartAdvice(ctx context.Context, err error) error {
	if err == nil || c.Admin == nil || !strings.Contains(strings.ToLower(err.Error()), "start its node") {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	list, _ := c.Admin.Members(ctx) // without them the error stays as it is
	for _, m := range list.Members {
		if advice := m.StartAdvice(); advice != "" {
			err = fmt.Errorf("%w\n%s", err, advice)
		}
	}
	return err
}

// Units are crypto units by number.
type Units []Unit

// Numbers returns the numbers of the crypto units.
func (units Units) Numbers() []uint32 {
	all := make([]uint32, len(units))
	for n, u := range units {
		all[n] = u.Number
	}
	return all
}

// ReadUnits reads the signed reports of crypto units, in their order. A unit without a valid report
// has Err set.
func (c *Ceremony) ReadUnits(ctx context.Context, refs []order.UnitRef) (Units, error) {
	shown, err := c.Admin.Units(ctx)
	if err != nil {
		return nil, err
	}
	units := make(Units, len(refs))
	for n, ref := range refs {
		units[n] = VerifyUnit(findUnit(shown, ref.Number), ref)
	}
	return units, nil
}

// ReadInstanceUnits is ReadUnits for all crypto units of the instance.
func (c *Ceremony) ReadInstanceUnits(ctx context.Context) (Units, error) {
	refs, err := InstanceUnits(c.Cluster)
	if err != nil {
		return nil, err
	}
	return c.ReadUnits(ctx, refs)
}

// ReadResponding is ReadUnits without the crypto units that do not respond. An invalid report is an
// error.
func (c *Ceremony) ReadResponding(ctx context.Context, refs []order.UnitRef) (map[uint32]Unit, error) {
	units, err := c.ReadUnits(ctx, refs)
	if err != nil {
		return nil, err
	}
	responding := map[uint32]Unit{}
	for _, u := range units {
		if u.Err == nil {
			responding[u.Number] = u
		} else if !errors.Is(u.Err, ErrNoReport) {
			return nil, u.Err
		}
	}
	return responding, nil
}

// findUnit returns the crypto unit with this number from a list. If it is not in the list, it
// returns a client.Unit whose Error says so.
func findUnit(list client.Units, number uint32) client.Unit {
	for _, u := range list.Units {
		if u.Number == number {
			return u
		}
	}
	return client.Unit{Number: number, Error: "it has not registered"}
}

// VerifyUnit checks the report that a node gives for its crypto unit.
func VerifyUnit(shown client.Unit, ref order.UnitRef) Unit {
	u := Unit{UnitRef: ref, Shown: shown}
	if err := u.readReport(); err != nil {
		return Unit{UnitRef: ref, Shown: shown, Err: fmt.Errorf("crypto unit %d: %w", ref.Number, err)}
	}
	return u
}

func (u *Unit) readReport() error {
	if len(u.Shown.Report) == 0 {
		if u.Shown.Error == "" {
			return ErrNoReport
		}
		return fmt.Errorf("%w (%s)", ErrNoReport, u.Shown.Error)
	}
	statement, err := order.VerifyReport(u.Shown.Report, u.Number, u.Identity)
	if err != nil {
		return fmt.Errorf("checking its report: %w", err)
	}
	u.Report, u.Generation, u.Administrators = statement.Report, statement.Generation, &order.Administrators{}
	if len(u.Report.Administrators) > 0 { // else nobody has set any
		if u.Administrators, err = order.DecodeAdministrators(u.Report.Administrators); err != nil {
			return fmt.Errorf("decoding its list of administrators: %w", err)
		}
	}
	return nil
}

// InImprintMode reports whether the crypto unit has no signature threshold yet.
func (u *Unit) InImprintMode() bool { return u.Err == nil && u.Administrators.InImprintMode() }

// HasMasterKey reports whether the current master key register holds a key.
func (u *Unit) HasMasterKey() bool {
	return u.Err == nil && u.Report.Registers.Current == masterkey.CurrentRegisterValid
}

// CheckRole returns an error if there is no valid report, or if the node names another role than
// the crypto unit has signed.
func (u *Unit) CheckRole() error {
	if u.Err == nil && u.Report.Role != u.Role {
		return fmt.Errorf("crypto unit %d has signed that it is %v, but the node says %v: nothing was signed. Use another node (--address)", u.Number, u.Report.Role, u.Role)
	}
	return u.Err
}

// HasOtherAdministrators reports whether the crypto unit has left imprint mode with another list of
// administrators (DER).
func (u *Unit) HasOtherAdministrators(list []byte) bool {
	return !u.InImprintMode() && !bytes.Equal(u.Report.Administrators, list)
}

// ZeroizedUnit is a crypto unit that was zeroized, and has a new identity.
type ZeroizedUnit struct {
	Number           uint32 `json:"number"`
	PreviousIdentity string `json:"previous_identity"`
	Identity         string `json:"identity"`
}

// FindZeroized reports whether the crypto unit was zeroized, and returns its new identity. After
// that a node sends the report of a crypto unit with another identity, which is in imprint mode and
// has no keys.
func (u *Unit) FindZeroized() (ZeroizedUnit, bool) {
	now, err := decodeZeroizedUnit(u.UnitRef, u.Shown.Replacement)
	return now, err == nil
}

// decodeZeroizedUnit reads the report of a crypto unit that was zeroized.
func decodeZeroizedUnit(previous order.UnitRef, report []byte) (ZeroizedUnit, error) {
	signed, err := order.DecodeSignedStatement(report)
	if err != nil {
		return ZeroizedUnit{}, fmt.Errorf("crypto unit %d: decoding its report: %w", previous.Number, err)
	}
	now := VerifyUnit(client.Unit{Report: report}, order.UnitRef{Number: previous.Number, Identity: signed.Identity})
	if now.Err != nil {
		return ZeroizedUnit{}, now.Err
	}
	if !now.InImprintMode() || now.Report.Registers != masterkey.Empty() || now.Report.Retired != 0 || now.Identity == previous.Identity {
		return ZeroizedUnit{}, fmt.Errorf("crypto unit %d should be zeroized now, and is not: check the log of its node", previous.Number)
	}
	return ZeroizedUnit{previous.Number, previous.Identity.String(), now.Identity.String()}, nil
}
