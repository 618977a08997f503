package admin

import (
	"encoding/json"
	"reflect"
	"slices"
	"strings"

	"tumbler/api/client"
)

// A fieldAlias is a field that an answer had in an earlier release. The answer has it beside its
// successor: to an old client a missing field would mean "no problems" or "the rotation has ended".
type fieldAlias struct {
	in             string // path to the object, such as node.disk; it passes through lists
	old, successor string
	convert        func(json.RawMessage) any // nil: the value is the same. It returns nil for no field
}

var rotationFields = []fieldAlias{
	{old: "open", successor: "state", convert: isOpen},
	{old: "waiting", successor: "waiting_for"},
	{old: "pace", successor: "throttle"},
	{old: "blocked", successor: "suspect_blobs"},
	{old: "refused", successor: "blocked_operations"},
	{in: "order", old: "retire", successor: "retired_key"},
	{in: "units", old: "awaited", successor: "awaited_statement"},
}

var unitFields = []fieldAlias{
	{old: "address", successor: "api_address"},
	{old: "retired", successor: "retired_keys"},
}

// fieldAliases has every field that was replaced, by the type of the answer. Never remove a row.
var fieldAliases = map[reflect.Type][]fieldAlias{
	reflect.TypeFor[client.Status](): {
		{old: "retired", successor: "retired_keys"},
		{in: "node", old: "converged", successor: "reconciled"},
		{in: "node.disk", old: "low_mark", successor: "min_free"},
		{in: "cluster", old: "initialised", successor: "initialized"},
		{in: "service", old: "refused", successor: "blocked_operations"},
		{in: "rotation", old: "waiting", successor: "waiting_for"},
	},
	reflect.TypeFor[client.RotationStatus](): rotationFields,
	reflect.TypeFor[client.Rotations]():      below("rotations", rotationFields),
	reflect.TypeFor[client.Receipt]():        {{old: "receipt", successor: "evidence"}},
	reflect.TypeFor[client.DryRun](): {
		{old: "opened", successor: "decrypted"},
		{old: "unopenable", successor: "undecryptable"},
		{old: "refusals", successor: "problems"},
	},
	reflect.TypeFor[client.DigestReport]():  {{in: "nodes", old: "differ", successor: "diverged"}},
	reflect.TypeFor[client.Units]():         below("units", unitFields),
	reflect.TypeFor[client.UnitResult]():    below("unit", unitFields),
	reflect.TypeFor[client.ZeroizeResult](): {{old: "former_identity", successor: "previous_identity"}},
	reflect.TypeFor[client.APIKeys]():       {{in: "api_keys", old: "role", successor: "grants", convert: onlyRole}},
}

func below(field string, aliases []fieldAlias) (moved []fieldAlias) {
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

// onlyRole returns the role of an API key that has one role, without a limit.
func onlyRole(value json.RawMessage) any {
	var grants []client.Grant
	if json.Unmarshal(value, &grants) != nil || len(grants) != 1 || grants[0].String() != grants[0].Role {
		return nil
	}
	return grants[0].Role
}

// withOldFields returns what to encode for an answer.
func withOldFields(answer any) any {
	aliases := fieldAliases[reflect.TypeOf(answer)]
	if len(aliases) == 0 {
		return answer
	}
	encoded, err := json.Marshal(answer)
	if err != nil {
		return answer // encoding it fails again
	}
	return addFields(encoded, "", aliases)
}

// addFields adds the old fields to value, which is at path in the answer, and to the objects in it.
// value is valid JSON, so neither decoding nor encoding fails.
func addFields(value json.RawMessage, path string, aliases []fieldAlias) json.RawMessage {
	if !slices.ContainsFunc(aliases, func(a fieldAlias) bool { return path == "" || strings.HasPrefix(a.in+".", path+".") }) {
		return value
	}
	switch value[0] {
	case '[':
		var list []json.RawMessage
		_ = json.Unmarshal(value, &list)
		for n := range list {
			list[n] = addFields(list[n], path, aliases)
		}
		value, _ = json.Marshal(list)
	case '{':
		var object map[string]json.RawMessage
		_ = json.Unmarshal(value, &object)
		for name, inner := range object {
			object[name] = addFields(inner, strings.TrimPrefix(path+"."+name, "."), aliases)
		}
		for _, a := range aliases {
			switch successor := object[a.successor]; {
			case a.in != path || successor == nil:
			case a.convert == nil:
				object[a.old] = successor
			default:
				if old := a.convert(successor); old != nil {
					object[a.old], _ = json.Marshal(old)
				}
			}
		}
		value, _ = json.Marshal(object)
	}
	return value
}
