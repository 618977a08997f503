package reads

import "time"

// Sites is what a Protocol needs to know about a cluster that may span several sites. Its methods
// must not wait for other nodes.
type Sites interface {
	// Exist reports whether this node's state gives any node a site. Only then does the node
	// confirm long leases (rule 15).
	Exist() bool
	// RoundTrip returns the round trip to the most distant member, or 0 unless all members have a
	// site.
	RoundTrip() time.Duration
	// Settleable returns the highest index up to the given one that a leader may settle. Call
	// Protocol.Applied when the result has grown.
	Settleable(index uint64) uint64
}

// noSites is the default of Config.Sites.
type noSites struct{}

func (noSites) Exist() bool                    { return false }
func (noSites) RoundTrip() time.Duration       { return 0 }
func (noSites) Settleable(index uint64) uint64 { return index }

// leaseKind says how long a lease lasts. Nodes send the numbers to each other.
type leaseKind uint8

const (
	noLease    leaseKind = iota
	shortLease           // LeaseTime
	longLease            // longFactor times as long
)

const (
	longFactor = 4
	// longExtra is how much longer than WaitTime a leader waits for a long lease.
	longExtra = (longFactor - 1) * WaitTime
	// distantFrom is the round trip from which a leader grants long leases. A renewal takes two
	// round trips, so short leases would have gaps.
	distantFrom = 25 * time.Millisecond
)

// scale returns the time for this kind of lease that corresponds to one of a short lease.
func (k leaseKind) scale(short time.Duration) time.Duration {
	if k == longLease {
		return longFactor * short
	}
	return short
}

// leaseFor returns the kind of lease that fits a round trip.
func leaseFor(roundTrip time.Duration) leaseKind {
	if roundTrip >= distantFrom {
		return longLease
	}
	return shortLease
}
