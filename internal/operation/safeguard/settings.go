package safeguard

import (
	"regexp"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/fsm"
)

// The kinds of gaps. The first four are also the kinds of settings.
const (
	Backups       = "backups"
	Bucket        = "bucket"
	AuditSink     = "audit-sink"
	Webhook       = "webhook"
	StandingOrder = "standing-order"
	OneDisk       = "one-disk"
)

// File stands for the name of a file. A lying node could otherwise advise a new node to send its
// sealing key as a token.
const File = "FILE"

var (
	keysOf = map[string][]string{
		Backups:   {"every", "keep", "new_keys_within"},
		Bucket:    {"url", "endpoint", "region", "name-in-host", "encryption", "kms-key", "credentials", "ca"},
		AuditSink: {"type", "address", "header", "overlap", "ca", "cert", "key", "token_file"},
		Webhook:   {"url", "secret_file", "ca"},
	}
	fileKeys = []string{"credentials", "ca", "cert", "key", "token_file", "secret_file"}

	validName  = regexp.MustCompile(`^(backups|bucket|(audit-sink|webhook):[\w.:-]+)$`)
	validValue = regexp.MustCompile(`^[\w\[][\w.:/\[\]-]*$`)
)

const maxLength = 400 // of a name or a value, in bytes

// KindOf returns the kind in the name of a setting or gap.
func KindOf(name string) string {
	kind, _, _ := strings.Cut(name, ":")
	return kind
}

// IsName reports whether a gap can have this name.
func IsName(name string) bool { return name == StandingOrder || name == OneDisk || isSetting(name) }

func isSetting(name string) bool { return len(name) <= maxLength && validName.MatchString(name) }

// Clean returns only what people can safely paste: known settings and keys, plain values, and File
// in place of each file.
func Clean(settings []client.Setting) (out []client.Setting) {
	for _, s := range settings {
		if !isSetting(s.Name) {
			continue
		}
		clean := client.Setting{Node: s.Node, Name: s.Name}
		for _, key := range keysOf[KindOf(s.Name)] {
			at := slices.IndexFunc(s.Values, func(pair string) bool { return strings.HasPrefix(pair, key+"=") })
			if at < 0 {
				continue
			}
			value := s.Values[at][len(key)+1:]
			if value != "" && slices.Contains(fileKeys, key) {
				value = File
			}
			if len(value) <= maxLength && validValue.MatchString(value) {
				clean.Values = append(clean.Values, key+"="+value)
			}
		}
		out = append(out, clean)
	}
	return out
}

// Notes returns the commands with which the leader records what is new in a node's report. A
// setting that the node no longer has stays in the state, as a gap.
func Notes(v *fsm.View, node uint32, reported []client.Setting) (notes []*fsm.NoteSetting, err error) {
	u, _ := v.Unit(node)
	if c := v.Cluster(); len(reported) == 0 || !u.IsEnrolled() || c.Practice || c.FeatureLevel < fsm.ProposalLevel {
		return nil, nil
	}
	setup, err := v.Setup()
	if err != nil {
		return nil, err
	}
	room := fsm.MaxNodeSettings - setup.Count(node)
	for _, s := range Clean(reported[:min(len(reported), fsm.MaxNodeSettings)]) {
		now := fsm.NodeSetting{ID: fsm.SettingID{Node: node, Name: s.Name}, Role: u.Role, Enrolled: enrolledBy(v, u), Values: s.Values}
		at := slices.IndexFunc(setup.Settings, func(old fsm.NodeSetting) bool { return old.ID == now.ID })
		switch {
		case at < 0 && room > 0:
			room--
			notes = append(notes, &fsm.NoteSetting{Setting: now, Replaces: predecessor(v, setup, now)})
		case at >= 0 && (setup.Settings[at].Enrolled != now.Enrolled || !slices.Equal(setup.Settings[at].Values, now.Values)):
			notes = append(notes, &fsm.NoteSetting{Setting: now})
		}
	}
	return notes, nil
}

// predecessor returns a removed node whose setting a later node of its role takes over, or 0.
func predecessor(v *fsm.View, setup fsm.Setup, s fsm.NodeSetting) uint32 {
	for _, old := range setup.Settings {
		if u, _ := v.Unit(old.ID.Node); !u.IsEnrolled() && old.ID.Name == s.ID.Name && old.Role == s.Role && old.Enrolled < s.Enrolled {
			return old.ID.Node
		}
	}
	return 0
}

// enrolledBy returns the number of the order that enrolled a unit, or 0 if there is no such order.
func enrolledBy(v *fsm.View, u fsm.Unit) uint64 {
	record, _ := v.Order(u.EnrolledBy)
	return record.Number
}
