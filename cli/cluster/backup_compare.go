package cluster

import (
	"context"
	"io"
	"os"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/label"
)

// maxSurvivors is how many backups a comparison, or a restore with --keys-from, reads.
const maxSurvivors = 16

func compareCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "compare",
		Usage:     "Compare the rescues of several nodes, and say what to restore",
		ArgsUsage: "FILE...",
		Description: "The command says which is the newest by term and index, or that they diverge. Give the last\n" +
			"regular backup too. It reads at most 16 files of one cluster, unpacks them in $TMPDIR, and\n" +
			"needs neither a cluster nor a key.\n" + urlHelp + "\n" +
			"Example:\n   tumbler cluster backup compare node-3.tumbler node-4.tumbler",
		Flags:  slices.Concat(bucketFlags(), command.OutputFlags()),
		Action: command.Action(s, compare),
	}
}

func compare(ctx context.Context, i *command.Invocation) error {
	if len(i.Args) > maxSurvivors {
		return i.UsageErrorf("give at most %d backups", maxSurvivors)
	}
	var files []rescue.File
	for _, path := range i.Args {
		name, err := fetch(ctx, i, &path)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(files, func(f rescue.File) bool { return f.Name == name }) {
			files = append(files, rescue.File{Name: name, Path: path})
		}
	}
	scratch, err := os.MkdirTemp("", "tumbler-compare-")
	if err != nil {
		return err
	}
	i.AtEnd(func() error { return os.RemoveAll(scratch) })
	done := i.Busy("Comparing the backups")
	c, err := rescue.Compare(ctx, files, scratch, fsm.FeatureLevel)
	if done(); err != nil {
		return err
	}
	return i.PrintResult(c, func(w io.Writer) { showComparison(w, c) })
}

func showComparison(w io.Writer, c rescue.Comparison) {
	known := func(n uint64) string {
		if n == 0 {
			return "-"
		}
		return command.FormatCount(n)
	}
	table := command.NewFixedTable("FILE", "NODE", "UNIT'S FILE", "TERM", "LAST INDEX", "COMMITTED", "KEYS")
	for _, s := range c.Survivors {
		table.AddRow(s.File, known(uint64(s.Node)), command.DashIfEmpty(s.Unit), known(s.Term), known(s.LastIndex), known(s.Committed), known(s.Keys))
	}
	table.Print(w)
	for _, s := range c.Survivors {
		for _, problem := range s.Problems {
			command.PrintWarning(w, "%s has a problem: %s", s.File, problem)
		}
	}
	if c.Diverged {
		command.PrintWarning(w, "the backups diverge, so each may have keys that the others lack")
		for _, reason := range c.Reasons {
			command.PrintLine(w, "  %s", reason)
		}
	} else {
		command.PrintLine(w, "%s is the newest. All have the same history.", c.Survivors[0].File)
	}
	command.PrintLine(w, "This loses least, with --lost, --config and --sealing-key added:")
	line := "  tumbler cluster backup restore " + label.ShellQuote(c.Restore)
	for _, path := range c.KeysFrom {
		line += " --keys-from " + label.ShellQuote(path)
	}
	if c.UnitFile != "" {
		line += " --unit-file " + label.ShellQuote(c.UnitFile)
	}
	command.PrintLine(w, "%s", line)
	if c.Unit != 0 {
		command.PrintLine(w, "The new node needs the number, the role and the sealing key of node %d.", c.Unit)
	} else {
		command.PrintWarning(w, "no backup has the file of a crypto unit with that master key: give --unit-file with unit/unit.sealed from a data_dir")
	}
	if c.OwnUnit != 0 {
		command.PrintLine(w, "If that sealing key is lost, leave out --unit-file, and restore as node %d.\nYou then have all keys, but perhaps no retired master keys.", c.OwnUnit)
	}
	if c.Undamaged != "" {
		command.PrintLine(w, "%s has no holes. If it is only a little behind (see COMMITTED), you can swap the two files.\n"+
			"You then keep its API keys and policies, but undo the later deletions and revocations.", c.Undamaged)
	}
	showWarnings(w, c.Expected)
	showChanges(w, "That restore CANNOT TAKE these. Another order of the files may suit you better:", c.Expected.NotTaken)
	showChanges(w, "It takes these with a change:", slices.DeleteFunc(c.Expected.Taken, func(c rescue.Change) bool { return c.Reason == "" }))
}
