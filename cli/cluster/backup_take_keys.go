package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/backup"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/increment"
	"tumbler/internal/operation/intake"
	"tumbler/internal/operation/rescue"
	"tumbler/internal/remote/bucket"
)

func takeKeysCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "take-keys",
		Usage:     "Add the keys that only a backup has to the running cluster",
		ArgsUsage: "FILE",
		Description: "FILE is a backup or a rescue of this cluster: of another history, from before a restore, or with\n" +
			"keys that a node has set aside. A quorum of administrators signs for the keys that are listed.\n" +
			"You can interrupt and repeat the command. It unpacks FILE and the cluster's state in $TMPDIR.\n" +
			"The exit code is 3 if some keys are not taken. See docs/operate/disasters.md.\n" +
			"The backup is one file or one object (s3://BUCKET/KEY.tumbler), with the increments beside it.\n\n" +
			"Examples:\n   tumbler cluster backup take-keys found.tumbler --dry-run\n" +
			"   tumbler cluster backup take-keys found.tumbler --keynum 1,2\n" +
			"   tumbler cluster backup take-keys found.tumbler --order keys.order",
		Flags: ceremony.OrderFlags(append([]urfave.Flag{
			command.BoolFlag("dry-run", "only list what the cluster can take, and what not"),
			command.BoolFlag("maybe-deleted", "also take what somebody may have deleted on purpose, such as managed keys and KMIP objects"),
			command.ListFlag("same-team", "let the key ring with this `NAME` get keys, although it is not the one that had them"),
			command.ListFlag("skip", "leave out the key or record with this `ID`"),
			command.YesFlag("take them"),
		}, bucketFlags()...)...),
		Action: ceremony.Action(s, takeKeys),
	}
}

func takeKeys(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.CheckExclusive("dry-run", ceremony.FlagOrder); err != nil {
		return err
	}
	o := intake.Options{MaybeDeleted: c.Bool("maybe-deleted"), SameTeam: c.StringSlice("same-team")}
	for _, text := range c.StringSlice("skip") {
		id, err := order.ParseID(text)
		if err != nil {
			return c.UsageErrorf("--skip %q is not a whole id", text)
		}
		o.Skip = append(o.Skip, id)
	}
	plan, err := planIntake(ctx, c, o)
	if err != nil {
		return err
	}
	expected := ceremony.IntakeResult{TakenKeys: plan.TakenKeys, More: plan.More, DryRun: c.Bool("dry-run")}
	if expected.DryRun || len(plan.Batches) == 0 {
		return c.PrintIntake(expected)
	}
	if expected.DryRun = true; !c.Bool(command.FlagYes) || c.Has(ceremony.FlagOrder) {
		expected.Show(c.HumanOutput())
	}
	if !c.Has(ceremony.FlagOrder) { // `tumbler tke order sign` asks
		if err := c.Confirm("Take these keys into the running cluster?"); err != nil {
			return err
		}
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	request, err := c.DraftIntake(plan.Previous, plan.Batches)
	if err != nil {
		return err
	}
	if written, err := c.SignOrWrite(request); err == nil && written && (len(plan.NotTaken) > 0 || plan.More) {
		return command.Exit(command.ExitDegraded)
	} else if err != nil || written {
		return err
	}
	return c.SubmitIntake(ctx, request.Intake, expected)
}

// planIntake compares the backup with a copy of the cluster's state.
func planIntake(ctx context.Context, c *ceremony.Ceremony, o intake.Options) (none intake.Plan, _ error) {
	path := c.Args[0]
	if info, err := os.Stat(path); err == nil && info.IsDir() || bucket.IsURL(path) && !strings.HasSuffix(path, backup.Suffix) {
		return none, c.UsageErrorf("the newest backup in %s may be this cluster's own: give the one backup that `tumbler cluster status` or the restore has named", path)
	}
	if err := c.ReadCluster(ctx); err != nil {
		return none, err
	}
	if err := download(ctx, c.Invocation, &path); err != nil {
		return none, err
	}
	scratch, err := os.MkdirTemp("", "tumbler-take-keys-")
	if err != nil {
		return none, err
	}
	c.AtEnd(func() error { return os.RemoveAll(scratch) })
	progress := c.NewProgress()
	defer progress.Stop()
	progress.ShowState("Opening the backup")
	m, saved, err := rescue.Open(ctx, path, scratch, fsm.FeatureLevel)
	if err != nil {
		return none, err
	}
	defer func() { _ = saved.Close() }() // it is a copy
	if m.Cluster != c.Cluster.Cluster {
		return none, fmt.Errorf("%s is from cluster %s, and this is cluster %s: give a backup of this cluster", c.Args[0], m.Cluster, c.Cluster.Cluster)
	}
	chain, _ := increment.Beside(path).Numbers(ctx) // Open has read them
	progress.Infof("The backup has %s beside it, and reaches until %s.", command.Plural(len(chain), "increment"), lostAfter(m.StateTime()))
	var problems []string
	if saved.Broken != nil {
		problems = append(problems, saved.Broken.Error())
	}
	if m.Rescue != nil {
		problems = append(problems, m.Rescue.Problems...)
	}
	present, err := copyState(ctx, c.Invocation, scratch, progress)
	if err != nil {
		return none, fmt.Errorf("reading the cluster's state: %w", err)
	}
	defer func() { _ = present.Close() }()
	o.HasHoles = saved.HasHoles
	o.Progress = func(compared uint64) {
		progress.Show(100*float64(compared)/float64(max(compared, m.KeyCounts.KMS+m.KeyCounts.EP11)), "Comparing the keys")
	}
	plan, err := intake.NewPlan(ctx, present.Store, saved.Store, slices.Concat(saved.Committed, saved.Commands, saved.SetAside), o)
	for _, problem := range problems {
		plan.NotTaken = append(plan.NotTaken, client.FoundKey{Kind: "backup", ID: c.Args[0], Reason: "it may lack keys: " + problem})
	}
	return plan, err
}

// copyState unpacks a new backup of the cluster below scratch.
func copyState(ctx context.Context, i *command.Invocation, scratch string, progress *command.Progress) (*rescue.Unpacked, error) {
	awaited, err := i.Admin.Exposure(ctx, "backup", "")
	if err != nil {
		return nil, err
	}
	save := i.Admin.Backup
	if len(awaited.Groups) > 0 { // after a break-in, the cluster would count this backup as saved
		save = i.Admin.Rescue
	}
	stream, err := save(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer stream.Close()
	file, err := os.CreateTemp(scratch, "present-")
	if err != nil {
		return nil, err
	}
	_, err = io.Copy(file, backup.NewProgressReader(stream, func(done int64) error {
		progress.ShowBytes("Reading the cluster's state", done, max(stream.Size, done))
		return nil
	}))
	if err := errors.Join(err, file.Close()); err != nil {
		return nil, err
	}
	_, state, err := rescue.Open(ctx, file.Name(), scratch, fsm.FeatureLevel)
	return state, err
}
