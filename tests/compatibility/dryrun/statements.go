package dryrun

import (
	"go/ast"
	"go/token"
	"go/types"
	"slices"
)

const (
	maxTurns = 1000 // of a loop whose condition is known
	maxTable = 12   // in Run.Try a loop treats a longer table as unknown, to save time
)

// An ending says where the program goes after a statement, at least.
type ending int

const (
	toNext ending = iota
	toBreak
	toContinue
	toReturn
)

func (f *frame) block(list []ast.Stmt) ending {
	for _, s := range list {
		if end := f.statement(s); end != toNext {
			return end
		}
	}
	return toNext
}

func (f *frame) statement(s ast.Stmt) ending {
	switch s := s.(type) {
	case *ast.BlockStmt:
		return f.block(s.List)
	case *ast.LabeledStmt:
		return f.statement(s.Stmt)
	case *ast.ExprStmt:
		f.values([]ast.Expr{s.X})
	case *ast.SendStmt:
		f.value(s.Value)
	case *ast.GoStmt:
		f.unsure(func() { f.callExpression(s.Call) })
	case *ast.DeferStmt:
		f.unsure(func() { f.callExpression(s.Call) })
	case *ast.DeclStmt:
		f.declare(s.Decl.(*ast.GenDecl))
	case *ast.IncDecStmt:
		f.assign(s.X, nil)
	case *ast.AssignStmt:
		values := f.values(s.Rhs)
		if s.Tok == token.ADD_ASSIGN {
			values[0] = operate(f.value(s.Lhs[0]), token.ADD, values[0])
		} else if s.Tok != token.ASSIGN && s.Tok != token.DEFINE {
			values = nil
		}
		for i, target := range s.Lhs {
			f.assign(target, at(values, i))
		}
	case *ast.ReturnStmt:
		f.returned(f.values(s.Results))
		return toReturn
	case *ast.BranchStmt:
		if s.Tok == token.BREAK && s.Label == nil {
			return toBreak
		}
		f.mayJump = f.mayJump || s.Label != nil
		return toContinue
	case *ast.IfStmt:
		f.statement(s.Init)
		if b, ok := Known[bool](f.value(s.Cond)); ok && b {
			return f.statement(s.Body)
		} else if ok {
			return f.statement(s.Else)
		}
		return f.anyOf([][]ast.Stmt{s.Body.List, {s.Else}})
	case *ast.SwitchStmt:
		return f.leaveSwitch(f.anyOf(f.cases(s)))
	case *ast.TypeSwitchStmt:
		return f.leaveSwitch(f.anyOf(f.typeCases(s)))
	case *ast.SelectStmt:
		ways := [][]ast.Stmt{nil}
		for _, c := range s.Body.List {
			ways = append(ways, append([]ast.Stmt{c.(*ast.CommClause).Comm}, c.(*ast.CommClause).Body...))
		}
		return f.anyOf(ways)
	case *ast.ForStmt:
		return f.loop(func() ending { return f.forLoop(s) })
	case *ast.RangeStmt:
		return f.loop(func() ending { return f.rangeLoop(s) })
	}
	return toNext
}

// anyOf follows all ways, of which the program takes one.
func (f *frame) anyOf(ways [][]ast.Stmt) ending {
	if len(ways) == 1 {
		return f.block(ways[0])
	}
	least := toReturn
	for _, way := range ways {
		f.unsure(func() {
			end := f.block(way)
			least, f.mayJump = min(least, end), f.mayJump || end == toBreak || end == toContinue
		})
	}
	if f.mayJump { // the rest of the loop is unsure
		f.clock++
		f.unsureSince = f.clock
	}
	return least
}

func (f *frame) leaveSwitch(end ending) ending {
	if end == toBreak {
		return toNext
	}
	return end
}

// cases returns the ways that a switch can take.
func (f *frame) cases(s *ast.SwitchStmt) (ways [][]ast.Stmt) {
	f.statement(s.Init)
	tag := Of(true)
	if s.Tag != nil {
		tag = f.value(s.Tag)
	}
	var otherwise []ast.Stmt
	for _, c := range s.Body.List {
		c, possible := c.(*ast.CaseClause), false
		if c.List == nil {
			otherwise = c.Body
		}
		for _, x := range c.List {
			equal, known := Known[bool](operate(tag, token.EQL, f.value(x)))
			if equal {
				return append(ways, c.Body)
			}
			possible = possible || !known
		}
		if possible {
			ways = append(ways, c.Body)
		}
	}
	return append(ways, otherwise)
}

// typeCases returns the ways that a type switch can take, and defines its variable for each.
func (f *frame) typeCases(s *ast.TypeSwitchStmt) (ways [][]ast.Stmt) {
	f.statement(s.Init)
	var rest Value
	for node := range ast.Preorder(s.Assign) {
		if assertion, ok := node.(*ast.TypeAssertExpr); ok {
			rest = f.value(assertion.X)
			break
		}
	}
	take := func(c *ast.CaseClause, v Value) {
		if len(v) > 0 {
			f.define(f.info.Implicits[c], v)
			ways = append(ways, c.Body)
		}
	}
	otherwise := &ast.CaseClause{}
	for _, c := range s.Body.List {
		c := c.(*ast.CaseClause)
		if c.List == nil {
			otherwise = c
		}
		var all, matching Value
		for _, typ := range c.List {
			matching, rest = f.split(rest, typ)
			all = append(all, matching...)
		}
		take(c, all)
	}
	take(otherwise, rest)
	return ways
}

func (f *frame) loop(turns func() ending) ending {
	outerJump, unsureSince := f.mayJump, f.unsureSince
	f.mayJump = false
	end := turns()
	f.mayJump, f.unsureSince = outerJump, unsureSince
	return f.leaveSwitch(end)
}

// turn follows the body of a loop once, and reports whether the loop is sure to end.
func (f *frame) turn(body *ast.BlockStmt) (end ending, isLast bool) {
	end = f.block(body.List)
	return end, !f.mayJump && (end == toBreak || end == toReturn)
}

func (f *frame) forLoop(s *ast.ForStmt) ending {
	f.statement(s.Init)
	for turns := 0; s.Cond != nil && turns < maxTurns; turns++ {
		if goesOn, known := Known[bool](f.value(s.Cond)); !known {
			break
		} else if !goesOn {
			return toNext
		}
		if end, isLast := f.turn(s.Body); isLast {
			return end
		}
		f.statement(s.Post)
	}
	f.unsure(func() { f.statement(s.Post); f.turn(s.Body) })
	return toNext
}

func (f *frame) rangeLoop(s *ast.RangeStmt) ending {
	over := f.value(s.X)
	elements, exact := over.Elements()
	if f.Run.results != nil && len(elements) > maxTable {
		elements, exact = nil, false
	}
	o, isOne := Known[*Object](over)
	isMap := isKind[*types.Map](f.typeOf(s.X))
	f.mayJump = !exact || isMap // other elements can come first
	for i, element := range elements {
		var key Value
		switch {
		case isMap && isOne && o.Keys[i] != UnknownKey:
			key = Of(o.Keys[i])
		case isKind[*types.Signature](f.typeOf(s.X)) && s.Value == nil: // such as strings.FieldsSeq
			key = element
		case exact && !isMap:
			key = Of(int64(i))
		}
		f.assign(s.Key, key)
		f.assign(s.Value, element)
		if end, isLast := f.turn(s.Body); isLast {
			return end
		}
	}
	if !exact && len(elements) == 0 {
		f.unsure(func() { f.assign(s.Key, nil); f.assign(s.Value, nil); f.turn(s.Body) })
	}
	return toNext
}

func (f *frame) returned(values []Value) {
	var results []Value
	for i, result := range slices.Collect(f.signature.Results().Variables()) {
		v := f.variables[result].value
		if values != nil {
			v = at(values, i)
		}
		results = append(results, v.as(f.generic.Inner(result.Type())))
	}
	if f.results != nil {
		results = joinEach(f.results, results)
	}
	f.results = results
}

func (f *frame) declare(d *ast.GenDecl) {
	for _, spec := range d.Specs {
		if spec, ok := spec.(*ast.ValueSpec); ok && d.Tok == token.VAR {
			values := f.values(spec.Values)
			for i, name := range spec.Names {
				if spec.Values == nil {
					values = append(values, f.zero(f.typeOf(name)))
				}
				f.define(f.info.Defs[name], values[i])
			}
		}
	}
}

func (f *frame) define(variable types.Object, v Value) {
	if variable != nil {
		f.variables[variable] = &cell{f.copied(v.as(f.generic.Inner(variable.Type()))), f.clock}
	}
}

func (f *frame) assign(target ast.Expr, v Value) {
	if name, ok := target.(*ast.Ident); target == nil || ok && (name.Name == "_" || f.info.Defs[name] != nil) {
		f.define(f.info.Defs[name], v)
		return
	}
	v = f.copied(v.as(f.typeOf(target)))
	switch target := target.(type) {
	case *ast.Ident:
		if c := f.variables[f.info.Uses[target]]; c != nil {
			f.write(c, v)
		}
	case *ast.SelectorExpr:
		if f.info.Selections[target] != nil {
			f.writeAll(f.owner(target), target.Sel.Name, v, nil)
		}
	case *ast.IndexExpr:
		f.writeAll(f.value(target.X), keyOf(f.value(target.Index)), v, Of(Nil{}))
	}
}

// writeAll changes a field or an element of the objects in containers.
func (r *Run) writeAll(containers Value, key string, v, absent Value) {
	for _, one := range containers {
		if o, ok := one.Data.(*Object); ok && len(containers) == 1 {
			r.writeKey(o, key, v, absent)
		} else if ok {
			r.unsure(func() { r.writeKey(o, key, v, absent) })
		}
	}
}
