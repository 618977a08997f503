package order

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
)

// ErrInvalidOrder is returned for an order with fields that are missing, wrong or contradictory.
var ErrInvalidOrder = errors.New("invalid order")

// MaxUnits is the most units that one instance may have.
const MaxUnits = 64

// Limits of Order.Parts if custodians bring the master key.
const (
	minParts = 2
	maxParts = 3
)

func invalid(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrInvalidOrder, fmt.Sprintf(format, args...))
}

// Check returns ErrInvalidOrder if the order does not have the fields that its kind needs. It
// cannot check the order against the state of a unit or cluster.
func (o *Order) Check() error {
	switch {
	case o.Kind < Init || o.Kind > EndStanding:
		return invalid("kind %d is unknown", o.Kind)
	case o.Cluster.IsZero() || o.Instance.IsZero():
		return invalid("it names no cluster or no instance")
	case o.Number == 0 || o.Number > math.MaxInt64 || o.Incarnation == 0 || o.Incarnation > math.MaxInt64:
		return invalid("its number or incarnation is 0 or out of range")
	case o.Administrators.IsZero():
		return invalid("it names no list of administrators")
	case o.NotAfter.Unix() <= 0 || o.NotAfter.Nanosecond() != 0:
		return invalid("its expiry time is missing or not in whole seconds")
	case o.Policy != Restricted && o.Policy != Online:
		return invalid("policy %d is unknown", o.Policy)
	case o.Commit != Automatic && o.Commit != NeedsApproval, o.Activate != Automatic && o.Activate != NeedsApproval:
		return invalid("commit and activate must be automatic or signed")
	case o.RetiredKey != Keep && o.RetiredKey != Destroy && (o.RetiredKey != AfterBreakIn || o.Kind != Rotate):
		return invalid("retired key policy %d is unknown", o.RetiredKey)
	case o.Suite.ImporterKeySize() == 0:
		return invalid("importer suite %d is unknown", o.Suite)
	case o.Suite != SuiteHPKE && o.Parts == 0:
		return invalid("importer suite %v is only for key parts on smart cards", o.Suite)
	case len(o.Units) == 0:
		return invalid("it names no units")
	case o.Subject.OrderNumber > math.MaxInt64 || o.Subject.Incarnation > math.MaxInt64:
		return invalid("the order number or the incarnation of its subject is out of range")
	}
	if err := checkUnits(o.Units); err != nil {
		return err
	}
	if err := o.checkKeySource(); err != nil {
		return err
	}
	return cmp.Or(o.checkSubject(), o.checkSchedule(), o.checkRetired(), o.checkDerived(), o.checkRestorePoint(), o.checkTakeover())
}

func checkUnits(units []UnitRef) error {
	if len(units) > MaxUnits {
		return invalid("it has %d units, and at most %d are allowed", len(units), MaxUnits)
	}
	identities := make(map[Identity]bool, len(units))
	last := uint32(0)
	for _, u := range units {
		switch {
		case u.Number <= last:
			return invalid("its units are not in ascending order at unit %d", u.Number)
		case u.Role != Operational && u.Role != Recovery:
			return invalid("unit %d has the unknown role %d", u.Number, u.Role)
		case u.Identity.IsZero() || identities[u.Identity]:
			return invalid("unit %d has no identity, or the identity of another unit", u.Number)
		}
		identities[u.Identity] = true
		last = u.Number
	}
	return nil
}

// checkKeySource checks where the master key comes from: a unit that generates or sends it, or
// custodians who bring it in parts.
func (o *Order) checkKeySource() error {
	generator, isUnit := o.Unit(o.Generator)
	switch {
	case !o.Kind.StaysOpen() && (o.Generator != 0 || o.Parts != 0):
		return invalid("only init, rotate and recover name a generator or parts")
	case !o.Kind.StaysOpen():
		return nil
	case (o.Kind == Init) != o.CurrentPattern.IsZero():
		return invalid("an init must not name a current pattern, but rotate and recover must")
	case (o.Generator == 0) == (o.Parts == 0):
		return invalid("it must have either a generator or key parts")
	case o.Parts > 0 && (o.Kind == Recover || o.Parts < minParts || o.Parts > maxParts):
		return invalid("only a new master key can come in parts, and there must be 2 or 3 parts")
	case o.Parts > 0 && (o.Commit != NeedsApproval || o.Activate != NeedsApproval):
		return invalid("with key parts, commit and activate must be signed")
	case o.Parts > 0:
		return nil
	case !isUnit:
		return invalid("its generator, unit %d, is not one of its units", o.Generator)
	case o.Kind == Rotate && generator.Role != Recovery:
		return invalid("its generator, unit %d, is not a recovery unit", o.Generator)
	}
	return nil
}

// subjectFields lists the fields of Subject that each kind of order has.
var subjectFields = map[Kind]string{
	Init:                 "",
	Rotate:               "",
	Recover:              "units, pattern",
	Enroll:               "units",
	Unenroll:             "units",
	ChangeAdministrators: "administrators",
	Quarantine:           "order, order number, blobs",
	Restore:              "units, backup, incarnation",
	DestroyRetiredKey:    "pattern",
	Cancel:               "order, order number",
	GrantAPIKey:          "API key",
	Standing:             "",
	EndStanding:          "order, order number",
}

// field says whether a message has a field that only some kinds have.
type field struct {
	name string
	set  bool
}

// checkFields returns an error unless the fields that are set are those in want. want has the
// fields that the kind of the message needs, in the same order as fields.
func checkFields(want string, fields ...field) error {
	var set []string
	for _, f := range fields {
		if f.set {
			set = append(set, f.name)
		}
	}
	if got := strings.Join(set, ", "); got != want {
		return fmt.Errorf("it has the fields [%s], but must have [%s]", got, want)
	}
	return nil
}

func (o *Order) checkSubject() error {
	s, want := &o.Subject, subjectFields[o.Kind]
	if o.Takeover != nil {
		want = "units, incarnation"
	}
	if err := checkFields(want,
		field{"order", !s.Order.IsZero()}, field{"order number", s.OrderNumber > 0}, field{"units", len(s.Units) > 0},
		field{"pattern", !s.Pattern.IsZero()}, field{"administrators", len(s.Administrators) > 0}, field{"blobs", len(s.Blobs) > 0},
		field{"backup", !s.Backup.IsZero()}, field{"incarnation", s.Incarnation > 0}, field{"API key", len(s.APIKey) > 0},
	); err != nil {
		return invalid("subject of kind %v: %v", o.Kind, err)
	}
	if err := checkUnits(s.Units); err != nil {
		return err
	}
	switch o.Kind { //nolint:exhaustive // the others have nothing more to check
	case Recover:
		for _, target := range s.Units {
			if target.Number == o.Generator || !slices.Contains(o.Units, target) {
				return invalid("target %d is the generator, or is not one of its units", target.Number)
			}
		}
	case ChangeAdministrators:
		_, err := DecodeAdministrators(s.Administrators)
		return err
	case Quarantine:
		last := uint64(0)
		for _, b := range s.Blobs {
			if b.Number <= last || b.Number > math.MaxInt64 || b.Class == 0 || b.Digest.IsZero() {
				return invalid("its blobs are not in ascending order at blob %d, or the blob has no class or digest", b.Number)
			}
			last = b.Number
		}
	case Restore:
		if s.Incarnation <= o.Incarnation {
			return invalid("it restores incarnation %d as %d, which must be higher", o.Incarnation, s.Incarnation)
		}
	case GrantAPIKey:
		_, err := DecodeAPIKey(s.APIKey)
		return err
	}
	return nil
}
