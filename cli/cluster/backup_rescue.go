package cluster

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"tumbler/api/client"
	"tumbler/backup"
	"tumbler/cli/command"
	"tumbler/node"
)

// backupSource begins a backup. The caller must close the result.
type backupSource func() (*client.Backup, error)

// chooseSource returns where `backup save` gets the backup for a path from, as the flags say.
func chooseSource(ctx context.Context, i *command.Invocation, path string, unit uint32) (backupSource, error) {
	if i.Has("config") || i.Has("data-dir") {
		return stoppedNodeSource(ctx, i, path)
	}
	if i.Has("sealing-key") {
		return nil, i.UsageErrorf("--sealing-key can only be used with --config or --data-dir")
	}
	if err := i.Connect(); err != nil {
		return nil, err
	}
	if i.Bool("rescue") {
		return func() (*client.Backup, error) {
			if unit != 0 {
				return i.Admin.Rescue(ctx, unit)
			}
			status, err := i.Admin.Status(ctx)
			if err != nil {
				return nil, err
			}
			return i.Admin.Rescue(ctx, status.Node.Number)
		}, nil
	}
	return func() (*client.Backup, error) {
		b, err := i.Admin.Backup(ctx, unit)
		if !client.HasCode(err, client.CodeNoLeader) {
			return b, err
		}
		b, rescueErr := i.Admin.Rescue(ctx, unit)
		if client.HasCode(rescueErr, client.CodeNotFound) { // an earlier release
			return nil, fmt.Errorf("%w. To save this node's keys nevertheless, stop it, and give --config on its machine", err)
		}
		if rescueErr == nil {
			command.PrintWarning(i.Streams.Err, "the node at %s has no leader, so this is a rescue from its own files. "+
				"Other nodes may have newer keys", b.Address)
		}
		return b, rescueErr
	}, nil
}

func stoppedNodeSource(ctx context.Context, i *command.Invocation, path string) (backupSource, error) {
	err := errors.Join(i.CheckExclusive("config", "data-dir", "unit", "address"), i.CheckExclusive("data-dir", "unit", "address"))
	if err != nil {
		return nil, err
	}
	stopped := node.StoppedNode{DataDir: i.String("data-dir", ""), SealingKey: i.String("sealing-key", "")}
	if i.Has("config") {
		config, err := node.LoadConfig(i.String("config", ""))
		if err != nil {
			return nil, fmt.Errorf("%w\nIf the configuration is lost, give --data-dir and --sealing-key", err)
		}
		stopped.DataDir, stopped.Config = config.DataDir, &config
	}
	if isBelow(filepath.Dir(path), stopped.DataDir) {
		return nil, i.UsageErrorf("%s is in %s, which a rescue must not change: name a file on another disk", path, stopped.DataDir)
	}
	return func() (*client.Backup, error) {
		defer i.Busy("Reading " + stopped.DataDir)()
		b, err := stopped.Rescue(ctx, filepath.Join(filepath.Dir(path), "."+filepath.Base(path)+".unfinished-"+rand.Text()))
		if err != nil {
			return nil, err
		}
		r, w := io.Pipe()
		written := make(chan error, 1)
		go func() {
			_ = w.CloseWithError(b.Write(w)) // it always returns nil
			written <- b.Close()
		}()
		i.AtEnd(func() error { return errors.Join(r.Close(), <-written) })
		return &client.Backup{ReadCloser: r, Size: b.Size, Address: stopped.DataDir, SealingProblem: b.SealingProblem}, nil
	}, nil
}

// isBelow reports whether a file or directory is another one or in it, also through links.
func isBelow(dir, other string) bool {
	wanted, err := os.Stat(other)
	if err != nil {
		return false
	}
	for last := os.FileInfo(nil); ; dir += "/.." {
		info, err := os.Stat(dir)
		if err != nil || last != nil && os.SameFile(info, last) {
			return false
		}
		if last = info; os.SameFile(info, wanted) {
			return true
		}
	}
}

// showRescue says what a rescue has besides its state.
func showRescue(w io.Writer, r *backup.Rescue) {
	if r == nil {
		return
	}
	command.PrintLine(w, "It is a rescue from the files of %s, whose log ends at index %s of term %d.", nodeName(r.Node),
		command.FormatCount(r.LastIndex), r.LastTerm)
	if r.NoState {
		command.PrintWarning(w, "it has no state. Give it as --keys-from when you restore another backup, and keep the disk: "+
			"keys that were only in the store are missing")
	}
	if count := r.Unconfirmed + r.SetAside; count > 0 {
		command.PrintLine(w, "It also has %s that may have been committed. A restore takes their keys.", command.Plural(count, "command"))
	}
	command.PrintLine(w, "Rescue every node that is left, and run `tumbler cluster backup compare`.")
	for _, problem := range r.Problems[:min(len(r.Problems), maxListedChanges)] {
		command.PrintWarning(w, "%s", problem)
	}
	if more := len(r.Problems) - maxListedChanges; more > 0 {
		command.PrintWarning(w, "and %d more: `tumbler cluster backup compare` lists them", more)
	}
}

func nodeName(number uint32) string {
	if number == 0 {
		return "a node"
	}
	return fmt.Sprint("node ", number)
}

// maxListedChanges is how many changes of each kind a restore lists, except in JSON.
const maxListedChanges = 50

// showRescued says what a restore has done with the changes beside the state of its backup.
func showRescued(w io.Writer, r node.RescueReport) {
	showWarnings(w, r)
	showChanges(w, "Taken from the logs and the other backups:", r.Taken)
	showChanges(w, "These commands may have been committed, and were not applied. Repeat those that you need:", r.Ignored)
	showChanges(w, "NOT TAKEN, so keep the backups:", r.NotTaken)
}

// showWarnings leaves none out: they are about access, and a comparison cannot predict all.
func showWarnings(w io.Writer, r node.RescueReport) {
	for _, c := range r.Warnings {
		command.PrintWarning(w, "%s", c.String())
	}
}

func showChanges(w io.Writer, title string, changes []node.RescuedChange) {
	if len(changes) > 0 {
		command.PrintLine(w, "%s", title)
	}
	for _, c := range changes[:min(len(changes), maxListedChanges)] {
		command.PrintLine(w, "  %s", c.String())
	}
	if more := len(changes) - maxListedChanges; more > 0 {
		command.PrintLine(w, "  and %d more: `tumbler cluster backup compare --output json` lists all", more)
	}
}
