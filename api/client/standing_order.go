package client

import "time"

// StandingOrder is the order under which the master key rotates by itself, or the last such order.
type StandingOrder struct {
	Digest          string    `json:"digest"`
	Number          uint64    `json:"number"`
	InForce         bool      `json:"in_force"`
	Summary         string    `json:"summary"` // one line for the user
	IntervalSeconds uint32    `json:"interval_seconds"`
	Until           time.Time `json:"until"`
	Keep            uint32    `json:"keep"` // how many retired master keys recovery units keep
	Units           []uint32  `json:"units"`
	SignedBy        []string  `json:"signed_by"` // names of the administrators
	Rotations       uint64    `json:"rotations"` // how often it has replaced the master key
	Failures        uint32    `json:"failures"`  // rotations that were cancelled since the last cutover

	Next    time.Time `json:"next,omitzero"`     // zero: no further rotation is due
	Problem string    `json:"problem,omitempty"` // why the next rotation is late
	Ended   time.Time `json:"ended,omitzero"`
	// Since is when the present interval began. It is zero if no new standing order can continue
	// this one.
	Since        time.Time `json:"since,omitzero"`
	EndedBecause string    `json:"ended_because,omitempty"`
}
