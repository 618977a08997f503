//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/tests/harness"
)

// node is one node of the cluster. It runs in its own network namespace.
type node struct {
	*devcluster.Node
	kms             *client.KMS    // calls only this node
	admin           *client.Client // likewise
	log             *harness.LogReader
	armedFailpoints []string
	moved           bool // the node is at its second address now
	isSetBack       bool // the next start accepts a copied log, and takes many snapshots
}

// newNode adds a node to the cluster, and creates its directory. The node has the default Raft
// timeouts, because the run measures how soon writes succeed after the kill of a leader.
func newNode(c *cluster, number uint32) (*node, error) {
	n := &node{Node: &devcluster.Node{Role: "operational", Host: address(number), Port: 8433 + 10*int(number)}}
	if number > operational {
		n.Role = "recovery"
	}
	settings := "disk: {min_free_mib: 16, reserve_mib: 4}\nlog: {level: debug, format: text}"
	settings += "\nkeys: {policy_month: 10s}" // the leader then moves KMIP objects every second
	if c.mode == benchmark {
		settings = "log: {format: text}"
	} else if c.mode == siteFaults && c.sites == threeSites {
		settings += "\ntimeouts: {fence: 10s}" // many rotations end without a site
	}
	if c.sites != "" {
		settings += "\nreads: kept-lease\nsite: " + c.sites.of(number)
	}
	if c.hasSinks {
		settings += sinkSettings(number)
	}
	if err := c.AddNode(n.Node, settings); err != nil {
		return nil, err
	}
	if n.Role == "operational" {
		if err := harness.ServeKMIP(n.Node); err != nil {
			return nil, err
		}
	}
	n.HTTP = &http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			return dialInNamespace(ctx, number, address)
		},
	}}
	n.Prepare = func(command *exec.Cmd) {
		enter := exec.Command("ip", "netns", "exec", fmt.Sprintf("n%d", number), command.Path)
		command.Path, command.Args = enter.Path, append(enter.Args, command.Args[1:]...)
		if c.mode == benchmark {
			return
		}
		command.Env = append(os.Environ(), "TUMBLER_FAILPOINTS="+n.Path("points"), "TUMBLER_CLOCK="+n.Path("clock"))
		command.Env = append(command.Env, "TUMBLER_CLOCK_RATE="+[]string{"0.9", "1.1"}[number%2]) // read leases must hold with the slowest and the fastest clock
		if n.isSetBack {                                                                          // the snapshot of a real disk would keep the inodes, so that the node sees no copy
			command.Args, command.Env = append(command.Args, "--accept-copy"), append(command.Env, "TUMBLER_SNAPSHOT_BYTES=20000")
		}
		n.log = harness.NewLogReader(command.Stdout.(*os.File))
		command.Stdout, command.Stderr = n.log, n.log
	}
	if c.hasSmallDisk(number) {
		return n, n.mountSmallDisk()
	}
	return n, nil
}

// start disarms all failpoints, and starts the process.
func (n *node) start() error {
	if err := n.disarm(); err != nil {
		return err
	}
	return n.Launch()
}

// arm makes the process kill itself when it reaches a failpoint for the n-th time. passage is n,
// from 1.
func (n *node) arm(point string, passage int) error {
	n.armedFailpoints = append(n.armedFailpoints, point)
	return os.WriteFile(filepath.Join(n.Path("points"), point), fmt.Appendf(nil, "kill %d", passage), 0o600)
}

// killedAt returns the failpoint at which the process killed itself. The process deletes the file
// of this failpoint before it does so.
func (n *node) killedAt() (at []string) {
	if n.Running() {
		return nil
	}
	for _, point := range n.armedFailpoints {
		if _, err := os.Lstat(filepath.Join(n.Path("points"), point)); errors.Is(err, fs.ErrNotExist) {
			at = append(at, point)
		}
	}
	return at
}

func (n *node) disarm() error {
	n.armedFailpoints = nil
	if err := os.RemoveAll(n.Path("points")); err != nil {
		return err
	}
	return os.Mkdir(n.Path("points"), 0o700)
}

// wipe deletes the data of a stopped node. The directory stays, because it may be a mounted disk.
func (n *node) wipe() error {
	entries, err := os.ReadDir(n.Path("data"))
	for _, e := range entries {
		err = errors.Join(err, os.RemoveAll(n.Path("data/"+e.Name())))
	}
	return err
}
