package compatibility_test

import (
	"fmt"
	"go/types"
	"regexp"
	"slices"
	"strings"
	"testing"

	"tumbler/tests/compatibility/dryrun"
)

// growing has the constants whose value is meant to change from one release to the next.
var growing = []string{"fsm.FeatureLevel"}

// isImportable reports whether other modules can import a package of the product.
func isImportable(p *dryrun.Package) bool {
	return p.Name() != "main" && !strings.Contains(p.Path()+"/", "/internal/")
}

func shortPath(p *types.Package) string { return strings.TrimPrefix(p.Path(), "tumbler/") }

// readGoNames adds each exported name with its type. An alias has the fields and the methods of its
// type, so a type can move to another package if it leaves an alias.
func readGoNames(_ testing.TB, s *dryrun.Source, f facts) {
	for _, p := range s.Packages {
		for _, name := range p.Scope().Names() {
			object := p.Scope().Lookup(name)
			if name = shortPath(p.Package) + "." + name; !object.Exported() || !isImportable(p) {
				continue
			}
			switch object := object.(type) {
			case *types.Const:
				if slices.Contains(growing, name) {
					f.add("go %s: const %s", name, typeText(object.Type()))
				} else {
					f.add("go %s: const %s = %s", name, typeText(object.Type()), object.Val().ExactString())
				}
			case *types.Var:
				f.add("go %s: var %s", name, typeText(object.Type()))
			case *types.Func:
				f.add("go %s: %s", name, typeText(object.Type()))
			case *types.TypeName:
				addType(f, name, object.Type())
			}
		}
	}
}

func addType(f facts, name string, t types.Type) {
	switch u := t.Underlying().(type) {
	case *types.Struct:
		f.add("go %s: struct", name)
		if types.Comparable(t) {
			f.add("go %s: comparable", name)
		}
		for _, field := range fieldNames(u, 0) {
			if found, _, _ := types.LookupFieldOrMethod(t, true, nil, field); found != nil {
				f.add("go %s.%s: field %s", name, field, typeText(found.Type()))
			}
		}
	default:
		f.add("go %s: type %s", name, typeText(u))
	}
	ofValue := types.NewMethodSet(t)
	for method := range types.NewMethodSet(types.NewPointer(t)).Methods() {
		// Methods from other modules are left out: they change with those modules.
		if m := method.Obj(); m.Exported() && m.Pkg() != nil && strings.HasPrefix(m.Pkg().Path(), "tumbler/") {
			ofPointer := fmt.Sprintf("go %s.%s: method of the pointer, %s", name, m.Name(), typeText(m.Type()))
			if f[ofPointer] = ofValue.Lookup(m.Pkg(), m.Name()) == nil; !f[ofPointer] {
				f.add("go %s.%s: method, %s", name, m.Name(), typeText(m.Type()))
			}
		}
	}
}

// fieldNames returns the exported fields of a struct, and of the structs that it embeds.
func fieldNames(s *types.Struct, depth int) (names []string) {
	for field := range s.Fields() {
		if field.Exported() {
			names = append(names, field.Name())
		}
		t := field.Type()
		if pointer, ok := t.(*types.Pointer); ok {
			t = pointer.Elem()
		}
		if inner, ok := t.Underlying().(*types.Struct); ok && field.Embedded() && depth < 4 {
			names = append(names, fieldNames(inner, depth+1)...)
		}
	}
	return names
}

// typeText returns a type without what callers do not depend on: the names of parameters, of type
// parameters and of aliases.
func typeText(t types.Type) string {
	list := func(n int, at func(int) types.Type) string {
		texts := make([]string, n)
		for i := range texts {
			texts[i] = typeText(at(i))
		}
		return strings.Join(texts, ", ")
	}
	switch t := types.Unalias(t).(type) {
	case *types.Pointer:
		return "*" + typeText(t.Elem())
	case *types.Slice:
		return "[]" + typeText(t.Elem())
	case *types.Map:
		return "map[" + typeText(t.Key()) + "]" + typeText(t.Elem())
	case *types.TypeParam:
		return fmt.Sprint("T", t.Index())
	case *types.Tuple:
		return "(" + list(t.Len(), func(i int) types.Type { return t.At(i).Type() }) + ")"
	case *types.Signature:
		text := "func"
		if parameters := t.TypeParams(); parameters.Len() > 0 {
			text += "[" + list(parameters.Len(), func(i int) types.Type { return parameters.At(i).Constraint() }) + "]"
		}
		if text += typeText(t.Params()); t.Variadic() {
			text = strings.TrimSuffix(text, ")") + "...)"
		}
		return strings.TrimSuffix(text+" "+typeText(t.Results()), " ()")
	case *types.Interface: // one fact, because a new method breaks the types that implement it
		if !t.IsMethodSet() {
			break
		}
		var methods []string
		for m := range t.Methods() {
			if !m.Exported() {
				return "interface with unexported methods"
			}
			methods = append(methods, m.Name()+strings.TrimPrefix(typeText(m.Type()), "func"))
		}
		return "interface{" + strings.Join(methods, "; ") + "}"
	case *types.Named:
		if t.Obj().Pkg() == nil {
			break
		}
		text := shortPath(t.Obj().Pkg()) + "." + t.Obj().Name()
		if arguments := t.TypeArgs(); arguments.Len() > 0 {
			text += "[" + list(arguments.Len(), arguments.At) + "]"
		}
		return text
	}
	return types.TypeString(types.Unalias(t), shortPath)
}

var qualifiedName = regexp.MustCompile(`[\w/]+\.[A-Z]\w*`)

// movedPackages has the present paths of the internal packages that the records name by another
// one. Programs get values of their types, but cannot import them, so a move breaks none.
var movedPackages = strings.NewReplacer(
	"internal/bucket.", "internal/remote/bucket.",
	"internal/increment.", "internal/format/increment.",
	"internal/proposal.", "internal/format/proposal.",
	"internal/rescue.", "internal/operation/rescue.",
	"internal/salvage.", "internal/format/salvage.",
	"internal/transitkey.", "internal/format/transitkey.",
)

// typeResolver returns a function that replaces, in the statement of a fact, each type that has
// become an alias with the type that it stands for.
func typeResolver(s *dryrun.Source) func(fact string) string {
	targets := map[string]string{}
	for _, p := range s.Packages {
		for _, name := range p.Scope().Names() {
			if alias, ok := p.Scope().Lookup(name).(*types.TypeName); ok && alias.IsAlias() {
				target := typeText(alias.Type())
				if generic, ok := alias.Type().(*types.Alias); ok && generic.TypeParams().Len() > 0 {
					target, _, _ = strings.Cut(target, "[")
				}
				targets[shortPath(p.Package)+"."+name] = target
			}
		}
	}
	return func(fact string) string {
		subject, statement, _ := strings.Cut(fact, ": ")
		if !strings.HasPrefix(subject, "go ") {
			return fact
		}
		return subject + ": " + qualifiedName.ReplaceAllStringFunc(movedPackages.Replace(statement), func(name string) string {
			if target, ok := targets[name]; ok {
				return target
			}
			return name
		})
	}
}
