package theme

import (
	"fmt"
	"math"
	"net"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
)

// Unit is a crypto unit. The template "units" shows a list of them.
type Unit struct {
	Number       uint32
	State        string // such as "leader" or "down · fenced"; "": nothing special
	Location     string // see Place
	IsDown       bool   // its registers are the last known ones
	Health       string // class of the dot: "" is good, otherwise warn or bad
	New, Current Register
}

// Register is a master key register of a unit.
type Register struct {
	Name, State string
	Pattern     string // verification pattern of the master key; "": the register is empty
	Note        string // text in an empty register
}

// Units returns the crypto units of an overview.
func Units(o client.Overview) []Unit {
	units := make([]Unit, len(o.Units))
	for i, u := range o.Units {
		var words []string
		add := func(condition bool, word, health string) {
			if condition {
				words = append(words, word)
				if units[i].Health != "bad" {
					units[i].Health = health
				}
			}
		}
		add(u.Role == "recovery", "recovery", "")
		add(u.Leader, "leader", "")
		add(!u.Alive, "down", "bad")
		add(u.Fenced, "fenced", "bad")
		add(u.Alive && !u.Ready && !u.Fenced && (u.Enrolled || !o.Cluster.Initialized), "not ready", "warn")
		add(!u.Enrolled && o.Cluster.Initialized, "not enrolled", "warn")
		if r := o.Rotation; r != nil && r.Stall != nil && slices.Contains(r.Stall.Units, u.Number) {
			add(r.Stall.Cause == client.StallDisk, "low disk", "warn")
			add(r.Stall.Cause == client.StallNoProgress, "no progress", "warn")
		}
		current := register("Current", u.Registers.Current)
		if current.Pattern != "" && o.Cluster.CurrentPattern != "" && current.Pattern != o.Cluster.CurrentPattern {
			current.State += " · old"
		}
		next := register("New", u.Registers.New)
		if r := o.Rotation; len(u.KeyParts) > 0 && next.Pattern == "" && r != nil && r.Order != nil {
			next.Note = fmt.Sprintf("Has %d of %d parts", len(u.KeyParts), r.Order.KeyParts)
		}
		units[i].Number, units[i].State, units[i].Location, units[i].New, units[i].Current = u.Number, strings.Join(words, " · "), Place(u), next, current
		if units[i].IsDown = !u.Alive; !u.Alive {
			units[i].Current.Name = "Last seen"
		}
	}
	return units
}

// Place returns the host of a unit's node, and its location unless that is only the default.
func Place(u client.OverviewUnit) string {
	host, _, err := net.SplitHostPort(u.APIAddress)
	if err != nil {
		return u.Location
	}
	if host == "localhost" || net.ParseIP(host).IsLoopback() { // only the port tells such nodes apart
		host = u.APIAddress
	}
	if u.Location == "" || strings.HasPrefix(u.Location, "local.zone-1.01.") {
		return host
	}
	return host + ", " + u.Location
}

func register(name string, r client.Register) Register {
	state := map[string]string{client.RegisterFullCommitted: "Committed", client.RegisterFullUncommitted: "Uncommitted", client.RegisterValid: "Valid"}[r.State]
	if state == "" {
		state = "Empty"
	}
	return Register{Name: name, State: state, Pattern: r.Pattern}
}

// Step is a step of a rotation. The template "steps" shows a list of them.
type Step struct {
	Name    string
	Begun   bool
	Current bool
	Percent float64
	Detail  string // such as "64% · 5.2 s"
}

// Steps returns the steps of an order, with their progress.
func Steps(r client.RotationStatus, now time.Time) (steps []Step) {
	if r.Order == nil {
		return nil
	}
	load := "Transfer"
	if r.Order.KeyParts > 0 {
		load = "Load"
	}
	rotates := r.Order.Kind == "rotate"
	current, isCurrent := currentStep(r), false
	for _, s := range []struct {
		state, name string
		exists      bool
		counts      bool // the step counts keys
		done        uint64
	}{
		{client.StatePreparing, "Prepare", true, false, 0},
		{client.StateGenerating, "Generate", r.Order.Generator != 0, false, 0},
		{client.StateLoading, load, true, false, 0},
		{client.StateCommitting, "Commit", true, false, 0},
		{client.StateRewrapping, "Rewrap", rotates, true, r.Keys.Rewrapped},
		{client.StateVerifying, "Verify", rotates, true, r.Keys.Verified},
		{client.StateRewrapped, "Approve", r.Hold, false, 0},
		{client.StateActivating, "Activate", true, false, 0},
	} {
		if !s.exists {
			continue
		}
		// Units verify the first keys while others are still rewrapped.
		early := s.state == client.StateVerifying && current == client.StateRewrapping && r.Keys.Verified > 0
		step := Step{Name: s.name, Current: s.state == current && !client.Finished(r.State), Begun: !isCurrent || early}
		isCurrent = isCurrent || s.state == current
		switch {
		case (early || s.state == current) && s.counts:
			step.Percent = percentOf(s.done, r.Keys.Total)
			step.Detail = fmt.Sprintf("%.0f%%", step.Percent)
		case s.state == current:
			step.Percent = 50
		case step.Begun:
			step.Percent = 100
		}
		if took := timeIn(r, s.state, now); took >= 50*time.Millisecond {
			step.Detail = strings.TrimPrefix(step.Detail+" · "+Duration(took), " · ")
		}
		steps = append(steps, step)
	}
	return steps
}

// AwaitedAndDown returns the units that are down, and without which a rotation cannot go on: each
// must commit the new master key. Later steps go on without them.
func AwaitedAndDown(r client.RotationStatus) (down []uint32) {
	if !slices.Contains([]string{client.StatePreparing, client.StateGenerating, client.StateLoading, client.StateCommitting}, r.State) {
		return nil
	}
	for _, u := range r.Units {
		if !u.Alive && r.Awaits(u) {
			down = append(down, u.Number)
		}
	}
	return down
}

// currentStep returns the state of the current step. For a blocked or cancelled rotation it is the
// state before that. It returns "" if all steps are done.
func currentStep(r client.RotationStatus) string {
	others := []string{client.StateBlocked, client.StateCancelling, client.StateCancelled}
	switch {
	case r.State == client.StateComplete:
		return ""
	case !slices.Contains(others, r.State):
		return r.State
	}
	for _, t := range slices.Backward(r.Times) {
		if !slices.Contains(others, t.State) {
			return t.State
		}
	}
	return client.StatePreparing
}

// timeIn returns how long a rotation was in a state.
func timeIn(r client.RotationStatus, state string, now time.Time) (sum time.Duration) {
	for i, t := range r.Times {
		if t.State != state {
			continue
		}
		end := now
		if i+1 < len(r.Times) {
			end = r.Times[i+1].At
		}
		sum += max(0, end.Sub(t.At))
	}
	return sum
}

func percentOf(part, total uint64) float64 {
	if total == 0 {
		return 0
	}
	return math.Round(min(1, float64(part)/float64(total))*1000) / 10
}

// Progress is the progress of a rewrap. The template "progress" shows it.
type Progress struct {
	Pattern string // verification pattern of the new master key
	Classes []Class
	Detail  string // keys per second, time left and partitions
}

// Class is the progress of one key class.
type Class struct {
	Name            string
	Rewrapped       uint64 // number of keys
	Total           uint64
	Verified, Ahead float64 // percent of the keys that are verified, and that are rewrapped but not verified yet
}

// RewrapProgress returns the progress of a rotation.
func RewrapProgress(r client.RotationStatus) Progress {
	out := Progress{Pattern: r.PatternAfter}
	for _, c := range []struct {
		name string
		keys client.Progress
	}{{"System internal keys", r.Keys.Classes.SystemInternal}, {"KMS keys", r.Keys.Classes.KMS}, {"EP11 keys", r.Keys.Classes.EP11}} {
		if c.keys.Total == 0 {
			continue
		}
		verified := percentOf(c.keys.Verified, c.keys.Total)
		out.Classes = append(out.Classes, Class{c.name, c.keys.Done, c.keys.Total, verified, percentOf(c.keys.Done-min(c.keys.Done, c.keys.Verified), c.keys.Total)})
	}
	var details []string
	if r.Stall != nil {
		details = append(details, "Waiting for "+r.Stall.WaitsFor)
	} else if r.Keys.KeysPerSecond >= 1 && r.State == client.StateRewrapping {
		details = append(details, Count(uint64(r.Keys.KeysPerSecond))+" keys per second")
	}
	if left := TimeLeft(r); left > 0 {
		details = append(details, "about "+Estimate(left)+" left")
	}
	if r.Partitions.Total > 0 {
		details = append(details, fmt.Sprintf("%d of %d partitions verified", r.Partitions.Verified, r.Partitions.Total))
	}
	out.Detail = strings.Join(details, " · ")
	return out
}

// TimeLeft estimates how long the rewrap and its verification still take. It returns 0 if nobody
// can know that, for instance during a pause.
func TimeLeft(r client.RotationStatus) time.Duration {
	if r.Stall != nil {
		return 0
	}
	if r.State != client.StateRewrapping && r.State != client.StateVerifying || r.Throttle != nil && r.Throttle.Paused || r.Keys.KeysPerSecond < 1 || r.Keys.Percent <= 0 {
		return 0
	}
	elapsed := float64(r.Keys.Rewrapped) / r.Keys.KeysPerSecond
	return max(time.Second, time.Duration(elapsed*(100-r.Keys.Percent)/r.Keys.Percent*float64(time.Second)))
}

// Notice is a notification. The template "notifications" shows a list of them.
type Notice struct {
	client.Notification
	Health  string // class of the dot
	Ago     string
	Label   string // the text without backquotes
	Dismiss string // URL that dismisses the notification; "": the page cannot do that
}

// Notices returns notifications for a page. The list has the newest first. dismiss returns the URL
// that dismisses one, and with the form field "older" also all before it; nil: the page cannot do
// that.
func Notices(list []client.Notification, now time.Time, dismiss func(number uint64) string) []Notice {
	out := make([]Notice, len(list))
	for i, n := range list {
		out[i] = Notice{Notification: n, Health: map[string]string{"warning": "warn", "error": "bad"}[n.Severity], Ago: Ago(n.At, now), Label: strings.ReplaceAll(forPeople(n.Text), "`", "")}
		if dismiss != nil {
			out[i].Dismiss = dismiss(n.Number)
		}
	}
	return out
}

// noticesShown is how many notifications a page shows before somebody asks for the others.
const noticesShown = 3

// foldedNotices is a list of notifications whose older part is closed.
type foldedNotices struct {
	Shown, Older []Notice
	Summary      string // of Older
}

func fold(all []Notice) foldedNotices {
	n := min(len(all), noticesShown)
	out := foldedNotices{all[:n], all[n:], Sentence(Words(uint64(len(all)-n), "older notification"))}
	if slices.ContainsFunc(out.Older, func(n Notice) bool { return n.Health != "" }) {
		out.Summary += ", with warnings"
	}
	return out
}

// Commands says what people can do, and where. The template "commands" shows it.
type Commands struct {
	Where string // such as "Run one of these on an administrator’s workstation"
	Items []Command
}

// Command is a command with the reason to run it.
type Command struct{ Heading, Text, Command string }

// Dialog shows a command to run. The template "dialog" shows it, and "opener" the button that opens
// it.
type Dialog struct {
	ID, Button, Title, Text, Command string
	Main                             bool      // the button is the main one of the page
	Choices                          *Commands // shown instead of Command, without their Where
}
