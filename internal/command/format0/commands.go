package format0

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	rotationcli "tumbler/cli/tke/rotation"
	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/label"
	"tumbler/node"
)

// Mount adds the command `cluster backup convert` to the command line. It also makes the commands
// that read files look for format 0 first.
func Mount(app *urfave.App, s command.Streams) {
	backups := find(app, "cluster backup")
	backups.Subcommands = append(backups.Subcommands, convertCommand(s))
	for path, handle := range map[string]handler{
		"node run":               refuseDataDir,
		"cluster backup show":    refuseBackup,
		"cluster backup restore": refuseRestore,
		"tke order sign":         refuseOrder,
		"tke order submit":       refuseOrder,
		"tke rotation receipt":   checkReceipt,
	} {
		c := find(app, path)
		usual := c.Action
		c.Action = func(ctx *urfave.Context) error {
			if do := handle(&command.Invocation{Context: ctx, Streams: s}); do != nil {
				return command.Action(s, func(_ context.Context, i *command.Invocation) error { return do(i) })(ctx)
			}
			return usual(ctx)
		}
	}
}

// A handler returns what a command does instead of its usual work, or nil if its input does not
// have format 0. The usual work then reports every other problem.
type handler func(*command.Invocation) (do func(*command.Invocation) error)

func fail(err error) func(*command.Invocation) error {
	return func(*command.Invocation) error { return err }
}

func find(app *urfave.App, path string) *urfave.Command {
	c := &urfave.Command{Subcommands: app.Commands}
	for name := range strings.FieldsSeq(path) {
		c = c.Command(name)
	}
	return c
}

// isRegular reports whether a file can be read twice: by a handler, and by the usual work.
func isRegular(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular()
}

// peek returns the content of a regular file, or nil.
func peek(path string) (data []byte) {
	if isRegular(path) {
		data, _ = durable.ReadFile(path)
	}
	return data
}

func needsConversion(path, what, arguments string) error {
	return fmt.Errorf("%s is %s of format 0, from the release before 0.1.0 (commit %s). Nothing was changed. "+
		"Convert it with `tumbler cluster backup convert %s --sealing-key FILE --out NEW_FILE`, and restore the new file: see docs/operate/format-0.md",
		path, what, commit, arguments)
}

// oldDataDir returns the data_dir in the configuration of a command if it has format 0, or "".
func oldDataDir(i *command.Invocation) string {
	path := i.String("config", "TUMBLER_CONFIG")
	if !isRegular(path) {
		return ""
	}
	config, err := node.LoadConfig(path)
	if err != nil || !isDataDir(config.DataDir) {
		return ""
	}
	return config.DataDir
}

func refuseDataDir(i *command.Invocation) func(*command.Invocation) error {
	dir := oldDataDir(i)
	if dir == "" {
		return nil
	}
	return fail(&command.ExitCodeError{Err: needsConversion(dir, "a data_dir", dir+" OTHER_DATA_DIR..."), Code: command.ExitNeedsOperator})
}

func refuseBackup(i *command.Invocation) func(*command.Invocation) error {
	path := i.Context.Args().First()
	_, closer, err := openBackup(path)
	if err != nil {
		return nil
	}
	_ = closer.Close() // it was only read
	return fail(needsConversion(path, "a backup", path))
}

func refuseRestore(i *command.Invocation) func(*command.Invocation) error {
	if refuse := refuseBackup(i); refuse != nil {
		return refuse
	}
	if unit := i.String("unit-file", ""); isRegular(unit) {
		if _, err := readUnitFile(unit); err == nil {
			return fail(needsConversion(unit, "the file of a crypto unit", "OLD_BACKUP --unit-file "+unit))
		}
	}
	if oldDataDir(i) == "" {
		return nil
	}
	return fail(errors.New("data_dir has a node of format 0, and a restore needs an empty one: " +
		"move the directory away, or name another one in the configuration. Nothing was changed"))
}

func refuseOrder(i *command.Invocation) func(*command.Invocation) error {
	path := i.Context.Args().First()
	if !isSigningRequest(peek(path)) {
		return nil
	}
	return fail(fmt.Errorf("%s is for a cluster of format 0, the release before 0.1.0 (commit %s): nothing was signed or submitted. "+
		"Use the program of that release for it, or move the cluster with `tumbler cluster backup convert` and make a new order: see docs/operate/format-0.md",
		path, commit))
}

func checkReceipt(i *command.Invocation) func(*command.Invocation) error {
	path := i.String("verify", "")
	evidence, o, err := decodeEvidence(peek(path))
	switch {
	case o == nil || i.Context.Args().Present() || i.Has("out"):
		return nil
	case err != nil:
		return fail(fmt.Errorf("%s is a receipt of format 0, but %w: %w", path, errDamaged, err))
	}
	return func(i *command.Invocation) error {
		return rotationcli.CheckReceipt(i, evidence, o, func(trusted *order.Administrators) (*order.DecodedEvidence, error) {
			return verifyEvidence(evidence, trusted)
		})
	}
}

func convertCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "convert",
		Usage:     "Convert a backup or stopped nodes of format 0 to a backup that can be restored",
		ArgsUsage: "SOURCE...",
		Description: "Format 0 is that of the release before 0.1.0 (commit " + commit + "). SOURCE is one of its backups, or the\n" +
			"data_dir of a stopped node. Give the directories of more than half of the nodes, a recovery node first:\n" +
			"the crypto unit comes from the first one, and the keys from the one with the newest log.\n" +
			"The result has all keys, the API keys, the administrators and the retired master keys. The same\n" +
			"sealing key seals it. The sources do not change. docs/operate/format-0.md has all steps.\n\n" +
			"Examples:\n   tumbler cluster backup convert old.tumbler --sealing-key node-3/sealing.key --out new.tumbler\n" +
			"   tumbler cluster backup convert node-3/data node-1/data --sealing-key node-3/sealing.key --out new.tumbler",
		Flags: slices.Concat([]urfave.Flag{
			command.StringFlag("out", "write the backup to this new `FILE`"),
			command.StringFlag("sealing-key", "`FILE` with the key that encrypted the crypto unit's file: sealing.key_file of its node"),
			command.StringFlag("unit-file", "`FILE` of format 0 with the crypto unit's encrypted file: unit.sealed, or a newer backup. Default: that of the first SOURCE"),
			command.BoolFlag("allow-damaged-keys", "continue if a key cannot be decrypted. It stays damaged"),
		}, command.OutputFlags()),
		Action: command.Action(s, convert),
	}
}

const progressInterval = 100 * time.Millisecond

func convert(ctx context.Context, i *command.Invocation) error {
	progress := i.NewProgress()
	defer progress.Stop()
	c := conversion{
		sources: i.Args, unitFile: i.String("unit-file", ""), sealingKey: i.String("sealing-key", ""), out: i.String("out", ""),
		allowDamaged: i.Bool("allow-damaged-keys"),
	}
	shown := time.Now().Add(time.Second) // a short conversion shows no progress
	c.progress = func(step string, done, total int64) error {
		if time.Since(shown) > progressInterval {
			progress.Show(100*float64(done)/float64(max(total, 1)), "%s", step)
			shown = time.Now()
		}
		if ctx.Err() != nil {
			return command.ErrInterrupted
		}
		return nil
	}
	switch {
	case c.out == "":
		return i.UsageErrorf("--out is missing")
	case c.sealingKey == "":
		return i.UsageErrorf("--sealing-key is missing")
	case len(c.sources) > order.MaxUnits:
		return i.UsageErrorf("a cluster has at most %d nodes", order.MaxUnits)
	}
	if err := c.run(); err != nil {
		return err
	}
	progress.Stop()
	return i.PrintResult(c.result, func(w io.Writer) { showConverted(w, c.result, c.sealingKey) })
}

func showConverted(w io.Writer, r converted, sealingKey string) {
	unit := r.Manifest.Unit
	command.PrintLine(w, "OK\n%s has %s with %s, from %s.", r.File, command.Plural(r.Keys, "key"), command.Plural(r.Versions, "version"), r.Source)
	command.PrintFields(w,
		"Digest", r.Digest,
		"Instance", r.Manifest.Instance,
		"Crypto unit", fmt.Sprintf("%d (%s), with %s", unit.Number, unit.Role, command.Plural(len(unit.Retired), "retired master key")),
		"Administrators", fmt.Sprintf("%s (%d sign an order, %d a removal)", strings.Join(r.Administrators, ", "), r.SignatureThreshold, r.RevocationThreshold))
	if r.Quarantined > 0 {
		command.PrintFields(w, "Quarantined", command.Plural(r.Quarantined, "version")+", as before")
	}
	command.PrintLine(w, "\nFormat 0 did not protect API keys from changes on a disk. Check that you know all of these:")
	table := command.NewTable("ID", "NAME", "ROLES")
	for _, k := range r.APIKeys {
		table.AddRow(k.ID, k.Name, strings.Join(k.Roles, ", "))
	}
	table.Print(w)
	command.PrintLine(w, "")
	for _, id := range r.Damaged {
		command.PrintWarning(w, "key %s has a version that cannot be decrypted", id)
	}
	for _, warning := range r.Warnings {
		command.PrintWarning(w, "%s", warning)
	}
	command.PrintLine(w, "Next, with the configuration of node %d and an empty data_dir:\n   tumbler cluster backup restore %s --config FILE --sealing-key %s --lost",
		unit.Number, label.ShellQuote(r.File), label.ShellQuote(sealingKey))
	command.PrintLine(w, "While the old cluster is in use, give --practice instead of --lost.")
}
