package order_test

import (
	"bufio"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"tumbler/cryptounit/order"
)

// TestRejectedEncodings reads testdata/refused.txt. Each line has a golden file, an edit of
// applyEdit, and the expected error text:
//
//	golden file | edit [path [argument]] | error text
func TestRejectedEncodings(t *testing.T) {
	for n, line := range rejectedEncodings(t) {
		t.Run(fmt.Sprintf("%d %s %s", n+1, line.vector, line.edit), func(t *testing.T) {
			der := applyEdit(t, readGolden(t, line.vector), line.edit)
			v, err := decoders()[formatOf(t, line.vector)](der)
			if err == nil {
				t.Fatalf("the changed message is decoded as %+v", v)
			}
			if !errors.Is(err, order.ErrMalformed) || !strings.Contains(withCauses(err), line.message) {
				t.Errorf("got error %q, want %q", withCauses(err), line.message)
			}
		})
	}
}

// withCauses returns the text of an error, and of all errors that it wraps.
func withCauses(err error) string {
	text := err.Error()
	if cause := errors.Unwrap(err); cause != nil {
		text += "\n" + withCauses(cause)
	}
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		for _, cause := range joined.Unwrap() {
			text += "\n" + withCauses(cause)
		}
	}
	return text
}

// TestTruncatedEncodingsAreRejected cuts the encoding of each message at each length, and that of a
// long message at every seventh.
func TestTruncatedEncodingsAreRejected(t *testing.T) {
	for _, v := range vectors(t) {
		der := must(v.value.Encode())(t)
		for n := range der {
			if len(der) > 2000 && n%7 != 0 {
				continue
			}
			if _, err := decoders()[v.format](der[:n]); !errors.Is(err, order.ErrMalformed) {
				t.Errorf("%s, cut to %d of %d bytes: got error %v, want ErrMalformed", v.file(), n, len(der), err)
			}
		}
	}
}

// TestEveryFormatRejectsNonCanonicalDER adds bytes at the end of each message, encodes lengths with
// too many bytes, and exceeds the maximum size.
func TestEveryFormatRejectsNonCanonicalDER(t *testing.T) {
	for _, v := range vectors(t) {
		der := must(v.value.Encode())(t)
		for _, edit := range []string{"trailing 00", "longer", "oversize", "longer 0"} {
			if _, err := decoders()[v.format](applyEdit(t, der, strings.Fields(edit))); !errors.Is(err, order.ErrMalformed) {
				t.Errorf("%s after the edit %q: got error %v, want ErrMalformed", v.file(), edit, err)
			}
		}
	}
}

func TestEncodeRejectsValuesOutOfRange(t *testing.T) {
	const over = 1 << 63
	crowd := newOrder(t, order.Enroll)
	for n := range uint32(order.MaxUnits) {
		crowd.Units = append(crowd.Units, units(6+n)...)
	}
	edit := func(kind order.StatementKind, change func(*order.Statement)) encoder {
		s := newStatement(t, kind, 2)
		change(s)
		return s
	}
	rotate := newOrder(t, order.Rotate)
	rotate.Number = over
	cancel := newOrder(t, order.Cancel)
	cancel.Subject.OrderNumber = over
	restore := newOrder(t, order.Restore)
	restore.Subject.Incarnation = restore.Incarnation
	zeroize := newApproval(t, order.StepZeroize)
	zeroize.Generation = over
	envelope := newEnvelope(t)
	envelope.Sealed = make([]byte, order.MaxSealed+1)
	evidence := completeEvidence(t)
	evidence.LastBlob = over
	for name, v := range map[string]encoder{
		"order number":         rotate,
		"units":                crowd,
		"subject number":       cancel,
		"the same incarnation": restore,
		"approval generation":  zeroize,
		"envelope":             envelope,
		"evidence last":        evidence,
		"statement generation": edit(order.Loaded, func(s *order.Statement) { s.Generation = over }),
		"incarnation":          edit(order.Loaded, func(s *order.Statement) { s.Incarnation = over }),
		"report last order":    edit(order.Ready, func(s *order.Statement) { s.Report.LastOrder = over }),
		"report role":          edit(order.Ready, func(s *order.Statement) { s.Report.Role = 3 }),
		"report registers":     edit(order.Ready, func(s *order.Statement) { s.Report.Registers.NewPattern = keyB }),
		"importer key":         edit(order.Ready, func(s *order.Statement) { s.ImporterKey = s.ImporterKey[1:] }),
		"verified count":       edit(order.Verified, func(s *order.Statement) { s.Verification.Counts[1] = over }),
		"blob class":           edit(order.CannotDecrypt, func(s *order.Statement) { s.Blob.Class = 0 }),
		"blob number":          edit(order.CannotDecrypt, func(s *order.Statement) { s.Blob.Number = 0 }),
		"a field of another":   edit(order.Loaded, func(s *order.Statement) { s.ImporterKey = importerKey(2) }),
		"a kind":               edit(order.Loaded, func(s *order.Statement) { s.Kind = 10 }),
		"no unit":              edit(order.Loaded, func(s *order.Statement) { s.Unit = 0 }),
		"no order":             edit(order.Loaded, func(s *order.Statement) { s.Order = order.Digest{} }),
	} {
		if der, err := v.Encode(); err == nil {
			t.Errorf("%s out of range: Encode returns no error, but %x", name, der)
		}
	}
}

// rejectedEncoding is a line of testdata/refused.txt.
type rejectedEncoding struct {
	vector  string   // name of the golden file
	edit    []string // arguments of applyEdit
	message string   // expected in the error
}

func rejectedEncodings(t testing.TB) (all []rejectedEncoding) {
	t.Helper()
	file, err := os.Open("testdata/refused.txt")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	lines := bufio.NewScanner(file)
	for lines.Scan() {
		if line := lines.Text(); line != "" && !strings.HasPrefix(line, "#") {
			columns := strings.Split(line, "|")
			if len(columns) != 3 {
				t.Fatalf("the line %q does not have three columns", line)
			}
			all = append(all, rejectedEncoding{strings.TrimSpace(columns[0]), strings.Fields(columns[1]), strings.TrimSpace(columns[2])})
		}
	}
	if err := lines.Err(); err != nil || len(all) == 0 {
		t.Fatalf("testdata/refused.txt has %d lines (%v)", len(all), err)
	}
	return all
}

// formatOf returns the format of a golden file: the longest name of a format with which the name of
// the file begins.
func formatOf(t testing.TB, vector string) (format string) {
	t.Helper()
	for f := range decoders() {
		if (vector == f || strings.HasPrefix(vector, f+"-")) && len(f) > len(format) {
			format = f
		}
	}
	if format == "" {
		t.Fatalf("no format has golden files with the name %q", vector)
	}
	return format
}

// applyEdit returns der with one edit:
//
//	trailing HEX     adds bytes after the end
//	longer [PATH]    encodes the length of an element in one byte more than it needs
//	oversize         adds more than a mebibyte after the end
//	set PATH HEX     replaces an element by the bytes, or removes it
//	integer PATH N   replaces an element by an INTEGER
//	copy PATH        repeats an element
//	same PATH PATH   replaces an element by a copy of another one
//	grow PATH        adds a zero byte to the content of an element
//	swell PATH       adds a mebibyte to the content of an element
//
// A path has the index of each element from the outermost to the innermost, as in 7.0.1.
func applyEdit(t testing.TB, der []byte, edit []string) []byte {
	t.Helper()
	arg := func(i int) string {
		if i < len(edit) {
			return edit[i]
		}
		return ""
	}
	root, rest := parseElement(t, der)
	if len(rest) > 0 {
		t.Fatal("the golden file has bytes after the end of the message")
	}
	find := func(path string) *element {
		at := root
		for index := range strings.SplitSeq(path, ".") {
			var i int
			scan(t, index, &i)
			if i >= len(at.children) {
				t.Fatalf("edit %v: there is no element %s", edit, index)
			}
			at = at.children[i]
		}
		return at
	}
	at := root
	if arg(1) != "" && edit[0] != "trailing" {
		at = find(arg(1))
	}
	switch edit[0] {
	case "trailing":
		return append(root.bytes(), must(hex.DecodeString(arg(1)))(t)...)
	case "oversize":
		return append(root.bytes(), make([]byte, order.MaxEncoded)...)
	case "longer":
		at.longer = true
	case "set":
		at.raw = must(hex.DecodeString(arg(2)))(t)
		at.replaced = true
	case "integer":
		var n int64
		scan(t, arg(2), &n)
		at.value, at.children = integer(n), nil
	case "copy":
		at.twice = true
	case "same":
		*at = *find(arg(2))
	case "swell":
		at.value = append(at.value, make([]byte, order.MaxEncoded)...)
	case "grow":
		at.value = append(at.value, 0)
	default:
		t.Fatalf("the edit %q is unknown", edit[0])
	}
	return root.bytes()
}

// integer returns the content of an INTEGER in DER.
func integer(n int64) []byte {
	b := []byte{byte(n)}
	for n < -128 || n > 127 {
		n >>= 8
		b = append([]byte{byte(n)}, b...)
	}
	return b
}

// element is one element of a DER encoding.
type element struct {
	tag      byte
	value    []byte     // content, without the children
	children []*element // elements of a SEQUENCE
	longer   bool       // encode the length in one byte more than it needs
	twice    bool       // encode the element twice
	replaced bool       // encode raw instead of the element
	raw      []byte
}

// parseElement decodes the first element of der. It returns the bytes after it too.
func parseElement(t testing.TB, der []byte) (*element, []byte) {
	t.Helper()
	e := &element{tag: der[0]}
	n, at := int(der[1]), 2
	if n >= 0x80 {
		size := n & 0x7f
		n = 0
		for range size {
			n = n<<8 | int(der[at])
			at++
		}
	}
	e.value = append([]byte{}, der[at:at+n]...)
	if e.tag == 0x30 {
		for inner := e.value; len(inner) > 0; {
			var child *element
			child, inner = parseElement(t, inner)
			e.children = append(e.children, child)
		}
		e.value = nil
	}
	return e, der[at+n:]
}

// bytes encodes the element with its edits.
func (e *element) bytes() []byte {
	if e.replaced {
		return e.raw
	}
	value := append([]byte{}, e.value...)
	if e.tag == 0x30 {
		value = nil
		for _, child := range e.children {
			value = append(value, child.bytes()...)
		}
		value = append(value, e.value...)
	}
	length := []byte{byte(len(value))}
	if len(value) > 127 || e.longer {
		length = nil
		for n := len(value); n > 0; n >>= 8 {
			length = append([]byte{byte(n)}, length...)
		}
		if len(value) > 127 && e.longer {
			length = append([]byte{0}, length...)
		}
		length = append([]byte{0x80 | byte(len(length))}, length...)
	}
	whole := append(append([]byte{e.tag}, length...), value...)
	if e.twice {
		return append(whole, whole...)
	}
	return whole
}
