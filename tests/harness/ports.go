package harness

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
)

// portsPerNode is how many consecutive ports a node gets: for the API, for other nodes, for GREP11,
// for health checks, and for KMIP.
const portsPerNode = 5

// Nodes get ports from firstPort to lastPort. The system gives higher ports to outgoing
// connections, which could take the port of a node while the node is down. A test process reserves
// portsPerBlock ports at a time. The 200 ports below firstPort belong to the saved clusters of
// tests/upgrade.
const (
	firstPort     = 12_600
	lastPort      = 32_000
	portsPerBlock = 200
)

// portBlock has the ports that this test process has reserved and not used yet: from next to end-1.
// Other test processes run at the same time. They cannot see that a port belongs to a node that is
// down, so this process listens at the first port of its block, and other processes then choose
// another block.
var portBlock struct {
	sync.Mutex
	next, end int
	claims    []net.Listener
}

// claimPorts reserves count consecutive free ports, and returns the first.
func claimPorts(count int) (int, error) {
	portBlock.Lock()
	defer portBlock.Unlock()
	for range 1000 {
		if portBlock.next+count > portBlock.end {
			start := firstPort + portsPerBlock*rand.IntN((lastPort-firstPort)/portsPerBlock)
			claim, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", start))
			if err != nil {
				continue
			}
			portBlock.claims = append(portBlock.claims, claim)
			portBlock.next, portBlock.end = start+1, start+portsPerBlock
		}
		first := portBlock.next
		portBlock.next += count
		if portsAreFree(first, count) {
			return first, nil
		}
	}
	return 0, errors.New("found no free ports for nodes at 127.0.0.1")
}

// freePorts returns an API port for each node. The portsPerNode-1 ports after each API port are
// free too.
func freePorts(nodes int) (ports []int, err error) {
	for range nodes {
		port, err := claimPorts(portsPerNode)
		if err != nil {
			return nil, err
		}
		ports = append(ports, port)
	}
	return ports, nil
}

// FreeBasePort returns a free value for the flag --base-port of `tumbler dev up`. Node N uses the
// ports from base + 10 N on.
func FreeBasePort(nodes int) (int, error) {
	first, err := claimPorts(10 * nodes)
	return first - 10, err
}

// portsAreFree reports whether no program listens at the count ports from first on.
func portsAreFree(first, count int) bool {
	for port := first; port < first+count; port++ {
		address := fmt.Sprintf("127.0.0.1:%d", port)
		listener, err := net.Listen("tcp", address)
		if err != nil {
			return false
		}
		listener.Close()
	}
	return true
}
