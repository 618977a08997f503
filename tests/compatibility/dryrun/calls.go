package dryrun

import (
	"fmt"
	"go/ast"
	"go/types"
	"maps"
	"slices"
	"unique"
)

const (
	maxRecursion = 4       // how often a function can be on the stack
	maxCalls     = 100_000 // in one Run.Try
)

// A Run follows the code of a Source.
type Run struct {
	Source *Source
	// Follows reports whether the functions of a package of the product are followed. Of other
	// functions a Run assumes that they call their arguments, and change no field that is known.
	Follows func(path string) bool
	// OnCall sees each call of a declared function first. It may return the results itself. A
	// receiver is the first argument, and variadic arguments are one slice.
	OnCall func(fullName string, arguments []Value) (results []Value, done bool)
	// OnNew sees the result of each conversion and composite literal. It may be nil.
	OnNew func(Value)
	// Variables has values for variables of other modules, such as os.Stdout.
	Variables map[types.Object]Value
	// Stack has the functions that run now. Reached has the calls that were followed so far.
	Stack   []*Function
	Reached map[*ast.CallExpr]bool

	clock       int // counts the ways that were taken without knowing the condition
	unsureSince int // clock at the beginning of the innermost such way
	calls       int
	undo        []func()
	results     map[uint64][]Value // of the calls in this Try, by their fingerprint
}

// A Function is a declared function, a method with its receiver, or a closure.
type Function struct {
	Declared *types.Func // nil for a closure

	literal  *ast.FuncLit
	receiver Value
	outer    scope
}

// A scope has the variables and the type arguments that the code of a function can use.
type scope struct {
	variables map[types.Object]*cell
	generic   Type
}

// A frame is one call of a function.
type frame struct {
	*Run
	scope
	info      *types.Info
	signature *types.Signature
	results   []Value // of all return statements so far
	mayJump   bool    // the program may have left this turn of the loop with break or continue
}

func (r *Run) newFrame(outer scope) *frame {
	f := &frame{Run: r, info: r.Source.Info, scope: scope{map[types.Object]*cell{}, outer.generic}}
	maps.Copy(f.variables, outer.variables)
	return f
}

// Try calls do, and then undoes its changes of variables. It fails if do is too much work. To
// save time, a function is not followed a second time with the same arguments.
func (r *Run) Try(do func()) error {
	before, outerCalls := len(r.undo), r.calls
	r.calls, r.results = 0, map[uint64][]Value{}
	do()
	r.results = nil
	for _, undo := range slices.Backward(r.undo[before:]) {
		undo()
	}
	calls := r.calls
	r.undo, r.calls = r.undo[:before], outerCalls
	if calls > maxCalls {
		return fmt.Errorf("the code makes more than %d calls: follow fewer packages", maxCalls)
	}
	return nil
}

// unsure follows a way that the program may or may not take.
func (r *Run) unsure(do func()) {
	outer := r.unsureSince
	r.clock++
	r.unsureSince = r.clock
	do()
	r.unsureSince = outer
}

// Call follows the functions in v. Missing arguments are unknown. So are missing results.
func (r *Run) Call(v Value, arguments ...Value) (results []Value) {
	if f, ok := Known[*Function](v); ok {
		return r.call(f, arguments)
	}
	for i, one := range v {
		var next []Value
		if f, ok := one.Data.(*Function); ok {
			r.unsure(func() { next = r.call(f, arguments) })
		}
		if i == 0 {
			results = next
		} else {
			results = joinEach(results, next)
		}
	}
	return results
}

func joinEach(a, b []Value) (joined []Value) {
	for i := range max(len(a), len(b)) {
		joined = append(joined, Join(at(a, i), at(b, i)))
	}
	return joined
}

func at(values []Value, i int) Value {
	if i < len(values) {
		return values[i]
	}
	return nil
}

func (r *Run) call(f *Function, arguments []Value) []Value {
	if r.calls++; r.calls > maxCalls {
		return nil
	}
	if f.literal != nil {
		return r.enter(f, r.Source.Info.TypeOf(f.literal).(*types.Signature), f.literal.Body, arguments)
	}
	if f.receiver != nil {
		arguments = append([]Value{f.receiver}, arguments...)
	}
	name := r.Source.names[f.Declared]
	if name == "" {
		name = f.Declared.FullName()
		r.Source.names[f.Declared] = name
	}
	if results, done := r.OnCall(name, arguments); done {
		return results
	}
	if d := r.Source.functions[f.Declared]; d != nil && r.Follows(f.Declared.Pkg().Path()) {
		if r.results == nil {
			return r.enter(f, f.Declared.Signature(), d.Body, arguments)
		}
		key := fingerprint(append([]Value{Of(f)}, arguments...))
		results, seen := r.results[key]
		if !seen {
			results = r.enter(f, f.Declared.Signature(), d.Body, arguments)
			r.results[key] = results
		}
		return results
	}
	if results, done := r.library(name, arguments); done {
		return results
	}
	for _, argument := range arguments {
		r.unsure(func() { r.Call(argument) })
		o, ok := Known[*Object](argument)
		if !ok {
			continue
		}
		if isKind[*types.Struct](argument[0].Type) { // options can have functions too
			for _, key := range o.Keys {
				r.unsure(func() { r.Call(o.Get(key)) })
			}
		} else if !o.Open && isKind[*types.Pointer](argument[0].Type) {
			o.Open, r.undo = true, append(r.undo, func() { o.Open = false })
		}
	}
	return nil
}

func (r *Run) enter(f *Function, signature *types.Signature, body *ast.BlockStmt, arguments []Value) []Value {
	depth := 0
	for _, running := range r.Stack {
		if running.Declared == f.Declared && running.literal == f.literal {
			depth++
		}
	}
	if depth == maxRecursion {
		return nil
	}
	inner := r.newFrame(f.outer)
	inner.signature = signature
	parameters := slices.Collect(signature.Params().Variables())
	if signature.Recv() != nil {
		parameters = slices.Insert(parameters, 0, signature.Recv())
	}
	for i, parameter := range parameters {
		inner.define(parameter, at(arguments, i))
	}
	for result := range signature.Results().Variables() {
		inner.define(result, r.zero(inner.generic.Inner(result.Type())))
	}
	unsureSince := r.unsureSince
	r.Stack = append(r.Stack, f)
	inner.block(body.List)
	r.Stack, r.unsureSince = r.Stack[:len(r.Stack)-1], unsureSince
	return inner.results
}

// FunctionValue returns a declared function that is not generic. A receiver is its first argument.
func FunctionValue(f *types.Func) Value { return Of(&Function{Declared: f}) }

// function returns the value of a declared function. site has the type arguments of the code that
// names it, and given are the function's own.
func function(f *types.Func, receiver Value, site Type, given *types.TypeList) Value {
	parameters := f.Origin().Signature().TypeParams()
	if recv := f.Signature().Recv(); recv != nil {
		t := types.Unalias(recv.Type())
		if pointer, ok := t.(*types.Pointer); ok {
			t = types.Unalias(pointer.Elem())
		}
		if named, ok := t.(*types.Named); ok {
			parameters, given = f.Origin().Signature().RecvTypeParams(), named.TypeArgs()
		}
	}
	var generic Type
	for i := range given.Len() {
		generic.arguments = unique.Make(binding{parameters.At(i), site.Inner(given.At(i)), generic.arguments})
	}
	return Of(&Function{Declared: f.Origin(), receiver: receiver, outer: scope{generic: generic}})
}

// method returns a method of a receiver. For an interface it finds those of the known values.
func method(m *types.Func, receiver Value, site Type) Value {
	if !types.IsInterface(m.Signature().Recv().Type()) {
		return function(m, Join(receiver), site, nil)
	}
	var all []Value
	for _, one := range Join(receiver) {
		var found types.Object
		var path []int
		if one.Type.IsConcrete() {
			found, path, _ = types.LookupFieldOrMethod(one.Type.Type, true, m.Pkg(), m.Name())
		}
		if own, ok := found.(*types.Func); ok {
			all = append(all, function(own, Join(fieldAt(Value{one}, one.Type, path[:len(path)-1])), one.Type, nil))
		} else {
			all = append(all, function(m, Value{one}, site, nil))
		}
	}
	return Join(all...)
}

// fieldAt returns a field of v, which has type t. path leads through embedded structs.
func fieldAt(v Value, t Type, path []int) Value {
	for _, index := range path {
		if pointer, ok := t.Underlying().(*types.Pointer); ok {
			t = t.Inner(pointer.Elem())
		}
		field := t.Underlying().(*types.Struct).Field(index)
		t = t.Inner(field.Type())
		v = v.Field(field.Name()).as(t)
	}
	return v
}

// callExpression returns the results of a call, a conversion or a built-in function.
func (f *frame) callExpression(x *ast.CallExpr) []Value {
	f.Reached[x] = true
	called := f.info.Types[x.Fun]
	if called.IsType() {
		v := f.value(x.Args[0]).as(f.typeOf(x))
		f.made(v)
		return []Value{v}
	}
	if called.IsBuiltin() {
		return []Value{f.builtin(x)}
	}
	functions, arguments := f.value(x.Fun), f.values(x.Args)
	signature, ok := f.typeOf(x.Fun).Underlying().(*types.Signature)
	if !ok {
		return nil
	}
	if last := signature.Params().Len() - 1; signature.Variadic() && !x.Ellipsis.IsValid() {
		arguments = append(arguments[:last:last], f.slice(arguments[last:], true))
	}
	results := f.Call(functions, arguments...)
	typed := make([]Value, signature.Results().Len())
	for i := range typed {
		typed[i] = at(results, i).as(f.generic.Inner(signature.Results().At(i).Type()))
	}
	return typed
}

func (f *frame) made(v Value) {
	if f.OnNew != nil {
		f.OnNew(v)
	}
}

func (f *frame) builtin(x *ast.CallExpr) Value {
	name := nameOf(x.Fun).Name
	switch {
	case name == "make":
		return Of(f.newObject(!isKind[*types.Map](f.typeOf(x))))
	case name == "new" && f.info.Types[x.Args[0]].IsType():
		return Of(f.newObject(true))
	}
	arguments := f.values(x.Args)
	switch {
	case name == "new":
		return f.copied(arguments[0])
	case name == "append" && x.Ellipsis.IsValid():
		return f.concat(arguments...)
	case name == "append":
		return f.concat(arguments[0], f.slice(arguments[1:], true))
	case name == "len" && isKind[*types.Slice](f.typeOf(x.Args[0])):
		if elements, exact := arguments[0].Elements(); exact {
			return Of(int64(len(elements)))
		}
	}
	return nil
}
