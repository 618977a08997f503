package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/operation/safeguard"
	"tumbler/internal/retry"
	"tumbler/node/internal/auditsink"
)

// settings returns what a node that replaces this one needs too. See client.Setting.
func (c Config) settings() []client.Setting {
	var all []client.Setting
	add := func(name string, values ...string) {
		all = append(all, client.Setting{Node: c.Number, Name: name, Values: values})
	}
	if b := c.Backup; b != nil {
		add(safeguard.Backups, "every="+unlessZero(b.Every), "keep="+unlessZero(b.Keep), "new_keys_within="+b.NewKeysWithin.String())
		if k := b.Bucket; k != nil {
			add(safeguard.Bucket, "url="+k.forSchedule().URL(k.Prefix), "endpoint="+k.Endpoint, "region="+k.Region, "ca="+k.CA,
				"credentials="+k.CredentialsFile, "name-in-host="+unlessZero(k.NameInHost), "encryption="+k.Encryption, "kms-key="+k.KMSKey)
		}
	}
	for _, s := range c.AuditSinks {
		if s.Type == auditsink.HTTP {
			_, s.Address = withoutPath(s.Address)
		}
		add(safeguard.AuditSink+":"+s.Name, "type="+s.Type, "address="+s.Address, "header="+s.Header, "overlap="+unlessZero(s.Overlap),
			"ca="+s.CA, "cert="+s.Cert, "key="+s.Key, "token_file="+s.TokenFile)
	}
	for i, name := range c.webhookNames() {
		w := c.Webhooks[i]
		_, address := withoutPath(w.URL)
		add(name, "url="+address, "secret_file="+w.SecretFile, "ca="+w.CA)
	}
	return safeguard.Clean(all)
}

func unlessZero[T comparable](value T) string {
	if value == *new(T) {
		return ""
	}
	return fmt.Sprint(value)
}

// withoutPath returns the host of a URL, and the URL with PATH in place of its path and query,
// which can be a credential.
func withoutPath(address string) (host, short string) {
	u, err := url.Parse(address)
	if err != nil {
		return "", ""
	}
	if short = u.Scheme + "://" + u.Host; strings.Trim(u.Path, "/")+u.RawQuery != "" {
		short += "/PATH"
	}
	return u.Hostname(), short
}

var notInName = regexp.MustCompile(`[^\w.:-]`)

// webhookNames returns the name of each webhook's setting. Further ones of a host get a number.
func (c Config) webhookNames() (names []string) {
	seen := map[string]int{}
	for _, w := range c.Webhooks {
		host, _ := withoutPath(w.URL)
		name := safeguard.Webhook + ":" + notInName.ReplaceAllString(strings.ToLower(host), "_")
		if seen[name]++; seen[name] > 1 {
			name += fmt.Sprint("_", seen[name])
		}
		names = append(names, name)
	}
	return names
}

// A receiver is stuck after half a minute of failures, so that its restart causes no warning.
const (
	maxSinkFailing     = 30 * time.Second
	maxSinkLag         = 5 * time.Minute // as in the alert
	maxWebhookAttempts = 5               // the pauses between them double, from one second
)

// setupReport describes this node's settings and their receivers.
func (n *Node) setupReport(view *fsm.View) *client.NodeSetup {
	out := &client.NodeSetup{Settings: n.settings, OneDisk: n.backups.hasOneDisk.Load()}
	for _, s := range n.auditSinks.Status() {
		if s.Failing > maxSinkFailing || s.Lag > maxSinkLag {
			out.Stuck = append(out.Stuck, safeguard.AuditSink+":"+s.Name)
		}
	}
	webhooks, _ := n.webhooks.Describe(view) // a damaged store has its own warning
	for i, w := range webhooks {
		if w.Waiting > 0 && w.FailedAttempts > maxWebhookAttempts {
			out.Stuck = append(out.Stuck, n.config.webhookNames()[i])
		}
	}
	return out
}

// recordSettings brings the settings of all members into the state, while this node is the leader.
func (n *Node) recordSettings(ctx context.Context) {
	for retry.Sleep(ctx, peerInterval) {
		if !n.replica.isLeader() {
			continue
		}
		err := n.recordSettingsOf(ctx, n.config.Number, n.settings)
		for _, r := range n.peers.allReports() {
			if setup := r.SelfCheck.Setup; setup != nil && !r.old {
				err = errors.Join(err, n.recordSettingsOf(ctx, r.Number, setup.Settings))
			}
		}
		if err != nil {
			n.log.Debug("cannot record the settings of a node, will try again", "error", err)
		}
	}
}

func (n *Node) recordSettingsOf(ctx context.Context, number uint32, settings []client.Setting) error {
	view, err := n.store.View()
	if err != nil {
		return err
	}
	notes, err := safeguard.Notes(view, number, settings)
	view.Close()
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	for _, note := range notes {
		if _, err := n.replica.Propose(ctx, note); err != nil {
			return err
		}
	}
	return err
}

// collectSafeguards sends the margin and the gaps.
func (n *Node) collectSafeguards(send sendMetric, view *fsm.View) {
	if view.Cluster().Pattern.IsZero() {
		return
	}
	var operational float64
	for _, u := range view.Units() {
		operational += oneIf(u.IsEnrolled() && u.Role != fsm.RoleRecovery)
	}
	margin := cmp.Or(n.administration.Margin(view), &client.Margin{})
	send(gauge, "failures_tolerated", "How many more nodes can fail, whichever they are, while keys are still served.", float64(margin.Failures))
	send(gauge, "operational_units", "Enrolled operational units.", operational)
	send(gauge, "operational_units_ready", "Operational units that serve keys.", float64(margin.Serving))
	gaps, err := safeguard.Gaps(view, adminCluster{n.cluster, n}.Members())
	if err != nil {
		return
	}
	counts := map[string]float64{}
	for _, g := range gaps {
		counts[safeguard.KindOf(g.Name)]++
	}
	send(gauge, "backups_on_one_disk", "1 if all backups and their sealing key are on one disk, and no operator has accepted that.", counts[safeguard.OneDisk])
	send(gauge, "standing_order_ended", "1 if the standing order has ended, and nobody has said that this is intended.", counts[safeguard.StandingOrder])
	for _, kind := range []string{safeguard.Backups, safeguard.Bucket, safeguard.AuditSink, safeguard.Webhook} {
		send(gauge, "settings_missing", "Settings that a node had, and that it or its successor lacks.", counts[kind], "kind", kind)
	}
}
