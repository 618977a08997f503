package command

import (
	"bufio"
	"flag"
	"io"
	"strings"
	"testing"

	"github.com/creack/pty"
	urfave "github.com/urfave/cli/v2"
	"golang.org/x/sys/unix"
)

func TestAPasswordThatIsTypedAheadIsNotShown(t *testing.T) {
	master, tty, err := pty.Open()
	if err != nil {
		t.Fatal(err)
	}
	defer master.Close()
	echoes := func() bool {
		state, err := unix.IoctlGetTermios(int(tty.Fd()), unix.TCGETS)
		return err != nil || state.Lflag&unix.ECHO != 0
	}
	i := &Invocation{Context: &urfave.Context{Context: t.Context()}, Streams: Streams{In: tty, Out: io.Discard}, Input: bufio.NewReader(tty)}
	if _, err := master.WriteString("first\n"); err != nil {
		t.Fatal(err)
	}
	if _, err := i.AskPassword("Password:", ""); err != nil || echoes() {
		t.Errorf("the terminal would show the next password (%v)", err)
	}
	if i.prompt("Name:"); !echoes() {
		t.Error("the terminal does not show the answer to the next question")
	}
}

func TestAnswersFromAFile(t *testing.T) {
	reading := func(input string) *Invocation {
		return &Invocation{Context: urfave.NewContext(urfave.NewApp(), new(flag.FlagSet), nil),
			Streams: Streams{Out: io.Discard, Env: func(string) string { return "" }}, Input: bufio.NewReader(strings.NewReader(input))}
	}
	const wide = "\xff\xfey\x00\r\x00"
	for name, ask := range map[string]func(*Invocation) (string, error){
		"Ask":         func(i *Invocation) (string, error) { return i.Ask("name", "", "Name:") },
		"AskPassword": func(i *Invocation) (string, error) { return i.AskPassword("PIN:", "") },
		"Confirm":     func(i *Invocation) (string, error) { return "y", i.Confirm("Go on?") },
	} {
		if got, err := ask(reading("\ufeffy\r\n")); got != "y" || err != nil {
			t.Errorf("%s with a byte order mark: %q, %v", name, got, err)
		}
		if got, err := ask(reading(wide + "\n\x00")); err == nil || !strings.Contains(err.Error(), "UTF-16") {
			t.Errorf("%s with UTF-16: %q, %v", name, got, err)
		}
	}
	for _, old := range []string{wide, "\ufeffy "} { // earlier releases protected files with these bytes
		if got, err := reading(old+"\n").ExistingPassword(PasswordSource{}, 1, 0, "Password:"); got != old || err != nil {
			t.Errorf("the existing password %q was read as %q, %v", old, got, err)
		}
	}
}
