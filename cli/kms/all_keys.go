package kms

import (
	"context"
	"net/url"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
)

// These constants are for the commands with --all.
const (
	changesAtOnce = 16   // calls at the same time share entries of the log
	keysPerPage   = 2000 // with 5,000, the command needs nearly 100 MiB
)

// plannedKey is what a command with --all keeps of a key between the list and the change.
type plannedKey struct {
	ID, Name  string
	Version   uint32      // the number of the current version; 0: the node has not sent it
	Obstacle  bulk.Reason // why the key is left; zero: it is not
	IsManaged bool
	IsRSA     bool
}

// job returns the job that calls change, again if the cluster is busy or a node fails.
func (k plannedKey) job(change func(ctx context.Context, isRepeat bool) error) bulk.Job {
	return bulk.Job{ID: k.ID, Name: k.Name, Do: func(ctx context.Context) error {
		if k.Obstacle.Code != "" {
			return k.Obstacle
		}
		return bulk.Retry(ctx, func(isRepeat bool) error { return change(ctx, isRepeat) })
	}}
}

// eachKey calls visit once for each key that the caller may see, also for deleted ones. If the
// cluster fails for a moment after the first page, the list continues where it was.
func eachKey(ctx context.Context, i *command.Invocation, kms *client.KMS, visit func(*client.Key) error) error {
	defer i.Busy("Listing the keys")()
	options, progress, listed := client.ListOptions{Limit: keysPerPage, States: allStates}, i.NewProgress(), 0
	return bulk.Resume(ctx, &options.Cursor, func() error {
		for page, err := range kms.Pages(ctx, options) {
			for n := 0; n < len(page.Keys) && err == nil; n++ {
				err = visit(&page.Keys[n])
			}
			if err != nil {
				return err
			}
			if options.Cursor, listed = page.Next, listed+len(page.Keys); page.Next != "" {
				progress.ShowState(command.Plural(listed, "key") + " listed")
			}
		}
		return nil
	})
}

// eachManagedKey is like eachKey for the keys of all vaults.
func eachManagedKey(ctx context.Context, i *command.Invocation, kms *client.KMS, visit func(*client.ManagedKey) error) error {
	defer i.Busy("Listing the managed keys")()
	cursor, progress, listed := "", i.NewProgress(), 0
	return bulk.Resume(ctx, &cursor, func() error {
		for {
			// In the order of names, renaming a key or a vault meanwhile could hide keys.
			page, next, err := kms.ManagedKeys().Page(ctx, url.Values{"sort": {"id"}}, cursor)
			for n := 0; n < len(page) && err == nil; n++ {
				err = visit(&page[n])
			}
			if err != nil || next == "" {
				return err
			}
			cursor, listed = next, listed+len(page)
			progress.ShowState(command.Plural(listed, "managed key") + " listed")
		}
	})
}
