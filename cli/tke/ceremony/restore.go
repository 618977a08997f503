package ceremony

import (
	"errors"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// SignedSuffix is the end of the name of the file with a signed restore order.
// `tumbler cluster backup restore` writes the order to FILE, and reads the signed order from
// FILE.signed.
const SignedSuffix = ".signed"

const flagPractice, flagLost = "practice", "lost"

// PurposeFlags returns the flags that say why a backup is restored.
func PurposeFlags() []urfave.Flag {
	return []urfave.Flag{
		command.BoolFlag(flagPractice, "the restore is for practice: the original cluster stays in use"),
		command.BoolFlag(flagLost, "the original cluster is lost: this workstation rejects it from now on"),
	}
}

// PurposeFlag returns the one of PurposeFlags that says this, for a command that the user should
// run next.
func PurposeFlag(practice bool) string {
	if practice {
		return "--" + flagPractice
	}
	return "--" + flagLost
}

// AskPractice reports whether a restore is for practice. Without a flag it asks. There is no
// default, and neither "y" nor --yes is an answer: after a restore that is not for practice, the
// workstation rejects the original cluster.
func (c *Ceremony) AskPractice() (bool, error) {
	if practice, lost := c.Bool(flagPractice), c.Bool(flagLost); practice || lost {
		return practice, c.CheckExclusive(flagPractice, flagLost)
	}
	unanswered := c.UsageErrorf("for safety, say why you restore: --%s if the original cluster stays in use, or --%s if none of its nodes will run again", flagPractice, flagLost)
	if c.Bool(command.FlagYes) || c.Has(flagPractice) {
		return false, unanswered
	}
	answer, err := c.Ask(flagPractice, "", "Is this restore for practice, while the original cluster stays in use?\nOr is that cluster lost?\nAnswer practice or lost:")
	if answer = strings.ToLower(answer); answer == flagPractice || answer == flagLost {
		return answer == flagPractice, err
	}
	if errors.Is(err, command.ErrInterrupted) {
		return false, err
	}
	return false, unanswered
}
