package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/backup"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/durable"
	"tumbler/internal/format/increment"
)

func backupCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "backup",
		Usage: "Back up a cluster, and restore it",
		Subcommands: []*urfave.Command{
			{
				Name:      "save",
				Usage:     "Write a backup of the cluster to a new FILE",
				ArgsUsage: "FILE",
				Description: "With --unit the backup also has the encrypted file of that crypto unit, which a restore needs. Choose a recovery unit, if there is one. Keep the sealing\n" +
					"key of its node in another place: a restore needs it too.\n" +
					"Without --unit the backup has only the replicated state: encrypted keys, their names and metadata, and API keys. To restore it, you need the file of a\n" +
					"crypto unit that has the same master key.\n" +
					"A node without a leader sends a rescue: a backup from its own files, with what its log has beyond\n" +
					"them. For a stopped node, give --config or --data-dir on its machine. That only reads data_dir,\n" +
					"and needs three times the size of the store beside FILE. See docs/operate/disasters.md.\n\n" +
					"Examples:\n   tumbler cluster backup save --unit 4 /backup/$(date +%F).tumbler\n" +
					"   tumbler cluster backup save --rescue --address node-3:8463 node-3.tumbler\n" +
					"   sudo tumbler cluster backup save --config /etc/tumbler/node.yaml node-3.tumbler",
				Flags: command.AdminFlags(
					command.StringFlag("unit", "include the encrypted file of the crypto unit with this CRYPTO UNIT `NUM`"),
					command.BoolFlag("rescue", "save the node's own files and crypto unit, even if it has a leader"),
					command.StringFlag("config", "rescue the stopped node that has this configuration `FILE`"),
					command.StringFlag("data-dir", "rescue the stopped node whose data_dir is `DIR`"),
					command.StringFlag("sealing-key", "`FILE` with the sealing key or the spare key of the stopped node. With --data-dir and without it, the rescue has no crypto unit"),
				),
				Action: command.Action(s, save),
			},
			{
				Name:      "show",
				Usage:     "Check a backup, and show its content",
				ArgsUsage: "FILE",
				Description: "This needs neither a cluster nor a key.\n" + urlHelp + "\n" +
					"Examples:\n   tumbler cluster backup show 2026-11-28.tumbler\n" +
					"   tumbler cluster backup show s3://backups/tumbler/ --bucket-endpoint https://s3.example.com --bucket-credentials bucket.credentials",
				Flags:  slices.Concat(bucketFlags(), command.OutputFlags()),
				Action: command.Action(s, show),
			},
			listCommand(s),
			compareCommand(s),
			takeKeysCommand(s),
			{
				Name:      "restore",
				Usage:     "Create a cluster with one node from a backup",
				ArgsUsage: "FILE",
				Description: "Run this on the machine of the new node, before you start it. The node's data_dir must be empty, and its configuration must have the number and role of the\n" +
					"crypto unit whose file is restored. That crypto unit's administrators sign the restore.\n" +
					"With --lost, no node of the original cluster may run again. With --practice that cluster stays in use, and the restored one writes no backups and calls no webhooks.\n" +
					"If root runs the command, the files get the owner of sealing.key_file, or with a TPM or token of tls.key. Other nodes join the new cluster with an empty data_dir, as new nodes do.\n" +
					urlHelp + "\n" +
					"Examples:\n   tumbler cluster backup restore 2026-11-28.tumbler --practice --config node.yaml --sealing-key kept/node-4-sealing.key\n" +
					"   tumbler cluster backup restore /var/backups/tumbler --before 2026-11-28T09:30:00Z --practice --config node.yaml\n" +
					"   tumbler cluster backup restore 2026-01-01.tumbler --lost --config node.yaml --unit-file 2026-11-28.tumbler",
				Flags: slices.Concat([]urfave.Flag{
					command.StringFlag("config", "configuration `FILE` of the new node [$TUMBLER_CONFIG]"),
					command.StringFlag("unit-file", "`FILE` with the crypto unit's encrypted file: unit.sealed, or a newer backup. Use it if the backup has none, or if the master key of an old backup is a retired key now"),
					command.StringFlag("before", "restore the last saved state from before this `TIME`, such as 2026-11-28T09:30:00Z. Default: the newest state"),
					command.ListFlag("keys-from", "also take the keys that only the backup in this `FILE` has. `tumbler cluster backup compare` says when"),
					command.StringFlag("sealing-key", "`FILE` with the key that encrypted the crypto unit's file, or with its spare key. Default: the sealing of the configuration"),
					command.StringFlag("incarnation", "`NUMBER` of the new incarnation, higher than that of any running cluster of the instance (`tumbler cluster status`). Default: one more than the highest that is known here"),
					command.StringFlag("order", "write the restore order to this new `FILE`, and wait until it was signed on other machines (`tumbler tke order sign`)"),
					command.ListFlag("operational", "with --order: the same signatures add the operational node `NUM=FINGERPRINT`; repeat the flag for more"),
					command.ListFlag("recovery", "with --order: the same signatures add the recovery node `NUM=FINGERPRINT`; repeat the flag for more"),
					command.YesFlag("restore"),
				}, bucketFlags(), ceremony.PurposeFlags(), signing.KeyFlags(), command.OutputFlags(), command.WorkstationFlags()),
				Action: ceremony.Action(s, restore),
			},
			acceptCommand(s),
			checkBucketCommand(s),
		},
	}
}

// savedBackup describes a backup in the JSON output.
type savedBackup struct {
	File     string          `json:"file"`
	Digest   backup.Digest   `json:"digest"`
	Size     int64           `json:"size"`
	Manifest backup.Manifest `json:"manifest"`

	LastIncrement increment.Header `json:"last_increment,omitzero"`
	BrokenChain   string           `json:"broken_chain,omitempty"` // why a restore cannot go further

	sealingProblem string // see client.Backup
}

func save(ctx context.Context, i *command.Invocation) error {
	path := i.Args[0]
	if path == "-" { // the command checks the whole backup before it gives the file its name
		return i.NoStandardOutputError("FILE")
	}
	if strings.HasSuffix(path, "/") {
		return i.UsageErrorf("%s names a directory: give the name of a new file", path)
	}
	unit, err := i.UnitNumber("unit")
	if err != nil {
		return err
	}
	if _, err := os.Lstat(path); err == nil {
		return command.FileExistsError(path)
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	source, err := chooseSource(ctx, i, path, unit)
	if err != nil {
		return err
	}
	file, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".unfinished-*") // mode 0600
	if err != nil {
		return fmt.Errorf("cannot create %s: %w", path, errors.Unwrap(err)) // without the temporary name
	}
	defer func() { _ = os.Remove(file.Name()) }() // if an error came before the file was renamed
	saved, err := receiveBackup(i, source, file, unit)
	if err = errors.Join(err, file.Close()); err != nil {
		return err
	}
	if err := os.Rename(file.Name(), path); err != nil {
		return err
	}
	if err := durable.SyncDir(filepath.Dir(path)); err != nil {
		return err
	}
	if u := saved.Manifest.Unit; u != nil && saved.sealingProblem != "" {
		return fmt.Errorf("%s was saved, but the sealing key on node %d does not open the crypto unit's file in it: %s\n"+
			"Without a copy of that key, the backup cannot be restored. Keep it, and save one with the crypto unit of another node",
			path, u.Number, saved.sealingProblem)
	}
	if saved.sealingProblem != "" {
		return fmt.Errorf("%s was saved, but without the crypto unit's file: %s\nKeep it, and run the command again with the right --sealing-key",
			path, saved.sealingProblem)
	}
	saved.File = path
	return i.PrintResult(saved, func(w io.Writer) { showSaved(w, saved) })
}

// progressWriter shows how many bytes were written.
type progressWriter struct {
	*command.Progress
	done, total int64
}

func (p *progressWriter) Write(b []byte) (int, error) {
	p.done += int64(len(b))
	p.ShowBytes("Saving", p.done, p.total)
	return len(b), nil
}

// receiveBackup writes a backup to a file, and checks all of it.
func receiveBackup(i *command.Invocation, source backupSource, file *os.File, unit uint32) (saved savedBackup, err error) {
	stream, err := source()
	if err != nil {
		return saved, err
	}
	defer stream.Close()
	progress := &progressWriter{Progress: i.NewProgress(), total: stream.Size}
	_, err = io.Copy(io.MultiWriter(file, progress), stream)
	progress.Stop()
	if err != nil {
		return saved, fmt.Errorf("the backup is incomplete, and was deleted: run the command again: %w", err)
	}
	if err := file.Sync(); err != nil {
		return saved, err
	}
	b, err := backup.Open(file.Name())
	if err == nil {
		defer func() { _ = b.Close() }() // it was only read
		err = b.Verify(nil)
	}
	if err != nil {
		return saved, fmt.Errorf("checking the backup from %s: %w", stream.Address, err)
	}
	if u := b.Manifest.Unit; unit != 0 && (u == nil || u.Number != unit) {
		return saved, fmt.Errorf("the backup from %s does not have the file of crypto unit %d: use another node (--address)", stream.Address, unit)
	}
	return savedBackup{Digest: b.Digest, Size: stream.Size, Manifest: b.Manifest, sealingProblem: stream.SealingProblem}, nil
}

func show(ctx context.Context, i *command.Invocation) error {
	local := i.Args[0]
	path, err := fetch(ctx, i, &local)
	if err != nil {
		return err
	}
	b, err := backup.Open(local)
	if err != nil {
		return err
	}
	defer func() { _ = b.Close() }() // it was only read
	m, progress := b.Manifest, i.NewProgress()
	err = b.Verify(func(done int64) error {
		progress.ShowBytes("Checking", done, m.State.Size)
		return ctx.Err()
	})
	progress.Stop()
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	size, err := m.Size()
	if err != nil {
		return err
	}
	saved := savedBackup{File: path, Digest: b.Digest, Size: size, Manifest: m}
	end, err := increment.Beside(local).Walk(ctx, b.Digest, time.Time{}, func(increment.Increment) error { return nil })
	if saved.LastIncrement = end.Header; errors.Is(err, backup.ErrDamaged) || errors.Is(err, backup.ErrFormat) {
		saved.BrokenChain = strings.Replace(err.Error(), increment.FolderOf(local), increment.FolderOf(path), 1)
		warnAboutBroken(i.Streams.Err, saved.BrokenChain)
	} else if err != nil {
		return err
	}
	return i.PrintResult(saved, func(w io.Writer) {
		showSaved(w, saved)
		if k := end.KeyCounts; end.Number > 0 {
			command.PrintFields(w, "Increments", fmt.Sprintf("%d, until %s: %s at index %s", end.Number, command.FormatTime(end.Time()),
				command.Plural(k.SystemInternal+k.KMS+k.EP11, "key"), command.FormatCount(end.Index)), "Last increment", end.Digest)
		}
		command.PrintFields(w, "Created", fmt.Sprintf("%s by release %s", command.FormatTime(m.Time()), m.Release), "Cluster", fmt.Sprintf("%s, incarnation %d", m.Cluster, m.Incarnation), "Instance", m.Instance)
		if u := m.Unit; u != nil {
			command.PrintFields(w, "Crypto unit", fmt.Sprintf("%d (%s), with %s", u.Number, u.Role, command.Plural(len(u.Retired), "retired master key")))
		}
	})
}

func showSaved(w io.Writer, s savedBackup) {
	m := s.Manifest
	command.PrintLine(w, "OK\n%s has the state at index %s: %s of epoch %d, encrypted under the master key %s", s.File, command.FormatCount(m.Index),
		command.Plural(m.KeyCounts.SystemInternal+m.KeyCounts.KMS+m.KeyCounts.EP11, "key"), m.Epoch, m.Patterns[0])
	if m.Unit != nil {
		command.PrintLine(w, "It has the encrypted file of crypto unit %d. To restore it you also need the sealing key of node %d: keep that key in another place. "+
			"If a TPM, a token or a transit engine seals the node, you need that, or the node's spare key.", m.Unit.Number, m.Unit.Number)
	} else if m.Rescue != nil {
		command.PrintLine(w, "It has no crypto unit's file. To restore it you also need unit/unit.sealed of a node with this master key (--unit-file), and its sealing key.")
	} else {
		command.PrintLine(w, "It has no crypto unit's file. To restore it you also need the file of a crypto unit with this master key, and its sealing key. --unit includes the file.")
	}
	showRescue(w, m.Rescue)
	command.PrintFields(w, "Digest", s.Digest, "Size", command.FormatCount(uint64(s.Size))+" bytes")
}
