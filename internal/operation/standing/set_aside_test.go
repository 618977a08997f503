package standing

import (
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// TestOnlyARotationThatDestroysANeededKeyWaits checks rule 107.
func TestOnlyARotationThatDestroysANeededKeyWaits(t *testing.T) {
	c := newCluster(t)
	c.after(time.Hour, fsm.StatePreparing)
	c.work()
	keepsOne := c.View()
	defer keepsOne.Close()
	c.Submit(order.Standing, func(o *order.Order) {
		o.Schedule = order.Schedule{Seconds: 3600, Until: c.now.AddDate(0, 0, 30), Keep: 2}
	})
	keepsTwo := c.View()
	defer keepsTwo.Close()

	retired, current := c.Rotation().OldPattern.String(), c.Rotation().NewPattern.String()
	epoch := keepsOne.CurrentEpoch()
	counted := func(epoch uint64, patterns ...string) (m client.Member) {
		m.Voter, m.SetAside = true, &client.SetAside{Epoch: epoch}
		for _, pattern := range patterns {
			m.SetAside.Needs = append(m.SetAside.Needs, client.SetAsideNeed{Pattern: pattern, Keys: 3})
		}
		return m
	}
	earlier := func(keys int, notReady string) client.Member {
		return client.Member{Voter: true, Alive: true, Version: "0.8.0", NotReady: notReady,
			SelfCheck: client.SelfCheck{KeysSetAside: keys}}
	}
	const needs, mayNeed, silent = "that need it (3)", "that may need it (3)", "has not reported"
	for name, test := range map[string]struct {
		member client.Member
		want   string
	}{
		"no keys":                        {counted(epoch), ""},
		"keys under the current key":     {counted(epoch, current), ""},
		"keys that are lost already":     {counted(epoch, fsm.Pattern{1}.String()), ""},
		"keys under the retired key":     {counted(epoch, current, retired), needs},
		"keys under an unknown key":      {counted(epoch, ""), mayNeed},
		"just started":                   {counted(0), silent},
		"counted before the cutover":     {counted(epoch - 1), silent},
		"no report yet":                  {client.Member{Voter: true, Alive: true}, silent},
		"never finished joining":         {client.Member{}, ""},
		"an earlier release":             {earlier(0, ""), ""},
		"an earlier release with keys":   {earlier(3, ""), mayNeed},
		"an earlier release that starts": {earlier(0, "catching up"), silent},
	} {
		members := []client.Member{counted(epoch), test.member}
		why, needsPerson := Postponed(keepsOne, members)
		if !strings.Contains(why, test.want) || test.want == "" && why != "" ||
			needsPerson != (test.want == needs || test.want == mayNeed) {
			t.Errorf("%s: got %q and %v, want %q", name, why, needsPerson, test.want)
		}
		if why, _ := Postponed(keepsTwo, members); why != "" {
			t.Errorf("%s: a rotation that destroys nothing waits: %s", name, why)
		}
	}
}
