package command

import (
	"bufio"
	"io"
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
