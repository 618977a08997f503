// Package label checks names, and makes text from other computers safe to show in a terminal.
//
// People make decisions by names: whom to make an administrator, which key to delete. Check
// therefore rejects names that can look like another name. Escape is for text that was not checked,
// such as the answer of a node. It shows characters as escape sequences if a terminal would hide
// them, or would follow them as commands.
package label

import (
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"
)

// maxMarks is how many combining marks one letter may have. Living languages need at most three.
// More marks would cover the lines above and below.
const maxMarks = 3

// Errors about a whole name. Callers put the name before them.
var (
	errEmpty       = errors.New("it is empty")
	errBlanks      = errors.New("it begins or ends with a space, or has two spaces in a row: remove them")
	errOuterBlanks = errors.New("it begins or ends with a space: remove it")
)

// inkless has characters that fonts draw as blanks, although Unicode's property
// Other_Default_Ignorable_Code_Point does not list them.
var inkless = &unicode.RangeTable{
	R16: []unicode.Range16{{Lo: 0x2800, Hi: 0x2800, Stride: 1}, {Lo: 0xfffc, Hi: 0xfffc, Stride: 1}},
	R32: []unicode.Range32{{Lo: 0x16fe4, Hi: 0x16fe4, Stride: 1}, {Lo: 0x1d159, Hi: 0x1d159, Stride: 1}},
}

// scripts are alphabets with letters that look alike. A word may have letters of only one of them.
var scripts = []struct {
	name    string
	letters *unicode.RangeTable
}{
	{"Latin", unicode.Latin}, {"Greek", unicode.Greek}, {"Cyrillic", unicode.Cyrillic}, {"Armenian", unicode.Armenian},
	{"Cherokee", unicode.Cherokee}, {"Coptic", unicode.Coptic}, {"Lisu", unicode.Lisu},
}

// visibilityScanner reads a text character by character, and decides which characters people can
// see.
type visibilityScanner struct {
	marks int // number of combining marks since the last letter, or maxMarks if no mark may follow
}

func newVisibilityScanner() visibilityScanner { return visibilityScanner{marks: maxMarks} }

// isVisible reports whether people can see c, the next character of the text, and recognize it.
// size is the length of c in bytes.
func (s *visibilityScanner) isVisible(c rune, size int) bool {
	if c > ' ' && c <= '~' { // most text
		s.marks = 0
		return true
	}
	broken := c == utf8.RuneError && size == 1
	if broken || !unicode.IsPrint(c) || unicode.In(c, unicode.Other_Default_Ignorable_Code_Point, unicode.Variation_Selector, inkless) {
		s.marks = maxMarks
		return false
	}
	switch {
	case unicode.IsMark(c):
		s.marks++
		return s.marks <= maxMarks
	case c == ' ':
		s.marks = maxMarks
	default:
		s.marks = 0
	}
	return true
}

// Check returns an error if a name could be mistaken for another one. It rejects
//   - everything that CheckText rejects;
//   - spaces at the beginning and end, and two spaces in a row, since tables would hide them;
//   - words with letters of two scripts that look alike, such as Latin and Cyrillic.
//
// It does not limit the length of the name.
func Check(name string) error {
	if err := CheckText(name); err != nil {
		return err
	}
	if strings.HasPrefix(name, " ") || strings.HasSuffix(name, " ") || strings.Contains(name, "  ") {
		return errBlanks
	}
	for _, word := range strings.FieldsFunc(name, func(c rune) bool { return !unicode.IsLetter(c) && !unicode.IsMark(c) }) {
		found := ""
		for _, script := range scripts {
			if !strings.ContainsFunc(word, func(c rune) bool { return unicode.Is(script.letters, c) }) {
				continue
			}
			if found != "" {
				return fmt.Errorf("%q mixes %s and %s letters, which look alike: write it in one alphabet", word, found, script.name)
			}
			found = script.name
		}
	}
	return nil
}

// CheckText returns an error if text is empty, or has characters that people cannot see
// or recognize: control characters, line ends, invalid UTF-8 or its replacement character (U+FFFD),
// characters that are invisible or change the direction of writing, and combining marks without a
// letter. It is for longer text, such as a description. Use Check for names.
func CheckText(text string) error {
	if text == "" {
		return errEmpty
	}
	scanner, place := newVisibilityScanner(), 0 // place is the number of characters before the current one
	for at := 0; at < len(text); place++ {
		c, size := utf8.DecodeRuneInString(text[at:])
		at += size
		switch {
		case c == utf8.RuneError:
			return fmt.Errorf("character %d is not valid UTF-8, or is U+FFFD, which replaces invalid bytes", place+1)
		case scanner.isVisible(c, size):
		case unicode.IsMark(c) && unicode.IsPrint(c):
			return fmt.Errorf("character %d (%U) is a combining mark without a letter, or one mark too many: remove it", place+1, c)
		default:
			return fmt.Errorf("character %d (%U) is invisible, or changes how other characters look: remove it", place+1, c)
		}
	}
	return nil
}

// CheckPath returns an error if a path has anything that CheckText rejects, or begins or ends with
// a space. People would read such a path as another one. A program could then create a new
// directory there, and work without the data in the right one.
func CheckPath(path string) error {
	if err := CheckText(path); err != nil {
		return err
	}
	if strings.TrimSpace(path) != path {
		return errOuterBlanks
	}
	return nil
}

// Escape returns text as one line that is safe to show. Characters that people cannot see or
// recognize become \n, \t, \r, or \u with four hex digits, as in JSON. Bytes that are not valid
// UTF-8 become \x with two hex digits. All other characters stay.
func Escape(text string) string { return escapeExcept(text, "") }

// EscapeLines escapes text like Escape, but keeps line ends and tabs. It is for text with several
// lines, such as a log or JSON. Escaped JSON still has the same meaning.
func EscapeLines(text string) string { return escapeExcept(text, "\n\t") }

// Writer escapes text like EscapeLines, and writes it to To. Each call of Write must get complete
// characters.
type Writer struct{ To io.Writer }

func (w Writer) Write(text []byte) (int, error) {
	if _, err := io.WriteString(w.To, EscapeLines(string(text))); err != nil {
		return 0, err
	}
	return len(text), nil
}

// escapeExcept escapes text like Escape, but keeps the characters in keep.
func escapeExcept(text, keep string) string {
	scanner := newVisibilityScanner()
	var b strings.Builder
	clean := 0 // text before this index is already in b
	for at := 0; at < len(text); {
		c, size := utf8.DecodeRuneInString(text[at:])
		if !scanner.isVisible(c, size) && !strings.ContainsRune(keep, c) {
			b.WriteString(text[clean:at])
			clean = at + size
			writeEscaped(&b, c, text[at:clean])
		}
		at += size
	}
	if clean == 0 {
		return text
	}
	b.WriteString(text[clean:])
	return b.String()
}

// writeEscaped writes the escape sequence of c. raw has the bytes of c in the text.
func writeEscaped(b *strings.Builder, c rune, raw string) {
	switch {
	case c == utf8.RuneError && len(raw) == 1:
		fmt.Fprintf(b, `\x%02x`, raw[0])
	case c == '\n':
		b.WriteString(`\n`)
	case c == '\t':
		b.WriteString(`\t`)
	case c == '\r':
		b.WriteString(`\r`)
	case c > 0xffff:
		c -= 0x10000
		fmt.Fprintf(b, `\u%04x\u%04x`, 0xd800+c>>10, 0xdc00+c&0x3ff)
	default:
		fmt.Fprintf(b, `\u%04x`, c)
	}
}

var needsNoQuotes = regexp.MustCompile(`^[\w./:,+-]+$`)

// ShellQuote quotes text for a shell, if necessary, so that the shell reads it as one word.
func ShellQuote(text string) string {
	if needsNoQuotes.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}
