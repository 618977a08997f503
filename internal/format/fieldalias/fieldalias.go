// Package fieldalias adds the JSON fields of earlier releases to the answers of /admin/v1, and to
// the output of commands. To an old program a missing field would mean "no problems" or "the
// rotation has ended". docs/reference/compatibility.md lists the fields.
package fieldalias

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"tumbler/api/client"
)

// An alias is a field that a document had in an earlier release. The document has it after its
// successor.
type alias struct {
	in             string // path to the object, such as node.disk; it passes through lists
	old, successor string
	convert        func(json.RawMessage) any // nil: the value is the same. It returns nil for no field
}

var statusFields = []alias{
	{old: "retired", successor: "retired_keys"},
	{in: "node", old: "converged", successor: "reconciled"},
	{in: "node.disk", old: "low_mark", successor: "min_free"},
	{in: "cluster", old: "initialised", successor: "initialized"},
	{in: "service", old: "refused", successor: "blocked_operations"},
	{in: "rotation", old: "waiting", successor: "waiting_for"},
}

var rotationFields = []alias{
	{old: "open", successor: "state", convert: isOpen},
	{old: "waiting", successor: "waiting_for"},
	{old: "pace", successor: "throttle"},
	{old: "blocked", successor: "suspect_blobs"},
	{old: "refused", successor: "blocked_operations"},
	{in: "order", old: "retire", successor: "retired_key"},
	{in: "units", old: "awaited", successor: "awaited_statement"},
}

var unitFields = []alias{
	{old: "address", successor: "api_address"},
	{old: "retired", successor: "retired_keys"},
}

// byType has every field that was replaced, by the Go type of the whole document. It names the
// types, since this package cannot import those of the commands. Never remove a row.
var byType = map[string][]alias{
	"client.Status":         statusFields,
	"client.RotationStatus": rotationFields,
	"client.Rotations":      below("rotations", rotationFields),
	"client.Receipt":        {{old: "receipt", successor: "evidence"}},
	"client.DryRun": {
		{old: "opened", successor: "decrypted"},
		{old: "unopenable", successor: "undecryptable"},
		{old: "refusals", successor: "problems"},
	},
	"client.DigestReport":  {{in: "nodes", old: "differ", successor: "diverged"}},
	"client.Units":         below("units", unitFields),
	"client.UnitResult":    below("unit", unitFields),
	"client.ZeroizeResult": {{old: "former_identity", successor: "previous_identity"}},
	"client.APIKeys":       {{in: "api_keys", old: "role", successor: "grants", convert: roleOfGrants}},

	// Only commands print these.
	"cluster.report":                 statusFields,
	"cluster.savedBackup":            {{in: "manifest", old: "made", successor: "created_at"}},
	"cluster.restoredCluster":        {{old: "archive", successor: "backup"}},
	"ceremony.zeroizedUnits":         {{in: "units", old: "former_identity", successor: "previous_identity"}},
	"ceremony.changedAdministrators": {{old: "late", successor: "digest", convert: noUnits}},
	"ceremony.destroyedKey":          {{old: "late", successor: "pattern", convert: noUnits}},
	"registers.LoadResult":           {{old: "awaited", successor: "missing"}},
	"rotation.checkedReceipt": {
		{old: "census", successor: "key_counts"},
		{old: "settled", successor: "quarantined"},
		{old: "silent", successor: "unconfirmed"},
	},
	"*order.Administrators": {
		{old: "Signature", successor: "SignatureThreshold"},
		{old: "Revocation", successor: "RevocationThreshold"},
	},
}

func below(field string, aliases []alias) (moved []alias) {
	for _, a := range aliases {
		a.in = strings.TrimSuffix(field+"."+a.in, ".")
		moved = append(moved, a)
	}
	return moved
}

func isOpen(value json.RawMessage) any {
	var state string
	return json.Unmarshal(value, &state) == nil && !client.Finished(state)
}

// noUnits returns the crypto units that are late. If there are any, the command fails instead.
func noUnits(json.RawMessage) any { return []uint32{} }

func roleOfGrants(value json.RawMessage) any {
	var grants []client.Grant
	if json.Unmarshal(value, &grants) != nil || onlyRole(grants) == "" {
		return nil
	}
	return onlyRole(grants)
}

// Add returns what to encode for a document: the document with its old fields.
func Add(document any) any {
	aliases := byType[fmt.Sprintf("%T", document)]
	if len(aliases) == 0 {
		return document
	}
	var encoded bytes.Buffer
	encoder := json.NewEncoder(&encoded)
	encoder.SetEscapeHTML(false) // the caller's encoder decides that
	if encoder.Encode(document) != nil {
		return document // encoding it fails again
	}
	return addFields(encoded.Bytes(), "", aliases)
}

// addFields adds the old fields to value, which is at path in the document, and to the objects in
// it. It keeps the order of the fields. value is valid JSON, so neither decoding nor encoding
// fails.
func addFields(value json.RawMessage, path string, aliases []alias) json.RawMessage {
	hasAliases := slices.ContainsFunc(aliases, func(a alias) bool { return path == "" || strings.HasPrefix(a.in+".", path+".") })
	if !hasAliases || value[0] != '[' && value[0] != '{' {
		return value
	}
	decoder := json.NewDecoder(bytes.NewReader(value))
	start, _ := decoder.Token()
	var parts [][]byte
	addField := func(name, value any) {
		key, _ := json.Marshal(name)
		parts = append(parts, fmt.Appendf(nil, "%s:%s", key, value))
	}
	for decoder.More() {
		var inner json.RawMessage
		if start == json.Delim('[') {
			_ = decoder.Decode(&inner)
			parts = append(parts, addFields(inner, path, aliases))
			continue
		}
		name, _ := decoder.Token()
		_ = decoder.Decode(&inner)
		addField(name, addFields(inner, strings.TrimPrefix(fmt.Sprint(path, ".", name), "."), aliases))
		for _, a := range aliases {
			switch {
			case a.in != path || a.successor != name:
			case a.convert == nil:
				addField(a.old, inner)
			default:
				if old := a.convert(inner); old != nil {
					encoded, _ := json.Marshal(old)
					addField(a.old, encoded)
				}
			}
		}
	}
	end, _ := decoder.Token()
	return fmt.Appendf(nil, "%v%s%v", start, bytes.Join(parts, []byte(",")), end)
}
