package web

import (
	"cmp"
	"context"
	"fmt"
	"html/template"
	"net/http"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/kms"
)

// heading is the headline of a page, with what can be done.
type heading struct {
	Path, PathURL string // the page above this one
	Headline      string
	Text          string // what still works, or what comes next; commands are between backquotes
	Dialogs       []theme.Dialog
}

// homePage is the page with the overview.
type homePage struct {
	theme.Page
	Reader bool // the caller cannot dismiss notifications
	Live   bool
	Body   template.HTML // made from an overviewBody
}

// overviewBody is what the overview shows. It is the same for everybody.
type overviewBody struct {
	Side side
	heading
	Suspects      []client.SuspectBlob
	Commands      *theme.Commands // what people can do on their workstations
	CommandsLast  bool            // they come after the crypto units
	Units         []theme.Unit
	Steps         []theme.Step
	Progress      *theme.Progress
	HasMasterKey  bool
	History       []pastRotation
	StandingOrder *client.StandingOrder
	Proposals     []client.Proposal
	Unsaved       *client.Unsaved
	Margin        *client.Margin
	Sites         *sitesCard
	Notifications []theme.Notice
	Attention     []warning
}

// warning is something that needs attention.
type warning struct {
	Text string // commands are between backquotes
	URL  string // of the page that lists what it is about; "": there is none
}

// warnings returns the warnings of package admin as sentences.
func warnings(texts []string) (all []warning) {
	for _, text := range texts {
		all = append(all, warning{sentence(text), when(strings.HasPrefix(text, "some managed keys stay out of sync"), outOfSyncPath)})
	}
	return all
}

func (s *Server) showOverview(w http.ResponseWriter, r *request) error {
	p, err := s.live.rendering(0)
	if err != nil {
		return err
	}
	personalize, err := s.personalizer(r)
	if err != nil {
		return err
	}
	return s.show(w, r, "home", homePage{Page: theme.Page{Title: p.title, Scripts: true}, Live: true, Body: template.HTML(personalize([]byte(p.body))),
		Reader: s.missingRole(r, kms.ActionDismissNotifications, "") != ""})
}

// renderOverview reads the overview, and makes the HTML for all pages. A panic becomes an error:
// live updates run in a goroutine of their own, where it would end the node, and with it the
// service for all programs.
func (s *Server) renderOverview(ctx context.Context) (p rendering, err error) {
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("panic: %v\n%s", reason, debug.Stack())
		}
	}()
	o, err := s.Cluster.Overview(ctx)
	if err != nil {
		return rendering{}, err
	}
	body := describe(o, s.now())
	text, err := s.render("overview", body)
	if err != nil {
		return rendering{}, err
	}
	title, err := s.render("title", body.Headline)
	return rendering{overview: o, title: body.Headline, body: template.HTML(text), event: theme.Event(append(title, text...))}, err
}

// now returns the cluster's time, or this machine's time if the node does not know it yet.
func (s *Server) now() time.Time {
	if now := s.Now(); !now.IsZero() {
		return now
	}
	return time.Now()
}

const onWorkstation = "Run this on an administrator’s workstation"

// startCommands returns the command that starts the node of each unit. then ends their texts.
func startCommands(o client.Overview, units []uint32, then string) (all []theme.Command) {
	for _, u := range o.Units {
		if slices.Contains(units, u.Number) {
			all = append(all, theme.Command{Heading: fmt.Sprintf("Start unit %d", u.Number), Text: "Run this for " + place(u) + "." + then,
				Command: cmp.Or(u.StartCommand, "tumbler node run --config FILE")})
		}
	}
	return all
}

// describe returns what the overview shows. The most important condition decides the headline.
func describe(o client.Overview, now time.Time) overviewBody {
	p := overviewBody{Side: newSide("overview", o), Units: theme.Units(o), HasMasterKey: o.Cluster.Initialized, Attention: warnings(o.Warnings),
		Notifications: theme.Notices(o.Notifications, now, dismissURL), Sites: newSitesCard(o)}
	p.StandingOrder, p.Unsaved, p.Margin, p.Proposals = o.StandingOrder, o.Unsaved, o.Margin, o.Proposals
	for _, r := range o.History {
		p.History = append(p.History, newPastRotation(r))
	}
	isOpen := o.Rotation != nil && !client.Finished(o.Rotation.State)
	if isOpen {
		p.Steps = theme.Steps(*o.Rotation, now)
		if progress := theme.RewrapProgress(*o.Rotation); o.Rotation.Order.Kind == "rotate" && o.Rotation.PatternAfter != "" && len(progress.Classes) > 0 {
			p.Progress = &progress
		}
	}
	switch {
	case o.Cluster.Bootstrapped && o.Cluster.Leader == 0:
		p.heading, p.Commands = describeNoLeader(o)
	case o.Node.Stale: // any other advice would come from a state that is old or missing
		p.heading = heading{Headline: "This node does not serve", Text: theme.Sentence(o.Node.NotReady)}
	case !o.Cluster.Bootstrapped:
		p.heading, p.Commands = describeNewNode(o)
	case !o.Cluster.Initialized && !isOpen:
		p.heading, p.Commands = describeNewCluster(o)
	case isOpen:
		p.heading, p.Commands = describeRotation(o)
		if o.Rotation.State == client.StateBlocked {
			p.Suspects = o.Rotation.SuspectBlobs
		}
	default:
		p.CommandsLast = true
		p.heading, p.Commands = describeUnits(o)
		p.addRetirement(o)
		p.addLinkDown(o)
	}
	return p
}

func describeNewNode(o client.Overview) (heading, *theme.Commands) {
	return heading{Headline: "This node belongs to no cluster yet", Text: theme.Sentence(o.Node.NotReady)}, &theme.Commands{
		Where: "Run one of these", Items: []theme.Command{
			{Heading: "Set the node up with an invitation", Text: "An operator makes it with `tumbler setup invite`.", Command: "tumbler setup node-" + fmt.Sprint(o.Node.Number) + ".invite"},
			{Heading: "Or join a cluster by hand", Text: "An operator makes the token on a member, with `tumbler cluster token create`.", Command: "tumbler cluster join --member HOST:PORT --token-file join.token"},
			{Heading: "Or create a cluster, only if none exists yet", Text: "This node becomes its first member. The file gets the secret of the first API key.", Command: "tumbler cluster bootstrap --api-key-out manager.key"},
		}}
}

func describeNewCluster(o client.Overview) (heading, *theme.Commands) {
	return heading{Headline: "Create your first key with three commands",
			Text: theme.Sentence(theme.Words(uint64(len(o.Units)), "crypto unit has joined. It has", "crypto units have joined. They have")) + " no master key yet."},
		&theme.Commands{Where: "Run these on an administrator’s workstation, one after the other", Items: []theme.Command{
			{Heading: "1. Make the master key", Text: "This also names the administrators. From then on, two of the three sign every change.",
				Command: "tumbler tke auto-init --administrators 3 --name Alice --name Bob --name Carol --signature-threshold 2 --revocation-threshold 2"},
			{Heading: "2. Make an API key", Text: "Your application uses it, and you can sign in here with it. A Writer can create keys, wrap and unwrap.",
				Command: "tumbler kms apikey create --role Writer --name orders --secret-out orders.key"},
			{Heading: "3. Create the first key", Text: "It never leaves the crypto units.", Command: "tumbler kms key create --name orders-eu --api-key-file orders.key"},
		}}
}

func describeNoLeader(o client.Overview) (heading, *theme.Commands) {
	out := heading{Headline: "The cluster has no leader", Text: fmt.Sprintf("%d of %d nodes answer, and more than half must run. Until then no application can use keys, "+
		"and this page may be out of date.", o.Cluster.Alive, o.Cluster.Members)}
	if o.Node.NotReady != "" && !strings.HasPrefix(o.Node.NotReady, client.ReasonNoLeader) { // starting nodes is not enough, or is wrong
		out.Text = theme.Sentence(o.Node.NotReady)
		return out, nil
	}
	if o.Cluster.Alive > o.Cluster.Members/2 {
		out.Text = "More than half of the nodes answer. They elect a leader within seconds. Until then no application can use keys."
		return out, nil
	}
	var down []uint32
	for _, u := range o.Units {
		if !u.Alive {
			down = append(down, u.Number)
		}
	}
	if down == nil {
		return out, nil
	}
	return out, &theme.Commands{Where: "Start the nodes that are down", Items: append(startCommands(o, down, ""), takeoverCommands(o)...)}
}

// place names a unit with its host.
func place(u client.OverviewUnit) string {
	if theme.Place(u) == "" {
		return fmt.Sprintf("unit %d", u.Number)
	}
	return fmt.Sprintf("unit %d (%s)", u.Number, theme.Place(u))
}

// describeUnits describes a cluster in which no order is open.
func describeUnits(o client.Overview) (heading, *theme.Commands) {
	var enrolled, down, fenced, notReady, others, serving []uint32
	for _, u := range o.Units {
		switch {
		case !u.Enrolled:
			others = append(others, u.Number)
			continue
		case !u.Alive:
			down = append(down, u.Number)
		case u.Fenced:
			fenced = append(fenced, u.Number)
		case !u.Ready:
			notReady = append(notReady, u.Number)
		case u.Role == "operational":
			serving = append(serving, u.Number)
		}
		enrolled = append(enrolled, u.Number)
	}
	serve := "no unit serves keys"
	if len(serving) > 0 {
		serve = theme.UnitNames(serving) + map[bool]string{true: " serves all keys", false: " serve all keys"}[len(serving) == 1]
	}
	switch {
	case len(down) > 0:
		return describeDown(o, down, serve)
	case len(fenced) > 0:
		return heading{Headline: fmt.Sprintf("Crypto %s %s installing the current master key", theme.UnitNames(fenced), isOrAre(fenced)),
			Text: "The last rotation ended without " + theme.UnitNames(fenced) + ". " + theme.Sentence(serve) + ". The next rotation has to wait."}, nil
	case len(notReady) > 0:
		at := slices.IndexFunc(o.Units, func(u client.OverviewUnit) bool { return u.Number == notReady[0] })
		return heading{Headline: fmt.Sprintf("Crypto %s %s not ready; %s", theme.UnitNames(notReady), isOrAre(notReady), serve), Text: theme.Sentence(o.Units[at].NotReady)}, nil
	case len(others) > 0:
		return heading{Headline: fmt.Sprintf("Crypto %s %s not enrolled", theme.UnitNames(others), isOrAre(others)), Text: "The master key is missing there. " + theme.Sentence(serve) + ".",
				Dialogs: []theme.Dialog{rotateDialog(o)}},
			&theme.Commands{Where: onWorkstation, Items: []theme.Command{{Heading: "Enroll", Text: signers(o) + ". Then `tumbler tke auto-recover` brings the master key.",
				Command: "tumbler tke enroll --units " + numbers(others)}}}
	}
	out := heading{Headline: allUnits(len(enrolled)) + " hold the same master key", Dialogs: []theme.Dialog{rotateDialog(o)}}
	if age := o.Cluster.MasterKeyAge; age != nil {
		out.Text = fmt.Sprintf("It has been in use since %s, and is %v old.", theme.Moment(age.Since), age)
		if age.OrLonger {
			out.Text = fmt.Sprintf("It is %v old.", age)
		}
		if age.TooOld() {
			out.Headline = "The master key is older than allowed: rotate it"
			out.Text = "Applications work as usual. " + strings.Replace(out.Text, "It", "The key", 1)
		}
	}
	if len(o.History) > 0 {
		last := o.History[0]
		if last.Order.Kind == "rotate" && last.Keys.Verified == last.Keys.Total && last.Keys.Quarantined == 0 {
			out.Text += " Every key was verified under it."
		}
	}
	return out, nil
}

// allUnits returns text such as "All five crypto units".
func allUnits(n int) string { return theme.Sentence(theme.All(uint64(n), "crypto unit")) }

func isOrAre(units []uint32) string {
	if len(units) == 1 {
		return "is"
	}
	return "are"
}

// numbers returns the numbers of units as a flag of `tumbler tke` takes them.
func numbers(units []uint32) string {
	return strings.ReplaceAll(strings.Trim(fmt.Sprint(units), "[]"), " ", ",")
}

// describeDown describes a cluster in which crypto units do not answer.
func describeDown(o client.Overview, down []uint32, serve string) (heading, *theme.Commands) {
	out := heading{Headline: fmt.Sprintf("Crypto %s %s down; %s", theme.UnitNames(down), isOrAre(down), serve)}
	items := startCommands(o, down, " The current master key is then installed automatically.")
	var fenced []uint32
	for _, u := range o.Units {
		if slices.Contains(down, u.Number) {
			items = append(items, theme.Command{Heading: fmt.Sprintf("Or replace node %d, if its machine is lost", u.Number),
				Text: onWorkstation + ". " + signers(o) + ".", Command: fmt.Sprintf("tumbler node replace %d", u.Number)})
			if u.Fenced {
				fenced = append(fenced, u.Number)
			}
		}
	}
	out.Text = "The next rotation has to wait for all crypto units."
	if len(fenced) > 0 {
		out.Text = fmt.Sprintf("The last rotation ended without %s. Fenced crypto units serve no keys until they have caught up. The next rotation has to wait for that.",
			theme.UnitNames(fenced))
	}
	return out, &theme.Commands{Where: fmt.Sprintf("Bring %s back, or replace what is lost", theme.UnitNames(down)), Items: items}
}

// signers says how many administrators sign an order.
func signers(o client.Overview) string { return signersOf(o.Signatures.Sign) }

func signersOf(n int) string {
	return theme.Sentence(theme.Words(uint64(max(1, n)), "administrator signs", "administrators sign"))
}

func cancelDialog() theme.Dialog {
	return theme.Dialog{ID: "cancel", Button: "Cancel rotation…", Title: "Cancel the rotation",
		Text: onWorkstation + ". One administrator signs it there. The new master key is discarded, and no key changes.", Command: "tumbler tke rotation cancel"}
}

// describeRotation describes an open order.
func describeRotation(o client.Overview) (heading, *theme.Commands) {
	r := *o.Rotation
	out := heading{Dialogs: []theme.Dialog{cancelDialog()}}
	switch r.Order.Kind {
	case "init":
		out.Headline, out.Text = "The first master key is being created", "Applications can use keys when all crypto units have it."
	case "recover":
		out.Headline, out.Text = "Crypto units are recovering the master key", "Applications work as usual."
	default:
		out.Headline, out.Text = "The master key rotation has started", serviceText(o, r)
	}
	if r.State == client.StateActivating || r.State == client.StateCancelling {
		out.Dialogs = nil
	}
	if r.Stall != nil {
		return describeStall(o, out)
	}
	switch r.State {
	case client.StateRewrapping, client.StateVerifying:
		out.Headline = fmt.Sprintf("The master key is being rotated: %d%% of the keys are done", int(r.Keys.Percent))
	case client.StateActivating:
		out.Headline = "The new master key is in use, and the crypto units are switching to it"
		if r.Order.Kind != "rotate" {
			out.Headline = "The crypto units are switching to the master key"
		}
	case client.StateCancelling:
		out.Headline = "The rotation is being cancelled"
		out.Text = "The new master key is discarded, and no key changes."
	}
	if down := unitsDown(r); len(down) > 0 {
		out.Text += fmt.Sprintf(" Crypto %s %s down; the others continue.", theme.UnitNames(down), isOrAre(down))
	}
	return out, nil
}

func unitsDown(r client.RotationStatus) (down []uint32) {
	for _, u := range r.Units {
		if !u.Alive {
			down = append(down, u.Number)
		}
	}
	return down
}

// serviceText says what applications can do during a rotation.
func serviceText(o client.Overview, r client.RotationStatus) string {
	if o.Sites.RefusesChanges() {
		return changesRefused + when(slices.Contains(o.Service.BlockedOperations, "grep11"), " GREP11 and PKCS #11 wait for the end of the rotation.")
	}
	if !slices.Contains(o.Service.BlockedOperations, "create") {
		if r.Order.KeyParts > 0 && r.Order.Policy == "restricted" && r.Keys.Highest > 0 && r.State != client.StateCancelling {
			return "Applications work as usual. The restricted policy takes effect when an administrator signs Rotate."
		}
		return "Applications work as usual."
	}
	when := "after the rotation"
	if left := theme.TimeLeft(r); left > 0 && !r.Hold {
		when = "in about " + theme.Estimate(left)
	}
	return "Applications can read, wrap and unwrap as usual. They can create and rotate keys again " + when + ". GREP11 and PKCS #11 wait until then." + kmipText(o)
}
