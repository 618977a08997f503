// Package spool keeps lists that may be too long for memory, and prints them as JSON.
package spool

import (
	"bytes"
	"compress/flate"
	"encoding/gob"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"strings"

	"tumbler/label"
)

// InMemory is how many items a List keeps in memory.
const InMemory = 10_000

// List is a list whose items after the first InMemory are in a temporary file. The file has no
// name, so it disappears however the process ends. Only exported fields of T reach the file.
// If no file can be created, as in a read-only container, its compressed content stays in memory.
//
// The zero value is an empty list. A List is not safe for concurrent use.
type List[T any] struct {
	first   []T
	inFile  int
	file    *os.File
	noFile  bytes.Buffer
	packer  *flate.Writer
	encoder *gob.Encoder
}

// Len returns the number of items.
func (l *List[T]) Len() int { return len(l.first) + l.inFile }

// Add appends an item. Do not call it after All.
func (l *List[T]) Add(item T) error {
	if len(l.first) < InMemory {
		l.first = append(l.first, item)
		return nil
	}
	if l.packer == nil {
		var to io.Writer = &l.noFile
		if file, err := os.CreateTemp("", "tumbler-list-"); err == nil {
			_ = os.Remove(file.Name()) // at worst it stays, and only its owner can read it
			l.file, to = file, file
		}
		l.packer, _ = flate.NewWriter(to, flate.BestSpeed) // it only rejects unknown levels
		l.encoder = gob.NewEncoder(l.packer)
	}
	l.inFile++
	return fileError(l.encoder.Encode(item))
}

// All returns the items in their order. The sequence ends after an error.
func (l *List[T]) All() iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		decoder, err := l.rewind()
		for n := range l.Len() {
			var item T
			if n < len(l.first) {
				item = l.first[n]
			} else {
				err = decoder.Decode(&item)
			}
			if !yield(item, fileError(err)) || err != nil {
				return
			}
		}
	}
}

// rewind completes the file, and returns a decoder for it. It returns nil for a short list.
func (l *List[T]) rewind() (decoder *gob.Decoder, err error) {
	if l.packer != nil {
		err = l.packer.Close()
		var from io.Reader = bytes.NewReader(l.noFile.Bytes())
		if l.file != nil {
			from = io.NewSectionReader(l.file, 0, 1<<62)
		}
		decoder = gob.NewDecoder(flate.NewReader(from))
	}
	return decoder, err
}

// Clear empties the list, and frees its file.
func (l *List[T]) Clear() {
	if l.file != nil {
		_ = l.file.Close() // nobody needs its content
	}
	*l = List[T]{}
}

func fileError(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("keeping a long list in a temporary file: %w: set TMPDIR to a directory with free space", err)
}

// AppendJSON prints a document as commands do, with the items of l at the end of the array in one
// field. Only one field of the document may have that name, and its array must not be empty.
func (l *List[T]) AppendJSON(w io.Writer, document any, field string) error {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", "  ")
	if err := encoder.Encode(document); err != nil {
		return err
	}
	text := buffer.String()
	start := strings.Index(text, `"`+field+"\": [\n") // no string in JSON has a line end
	if start < 0 {
		return fmt.Errorf("the result has no list %q", field)
	}
	indent := text[strings.LastIndexByte(text[:start], '\n')+1 : start]
	end := start + strings.Index(text[start:], "\n"+indent+"]")
	buffer.Truncate(end)
	encoder.SetIndent(indent+"  ", "  ")
	for item, err := range l.All() {
		buffer.WriteString(",\n  " + indent)
		if err := errors.Join(err, encoder.Encode(item)); err != nil {
			return err
		}
		if buffer.Truncate(buffer.Len() - 1); buffer.Len() < 64<<10 { // Encode adds a line end
			continue
		}
		if _, err := buffer.WriteTo(label.Writer{To: w}); err != nil {
			return err
		}
	}
	buffer.WriteString(text[end:])
	_, err := buffer.WriteTo(label.Writer{To: w})
	return err
}
