// Package nodesettings prints the settings that the cluster remembers of a node, as flags and YAML
// for a new node. It applies none of them: a node can lie, so the operator decides.
package nodesettings

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/operation/safeguard"
	"tumbler/label"
)

// Print names the settings that the successor of a node needs, or with the number 0 those of all
// removed nodes. It prints nothing if there are none, and a warning if the cluster does not answer.
func Print(ctx context.Context, admin *client.Client, w io.Writer, oldNumber uint32) {
	status, err := admin.Status(ctx)
	if err != nil {
		command.PrintWarning(w, "cannot read the settings of the old node: %v. Run `tumbler cluster settings`", err)
		return
	}
	Write(w, slices.DeleteFunc(Of(status), func(s client.Setting) bool {
		if s.Name == safeguard.Backups && slices.Equal(s.Values, []string{"every=24h0m0s", "keep=7", "new_keys_within=10s"}) {
			return true // `tumbler setup` writes these, and the status names a node without a schedule
		}
		if oldNumber == 0 {
			return slices.ContainsFunc(status.Members, func(m client.Member) bool { return m.Number == s.Node })
		}
		return s.Node != oldNumber
	}))
}

// Of returns the settings in a status, by node and name. It adds the last reports of the members,
// since a cluster remembers nothing until its upgrade is final.
func Of(status client.Status) []client.Setting {
	all := slices.Clone(status.Settings)
	for _, m := range status.Members {
		if m.Setup == nil {
			continue
		}
		for _, s := range m.Setup.Settings {
			s.Node = m.Number
			all = append(all, s)
		}
	}
	key := func(s client.Setting) string { return fmt.Sprintf("%010d %s", s.Node, s.Name) }
	slices.SortStableFunc(all, func(a, b client.Setting) int { return strings.Compare(key(a), key(b)) })
	return safeguard.Clean(slices.CompactFunc(all, func(a, b client.Setting) bool { return key(a) == key(b) }))
}

// Write prints results of Of.
func Write(w io.Writer, settings []client.Setting) {
	var last client.Setting
	hasAddress := false
	for _, s := range settings {
		if s.Node != last.Node {
			command.PrintLine(w, "SETTINGS OF NODE %d (a new node does not get them by itself)", s.Node)
			last = client.Setting{}
		}
		kind, name, _ := strings.Cut(s.Name, ":")
		if kind != safeguard.KindOf(last.Name) {
			fmt.Fprintln(w, headings[kind])
		}
		switch kind {
		case safeguard.Bucket:
			writeFlags(w, s.Values)
		case safeguard.Backups:
			writeYAML(w, "  ", s.Values)
		case safeguard.AuditSink:
			writeYAML(w, "  - ", append([]string{"name=" + name}, s.Values...))
		case safeguard.Webhook:
			writeYAML(w, "  - ", s.Values)
		}
		last, hasAddress = s, hasAddress || kind != safeguard.Backups
	}
	if hasAddress {
		command.PrintLine(w, "A node has reported these addresses: use them only if they are yours.")
		command.PrintLine(w, "Fill in each FILE and PATH. Restart a node after a change of its node.yaml.")
	}
}

var headings = map[string]string{
	safeguard.Backups:   "# In node.yaml, the section backup needs these values:",
	safeguard.Bucket:    "# For the bucket, run this on the node when it is set up:",
	safeguard.AuditSink: "# In node.yaml:\naudit_sinks:",
	safeguard.Webhook:   "# In node.yaml:\nwebhooks:",
}

func writeFlags(w io.Writer, values []string) {
	words := []string{"sudo tumbler setup"}
	for _, pair := range values {
		switch key, value, _ := strings.Cut(pair, "="); key {
		case "url":
			words[0] += " --bucket " + label.ShellQuote(value)
		case "name-in-host":
			words = append(words, "--bucket-"+key)
		default:
			words = append(words, "--bucket-"+key+" "+label.ShellQuote(value))
		}
	}
	fmt.Fprintln(w, strings.Join(words, " \\\n    "))
}

// writeYAML prints a mapping, whose first line begins with indent.
func writeYAML(w io.Writer, indent string, values []string) {
	for _, pair := range values {
		key, value, _ := strings.Cut(pair, "=")
		if key == "name" || strings.ContainsAny(value, ":[]") {
			value = `"` + value + `"`
		}
		command.PrintLine(w, "%s%s: %s", indent, key, value)
		indent = strings.Repeat(" ", len(indent))
	}
}
