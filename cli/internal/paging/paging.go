// Package paging has the flags and the last lines of commands that list a page at a time.
package paging

import (
	"io"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// Flags returns --limit and --offset for a list of these things.
func Flags(things string) []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag("limit", "`NUMBER` of "+things+" to list, 200 by default, up to 5000"),
		command.StringFlag("offset", "`NUMBER` of "+things+" to skip"),
	}
}

// Read reads the flags of Flags. A limit of 0 is the default.
func Read(i *command.Invocation) (limit, offset int, err error) {
	most, _, err := i.Uint("limit", 1, 5000)
	if err != nil {
		return 0, 0, err
	}
	skipped, _, err := i.Uint("offset", 0, 1<<31-1)
	return int(most), int(skipped), err
}

// PrintRest says what a page of a list leaves out, and how to see it.
func PrintRest(w io.Writer, noun string, offset, listed, total int) {
	if listed >= total {
		return
	}
	command.PrintLine(w, "%s of %s listed.", command.FormatCount(uint64(listed)), command.Plural(total, noun))
	if next := offset + listed; next < total {
		command.PrintLine(w, "For the next ones, give --offset %d; for up to 5000 at once, --limit.", next)
	}
}
