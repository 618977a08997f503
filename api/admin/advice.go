package admin

import (
	"fmt"

	"tumbler/api/client"
	"tumbler/fsm"
)

// seeStatus ends a notification about a node that is down. A notification is the same on all nodes
// and at all times, so it cannot have the command itself.
const seeStatus = ". `tumbler cluster status` shows how to start it"

// startAdvice returns a sentence to append for each member that is down.
func startAdvice(members ...client.Member) (text string) {
	for _, m := range members {
		if advice := m.StartAdvice(); advice != "" {
			text += ". " + advice
		}
	}
	return text
}

// lostNodeCommand returns the command for a member that is lost, in backquotes.
func lostNodeCommand(v *fsm.View, number uint32) string {
	if u, known := v.Unit(number); known && u.IsEnrolled() {
		return fmt.Sprintf("`tumbler node replace %d`", number)
	}
	return fmt.Sprintf("`tumbler cluster leave --number %d`", number)
}
