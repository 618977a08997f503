package web

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/overload"
)

// TestHeadlines checks the headline of the overview, the text below it and the commands, in states
// that are hard to reach with a real cluster.
func TestHeadlines(t *testing.T) {
	now := time.Now()
	rotation := func(state string, change func(*client.RotationStatus)) func(*client.Overview) {
		return func(o *client.Overview) {
			o.Rotation = &client.RotationStatus{State: state, PatternAfter: "2d5f", Order: &client.RotationOrder{Kind: "rotate", Policy: "restricted", Generator: 3, Commit: "automatic"},
				Units: []client.RotationUnit{{Number: 1, Alive: true}, {Number: 2, Alive: true}, {Number: 3, Alive: true}},
				Times: []client.StateTime{{State: client.StatePreparing, At: now}}}
			o.Service = client.ServiceStatus{BlockedOperations: []string{"create", "import", "rotate"}, Reason: "a rotation"}
			if change != nil {
				change(o.Rotation)
			}
		}
	}
	for want, change := range map[string]func(*client.Overview){
		"All three crypto units hold the same master key | tumbler tke auto-mk-rotate": nil,
		"The cluster has no leader | 1 of 3 nodes answer, and more than half must run | tumbler node run": func(o *client.Overview) {
			o.Cluster.Leader, o.Cluster.Alive, o.Units[1].Alive = 0, 1, false
		},
		"The cluster has no leader | They elect a leader within seconds":                                                                                  func(o *client.Overview) { o.Cluster.Leader = 0 },
		"Crypto unit 2 is down; unit 1 serves all keys | The last rotation ended without unit 2. | Run this for unit 2 (fra-2). | tumbler node replace 2": func(o *client.Overview) { o.Units[1].Alive, o.Units[1].Fenced = false, true },
		"Crypto units 1 and 2 are down; no unit serves keys | tumbler node replace 1 | tumbler node replace 2":                                            func(o *client.Overview) { o.Units[0].Alive, o.Units[1].Alive = false, false },
		"The cluster has no leader | 1 of 3 nodes answer | tumbler node run": func(o *client.Overview) { // it may have missed the first master key
			o.Cluster.Leader, o.Cluster.Alive, o.Units[1].Alive, o.Cluster.Initialized = 0, 1, false, false
		},
		"The cluster has no leader | Other nodes (2, 3) belong to another cluster": func(o *client.Overview) {
			o.Cluster.Leader, o.Cluster.Alive, o.Units[1].Alive, o.Node.NotReady = 0, 1, false, "other nodes (2, 3) belong to another cluster"
		},
		"The cluster has no leader | all other sites are off | tumbler cluster takeover --site b": func(o *client.Overview) {
			o.Cluster.Leader, o.Cluster.Alive, o.Units[1].Alive, o.Sites = 0, 1, false, &client.Sites{Takeover: []string{"b"}}
		},
		"The link to the second site is down | Changes are refused | Unconfirmed changes: 2.": func(o *client.Overview) {
			o.Sites = &client.Sites{Policy: client.SitePolicy{SecondSite: "required"}, Link: &client.SiteLink{State: "down", Unconfirmed: 2}}
		},
		"This node does not serve | The log is lost": func(o *client.Overview) {
			*o = client.Overview{Node: client.NodeStatus{Stale: true, NotReady: "the log is lost"}}
		},
		"Crypto unit 2 is installing the current master key | Unit 1 serves all keys": func(o *client.Overview) { o.Units[1].Fenced = true },
		"Crypto unit 3 is not ready; units 1 and 2 serve all keys | The disk is full": func(o *client.Overview) {
			o.Units[2].Ready, o.Units[2].NotReady = false, "the disk is full"
		},
		"Crypto unit 3 is not enrolled | tumbler tke enroll --units 3 | tumbler tke auto-mk-rotate": func(o *client.Overview) { o.Units[2].Enrolled = false },
		"The crypto units are waiting for the parts of the new master key | tumbler tke app | tumbler tke rotation cancel": rotation(client.StateLoading, func(r *client.RotationStatus) {
			r.Order.KeyParts, r.Order.Generator = 3, 0
			r.Stall = &client.Stall{Cause: client.StallKeyParts}
		}),
		"The new master key is waiting for the administrators’ approval | and commit the key | tumbler tke app": rotation(client.StateCommitting, func(r *client.RotationStatus) {
			r.Stall = &client.Stall{Cause: client.StallSignatures}
		}),
		"The new master key is waiting for the administrators’ approval | Make the committed key the current one | One administrator signs.": rotation(client.StateCommitting, func(r *client.RotationStatus) {
			r.Stall = &client.Stall{Cause: client.StallSignatures}
			for i := range r.Units {
				r.Units[i].Registers.New.State = client.RegisterFullCommitted
			}
		}),
		"The rotation is waiting for approval | All keys but the excluded ones are rewrapped and verified": rotation(client.StateRewrapped, func(r *client.RotationStatus) {
			r.Keys.Quarantined, r.Stall = 1, &client.Stall{Cause: client.StallActivation, WaitsFor: "approval"}
		}),
		"The new master key is waiting for crypto unit 3, which is down | tumbler node run | tumbler tke rotation cancel": rotation(client.StateLoading, func(r *client.RotationStatus) {
			r.Order.KeyParts, r.Units[2].Alive, r.Units[2].AwaitedStatement = 2, false, "loaded"
			r.Stall = &client.Stall{Cause: client.StallUnitDown, Units: []uint32{3}}
		}),
		"The master key is being rotated: 0% of the keys are done | They can create and rotate keys again after the rotation. | Crypto unit 3 is down; the others continue.": rotation(client.StateRewrapping,
			func(r *client.RotationStatus) { r.Units[2].Alive = false }),
		"The rotation is waiting for alice, who paused it | 40% of the keys are done | tumbler tke rotation resume": rotation(client.StateRewrapping, func(r *client.RotationStatus) {
			r.Keys.Percent, r.Throttle = 40, &client.Throttle{Paused: true, By: "alice"}
			r.Stall = &client.Stall{Cause: client.StallPaused, WaitsFor: "alice, who paused it"}
		}),
		"The rotation is waiting for space | again after the rotation. | Free up space. | low disk warn": rotation(client.StateRewrapping, func(r *client.RotationStatus) {
			r.Keys = client.KeyProgress{Rewrapped: 900, Percent: 40, KeysPerSecond: 9}
			r.Stall = &client.Stall{Cause: client.StallDisk, Units: []uint32{2}, WaitsFor: "space", Advice: "Free up space"}
		}),
		"The end of the rotation is waiting for crypto unit 3, which is down | timeouts.fence": rotation(client.StateActivating, func(r *client.RotationStatus) {
			r.Stall = &client.Stall{Cause: client.StallUnitDown, Units: []uint32{3}}
		}),
		"The master key is older than allowed: rotate it | is 3 days old | --policy online | your two PKCS #11 tokens stops": func(o *client.Overview) {
			o.Cluster.MasterKeyAge, o.PKCS11Tokens = &client.MasterKeyAge{Seconds: 3 * 86400, MaxSeconds: 86400}, 2
		},
		"The new master key is in use, and the crypto units are switching to it": rotation(client.StateActivating, nil),
		"The rotation is being cancelled | The new master key is discarded":      rotation(client.StateCancelling, nil),
		"The rotation is blocked: two keys cannot be decrypted | Start unit 3 | tumbler tke rotation quarantine": rotation(client.StateBlocked, func(r *client.RotationStatus) {
			r.SuspectBlobs, r.Units[2].Alive = make([]client.SuspectBlob, 2), false
			r.Stall = &client.Stall{Cause: client.StallBlocked}
		}),
	} {
		o := client.Overview{Cluster: client.ClusterStatus{Bootstrapped: true, Initialized: true, Leader: 1, Members: 3, Alive: 3}, Signatures: client.SignatureThreshold{Sign: 2},
			Units: []client.OverviewUnit{{Number: 1, Role: "operational", Leader: true}, {Number: 2, Role: "operational", Location: "fra-2"}, {Number: 3, Role: "recovery"}}}
		for i := range o.Units {
			o.Units[i].Enrolled, o.Units[i].Alive, o.Units[i].Ready = true, true, true
		}
		if change != nil {
			change(&o)
		}
		got := describe(o, now)
		shown := []string{got.Text}
		for _, d := range got.Dialogs {
			shown = append(shown, d.Command, fmt.Sprint(d.Choices))
		}
		for _, u := range got.Units {
			shown = append(shown, u.State+" "+u.Health)
		}
		if got.Commands != nil {
			for _, w := range got.Commands.Items {
				shown = append(shown, w.Heading, w.Text, w.Command)
			}
		}
		parts := strings.Split(want, " | ")
		missing := slices.DeleteFunc(parts[1:], func(part string) bool { return strings.Contains(strings.Join(shown, "\n"), part) })
		if got.Headline != strings.Split(want, " | ")[0] || len(missing) > 0 {
			t.Errorf("%s\nthe headline is %q, and these are missing: %q\n%s", want, got.Headline, missing, strings.Join(shown, "\n"))
		}
	}
}

// TestClockOfProvider: without the cluster's time, this machine's time decides whether an ID token
// has expired.
func TestClockOfProvider(t *testing.T) {
	cluster := struct{ Cluster }{}
	s, err := New(Config{Service: &kms.Service{}, Orchestrator: &orchestrator.Service{}, Cluster: cluster, Audit: &audit.Log{}, Instance: "x", OIDC: &OIDC{}, Now: func() time.Time { return time.Time{} }})
	if err != nil {
		t.Fatal(err)
	}
	if now := s.provider.now(); time.Since(now).Abs() > time.Hour {
		t.Errorf("the ID tokens are checked at the time %s", now)
	}
}

// TestOneNetworkCannotPreventSignIns lets all addresses of one IPv6 network sign in with the
// provider at the same time.
func TestOneNetworkCannotPreventSignIns(t *testing.T) {
	p := &openIDProvider{calls: overload.NewBudget(maxProviderCalls), validTill: time.Now().Add(time.Hour)}
	begin := func(address string) error {
		_, _, err := p.begin(&request{Request: &http.Request{RemoteAddr: address}})
		return err
	}
	for i := range 100 {
		_ = begin(fmt.Sprintf("[2001:db8::%x]:1", i)) // most are rejected
	}
	if err := begin("192.0.2.1:1"); err != nil {
		t.Errorf("then somebody else cannot sign in: %v", err)
	}
}
