package app

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/cli/card"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// view is the data of the templates in page.html.
type view struct {
	theme.Page
	Instance string
	Notice   string // about one request, such as a form that came too late

	Headline, Text string
	Proposals      []client.Proposal // as a node describes them
	Problems       []string          // errors of reading the cluster, and of the last step
	LastTry        bool              // people can allow the last attempt for the PIN of a card
	Costs          []string          // of a rotation after a break-in

	Fingerprints []order.UnitRef // to compare; then the page has no other step
	Parts        []partRow
	Step, ID     string // identify the enabled button. Step is "" if no button is enabled
	Secrets      []secret
	Buttons      []button
	Why          string // what the disabled buttons need
	Choices      []choiceField
	Request      *requestView
	CanReceive   bool // another workstation may bring an order to sign
	Cancel       []cancelForm

	Compare  []compare
	Commands *theme.Commands
	Units    []theme.Unit
	Steps    []theme.Step
	Progress *theme.Progress
}

// cancelForm lets one administrator cancel the order in progress.
type cancelForm struct {
	ID, Administrator string
	Secrets           []secret
}

type button struct {
	Step, Label string
	Enabled     bool
}

// partRow is one part of the new master key.
type partRow struct {
	Custodian, Position, Part, Units string
	Current                          bool
}

// compare is a verification pattern that people compare with their notes.
type compare struct{ Heading, Pattern, Text string }

// choiceField lets people choose something else than the page proposes.
type choiceField struct {
	Name, Label string
	Options     []option
}

type option struct {
	Value, Text string
	Selected    bool
}

// requestView is the order or approval that several workstations sign.
type requestView struct {
	Content string // every field of it
	Signed  string // who has signed
}

// view returns the page for the current situation. The caller must hold a.mu.
func (a *app) view() view {
	s, p := &a.situation, &a.session
	v := view{Page: theme.Page{Plain: true, Scripts: true}, Instance: s.overview.Cluster.Instance, Units: theme.Units(s.overview)}
	next, why := a.next()
	v.Headline, v.Text = a.headline(next)
	v.Title = v.Headline
	if s.problem != nil {
		v.Problems = append(v.Problems, theme.Sentence(describe(s.problem)))
	}
	if p.outcome.next == next.name() { // otherwise other people have gone on since
		v.LastTry = p.outcome.lastTry
		for _, text := range p.outcome.problems {
			v.Problems = append(v.Problems, theme.Sentence(text))
		}
	}
	v.Proposals = s.overview.Proposals
	if s.replaced[a.pattern()] && !strings.Contains(strings.Join(v.Problems, ""), ceremony.ReplacedKeyWarning) { // the last step may have printed it
		v.Problems = append(v.Problems, theme.Sentence(ceremony.ReplacedKeyWarning))
	}
	if a.isAfterBreakIn() {
		v.Costs = signrequest.BreakInCosts()
	}
	v.Commands = a.commands()
	if next != nil && !p.running {
		v.Step, v.ID, v.Secrets, v.Choices = next.step, a.id(next), next.secrets(), a.choices(next)
		v.Fingerprints = next.units
	}
	v.Buttons = a.buttons(v.Step)
	for _, b := range v.Buttons {
		if !b.Enabled && why[b.Step] != "" {
			v.Why = strings.TrimSpace(v.Why + " " + why[b.Step])
		}
	}
	if p.running {
		v.Why = "A step is running. It continues if you close this page."
	} else {
		for _, t := range a.cancellations() {
			v.Cancel = append(v.Cancel, cancelForm{a.id(t), t.signers[0].Name, t.secrets()})
		}
	}
	if p.request != nil {
		v.Request = showRequest(p.request)
	}
	v.CanReceive = (next == nil || next.step != stepTrust) && s.needsQuorum()
	v.Parts, v.Compare = a.partRows(next), a.compare(next)
	if r := s.overview.Rotation; s.active != nil && r != nil && r.Order != nil && (!s.usesKeyParts() || s.allLoaded() && s.active.CommitApproved()) {
		v.Steps = theme.Steps(*r, time.Now())
		if r.Keys.Highest > 0 {
			progress := theme.RewrapProgress(*r)
			v.Progress = &progress
		}
	}
	return v
}

// isAfterBreakIn reports whether the order that people would sign for follows a break-in.
func (a *app) isAfterBreakIn() bool {
	switch {
	case a.situation.active != nil:
		return a.situation.active.Order().RetiredKey == order.AfterBreakIn
	case a.session.request != nil:
		return a.session.request.Order.RetiredKey == order.AfterBreakIn
	}
	return a.session.choice.afterBreakIn
}

// buttons returns the three buttons. enabled is the step of the one that can be used now.
func (a *app) buttons(enabled string) []button {
	last := "Rotate"
	if s := &a.situation; s.active != nil && s.active.Order().Kind == order.Init || s.active == nil && !s.overview.Cluster.Initialized {
		last = "Set immediate" // the first master key replaces none
	}
	buttons := []button{{stepLoad, "Load", false}, {stepCommit, "Commit", false}, {stepRotate, last, false}}
	for i := range buttons {
		buttons[i].Enabled = buttons[i].Step == enabled
	}
	return buttons
}

// partRows returns the parts of the new master key: those that the crypto units have, the next one,
// and those that other people at this workstation can load.
func (a *app) partRows(next *turn) (rows []partRow) {
	count := uint32(0)
	switch {
	case a.situation.usesKeyParts():
		count = a.situation.active.Order().Parts
	case next != nil && next.part != nil:
		count = next.count
	}
	var later []workstation.SigKeyInfo
	if next != nil && next.part != nil {
		later = slices.DeleteFunc(a.byParts(a.situation.keys), func(k workstation.SigKeyInfo) bool {
			_, fit := a.bestPart(k)
			return a.situation.active != nil && a.hasLoaded(k.Name) || k.KeyNum == next.signers[0].KeyNum || fit < partOfCustodian
		})
	}
	for number := uint32(1); number <= count; number++ {
		row := partRow{Custodian: "–", Position: fmt.Sprintf("%d of %d", number, count), Part: "–", Units: "–"}
		var known loadedPart
		if a.situation.active != nil {
			known = a.session.loaded[number]
		}
		switch {
		case next != nil && next.part != nil && next.number == number:
			row.Custodian, row.Part, row.Current = next.signers[0].Name, partName(*next.part), true
		case known.custodian != "":
			row.Custodian = known.custodian
		case len(known.units) > 0:
			row.Part = "From another workstation"
		case len(known.units) == 0 && len(later) > 0:
			part, _ := a.bestPart(later[0])
			row.Custodian, row.Part, later = later[0].Name, partName(part), later[1:]
		}
		for _, part := range a.situation.parts {
			if a.situation.isLoadedAs(part, number) && !row.Current {
				row.Part = partName(part)
			}
		}
		if len(known.units) > 0 {
			row.Units = theme.Sentence(theme.UnitNames(known.units))
		}
		rows = append(rows, row)
	}
	return rows
}

// partName returns the card of a key part, or its description.
func partName(part workstation.KeyPartInfo) string {
	if uri, err := card.ParseURI(part.Card); err == nil {
		return part.Description + " (card " + uri.Token + uri.Serial + ")"
	}
	return part.Description
}

// compare returns the verification patterns that people should compare now, the most important one
// first.
func (a *app) compare(next *turn) (all []compare) {
	s := &a.situation
	if pattern := a.pattern(); pattern != "" && !s.activationApproved() {
		all = append(all, compare{"Compare the pattern of the new master key aloud", pattern, "Each custodian checks it and writes it down. " + theme.Sentence(a.allUnits()) + " have signed it."})
	}
	if part := a.session.loaded[a.session.last]; s.active != nil && part.pattern != "" && !s.active.CommitApproved() {
		all = append(all, compare{fmt.Sprintf("Compare the pattern of part %d aloud", a.session.last), part.pattern,
			fmt.Sprintf("%s reads it from the note of the part. It is signed by crypto %s.", part.custodian, theme.UnitNames(part.units))})
	}
	if next != nil && next.part != nil && next.part.Pattern != "" {
		all = append(all, compare{"Compare the pattern of the next part", next.part.Pattern, next.signers[0].Name + " compares it with the note of the part, and then loads it."})
	}
	return all
}

func showRequest(r *signrequest.SigningRequest) *requestView {
	var b strings.Builder
	r.Show(&b)
	v := &requestView{Content: b.String(), Signed: "Nobody has signed it yet."}
	if signers, err := r.Signers(); err == nil && len(signers) > 0 {
		list := make([]string, len(signers))
		for i, one := range signers {
			list[i] = one.Name
		}
		v.Signed = "Signed by " + theme.List(list) + "."
	}
	return v
}

// commands returns the commands for what the buttons cannot do, or nil.
func (a *app) commands() *theme.Commands {
	s := &a.situation
	const where = "Run this on an administrator’s workstation"
	switch {
	case s.problem != nil:
	case s.administrators == nil:
		return &theme.Commands{Where: where, Items: []theme.Command{{Heading: "Name the administrators", Text: "This command also makes the first master key.", Command: "tumbler tke auto-init"}}}
	case len(s.keys) == 0:
		return &theme.Commands{Where: "Run this on this workstation", Items: []theme.Command{{Heading: "Create a signature key", Text: "Then the other administrators add its owner.", Command: "tumbler tke sigkey-add"}}}
	case s.state == client.StateBlocked:
		return &theme.Commands{Where: where, Items: []theme.Command{{Heading: "Continue without these keys", Text: "Tumbler excludes them and deletes nothing. A quorum signs.", Command: "tumbler tke rotation quarantine"}}}
	case a.lacksKeyPart():
		return &theme.Commands{Where: "Run this on this workstation", Items: []theme.Command{{Heading: "Create a key part", Text: "Each custodian creates one, and writes down its verification pattern.", Command: "tumbler tke mk-add --random"}}}
	}
	return nil
}

// lacksKeyPart reports whether somebody at this workstation could load a key part now, but nobody
// has an unused one.
func (a *app) lacksKeyPart() bool {
	s := &a.situation
	couldLoad := s.active == nil || s.usesKeyParts() && !s.allLoaded() && slices.ContainsFunc(s.keys, a.mayLoad)
	return couldLoad && !slices.ContainsFunc(s.keys, func(k workstation.SigKeyInfo) bool { _, fit := a.bestPart(k); return fit > partUsed })
}

// choices returns what people can choose for a step.
func (a *app) choices(t *turn) (fields []choiceField) {
	add := func(f choiceField) {
		if len(f.Options) > 1 {
			fields = append(fields, f)
		}
	}
	if t.step == stepTrust {
		return nil
	}
	for i := range len(t.signers) + t.missing {
		f := choiceField{Name: "signer", Label: "Signature " + strconv.Itoa(i+1)}
		if len(t.signers)+t.missing == 1 {
			f.Label = "Signature"
		}
		if t.part != nil && i == 0 {
			f.Label = "Custodian"
		}
		for _, k := range a.situation.keys {
			f.Options = append(f.Options, option{strconv.Itoa(k.KeyNum), k.Name, i < len(t.signers) && t.signers[i].KeyNum == k.KeyNum})
		}
		if i > 0 {
			f.Options = append(f.Options, option{"", "On another workstation", i >= len(t.signers)})
		}
		add(f)
	}
	if t.part != nil {
		f := choiceField{Name: "part", Label: "Key part"}
		for _, part := range a.situation.parts {
			f.Options = append(f.Options, option{strconv.Itoa(part.KeyNum), partName(part), part.KeyNum == t.part.KeyNum})
		}
		add(f)
	}
	if t.step != stepLoad || t.file != "" || a.situation.active != nil {
		return fields
	}
	add(choiceField{"count", "Parts of the master key", []option{{"2", "2", t.count == 2}, {"3", "3", t.count == 3}}})
	policy, suite := a.session.choice.policy, a.suite()
	when := "From Rotate to the end, programs"
	if a.situation.overview.Cluster.FeatureLevel == 1 {
		when = "From Commit to the end, programs"
	}
	add(choiceField{"policy", when, []option{
		{order.Restricted.String(), "cannot create keys or use PKCS #11", policy != order.Online.String()},
		{order.Online.String(), "can create keys", policy == order.Online.String()}}})
	if breakIn := a.session.choice.afterBreakIn; a.situation.overview.Cluster.Initialized {
		add(choiceField{"reason", "Reason for the rotation", []option{
			{"", "routine", !breakIn}, {order.AfterBreakIn.String(), "after a break-in", breakIn}}})
	}
	encryption := choiceField{Name: "suite", Label: "Encryption of key parts"}
	for _, one := range []order.Suite{order.SuiteHPKE, order.SuiteECDH, order.SuiteRSA} {
		encryption.Options = append(encryption.Options, option{one.String(), signrequest.DescribeSuite(one.String()), one.String() == suite || suite == "" && one == order.SuiteHPKE})
	}
	add(encryption)
	return fields
}
