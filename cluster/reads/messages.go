package reads

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"time"
)

// purpose says what a request is for.
type purpose uint8

const (
	forReadIndex purpose = iota + 1 // the index of the newest committed command
	forClients                      // the index of the newest command that a client can have seen
	forLease                        // the same, and a lease
	forReport                       // no index. The answer comes when request.Visible is settled
)

// request is what a node sends to the leader.
type request struct {
	Purpose purpose
	Process uint64 // see Protocol.process
	Applied uint64 // for a lease and a report: see State
	Visible uint64 // for a report
}

// answer is what the leader sends back.
type answer struct {
	Index   uint64
	Settled uint64
	Granted leaseKind
}

// question is what the leader asks a voter.
type question struct {
	Term  uint64
	Lease leaseKind // what the leader grants if a majority is in this term
}

// vote is what the voter sends back.
type vote struct {
	Term uint64
	Age  time.Duration // since the voter last confirmed a lease in an earlier term than that of the question; longExtra less for a long one
}

type message interface {
	request | answer | question | vote
	isValid() bool
}

func (r request) isValid() bool  { return r.Purpose >= forReadIndex && r.Purpose <= forReport }
func (a answer) isValid() bool   { return a.Granted <= longLease }
func (q question) isValid() bool { return q.Lease <= longLease }
func (vote) isValid() bool       { return true }

// encode returns the fields of a message one after the other, big endian.
func encode[M message](m M) []byte {
	b, _ := binary.Append(nil, binary.BigEndian, m) // cannot fail: all fields have a fixed size
	return b
}

// decode accepts only what encode returns.
func decode[M message](b []byte) (m M, err error) {
	if _, err := binary.Decode(b, binary.BigEndian, &m); err != nil || !bytes.Equal(encode(m), b) || !m.isValid() {
		return *new(M), fmt.Errorf("invalid %T of %d bytes", m, len(b))
	}
	return m, nil
}
