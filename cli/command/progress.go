package command

import (
	"fmt"
	"io"
	"os"
	"regexp"
	"time"

	"golang.org/x/term"
)

// Progress shows how much of its work a command has done. On a terminal it updates one line.
// Elsewhere it prints a new line at 10, 20 … 90 percent. With --output json it prints nothing.
type Progress struct {
	out      io.Writer // nil with --output json
	terminal *os.File  // nil if out is not a terminal
	drawn    bool      // a progress line is on the terminal, and the next one will replace it
	tenth    int       // the last percentage, divided by 10

	text    string    // what ShowState has printed last
	shownAt time.Time // when it has printed that
}

// NewProgress returns a Progress that shows nothing yet.
func (i *Invocation) NewProgress() *Progress {
	if i.JSON {
		return &Progress{}
	}
	p := &Progress{out: i.Streams.Out}
	if file, ok := asTerminal(i.Streams.Out); ok && i.Streams.Env("TERM") != "dumb" {
		p.terminal = file
	}
	return p
}

// Show shows how much is done, in percent, and a text.
func (p *Progress) Show(percent float64, format string, args ...any) {
	if p.out == nil {
		return
	}
	line := []rune(fmt.Sprintf("%3.0f%%   ", percent) + Sprintf(format, args...))
	tenth := int(percent / 10)
	switch {
	case p.terminal != nil:
		if width, _, err := term.GetSize(int(p.terminal.Fd())); err == nil && width > 0 {
			line = line[:min(len(line), width-1)] // a line that wraps could not be replaced
		}
		_, _ = fmt.Fprintf(p.out, "\r\x1b[K%s", string(line))
		p.drawn = true
	case tenth != p.tenth && tenth > 0 && tenth < 10:
		_, _ = fmt.Fprintln(p.out, string(line))
	}
	p.tenth = tenth
}

// ShowBytes shows how much of a file is done. It shows nothing for a small file, which takes a
// moment.
func (p *Progress) ShowBytes(step string, done, total int64) {
	if total >= 16<<20 {
		p.Show(100*float64(done)/float64(total), "%s: %s of %s", step, FormatMiB(uint64(done)), FormatMiB(uint64(total)))
	}
}

// ShowState shows what the command waits for, if there is no percentage. It prints a new text at
// once. If only its numbers have changed, it prints the text again after a second on a terminal,
// and after five seconds elsewhere.
func (p *Progress) ShowState(text string) {
	state, pause := numbers.ReplaceAllString(text, ""), 5*time.Second
	if p.terminal != nil {
		pause = time.Second
	}
	if text != "" && text != p.text && (state != numbers.ReplaceAllString(p.text, "") || time.Since(p.shownAt) >= pause) {
		p.text, p.shownAt = text, time.Now()
		p.Infof("  %s", text)
	}
}

var numbers = regexp.MustCompile(`[0-9][0-9,]*`)

// Infof prints a line that the next progress line does not replace.
func (p *Progress) Infof(format string, args ...any) {
	p.Stop()
	if p.out != nil {
		PrintLine(p.out, format, args...)
	}
}

// Stop ends the progress line. Its last text stays on the terminal.
func (p *Progress) Stop() {
	if p.drawn {
		_, _ = fmt.Fprintln(p.out)
		p.drawn = false
	}
}

// asTerminal returns the file of a stream, and whether it is a terminal.
func asTerminal(stream any) (*os.File, bool) {
	switch watched := stream.(type) {
	case watchedReader:
		stream = watched.Reader
	case watchedWriter:
		stream = watched.Writer
	}
	f, ok := stream.(*os.File)
	return f, ok && term.IsTerminal(int(f.Fd()))
}
