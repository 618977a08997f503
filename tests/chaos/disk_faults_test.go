//go:build linux

package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOnlyAFilledDiskMayBeCalledFull(t *testing.T) {
	const refusal = "the disk of node 4 is nearly full: nothing was done; free disk space on that node, then retry"
	var disks fullDisks
	now := time.Now()
	disks.filledAt[2].Store(&now)
	require.False(t, disks.explain(refusal, now))
	disks.filledAt[4].Store(&now)
	require.True(t, disks.explain(refusal, now.Add(5*time.Second)))
	require.False(t, disks.explain(refusal, now.Add(time.Minute)))
	require.False(t, disks.explain("another error", now))
}
