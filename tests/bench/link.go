package main

import (
	"bytes"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// link passes TCP connections on to a keystore, and can delay or cut them as a network does.
type link struct {
	net.Listener
	target   string
	lastUsed atomic.Int64 // when a caller last got an answer, in Unix nanoseconds
	answers  atomic.Int64 // how many packets callers have got. An answer of a keystore is one packet

	mu      sync.Mutex
	isCut   bool
	callers []net.Conn
	shape   linkShape
	lastDue time.Time
}

// linkShape says how a link slows down the answers of a keystore.
type linkShape struct {
	RoundTrip float64 `json:"added_round_trip_ms"`
	Rate      float64 `json:"answers_per_second,omitempty"` // of all connections together; 0: no limit
}

// due returns when an answer that arrives now is passed on.
func (l *link) due() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	due := time.Now().Add(time.Duration(l.shape.RoundTrip * float64(time.Millisecond)))
	if l.shape.Rate > 0 {
		if next := l.lastDue.Add(time.Duration(float64(time.Second) / l.shape.Rate)); next.After(due) {
			due = next
		}
	}
	l.lastDue = due
	return due
}

// cut ends all connections, and each new one until mend is called.
func (l *link) cut() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, caller := range l.callers {
		caller.Close()
	}
	l.isCut, l.callers = true, nil
}

func (l *link) mend(shape linkShape) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isCut, l.shape = false, shape
	l.answers.Store(0)
}

func (l *link) admit(caller net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.isCut {
		l.callers = append(l.callers, caller)
	}
	return !l.isCut
}

func newLink(target string) (*link, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	l := &link{Listener: listener, target: target}
	go func() {
		for caller, err := l.Accept(); err == nil; caller, err = l.Accept() {
			go l.serve(caller)
		}
	}()
	return l, nil
}

func (l *link) serve(caller net.Conn) {
	defer caller.Close()
	if !l.admit(caller) {
		return
	}
	keystore, err := net.Dial("tcp", l.target)
	if err != nil {
		return
	}
	go func() {
		defer keystore.Close()
		_, _ = io.Copy(keystore, caller) // the callers report a broken connection
	}()
	type packet struct {
		data []byte
		due  time.Time
	}
	answers := make(chan packet, 1024)
	go func() {
		defer close(answers)
		buffer := make([]byte, 16<<10)
		for n, err := keystore.Read(buffer); err == nil; n, err = keystore.Read(buffer) {
			answers <- packet{bytes.Clone(buffer[:n]), l.due()}
		}
	}()
	for p := range answers {
		time.Sleep(time.Until(p.due))
		if _, err := caller.Write(p.data); err == nil {
			l.lastUsed.Store(time.Now().UnixNano())
			l.answers.Add(1)
		}
	}
}
