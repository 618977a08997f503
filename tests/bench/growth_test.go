package main

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAMissedGoalOfGrowthIsAnError(t *testing.T) {
	row := func(turns ...time.Duration) growthRow {
		r := growthRow{Goal: listGoal}
		for _, grown := range turns {
			r.note(10, grown, nil)
		}
		return r
	}
	wrong := row(10)
	wrong.note(0, 0, errors.New("a key is missing"))
	strict, trial := &growth{judges: true}, &growth{}
	require.NoError(t, strict.report([]growthRow{row(15, 90, 10)}), "the median decides")
	for want, r := range map[string]growthRow{
		"the ratio is 1.60": row(16, 90, 10), "the client has 100": {ClientMiB: 100}, "a node has 512": {NodeMiB: 512},
	} {
		require.ErrorContains(t, strict.report([]growthRow{r, row(10)}), want)
		require.NoError(t, trial.report([]growthRow{r}))
	}
	require.ErrorContains(t, trial.report([]growthRow{wrong}), "a key is missing")
}
