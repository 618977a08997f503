package audit

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"tumbler/cli/command"
	"tumbler/internal/operation/auditsearch"
)

const wideRow = "%-20s   %-4v   %-24s   %-38s   %-36s   %-28s   %s\n"

// columnWidths are those of the table that fits command.Columns.
var columnWidths = []int{20, 4, 18, 22, 8}

// printEntry prints an entry as an element of a JSON array, or as a row of a table. Entries are not
// collected, because a log may be larger than the memory.
func printEntry(i *command.Invocation, line entry, first bool) error {
	out := i.Streams.Out
	if i.JSON {
		text, err := json.Marshal(line)
		if err != nil {
			return err
		}
		separator := ",\n"
		if first {
			separator = "[\n"
		}
		_, err = fmt.Fprintf(out, "%s%s", separator, text)
		return err
	}
	at, r := line.Time.Format(timeLayout), rowOf(line)
	if i.Bool("wide") {
		if first {
			_, _ = fmt.Fprintf(out, wideRow, "TIME", "NODE", "CALLER", "ACTION", "KEY", "OUTCOME", "ADDRESS")
		}
		_, err := fmt.Fprintf(out, wideRow, at, line.Node, r.caller, r.action, join(r.key, r.detail), join(r.outcome, r.code), r.address)
		return err
	}
	if first {
		command.PrintRow(out, columnWidths, "TIME", "NODE", "CALLER", "ACTION AND KEY", "OUTCOME")
	}
	command.PrintRow(out, columnWidths, at, fmt.Sprint(line.Node), r.caller, join(r.action, cmp.Or(auditsearch.ShortID(r.key), r.key)), r.outcome)
	if more := join(r.code, r.detail); more != "" {
		command.PrintWrapped(out, strings.Repeat(" ", columnWidths[0]+columnWidths[1]+4), more)
	}
	return nil
}

// printEnd ends the output after shown entries, and says what it leaves out.
func printEnd(i *command.Invocation, shown, total int) {
	switch {
	case i.JSON && shown == 0:
		_, _ = fmt.Fprint(i.Streams.Out, "[]\n")
	case i.JSON:
		_, _ = fmt.Fprint(i.Streams.Out, "\n]\n")
	case shown == 0:
		i.Infof("No entries.")
		if key := i.String("key", ""); strings.ContainsAny(key, "./") { // no id or alias has these
			i.Infof("--key selects the calls with one key. The private key of a certificate is --cert-key.")
		} else if key != "" {
			i.Infof("The log has no names of keys, and an alias only where a call used it.\n" + hintKeyID)
		}
	case !i.Bool("wide"):
		i.Infof("For whole IDs and the callers' addresses, give --wide.")
	}
	if shown < total {
		i.Infof("%s of %s entries are shown: the flags leave out the others.", command.FormatCount(uint64(shown)), command.FormatCount(uint64(total)))
	}
}

// row has the texts of an entry, escaped for a table.
type row struct{ caller, action, key, detail, outcome, code, address string }

func rowOf(line entry) row {
	if s := line.Unauthenticated; s != nil {
		return row{caller: "-", action: formatCounts(s.Actions), outcome: "rejected", address: command.EscapeCell(s.Address)}
	}
	c := line.Call
	r := row{
		caller: join(quoteIfNeeded(c.Name), auditsearch.ShortID(c.Caller)), action: quoteIfNeeded(c.Action), key: quoteIfNeeded(c.Key),
		detail:  command.EscapeCell(join(c.Detail, strings.Join(slices.Concat(c.Grants, c.Networks, c.Administrators), ", "))),
		outcome: command.EscapeCell(string(c.Outcome)), code: command.EscapeCell(c.Code), address: quoteIfNeeded(c.Address),
	}
	if method, path, isAdmin := strings.Cut(c.Action, " "); isAdmin {
		r.action = quoteIfNeeded(method) + " " + quoteIfNeeded(path)
	}
	if len(c.Keys) > 0 {
		r.key = fmt.Sprintf("%d keys", len(c.Keys))
	}
	return r
}

// join joins two texts with a space, unless one is empty.
func join(a, b string) string {
	return strings.TrimSpace(strings.TrimSpace(a) + " " + strings.TrimSpace(b))
}

// formatCounts lists actions with their numbers of calls.
func formatCounts(calls map[string]int) string {
	var list []string
	for _, action := range slices.Sorted(maps.Keys(calls)) {
		list = append(list, fmt.Sprintf("%d %s", calls[action], command.EscapeCell(action)))
	}
	return strings.Join(list, ", ")
}

// quoteIfNeeded returns text unchanged if it is one plain word, such as a UUID, and quoted
// otherwise. So text that a caller chose cannot look like another column.
func quoteIfNeeded(text string) string {
	if !strings.ContainsFunc(text, func(r rune) bool {
		return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("-_.:/@[]", r)
	}) {
		return text
	}
	return command.EscapeCell(strconv.Quote(text))
}
