package node

import (
	"bytes"
	"errors"
	"maps"
	"runtime"
	"slices"
	"strconv"
	"sync"

	gometrics "github.com/hashicorp/go-metrics"
	goprometheus "github.com/hashicorp/go-metrics/prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/common/expfmt"

	"tumbler/api/admin"
	"tumbler/fsm"
	"tumbler/overload"
)

// newRegistry returns the metrics of the node and of its libraries. docs/operate/monitoring.md
// lists them. Whoever reaches the health port can read them, so no label may have an address, a
// file, or the name of a key or a person.
func newRegistry(n *Node) (*prometheus.Registry, error) {
	registry := prometheus.NewRegistry()
	sink, err := goprometheus.NewPrometheusSinkFrom(goprometheus.PrometheusOpts{Registerer: registry})
	if err != nil {
		return nil, err
	}
	settings := gometrics.DefaultConfig("tumbler")
	settings.EnableHostname = false
	settings.EnableRuntimeMetrics = false
	if _, err := gometrics.NewGlobal(settings, sink); err != nil { // for raft and memberlist
		return nil, err
	}
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), nodeCollector{n},
		n.requestMetrics.counts, n.requestMetrics.durations, n.requestMetrics.keyUses, n.requestMetrics.refusals)
	return registry, nil
}

// metricsText returns the current values in the text format of Prometheus.
func metricsText(registry *prometheus.Registry) ([]byte, error) {
	families, err := registry.Gather()
	if err != nil {
		return nil, err
	}
	var text bytes.Buffer
	for _, family := range families {
		if _, err := expfmt.MetricFamilyToText(&text, family); err != nil {
			return nil, err
		}
	}
	return text.Bytes(), nil
}

// nodeCollector implements prometheus.Collector with the node's own metrics.
type nodeCollector struct{ node *Node }

// Describe describes nothing. Then Prometheus does not check the metrics of Collect in advance.
func (nodeCollector) Describe(chan<- *prometheus.Desc) {}

// sendMetric sends one value of the metric tumbler_NAME. labels are pairs of a name and a value.
type sendMetric func(kind prometheus.ValueType, name, help string, value float64, labels ...string)

const gauge, counter = prometheus.GaugeValue, prometheus.CounterValue

// Collect sends the current values.
func (c nodeCollector) Collect(metrics chan<- prometheus.Metric) {
	n := c.node
	send := func(kind prometheus.ValueType, name, help string, value float64, labels ...string) {
		pairs := prometheus.Labels{}
		for i := 0; i < len(labels); i += 2 {
			pairs[labels[i]] = labels[i+1]
		}
		metrics <- prometheus.MustNewConstMetric(prometheus.NewDesc("tumbler_"+name, help, nil, pairs), kind, value)
	}
	n.collectProcess(send)
	view, err := n.store.View()
	if err != nil {
		return
	}
	defer view.Close()
	n.collectMembers(send, view)
	n.collectKeys(send, view)
	collectRotation(send, view)
	collectIndexes(send, view)
	n.collectBackups(send, view)
	n.collectSafeguards(send, view)
	n.collectSites(send, view)
	if age := n.administration.MasterKeyAge(view); age != nil {
		send(gauge, "master_key_age_seconds", "Time since the master key became the current one.", float64(age.Seconds))
		send(gauge, "master_key_max_age_seconds", "keys.max_master_key_age; 0 if there is no limit.", float64(age.MaxSeconds))
	}
	webhooks, _ := n.webhooks.Describe(view) // if the store cannot be read, these metrics are missing
	for i, w := range webhooks {
		number := strconv.Itoa(i + 1) // the URL can have a secret
		send(gauge, "webhook_waiting", "Notifications that the receiver of a webhook has not accepted yet.", float64(w.Waiting), "webhook", number)
		send(gauge, "webhook_failed_attempts", "Failed attempts to send the next notification to a webhook. Only the leader sends.", float64(w.FailedAttempts), "webhook", number)
	}
}

// collectProcess sends the metrics of this process and its machine.
func (n *Node) collectProcess(send sendMetric) {
	send(gauge, "build_info", "1, with the release of the program.", 1, "version", Version, "goversion", runtime.Version())
	send(gauge, "node_info", "1, with the number and the role of the node.", 1, "unit", strconv.Itoa(int(n.config.Number)), "role", n.config.Role)
	send(gauge, "ready", "1 if the node does its work; otherwise /readyz has the reason.", oneIf(n.notReadyReason() == ""))
	send(gauge, "serves_keys", "1 if the node serves keys; otherwise /readyz/keys has the reason.", oneIf(n.noKeysReason() == ""))
	send(gauge, "reads_under_lease", "1 if the node reads under a lease, and 0 with \"reads: quorum\".", oneIf(n.config.readsUnderLease()))
	for _, port := range overload.RegisteredPorts() {
		send(gauge, "connections", "Open connections, by port.", float64(port.Count()), "port", port.Port)
		send(counter, "connections_closed_total", "Connections that this node closed because of a limit, by port.", float64(port.EvictedCount()), "port", port.Port)
	}
	send(counter, "requests_refused_total", "Requests answered with status 429, because too many were running.", float64(n.requests.RejectedCount()))
	waiting, waited := n.requests.ScanWaits()
	send(gauge, "scans_waiting", "Lists, counts and searches that wait for a turn on the processors.", float64(waiting))
	send(counter, "scan_wait_seconds_total", "Time that lists, counts and searches have waited for their turns.", waited.Seconds())
	send(counter, "log_dropped_lines_total", "Log lines that were dropped: nobody read them, or they could not be written.", float64(n.log.DroppedLines()))

	disk := n.disk.status()
	send(gauge, "disk_free_bytes", "Free space on the disk of data_dir.", float64(disk.Free))
	send(gauge, "disk_low", "1 if less space is free than disk.min_free_mib.", oneIf(disk.Low))
	send(gauge, "disk_reserve_bytes", "Size of the reserve file in data_dir; 0 after the node has deleted it.", float64(disk.Reserved))
	if clock := n.peers.clockOf(n.config.Number); clock != nil {
		send(gauge, "clock_ahead_seconds", "How far the clock of this machine is ahead of the cluster's time; negative if it is behind.", clock.AheadSeconds)
	}

	selfCheck := n.ownSelfCheck()
	send(gauge, "can_start", "1 if the node could start again; otherwise the status has the reason.",
		oneIf(selfCheck.StartProblem == ""))
	send(gauge, "sealing_token_expiry_timestamp_seconds", "When the token for the transit engine ends although the node renews it, "+
		"in seconds since 1970; 0 if no end is known.", float64(max(0, n.sealingToken.known().End.Unix())))
	send(gauge, "sealing_token_due", "1 if the token for the transit engine may end soon, and somebody should replace it.",
		oneIf(!selfCheck.SealingTokenEnds.IsZero() || selfCheck.SealingTokenProblem != ""))
	const expiryHelp = "When the certificate that the node uses expires (node), or the CA that signed it (ca), in seconds since 1970."
	send(gauge, "certificate_expiry_timestamp_seconds", expiryHelp, float64(selfCheck.Certificate.Expires.Unix()), "certificate", "node")
	send(gauge, "certificate_expiry_timestamp_seconds", expiryHelp, float64(selfCheck.Certificate.CAExpires.Unix()), "certificate", "ca")
	if b := selfCheck.Backups; b != nil {
		send(gauge, "backup_interval_seconds", "Time between two scheduled backups: backup.every.", float64(b.EverySeconds))
		if !b.Due.IsZero() {
			send(gauge, "backup_last_success_timestamp_seconds", "When the last good scheduled backup was made, in seconds since 1970; 0 if there is none. "+
				"Missing while there is nothing to back up.", float64(max(0, b.Last.Unix())))
		}
	}

	log := n.audit.Status()
	send(gauge, "audit_writable", "1 if the audit log can be written; otherwise the node rejects calls.", oneIf(log.Err == nil))
	send(gauge, "audit_file", "Number of the newest file of the audit log.", float64(log.File))
	send(gauge, "audit_line", "Number of the last line in the newest file of the audit log.", float64(log.Line))
	send(counter, "audit_missing_total", "Calls without an entry, because the audit log could not be written.", float64(log.MissingCalls))
	n.collectAuditSinks(send)
}

// collectMembers sends what this node knows about the others.
func (n *Node) collectMembers(send sendMetric, view *fsm.View) {
	leader, hasLeader := n.cluster.Leader()
	send(gauge, "has_leader", "1 if this node knows a leader.", oneIf(hasLeader))
	send(gauge, "is_leader", "1 if this node is the leader.", oneIf(leader == n.config.Number))
	send(gauge, "applied_index", "Index of the last Raft log entry that this node has applied.", float64(n.store.AppliedIndex()))
	var voters, votersAlive float64
	alive := map[uint32]bool{}
	for _, m := range n.cluster.Members() {
		voters += oneIf(m.Voter)
		votersAlive += oneIf(m.Voter && m.Alive)
		alive[m.Number] = m.Alive
	}
	send(gauge, "voters", "Members with a vote.", voters)
	send(gauge, "voters_alive", "Members with a vote that answer this node, itself included.", votersAlive)
	if !view.Cluster().Pattern.IsZero() {
		send(gauge, "recovery_units", "Enrolled recovery units. Missing while there is no master key.",
			float64(admin.RecoveryUnits(view)))
	}
	for _, u := range view.Units() {
		if u.UnenrolledBy == (fsm.Digest{}) {
			send(gauge, "unit_missing", "1 if the node of a crypto unit does not answer this node.", oneIf(!alive[u.Number]), "unit", strconv.Itoa(int(u.Number)))
		}
	}
}

// collectKeys sends how many keys there are, and how many of them cannot be used.
func (n *Node) collectKeys(send sendMetric, view *fsm.View) {
	for i, class := range []string{"system_internal", "kms", "ep11"} {
		send(gauge, "blobs", "Encrypted keys in the key store, by class. Each version of a key counts.", float64(view.Cluster().KeyCounts[i]), "class", class)
	}
	if quarantined, err := view.QuarantinedBlobs(); err == nil {
		send(gauge, "blobs_quarantined", "Encrypted keys that administrators have excluded from a rotation, and that are not restored or purged yet.", float64(quarantined))
	}
	send(gauge, "managed_keys_out_of_sync", "Managed keys that stay out of sync; 0 on a node that serves no keys.",
		float64(n.stuckKeys.Load()))
	send(gauge, "keys_set_aside", "Keys and versions that the cluster lacks, in log entries that this node has set aside.",
		float64(n.setAside.lacking.Load()))
	rotation, _ := view.Rotation()
	for _, suspect := range rotation.SuspectBlobs {
		n.damaged.add(suspect.Number)
	}
	if damaged, known := n.countDamagedBlobs(view); known {
		send(gauge, "blobs_undecryptable", "Encrypted keys that this node has tried to decrypt, and cannot.", float64(damaged))
	}
}

// collectRotation sends the state and the progress of the current or last rotation.
func collectRotation(send sendMetric, view *fsm.View) {
	r, _ := view.Rotation()
	send(gauge, "rotation_state", "1 for the state of the current or last master key rotation.", 1, "state", r.State.String())
	send(gauge, "rotation_keys", "Keys that the current or last rotation has to rewrap.", float64(r.Rewrap.KeyCounts.Total()))
	send(gauge, "rotation_keys_rewrapped", "Keys that the current or last rotation has rewrapped.", float64(r.Rewrapped.Total()))
	send(gauge, "rotation_keys_verified", "Rewrapped keys that the current or last rotation has verified.", float64(r.Verified.Total()))
	send(gauge, "rotation_waits_for_people", "1 if the rotation is paused, or is at a step that needs key parts or signatures.", oneIf(
		r.State == fsm.StateLoading && r.Params.Generator == 0 ||
			r.State == fsm.StateCommitting && r.Params.SignedCommit ||
			r.State == fsm.StateRewrapping && r.CurrentThrottle().Paused ||
			r.State == fsm.StateRewrapped && r.Params.SignedActivation))
}

func oneIf(condition bool) float64 {
	if condition {
		return 1
	}
	return 0
}

// damagedBlobs remembers the blobs that this node's crypto unit could not decrypt since the node
// started. So the metric for them stays above 0 until they are repaired, also if nobody uses them
// again. Its methods are safe for concurrent use.
type damagedBlobs struct {
	mu      sync.Mutex
	numbers map[uint64]bool
}

// maxDamagedBlobs limits the memory of damagedBlobs, and the time that count takes.
const maxDamagedBlobs = 1000

// add remembers a blob that may be damaged.
func (d *damagedBlobs) add(number uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.numbers == nil {
		d.numbers = map[uint64]bool{}
	}
	if len(d.numbers) < maxDamagedBlobs {
		d.numbers[number] = true
	}
}

// count tries the blobs again with check, and returns how many are still damaged. It forgets those
// that were repaired, purged or quarantined.
func (d *damagedBlobs) count(view *fsm.View, check func(blob []byte) error) (damaged int) {
	d.mu.Lock()
	numbers := slices.Collect(maps.Keys(d.numbers))
	d.mu.Unlock()
	for _, number := range numbers {
		record, err := view.Blob(view.CurrentEpoch(), number)
		gone := errors.Is(err, fsm.ErrNotFound) || errors.Is(err, fsm.ErrQuarantined)
		if !gone && (err != nil || check(record.Blob) != nil) {
			damaged++
			continue
		}
		d.mu.Lock()
		delete(d.numbers, number)
		d.mu.Unlock()
	}
	return damaged
}

// countDamagedBlobs returns how many blobs this node cannot decrypt. That is not known while the
// crypto unit lacks the master key of the view: the unit may be new, or the view may be old,
// because the node is still applying its log after a start.
func (n *Node) countDamagedBlobs(view *fsm.View) (damaged int, known bool) {
	if n.unitNotReadyReason(view) != "" {
		return 0, false
	}
	return n.damaged.count(view, n.unit.Check), true
}
