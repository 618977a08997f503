package ceremony

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/internal/textfile"
)

const (
	flagFingerprints    = "fingerprints"
	fingerprintQuestion = "Are these the fingerprints that you got from the operators of the crypto units?"
)

// typedFingerprints matches a value of --fingerprints that is no file.
var typedFingerprints = regexp.MustCompile(`^(\d+=[0-9a-fA-F]*,?)+$`)

// FingerprintsFlag returns the flag for a file with the fingerprints of crypto units that this
// workstation does not know yet.
func FingerprintsFlag() urfave.Flag {
	return command.StringFlag(flagFingerprints, "check crypto units that this workstation does not know yet against this `FILE`, which has a line `NUM FINGERPRINT` for each. Or give NUM=FINGERPRINT, separated by commas")
}

// ConfirmFingerprintsFlag returns the flag that accepts fingerprints without a question, if this
// workstation does not know any crypto unit yet.
func ConfirmFingerprintsFlag() urfave.Flag {
	return command.BoolFlag(command.FlagYes, "accept the fingerprints of crypto units without asking, if this workstation does not know any crypto unit yet")
}

// AddedFingerprintsFlag returns the flag that accepts the fingerprints of crypto units that a
// command adds to the instance.
func AddedFingerprintsFlag() urfave.Flag {
	return command.YesFlag("accept the fingerprints of the new crypto units")
}

// CheckFingerprints checks the identities of crypto units, and stores new ones. A crypto unit that
// the workstation knows must have the same identity as before. New identities are compared with the
// file of --fingerprints. Without that file the user must confirm them. --yes confirms them only if
// the workstation knows no crypto unit at all, or if all new crypto units are in added: those that
// the command adds to the instance. Otherwise a compromised node could add crypto units of its own.
func (c *Ceremony) CheckFingerprints(cluster workstation.Incarnation, units map[uint32]order.Identity, added ...uint32) error {
	known, err := c.checkIdentities(cluster, units)
	if err != nil {
		return err
	}
	unknown := maps.Clone(units)
	maps.DeleteFunc(unknown, func(n uint32, _ order.Identity) bool { return known[n] })
	if len(unknown) == 0 {
		return nil
	}
	c.showFingerprints(unknown)
	if path := c.String(flagFingerprints, ""); path != "" {
		if err := compareFingerprints(path, unknown); err != nil {
			return err
		}
		return c.Dir.PinIdentities(cluster, unknown)
	}
	knowsUnits, err := c.Dir.KnowsUnits()
	if err != nil {
		return err
	}
	flag := command.FlagYes
	for n := range unknown {
		if knowsUnits && !slices.Contains(added, n) {
			flag = flagFingerprints
		}
	}
	if err := c.ConfirmWithFlag(flag, fingerprintQuestion); err != nil {
		return err
	}
	return c.Dir.PinIdentities(cluster, unknown)
}

// checkIdentities is Dir.CheckIdentities. First it accepts the changed identities that the user has
// typed. A file does not count for that, since it may be old.
func (c *Ceremony) checkIdentities(cluster workstation.Incarnation, units map[uint32]order.Identity) (map[uint32]bool, error) {
	for {
		known, err := c.Dir.CheckIdentities(cluster, units)
		changed, ok := errors.AsType[*workstation.IdentityChangedError](err)
		text := c.String(flagFingerprints, "")
		if !ok || changed.Restored || !typedFingerprints.MatchString(text) {
			return known, err
		}
		one := map[uint32]order.Identity{changed.Number: units[changed.Number]}
		if compareFingerprints(text, one) != nil {
			return nil, err
		}
		if err := errors.Join(c.Dir.ForgetIdentities(cluster, []uint32{changed.Number}), c.Dir.PinIdentities(cluster, one)); err != nil {
			return nil, err
		}
	}
}

// CheckAddedUnits has the user compare the fingerprints of crypto units that are to be enrolled. It
// stores none: they count when a quorum has signed. --yes accepts them only if isOwn says that this
// command has got them from the new nodes.
func (c *Ceremony) CheckAddedUnits(units map[uint32]order.Identity, isOwn bool) error {
	if len(units) == 0 {
		return nil
	}
	c.showFingerprints(units)
	if path := c.String(flagFingerprints, ""); path != "" {
		return compareFingerprints(path, units)
	}
	if isOwn {
		return c.Confirm(fingerprintQuestion)
	}
	return c.ConfirmWithFlag(flagFingerprints, fingerprintQuestion)
}

// CheckRequestUnits checks every crypto unit that a request names, or adds.
func (c *Ceremony) CheckRequestUnits(r *signrequest.SigningRequest) error {
	cluster, named, added := r.Incarnation(), r.NamedUnits(), r.AddedUnits()
	isAdded := func(n uint32, identity order.Identity) bool { return added[n] == identity }
	if r.IsTakeover() {
		if err := c.checkTakeoverNumber(r.Order); err != nil {
			return err
		}
	}
	if r.IsRestore() { // its crypto units were part of the lost cluster, so there is nothing to compare
		if err := c.Dir.CheckRestored(r.Order); err != nil {
			return err
		}
		if known, err := c.Dir.Identities(workstation.Incarnation{Instance: r.Instance, Number: r.Order.Subject.Incarnation}); len(r.Later) > 0 && len(known) > 1 {
			return cmp.Or(err, errors.New("this restore was done before, and its further orders would change that running cluster: nothing was signed"))
		}
		return c.CheckAddedUnits(added, false)
	}
	if len(r.Later) > 0 {
		maps.DeleteFunc(named, isAdded)
		if err := c.CheckFingerprints(cluster, named); err != nil {
			return err
		}
		return c.CheckAddedUnits(added, false)
	}
	// A workstation without a network has not learned that a number is free again.
	_, err := c.Dir.CheckIdentities(cluster, added)
	if changed, ok := errors.AsType[*workstation.IdentityChangedError](err); ok && !changed.Restored && c.Has(flagFingerprints) {
		if err := compareFingerprints(c.String(flagFingerprints, ""), added); err != nil {
			return err
		}
		if err := c.Dir.ForgetIdentities(cluster, slices.Collect(maps.Keys(added))); err != nil {
			return err
		}
	}
	return c.CheckFingerprints(cluster, named)
}

// CheckOrderUnits is CheckFingerprints for the crypto units that an order names.
func (c *Ceremony) CheckOrderUnits(o *order.Order, added ...uint32) error {
	return c.CheckFingerprints(workstation.Incarnation{Instance: o.Instance, Number: o.Incarnation}, Identities(o.Units), added...)
}

func (c *Ceremony) showFingerprints(units map[uint32]order.Identity) {
	w := c.HumanOutput()
	command.PrintLine(w, "Crypto units that this workstation does not know yet:")
	t := command.NewTable("CRYPTO UNIT", "FINGERPRINT")
	for _, n := range slices.Sorted(maps.Keys(units)) {
		t.AddRow(n, units[n])
	}
	t.Print(w)
}

// readFingerprints reads a file with lines "NUM FINGERPRINT".
func readFingerprints(path string) (map[uint32]order.Identity, error) {
	data, err := textfile.Read(path)
	if typedFingerprints.MatchString(path) {
		data, err = []byte(strings.NewReplacer("=", " ", ",", "\n").Replace(path)), nil
	}
	if err != nil {
		return nil, fmt.Errorf("--%s: %w", flagFingerprints, err)
	}
	listed := map[uint32]order.Identity{}
	scanner := bufio.NewScanner(bytes.NewReader(data))
	for number := 1; scanner.Scan(); number++ {
		fields := strings.Fields(scanner.Text())
		if len(fields) == 0 || strings.HasPrefix(fields[0], "#") || fields[0] == "CRYPTO" { // the header of a table
			continue
		}
		var identity order.Identity
		n, err := strconv.ParseUint(fields[0], 10, 32)
		if err != nil || len(fields) != 2 || identity.UnmarshalText(textfile.HexDigits(fields[1])) != nil {
			return nil, fmt.Errorf("%s: line %d is not a CRYPTO UNIT NUM and a fingerprint of 64 hex digits", path, number)
		}
		if other, twice := listed[uint32(n)]; twice && other != identity {
			return nil, fmt.Errorf("%s: line %d has another fingerprint for crypto unit %d than an earlier line", path, number, n)
		}
		listed[uint32(n)] = identity
	}
	if err := scanner.Err(); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return listed, nil
}

// compareFingerprints returns an error unless the file has the fingerprint of every crypto unit.
func compareFingerprints(path string, units map[uint32]order.Identity) error {
	listed, err := readFingerprints(path)
	if err != nil {
		return err
	}
	for _, n := range slices.Sorted(maps.Keys(units)) {
		switch want, ok := listed[n]; {
		case !ok:
			return fmt.Errorf("%s does not have crypto unit %d: ask its operator for the fingerprint, and add it", path, n)
		case want != units[n]:
			return fmt.Errorf("crypto unit %d has fingerprint %v, and %s has %v: nothing was changed. Ask the operator of the crypto unit for its fingerprint. "+
				"If yours is wrong, correct it, and run the command again. Otherwise somebody may have replaced the crypto unit", n, units[n], path, want)
		}
	}
	return nil
}
