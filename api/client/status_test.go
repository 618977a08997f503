package client

import (
	"slices"
	"testing"
)

func TestAClusterWithAMasterKeyRanksAboveAnEmptyOne(t *testing.T) {
	empty := Status{Cluster: ClusterStatus{Leader: 1}, Members: make([]Member, 1)}
	real := Status{Cluster: ClusterStatus{Initialized: true}, Members: make([]Member, 3)}
	if slices.Compare(real.rank(), empty.rank()) <= 0 {
		t.Error("the status would be that of the empty cluster")
	}
}
