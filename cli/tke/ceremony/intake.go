package ceremony

import (
	"context"
	"fmt"
	"io"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
	"tumbler/internal/operation/intake"
)

// IntakeResult is what `tumbler cluster backup take-keys` prints.
type IntakeResult struct {
	client.TakenKeys
	DryRun bool `json:"dry_run,omitempty"`
	More   bool `json:"more,omitempty"` // the backup has more keys than one run can take
}

// Show prints the lists.
func (r IntakeResult) Show(w io.Writer) {
	titles := [2]string{"Taken", "NOT TAKEN"}
	if r.DryRun {
		titles = [2]string{"The cluster can take", "It CANNOT TAKE"}
	}
	for i, keys := range [][]client.FoundKey{r.Taken, r.NotTaken} {
		if len(keys) > 0 {
			command.PrintLine(w, "%s (%d):", titles[i], len(keys))
		}
		for _, k := range keys {
			command.PrintLine(w, "  %s", intake.Line(k))
		}
	}
	if len(r.Taken)+len(r.NotTaken) == 0 {
		command.PrintLine(w, "There is nothing to take from this backup.")
	}
	if r.More {
		command.PrintLine(w, "The backup has more than one run can take: run the command again afterwards.")
	}
}

// PrintIntake prints a result. It returns the exit code 3 if keys are left in the backup.
func (c *Ceremony) PrintIntake(r IntakeResult) error {
	isComplete := len(r.NotTaken) == 0 && !r.More
	err := c.PrintResult(r, func(w io.Writer) {
		if isComplete {
			command.PrintLine(w, "OK")
		}
		if r.Show(w); !isComplete {
			command.PrintLine(w, "Keep the backup: see \"Take keys from a backup\" in docs/operate/disasters.md.")
		} else if len(r.Taken) > 0 && !r.DryRun { // a signed file does not say what its plan left out
			command.PrintLine(w, "Keep the backup until `tumbler cluster backup take-keys --dry-run` finds nothing.")
		}
	})
	if err == nil && !isComplete {
		return command.Exit(command.ExitDegraded)
	}
	return err
}

// DraftIntake returns the request to take batches of keys. previous is the cluster's last intake.
func (c *Ceremony) DraftIntake(previous order.Digest, batches [][]byte) (*signrequest.SigningRequest, error) {
	o, err := c.draftScope()
	if err != nil {
		return nil, err
	}
	list, err := Administrators(c.Cluster)
	if err != nil {
		return nil, err
	}
	in := order.Intake{Cluster: o.Cluster, Instance: o.Instance, Incarnation: o.Incarnation, NotAfter: o.NotAfter, Previous: previous}
	return signrequest.ForIntake(in, batches, list)
}

// SubmitIntake submits an intake that has its signatures, and prints the result. That includes what
// the plan has left out.
func (c *Ceremony) SubmitIntake(ctx context.Context, in *signrequest.Intake, plan IntakeResult) error {
	der, err := in.Signed.Encode()
	if err != nil {
		return err
	}
	r := IntakeResult{More: plan.More}
	r.Taken, r.NotTaken = []client.FoundKey{}, append([]client.FoundKey{}, plan.NotTaken...)
	progress := c.NewProgress()
	for i, batch := range in.Batches {
		progress.Show(100*float64(i)/float64(len(in.Batches)), "Taking the keys")
		done, err := c.Admin.TakeKeys(ctx, client.TakeKeysRequest{Intake: der, Batch: batch})
		if err != nil {
			progress.Stop()
			return fmt.Errorf("stopped after %s, and you can repeat the command: %w", command.Plural(len(r.Taken), "key"), err)
		}
		r.Taken, r.NotTaken = append(r.Taken, done.Taken...), append(r.NotTaken, done.NotTaken...)
	}
	progress.Stop()
	return c.PrintIntake(r)
}
