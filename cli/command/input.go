package command

import (
	"fmt"

	"tumbler/internal/textfile"
)

// ReadBytes returns the bytes of a file unchanged, or those of standard input if the path is "-".
func (i *Invocation) ReadBytes(path string) ([]byte, error) {
	if path == "-" {
		return textfile.ReadAll(i.Input, InputName(path), textfile.MaxSize)
	}
	return textfile.ReadBytes(path)
}

// ReadText is like ReadBytes for a text. It returns UTF-8 with \n at the ends of lines, however the
// text was saved.
func (i *Invocation) ReadText(path string) ([]byte, error) {
	data, err := i.ReadBytes(path)
	if err != nil {
		return nil, err
	}
	defer clear(data)
	text, err := textfile.Decode(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", InputName(path), err)
	}
	return text, nil
}

// ExistingPIN returns the PIN of a card or token from the text of a file. It keeps blanks around
// the PIN and warns of them: they may belong to it, and a second try could lock the card.
func (i *Invocation) ExistingPIN(path string, text []byte) (string, error) {
	lines := textfile.Lines(text)
	if len(lines) != 1 {
		return "", i.UsageErrorf("%s has %s, and needs 1: the PIN", InputName(path), Plural(len(lines), "line"))
	}
	if lines[0] != textfile.Trim(lines[0]) {
		PrintWarning(i.Streams.Err, "the PIN in %s begins or ends with a blank, which counts as a part of it. If the PIN has none, remove it.", InputName(path))
	}
	return lines[0], nil
}

// InputName returns what messages call the file at a path that may be "-".
func InputName(path string) string {
	if path == "-" {
		return "standard input"
	}
	return path
}
