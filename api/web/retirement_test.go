package web

import (
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
)

func TestOverviewShowsTheCleanup(t *testing.T) {
	r := &client.Retirement{
		State: client.RetirementCleaning, Summary: "the clean-up waits for node 3", LateNodes: []uint32{3},
		QuarantinedBlobs: 1, EarlierBackups: 2,
	}
	o := client.Overview{
		Cluster:  client.ClusterStatus{Bootstrapped: true, Initialized: true, Leader: 1, Members: 3},
		Rotation: &client.RotationStatus{State: client.StateComplete, Retirement: r},
	}
	p := describe(o, time.Now())
	if !strings.Contains(p.Text, r.Summary) || len(p.Steps) != 3 || p.Steps[2].Detail != "2 of 3 nodes" {
		t.Errorf("during the clean-up: %s %+v", p.Text, p.Steps)
	}
	r.State = client.RetirementDone
	p = describe(o, time.Now())
	if !strings.Contains(p.Text, "one quarantined key and two earlier backups") || p.Steps != nil {
		t.Errorf("after the clean-up: %s %+v", p.Text, p.Steps)
	}
}
