package kms

import (
	"context"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// These constants are for the commands with --all.
const (
	changesAtOnce = 16 // calls at the same time share entries of the log
	keysPerPage   = 5000
)

// listAllKeys returns all keys that the caller may see, also deleted ones. A purge moves keys to an
// earlier page. So pages overlap, and if one has no known key, the list goes back by one page.
func listAllKeys(ctx context.Context, i *command.Invocation, kms *client.KMS) (all []client.Key, err error) {
	const step = keysPerPage - 10
	defer i.Busy("Listing the keys")()
	seen := map[string]bool{}
	for o := (client.ListOptions{Limit: keysPerPage, States: allStates}); ; {
		page, err := kms.List(ctx, o)
		if err != nil {
			return nil, err
		}
		if o.Offset > 0 && !slices.ContainsFunc(page, func(k client.Key) bool { return seen[k.ID] }) {
			o.Offset -= step
			continue
		}
		for _, k := range page {
			if !seen[k.ID] {
				seen[k.ID], all = true, append(all, k)
			}
		}
		if len(page) < keysPerPage {
			return all, nil
		}
		o.Offset += step
	}
}
