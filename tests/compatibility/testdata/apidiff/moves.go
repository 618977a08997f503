package main

import (
	"go/types"
	"path"
	"strings"
)

// Package apidiff reports each type that has moved to another package, even if an alias keeps all
// programs compiling. It then skips the fields and methods of that type. The functions in this file
// undo such moves, so that it compares them.

// adoptAliases makes a public package the owner of each internal type that it publishes under the
// same name.
func adoptAliases(public *types.Package) {
	for _, name := range public.Scope().Names() {
		alias, ok := public.Scope().Lookup(name).(*types.TypeName)
		if !ok || !alias.Exported() || !alias.IsAlias() {
			continue
		}
		target, ok := types.Unalias(alias.Type()).(*types.Named)
		if !ok || target.Obj().Name() != name || !isInternal(target.Obj().Pkg()) {
			continue
		}
		setPackage(target.Obj(), public)
		if generic, ok := alias.Type().(*types.Alias); ok && generic.TypeParams().Len() > 0 {
			*alias = *target.Obj() // the generic type itself, and not an instance of it
		}
	}
}

// forgetFolder makes the types of an internal package independent of its folder below internal.
// Programs get values of these types, but cannot import them.
func forgetFolder(p *types.Package) {
	if !isInternal(p) {
		return
	}
	flat := types.NewPackage("tumbler/internal/"+path.Base(p.Path()), p.Name())
	for _, name := range p.Scope().Names() {
		if t, ok := p.Scope().Lookup(name).(*types.TypeName); ok && t.Pkg() == p {
			setPackage(t, flat)
		}
	}
}

func isInternal(p *types.Package) bool { return strings.HasPrefix(p.Path(), "tumbler/internal/") }

func setPackage(t *types.TypeName, p *types.Package) {
	*t = *types.NewTypeName(t.Pos(), p, t.Name(), t.Type())
}
