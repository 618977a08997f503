// Package audit has the commands that read and verify the audit log of a node.
package audit

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/audit"
	"tumbler/cli/command"
	"tumbler/cryptounit/order"
	"tumbler/internal/textfile"
)

// Command returns `tumbler audit`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "audit",
		Usage: "Read and verify the audit logs of nodes",
		Description: "Each node writes who called, what they asked for, which key it was about, and the result, to audit/ in its data_dir.\n" +
			"These commands read such files, and the copy that a collector has got from the nodes. `show` can also ask the cluster.",
		Subcommands: []*urfave.Command{
			{
				Name:      "verify",
				Usage:     "Check that nobody changed an audit log",
				ArgsUsage: "FILE|DIRECTORY...",
				Description: "It finds lines that were changed, added, removed or reordered: each line holds the hash of the previous line, and\n" +
					"the node's crypto unit signs the newest line every second.\n" +
					"Get the unit's fingerprint from `tumbler tke cryptounits --output json` (identity), not from the machine that has the files.\n" +
					"Give all files of a unit, since each says how the previous one ended. The files of several units can be in one directory.\n" +
					"A FILE can also be what a collector has stored from the audit sinks of nodes. Repeated lines are ignored if they have the same bytes.\n\n" +
					"Example:\n   tumbler audit verify --fingerprint 4436a614812b644ad1822bd50c8ba29c0e105788f8c510544ee065c39246f03c /var/lib/tumbler/audit",
				Flags: slices.Concat([]urfave.Flag{
					command.ListFlag("fingerprint", "`FINGERPRINT` of the crypto unit that signed the files, 64 hex digits; repeat the flag for the files of several units"),
					command.BoolFlag("open", "accept that the newest file has no end: the node was still writing it when it was copied, or crashed and no longer exists"),
				}, command.OutputFlags()),
				Action: command.Action(s, verify),
			},
			{
				Name:      "show",
				Usage:     "Show entries of an audit log",
				ArgsUsage: "[FILE|DIRECTORY...]",
				Description: "Without a file or directory it reads the current directory. Give it the directories of several nodes, and it shows the entries of all by time.\n" +
					"A FILE can also be what a collector has stored from the audit sinks of nodes.\n" +
					"With --cluster, --address or --follow it searches the logs of all nodes, with the certificate of an auditor or operator.\n" +
					"If a node does not answer, it names the node, and ends with exit code 3.\n" +
					"It does not verify the files: see `tumbler audit verify`.\n\n" +
					"Examples:\n   tumbler audit show --key 5bbe3e9b-83c1-4e6f-bd0c-2fa0f1473816 --since 24h /var/lib/tumbler/audit\n" +
					"   tumbler audit show --caller alice --since 2026-12-01 --until 2026-12-08 --output json /var/lib/tumbler/audit\n" +
					"   tumbler audit show --cluster --action keys.delete --since 7d\n" +
					"   tumbler audit show --follow --outcome rejected",
				Flags: slices.Concat([]urfave.Flag{
					command.StringFlag("key", "only calls on the key with this `ID` or alias; the first 8 digits of an ID are enough. The log does not have the names of keys"),
					command.StringFlag("caller", "only calls by the API key or operator with this `NAME` or ID"),
					command.StringFlag("action", "only calls with this `ACTION`, such as keys.delete"),
					command.StringFlag("outcome", "only entries with this `OUTCOME`: started, done, rejected or failed"),
					command.StringFlag("since", "only entries from this `TIME` on, such as 2026-12-17T21:00:00Z or 2026-12-17 (UTC), or a duration before now, such as 24h"),
					command.StringFlag("until", "only entries before this `TIME`. A day without a time includes that day"),
					command.BoolFlag("wide", "print each entry on one long line, with the whole ID of the key and the caller's address"),
					command.BoolFlag("cluster", "search the logs of all nodes instead of files"),
					command.BoolFlag("follow", "show new entries of all nodes until Ctrl-C, after those of --since. With --output json each entry is one line"),
				}, command.OutputFlags(), connectionFlags()),
				Action: command.Action(s, show),
			},
		},
	}
}

// flagCertKey is the flag that other commands call --key.
const flagCertKey = "cert-key"

func connectionFlags() []urfave.Flag {
	flags := slices.DeleteFunc(command.ConnectionFlags(), func(f urfave.Flag) bool { return f.Names()[0] == "key" })
	return append(flags, command.StringFlag(flagCertKey, "PEM `FILE` with the private key of the certificate [$"+command.EnvKey+"]"))
}

func verify(_ context.Context, i *command.Invocation) error {
	fingerprints := i.CommaSeparated("fingerprint", "")
	if len(fingerprints) == 0 {
		return i.UsageErrorf("--fingerprint is missing: `tumbler tke cryptounits --output json` shows it as identity")
	}
	units := make([]order.Identity, len(fingerprints))
	for n, text := range fingerprints {
		if err := units[n].UnmarshalText(textfile.HexDigits(text)); err != nil {
			return i.UsageErrorf("--fingerprint %q is not 64 hex digits", text)
		}
	}
	paths, err := audit.Files(i.Args...)
	if err != nil {
		return err
	}
	files, err := audit.Verify(paths, units, i.Bool("open"))
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"valid": true, "files": files}, func(w io.Writer) {
		if slices.ContainsFunc(files, func(f audit.VerifiedFile) bool { return f.Covered < f.Lines }) {
			_, _ = fmt.Fprintln(w, "OK: the node wrote these files as they are, except perhaps for the lines that are not signed.")
		} else {
			_, _ = fmt.Fprintln(w, "OK: the node wrote these files as they are.")
		}
		for n, f := range files {
			if f.Number > 1 && (n == 0 || files[n-1].Unit != f.Unit) {
				_, _ = fmt.Fprintf(w, "Earlier files of crypto unit %v, numbers 1 to %d, were not given.\n", f.Unit, f.Number-1)
			}
			_, _ = fmt.Fprintf(w, "%s: file %d of node %d, %d lines from %s to %s%s\n",
				f.Path, f.Number, f.Node, f.Lines-f.Skipped, f.From.Format(timeLayout), f.To.Format(timeLayout), remarks(f))
		}
	})
}

// remarks returns notes about a verified file, each on its own line: for instance that lines may be
// missing at its end.
func remarks(f audit.VerifiedFile) string {
	var text strings.Builder
	if f.Skipped > 0 {
		fmt.Fprintf(&text, "\n  The copy begins with line %d of this file. Earlier lines were not given.", f.Skipped+1)
	}
	if f.Duplicates > 0 {
		fmt.Fprintf(&text, "\n  Ignored %s with the same bytes.", command.Plural(f.Duplicates, "repeated line"))
	}
	if f.PreviousUnit != nil {
		fmt.Fprintf(&text, "\n  The crypto unit was zeroized before this file. The node's log before that is the one of crypto unit %v, files 1 to %d.", f.PreviousUnit.Unit, f.PreviousUnit.LastFile)
	}
	if p := f.PreviousFile; p != nil && p.Problem != "" { // the file was damaged then, but Verify found it intact
		fmt.Fprintf(&text, "\n  File %d was missing or changed when its node began file %d: %s", p.Number, f.Number, command.EscapeCell(p.Problem))
	}
	if !f.Closed && !f.InUse {
		fmt.Fprintf(&text, "\n  File %d was not closed: the node crashed, could not write it, or was still writing it. Lines may be missing at its end.", f.Number)
	}
	if f.MissingCalls > 0 || f.Error != "" {
		fmt.Fprintf(&text, "\n  Before the node began this file, it could not write its log. %d calls have no entry: %s", f.MissingCalls, command.EscapeCell(f.Error))
	}
	if f.InUse {
		fmt.Fprint(&text, "\n  A process is still writing this file, so it has no end yet.")
	}
	if f.Covered < f.Lines {
		fmt.Fprintf(&text, "\n  Lines %d to %d are not signed: changes there would not be found.", f.Covered+1, f.Lines)
	}
	return text.String()
}
