package formats_test

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/constant"
	"go/token"
	"go/types"
	"reflect"
	"slices"
	"strconv"
	"strings"
)

// This file describes formats by their bytes, without names of Go.

// separator joins the parts of a fact's path.
const separator = " / "

// A fact is one line of a record, such as `key record / 4 = uint8  # State`.
type fact struct {
	path   string
	shape  string // may be empty
	goName string // it may change. But the same name at another path means that a number was changed

	isRequired bool // it is a field that is written even if it is empty
}

func (f fact) String() string {
	if f.shape == "" {
		return f.path
	}
	return f.path + " = " + f.shape
}

// parent returns the path of the struct or enumeration to which a fact belongs.
func (f fact) parent() string { return f.path[:max(strings.LastIndex(f.path, separator), 0)] }

// describer collects the facts of formats.
type describer struct {
	*finder
	facts     []fact
	described map[string]bool // Go names of the types that the facts cover
	open      []types.Type    // the types inside which the describer is
}

// describe adds the facts of a type. f has its path, and in shape the options of its field.
func (d *describer) describe(f fact, t types.Type, encoding string) {
	outer := len(d.open)
	defer func() { d.open = d.open[:outer] }()
	shape, inner := d.shapeOf(t, encoding)
	f.shape = shape + f.shape
	d.facts = append(d.facts, f)
	if inner == nil {
		return
	}
	if fields, ok := inner.Underlying().(*types.Struct); ok {
		d.describeFields(f.path, fields, encoding)
	} else {
		d.addValues(f.path, d.valuesOf(inner))
	}
}

// shapeOf returns the shape of a type, and the struct or enumeration that it leads to, or nil.
func (d *describer) shapeOf(t types.Type, encoding string) (shape string, inner types.Type) {
	t = types.Unalias(t)
	if named, ok := t.(*types.Named); ok {
		if at := slices.IndexFunc(d.open, func(o types.Type) bool { return types.Identical(o, t) }); at >= 0 {
			return "the enclosing type", nil
		}
		d.described[nameOf(named.Obj())] = true
		own := ownEncoder(named, encoding)
		if !d.isOwn(named.Obj()) && (own != "" || !strings.Contains(named.Obj().Pkg().Path(), ".")) {
			return named.Obj().Pkg().Name() + "." + named.Obj().Name(), nil // such as time.Time
		}
		d.open = append(d.open, t)
		if _, isStruct := t.Underlying().(*types.Struct); own != "" && isStruct {
			return own, nil // the search finds what that method encodes
		} else if own != "" {
			shape = own + " of "
		}
	}
	prefixed := func(prefix string, element types.Type) (string, types.Type) {
		rest, inner := d.shapeOf(element, encoding)
		return shape + prefix + rest, inner
	}
	switch u := t.Underlying().(type) {
	case *types.Basic:
		return shape + types.Typ[u.Kind()].Name(), t // uint8 also for byte
	case *types.Pointer:
		return prefixed("null or ", u.Elem())
	case *types.Slice:
		return prefixed("[]", u.Elem())
	case *types.Array:
		return prefixed(fmt.Sprintf("[%d]", u.Len()), u.Elem())
	case *types.Map:
		key, _ := d.shapeOf(u.Key(), encoding)
		return prefixed("map["+key+"]", u.Elem())
	case *types.Struct:
		if isPositional(u, encoding) {
			return shape + encoding + " sequence", t
		}
		return shape + encoding + " object", t
	}
	return shape + "any", nil
}

// ownEncoder returns the method with which a type encodes itself, or "".
func ownEncoder(t *types.Named, encoding string) string {
	for _, name := range map[string][]string{"json": {"MarshalJSON", "MarshalText"}, "cbor": {"MarshalCBOR", "MarshalBinary"}}[encoding] {
		if method, _, _ := types.LookupFieldOrMethod(t, true, nil, name); method != nil {
			return name
		}
	}
	return ""
}

// isPositional reports whether the fields of a struct are identified by their order.
func isPositional(fields *types.Struct, encoding string) bool {
	for i := range fields.NumFields() {
		if encoding == "cbor" && strings.Contains(reflect.StructTag(fields.Tag(i)).Get("cbor"), ",toarray") {
			return true
		}
	}
	return encoding == "asn1"
}

func (d *describer) describeFields(path string, fields *types.Struct, encoding string) {
	position := 0
	for i := range fields.NumFields() {
		field, tags := fields.Field(i), reflect.StructTag(fields.Tag(i))
		tag := tags.Get(encoding)
		if encoding == "cbor" {
			tag = cmp.Or(tag, tags.Get("json")) // as the library does
		}
		if tag == "-" || !field.Exported() && !field.Embedded() {
			continue
		}
		if encoding == "asn1" && tag != "" {
			tag = "," + tag // it has only options
		}
		options := strings.Split(tag, ",")
		name, options := options[0], options[1:]
		if embedded, ok := element(field.Type()).Underlying().(*types.Struct); ok && field.Embedded() && name == "" && encoding != "asn1" {
			if named, ok := element(field.Type()).(*types.Named); ok {
				d.described[nameOf(named.Obj())] = true
			}
			d.describeFields(path, embedded, encoding)
			continue
		}
		f := fact{goName: field.Name(), isRequired: !isOmitted(field.Type(), options)}
		switch position++; {
		case isPositional(fields, encoding):
			name, f.isRequired = strconv.Itoa(position), !slices.Contains(options, "optional")
		case !slices.Contains(options, "keyasint"):
			name = strconv.Quote(cmp.Or(name, field.Name()))
		}
		f.path = path + separator + name
		for _, option := range slices.Sorted(slices.Values(options)) {
			if option != "keyasint" {
				f.shape += ", " + option
			}
		}
		d.describe(f, field.Type(), encoding)
	}
}

// isOmitted reports whether a field of an object is left out if it has its zero value.
func isOmitted(t types.Type, options []string) bool {
	switch t.Underlying().(type) {
	case *types.Array, *types.Struct:
		return slices.Contains(options, "omitzero")
	}
	return slices.Contains(options, "omitzero") || slices.Contains(options, "omitempty")
}

// A value is a constant with its Go name.
type value struct {
	goName string
	constant.Value
}

// valuesOf returns the values of an enumeration: the constants of its type, and the numbers of that
// type from which variables are made, as in `ErrInvalid = newError(1, …)`.
func (f *finder) valuesOf(t types.Type) (values []value) {
	if named, ok := t.(*types.Named); !ok || !f.isOwn(named.Obj()) || f.catalog.ignores(nameOf(named.Obj())) {
		return nil
	}
	for _, d := range f.declarations {
		switch o := d.object.(type) {
		case *types.Const:
			if types.Identical(o.Type(), t) && !f.catalog.ignores(d.name) {
				values = append(values, value{o.Name(), o.Val()})
			}
		case *types.Var:
			if d.name == "fsm.recordKinds" && nameOf(t.(*types.Named).Obj()) == "fsm.RecordKind" {
				for _, row := range f.given[o][0].(*ast.CompositeLit).Elts {
					if number, ok := row.(*ast.KeyValueExpr).Key.(*ast.BasicLit); ok { // a row needs no constant
						values = append(values, value{"", f.Types[number].Value})
					}
				}
			}
			for _, e := range f.given[o] {
				if call, ok := e.(*ast.CallExpr); ok && len(call.Args) > 0 {
					if first, ok := call.Args[0].(*ast.BasicLit); ok && types.Identical(f.TypeOf(first), t) {
						values = append(values, value{o.Name(), f.Types[first].Value})
					}
				}
			}
		}
	}
	return values
}

func (d *describer) addValues(path string, values []value) {
	for _, v := range values {
		d.facts = append(d.facts, fact{path: path + separator + "value " + v.ExactString(), goName: v.goName})
	}
}

// describeNames adds the texts in a table of names, or in a method String, as values.
func (d *describer) describeNames(path string, node ast.Node) {
	ast.Inspect(node, func(n ast.Node) bool {
		if pair, ok := n.(*ast.KeyValueExpr); ok {
			if _, keyIsName := d.textOf(pair.Key); keyIsName {
				d.describeNames(path, pair.Key)
				return false
			}
		}
		if literal, ok := n.(*ast.BasicLit); ok && literal.Kind == token.STRING {
			d.addValues(path, []value{{"", d.Types[literal].Value}})
		}
		return true
	})
}

// describeCommands describes the rows of the table of commands.
func (d *describer) describeCommands(table types.Object) {
	for _, row := range d.given[table][0].(*ast.CompositeLit).Elts {
		number, _ := constant.Int64Val(d.Types[row.(*ast.KeyValueExpr).Key].Value)
		columns := map[string]ast.Expr{}
		for _, column := range row.(*ast.KeyValueExpr).Value.(*ast.CompositeLit).Elts {
			columns[column.(*ast.KeyValueExpr).Key.(*ast.Ident).Name] = column.(*ast.KeyValueExpr).Value
		}
		level := int64(1)
		if columns["level"] != nil {
			level, _ = constant.Int64Val(d.Types[columns["level"]].Value)
		}
		path, command := fmt.Sprint("command ", number), element(d.TypeOf(columns["command"])).(*types.Named)
		d.describe(fact{path: path, shape: fmt.Sprintf(fromLevel, max(level, 1)), goName: command.Obj().Name()}, command, "cbor")
		if e := columns["canGroup"]; e != nil && constant.BoolVal(d.Types[e].Value) {
			d.facts = append(d.facts, fact{path: path + separator + "may be in a group"})
		}
	}
}

// fromLevel ends the shape of a command.
const fromLevel = ", from level %d"
