package web

import (
	"fmt"

	"tumbler/api/client"
	"tumbler/api/web/theme"
)

// addRetirement adds the steps after the cutover to the overview of a cluster without an open
// order.
func (p *overviewBody) addRetirement(o client.Overview) {
	if o.Rotation == nil || o.Rotation.Retirement == nil {
		return
	}
	r := o.Rotation.Retirement
	if r.State == client.RetirementDone {
		p.Text += " The clean-up after the last rotation is done." + leftoverText(r)
		return
	}
	p.Text += " The old master key is not retired yet: " + r.Summary + "."
	keys := theme.Step{Name: "Replace Tumbler’s own keys", Begun: true, Current: true}
	cleanup := theme.Step{Name: "Clean up"}
	if r.State == client.RetirementCleaning {
		all := max(o.Cluster.Members, len(r.LateNodes), 1)
		done := all - len(r.LateNodes)
		keys.Current, keys.Percent = false, 100
		cleanup.Begun, cleanup.Current, cleanup.Percent = true, true, float64(100*done/all)
		cleanup.Detail = fmt.Sprintf("%d of %d nodes", done, all)
	}
	p.Steps = []theme.Step{{Name: "Rotate", Begun: true, Percent: 100}, keys, cleanup}
}

// leftoverText says what a clean-up does not remove, or returns "".
func leftoverText(r *client.Retirement) string {
	var left []string
	if r.QuarantinedBlobs > 0 {
		left = append(left, theme.Words(r.QuarantinedBlobs, "quarantined key"))
	}
	if r.EarlierBackups > 0 {
		left = append(left, theme.Words(uint64(r.EarlierBackups), "earlier backup"))
	}
	if r.VaultsLeft > 0 {
		left = append(left, "the old KEK of "+theme.Words(uint64(r.VaultsLeft), "damaged vault"))
	}
	if left == nil {
		return ""
	}
	return " It does not remove " + theme.List(left) + "."
}
