package signrequest

import (
	"io"

	"tumbler/cli/command"
	"tumbler/cryptounit/order"
)

// ShowRestorePoint says how far a restore goes, and what it undoes. p may be nil.
func ShowRestorePoint(w io.Writer, p *order.RestorePoint) {
	if p == nil {
		return
	}
	if command.PrintFields(w, "Increments", p.Increments); p.Increments > 0 {
		command.PrintFields(w, "Last increment", p.Last)
	}
	if command.PrintFields(w, "State of", command.FormatTime(p.Time)); p.KnownUntil.IsZero() {
		command.PrintLine(w, "  If you know of later changes, increments are missing: look for another copy.")
		return
	}
	command.PrintLine(w, "  Revocations and deletions until %s that are undone: %s", command.FormatTime(p.KnownUntil), command.FormatCount(p.UndoneCount))
	for _, text := range p.Undone {
		command.PrintLine(w, "    %s", text)
	}
	if more := p.UndoneCount - uint64(len(p.Undone)); more > 0 {
		command.PrintLine(w, "    and %s more, which the result of the restore lists", command.FormatCount(more))
	}
}
