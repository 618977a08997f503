package app

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/cli/card"
	"tumbler/cli/tke/registers"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// Steps that a page can ask for. The first three have a button each.
const (
	stepLoad   = "load"
	stepCommit = "commit"
	stepRotate = "rotate"
	stepCancel = "cancel"
	stepTrust  = "trust" // remember the fingerprints of crypto units
)

// turn is a step that this workstation can do now: who signs it, and the command that does it.
type turn struct {
	step    string
	command []string                 // without the signers and file
	signers []workstation.SigKeyInfo // for a key part, the first is its custodian
	missing int                      // how many administrators must sign on other workstations. Then the step writes a file for them
	file    string                   // argument of the command; "": none

	units []order.UnitRef // for stepTrust

	part          *workstation.KeyPartInfo // nil: the step loads no key part
	number, count uint32                   // position of the key part in the master key, and how many parts that has
}

// choice is what the people at the page have chosen instead of what this file proposes. Zero values
// mean no choice.
type choice struct {
	signers       []int // KEYNUMs of signature keys; the custodian comes first
	part          int   // KEYNUM of a key part
	count         uint32
	suite, policy string // for a new order
	afterBreakIn  bool   // for a new order
}

// next returns the next step that this workstation can do, or nil. why says what the steps need
// that cannot be done now.
func (a *app) next() (next *turn, why map[string]string) {
	s := &a.situation
	why = map[string]string{}
	switch {
	case s.problem != nil:
		return nil, map[string]string{stepLoad: "These buttons need a connection to the cluster."}
	case s.administrators == nil:
		return nil, map[string]string{stepLoad: "These buttons need administrators."}
	case len(s.unknown) > 0:
		return &turn{step: stepTrust, units: s.unknown}, why
	case s.state == client.StateCancelling:
		return nil, map[string]string{stepLoad: "These buttons wait until the order is cancelled."}
	}
	for _, step := range []string{stepLoad, stepCommit, stepRotate} {
		if why[step] = s.blocked(step); why[step] != "" {
			continue
		}
		switch {
		case step == stepLoad && s.active != nil: // also if somebody has opened a file with a commit that this node does not allow yet
			next, why[step] = a.loadPart()
		case a.session.request != nil:
			next, why[step] = a.signRequest(step)
		case step != stepLoad:
			next, why[step] = a.approve(step)
		default:
			next, why[step] = a.openOrder()
		}
	}
	return next, why
}

// blocked returns why the registers or the order in progress do not allow a step now, or "".
func (s *situation) blocked(step string) string {
	loaded := s.usesKeyParts() && s.allLoaded()
	committed := loaded && s.active.CommitApproved()
	switch {
	case step == stepLoad && s.active == nil:
		return s.notReady()
	case step == stepLoad && (!s.usesKeyParts() || loaded):
		return "Load needs empty new registers."
	case step == stepCommit && !loaded:
		return "Commit needs all key parts."
	case step == stepCommit && committed:
		return "Commit is done."
	case step == stepRotate && !committed:
		return "Rotate needs a committed master key."
	case step == stepRotate && s.activationApproved():
		return "Rotate is signed."
	case len(s.awaitedAndDown()) > 0:
		return theme.Sentence(step) + " needs every crypto unit."
	}
	return ""
}

// notReady returns why the crypto units cannot get a new master key now, or "".
func (s *situation) notReady() string {
	for _, u := range s.overview.Units {
		switch {
		case s.overview.Cluster.Initialized && !u.Enrolled:
		case !u.Alive:
			return fmt.Sprintf("Load needs every crypto unit, and unit %d is down.", u.Number)
		case u.Fenced:
			return fmt.Sprintf("Load needs every crypto unit, and unit %d is fenced.", u.Number)
		case u.Registers.New.Pattern != "":
			return "Load needs empty new registers."
		case u.Registers.Current.Pattern != s.overview.Cluster.CurrentPattern:
			return fmt.Sprintf("Load needs the same master key in every crypto unit, and unit %d has another one.", u.Number)
		}
	}
	return ""
}

// openOrder returns the step that opens an order and loads its first key part. If administrators of
// other workstations must sign too, the step writes the order to a file for them, and loads nothing
// yet.
func (a *app) openOrder() (*turn, string) {
	needed := int(a.situation.administrators.SignatureThreshold)
	t := &turn{step: stepLoad, number: 1, count: a.partCount(), signers: a.choose(a.byParts(a.situation.keys), needed)}
	if len(t.signers) == 0 {
		return nil, "Load needs the signature key of an administrator."
	}
	t.command = []string{"cryptounit-mk-load", "--parts", text(t.count)}
	if policy := a.session.choice.policy; policy != "" {
		t.command = append(t.command, "--policy", policy)
	}
	if a.session.choice.afterBreakIn {
		t.command = append(t.command, "--after-break-in")
	}
	if suite := a.suite(); suite != "" {
		t.command = append(t.command, "--suite", suite)
	}
	if t.missing = needed - len(t.signers); t.missing > 0 {
		t.command = append(t.command, "--order", a.requestFile())
		return t, ""
	}
	return a.withPart(t)
}

// suite returns how the key parts of a new order are encrypted, or "" if the first part decides
// that. A smart card cannot use the suite that files prefer.
func (a *app) suite() string {
	if suite := a.session.choice.suite; suite != "" {
		return suite
	}
	if slices.ContainsFunc(a.situation.parts, func(p workstation.KeyPartInfo) bool { return p.Card != "" }) {
		return order.SuiteECDH.String()
	}
	return ""
}

// loadPart returns the step that loads the next key part of the order in progress.
func (a *app) loadPart() (*turn, string) {
	s := &a.situation
	why := "Load waits for custodians on other workstations."
	for number := uint32(1); number <= s.active.Order().Parts; number++ {
		if a.isComplete(number) {
			continue
		}
		before := a.session.loaded[number].custodian // if some crypto units have the part already
		custodians := slices.DeleteFunc(slices.Clone(s.keys), func(k workstation.SigKeyInfo) bool {
			return before != "" && k.Name != before || before == "" && !a.mayLoad(k)
		})
		t := &turn{step: stepLoad, command: []string{"cryptounit-mk-load"}, number: number, count: s.active.Order().Parts, signers: a.choose(a.byParts(custodians), 1)}
		if len(t.signers) == 0 {
			continue
		}
		t, missing := a.withPart(t)
		if t != nil {
			return t, ""
		}
		why = missing
	}
	return nil, why
}

// isComplete reports whether every crypto unit has a key part of the order in progress.
func (a *app) isComplete(number uint32) bool {
	units := a.session.loaded[number].units
	return !slices.ContainsFunc(a.situation.active.Order().Loaders(), func(u uint32) bool { return !slices.Contains(units, u) })
}

// mayLoad reports whether an administrator may load one more key part of the order in progress.
func (a *app) mayLoad(k workstation.SigKeyInfo) bool {
	return a.situation.active.Administrators.SignatureThreshold < 2 || !a.hasLoaded(k.Name)
}

// hasLoaded reports whether an administrator has loaded a key part of the order in progress.
func (a *app) hasLoaded(custodian string) bool {
	for _, part := range a.session.loaded {
		if part.custodian == custodian {
			return true
		}
	}
	return false
}

// approve returns the step that signs the commit or the activation of the new master key.
func (a *app) approve(step string) (*turn, string) {
	s := &a.situation
	t, needed := &turn{step: step, command: []string{"cryptounit-mk-rotate", "--yes", "--detach"}}, 1
	if s.active.Order().Kind == order.Init {
		t.command = []string{"cryptounit-mk-setimm", "--yes"}
	}
	if step == stepCommit {
		t.command, needed = []string{"cryptounit-mk-commit"}, int(s.active.Administrators.SignatureThreshold)
	}
	// Custodians who have loaded a key part at this workstation come first.
	keys := slices.DeleteFunc(slices.Clone(s.keys), func(k workstation.SigKeyInfo) bool { return !a.hasLoaded(k.Name) })
	keys = append(keys, slices.DeleteFunc(slices.Clone(s.keys), func(k workstation.SigKeyInfo) bool { return a.hasLoaded(k.Name) })...)
	t.signers = a.choose(keys, needed)
	if len(t.signers) == 0 {
		return nil, theme.Sentence(step) + " needs the signature key of an administrator."
	}
	if t.missing = needed - len(t.signers); t.missing > 0 {
		t.command = append(t.command, "--order", a.requestFile())
	}
	return t, ""
}

// signRequest returns the step that adds signatures to the order or approval in session.request.
// When that has enough signatures, the step submits it.
func (a *app) signRequest(step string) (*turn, string) {
	r := a.session.request
	signed, err := r.Signers()
	if err != nil {
		return nil, theme.Sentence(err.Error()) + "."
	}
	needed, err := r.RequiredSignatures()
	if err != nil {
		return nil, theme.Sentence(err.Error()) + "."
	}
	missing := max(0, needed-len(signed))
	others := slices.DeleteFunc(slices.Clone(a.situation.keys), func(k workstation.SigKeyInfo) bool {
		return slices.ContainsFunc(signed, func(one order.Administrator) bool { return bytes.Equal(one.Key, k.PublicKey) })
	})
	t := &turn{step: step, command: []string{"order", "sign", "--yes"}, file: a.requestFile(), signers: a.choose(others, missing)}
	if t.missing = missing - len(t.signers); missing > 0 && len(t.signers) == 0 {
		return nil, theme.Sentence(step) + " needs " + theme.Words(uint64(missing), "more signature") + " from another workstation."
	}
	return t, ""
}

// cancellations returns the steps that cancel the order in progress: one for each administrator of
// this workstation.
func (a *app) cancellations() (steps []*turn) {
	s := &a.situation
	if !s.usesKeyParts() || s.state == client.StateCancelling || s.state == client.StateActivating {
		return nil
	}
	for _, k := range s.keys {
		steps = append(steps, &turn{step: stepCancel, command: []string{"cryptounit-mk-clrnew", "--yes", "--detach"}, signers: []workstation.SigKeyInfo{k}})
	}
	return steps
}

// choose returns up to n signature keys: those that people have chosen, or else the first ones.
func (a *app) choose(keys []workstation.SigKeyInfo, n int) (chosen []workstation.SigKeyInfo) {
	for _, keyNum := range a.session.choice.signers {
		if i := slices.IndexFunc(keys, func(k workstation.SigKeyInfo) bool { return k.KeyNum == keyNum }); i >= 0 && len(chosen) < n {
			chosen = append(chosen, keys[i])
		}
	}
	if len(chosen) == 0 {
		chosen = keys[:min(n, len(keys))]
	}
	return chosen
}

// How well a key part fits a custodian.
const (
	partUsed        = iota // it is loaded already, or belongs to somebody else
	partOfNobody           // nothing says whose it is
	partOfCustodian        // it is on the custodian's card, or its description has the custodian's name
	partChosen             // people have chosen it, or some crypto units have it already
)

func (a *app) fit(part workstation.KeyPartInfo, custodian workstation.SigKeyInfo) int {
	if c := a.session.choice; part.KeyNum == c.part {
		if len(c.signers) > 0 && c.signers[0] != custodian.KeyNum {
			return partUsed
		}
		return partChosen
	}
	for _, load := range a.situation.loads[part.ID()] {
		loader := cmp.Or(a.session.loaded[load.Number].custodian, custodian.Name)
		if a.situation.isLoadedAs(part, load.Number) && loader == custodian.Name && !a.isComplete(load.Number) {
			return partChosen
		}
	}
	if a.situation.isUsed(part) {
		return partUsed
	}
	fits := func(k workstation.SigKeyInfo) bool {
		return isOnSameCard(part.Card, k.Card) || strings.Contains(strings.ToLower(part.Description), strings.ToLower(k.Name))
	}
	switch {
	case fits(custodian):
		return partOfCustodian
	case slices.ContainsFunc(a.situation.keys, fits):
		return partUsed
	}
	return partOfNobody
}

// isOnSameCard reports whether two PKCS #11 URIs name the same card.
func isOnSameCard(one, other string) bool {
	x, err := card.ParseURI(one)
	if err != nil {
		return false
	}
	y, err := card.ParseURI(other)
	return err == nil && x.Token == y.Token && x.Serial == y.Serial
}

// bestPart returns the key part that fits a custodian best, and how well. It returns the newest of
// several. A result of partUsed means that there is none.
func (a *app) bestPart(custodian workstation.SigKeyInfo) (best workstation.KeyPartInfo, fit int) {
	for _, part := range slices.Backward(a.situation.parts) {
		if f := a.fit(part, custodian); f > fit {
			best, fit = part, f
		}
	}
	return best, fit
}

// byParts returns signature keys in their order, but those whose owners have a key part here come
// first.
func (a *app) byParts(keys []workstation.SigKeyInfo) []workstation.SigKeyInfo {
	keys = slices.Clone(keys)
	slices.SortStableFunc(keys, func(x, y workstation.SigKeyInfo) int {
		_, fitX := a.bestPart(x)
		_, fitY := a.bestPart(y)
		return fitY - fitX
	})
	return keys
}

// withPart adds the key part of the custodian to a step. If there is none, it returns what the step
// needs.
func (a *app) withPart(t *turn) (*turn, string) {
	part, fit := a.bestPart(t.signers[0])
	if fit == partUsed {
		return nil, "Load needs a new key part of " + t.signers[0].Name + "."
	}
	t.part = &part
	t.command = append(t.command, "--mk", strconv.Itoa(part.KeyNum), "--part", text(t.number))
	return t, ""
}

// partCount returns how many parts the next master key has: as many as people have chosen, or as
// the last one had, or else one for each administrator.
func (a *app) partCount() uint32 {
	if n := a.session.choice.count; n != 0 {
		return n
	}
	for _, r := range a.situation.overview.History {
		if r.Order != nil && r.Order.KeyParts > 0 {
			return uint32(r.Order.KeyParts)
		}
	}
	return uint32(min(3, max(2, len(a.situation.administrators.List))))
}

func text(n uint32) string { return strconv.FormatUint(uint64(n), 10) }

// args returns the command with its arguments.
func (t *turn) args() []string {
	keyNums := make([]string, len(t.signers))
	for i, k := range t.signers {
		keyNums[i] = strconv.Itoa(k.KeyNum)
	}
	args := append(slices.Clone(t.command), "--output", "json", "--keynum", strings.Join(keyNums, ","))
	if t.file != "" {
		args = append(args, t.file)
	}
	return args
}

// name identifies a step, so that the page shows an error only while that step is next. t may be
// nil.
func (t *turn) name() string {
	if t == nil {
		return ""
	}
	return t.step + text(t.number)
}

// id identifies a step and what the page shows about it. A form contains it, and does nothing if
// something has changed since people saw the page.
func (a *app) id(t *turn) string {
	hash := sha256.New()
	_, _ = fmt.Fprint(hash, a.session.attempts, t.step, t.args(), t.units, a.pattern())
	if active := a.situation.active; active != nil {
		_, _ = fmt.Fprint(hash, active.Evidence.Digest)
	}
	if a.session.request != nil {
		_, _ = fmt.Fprint(hash, a.session.request.Digest())
	}
	return hex.EncodeToString(hash.Sum(nil)[:8])
}

// pattern returns the verification pattern of the new master key, which every crypto unit has
// signed, or "".
func (a *app) pattern() string {
	if !a.situation.usesKeyParts() || !a.situation.allLoaded() {
		return ""
	}
	pattern, err := a.situation.active.Evidence.Pattern()
	if err != nil {
		return ""
	}
	return pattern.String()
}

// secret is a password or PIN that a step needs.
type secret struct {
	Label string
	env   string // environment variable in which the command looks for it
}

// secrets returns the passwords and PINs that a step needs, each once.
func (t *turn) secrets() (all []secret) {
	add := func(cardURI, label, env string, keyNum int) {
		one := secret{label, env + "_" + strconv.Itoa(keyNum)}
		if uri, err := card.ParseURI(cardURI); err == nil {
			name := cmp.Or(uri.Serial, uri.Token)
			one = secret{"PIN of card " + cmp.Or(uri.Token, uri.Serial), signing.CardPINEnv(name)}
			if uri.PINSource != "" { // the command reads the PIN from that file
				return
			}
		}
		if !slices.Contains(all, one) {
			all = append(all, one)
		}
	}
	for _, k := range t.signers {
		add(k.Card, k.Name+"’s signature password", signing.EnvSigKeyPassword, k.KeyNum)
	}
	if t.part != nil {
		add(t.part.Card, "Password of key part "+text(t.number), registers.EnvKeyPartPassword, t.part.KeyNum)
	}
	return all
}
