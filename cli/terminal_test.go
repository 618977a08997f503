package cli

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/creack/pty"
	"golang.org/x/term"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func TestASignalInterruptsAPrompt(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = w.Close() }()
	output, outputWriter, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	screen := newScreen(output)
	ctx, interrupt := context.WithCancel(t.Context())
	var errs strings.Builder
	ended := make(chan int, 1)
	go func() {
		ended <- run(ctx, []string{"tumbler", "tke", "sigkey-add", "--name", "Alice"}, command.Streams{In: r, Out: outputWriter, Err: &errs, Env: f.getenv})
	}()
	screen.wait(t, "Enter a password")
	interrupt()
	if code := <-ended; code != command.ExitFailed || !strings.Contains(errs.String(), "interrupted while waiting for an answer") {
		t.Errorf("exit code %d: %s", code, errs.String())
	}
}

func TestAPasswordIsNotShownAndTheEchoComesBack(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	master, tty, err := pty.Open()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = master.Close() }()
	screen := newScreen(master)
	ended := make(chan int, 1)
	go func() {
		ended <- run(t.Context(), []string{"tumbler", "tke", "sigkey-add"}, command.Streams{In: tty, Out: tty, Err: tty, Env: f.getenv})
	}()
	screen.wait(t, "Enter an administrator name")
	typed := func(text string) {
		if _, err := master.WriteString(text); err != nil {
			t.Fatal(err)
		}
	}
	typed("Alice\n")
	screen.wait(t, "Enter a password .*\r\n> ")
	typed("alice-secret\n")
	screen.wait(t, "Re-enter .*\r\n> ")
	typed("alice-secret\n")
	screen.wait(t, "A signature key was created")
	if code := <-ended; code != command.ExitDone {
		t.Errorf("exit code %d", code)
	}
	if strings.Contains(screen.contents(), "alice-secret") {
		t.Errorf("the password is on the screen: %q", screen.contents())
	}
	// When the command is interrupted at a password prompt, the terminal must echo again.
	before, err := term.GetState(int(tty.Fd()))
	if err != nil {
		t.Fatal(err)
	}
	ctx, interrupt := context.WithCancel(t.Context())
	go func() {
		ended <- run(ctx, []string{"tumbler", "tke", "sigkey-add", "--name", "Bob"}, command.Streams{In: tty, Out: tty, Err: tty, Env: f.getenv})
	}()
	screen.wait(t, "(?s)created.*Enter a password .*\r\n> ")
	interrupt()
	if code := <-ended; code != command.ExitFailed {
		t.Errorf("exit code %d", code)
	}
	after, err := term.GetState(int(tty.Fd()))
	if err != nil || !reflect.DeepEqual(before, after) {
		t.Errorf("the terminal's state changed: %v", err)
	}
}

// TestASilentCommandShowsThatItWorks lets a node answer only when the indicator was seen.
func TestASilentCommandShowsThatItWorks(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.env["TERM"] = "xterm"
	answer := make(chan struct{})
	f.answer("POST /cluster/remove", func(r *http.Request) any {
		select {
		case <-answer:
		case <-r.Context().Done():
		}
		return client.Result{}
	})
	start := func(out io.Writer, flags ...string) (keyboard *os.File, s *screen, ended chan int) {
		master, tty, err := pty.Open()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _, _ = master.Close(), tty.Close() })
		ended = make(chan int, 1)
		go func() {
			streams := command.Streams{In: tty, Out: cmp.Or(out, io.Writer(tty)), Err: tty, Env: f.getenv}
			ended <- run(t.Context(), append([]string{"tumbler", "cluster", "leave", "--number", "3"}, flags...), streams)
		}()
		return master, newScreen(master), ended
	}
	keyboard, asking, askingEnded := start(nil)
	asking.wait(t, "Answer.*\r\n> ")
	var out bytes.Buffer
	_, working, workingEnded := start(&out, "--yes", "--output", "json")
	working.wait(t, `Working\.\.\.\. 2s`) // so the first command has waited for an answer even longer
	if _, err := keyboard.WriteString("y\n"); err != nil {
		t.Fatal(err)
	}
	asking.wait(t, "Working")
	close(answer)
	asking.wait(t, `\n> y\r\n(\x1b7[^\n]*\x1b8)\x1b\[KOK\r\n`)
	working.wait(t, `\x1b8\x1b\[K$`)
	if <-askingEnded != command.ExitDone || <-workingEnded != command.ExitDone || !json.Valid(out.Bytes()) {
		t.Errorf("a command failed, or this is not JSON: %q", &out)
	}
}
