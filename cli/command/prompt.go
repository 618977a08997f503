package command

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"
	"golang.org/x/sys/unix"

	"tumbler/cli/workstation"
	"tumbler/internal/textfile"
	"tumbler/label"
)

// Ask returns the value of a flag, or else of the environment variable env (unless env is ""), or
// else the answer to a prompt.
func (i *Invocation) Ask(flag, env, prompt string) (string, error) {
	if i.Has(flag) {
		return i.String(flag, ""), nil
	}
	if env != "" && i.Streams.Env(env) != "" {
		return strings.TrimSpace(i.Streams.Env(env)), nil
	}
	i.prompt(prompt)
	answer, err := asTyped(i.readLine())
	if errors.Is(err, io.EOF) {
		return "", i.UsageErrorf("no answer to %s: give --%s", strconv.Quote(prompt), flag)
	}
	return strings.TrimSpace(answer), err
}

// IsInteractive reports whether a terminal gives the input and shows the output.
func (i *Invocation) IsInteractive() bool {
	_, in := asTerminal(i.Streams.In)
	_, out := asTerminal(i.Streams.Out)
	return in && out
}

// prompt writes a question whose answer the terminal shows.
func (i *Invocation) prompt(text string) {
	_ = i.showEcho() // if that fails, the answer is read nevertheless
	i.printPrompt(text)
}

// showEcho lets the terminal show what is typed again, after AskPassword.
func (i *Invocation) showEcho() error {
	restore := i.restoreEcho
	if i.restoreEcho = nil; restore == nil {
		return nil
	}
	return restore()
}

// printPrompt writes a question, and "> " on the line of the answer.
func (i *Invocation) printPrompt(text string) {
	_, _ = fmt.Fprintf(i.HumanOutput(), "%s\n> ", label.EscapeLines(text))
}

// readLine reads an answer. It returns io.EOF if there is none, and an error if a signal ends the
// command.
func (i *Invocation) readLine() (string, error) {
	type answer struct {
		text string
		err  error
	}
	read := make(chan answer, 1)
	go func() { // a read cannot be ended by the context
		text, err := i.Input.ReadString('\n')
		read <- answer{text, err}
	}()
	select {
	case a := <-read:
		if a.text != "" {
			a.err = nil
		}
		return a.text, a.err
	case <-i.Context.Context.Done():
		return "", fmt.Errorf("%w while waiting for an answer: nothing was signed", ErrInterrupted)
	}
}

// asTyped returns an answer without the byte order mark of a file that is standard input. It
// rejects UTF-16, whose bytes would be taken for another answer.
func asTyped(answer string, err error) (string, error) {
	if strings.Contains(answer, "\x00") {
		return "", errors.New("the answer on standard input is in UTF-16, or is not text: give it in UTF-8")
	}
	return strings.TrimPrefix(answer, textfile.Mark), err
}

// AskPassword asks for a password, which the terminal does not show. hint says how to give it
// without a prompt. The terminal shows nothing that is typed until the next question or the end of
// the command, because people type the next password while the command still checks this one.
func (i *Invocation) AskPassword(prompt, hint string) (string, error) {
	return asTyped(i.askHidden(prompt, hint))
}

// askHidden is like AskPassword, but removes only the end of the line from the answer.
func (i *Invocation) askHidden(prompt, hint string) (_ string, err error) {
	if f, ok := asTerminal(i.Streams.In); ok && i.restoreEcho == nil {
		if i.restoreEcho, err = hideEcho(f); err != nil {
			return "", err
		}
		i.AtEnd(i.showEcho)
	}
	i.printPrompt(prompt)
	answer, err := i.readLine()
	_, _ = fmt.Fprintln(i.HumanOutput())
	if errors.Is(err, io.EOF) {
		return "", i.UsageErrorf("no answer to %s: %s", strconv.Quote(prompt), hint)
	}
	return strings.TrimRight(answer, "\r\n"), err
}

// hideEcho stops a terminal from showing what is typed, until restore is called. Call it before the
// prompt is written: a script may answer at once.
func hideEcho(terminal *os.File) (restore func() error, err error) {
	fd := int(terminal.Fd())
	before, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil {
		return nil, err
	}
	hidden := *before
	hidden.Lflag &^= unix.ECHO
	hidden.Lflag |= unix.ICANON | unix.ISIG
	hidden.Iflag |= unix.ICRNL
	if err := unix.IoctlSetTermios(fd, unix.TCSETS, &hidden); err != nil {
		return nil, err
	}
	return func() error { return unix.IoctlSetTermios(fd, unix.TCSETS, before) }, nil
}

// Confirm asks a question, and returns an error unless the answer is y or yes. --yes answers it.
func (i *Invocation) Confirm(format string, args ...any) error {
	return i.ConfirmWithFlag(FlagYes, format, args...)
}

// ConfirmWithFlag is Confirm for a question that another flag answers, and --yes does not.
func (i *Invocation) ConfirmWithFlag(flag, format string, args ...any) error {
	if i.Bool(flag) {
		return nil
	}
	question := Sprintf(format, args...)
	i.prompt(question + "\nAnswer [y/N]:")
	answer, err := asTyped(i.readLine())
	if errors.Is(err, io.EOF) {
		return i.UsageErrorf("no answer to %s: give --%s", strconv.Quote(strings.ReplaceAll(question, "\n", " ")), flag)
	}
	if answer = strings.ToLower(strings.TrimSpace(answer)); err == nil && answer != "y" && answer != "yes" {
		err = errDeclined
	}
	return err
}

// Secret returns a secret from an environment variable, or from the file that a flag names, or "".
// A secret is never the value of a flag, which every process on the machine could read.
func (i *Invocation) Secret(what, env, fileFlag string) (string, error) {
	if path := i.String(fileFlag, ""); path != "" {
		secret, err := textfile.ReadSecret(path)
		if err != nil {
			return "", fmt.Errorf("%s: %w", what, err)
		}
		return secret, nil
	}
	return textfile.Trim(i.Streams.Env(env)), nil
}

// SecretEnv returns a password or PIN from an environment variable, without the line end and the
// byte order mark that a variable has if it was filled from a file.
func (i *Invocation) SecretEnv(name string) string {
	return strings.TrimRight(strings.TrimPrefix(i.Streams.Env(name), textfile.Mark), "\r\n")
}

// PasswordSource is where a command finds passwords of one kind without a prompt: the lines of the
// file that a flag names, an environment variable for one KEYNUM (Env_KEYNUM), and one for all
// (Env).
type PasswordSource struct{ Env, Flag string }

// Hint says how to give a password without a prompt.
func (s PasswordSource) Hint() string {
	return fmt.Sprintf("set %s (or %s_<KEYNUM>), or give --%s FILE", s.Env, s.Env, s.Flag)
}

// ChosenPassword is the password of a new file. It never prints the password.
type ChosenPassword struct {
	Text      string
	Generated bool
}

// Format writes "[redacted]" in every format.
func (p ChosenPassword) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "[redacted]") }

// TextIfGenerated returns a password that was generated, and must be shown once, or "".
func (p ChosenPassword) TextIfGenerated() string {
	if !p.Generated {
		return ""
	}
	return p.Text
}

// PrintIfGenerated prints a password that was generated.
func (p ChosenPassword) PrintIfGenerated(w io.Writer) {
	if p.Generated {
		PrintLine(w, "Write down its password. It is not stored, and not shown again:\n%s", p.Text)
	}
}

// FlagGeneratePassword is the name of GeneratePasswordFlag.
const FlagGeneratePassword = "generate-password"

// GeneratePasswordFlag returns the flag that has a password generated.
func GeneratePasswordFlag(what string) urfave.Flag {
	return BoolFlag(FlagGeneratePassword, "generate the password that protects "+what+", and show it once")
}

// NewPassword returns the password for a new file: generated with --generate-password, preset, or
// typed twice. A password that consists of the words in known is rejected, because it is easy to
// guess for this file. index is the line of the password file to use, from 0.
func (i *Invocation) NewPassword(from PasswordSource, index int, prompt string, known ...string) (ChosenPassword, error) {
	if i.Bool(FlagGeneratePassword) {
		return ChosenPassword{workstation.GeneratePassword(), true}, nil
	}
	password, given, err := i.PresetPassword(from, 0, index)
	if err != nil {
		return ChosenPassword{}, err
	}
	if given {
		return ChosenPassword{password, false}, workstation.CheckPassword(password, known...)
	}
	_, isPerson := asTerminal(i.Streams.In) // a script has no other answer
	for try := 1; ; try++ {
		if password, err = i.AskPassword(prompt, from.Hint()); err != nil {
			return ChosenPassword{}, err
		}
		again, err := i.AskPassword("Re-enter the password to confirm:", from.Hint())
		if err != nil {
			return ChosenPassword{}, err
		}
		if err = workstation.CheckPassword(password, known...); again != password {
			err = errors.New("the two passwords are different")
		}
		if err == nil || !isPerson || try == maxPasswordTries {
			return ChosenPassword{password, false}, err
		}
		PrintLine(i.HumanOutput(), "Try again: %v.", err)
	}
}

// maxPasswordTries is how often a person can type a new password before the command fails.
const maxPasswordTries = 3

// PresetPassword returns a password that needs no prompt, and whether there is one. index is the
// position of the key's file among the files that the command opens, from 0. The password is on the
// line of the password file with the same position.
func (i *Invocation) PresetPassword(from PasswordSource, keyNum, index int) (string, bool, error) {
	if p := i.SecretEnv(from.Env + "_" + strconv.Itoa(keyNum)); p != "" && keyNum > 0 {
		return p, true, nil
	}
	path := i.String(from.Flag, "")
	if path == "" {
		p := i.SecretEnv(from.Env)
		return p, p != "", nil
	}
	lines, err := i.passwordLines(path, index)
	if err != nil {
		return "", false, fmt.Errorf("--%s: %w", from.Flag, err)
	}
	if index >= len(lines) {
		return "", false, i.UsageErrorf("--%s %s has only %s: it needs one line for each key, in the order in which the keys are named", from.Flag, path, Plural(len(lines), "password"))
	}
	return lines[index], true, nil
}

// passwordLines returns the lines of a password file, of which the caller needs that at index. It
// reads each file once, since the file may be a pipe. An empty line can hold the place of a key
// that needs no password. If a password is needed from such a line, empty lines mean nothing in
// this file, and passwordLines leaves them out from then on.
func (i *Invocation) passwordLines(path string, index int) ([]string, error) {
	lines, known := i.passwordFiles[path]
	if !known {
		text, err := textfile.Read(path)
		if err != nil {
			return nil, err
		}
		lines = strings.Split(string(text), "\n")
	}
	isEmpty := func(line string) bool { return textfile.Trim(line) == "" }
	if index >= len(lines) || isEmpty(lines[index]) {
		lines = slices.DeleteFunc(lines, isEmpty)
	}
	if i.passwordFiles == nil {
		i.passwordFiles = map[string][]string{}
	}
	i.passwordFiles[path] = lines
	return lines, nil
}

// ExistingPassword returns the password of an existing file. It asks for the password if
// PresetPassword has none.
func (i *Invocation) ExistingPassword(from PasswordSource, keyNum, index int, prompt string) (string, error) {
	password, given, err := i.PresetPassword(from, keyNum, index)
	if err == nil && !given {
		// An earlier release may have protected the file with exactly these bytes.
		password, err = i.askHidden(prompt, from.Hint())
	}
	return password, err
}
