package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/net/http2"

	"tumbler/api/client"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/stolenfiles"
)

// floodBuildTime is how long a flood waits at most until all its workers are ready.
const floodBuildTime = 5 * time.Second

// floodDivisor divides the number of workers of each flood. The flag -short raises it.
var floodDivisor = 1

// floodWorker is one of the many connections or clients of a flood.
type floodWorker struct {
	*target
	index int    // number of the worker, from 0
	ready func() // the worker calls it when it has sent its data
}

// flood returns an attempt that runs many workers at the same time. each is the work of one worker:
// it runs until its context ends, and returns an error if the node stops it before. When all
// workers are ready or have ended, the flood lasts until every honest client was served.
func flood(name string, many int, each func(ctx context.Context, p floodWorker) error) attempt {
	return floodWhile(name, many, each, func(ctx context.Context, t *target) error { return t.callers.waitServed(ctx) })
}

// floodWhile returns an attempt like flood, but the flood lasts until meanwhile returns.
func floodWhile(name string, many int, each func(ctx context.Context, p floodWorker) error, meanwhile func(context.Context, *target) error) attempt {
	many = max(many/floodDivisor, 4) // four workers use both kinds of addresses, and both versions of HTTP
	name = fmt.Sprintf("%d %s", many, name)
	return attempt{name: name, flood: true, try: func(ctx context.Context, t *target) (string, error) {
		flooding, end := context.WithCancel(ctx)
		var cutOff, unmade atomic.Int64
		var example atomic.Pointer[error] // why a worker did not reach the node
		var all, ready sync.WaitGroup
		ready.Add(many)
		for i := range many {
			all.Go(func() {
				isReady := sync.OnceFunc(ready.Done)
				defer isReady()
				switch err := each(flooding, floodWorker{t, i, isReady}); {
				case err == nil, flooding.Err() != nil && !errors.Is(err, errUnreached):
				case isNodeAnswer(err):
					cutOff.Add(1)
				default:
					unmade.Add(1)
					example.Store(&err)
				}
			})
		}
		built := make(chan struct{})
		go func() {
			defer close(built)
			ready.Wait()
		}()
		least := time.After(t.floodTime)
		select {
		case <-built:
		case <-time.After(floodBuildTime):
		}
		err := meanwhile(ctx, t)
		<-least
		saw := fmt.Sprintf("the node cut off %d of them", cutOff.Load())
		end()
		all.Wait()
		if n := unmade.Load(); n > int64(many/2) {
			err = errors.Join(err, fmt.Errorf("the flood did not take place: %d of %d workers did not reach the node, for instance: %w", n, many, *example.Load()))
		}
		return saw, err
	}}
}

// dial connects to a port of a node. Half of the workers have the same IP address as the honest
// clients. The other half have many different addresses.
func (p floodWorker) dial(ctx context.Context, node, port int) (net.Conn, error) {
	var dialer net.Dialer
	if p.index%2 == 1 {
		dialer.LocalAddr = &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(1+p.index%250))}
	}
	return dialer.DialContext(ctx, "tcp", p.address(node, port))
}

// dialTLS connects to the API port of node 1 without a client certificate.
func (p floodWorker) dialTLS(ctx context.Context, protocol string) (net.Conn, error) {
	raw, err := p.dial(ctx, 1, apiPort)
	if err != nil {
		return nil, err
	}
	conn := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{protocol}}) // an intruder trusts any node
	if err := conn.HandshakeContext(ctx); err != nil {
		raw.Close()
		return nil, err
	}
	return conn, nil
}

var errCutOff = errors.New("the node has closed the connection")

// keepOpen reports that the worker is ready. Then it keeps the connection open until the flood is
// over, and discards what the node sends.
func (p floodWorker) keepOpen(ctx context.Context, conn net.Conn) error {
	p.ready()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	_, _ = io.Copy(io.Discard, conn)
	if ctx.Err() == nil {
		return errCutOff
	}
	return nil
}

// errUnreached means that no attempt of a worker to reach the node succeeded.
var errUnreached = errors.New("the worker never reached the node")

// statusError is the HTTP status of an answer that ended a worker.
type statusError string

func (s statusError) Error() string { return "the node answers " + string(s) }

// isNodeAnswer reports whether an error comes from the node, so that the worker has reached the
// node.
func isNodeAnswer(err error) bool {
	var status statusError
	var problem *client.Error
	return closedByNode(err) || errors.As(err, &status) || errors.As(err, &problem)
}

// repeatedly returns the work of a worker that calls do again and again until the flood is over. It
// returns errUnreached if no call of do reached the node.
func repeatedly(do func(ctx context.Context, p floodWorker) error) func(context.Context, floodWorker) error {
	return func(ctx context.Context, p floodWorker) error {
		p.ready()
		reached, failure := false, error(nil)
		for ctx.Err() == nil {
			err := do(ctx, p)
			if err == nil || isNodeAnswer(err) {
				reached = true
			} else if ctx.Err() == nil {
				failure = err
			}
			if err != nil {
				select {
				case <-ctx.Done():
				case <-time.After(10 * time.Millisecond): // the nodes run on the same processors as the flood
				}
			}
		}
		if !reached && failure != nil {
			return fmt.Errorf("%w: %w", errUnreached, failure)
		}
		return nil
	}
}

// connectionFloods returns the floods that only need to reach a port. Most of them attack
// fewFilesNode, because each connection needs an open file.
func connectionFloods() []attempt {
	return []attempt{
		floodWhile("connections to every port that send nothing, while the master key is rotated", 4*maxOpenFiles, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dial(ctx, fewFilesNode, []int{apiPort, clusterPort, healthPort}[p.index/2%3])
			if err != nil {
				return err
			}
			return p.keepOpen(ctx, conn)
		}, rotateMasterKey),
		flood("connections that leave half a TLS handshake", 2*maxOpenFiles, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dial(ctx, fewFilesNode, []int{apiPort, clusterPort}[p.index/2%2])
			if err != nil {
				return err
			}
			defer conn.Close()
			_ = tls.Client(&halfConn{Conn: conn}, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{callProtocol}}).HandshakeContext(ctx)
			return p.keepOpen(ctx, conn)
		}),
		afterCostlyChain(flood("connections with certificates that take long to verify", 32, repeatedly(costlyHandshake))),
		flood("connections that send half of a TLS message of 16 KiB", maxOpenFiles, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dial(ctx, fewFilesNode, []int{apiPort, clusterPort}[p.index/2%2])
			if err != nil {
				return err
			}
			fmt.Fprint(conn, "\x16\x03\x01\x40\x00\x01\x00\x3f\xfc"+strings.Repeat("x", 8000)) // a ClientHello of 16,380 bytes
			return p.keepOpen(ctx, conn)
		}),
	}
}

// costlyBits is the size of the RSA key in costlyChain. With it the chain is as large as a node
// accepts in a handshake. The flag -short lowers it.
var costlyBits = 8192

// costlyChain returns a certificate chain that takes long to verify.
var costlyChain = sync.OnceValues(func() (tls.Certificate, error) { return authority.CostlyChain(12, costlyBits, math.MaxInt32) })

// afterCostlyChain creates the chain before a flood begins. That takes seconds, in which the flood
// could end without a handshake.
func afterCostlyChain(a attempt) attempt {
	try := a.try
	a.try = func(ctx context.Context, t *target) (string, error) {
		if _, err := costlyChain(); err != nil {
			return "", err
		}
		return try(ctx, t)
	}
	return a
}

// costlyHandshake makes a TLS handshake with costlyChain. The node must reject the chain without
// verifying its signatures.
func costlyHandshake(ctx context.Context, p floodWorker) error {
	chain, err := costlyChain()
	if err != nil {
		return err
	}
	raw, err := p.dial(ctx, 1, []int{apiPort, clusterPort}[p.index/2%2])
	if err != nil {
		return err
	}
	defer raw.Close()
	conn := tls.Client(raw, &tls.Config{
		InsecureSkipVerify: true, NextProtos: []string{callProtocol},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &chain, nil },
	})
	if err := conn.HandshakeContext(ctx); err != nil {
		return err
	}
	_, err = conn.Read(make([]byte, 1)) // wait until the node has closed the connection
	return err
}

// rotateMasterKey rotates the master key during a flood of connections. For a rotation every node
// must open and write files.
func rotateMasterKey(ctx context.Context, t *target) error {
	ctx, cancel := context.WithTimeout(ctx, 3*callTimeout)
	defer cancel()
	if _, err := t.Run(ctx, "tke", "auto-mk-rotate", "--policy", "online"); err != nil {
		return fmt.Errorf("rotating the master key during the flood: %w", err)
	}
	return t.callers.waitServed(ctx)
}

// halfConn is a connection that sends only the first message of a TLS handshake.
type halfConn struct {
	net.Conn
	sent bool
}

func (c *halfConn) Write(b []byte) (int, error) {
	if c.sent {
		return 0, errCutOff
	}
	c.sent = true
	return c.Conn.Write(b)
}

// largeBody is the size of the largest bodies in these floods, in bytes. No node accepts such a
// body.
const largeBody = 64 << 20

// emptyMemberships is the body of a call with many empty memberships. It is as long as a node
// accepts from nodes that are not members.
var emptyMemberships = `{"memberships":[` + strings.Repeat(`{"signatures":{"":{}}},`, 11300) + `{}]}`

// clusterFloods returns the floods of the port for other nodes. They come from nodes that are not
// members.
func clusterFloods() []attempt {
	table := make([]byte, largeBody)
	return []attempt{
		flood("calls of 64 MiB from a node that never joined, without the last byte", 20, unfinishedCall),
		flood("clients on a node that never joined, which send memberships that need thirty times their size in memory", 32, repeatedly(func(ctx context.Context, p floodWorker) error {
			to := p.members[0]
			c := newCallClient(func(ctx context.Context) (*tls.Conn, error) { return neverJoined.dial(ctx, p.target, to, callProtocol) })
			defer c.http.CloseIdleConnections()
			for {
				if _, _, err := c.call(ctx, to, "membership", strings.NewReader(emptyMemberships), len(emptyMemberships)); err != nil {
					return err
				}
			}
		})),
		flood("HTTP/2 connections from a node that never joined, which does not read their 100 answers", 24, func(ctx context.Context, p floodWorker) error {
			conn, err := neverJoined.dial(ctx, p.target, p.members[0], callProtocol)
			if err != nil {
				return err
			}
			return p.leaveUnread(ctx, conn, http.MethodPost, "/rpc/hello", 3000)
		}),
		flood("connections from ten nodes that never joined, which stop inside an HTTP/2 frame of 1 MiB", 32*strangerCount, func(ctx context.Context, p floodWorker) error {
			i := intruder{node: func(t *target) stolenfiles.Node { return t.strangers[p.index%strangerCount] }}
			conn, err := i.dial(ctx, p.target, p.members[0], callProtocol)
			if err != nil {
				return err
			}
			// A SETTINGS frame, and a DATA frame without its last byte. The writes fail if the node
			// closes the connection.
			_, _ = io.WriteString(conn, http2.ClientPreface+"\x00\x00\x00\x04\x00\x00\x00\x00\x00"+"\x0f\xff\xff\x00\x00\x00\x00\x00\x01")
			_, _ = conn.Write(make([]byte, 1<<20-2))
			return p.keepOpen(ctx, conn)
		}),
		flood("Raft messages of 64 MiB from a node that never joined", 20, func(ctx context.Context, p floodWorker) error {
			link := newRaftLink(ctx, p.target, neverJoined, p.members[0], callTimeout)
			defer func() { _ = link.NetworkTransport.Close() }() // nothing is pending
			return link.closeReason(link.AppendEntries("", link.address(), &raft.AppendEntriesRequest{RPCHeader: link.header, Term: 1, Entries: []*raft.Log{{Data: table}}},
				&raft.AppendEntriesResponse{}))
		}),
	}
}

// unfinishedCall makes a call between nodes without the last byte of its body. Half of the workers
// make a call that is open to nodes that never joined.
func unfinishedCall(ctx context.Context, p floodWorker) error {
	i, to := neverJoined, p.members[0]
	c := newCallClient(func(ctx context.Context) (*tls.Conn, error) { return i.dial(ctx, p.target, to, callProtocol) })
	defer c.http.CloseIdleConnections()
	status, _, err := c.call(ctx, to, []string{"join", "propose"}[p.index%2], p.unfinishedBody(ctx, largeBody), largeBody)
	if err != nil {
		return err
	}
	return statusError(strconv.Itoa(status))
}
