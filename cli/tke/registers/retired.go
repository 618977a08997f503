package registers

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
)

// RetiredCommand returns `tke retired-key`.
func RetiredCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "retired-key",
		Usage: "List and destroy retired master keys, which recovery units keep to restore old backups",
		Subcommands: []*urfave.Command{
			{
				Name:        "list",
				Usage:       "List the retired master keys",
				Description: "Example:\n   tumbler tke retired-key list",
				Flags:       command.AdminFlags(),
				Action:      command.AdminAction(s, retiredList),
			},
			{
				Name:  "destroy",
				Usage: "Destroy a retired master key in every recovery unit",
				Description: "The signature threshold sets how many administrators must sign. Backups that need this master key cannot be restored afterwards, unless they have " +
					"the file of a crypto unit. Scheduled backups have that: delete the older ones too.\n" +
					"A recovery unit that is down destroys its copy when its node is running again. Until then this command fails.\n\n" +
					"Example:\n   tumbler tke retired-key destroy 84a639a9 --keynum 1,2 --yes",
				ArgsUsage: "PATTERN",
				Flags:     ceremony.OrderFlags(command.YesFlag("destroy the master key")),
				Action:    ceremony.Action(s, retiredDestroy),
			},
		},
	}
}

// retiredKeyOutput describes a retired master key in the JSON output.
type retiredKeyOutput struct {
	client.RetiredKey
	Days int `json:"days"`
}

func retiredList(ctx context.Context, i *command.Invocation) error {
	status, err := i.Admin.Status(ctx)
	if err != nil {
		return err
	}
	list := []retiredKeyOutput{}
	for _, k := range status.RetiredKeys {
		list = append(list, retiredKeyOutput{k, int(time.Since(k.Since).Hours() / 24)})
	}
	return i.PrintResult(map[string]any{"retired": list}, func(w io.Writer) {
		if len(list) == 0 {
			command.PrintLine(w, "There are no retired master keys.")
			return
		}
		t := command.NewTable("VERIFICATION PATTERN", "RETIRED", "DAYS", "UNITS", "REMARK")
		for _, k := range list {
			remark := "-"
			if k.DestroyedBy != 0 {
				remark = fmt.Sprintf("being destroyed by order %d", k.DestroyedBy)
			}
			t.AddRow(command.ShortHash(k.Pattern), k.Since.UTC().Format(time.DateOnly), k.Days, command.JoinNumbers(k.Units), remark)
		}
		t.Print(w)
		for _, warning := range status.Warnings {
			if strings.Contains(warning, "was retired") {
				command.PrintWarning(w, "%s", warning)
			}
		}
	})
}

func retiredDestroy(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	if err := c.CheckReady(); err != nil {
		return err
	}
	pattern := strings.ToLower(c.Args[0])
	key, err := findRetired(ctx, c, pattern)
	if err != nil {
		return err
	}
	showBackupsWith(ctx, c, pattern)
	if key.Pattern == "" {
		destroyed, err := findReplacedPattern(ctx, c, pattern)
		if err != nil {
			return err
		}
		c.Infof("Nothing was signed: the retired master key %s was destroyed before.", destroyed)
		return c.FinishDestroyRetired(ctx, destroyed, nil)
	}
	if key.DestroyedBy == 0 {
		if submitted, err := submitDestruction(ctx, c, key); err != nil || !submitted {
			return err
		}
	}
	return c.FinishDestroyRetired(ctx, key.Pattern, key.Units)
}

// findRetired returns the retired master key whose verification pattern begins with these digits.
// It returns an empty value if no crypto unit keeps such a master key.
func findRetired(ctx context.Context, c *ceremony.Ceremony, pattern string) (client.RetiredKey, error) {
	if len(pattern) < 8 {
		return client.RetiredKey{}, c.UsageErrorf("%s is too short: give at least the first 8 digits that `tumbler tke retired-key list` shows", strconv.Quote(pattern))
	}
	status, err := c.Admin.Status(ctx)
	var found client.RetiredKey
	for _, k := range status.RetiredKeys {
		if !strings.HasPrefix(k.Pattern, pattern) {
			continue
		}
		if found.Pattern != "" {
			return found, c.UsageErrorf("several verification patterns begin with %s: give more digits", pattern)
		}
		found = k
	}
	return found, err
}

// findReplacedPattern returns the full verification pattern that begins with these digits, among
// the master keys that were replaced. It returns an error if the instance never had such a master
// key.
func findReplacedPattern(ctx context.Context, c *ceremony.Ceremony, pattern string) (string, error) {
	history, err := c.Admin.RotationsWith(ctx, pattern)
	if err != nil {
		return "", err
	}
	for _, r := range history.Rotations {
		if r.State == client.StateComplete && strings.HasPrefix(r.PatternBefore, pattern) && r.PatternBefore != c.Cluster.CurrentPattern {
			return r.PatternBefore, nil
		}
	}
	return "", fmt.Errorf("there is no retired master key %s: `tumbler tke retired-key list` shows those that exist", pattern)
}

// submitDestruction has administrators sign the order that destroys a retired master key. It
// returns false if the order was written to a file.
func submitDestruction(ctx context.Context, c *ceremony.Ceremony, key client.RetiredKey) (submitted bool, err error) {
	o, err := c.Draft(order.DestroyRetiredKey)
	if err != nil {
		return false, err
	}
	if err := o.Subject.Pattern.UnmarshalText([]byte(key.Pattern)); err != nil {
		return false, fmt.Errorf("decoding the verification pattern of the retired master key: %w", err)
	}
	if o.Subject.Pattern == o.CurrentPattern {
		return false, errors.New("the node lists the current master key as a retired one: nothing was signed. Use another node (--address)")
	}
	c.WarnAboutLostKeys(ctx, &o)
	// After a restore from an old backup, a crypto unit may still have this master key as its
	// current one. The recovery of that crypto unit would retire the master key again.
	units, err := c.ReadResponding(ctx, o.Units)
	if err != nil {
		return false, err
	}
	for _, ref := range o.Units {
		if u, ok := units[ref.Number]; ok && u.Report.Registers.CurrentPattern == o.Subject.Pattern {
			return false, fmt.Errorf("crypto unit %d still has %v as its current master key: run `tumbler tke auto-recover` first", u.Number, o.Subject.Pattern)
		}
	}
	if err := c.Confirm("Destroy the retired master key %s? Backups that need it cannot be restored afterwards.\nOlder scheduled backups contain it, until you delete them.", key.Pattern); err != nil {
		return false, err
	}
	digest, err := c.SignAndSubmit(ctx, o)
	return digest != "", err
}
