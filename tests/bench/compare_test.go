package main

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestSlowerProgramFails(t *testing.T) {
	released := figures{"wrap_per_second": 100, "create_16_per_second": 100, "rotation_seconds": 10}
	ratios := figures{"wrap_per_second": 74, "create_16_per_second": 75, "rotation_seconds": 20, "cleanup_seconds": 1}.against(released)
	assert.Equal(t, figures{"wrap_per_second": 0.74, "create_16_per_second": 0.75, "rotation_seconds": 0.5}, ratios)
	require.EqualError(t, ratios.check(0.75), "wrap_per_second is 0.74 of that of the released program: want at least 0.75")
	require.NoError(t, ratios.check(0.7))
}
