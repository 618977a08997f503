package migrate

import (
	"context"
	"slices"
	"strconv"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/retry"
	service "tumbler/kms"
)

const (
	reasonUnavailable = "OLD_SERVICE_UNAVAILABLE_ERR"
	bridgePatience    = time.Minute
)

// throughBridge repeats a call while the old service limits the rate of the nodes, or is away.
func throughBridge(ctx context.Context, patience time.Duration, call func() error) error {
	began := time.Now()
	backoff := retry.Backoff{First: time.Second, Longest: 10 * time.Second}
	for tries := 1; ; tries++ {
		err := call()
		if !client.HasReason(err, reasonUnavailable) || time.Since(began) >= patience {
			return err
		}
		if !retry.Sleep(ctx, backoff.Pause(tries)) {
			return ctx.Err()
		}
	}
}

func switchBridgeOn(ctx context.Context, i *command.Invocation) error {
	old, err := newOldService(i)
	if err != nil {
		return err
	}
	k, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	hidden, err := hiddenKeys(ctx, i, old, k)
	if err == nil && len(hidden) > 0 {
		err = i.Confirm("This API key does not see %s in the old service: %s.\nTheir old ciphertexts could not pass the bridge. Store it all the same?",
			command.Plural(len(hidden), "copied root key"), someOf(hidden))
	}
	if err == nil {
		err = k.SwitchBridgeOn(ctx, old.instance, old.settings)
	}
	if err != nil {
		return err
	}
	return i.PrintChange(client.Result{}, "The bridge is on, with this API key in place of any earlier one.", "")
}

// hiddenKeys returns the names of the copied root keys that the old service does not list.
func hiddenKeys(ctx context.Context, i *command.Invocation, old *oldService, k *client.KMS) (names []string, err error) {
	defer i.Busy("Listing the keys")()
	status, err := wholeStatus(ctx, k)
	if err != nil {
		return nil, err
	}
	copied := copiesFrom(status, old.instance)
	listed, err := old.keys(ctx)
	for _, key := range listed {
		delete(copied, key.ID)
	}
	for _, key := range copied {
		if key.State != client.KeyDestroyed {
			names = append(names, key.Name)
		}
	}
	slices.Sort(names)
	return names, err
}

func setLimit(ctx context.Context, i *command.Invocation) error {
	limit, err := strconv.ParseUint(i.Args[0], 10, 64)
	if err != nil {
		return i.UsageErrorf("%s is not a number from 1 to %d", i.Args[0], service.MaxDataKeyLimit)
	}
	k, err := i.KMSClient(ctx)
	if err == nil {
		err = k.SetDataKeyLimit(ctx, limit)
	}
	if err != nil {
		return err
	}
	return i.PrintChange(client.Result{}, "The instance can remember "+command.Plural(limit, "data key")+".", "")
}

func switchBridgeOff(ctx context.Context, i *command.Invocation) error {
	instance, err := oldInstance(i)
	if err != nil {
		return err
	}
	k, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	done, err := k.SwitchBridgeOff(ctx, instance)
	if err != nil {
		return err
	}
	err = i.PrintChange(done, "The bridge is off, and its API key is deleted. What it has remembered still opens.", "No bridge to instance "+instance+" is on")
	i.Infof("Disable no key in the old service while a cloud service uses it: its data would go offline.\n`tumbler migrate status` names the keys that have registrations there.")
	return err
}
