package dryrun

import (
	"go/ast"
	"go/constant"
	"go/token"
	"go/types"
	"maps"
	"slices"
)

func (f *frame) typeOf(x ast.Expr) Type {
	t := f.info.TypeOf(x)
	if tuple, ok := t.(*types.Tuple); ok && tuple.Len() > 0 { // as in `v, ok := m[key]`
		t = tuple.At(0).Type()
	}
	return f.generic.Inner(t)
}

// values returns the values of a list, which can also be one expression with several results.
func (f *frame) values(list []ast.Expr) (all []Value) {
	for _, x := range list {
		if _, several := f.info.TypeOf(x).(*types.Tuple); !several {
			all = append(all, f.value(x))
			continue
		}
		switch x := ast.Unparen(x).(type) {
		case *ast.CallExpr:
			return f.callExpression(x)
		case *ast.TypeAssertExpr:
			matching, others := f.split(f.value(x.X), x.Type)
			if len(matching) == 0 || len(others) == 0 {
				return []Value{matching, Of(len(others) == 0)}
			}
			return []Value{matching, nil}
		case *ast.IndexExpr:
			v, found := f.index(x)
			return []Value{v, found}
		}
		return []Value{f.value(x), nil}
	}
	return all
}

func (f *frame) value(x ast.Expr) Value { return f.untyped(x).as(f.typeOf(x)) }

func (f *frame) untyped(x ast.Expr) Value {
	if known := f.info.Types[x]; known.Value != nil {
		v := ofConstant(known.Value).as(f.typeOf(x))
		if _, isConversion := x.(*ast.CallExpr); isConversion {
			f.made(v)
		}
		return v
	} else if known.IsNil() {
		return Of(Nil{})
	}
	switch x := x.(type) {
	case *ast.Ident:
		return f.named(x)
	case *ast.ParenExpr:
		return f.value(x.X)
	case *ast.StarExpr:
		return f.value(x.X)
	case *ast.FuncLit:
		return Of(&Function{literal: x, outer: scope{maps.Clone(f.variables), f.generic}})
	case *ast.CompositeLit:
		return f.literal(x)
	case *ast.CallExpr:
		return at(f.callExpression(x), 0)
	case *ast.SelectorExpr:
		return f.selected(x)
	case *ast.IndexListExpr:
		return f.value(x.X)
	case *ast.IndexExpr:
		v, _ := f.index(x)
		return v
	case *ast.SliceExpr:
		return f.sliced(x)
	case *ast.TypeAssertExpr:
		matching, _ := f.split(f.value(x.X), x.Type)
		return matching
	case *ast.UnaryExpr:
		return f.unary(x)
	case *ast.BinaryExpr:
		return f.binary(x)
	}
	return nil
}

func ofConstant(c constant.Value) Value {
	switch data := constant.Val(c).(type) {
	case string, bool, int64:
		return Of(data)
	}
	return nil
}

func (f *frame) named(x *ast.Ident) Value {
	object := f.info.ObjectOf(x)
	if declared, ok := object.(*types.Func); ok {
		return function(declared, nil, f.generic, f.info.Instances[x].TypeArgs)
	}
	if c := f.variables[object]; c != nil {
		return c.value
	}
	initial := f.Source.variables[object]
	if initial != nil && f.Variables[object] == nil && f.Follows(object.Pkg().Path()) {
		before := len(f.undo)
		f.Variables[object] = f.newFrame(scope{}).value(initial)
		f.undo = f.undo[:before] // the variable keeps its value after Try
	}
	return f.Variables[object]
}

func (f *frame) selected(x *ast.SelectorExpr) Value {
	s := f.info.Selections[x]
	switch {
	case s == nil: // a name in another package
		return f.named(x.Sel)
	case s.Kind() == types.MethodExpr:
		return function(s.Obj().(*types.Func), nil, f.generic, nil)
	case s.Kind() == types.MethodVal:
		return method(s.Obj().(*types.Func), f.owner(x), f.generic)
	}
	if t := f.typeOf(x); !isKind[*types.Slice](t) && !isKind[*types.Interface](t) {
		return f.owner(x).Field(x.Sel.Name)
	}
	return f.owner(x).FieldOrNil(x.Sel.Name)
}

// owner returns the value that has the field or the method x. It can be an embedded one.
func (f *frame) owner(x *ast.SelectorExpr) Value {
	path := f.info.Selections[x].Index()
	return fieldAt(f.value(x.X), f.typeOf(x.X), path[:len(path)-1])
}

func (f *frame) literal(x *ast.CompositeLit) Value {
	t := f.typeOf(x)
	if pointer, ok := t.Underlying().(*types.Pointer); ok { // an element of []*T{{…}}
		t = t.Inner(pointer.Elem())
	}
	o := f.newObject(false)
	for i, element := range x.Elts {
		key := keyOf(Of(int64(i)))
		fields, isStruct := t.Underlying().(*types.Struct)
		if pair, ok := element.(*ast.KeyValueExpr); ok && isStruct {
			key, element = pair.Key.(*ast.Ident).Name, pair.Value
		} else if ok {
			key, element = keyOf(f.value(pair.Key)), pair.Value
		} else if isStruct {
			key = fields.Field(i).Name()
		}
		if v := f.copied(f.value(element)); o.Get(key) == nil {
			o.add(key, v)
		} else {
			f.writeKey(o, key, v, nil)
		}
	}
	f.made(Value{{t, o}})
	return Of(o)
}

// index returns an element, and whether it exists.
func (f *frame) index(x *ast.IndexExpr) (v, found Value) {
	container := f.value(x.X)
	if isKind[*types.Signature](f.typeOf(x.X)) { // the index is a type argument
		return container, nil
	}
	index := f.value(x.Index)
	if text, ok := Known[string](container); ok {
		if i, ok := Known[int64](index); ok && 0 <= i && i < int64(len(text)) {
			return Of(int64(text[i])), nil
		}
	}
	o, ok := Known[*Object](container)
	key := keyOf(index)
	switch {
	case !ok || key == UnknownKey || o.Open || o.Get(UnknownKey) != nil:
		elements, _ := container.Elements()
		if ok && key != UnknownKey && o.Get(key) != nil && !isKind[*types.Map](f.typeOf(x.X)) {
			return o.Get(key), nil
		}
		return Join(append(elements, nil)...), nil
	case o.Get(key) == nil:
		return f.zero(f.typeOf(x)), Of(false)
	case len(o.Get(key)) > 1:
		return o.Get(key), nil
	}
	return o.Get(key), Of(true)
}

func (f *frame) sliced(x *ast.SliceExpr) Value {
	elements, exact := f.value(x.X).Elements()
	bound := func(x ast.Expr, missing int) int {
		if x == nil {
			return missing
		}
		n, ok := Known[int64](f.value(x))
		exact = exact && ok && 0 <= n && n <= int64(len(elements))
		return int(n)
	}
	if low, high := bound(x.Low, 0), bound(x.High, len(elements)); exact && low <= high {
		return f.slice(elements[low:high], true)
	}
	if !isKind[*types.Slice](f.typeOf(x)) {
		return nil
	}
	return f.slice(elements, false)
}

func (f *frame) unary(x *ast.UnaryExpr) Value {
	v := f.value(x.X)
	if b, ok := Known[bool](v); ok && x.Op == token.NOT {
		return Of(!b)
	}
	if x.Op != token.AND {
		return nil
	}
	if isKind[*types.Struct](f.typeOf(x.X)) {
		return v
	}
	if name, ok := x.X.(*ast.Ident); ok { // anybody can change the variable from now on
		f.assign(name, Join(v, nil))
	}
	return nil
}

func (f *frame) binary(x *ast.BinaryExpr) Value {
	left := f.value(x.X)
	if x.Op != token.LAND && x.Op != token.LOR {
		return operate(left, x.Op, f.value(x.Y))
	}
	deciding := x.Op == token.LOR
	if b, ok := Known[bool](left); ok && b == deciding {
		return left
	} else if ok {
		return f.value(x.Y)
	}
	var right Value
	f.unsure(func() { right = f.value(x.Y) })
	if b, ok := Known[bool](right); ok && b == deciding {
		return right
	}
	return nil
}

// operate computes with strings and integers, and compares with nil.
func operate(left Value, op token.Token, right Value) Value {
	if len(left) != 1 || len(right) != 1 || left[0].Data == nil || right[0].Data == nil {
		return nil
	}
	a, b := left[0].Data, right[0].Data
	if a == (Nil{}) || b == (Nil{}) {
		if o, ok := a.(*Object); ok && o.Open && isKind[*types.Slice](left[0].Type) {
			return nil
		}
		return Of((a == b) == (op == token.EQL))
	}
	x, y := constant.Make(a), constant.Make(b)
	switch {
	case x.Kind() != y.Kind() || x.Kind() == constant.Unknown:
		return nil
	case op == token.ADD, op == token.SUB:
		return ofConstant(constant.BinaryOp(x, op, y))
	case slices.Contains([]token.Token{token.EQL, token.NEQ, token.LSS, token.LEQ, token.GTR, token.GEQ}, op):
		return Of(constant.Compare(x, op, y))
	}
	return nil
}

// split returns the possibilities of an interface that may have a type, and those that may not.
func (f *frame) split(v Value, typ ast.Expr) (matching, others Value) {
	want := f.typeOf(typ)
	for _, one := range v {
		switch {
		case !one.Type.IsConcrete() && one.Data != Nil{}:
			matching, others = append(matching, one), append(others, one)
		case f.info.Types[typ].IsNil() && !one.Type.IsConcrete(), one.Type.IsConcrete() && fits(one.Type, want):
			matching = append(matching, one)
		default:
			others = append(others, one)
		}
	}
	return matching, others
}

func fits(have, want Type) bool {
	a, isPointer := have.Type.(*types.Pointer)
	if b, ok := want.Type.(*types.Pointer); ok && isPointer {
		return fits(have.Inner(a.Elem()), want.Inner(b.Elem()))
	}
	if methods, ok := want.Underlying().(*types.Interface); ok {
		return types.Implements(have.Type, methods)
	}
	return types.Identical(have.Type, want.Type)
}
