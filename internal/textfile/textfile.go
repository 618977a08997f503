// Package textfile reads the text files that people bring: configurations, certificates, secrets,
// key material and lists. Editors, shells and consoles save the same text in different ways. This
// package gives the same result for all of them, or an error that names the cause.
//
// It has the one parser for each kind of content: PEM and DER, base64, hex, and the access keys of
// AWS. Its errors never quote the content, which may be a secret. Data whose every byte counts,
// such as a plaintext, must not go through [Decode].
package textfile

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"unicode"
	"unicode/utf16"
)

// MaxSize is the largest file, in bytes, that Read accepts.
const MaxSize = 16 << 20

// Mark is the byte order mark in UTF-8.
const Mark = "\ufeff"

// Read returns the text of a file, as Decode does. The file may be a pipe.
func Read(path string) ([]byte, error) { return read(path, Decode) }

// ReadSecret returns the secret that is the only content of a file, as Trim does.
func ReadSecret(path string) (string, error) {
	text, err := Read(path)
	defer clear(text)
	return Trim(string(text)), err
}

// ReadBytes returns the bytes of a file unchanged. It is for a file that may be binary.
func ReadBytes(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return ReadAll(file, path, MaxSize)
}

// ReadAll returns the bytes of r unchanged. It returns an error with the name if there are more
// than limit, which is a multiple of 1 MiB.
func ReadAll(r io.Reader, name string, limit int) ([]byte, error) {
	data, err := io.ReadAll(io.LimitReader(r, int64(limit)+1))
	if err == nil && len(data) > limit {
		return nil, fmt.Errorf("%s has more than %d MiB, which is too large: check the name of the file", name, limit>>20)
	}
	return data, err
}

// read returns what convert makes of the bytes of a file.
func read(path string, convert func([]byte) ([]byte, error)) ([]byte, error) {
	data, err := ReadBytes(path)
	if err != nil {
		return nil, err
	}
	defer clear(data)
	converted, err := convert(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return converted, nil
}

var (
	errUTF16 = errors.New("the text begins as UTF-16, but a part of it is cut off or in another encoding: save the file as UTF-8")
	errUTF32 = errors.New("the text is in UTF-32: save the file as UTF-8")
)

// Decode returns a copy of a text in UTF-8, with \n as the end of each line, and without byte order
// marks. data is UTF-8 or UTF-16. Lines keep their numbers and their blanks. Bytes that are not
// valid UTF-8 stay, since they do no harm in a comment.
func Decode(data []byte) ([]byte, error) {
	if bytes.HasPrefix(data, []byte("\xff\xfe\x00\x00")) || bytes.HasPrefix(data, []byte("\x00\x00\xfe\xff")) {
		return nil, errUTF32
	}
	if order := utf16Order(data); order != nil {
		converted, err := fromUTF16(data, order)
		if err != nil {
			return nil, err
		}
		defer clear(converted)
		data = converted
	}
	if !bytes.Contains(data, []byte("\n")) { // a lone \r ends the lines
		data = bytes.ReplaceAll(data, []byte("\r"), []byte("\n"))
		defer clear(data)
	}
	text := make([]byte, 0, len(data))
	for line := range bytes.Lines(data) {
		if text = append(text, trimLine(line)...); bytes.HasSuffix(line, []byte("\n")) {
			text = append(text, '\n')
		}
	}
	return text, nil
}

// trimLine removes the end of a line, and byte order marks at its beginning. Any line can have a
// mark, because people join files with cat.
func trimLine(line []byte) []byte { return bytes.TrimRight(bytes.TrimLeft(line, Mark), "\r\n") }

// sampleSize is how many bytes utf16Order looks at.
const sampleSize = 64

// utf16Order returns the byte order of a text in UTF-16, and nil for other data. Without a byte
// order mark, it recognizes the zero bytes of Latin letters.
func utf16Order(data []byte) binary.ByteOrder {
	sample := data[:min(len(data), sampleSize)]
	var zeros [2]int // at even and at odd positions
	for i, b := range sample {
		if b == 0 {
			zeros[i%2]++
		}
	}
	switch {
	case bytes.HasPrefix(data, []byte("\xff\xfe")):
		return binary.LittleEndian
	case bytes.HasPrefix(data, []byte("\xfe\xff")), zeros[1] == 0 && zeros[0] > len(sample)/4:
		return binary.BigEndian
	case zeros[0] == 0 && zeros[1] > len(sample)/4:
		return binary.LittleEndian
	}
	return nil
}

func fromUTF16(data []byte, order binary.ByteOrder) ([]byte, error) {
	if len(data)%2 != 0 {
		return nil, errUTF16
	}
	text := bytes.NewBuffer(make([]byte, 0, len(data)/2))
	for ; len(data) > 0; data = data[2:] {
		c := rune(order.Uint16(data))
		if utf16.IsSurrogate(c) {
			if data = data[2:]; len(data) == 0 {
				return nil, errUTF16
			}
			if c = utf16.DecodeRune(c, rune(order.Uint16(data))); c == unicode.ReplacementChar {
				return nil, errUTF16
			}
		}
		text.WriteRune(c)
	}
	return text.Bytes(), nil
}

// Limits of EachLine, in bytes.
const (
	maxLine      = 64 << 10
	maxUTF16List = 1 << 30
)

// EachLine calls use for each line of a list that is not empty, with its number from 1. A list in
// UTF-8 can have any length. An error begins with the number of the line and the name of the list.
func EachLine(r io.Reader, name string, use func(number int, line []byte) error) error {
	in := bufio.NewReader(r)
	if sample, _ := in.Peek(sampleSize); utf16Order(sample) != nil { // reading again returns an error too
		data, err := ReadAll(in, name, maxUTF16List)
		if err != nil {
			return err
		}
		if data, err = Decode(data); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		in = bufio.NewReader(bytes.NewReader(data))
	}
	lines, number := bufio.NewScanner(in), 1
	lines.Buffer(nil, maxLine)
	for ; lines.Scan(); number++ {
		if line := bytes.TrimFunc(lines.Bytes(), isBlank); len(line) > 0 {
			if err := use(number, line); err != nil {
				return fmt.Errorf("line %d of %s: %w", number, name, err)
			}
		}
	}
	if errors.Is(lines.Err(), bufio.ErrTooLong) {
		return fmt.Errorf("line %d of %s has more than %d KiB", number, name, maxLine>>10)
	}
	return lines.Err()
}

// Trim removes what people cannot see around a value: white space, line ends, byte order marks, and
// the spaces without width that come from web pages.
func Trim(value string) string { return strings.TrimFunc(value, isBlank) }

func isBlank(c rune) bool { return unicode.IsSpace(c) || c == '\ufeff' || c == '\u200b' }

// Lines returns the lines of a decoded text that have more than blanks. They keep their blanks.
func Lines(text []byte) (lines []string) {
	for line := range strings.SplitSeq(string(text), "\n") {
		if Trim(line) != "" {
			lines = append(lines, line)
		}
	}
	return lines
}

// CheckPrivate returns an error if the mode of a file with a secret lets every user read it, or
// lets others than its owner change it. The group may read it: that is how Kubernetes, systemd and
// the agent of Vault give a secret to a service.
func CheckPrivate(path string, mode fs.FileMode) error {
	switch mode = mode.Perm(); {
	case mode&0o004 != 0:
		return fmt.Errorf("other users can read %s (mode %04o): run chmod 600 on it, or chmod 640 if its group must read it", path, mode)
	case mode&0o022 != 0:
		return fmt.Errorf("other users can change %s (mode %04o): run chmod 600 on it, or chmod 640 if its group must read it", path, mode)
	}
	return nil
}
