// Package ttlv has the binary encoding of KMIP 1.x: tag, type, length and value (KMIP 1.4, section
// 9.1).
//
// It decodes a message into a tree that has every field, in its order. So the code that uses a
// structure decides what may be in it, with Item.Check, and no field is dropped unnoticed.
package ttlv

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/big"
	"slices"
)

// Type is the type of an item's value.
type Type uint8

// Values of Type.
const (
	TypeStructure Type = iota + 1
	TypeInteger
	TypeLongInteger
	TypeBigInteger
	TypeEnumeration
	TypeBoolean
	TypeText
	TypeBytes
	TypeDate
	TypeInterval
)

var types = [...]struct {
	name string
	size int // of the value in bytes; 0: it varies
}{
	TypeStructure: {"Structure", 0}, TypeInteger: {"Integer", 4}, TypeLongInteger: {"Long Integer", 8},
	TypeBigInteger: {"Big Integer", 0}, TypeEnumeration: {"Enumeration", 4}, TypeBoolean: {"Boolean", 8},
	TypeText: {"Text String", 0}, TypeBytes: {"Byte String", 0}, TypeDate: {"Date-Time", 8}, TypeInterval: {"Interval", 4},
}

func (t Type) isValid() bool { return t != 0 && int(t) < len(types) }

func (t Type) String() string {
	if !t.isValid() {
		return fmt.Sprint("type ", uint8(t))
	}
	return types[t].name
}

// Item is a value with its tag. The zero Item stands for a field that is absent, and its methods
// return zero values.
type Item struct {
	Tag   Tag
	Type  Type
	Value []byte // without padding; nil for a structure
	Items []Item // the fields of a structure
}

// Structure returns a structure of the fields that are not absent.
func Structure(tag Tag, fields ...Item) Item {
	if slices.ContainsFunc(fields, Item.IsAbsent) {
		fields = slices.DeleteFunc(slices.Clone(fields), Item.IsAbsent)
	}
	return Item{Tag: tag, Type: TypeStructure, Items: fields}
}

func short(tag Tag, t Type, n uint32) Item {
	return Item{Tag: tag, Type: t, Value: binary.BigEndian.AppendUint32(nil, n)}
}

func long(tag Tag, t Type, n uint64) Item {
	return Item{Tag: tag, Type: t, Value: binary.BigEndian.AppendUint64(nil, n)}
}

// Integer returns an Integer.
func Integer(tag Tag, n int) Item { return short(tag, TypeInteger, uint32(n)) }

// Enum returns an Enumeration.
func Enum[T ~uint32](tag Tag, n T) Item { return short(tag, TypeEnumeration, uint32(n)) }

// Interval returns an Interval.
func Interval(tag Tag, seconds uint32) Item { return short(tag, TypeInterval, seconds) }

// Date returns a Date-Time, for seconds since the Unix epoch.
func Date(tag Tag, seconds int64) Item { return long(tag, TypeDate, uint64(seconds)) }

// Boolean returns a Boolean.
func Boolean(tag Tag, value bool) Item {
	if value {
		return long(tag, TypeBoolean, 1)
	}
	return long(tag, TypeBoolean, 0)
}

// Text returns a Text String.
func Text(tag Tag, text string) Item { return Item{Tag: tag, Type: TypeText, Value: []byte(text)} }

// Bytes returns a Byte String, which shares its memory with value.
func Bytes(tag Tag, value []byte) Item { return Item{Tag: tag, Type: TypeBytes, Value: value} }

// BigInteger returns a Big Integer. n must not be negative.
func BigInteger(tag Tag, n *big.Int) Item {
	return Item{Tag: tag, Type: TypeBigInteger, Value: n.FillBytes(make([]byte, padded(n.BitLen()/8+1)))}
}

// If returns the item if the condition holds, and otherwise an absent one.
func (i Item) If(condition bool) Item {
	if !condition {
		return Item{}
	}
	return i
}

// As returns the item with another tag. An absent item stays absent.
func (i Item) As(tag Tag) Item {
	if !i.IsAbsent() {
		i.Tag = tag
	}
	return i
}

// IsAbsent reports whether i is the zero Item.
func (i Item) IsAbsent() bool { return i.Type == 0 }

// Has reports whether a structure has a field with this tag.
func (i Item) Has(tag Tag) bool { return !i.Field(tag).IsAbsent() }

// Field returns the first field with this tag, or an absent item.
func (i Item) Field(tag Tag) Item {
	if at := slices.IndexFunc(i.Items, func(f Item) bool { return f.Tag == tag }); at >= 0 {
		return i.Items[at]
	}
	return Item{}
}

// Fields returns all fields with this tag.
func (i Item) Fields(tag Tag) []Item {
	return slices.DeleteFunc(slices.Clone(i.Items), func(f Item) bool { return f.Tag != tag })
}

// Int returns the value of an Integer, a Long Integer or a Date-Time.
func (i Item) Int() int64 {
	if len(i.Value) == 8 {
		return int64(binary.BigEndian.Uint64(i.Value))
	}
	return int64(int32(i.Enum()))
}

// Enum returns the value of an Enumeration, or the bits of an Integer.
func (i Item) Enum() uint32 {
	if len(i.Value) != 4 {
		return 0
	}
	return binary.BigEndian.Uint32(i.Value)
}

// Bool returns the value of a Boolean.
func (i Item) Bool() bool { return i.Int() == 1 }

// Text returns the value of a Text String. It may not be valid UTF-8.
func (i Item) Text() string { return string(i.Value) }

// Equal reports whether both items have the same encoding.
func (i Item) Equal(other Item) bool {
	return i.Tag == other.Tag && i.Type == other.Type && bytes.Equal(i.Value, other.Value) && slices.EqualFunc(i.Items, other.Items, Item.Equal)
}

// Erase overwrites all values.
func (i Item) Erase() {
	clear(i.Value)
	for _, field := range i.Items {
		field.Erase()
	}
}

// Rule says how often a field may be in a structure.
type Rule struct {
	tag                   Tag
	isRequired, mayRepeat bool
}

// One returns the rule for a field that must appear once.
func One(tag Tag) Rule { return Rule{tag, true, false} }

// Optional returns the rule for a field that may appear once.
func Optional(tag Tag) Rule { return Rule{tag, false, false} }

// Many returns the rule for a field that may appear any number of times.
func Many(tag Tag) Rule { return Rule{tag, false, true} }

// Check returns an error unless the fields of a structure follow the rules, in any order, and have
// the types of their tags. It accepts an absent item. Errors contain no values.
func (i Item) Check(rules ...Rule) error {
	if i.IsAbsent() {
		return nil
	}
	counts := make([]int, len(rules))
	for _, field := range i.Items {
		at := slices.IndexFunc(rules, func(r Rule) bool { return r.tag == field.Tag })
		if at < 0 {
			return fmt.Errorf("%v has the field %v, which is not supported there", i.Tag, field.Tag)
		}
		if want := tags[field.Tag].holds; want != anyType && field.Type != want {
			return fmt.Errorf("%v has the type %v; want %v", field.Tag, field.Type, want)
		}
		if counts[at]++; counts[at] > 1 && !rules[at].mayRepeat {
			return fmt.Errorf("%v has the field %v twice", i.Tag, field.Tag)
		}
	}
	for at, rule := range rules {
		if rule.isRequired && counts[at] == 0 {
			return fmt.Errorf("%v lacks the field %v", i.Tag, rule.tag)
		}
	}
	return nil
}
