package signrequest

import (
	"fmt"
	"io"

	"tumbler/cli/command"
	"tumbler/cryptounit/order"
)

// ShowSchedule prints what a standing order allows. It prints nothing for other orders.
func ShowSchedule(w io.Writer, s order.Schedule) {
	if s == (order.Schedule{}) {
		return
	}
	command.PrintFields(w, "Rotations", fmt.Sprintf("%v, without further signatures", s),
		"Retired keys", fmt.Sprintf("each rotation destroys all but the newest %d; older backups may need them", s.Keep))
	if s.Interval() < order.MinInterval {
		command.PrintWarning(w, "An interval of less than an hour is only for tests.")
	}
}
