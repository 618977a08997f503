package ttlv

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
)

// HeaderSize is the size in bytes of the tag, the type and the length of an item.
const HeaderSize = 8

// Limits of Decode.
const (
	MaxDepth = 16     // structures inside each other
	MaxItems = 20_000 // at all depths
)

func padded(size int) int { return (size + 7) &^ 7 }

// Size returns the size of the item's encoding in bytes.
func (i Item) Size() int {
	size := HeaderSize + padded(len(i.Value))
	for _, field := range i.Items {
		size += field.Size()
	}
	return size
}

// Encode returns the encoding of an item. It makes no other copy of the values.
func (i Item) Encode() []byte { return i.appendTo(make([]byte, 0, i.Size())) }

func (i Item) appendTo(out []byte) []byte {
	out = binary.BigEndian.AppendUint32(out, uint32(i.Tag)<<8|uint32(i.Type))
	out = append(out, 0, 0, 0, 0)
	start := len(out)
	out = append(out, i.Value...)
	for _, field := range i.Items {
		out = field.appendTo(out)
	}
	size := len(out) - start
	binary.BigEndian.PutUint32(out[start-4:], uint32(size))
	return append(out, make([]byte, padded(size)-size)...)
}

// ParseHeader returns what the first HeaderSize bytes of an item say. size is that of its value.
func ParseHeader(header []byte) (tag Tag, t Type, size int64) {
	return Tag(binary.BigEndian.Uint32(header) >> 8), Type(header[3]), int64(binary.BigEndian.Uint32(header[4:]))
}

// Decode returns the item that fills data. Its values share their memory with data, and Encode
// gives the same bytes again. Errors contain no values.
func Decode(data []byte) (Item, error) {
	var d decoder
	item, rest, err := d.next(data, 1)
	if err == nil && len(rest) > 0 {
		err = fmt.Errorf("%d bytes follow %v", len(rest), item.Tag)
	}
	return item, err
}

type decoder struct{ items int }

// next decodes the first item in data.
func (d *decoder) next(data []byte, depth int) (item Item, rest []byte, err error) {
	if len(data) < HeaderSize {
		return item, nil, errors.New("the data ends inside the header of a field")
	}
	tag, t, length := ParseHeader(data)
	rest = data[HeaderSize:]
	switch d.items++; {
	case d.items > MaxItems:
		return item, nil, fmt.Errorf("the message has more than %d fields", MaxItems)
	case !tag.isValid():
		return item, nil, fmt.Errorf("%v is no tag of KMIP", tag)
	case !t.isValid():
		return item, nil, fmt.Errorf("%v has the unknown %v", tag, t)
	case length > int64(len(rest)) || padded(int(length)) > len(rest):
		return item, nil, fmt.Errorf("%v has %d bytes, but only %d follow", tag, length, len(rest))
	}
	size := int(length)
	value, padding := rest[:size:size], rest[size:padded(size)]
	if err := checkValue(t, value, padding); err != nil {
		return item, nil, fmt.Errorf("%v %w", tag, err)
	}
	item, rest = Item{Tag: tag, Type: t}, rest[padded(size):]
	if t != TypeStructure {
		item.Value = value
		return item, rest, nil
	}
	if depth > MaxDepth {
		return Item{}, nil, fmt.Errorf("the message has more than %d structures inside each other", MaxDepth)
	}
	for len(value) > 0 {
		var field Item
		if field, value, err = d.next(value, depth+1); err != nil {
			return Item{}, nil, err
		}
		item.Items = append(item.Items, field)
	}
	return item, rest, nil
}

func checkValue(t Type, value, padding []byte) error {
	switch want := types[t].size; {
	case want != 0 && len(value) != want, t == TypeBigInteger && len(padding) > 0:
		return fmt.Errorf("has %d bytes, which is no size of the type %v", len(value), t)
	case t == TypeBoolean && binary.BigEndian.Uint64(value) > 1:
		return errors.New("is neither true nor false")
	case slices.ContainsFunc(padding, func(b byte) bool { return b != 0 }):
		return errors.New("is not padded with zeros")
	}
	return nil
}
