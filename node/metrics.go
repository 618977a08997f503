package node

import (
	"net/http"

	gometrics "github.com/hashicorp/go-metrics"
	goprometheus "github.com/hashicorp/go-metrics/prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"tumbler/overload"
)

// metricsHandler serves the metrics of the node and of its libraries. docs/monitoring.md lists them.
func metricsHandler(n *Node) (http.Handler, error) {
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
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), nodeCollector{n})
	return promhttp.HandlerFor(registry, promhttp.HandlerOpts{MaxRequestsInFlight: 4}), nil
}

// nodeCollector implements prometheus.Collector with the node's own metrics.
type nodeCollector struct{ node *Node }

// Describe describes nothing. Then Prometheus does not check the metrics of Collect in advance.
func (nodeCollector) Describe(chan<- *prometheus.Desc) {}

// Collect sends the current values.
func (c nodeCollector) Collect(metrics chan<- prometheus.Metric) {
	n := c.node
	send := func(kind prometheus.ValueType, name, help string, value float64, label ...string) { // label: a name and a value
		var names, values []string
		if len(label) > 0 {
			names, values = label[:1], label[1:]
		}
		metrics <- prometheus.MustNewConstMetric(prometheus.NewDesc("tumbler_"+name, help, names, nil), kind, value, values...)
	}
	const gauge, counter = prometheus.GaugeValue, prometheus.CounterValue
	for _, port := range overload.RegisteredPorts() {
		send(gauge, "connections", "Open connections, by port.", float64(port.Count()), "port", port.Port)
		send(counter, "connections_closed_total", "Connections that this node closed because of a limit, by port.", float64(port.EvictedCount()), "port", port.Port)
	}
	send(counter, "requests_refused_total", "Requests answered with status 429, because too many were running.", float64(n.requests.RejectedCount()))
	send(gauge, "applied_index", "Index of the last Raft log entry that this node has applied.", float64(n.store.AppliedIndex()))
	send(gauge, "ready", "1 if the node does its work; otherwise /readyz has the reason.", oneIf(n.notReadyReason() == ""))
	send(counter, "log_dropped_lines_total", "Log lines that were dropped: nobody read them, or they could not be written.", float64(n.log.droppedLines()))

	disk := n.disk.status()
	send(gauge, "disk_free_bytes", "Free space on the disk of data_dir.", float64(disk.Free))
	send(gauge, "disk_low", "1 if less space is free than disk.min_free_mib.", oneIf(disk.Low))
	send(gauge, "disk_reserve_bytes", "Size of the reserve file in data_dir; 0 after the node has deleted it.", float64(disk.Reserved))
	if clock := n.peers.clockOf(n.config.Number); clock != nil {
		send(gauge, "clock_ahead_seconds", "How far the clock of this machine is ahead of the cluster's time; negative if it is behind.", clock.AheadSeconds)
	}

	log := n.audit.Status()
	send(gauge, "audit_writable", "1 if the audit log can be written; otherwise the node rejects calls.", oneIf(log.Err == nil))
	send(gauge, "audit_file", "Number of the newest file of the audit log.", float64(log.File))
	send(gauge, "audit_line", "Number of the last line in the newest file of the audit log.", float64(log.Line))
	send(counter, "audit_missing_total", "Calls without an entry, because the audit log could not be written.", float64(log.MissingCalls))

	view, err := n.store.View()
	if err != nil {
		return
	}
	defer view.Close()
	for i, class := range []string{"system_internal", "kms", "ep11"} {
		send(gauge, "blobs", "Encrypted keys in the key store, by class. Each version of a key counts.", float64(view.Cluster().KeyCounts[i]), "class", class)
	}
	webhooks, err := n.webhooks.describe(view)
	for _, w := range webhooks {
		send(gauge, "webhook_waiting", "Notifications that the receiver of a webhook has not accepted yet.", float64(w.Waiting), "webhook", w.URL)
		send(gauge, "webhook_failed_attempts", "Failed attempts to send the next notification to a webhook. Only the leader sends.", float64(w.FailedAttempts), "webhook", w.URL)
	}
	if err != nil {
		return
	}
	rotation, ok := view.Rotation()
	send(gauge, "rotation_state", "1 for the state of the current or last master key rotation.", 1, "state", rotation.State.String())
	if ok {
		send(gauge, "rotation_keys_rewrapped", "Keys that the current or last rotation has rewrapped.", float64(rotation.Rewrapped.Total()))
		send(gauge, "rotation_keys", "Keys that the current or last rotation has to rewrap.", float64(rotation.Rewrap.KeyCounts.Total()))
	}
}

func oneIf(condition bool) float64 {
	if condition {
		return 1
	}
	return 0
}
