package node

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/goccy/go-yaml"
	"github.com/goccy/go-yaml/ast"

	"tumbler/api/client"
)

// A keyAlias is a key that an earlier release had in its configuration file.
type keyAlias struct {
	name      string
	successor string            // "" if the key has no effect any more
	field     func(*Config) any // returns a pointer to the field for the value; nil ignores the value
	advice    string            // for a key without a successor
}

// keyAliases has every key that was replaced. To rename a key, add a row here and one to
// docs/reference/compatibility.md. Never remove a row.
var keyAliases = []keyAlias{
	{name: "key_parts_by_one_administrator", successor: "allow_single_custodian",
		field: func(c *Config) any { return &c.AllowSingleCustodian }},
	{name: "listen.health_loopback_plaintext", successor: "listen.health",
		field: func(c *Config) any { return &c.Listen.Health }},
	{name: "disk.low_mib", successor: "disk.min_free_mib",
		field: func(c *Config) any { return &c.Disk.MinFree }},
	{name: "timeouts.client", successor: "rewrap.max_client_latency",
		field: func(c *Config) any { return &c.Rewrap.MaxClientLatency }},
	{name: "listen.gossip", advice: "gossip goes through the port listen.cluster",
		field: func(c *Config) any { return &c.gossipPort }},
	{name: "gossip", advice: "the certificates of the nodes protect gossip, so gossip.key_file is not read"},
}

// Warnings returns a line for each key in the file that a release has replaced, with what to write
// instead, and for each path that may not mean what its author thinks.
func (c Config) Warnings() []string { return slices.Clone(c.warnings) }

// decode decodes the next YAML document into c, which has the defaults. Old keys leave the document
// first, so that the decoder can still reject unknown keys with their line.
func (c *Config) decode(decoder *yaml.Decoder) error {
	var document ast.Node
	if err := decoder.Decode(&document); err != nil || document == nil {
		return err
	}
	respellDurations(document, reflect.TypeFor[Config]())
	values := map[string]ast.Node{}
	for _, a := range keyAliases {
		if parent, n := findKey(document, a.name); parent != nil {
			values[a.name] = parent.Values[n].Value
			parent.Values = slices.Delete(parent.Values, n, n+1)
		}
	}
	if err := decoder.DecodeFromNode(document, c); err != nil {
		return err
	}
	for _, a := range keyAliases {
		if node, given := values[a.name]; given {
			if err := c.applyAlias(a, decoder, node, document); err != nil {
				return err
			}
		}
	}
	if _, given := values["gossip"]; given { // format 0 required this key
		c.applyFormat0Defaults()
	}
	return nil
}

// applyAlias sets the field of an old key to the value in node, and adds the warning.
func (c *Config) applyAlias(a keyAlias, decoder *yaml.Decoder, node, document ast.Node) error {
	if a.successor == "" {
		c.warnings = append(c.warnings, fmt.Sprintf("%s is no longer needed: %s. Remove the key", a.name, a.advice))
	} else {
		c.warnings = append(c.warnings, fmt.Sprintf("%s has a new name: write %s", a.name, a.successor))
	}
	if a.field == nil || node.Type() == ast.NullType {
		return nil
	}
	field := reflect.ValueOf(a.field(c)).Elem()
	value := reflect.New(field.Type())
	if err := decoder.DecodeFromNode(node, value.Interface()); err != nil {
		return err
	}
	if both, _ := findKey(document, a.successor); both != nil && !reflect.DeepEqual(field.Interface(), value.Elem().Interface()) {
		return &ConfigError{a.name, fmt.Sprintf("is the old name of %s, which has another value: remove %s", a.successor, a.name)}
	}
	field.Set(value.Elem())
	return nil
}

// applyFormat0Defaults reads a file of format 0 as that release did: 0 and "" mean the default.
// That release had no port for GREP11, and another node on the machine may use today's default. So
// GREP11 gets the port that gossip no longer needs.
func (c *Config) applyFormat0Defaults() {
	d := defaults()
	setDefault(&c.Sealing.Type, d.Sealing.Type)
	setDefault(&c.Disk.MinFree, d.Disk.MinFree)
	setDefault(&c.Disk.Reserve, d.Disk.Reserve)
	setDefault(&c.Timeouts.Heartbeat, d.Timeouts.Heartbeat)
	setDefault(&c.Timeouts.Election, d.Timeouts.Election)
	setDefault(&c.Timeouts.Lease, d.Timeouts.Lease)
	setDefault(&c.Timeouts.Fence, d.Timeouts.Fence)
	setDefault(&c.Rewrap.MaxClientLatency, d.Rewrap.MaxClientLatency)
	setDefault(&c.Log.Level, d.Log.Level)
	setDefault(&c.Log.Format, d.Log.Format)

	free := cmp.Or(c.gossipPort, DefaultPort(c.Number)+2)
	if c.Listen.GREP11 == 0 && free != cmp.Or(c.Listen.API, DefaultPort(c.Number))+client.GREP11PortOffset {
		c.Listen.GREP11 = free
		c.warnings = append(c.warnings, fmt.Sprintf("GREP11 uses the former port of gossip: set listen.grep11 to %d before you remove the keys of gossip", free))
	}
}

// findKey returns the mapping that has a key such as listen.api, and the key's place in it. The
// mapping is nil if the document does not have the key.
func findKey(node ast.Node, path string) (*ast.MappingNode, int) {
	if anchor, ok := node.(*ast.AnchorNode); ok {
		node = anchor.Value
	}
	mapping, ok := node.(*ast.MappingNode)
	if !ok || path == "" {
		return nil, 0
	}
	name, rest, nested := strings.Cut(path, ".")
	for n, entry := range mapping.Values {
		if key, ok := entry.Key.(*ast.StringNode); !ok || key.Value != name {
			continue
		}
		if nested {
			return findKey(entry.Value, rest)
		}
		return mapping, n
	}
	return nil, 0
}
