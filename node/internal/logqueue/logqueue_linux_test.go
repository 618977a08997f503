package logqueue

import (
	"bufio"
	"bytes"
	"encoding/json"
	"os"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"tumbler/label"
)

// TestALogGoesOnAfterAnError: after an error only half of a line is written. When the log can be
// written again, it says how many lines were dropped, and continues.
func TestALogGoesOnAfterAnError(t *testing.T) {
	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	defer writer.Close()
	raw, err := writer.SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	const room = 4096
	if err := raw.Control(func(fd uintptr) { _, err = unix.FcntlInt(fd, unix.F_SETPIPE_SZ, room) }); err != nil {
		t.Fatal(err)
	}
	log := Open(Config{Unit: 1, Level: "info", JSON: true}, writer)
	defer log.Close()
	lines := bufio.NewReader(reader)

	log.Info(strings.Repeat("long ", room))
	if _, err := lines.Peek(1); err != nil { // the pipe is full
		t.Fatal(err)
	}
	if err := writer.SetWriteDeadline(time.Unix(1, 0)); err != nil {
		t.Fatal(err)
	}
	for range time.Tick(time.Millisecond) {
		if log.DroppedLines() > 0 {
			break
		}
	}
	if err := writer.SetWriteDeadline(time.Time{}); err != nil {
		t.Fatal(err)
	}
	if _, err := lines.ReadString('\n'); err != nil {
		t.Fatal(err)
	}
	for _, want := range []struct {
		message string
		lines   int
	}{{"log lines were dropped", 1}, {"a new line", 0}} {
		text, err := lines.ReadBytes('\n')
		if err != nil {
			t.Fatal(err)
		}
		var got struct {
			Message string `json:"@message"`
			Lines   int    `json:"lines"`
		}
		if err := json.Unmarshal(text, &got); err != nil || !strings.HasPrefix(got.Message, want.message) || got.Lines != want.lines {
			t.Errorf("%v: got %s, want %+v", err, text, want)
		}
		log.Info("a new line")
	}
}

// TestLogLinesEscapeControlCharacters: a line may have text from clients, and operators read it in
// a terminal.
func TestLogLinesEscapeControlCharacters(t *testing.T) {
	for _, format := range []string{"text", "json"} {
		var out bytes.Buffer
		newLogger(Config{Unit: 1, Level: "info", JSON: format == "json"}, &out).Info("a call", "path", "/\x1b[2K\u009b2J\u202e")
		if line := strings.TrimSuffix(out.String(), "\n"); label.Escape(line) != line || !strings.Contains(line, "a call") {
			t.Errorf("%s: %q", format, line)
		}
	}
}
