package compatibility_test

import (
	"fmt"
	"go/ast"
	"go/token"
	"go/types"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/goccy/go-yaml"

	"tumbler/node"
	module "tumbler/pkcs11/client"
	"tumbler/tests/compatibility/dryrun"
)

// A configuration is a kind of YAML file. Its real parser says which keys it takes, so that an
// old name counts although it is no field of a struct.
type configuration struct {
	name    string
	minimal string // has only the required keys
	parse   func([]byte) (any, error)
}

var configurations = []configuration{{
	"node.yaml",
	"{instance: 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10, number: 1, role: operational, data_dir: d, " +
		"tls: {ca: a, cert: b, key: c}, sealing: {key_file: e}}",
	func(text []byte) (any, error) { return node.ParseConfig(text) },
}, {
	"pkcs11.yaml",
	"{nodes: ['localhost:1'], api_key: k}",
	func(text []byte) (any, error) { return module.ParseConfig(text) },
}}

// samples has a value of each type. A key has the type of the first one that it takes.
var samples = []struct {
	kind  string
	value any
}{
	{"string", "word"}, {"boolean", true}, {"duration", "7s"}, {"integer", 7},
	{"list", []any{}}, {"mapping", map[string]any{}},
}

var (
	// decoderError matches an error about a key or a type. The checks of the values come later.
	decoderError = regexp.MustCompile(`\[\d+:\d+\]|invalid duration`)
	keyName      = regexp.MustCompile(`^[a-z][a-z0-9_]*(\.[a-z0-9_]+)*$`)
)

func readConfigurations(t testing.TB, s *dryrun.Source, f facts) {
	tags, texts := namesNearYAML(s)
	for _, c := range configurations {
		parsed, err := c.parse([]byte(c.minimal))
		if err != nil {
			t.Fatalf("%s needs more keys than before: %v", c.name, err)
		}
		if kind := c.kindOf(t, "no_such_key"); kind != "" {
			t.Fatalf("%s seems to take every key: teach decoderError what its errors look like", c.name)
		}
		defaults, keys := settings(t, parsed), keysOf(reflect.TypeOf(parsed), "")
		for _, key := range slices.Concat(keys, texts) {
			kind := c.kindOf(t, key)
			if kind == "" && slices.Contains(keys, key) {
				t.Errorf("%s takes no sample for the key %s", c.name, key)
			} else if kind == "" {
				continue
			}
			f.add("config %s %s: %s", c.name, key, kind)
			delete(tags, key[strings.LastIndex(key, ".")+1:])
			if value := c.defaultOf(t, key, defaults); value != nil {
				f.add("config %s %s: default %v", c.name, key, value)
			}
		}
	}
	for name, position := range tags {
		t.Errorf("%s: no known file has the key %s: add its file to configurations", s.Positions.Position(position), name)
	}
}

// namesNearYAML returns the names in all yaml tags, and the texts that can be keys in the packages
// that use YAML.
func namesNearYAML(s *dryrun.Source) (tags map[string]token.Pos, texts []string) {
	tags = map[string]token.Pos{}
	for _, p := range s.Packages {
		usesYAML := slices.ContainsFunc(p.Imports(), func(p *types.Package) bool { return p.Name() == "yaml" })
		for _, file := range p.Files {
			for n := range ast.Preorder(file) {
				if literal, ok := n.(*ast.BasicLit); ok && literal.Kind == token.STRING {
					text, _ := strconv.Unquote(literal.Value) // the parser has checked it
					if name, _, _ := strings.Cut(reflect.StructTag(text).Get("yaml"), ","); keyName.MatchString(name) {
						tags[name] = literal.Pos()
					} else if usesYAML && keyName.MatchString(text) && !slices.Contains(texts, text) {
						texts = append(texts, text)
					}
				}
			}
		}
	}
	return tags, texts
}

// keysOf returns the paths of the fields in a type, such as webhooks[].url.
func keysOf(t reflect.Type, path string) (keys []string) {
	switch t.Kind() {
	case reflect.Pointer:
		return keysOf(t.Elem(), path)
	case reflect.Slice:
		return keysOf(t.Elem(), path+"[]")
	case reflect.Struct:
		for field := range t.Fields() {
			if name, options, _ := strings.Cut(field.Tag.Get("yaml"), ","); options == "inline" {
				keys = append(keys, keysOf(field.Type, path)...)
			} else if keyName.MatchString(name) {
				key := strings.TrimPrefix(path+"."+name, ".")
				keys = append(append(keys, key), keysOf(field.Type, key)...)
			}
		}
	}
	return keys
}

// with parses the minimal file with one more key.
func (c configuration) with(t testing.TB, key string, value any) (any, error) {
	var file map[string]any
	must(t, yaml.Unmarshal([]byte(c.minimal), &file))
	inner, names := file, strings.Split(key, ".")
	for _, name := range names[:len(names)-1] {
		next, ok := inner[name].(map[string]any)
		if !ok {
			next = map[string]any{}
		}
		if list, isList := strings.CutSuffix(name, "[]"); isList {
			inner[list] = []any{next}
		} else {
			inner[name] = next
		}
		inner = next
	}
	inner[names[len(names)-1]] = value
	text, err := yaml.Marshal(file)
	must(t, err)
	return c.parse(text)
}

// kindOf returns the type of a key, or "" if the file cannot have the key.
func (c configuration) kindOf(t testing.TB, key string) string {
	for _, sample := range samples {
		_, err := c.with(t, key, sample.value)
		if err == nil || !decoderError.MatchString(err.Error()) {
			return sample.kind
		} else if strings.Contains(err.Error(), "unknown field") {
			break
		}
	}
	return ""
}

// defaultOf returns the value that a key has if the file leaves it out, or nil. For an old name it
// is the default of the one setting that the key changes.
func (c configuration) defaultOf(t testing.TB, key string, defaults map[string]any) any {
	var given map[string]any
	must(t, yaml.Unmarshal([]byte(c.minimal), &given))
	if value, ok := defaults[key]; ok {
		if _, isGiven := settings(t, given)[key]; isGiven || value == "" {
			return nil
		}
		return value
	}
	for _, sample := range samples[:4] {
		parsed, err := c.with(t, key, sample.value)
		if err != nil && decoderError.MatchString(err.Error()) {
			continue
		}
		changed := settings(t, parsed)
		maps.DeleteFunc(changed, func(key string, value any) bool { return fmt.Sprint(defaults[key]) == fmt.Sprint(value) })
		for successor := range changed {
			if _, ok := defaults[successor]; ok && len(changed) == 1 {
				return c.defaultOf(t, successor, defaults)
			}
		}
		break
	}
	return nil
}

// settings returns the values of a configuration by the paths of their keys.
func settings(t testing.TB, config any) map[string]any {
	text, err := yaml.Marshal(config)
	must(t, err)
	var tree map[string]any
	must(t, yaml.Unmarshal(text, &tree))
	flat := map[string]any{}
	for key, value := range tree {
		if inner, ok := value.(map[string]any); ok {
			for name, value := range settings(t, inner) {
				flat[key+"."+name] = value
			}
		} else {
			flat[key] = value
		}
	}
	return flat
}
