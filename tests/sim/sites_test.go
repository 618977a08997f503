package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
)

// TestSitesWithFaults runs the first seeds of `make sim` that have sites.
func TestSitesWithFaults(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	out, _, err := run(firstSiteSeed, 20, true)
	require.NoError(t, err)
	require.Empty(t, out.Failed)
	require.NotZero(t, out.Rotations)
	for _, kind := range siteEvents {
		require.NotZero(t, out.FaultsByKind[kind], kind)
	}
}

// TestEachSiteCanTakeOverInEachStateOfARotation tries a takeover after every step of a rotation
// whose cutover must wait for the link, and of one that is cancelled then.
func TestEachSiteCanTakeOverInEachStateOfARotation(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	c, err := newClusterForSeed(firstSiteSeed)
	require.NoError(t, err)
	defer c.close()
	c.sites.triesEachState = true
	administer := func(arg uint64) { require.True(t, c.nodes[0].startRole(administering, arg)) }
	for _, cancels := range []bool{false, true} {
		require.NoError(t, c.runFaultFree())
		administer(7)
		for rounds, state := 0, fsm.StateNone; state != fsm.StateRewrapped; rounds++ {
			require.Less(t, rounds, maxFaultFreeRounds, c.describe())
			if state == fsm.StateRewrapping {
				c.sites.staysDown = true
				require.NoError(t, c.commitCommand(&fsm.NoteSiteLink{Down: true, Confirmed: c.sites.positions[c.confirmed()]}))
			}
			_, err = c.runRound()
			require.NoError(t, err)
			view, err := c.nodes[0].store.View()
			require.NoError(t, err)
			state = view.ServiceState().Rotation
			view.Close()
		}
		if c.sites.staysDown = cancels; cancels {
			administer(8)
		}
	}
	require.NoError(t, c.runFaultFree())
	require.Equal(t, [2]int{1, 1}, [2]int{c.result().Rotations, c.result().Cancelled})
	for state := range fsm.StateCancelled {
		if state.Open() {
			require.NotZero(t, c.FaultsByKind["take-over, rotation "+state.String()], state.String())
		}
	}
}
