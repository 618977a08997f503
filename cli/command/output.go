package command

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/durable"
	"tumbler/internal/format/fieldalias"
	"tumbler/label"
)

// HumanOutput is where questions and warnings go: standard output, or standard error with --output
// json, so that standard output has JSON alone.
func (i *Invocation) HumanOutput() io.Writer {
	if i.JSON {
		return i.Streams.Err
	}
	return i.Streams.Out
}

// escaped is an argument that is formatted as usual and then escaped. The value may come from a
// node, a file or another person, and must not look like text of the command itself.
type escaped struct{ value any }

func (s escaped) Format(f fmt.State, verb rune) {
	_, _ = io.WriteString(f, label.Escape(fmt.Sprintf(fmt.FormatString(f, verb), s.value)))
}

// Sprintf formats text for people. It escapes control characters in the arguments, line ends too,
// but not in the format.
func Sprintf(format string, args ...any) string {
	for n, arg := range args {
		args[n] = escaped{arg}
	}
	return fmt.Sprintf(format, args...)
}

// PrintLine writes a line for people, formatted by Sprintf.
func PrintLine(w io.Writer, format string, args ...any) {
	_, _ = io.WriteString(w, Sprintf(format, args...)+"\n")
}

// PrintResult prints the result of a command: value with --output json, else what writeText writes.
func (i *Invocation) PrintResult(value any, writeText func(w io.Writer)) error {
	if i.BeforeResult != nil {
		if err := i.BeforeResult(); err != nil {
			return err
		}
	}
	if !i.JSON {
		writeText(i.Streams.Out)
		return nil
	}
	return writeJSON(i.Streams.Out, fieldalias.Add(value))
}

func writeJSON(w io.Writer, value any) error {
	encoder := json.NewEncoder(label.Writer{To: w})
	encoder.SetIndent("", "  ")
	encoder.SetEscapeHTML(false)
	return encoder.Encode(value)
}

// WriteJSONLine writes a value as JSON on one line.
func WriteJSONLine(w io.Writer, value any) error {
	return json.NewEncoder(label.Writer{To: w}).Encode(value)
}

// Infof prints a line for people. It prints nothing with --output json.
func (i *Invocation) Infof(format string, args ...any) {
	if !i.JSON {
		PrintLine(i.Streams.Out, format, args...)
	}
}

// PrintOK prints a result whose text is OK and some lines.
func (i *Invocation) PrintOK(value any, lines ...string) error {
	return i.PrintResult(value, func(w io.Writer) {
		PrintLine(w, "OK")
		for _, l := range lines {
			PrintLine(w, "%s", l)
		}
	})
}

// FormatTime returns a time in UTC, or "-" for none.
func FormatTime(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.UTC().Format(time.RFC3339)
}

// DashIfEmpty returns "-" for an empty text.
func DashIfEmpty(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// SplitPattern returns a verification pattern as lists show it: two lines of 32 hex digits, which
// are zeros for an empty register.
func SplitPattern(pattern string) (string, string) {
	if len(pattern) != 64 {
		pattern = strings.Repeat("0", 64)
	}
	return pattern[:32], pattern[32:]
}

// Plural returns "1 key", "2 keys" and so on.
func Plural[T int | uint64 | uint32](n T, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%s %ss", FormatCount(uint64(n)), noun)
}

// FormatCount returns a number with a comma before each three digits.
func FormatCount(n uint64) string { return client.FormatCount(n) }

// FormatMiB returns a number of bytes in MiB, rounded up.
func FormatMiB(n uint64) string { return FormatCount((n+1<<20-1)>>20) + " MiB" }

// JoinNumbers returns a list such as "1, 2, 3".
func JoinNumbers[T int | uint32](list []T) string {
	texts := make([]string, len(list))
	for n, v := range list {
		texts[n] = fmt.Sprint(v)
	}
	return strings.Join(texts, ", ")
}

// PrintWarning prints a warning in the form of Trusted Key Entry.
func PrintWarning(w io.Writer, format string, args ...any) {
	PrintLine(w, "==> WARNING: "+format+" <==", args...)
}

// SecretFile is a new file for a secret that is shown only once. It is created before the secret:
// if the file cannot be written, no secret is lost.
type SecretFile struct {
	file    *os.File
	written bool
}

// CreateSecretFile creates a file that only its owner can read. It returns an error if the file
// exists. With an empty path there is no file: Cleanup then does nothing.
func CreateSecretFile(path string) (*SecretFile, error) {
	if path == "" {
		return &SecretFile{written: true}, nil
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return nil, FileExistsError(path)
	}
	return &SecretFile{file: file}, err
}

// FileExistsError means that a command would write over a file. It wraps fs.ErrExist.
type FileExistsError string

func (path FileExistsError) Error() string {
	return string(path) + " exists already, and was not changed: name another file"
}

func (path FileExistsError) Unwrap() error { return fs.ErrExist }

func (s *SecretFile) WriteSecret(secret string) error {
	s.written = true
	return durable.WriteAndClose(s.file, []byte(secret))
}

// Cleanup removes the file if no secret was written to it.
func (s *SecretFile) Cleanup() {
	if !s.written {
		_ = s.file.Close()
		_ = os.Remove(s.file.Name())
	}
}

var wholeHash = regexp.MustCompile(`^[0-9a-f]{64}$`)

// PrintFields prints names and values, a line for each pair. It leaves out a pair whose value is
// "". A hash does not fit beside its name, and stands below it.
func PrintFields(w io.Writer, pairs ...any) {
	for n := 0; n < len(pairs); n += 2 {
		switch value := fmt.Sprint(pairs[n+1]); {
		case wholeHash.MatchString(value):
			PrintLine(w, "  %v:\n    %s", pairs[n], value)
		case value != "":
			PrintLine(w, "  %-19s %s", fmt.Sprint(pairs[n], ":"), value)
		}
	}
}

// PrintChange prints the result of a command: message if the command changed something, or
// unchanged if there was nothing left to change.
func (i *Invocation) PrintChange(done client.Result, message, unchanged string) error {
	if done.Unchanged {
		message = unchanged + ": nothing was changed."
	}
	return i.PrintOK(done, message)
}
