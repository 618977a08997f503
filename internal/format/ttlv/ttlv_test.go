package ttlv

import (
	"bytes"
	"encoding/hex"
	"math/big"
	"slices"
	"strings"
	"testing"
)

func fromHex(text string) []byte {
	data, err := hex.DecodeString(strings.ReplaceAll(text, " ", ""))
	if err != nil {
		panic(err)
	}
	return data
}

var samples = map[string]Item{
	"42000D02 00000004 FFFFFFFE 00000000":                   Integer(BatchCount, -2),
	"42005C05 00000004 0000000A 00000000":                   Enum(Operation, uint32(10)),
	"42001006 00000008 00000000 00000001":                   Boolean(BatchOrderOption, true),
	"42009407 00000003 61626300 00000000":                   Text(UniqueIdentifier, "abc"),
	"4200C208 00000000":                                     Bytes(Data, nil),
	"42009209 00000008 00000001 00000000":                   Date(TimeStamp, 1<<32),
	"42000B0A 00000004 00000E10 00000000":                   Interval(AttributeValue, 3600),
	"42005204 00000010 00000000 00000000 80000000 00000000": BigInteger(Modulus, new(big.Int).SetUint64(1<<63)),
	"42007901 00000008 42009101 00000000":                   Structure(RequestPayload, Item{}, Structure(TemplateAttribute)),
}

func TestEachTypeHasItsEncoding(t *testing.T) {
	for text, item := range samples {
		decoded, err := Decode(fromHex(text))
		if got := item.Encode(); err != nil || !bytes.Equal(got, fromHex(text)) || !decoded.Equal(item) || item.Size() != len(got) {
			t.Errorf("%v: encoded as %X, want %s. Decoded as %v, %v", item.Tag, got, text, decoded, err)
		}
	}
}

func TestMalformedDataIsRejected(t *testing.T) {
	deep := Structure(Attribute)
	for range MaxDepth {
		deep = Structure(Attribute, deep)
	}
	for want, data := range map[string][]byte{
		"ends inside the header":      fromHex("42007901 00000008 42009101 00000000")[:7],
		"Attribute has 8 bytes, but":  fromHex("42007901 00000008 42000801 00000008"),
		"has 4294967295 bytes":        fromHex("42009407 FFFFFFFF"),
		"has 3 bytes, but only 3":     fromHex("42009407 00000003 616263"),
		"no size of the type Integer": fromHex("42000D02 00000000"),
		"the type Big Integer":        fromHex("42005204 00000001 01000000 00000000"),
		"neither true nor false":      fromHex("42001006 00000008 00000000 00000002"),
		"not padded with zeros":       fromHex("42009407 00000003 61626364 00000000"),
		"unknown type 11":             fromHex("4200920B 00000008 00000000 00000000"),
		"0x474554 is no tag":          []byte("GET / HTTP/1.1\r\n"),
		"8 bytes follow":              fromHex("4200C208 00000000 4200C208 00000000"),
		"more than 16 structures":     deep.Encode(),
		"more than 20000 fields":      Structure(Attribute, slices.Repeat([]Item{Bytes(Data, nil)}, MaxItems)...).Encode(),
	} {
		if _, err := Decode(data); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func TestCheckOverlooksNoField(t *testing.T) {
	id, name := Text(UniqueIdentifier, "a"), Text(AttributeName, "b")
	for want, fields := range map[string][]Item{
		"":                             {name, id, name},
		"lacks the field Unique":       {name},
		"Unique Identifier twice":      {id, id},
		"Name, which is not supported": {id, Structure(Name)},
		"has the type Byte String":     {Bytes(UniqueIdentifier, nil)},
	} {
		err := Structure(RequestPayload, fields...).Check(One(UniqueIdentifier), Many(AttributeName), Optional(Data))
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for text := range samples {
		f.Add(fromHex(text))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		if item, err := Decode(data); err == nil && !bytes.Equal(item.Encode(), data) {
			t.Errorf("%X is encoded as %X", data, item.Encode())
		}
	})
}
