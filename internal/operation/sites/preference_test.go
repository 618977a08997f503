package sites

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
)

func TestALeaderHandsOverToANodeThatStaysReady(t *testing.T) {
	var p Preference
	start := time.Now()
	at := func(second time.Duration, ready ...uint32) uint32 {
		return p.Choose(ready, start.Add(second*time.Second))
	}
	require.Zero(t, at(0, 1, 4))
	require.Zero(t, at(4))
	require.Zero(t, at(5, 1, 4), "the link was down in between")
	require.EqualValues(t, 1, at(10, 1, 4))
	require.Zero(t, at(39, 1, 4))
	require.EqualValues(t, 4, at(40, 1, 4), "node 1 has not taken over")
	require.EqualValues(t, 4, at(70, 4))
}

func TestLeadsBetter(t *testing.T) {
	prefersA, needsTwo := fsm.SitePolicy{Leader: "a"}, fsm.SitePolicy{SecondSite: fsm.SecondSiteRequired}
	require.True(t, LeadsBetter(prefersA, "a", "b"))
	require.False(t, LeadsBetter(prefersA, "a", "a"))
	require.False(t, LeadsBetter(prefersA, "b", ""))
	require.True(t, LeadsBetter(needsTwo, "b", ""))
	require.False(t, LeadsBetter(needsTwo, "b", "a"))
	require.False(t, LeadsBetter(needsTwo, "", "a"))
}

func TestTimingProblem(t *testing.T) {
	const ms = time.Millisecond
	require.Empty(t, TimingProblem(0, 50*ms))
	require.Empty(t, TimingProblem(80*ms, 500*ms))
	require.Contains(t, TimingProblem(200*ms, 500*ms), "at least 800ms")
	require.Contains(t, TimingProblem(300*ms, time.Minute), "at most 250ms")
}
