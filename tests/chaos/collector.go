//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"tumbler/audit"
	"tumbler/cli/pki"
	"tumbler/internal/format/auditcopy"
	"tumbler/internal/operation/auditsearch"
	"tumbler/tests/fixtures/rsyslog"
)

const syslogPort = 6514

// sinkSettings returns the configuration with which a node sends its audit log to the collector.
// The overlap is short, so that the positions of the sinks move on between two faults.
func sinkSettings(number uint32) string {
	return fmt.Sprintf("\naudit: {file_mib: 1}\naudit_sinks: [{name: rsyslog, type: syslog, address: \"%s:%d\", overlap: 1s, "+
		"ca: ../pki/ca.pem, cert: ../pki/node-%d.pem, key: ../pki/node-%[3]d.key}]", bridgeAddress, syslogPort, number)
}

// change is a change of a key, as its entry in the audit log names it.
type change struct{ action, key string }

// changes is a set that is safe for concurrent use.
type changes struct{ sync.Map }

func (c *changes) add(action, key string) { c.Store(change{action, key}, true) }

func (c *changes) addEntry(line *audit.Line) {
	if line != nil && line.Call != nil && line.Call.Outcome == audit.Done {
		c.add(line.Call.Action, line.Call.Key)
	}
}

func (c *changes) has(one change) bool {
	_, ok := c.Load(one)
	return ok
}

// collectorOutcome is the part of the outcome about the audit log.
type collectorOutcome struct {
	Stops        int    `json:"stops"`
	Kills        int    `json:"kills"`
	Freezes      int    `json:"freezes"` // each ends with a kill, which destroys the data that waits
	Files        int    `json:"files"`
	Lines        uint64 `json:"lines"`
	Duplicates   uint64 `json:"duplicates"`
	Acknowledged int    `json:"acknowledged_changes"`
	LostWithDisk int    `json:"lost_with_a_disk"` // those of them that a destroyed node had not sent
}

// collector is an rsyslog that gets the audit logs of all nodes.
type collector struct {
	*rsyslog.Server
	fingerprints []string // of all crypto units that have written a log
	onLostDisks  changes
	wasStopped   atomic.Bool // disturb has frozen it, and later stopped it
	out          collectorOutcome
}

// startCollector starts rsyslog on the loopback interface of this run. Nodes reach it at the
// address of the bridge, and the kernel forwards their packets.
func startCollector(ctx context.Context, c *cluster) (*collector, error) {
	dir := c.Path("collector")
	ca, err := pki.Open(c.Path("pki"))
	if err = errors.Join(err, os.Mkdir(dir, 0o700)); err != nil {
		return nil, err
	}
	files, err := ca.IssueNode(dir, 1000, bridgeAddress)
	if err != nil {
		return nil, err
	}
	server, err := rsyslog.New(rsyslog.Config{Repository: ".", Dir: dir, Port: syslogPort, CA: c.Path("pki/ca.pem"), Cert: files.Cert, Key: files.Key})
	if err != nil {
		return nil, err
	}
	return &collector{Server: server}, errors.Join(server.Start(),
		os.WriteFile("/proc/sys/net/ipv4/conf/chaos/route_localnet", []byte("1"), 0o600),
		runTool(ctx, "iptables", "-w", "-t", "nat", "-A", "PREROUTING", "-p", "tcp", "-d", bridgeAddress, "--dport", fmt.Sprint(syslogPort),
			"-j", "DNAT", "--to-destination", server.Address))
}

// disturb stops, kills and freezes rsyslog in turns, and starts it again, until ctx ends.
func (c *collector) disturb(ctx context.Context, random *rand.Rand) (err error) {
	pause := func(least, most time.Duration) { sleep(ctx, least+time.Duration(random.Int64N(int64(most-least)))) }
	for turn := 0; err == nil; turn++ {
		if pause(4*time.Second, 10*time.Second); ctx.Err() != nil {
			return nil
		}
		switch turn % 3 {
		case 0:
			c.out.Freezes++
			err = c.Freeze()
			pause(time.Second, 5*time.Second)
			err = errors.Join(err, c.Stop(syscall.SIGKILL))
		case 1:
			c.out.Stops++
			err = c.Stop(syscall.SIGTERM)
			c.wasStopped.Store(true)
		default:
			c.out.Kills++
			err = c.Stop(syscall.SIGKILL)
		}
		pause(0, 3*time.Second)
		err = errors.Join(err, c.Start())
	}
	return err
}

// readDisk notes the fingerprints in the audit log of a node, and adds its changes to a set.
func (c *collector) readDisk(n *node, to *changes) error {
	files, err := audit.Files(n.Path("data/audit"))
	for _, file := range files {
		err = errors.Join(err, audit.Read(file, func(line *audit.Line) error {
			if line.File != nil && !slices.Contains(c.fingerprints, line.Signed.Unit.String()) {
				c.fingerprints = append(c.fingerprints, line.Signed.Unit.String())
			}
			to.addEntry(line)
			return nil
		}))
	}
	return err
}

// missing returns the acknowledged changes that the copy lacks, except those of destroyed nodes.
func (c *collector) missing(acknowledged *changes) (missing []change, _ error) {
	copies, _, err := auditcopy.Open([]string{c.Copy})
	if err != nil {
		return nil, err
	}
	defer copies.Close()
	var arrived changes
	for _, file := range copies.Files {
		err = errors.Join(err, file.Each(func(text []byte) error {
			arrived.addEntry(auditsearch.DecodeLine(text))
			return nil
		}))
	}
	c.out.Acknowledged, c.out.LostWithDisk = 0, 0
	for key := range acknowledged.Range {
		c.out.Acknowledged++
		switch one := key.(change); {
		case arrived.has(one):
		case c.onLostDisks.has(one):
			c.out.LostWithDisk++
		default:
			missing = append(missing, one)
		}
	}
	return missing, err
}

// checkCollector checks that rsyslog has every acknowledged change, and that `audit verify` accepts
// its copy: alone, and compared with the files of the nodes. So a destroyed node can lack only the
// end of its log.
func (r *run) checkCollector(ctx context.Context) error {
	c := r.collector
	if err := r.retryUnanswered(ctx, func(context.Context) error {
		missing, err := c.missing(&r.workload.acknowledged)
		if err == nil && len(missing) > 0 {
			err = fmt.Errorf("rsyslog lacks %d of %d acknowledged changes, such as %v", len(missing), c.out.Acknowledged, missing[0])
		}
		return err
	}); err != nil {
		return err
	}
	var originals []string
	for _, n := range r.cluster.nodes {
		if err := c.readDisk(n, new(changes)); err != nil {
			return err
		}
		originals = append(originals, n.Path("data/audit"))
	}
	verify := []string{"audit", "verify", "--open", c.Copy}
	for _, fingerprint := range c.fingerprints {
		verify = append(verify, "--fingerprint", fingerprint)
	}
	var result struct{ Files []audit.VerifiedFile }
	if err := r.cluster.RunJSON(ctx, &result, verify...); err != nil {
		return err
	}
	for i, f := range result.Files {
		if isOldest := i == 0 || result.Files[i-1].Unit != f.Unit; f.Skipped > 0 || isOldest && f.Number > 1 {
			return fmt.Errorf("rsyslog lacks the beginning of a log, before %s", f.Path)
		}
		c.out.Files, c.out.Lines, c.out.Duplicates = i+1, c.out.Lines+f.Lines, c.out.Duplicates+f.Duplicates
	}
	if _, err := r.cluster.Run(ctx, append(verify, originals...)...); err != nil {
		return err
	}
	if c.out.Acknowledged == 0 {
		return fmt.Errorf("the run was too short to test the audit sinks: %+v", c.out)
	}
	logf("rsyslog has the audit logs, and `audit verify` accepts its copy: %+v", c.out)
	return nil
}
