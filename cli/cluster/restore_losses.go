package cluster

import (
	"io"
	"time"

	"tumbler/cli/command"
	"tumbler/node"
)

// restoreLosses says what a restore with --lost has lost. It is zero after a practice.
type restoreLosses struct {
	LostAfter time.Time `json:"lost_after,omitzero"` // newer keys and versions are lost
	// NextVersion is the number of the next version of each restored root key and signing key.
	NextVersion uint32 `json:"next_version,omitzero"`
	// Finalize means that keys skip to NextVersion only after `tumbler cluster upgrade finalize`.
	Finalize bool `json:"finalize,omitzero"`
}

func lossesOf(plan node.RestorePlan) restoreLosses {
	if plan.NextVersion == 0 {
		return restoreLosses{}
	}
	return restoreLosses{plan.LostAfter, plan.NextVersion, plan.MustFinalize}
}

func (l restoreLosses) show(w io.Writer) {
	if l.NextVersion == 0 {
		return
	}
	command.PrintLine(w, "Keys and versions of keys from after %s are lost.\n"+
		"What they have encrypted cannot be decrypted. The next version of each\n"+
		"restored root key and signing key skips a gap, and gets the number %d.",
		lostAfter(l.LostAfter), l.NextVersion)
	if l.Finalize {
		command.PrintWarning(w, "The backup is of an earlier release, so the gap needs "+
			"`tumbler cluster upgrade finalize`. Run it right after step 1: until then, a rotated "+
			"key can get the number of a lost version.")
	}
}

// lostAfter names the time after which keys are lost.
func lostAfter(t time.Time) string {
	if t.IsZero() {
		return "an unknown time"
	}
	return command.FormatTime(t)
}
