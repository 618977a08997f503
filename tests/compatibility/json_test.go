package compatibility_test

import (
	"cmp"
	"go/ast"
	"go/types"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"tumbler/tests/compatibility/dryrun"
)

// A shape has the lines "path: type" of one JSON document, such as ".keys[].id: string".
type shape []string

const (
	optional        = ", optional" // ends the line of a field that can be missing
	unknownDocument = ".: any"     // the only line if nothing is known
)

func shapeOf(v dryrun.Value) shape {
	var s shape
	s.walk("", "", dryrun.Type{}, v, nil)
	slices.Sort(s)
	return slices.Compact(s)
}

// walk adds the lines for a place with the type t and the value v. above has the types on the way
// to it. The value matters for the keys of maps and the types in interfaces.
func (s *shape) walk(path, suffix string, t dryrun.Type, v dryrun.Value, above []types.Type) {
	leaf := func(kind string) { *s = append(*s, cmp.Or(path, ".")+": "+kind+suffix) }
	if !t.IsConcrete() {
		if !slices.ContainsFunc(v, func(one dryrun.One) bool { return one.Type.IsConcrete() || one.Data == dryrun.Nil{} }) {
			leaf("any")
		}
		for _, one := range v {
			if one.Type.IsConcrete() {
				s.walk(path, suffix, one.Type, dryrun.Value{one}, above)
			}
		}
		return
	}
	if named, ok := t.Type.(*types.Named); ok {
		if slices.Contains(above, t.Type) {
			leaf("as above")
			return
		} else if named.Obj().Name() == "RawMessage" {
			leaf("any")
			return
		}
		above = append(slices.Clip(above), t.Type)
	}
	if hasMethod(t, "MarshalText") {
		leaf("string")
		return
	}
	switch u := t.Underlying().(type) {
	case *types.Basic:
		leaf(map[types.BasicInfo]string{
			types.IsBoolean: "boolean", types.IsInteger: "integer", types.IsFloat: "number", types.IsString: "string",
		}[u.Info()&(types.IsBoolean|types.IsInteger|types.IsFloat|types.IsString)])
	case *types.Pointer:
		s.walk(path, suffix, t.Inner(u.Elem()), v, above)
	case *types.Array:
		s.walk(path+"[]", suffix, t.Inner(u.Elem()), nil, above)
	case *types.Slice:
		if types.Identical(u.Elem(), types.Typ[types.Byte]) {
			leaf("base64")
			return
		}
		elements, _ := v.Elements()
		s.walk(path+"[]", suffix, t.Inner(u.Elem()), dryrun.Join(elements...), above)
	case *types.Map:
		for _, one := range dryrun.Join(v) {
			if o, ok := one.Data.(*dryrun.Object); ok {
				for _, key := range o.Keys {
					s.walk(path+"."+key, suffix, t.Inner(u.Elem()), o.Get(key), above)
				}
			} else if element := t.Inner(u.Elem()); one.Data == nil || element.IsConcrete() && len(v) < 2 {
				s.walk(path+"."+dryrun.UnknownKey, suffix, element, nil, above)
			}
		}
	case *types.Struct:
		if hasMethod(t, "UnmarshalJSON") && u.NumFields() > 0 { // such types check the value of their first field
			s.walk(path, suffix, t.Inner(u.Field(0).Type()), nil, above)
			return
		}
		s.walkStruct(path, suffix, t, v, above, nil)
	}
}

// walkStruct adds the fields of a struct, except those that an outer struct hides.
func (s *shape) walkStruct(path, suffix string, t dryrun.Type, v dryrun.Value, above []types.Type, hidden []string) {
	u := t.Underlying().(*types.Struct)
	var embedded []*types.Var
	for i := range u.NumFields() {
		field, tag := u.Field(i), reflect.StructTag(u.Tag(i)).Get("json")
		name, options, _ := strings.Cut(tag, ",")
		if field.Embedded() && name == "" {
			embedded = append(embedded, field)
			continue
		}
		if name = cmp.Or(name, field.Name()); !field.Exported() || tag == "-" || slices.Contains(hidden, name) {
			continue
		}
		hidden = append(slices.Clip(hidden), name)
		own, fieldType := suffix, t.Inner(field.Type())
		if strings.Contains(options, "omit") {
			own = optional
		}
		if slices.Contains(strings.Split(options, ","), "string") {
			fieldType = t.Inner(types.Typ[types.String])
		}
		s.walk(path+"."+name, own, fieldType, v.FieldOrNil(field.Name()), above)
	}
	for _, field := range embedded {
		inner, own := t.Inner(field.Type()), suffix
		if pointer, ok := inner.Type.(*types.Pointer); ok {
			inner, own = inner.Inner(pointer.Elem()), optional
		}
		if _, ok := inner.Underlying().(*types.Struct); ok {
			s.walkStruct(path, own, inner, v.FieldOrNil(field.Name()), above, hidden)
		} else if field.Exported() {
			s.walk(path+"."+field.Name(), own, inner, v.FieldOrNil(field.Name()), above)
		}
	}
}

func hasMethod(t dryrun.Type, name string) bool {
	_, isPointer := t.Type.(*types.Pointer)
	found, _, _ := types.LookupFieldOrMethod(t.Type, true, nil, name)
	return found != nil && !isPointer
}

// addShapes adds the fields of documents. It is no break if a field stops being optional.
func (f facts) addShapes(subject string, shapes []shape) {
	for _, line := range slices.Concat(shapes...) {
		if line == unknownDocument {
			continue
		}
		f.add("%s %s", subject, line)
		f.imply(subject + " " + strings.TrimSuffix(line, optional) + optional)
	}
}

// A mark is the Data of a value whose way the tests follow.
type mark string

const user mark = "standard output, or the answer to a request"

// A jsonWatcher collects the JSON documents that code writes to the user.
type jsonWatcher struct {
	*dryrun.Run
	written []shape
	writers map[*types.Func]bool // functions that take a value of any type, and write it
}

// watchJSON returns a run that follows all packages except those with the given beginnings.
// onCall sees the calls that have nothing to do with writing JSON.
func watchJSON(s *dryrun.Source, except []string, onCall func(string, []dryrun.Value) ([]dryrun.Value, bool)) *jsonWatcher {
	w := &jsonWatcher{writers: map[*types.Func]bool{}}
	w.Run = &dryrun.Run{
		Source: s, Variables: map[types.Object]dryrun.Value{}, Reached: map[*ast.CallExpr]bool{},
		Follows: func(path string) bool {
			return !slices.ContainsFunc(except, func(p string) bool { return strings.HasPrefix(path+"/", "tumbler/"+p+"/") })
		},
		OnCall: func(name string, arguments []dryrun.Value) ([]dryrun.Value, bool) {
			if result, done := w.onCall(name, arguments); done {
				return []dryrun.Value{result}, true
			}
			return onCall(name, arguments)
		},
	}
	return w
}

// core has the packages below the interfaces. Tests need only the types of what they return.
var core = []string{
	"api/client", "audit", "backup", "certificate", "cluster", "cryptoki", "cryptounit", "durable", "ep11", "fsm",
	"internal/remote/kmsclient", "keystore", "kms", "label", "orchestrator", "overload", "quiet", "reconcile", "rewrap", "strictjson",
	"internal/service/core", "internal/service/migration", "internal/service/transit",
}

// handwrittenKey matches a key in a piece of JSON that code writes as text.
var handwrittenKey = regexp.MustCompile(`[{,]"(\w+)":`)

func (w *jsonWatcher) onCall(name string, arguments []dryrun.Value) (result dryrun.Value, done bool) {
	const wrappers = 3 // how many writers can be around the one of the user
	switch name {
	case "tumbler/internal/format/fieldalias.Add": // it only adds fields, which the tests of cli and api/admin check
		return arguments[0], true
	case "encoding/json.NewEncoder":
		return w.Struct("writer", arguments[0]), true
	case "(*encoding/json.Encoder).Encode":
		if arguments[0].Has(user, wrappers+1) {
			w.written = append(w.written, w.encode(arguments[1]))
		}
		return nil, true
	case "encoding/json.Marshal", "encoding/json.MarshalIndent":
		return dryrun.Of(new(w.encode(arguments[0]))), true
	case "(net/http.ResponseWriter).Write", "(io.Writer).Write":
		if s, ok := dryrun.Known[*shape](arguments[1]); ok && arguments[0].Has(user, wrappers) {
			w.written = append(w.written, *s)
		}
	case "fmt.Fprintf", "(*bytes.Buffer).Write", "(*bytes.Buffer).WriteString": // a long list, in parts
		values, _ := arguments[len(arguments)-1].Elements()
		for _, v := range append(values, arguments[1]) {
			var part shape
			if s, ok := dryrun.Known[*shape](v); ok {
				part = *s
			} else if text, ok := dryrun.Known[string](v); ok {
				for _, key := range handwrittenKey.FindAllStringSubmatch(text, -1) {
					part = append(part, "."+key[1]+": any")
				}
			}
			for _, line := range part {
				w.written = append(w.written, shape{"…" + line})
			}
		}
	}
	return nil, false
}

func (w *jsonWatcher) encode(v dryrun.Value) shape {
	for _, f := range w.Stack {
		if f.Declared == nil {
			continue
		}
		for parameter := range f.Declared.Signature().Params().Variables() {
			if parameter.Type() == types.Universe.Lookup("any").Type() {
				w.writers[f.Declared] = true
			}
		}
	}
	return shapeOf(v)
}

// documents returns what do writes.
func (w *jsonWatcher) documents(t testing.TB, do func()) []shape {
	w.written = nil
	must(t, w.Try(do))
	return w.written
}

// checkAllReached fails if some code writes JSON, and the run has not come there.
func (w *jsonWatcher) checkAllReached(t testing.TB) {
	if len(w.writers) == 0 {
		t.Error("found no function that writes JSON: teach jsonWatcher how the code does that")
	}
	w.Source.Calls(func(_, called *types.Func, call *ast.CallExpr) {
		if w.writers[called] && !w.Reached[call] {
			t.Errorf("%s: found no command or route that calls %s here: teach package dryrun to follow the code",
				w.Source.Positions.Position(call.Pos()), called.Name())
		}
	})
}

// callers returns the functions that call one of the named functions.
func callers(s *dryrun.Source, names ...string) (found []*types.Func) {
	s.Calls(func(caller, called *types.Func, _ *ast.CallExpr) {
		if slices.Contains(names, called.FullName()) && !slices.Contains(found, caller) {
			found = append(found, caller)
		}
	})
	return found
}
