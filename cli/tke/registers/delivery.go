package registers

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// partToDeliver is a key part on its way to the crypto units of an order. It is encrypted for each
// of them, and signed by its custodian.
type partToDeliver struct {
	keyPart
	keyNum int
	number uint32 // 1, 2 or 3: the position of the part in the master key
	signer signing.SignatureKey
}

// newDelivery assigns a signature key to each key part. If there is a key for every part number,
// the first key signs part 1, the second part 2, and so on. With fewer keys, the first key signs
// the first of the given parts, the second key the next one, and the last key signs all that
// remain.
func newDelivery(selection partSelection, parts []keyPart, keys []signing.SignatureKey) []partToDeliver {
	byNumber := int(slices.Max(selection.numbers)) <= len(keys)
	delivery := make([]partToDeliver, len(parts))
	for n, part := range parts {
		signer := min(n, len(keys)-1)
		if byNumber {
			signer = int(selection.numbers[n]) - 1
		}
		delivery[n] = partToDeliver{part, selection.keyNums[n], selection.numbers[n], keys[signer]}
	}
	return delivery
}

// LoadResult is the JSON output of cryptounit-mk-load. It says which key parts the crypto units
// accepted, and which ones are missing.
type LoadResult struct {
	Digest  string       `json:"digest"`
	Order   uint64       `json:"order"`
	Parts   []LoadedPart `json:"parts"`
	Missing []uint32     `json:"missing"` // numbers of the parts that a crypto unit still needs
	Loaded  bool         `json:"loaded"`
	Suite   string       `json:"suite,omitempty"`                // with which the parts were encrypted
	Pattern string       `json:"verification_pattern,omitempty"` // verification pattern of the new master key
}

// LoadedPart is a key part, and the crypto units that accepted it.
type LoadedPart struct {
	Part        uint32   `json:"part"`
	KeyNum      int      `json:"keynum"`
	Description string   `json:"description"`
	Pattern     string   `json:"verification_pattern"`
	Units       []uint32 `json:"units"`
	Signer      string   `json:"administrator"`
}

func showDelivery(w io.Writer, d LoadResult) {
	t := command.NewTable("PART", "DESCRIPTION", "VERIFICATION PATTERN", "UNITS", "ADMIN NAME")
	for _, p := range d.Parts {
		first, second := command.SplitPattern(p.Pattern)
		t.AddRow(p.Part, p.Description, first, command.DashIfEmpty(command.JoinNumbers(p.Units)), p.Signer)
		t.AddRow("", "", second, "", "")
	}
	t.Print(w)
}

// deliverParts waits until every crypto unit has an importer key, and delivers the key parts. If no
// part is missing then, it waits until every crypto unit has loaded the master key.
func deliverParts(ctx context.Context, c *ceremony.Ceremony, digest string, parts []partToDeliver) error {
	if _, err := c.WaitForOrder(ctx, digest, func(s client.RotationStatus) bool { return s.State != client.StatePreparing }); err != nil {
		return err
	}
	var orderDigest order.Digest
	if err := orderDigest.UnmarshalText([]byte(digest)); err != nil {
		return err
	}
	active := &ceremony.ActiveOrder{}
	if err := active.Refresh(ctx, c.Admin, orderDigest); err != nil {
		return err
	}
	result, err := deliver(ctx, c, active, parts)
	if !c.JSON && len(result.Parts) > 0 {
		showDelivery(c.Streams.Out, result)
	}
	if err != nil {
		return err
	}
	if len(result.Missing) > 0 {
		return c.PrintOK(result, fmt.Sprintf("The new master key register stays Empty until all %d key parts are loaded. Missing: part %s.", active.Order().Parts, command.JoinNumbers(result.Missing)),
			fmt.Sprintf("Next: the custodian runs `tumbler tke cryptounit-mk-load --part %d --mk KEYNUM`.", result.Missing[0]))
	}
	err = c.WaitForStatements(ctx, active, order.Loaded, "has not confirmed the new master key. Run the command again when its node is running", func() error {
		return checkSameKey(ctx, c, active.Evidence)
	})
	if err != nil {
		return err
	}
	return printLoaded(ctx, c, active, result)
}

// printLoaded prints the verification pattern that every crypto unit confirmed. It warns if the
// instance has had this master key before.
func printLoaded(ctx context.Context, c *ceremony.Ceremony, active *ceremony.ActiveOrder, result LoadResult) error {
	pattern, err := active.Evidence.Pattern()
	if err != nil {
		return err
	}
	result.Digest, result.Order, result.Pattern, result.Loaded = active.Evidence.Digest.String(), active.Order().Number, pattern.String(), true
	c.WarnIfReplaced(ctx, pattern)
	first, second := command.SplitPattern(result.Pattern)
	return c.PrintOK(result, "The new master key register has been loaded in the selected crypto units.", "VERIFICATION PATTERN", first, second)
}

const cancelHint = "to remove a wrong key part, cancel the order (`tumbler tke cryptounit-mk-clrnew`)"

// deliver sends the key parts to every crypto unit that has not loaded its new master key register
// yet. The error names all crypto units that did not accept a part.
func deliver(ctx context.Context, c *ceremony.Ceremony, active *ceremony.ActiveOrder, parts []partToDeliver) (LoadResult, error) {
	o := active.Order()
	result := LoadResult{Digest: active.Evidence.Digest.String(), Order: o.Number, Suite: o.Suite.String(), Parts: []LoadedPart{}, Missing: []uint32{}}
	var failed failures
	received := map[uint32][]uint32{} // the parts that each crypto unit has, by its number
	for _, p := range parts {
		pattern := p.VerificationPattern() // zero if a smart card cannot compute it; the replies of the crypto units have it too
		done := LoadedPart{Part: p.number, KeyNum: p.keyNum, Description: p.Label(), Units: []uint32{}, Signer: p.signer.Info().Name}
		for _, unit := range o.Loaders() {
			if active.Evidence.LatestStatement(order.Loaded, unit) != nil {
				continue
			}
			reply, err := p.sendTo(ctx, c.Admin, active, unit)
			var rejection *client.Error
			if len(done.Units) == 0 && !errors.As(err, &rejection) { // if no answer has arrived, the crypto unit may have the part
				p.recordLoad(c, result.Digest)
			}
			switch {
			case ctx.Err() != nil:
				return result, fmt.Errorf("%w: crypto units keep the parts that they have. Run the command again to continue", command.ErrInterrupted)
			case err != nil:
				failed.add(unit, p.number, err)
			case reply != nil:
				done.Units, received[unit] = append(done.Units, unit), reply.Waiting
				pattern = reply.Pattern
			}
		}
		done.Pattern = pattern.String()
		result.Parts = append(result.Parts, done)
	}
	for number := uint32(1); number <= o.Parts; number++ {
		for _, has := range received {
			if len(has) > 0 && !slices.Contains(has, number) && !slices.Contains(result.Missing, number) {
				result.Missing = append(result.Missing, number)
			}
		}
	}
	return result, failed.err()
}

// recordLoad stores on the workstation that the key part was loaded for an order. The ceremony goes
// on if that fails: the directory may be read-only.
func (p partToDeliver) recordLoad(c *ceremony.Ceremony, digest string) {
	if err := c.Dir.RecordLoad(p.keyNum, workstation.Load{Order: digest, Number: p.number}); err != nil {
		command.PrintWarning(c.HumanOutput(), "cannot record that key part %q is used, so `tumbler tke app` may propose it again: %v", p.Label(), err)
	}
}

// failures are the key parts that crypto units did not accept. Crypto units with the same reason
// are in one partFailure.
type failures []partFailure

type partFailure struct {
	units []uint32
	part  uint32
	err   error
}

func (f *failures) add(unit, part uint32, err error) {
	withoutUnit := func(err error, unit uint32) string {
		return strings.TrimPrefix(err.Error(), fmt.Sprintf("crypto unit %d: ", unit))
	}
	for n := range *f {
		if known := &(*f)[n]; known.part == part && withoutUnit(known.err, known.units[0]) == withoutUnit(err, unit) {
			known.units = append(known.units, unit)
			return
		}
	}
	*f = append(*f, partFailure{[]uint32{unit}, part, err})
}

func (f failures) err() error {
	var all []error
	for _, one := range f {
		all = append(all, fmt.Errorf("crypto unit %s did not take key part %d: %w", command.JoinNumbers(one.units), one.part, one.err))
	}
	return errors.Join(all...)
}

// sendTo encrypts the key part for a crypto unit, sends it, and checks the reply. It returns nil
// without an error if the crypto unit has already combined all parts, because then it no longer has
// them.
func (p partToDeliver) sendTo(ctx context.Context, admin *client.Client, active *ceremony.ActiveOrder, unit uint32) (*order.PartReply, error) {
	envelope, err := p.newEnvelope(active, unit)
	if err != nil {
		return nil, err
	}
	answer, err := admin.LoadPart(ctx, unit, client.LoadPartRequest{Order: active.Evidence.Digest.String(), Envelope: envelope})
	switch {
	case client.HasCode(err, "key_parts_mismatch"), client.HasCode(err, "new_key_is_current"):
		return nil, fmt.Errorf("%w (%s)", err, cancelHint)
	case err != nil:
		return nil, err
	case answer.Reply == nil && answer.Loaded:
		return nil, nil //nolint:nilnil // no reply, and no error
	}
	return p.verifyReply(active, unit, answer.Reply)
}

func (p partToDeliver) newEnvelope(active *ceremony.ActiveOrder, unit uint32) ([]byte, error) {
	o := active.Order()
	target, _ := o.Unit(unit)
	ready := active.Evidence.LatestStatement(order.Ready, unit)
	if ready == nil {
		return nil, errors.New("it has no importer key yet: run the command again")
	}
	source, err := order.SKIOf(p.signer.Public())
	if err != nil {
		return nil, err
	}
	binding := order.EnvelopeContext{Cluster: o.Cluster, Order: active.Evidence.Digest, Source: source, Target: target.Identity, ImporterKey: ready.ImporterKey, Part: p.number}
	info, err := binding.Info()
	if err != nil {
		return nil, err
	}
	sealed, err := p.Seal(o.Suite, ready.ImporterKey, info)
	if err != nil {
		return nil, err
	}
	e := order.Envelope{Suite: o.Suite, Order: active.Evidence.Digest, Unit: unit, Part: p.number, Source: source, Sealed: sealed}
	if err := e.SignAsAdministrator(info, p.signer); err != nil {
		return nil, err
	}
	return e.Encode()
}

// verifyReply checks that the reply is signed by the crypto unit, and confirms this key part.
func (p partToDeliver) verifyReply(active *ceremony.ActiveOrder, unit uint32, der []byte) (*order.PartReply, error) {
	signed, err := order.DecodeSignedPartReply(der)
	if err != nil {
		return nil, fmt.Errorf("decoding its reply: %w", err)
	}
	ref, _ := active.Order().Unit(unit)
	reply, err := signed.Verify(ref.Identity)
	switch {
	case err != nil:
		return nil, fmt.Errorf("checking its reply: %w", err)
	case reply.Order != active.Evidence.Digest || reply.Unit != unit || reply.Part != p.number:
		return nil, errors.New("its reply is about another order, crypto unit or key part: use another node (--address)")
	case !p.VerificationPattern().IsZero() && reply.Pattern != p.VerificationPattern():
		return nil, fmt.Errorf("it has another value for this key part, with verification pattern %v: %s", reply.Pattern, cancelHint)
	}
	return reply, nil
}

// checkSameKey returns an error if a crypto unit has another new master key than the crypto units
// that have confirmed theirs. That happens if it got another value for a key part.
func checkSameKey(ctx context.Context, c *ceremony.Ceremony, evidence *order.DecodedEvidence) error {
	units, err := c.ReadUnits(ctx, evidence.Order.Units)
	if err != nil {
		return err
	}
	confirmed, pattern := []uint32{}, masterkey.Pattern{}
	for _, u := range units {
		if s := evidence.LatestStatement(order.Loaded, u.Number); s != nil {
			confirmed, pattern = append(confirmed, u.Number), s.Pattern
		}
	}
	for _, u := range units {
		if len(confirmed) > 0 && !slices.Contains(confirmed, u.Number) && u.Err == nil && u.Report.Registers.New != masterkey.NewRegisterEmpty && u.Report.Registers.NewPattern != pattern {
			return fmt.Errorf("crypto unit %d has another new master key (%v) than crypto unit %s (%v): cancel the order (`tumbler tke cryptounit-mk-clrnew`), and load the key parts again",
				u.Number, u.Report.Registers.NewPattern, command.JoinNumbers(confirmed), pattern)
		}
	}
	return nil
}

const flagSuite = "suite"

// suitesByPreference returns the suites with which key parts can be encrypted, the best first.
func suitesByPreference() []order.Suite {
	return []order.Suite{order.SuiteHPKE, order.SuiteECDH, order.SuiteRSA}
}

// readSuiteFlag returns the value of --suite, and whether it was given.
func readSuiteFlag(c *ceremony.Ceremony) (order.Suite, bool, error) {
	name := c.String(flagSuite, "")
	for _, s := range suitesByPreference() {
		if s.String() == name {
			return s, true, nil
		}
	}
	if name != "" {
		return 0, true, c.UsageErrorf("--%s %s is not one of %s", flagSuite, name, joinSuites(suitesByPreference()))
	}
	return 0, false, nil
}

func joinSuites(suites []order.Suite) string {
	names := make([]string, len(suites))
	for n, s := range suites {
		names[n] = s.String()
	}
	return strings.Join(names, ", ")
}

// chooseSuite returns the suite for a new order: the value of --suite, or else the best suite that
// every key part supports.
func chooseSuite(c *ceremony.Ceremony, parts []keyPart) (order.Suite, error) {
	suite, given, err := readSuiteFlag(c)
	if err != nil {
		return 0, err
	}
	if given {
		return suite, checkSuite(c, parts, suite)
	}
	for _, s := range suitesByPreference() {
		if !slices.ContainsFunc(parts, func(p keyPart) bool { return !slices.Contains(p.Suites(), s) }) {
			return s, checkSuite(c, parts, s)
		}
	}
	var each []string
	for _, p := range parts {
		each = append(each, fmt.Sprintf("%s supports %s", strconv.Quote(p.Label()), joinSuites(p.Suites())))
	}
	return 0, fmt.Errorf("no encryption is supported by all key parts: %s. Choose key parts that support the same one", strings.Join(each, "; "))
}

// checkSuite returns an error if some key part cannot be encrypted with the suite. It tells the
// user if the suite is not post-quantum.
func checkSuite(c *ceremony.Ceremony, parts []keyPart, suite order.Suite) error {
	for _, p := range parts {
		if !slices.Contains(p.Suites(), suite) {
			return fmt.Errorf("key part %s supports only %s, and the order uses %v for all its key parts: open the order with another --%s. If it is in progress already, cancel it first (`tumbler tke cryptounit-mk-clrnew`)",
				strconv.Quote(p.Label()), joinSuites(p.Suites()), suite, flagSuite)
		}
	}
	if !suite.PostQuantum() {
		c.Infof("The key parts are encrypted with %v, which is not post-quantum.", suite)
	}
	return nil
}
