package cluster

import (
	"context"
	"crypto/tls"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/certificate"
)

// dialedConns are the open connections that this node has made, with the certificate at the other
// end of each.
type dialedConns struct{ peers sync.Map } // from *dialedConn to *certificate.Accepted

// dialedConn is a connection below TLS that leaves its dialedConns when it is closed.
type dialedConn struct {
	net.Conn
	set *dialedConns
}

func (c *dialedConn) Close() error {
	c.set.peers.Delete(c)
	return c.Conn.Close()
}

// CloseRejected closes the connections with other nodes, in both directions, whose certificate is
// revoked or no longer has a CA in the file of this node. It returns the reason for each. Call it
// after a revocation, and regularly, since it also reads the files again if they have changed.
func (c *Cluster) CloseRejected() (reasons []error) {
	creds, now := c.port.creds, time.Now()
	roots := creds.Config().ClientCAs
	check := func(peer *certificate.Accepted) error { return peer.Recheck(roots, creds.isRevoked, now) }
	for conn, peer := range creds.dialed.peers.Range {
		if err := check(peer.(*certificate.Accepted)); err != nil {
			_ = conn.(*dialedConn).Close() // whoever uses the connection gets an error
			reasons = append(reasons, err)
		}
	}
	return append(reasons, c.port.conns.CloseRejected(check)...)
}

// VotersWithout returns how many voters would remain if a key were revoked, and the number of all
// voters. A voter remains if it answers now with another key, which is not revoked either.
// VotersWithout connects to each, since a compromised node could lie about its key. It stops
// counting at a majority.
func (c *Cluster) VotersWithout(ctx context.Context, key [32]byte) (remaining, voters int) {
	ctx, cancel := context.WithTimeout(ctx, removalTimeout)
	defer cancel()
	var ids []raft.ServerID
	for id := range c.electorate() {
		ids = append(ids, id)
	}
	remains := inParallel(ids, func(id raft.ServerID) bool {
		has, err := c.keyOf(ctx, id)
		return err == nil && has != key && !c.cfg.IsRevoked(has)
	})
	for range ids {
		if remaining <= len(ids)/2 && <-remains {
			remaining++
		}
	}
	return remaining, len(ids)
}

// keyOf returns the fingerprint of the certificate that a member uses for new connections.
func (c *Cluster) keyOf(ctx context.Context, id raft.ServerID) ([32]byte, error) {
	if id == c.id {
		return certificate.Fingerprint(c.port.creds.Config().Certificates[0].Leaf), nil
	}
	conn, err := c.calls.dialMember(ctx, id, callProtocol)
	if err != nil {
		return [32]byte{}, err
	}
	defer conn.Close()
	return certificate.Fingerprint(conn.(*tls.Conn).ConnectionState().PeerCertificates[0]), nil
}
