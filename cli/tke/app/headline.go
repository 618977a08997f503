package app

import (
	"fmt"
	"strings"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

const (
	switchHeadline = "The crypto units are switching to the new master key"
	continuesText  = "The cluster continues on its own. You can close this page."
)

// headline says what comes next, and then what that means.
func (a *app) headline(next *turn) (headline, text string) {
	s := &a.situation
	switch {
	case s.problem != nil:
		return "The cluster cannot be read now", "Nothing can be loaded, committed or rotated until it answers. A rotation continues without this page."
	case s.administrators == nil:
		return "The crypto units have no administrators yet", "Name the administrators first. They sign every change of the master key."
	case len(s.unknown) > 0:
		return "Compare the fingerprints of the crypto units", "This workstation does not know these crypto units yet. The operator of each node reads the fingerprint from its log. If one differs from this list, stop: somebody else could get the key parts."
	case len(s.keys) == 0:
		return "No administrator has a signature key on this workstation", "Create a key here, and have the other administrators add its owner. Or use the workstation of an administrator."
	case s.active == nil:
		headline, text = a.startHeadline(next)
		if s.cancelled[a.session.loadedFor.String()] {
			text = "An administrator has cancelled the last order. " + text
		}
		return headline, text
	case s.state == client.StateCancelling:
		return "The order is being cancelled", "The crypto units clear their new registers. No key changes."
	case s.state == client.StateBlocked:
		return "The rotation is blocked: some keys cannot be decrypted", "The current master key stays in use."
	case len(s.awaitedAndDown()) > 0:
		return "The new master key is waiting for crypto " + theme.UnitNames(s.awaitedAndDown()), "Start the nodes that are down. If a machine is lost, cancel the order."
	case s.trouble() != nil:
		return "The rotation is waiting for " + s.trouble().WaitsFor, strings.ReplaceAll(s.trouble().Advice, "`", "") + "."
	case !s.usesKeyParts():
		return "Another change of the master key is in progress", "It needs no key parts from here."
	case !s.allLoaded():
		return a.loadHeadline(next)
	case !s.active.CommitApproved():
		return a.commitHeadline(next)
	case !s.activationApproved():
		return a.rotateHeadline()
	}
	return a.progressHeadline()
}

// trouble returns why the order is stalled, unless it waits for a step on this page.
func (s *situation) trouble() *client.Stall {
	if r := s.overview.Rotation; r != nil && r.Stall != nil {
		switch r.Stall.Cause {
		case client.StallDisk, client.StallPaused, client.StallUnitDown, client.StallNoProgress, client.StallSecondSite:
			return r.Stall
		}
	}
	return nil
}

func (a *app) startHeadline(next *turn) (headline, text string) {
	s := &a.situation
	last := s.overview.Rotation
	what := "This replaces the master key of all crypto units."
	if !s.overview.Cluster.Initialized {
		what = "This makes the first master key."
	}
	switch {
	case a.session.request != nil:
		return a.requestHeadline(next, "the order for a new master key")
	case a.session.loaded != nil && last != nil && !client.Finished(last.State): // the overview was read a moment before the order ended
		return switchHeadline, continuesText
	case a.session.loaded != nil && last != nil: // noteParts has kept it, so this is the rotation that people here have followed
		outcome := "Programs can create keys now."
		if last.Keys.Total > 0 {
			outcome = theme.Sentence(theme.Words(last.Keys.Total, "key is", "keys are")) + " verified under it."
		}
		return theme.Sentence(a.allUnits()) + " have the new master key", outcome + " To replace it, load new key parts."
	case next == nil:
		return "Load a new master key", what
	case next.missing > 0:
		return fmt.Sprintf("%s, sign the order for a new master key", names(next.signers)),
			fmt.Sprintf("%s must sign on another workstation. Then the custodians load %s.", theme.Sentence(theme.Words(uint64(next.missing), "more administrator")), theme.Words(uint64(next.count), "key part"))
	case len(next.signers) > 1:
		what += fmt.Sprintf(" %s sign the order.", names(next.signers))
	}
	return loadTitle(next), what
}

func loadTitle(t *turn) string {
	return fmt.Sprintf("%s, load part %d of %d", t.signers[0].Name, t.number, t.count)
}

func (a *app) loadHeadline(next *turn) (headline, text string) {
	parts := a.situation.active.Order().Parts
	var there []string
	missing := uint32(0)
	for number := uint32(1); number <= parts; number++ {
		switch custodian := a.session.loaded[number].custodian; {
		case !a.isComplete(number):
			if missing == 0 {
				missing = number
			}
		case custodian != "":
			there = append(there, custodian+"’s part")
		default:
			there = append(there, fmt.Sprintf("part %d", number))
		}
	}
	text = fmt.Sprintf("The crypto units make the new master key when they have %s.", theme.All(uint64(parts), "part"))
	if len(there) > 0 {
		verb := "are"
		if len(there) == 1 {
			verb = "is"
		}
		text = fmt.Sprintf("%s %s in %s. They make the new master key when they have %s.", theme.Sentence(theme.List(there)), verb, a.allUnits(), theme.All(uint64(parts), "part"))
	}
	if missing == 0 {
		return "The crypto units are combining the key parts", "Each of them must confirm the new master key."
	}
	if next == nil {
		return fmt.Sprintf("Part %d of %d is missing", missing, parts), text
	}
	return loadTitle(next), text
}

func (a *app) commitHeadline(next *turn) (headline, text string) {
	if a.session.request != nil {
		return a.requestHeadline(next, "the commit of the new master key")
	}
	signers := "One administrator signs"
	if n := a.situation.active.Administrators.SignatureThreshold; n > 1 {
		signers = theme.Sentence(theme.Words(uint64(n), "administrator")) + " sign"
	}
	return "Compare the new master key, then commit it",
		fmt.Sprintf("%s are in %s. %s the commit.", theme.Sentence(theme.All(uint64(a.situation.active.Order().Parts), "part")), a.allUnits(), signers)
}

// requestHeadline says who signs the file of several workstations.
func (a *app) requestHeadline(next *turn, what string) (headline, text string) {
	switch {
	case next == nil:
		return "Take " + what + " to another workstation", "Save the file. Another administrator opens it in this application on another workstation, and signs. If that administrator has a file already, open that one here instead."
	case len(next.signers) == 0:
		return "Submit " + what, "It has all its signatures."
	}
	return names(next.signers) + ", sign " + what, "Read what it does before you sign."
}

func (a *app) rotateHeadline() (headline, text string) {
	if a.situation.active.Order().Kind == order.Init {
		return "Make the new master key the current one", "All crypto units have committed it. One administrator signs."
	}
	if a.situation.state == client.StateRewrapped {
		return "Rotate to the new master key", "The keys are rewrapped and verified under it. When one administrator has signed, it replaces the current master key."
	}
	return "Rotate to the new master key", "It is committed, and all keys are being encrypted again under it. When one administrator has signed, it replaces the current master key as soon as that is done."
}

func (a *app) progressHeadline() (headline, text string) {
	headline, text = "The master key is being rotated", continuesText
	switch s := &a.situation; {
	case s.state == client.StateActivating || s.active.Order().Kind == order.Init:
		headline = switchHeadline
	case s.overview.Rotation != nil && (s.state == client.StateRewrapping || s.state == client.StateVerifying):
		headline += fmt.Sprintf(": %.0f%% of the keys are done", s.overview.Rotation.Keys.Percent)
	}
	return headline, text
}

// allUnits returns text such as "all five crypto units".
func (a *app) allUnits() string {
	n := len(a.situation.overview.Units)
	if active := a.situation.active; active != nil {
		n = len(active.Order().Units)
	}
	return theme.All(uint64(n), "crypto unit")
}

func names(keys []workstation.SigKeyInfo) string {
	list := make([]string, len(keys))
	for i, k := range keys {
		list[i] = k.Name
	}
	return theme.List(list)
}
