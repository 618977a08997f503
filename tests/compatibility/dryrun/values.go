// Package dryrun follows Go code without running it, to see which values reach which calls. So a
// test can learn what a command prints or what a route answers, wherever the code for that is.
//
// It computes what is known in the source: constants, tables, closures and type arguments. Of all
// other values it knows only the type. If it does not know a condition, it follows both ways, and
// a variable can then have several values. It goes once through a loop of unknown length.
package dryrun

import (
	"go/types"
	"hash/maphash"
	"slices"
	"strconv"
	"unique"
)

// A Type is a Go type, with the arguments of the type parameters in it.
type Type struct {
	types.Type
	arguments bindings
}

// bindings is a list of type arguments. Lists with the same content are equal.
type bindings = unique.Handle[binding]

type binding struct {
	parameter *types.TypeParam
	argument  Type
	next      bindings
}

// Inner returns a part of t, such as the type of a field, with its type parameter replaced.
func (t Type) Inner(part types.Type) Type {
	part = types.Unalias(part)
	if parameter, ok := part.(*types.TypeParam); ok {
		for b := t.arguments; b != (bindings{}); b = b.Value().next {
			if b.Value().parameter == parameter {
				return b.Value().argument
			}
		}
	}
	if named, ok := part.(*types.Named); ok && named.TypeArgs().Len() == 0 &&
		named.Obj().Pkg() != nil && named.Obj().Parent() == named.Obj().Pkg().Scope() {
		return Type{Type: part} // it cannot have a type parameter in it
	}
	return Type{part, t.arguments}
}

// IsConcrete reports whether t is the type of a value, and not an interface or unknown.
func (t Type) IsConcrete() bool {
	return t.Type != nil && !types.IsInterface(t.Type) && t.Type != types.Typ[types.UntypedNil]
}

func isKind[Kind types.Type](t Type) bool {
	if t.Type == nil {
		return false
	}
	_, ok := t.Underlying().(Kind)
	return ok
}

// A Value has everything that an expression can be.
type Value []One

// One is one possibility of a Value.
type One struct {
	Type Type
	// Data is nil if it is unknown. Otherwise it is a string, an int64, a bool, Nil, an *Object, a
	// *Function, or a mark that the user of this package has made. A pointer has its target's Data.
	Data any
}

// Nil is the Data of nil.
type Nil struct{}

// Of returns the value that has this Data.
func Of(data any) Value { return Value{{Data: data}} }

// Known returns the Data of v, if v has only one possibility and its Data is a T.
func Known[T any](v Value) (data T, ok bool) {
	if len(v) == 1 {
		data, ok = v[0].Data.(T)
	}
	return data, ok
}

// Join returns the value that has the possibilities of all values.
func Join(values ...Value) (all Value) {
	for _, v := range values {
		if len(v) == 0 {
			v = Of(nil)
		}
		for _, one := range v {
			if !slices.Contains(all, one) {
				all = append(all, one)
			}
		}
	}
	return all
}

// as returns v as a value of a variable with type t. An interface keeps the types of its values.
func (v Value) as(t Type) (all Value) {
	if len(v) == 0 {
		v = Of(nil)
	}
	isConcrete := t.IsConcrete()
	if !isConcrete || !slices.ContainsFunc(v, func(one One) bool { return one.Type != t }) {
		return v
	}
	for _, one := range v {
		if one.Type = t; !slices.Contains(all, one) {
			all = append(all, one)
		}
	}
	return all
}

// An Object is a struct, a map or a slice. The keys of a slice are "0", "1" and so on.
type Object struct {
	Keys []string // UnknownKey stands for all keys of a map that are not known
	// Open means that the object can have more than Keys. If a struct is not open, the other fields
	// were left out of its literal.
	Open bool

	cells map[string]*cell
	born  int
}

// UnknownKey is in Object.Keys if a key of a map is not known.
const UnknownKey = "*"

// A cell is a variable, a field or an element.
type cell struct {
	value Value
	born  int // see Run.clock
}

// Get returns a field or an element, or nil.
func (o *Object) Get(key string) Value {
	if c := o.cells[key]; c != nil {
		return c.value
	}
	return nil
}

// Field returns a field of the structs in v. It is unknown if a literal has left it out.
func (v Value) Field(name string) Value { return v.field(name, nil) }

// FieldOrNil is like Field, but a field that a literal has left out is nil.
func (v Value) FieldOrNil(name string) Value { return v.field(name, Of(Nil{})) }

func (v Value) field(name string, leftOut Value) Value {
	var all []Value
	for _, one := range v {
		switch o, ok := one.Data.(*Object); {
		case ok && !o.Open && o.Get(name) == nil:
			all = append(all, leftOut)
		case ok:
			all = append(all, o.Get(name))
		case one.Data != Nil{}:
			all = append(all, nil)
		}
	}
	return Join(all...)
}

// Elements returns the known elements of the slices in v. exact means that there are just these.
func (v Value) Elements() (elements []Value, exact bool) {
	exact = len(v) == 1
	for _, one := range v {
		o, ok := one.Data.(*Object)
		if !ok {
			exact = exact && one.Data == Nil{}
			continue
		}
		exact = exact && !o.Open
		for _, key := range o.Keys {
			isSame := func(other Value) bool { return slices.Equal(other, o.Get(key)) }
			if len(v) == 1 || !slices.ContainsFunc(elements, isSame) {
				elements = append(elements, o.Get(key))
			}
		}
	}
	return elements, exact
}

// Has reports whether data is in v, or at most depth fields or elements below it.
func (v Value) Has(data any, depth int) bool {
	return slices.ContainsFunc(v, func(one One) bool {
		o, ok := one.Data.(*Object)
		return one.Data == data || ok && depth > 0 &&
			slices.ContainsFunc(o.Keys, func(key string) bool { return o.Get(key).Has(data, depth-1) })
	})
}

func (r *Run) newObject(open bool) *Object {
	return &Object{Open: open, cells: map[string]*cell{}, born: r.clock}
}

func (o *Object) add(key string, v Value) {
	o.Keys, o.cells[key] = append(o.Keys, key), &cell{v, o.born}
}

// Struct returns a struct of which one field is known.
func (r *Run) Struct(field string, v Value) Value {
	o := r.newObject(true)
	o.add(field, v)
	return Of(o)
}

func (r *Run) slice(elements []Value, exact bool) Value {
	o := r.newObject(!exact)
	for i, v := range elements {
		o.add(strconv.Itoa(i), v)
	}
	return Of(o)
}

func (r *Run) concat(lists ...Value) Value {
	all, allExact := []Value{}, true
	for _, list := range lists {
		elements, exact := list.Elements()
		all, allExact = append(all, elements...), allExact && exact
	}
	return r.slice(all, allExact)
}

// zero returns the value of a new variable. Numbers, strings and fields count as unknown, because
// a function that is not followed can change them.
func (r *Run) zero(t Type) Value {
	switch {
	case isKind[*types.Struct](t):
		return Value{{t, r.newObject(true)}}
	case isKind[*types.Basic](t), isKind[*types.Array](t):
		return Value{{t, nil}}
	}
	return Of(Nil{}).as(t)
}

// copied returns what an assignment of v stores: structs are copied.
func (r *Run) copied(v Value) Value {
	v = slices.Clone(v)
	for i, one := range v {
		if o, ok := one.Data.(*Object); ok && isKind[*types.Struct](one.Type) {
			v[i].Data = r.clone(o)
		}
	}
	return v
}

func (r *Run) clone(o *Object) *Object {
	clone := r.newObject(o.Open)
	for _, key := range o.Keys {
		clone.add(key, o.Get(key))
	}
	return clone
}

// write changes a cell. If the program may not come here, the cell also keeps what it had.
func (r *Run) write(c *cell, v Value) {
	old := c.value
	r.undo = append(r.undo, func() { c.value = old })
	if c.value = v; c.born < r.unsureSince {
		c.value = Join(old, v)
	}
}

// writeKey changes a field or an element. absent is its value if o does not have it yet.
func (r *Run) writeKey(o *Object, key string, v, absent Value) {
	if o.cells[key] == nil {
		o.add(key, absent)
		r.undo = append(r.undo, func() { o.Keys = o.Keys[:len(o.Keys)-1]; delete(o.cells, key) })
	}
	if key == UnknownKey {
		v = Join(o.Get(key), v)
	}
	r.write(o.cells[key], v)
}

// keyOf returns the key in an Object for an index.
func keyOf(index Value) string {
	if n, ok := Known[int64](index); ok {
		return strconv.FormatInt(n, 10)
	}
	if text, ok := Known[string](index); ok {
		return text
	}
	return UnknownKey
}

var seed = maphash.MakeSeed()

// fingerprint returns the same number for arguments with which a function does the same.
func fingerprint(arguments []Value) uint64 {
	var h maphash.Hash
	h.SetSeed(seed)
	var add func(v Value, depth int)
	add = func(v Value, depth int) {
		maphash.WriteComparable(&h, len(v))
		for _, one := range v {
			o, isObject := one.Data.(*Object)
			f, isFunction := one.Data.(*Function)
			switch {
			case depth > 0 && isObject && !isKind[*types.Map](one.Type) && !isKind[*types.Pointer](one.Type):
				maphash.WriteComparable(&h, One{one.Type, o.Open})
				for _, key := range o.Keys {
					_, _ = h.WriteString(key)
					add(o.Get(key), depth-1)
				}
			case depth > 0 && isFunction && f.Declared != nil:
				maphash.WriteComparable(&h, One{f.outer.generic, f.Declared})
				add(f.receiver, depth-1)
			default:
				maphash.WriteComparable(&h, one)
			}
		}
	}
	for _, v := range arguments {
		add(v, 3)
	}
	return h.Sum64()
}
