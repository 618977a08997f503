package kms

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/internal/spelling"
)

// rotatedKeys is the result of `tumbler kms key rotate --all`.
type rotatedKeys struct {
	bulk.Result
	OlderThan time.Time `json:"older_than"` // the value of --older-than that continues this run
}

func rotateAllKeys(ctx context.Context, i *command.Invocation) (err error) {
	var result rotatedKeys
	if i.Has("older-than") {
		text, ok := i.String("older-than", ""), false
		if age, isAge := spelling.Duration(text); isAge && age > 0 {
			result.OlderThan = time.Now().Add(-age).UTC().Truncate(time.Second)
		} else if result.OlderThan, _, ok = spelling.Time(text); !ok {
			return i.UsageErrorf("--older-than must be a time such as 2026-01-31T12:00:00Z, or an age such as 90d")
		}
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	keys, managed, notes, err := listKeysToRotate(ctx, i, kms)
	if err != nil {
		return err
	}
	// With a time in the future, the command that continues this run would rotate keys again.
	if latest := afterAll(keys, managed); !i.Has("older-than") || result.OlderThan.After(latest) {
		result.OlderThan = latest
	}
	var jobs []bulk.Job
	var generating sync.Mutex
	for n := range keys {
		k := &keys[n]
		if !versionDate(k).Before(result.OlderThan) {
			continue
		}
		jobs = append(jobs, bulk.Job{ID: k.ID, Name: k.Name, Do: func(ctx context.Context) error {
			if why := whyNotRotate(k); why != nil {
				return why
			}
			if strings.HasPrefix(k.AlgorithmType, "rsa-") { // each takes seconds, so many would time out
				generating.Lock()
				defer generating.Unlock()
			}
			return kms.Rotate(ctx, k.ID, nil)
		}})
	}
	for _, k := range managed {
		if k.State != "destroyed" && k.CreatedAt.Before(result.OlderThan) && k.RotatedAt.Before(result.OlderThan) {
			jobs = append(jobs, bulk.Job{ID: k.ID, Name: k.Label, Do: func(ctx context.Context) error { return rotateManagedKey(ctx, kms, k) }})
		}
	}
	result.Unchanged = len(keys) + len(managed) - len(jobs)
	again := "tumbler kms key rotate --all --older-than " + result.OlderThan.UTC().Format(time.RFC3339Nano)
	if len(jobs) > 0 {
		i.Infof("To continue this run later, without rotating a key twice:\n  %s", again)
	}
	if err := result.Run(ctx, i, changesAtOnce, jobs); err != nil {
		return fmt.Errorf("%w. Continue with `%s`", err, again)
	}
	summary := fmt.Sprintf("%s rotated, %s left, %s needed no rotation.", command.Plural(result.Changed, "key"),
		command.FormatCount(uint64(len(result.Left))), command.FormatCount(uint64(result.Unchanged)))
	for _, note := range notes {
		command.PrintLine(i.Streams.Err, "Note: %s", note)
	}
	return result.Print(i, result, summary, "Older versions still work: see `tumbler kms key min-version --help`.")
}

// listKeysToRotate returns the keys and the managed keys that the caller may see. It leaves out the
// copies of those managed keys, which get their versions from the vault.
func listKeysToRotate(
	ctx context.Context, i *command.Invocation, kms *client.KMS,
) (keys []client.Key, managed []client.ManagedKey, notes []string, err error) {
	all, err := listAllKeys(ctx, i, kms)
	if err != nil {
		return nil, nil, nil, err
	}
	managed, err = kms.ManagedKeys().List(ctx, nil)
	if hasStatus(err, http.StatusForbidden) {
		notes, err = []string{"this API key may not list managed keys, so none was rotated."}, nil
	}
	isCopy := map[string]bool{}
	for _, k := range managed {
		for _, held := range k.Copies {
			isCopy[held.ID] = true
		}
	}
	keys = all[:0]
	for _, k := range all {
		if !isCopy[k.ID] || k.CreatedBy != byOrchestrator {
			keys = append(keys, k)
		}
	}
	return keys, managed, notes, err
}

// byOrchestrator is Key.CreatedBy of the copy of a managed key in an internal keystore.
const byOrchestrator = "orchestrator"

// afterAll returns a time just after the newest version of all keys. It does not use this machine's
// clock, because a slow clock would leave keys out.
func afterAll(keys []client.Key, managed []client.ManagedKey) time.Time {
	var newest int64
	for n := range keys {
		newest = max(newest, versionDate(&keys[n]).UnixMilli())
	}
	for _, k := range managed {
		newest = max(newest, k.CreatedAt.UnixMilli(), k.RotatedAt.UnixMilli(), k.UpdatedAt.UnixMilli())
	}
	return time.UnixMilli(newest + 1).UTC()
}

// versionDate returns when the current version of a key was made.
func versionDate(k *client.Key) time.Time {
	if k.KeyVersion == nil || k.KeyVersion.CreationDate == nil {
		return time.Time{}
	}
	return *k.KeyVersion.CreationDate
}

// whyNotRotate returns the reason why the cluster cannot give a key new material, or nil.
func whyNotRotate(k *client.Key) error {
	switch {
	case k.State == client.KeyDestroyed:
		return bulk.Reason{Code: "deleted", Advice: "A restore brings back the old key material. Rotate the key then, " +
			"or run `tumbler kms key purge KEY`."}
	case k.CreatedBy == byOrchestrator, k.Imported && strings.HasPrefix(k.Description, "Managed by Tumbler as key "):
		return bulk.Reason{Code: "copy", Advice: "A copy of a managed key gets its versions from a vault that this API key " +
			"does not see. Run `tumbler key rotate KEY` there."}
	case k.Extractable:
		return bulk.Reason{Code: "standard", Advice: "A standard key has no versions. Create a new key, " +
			"move your programs to it, and delete the old one."}
	case k.State == client.KeySuspended:
		return bulk.Reason{Code: "disabled", Advice: "Run `tumbler kms key enable KEY`, rotate the key, and disable it again."}
	case k.State != client.KeyActive:
		return bulk.Reason{Code: "expired", Advice: "Create a new key, encrypt or sign the data again, and delete the old key."}
	case k.Transit != nil && k.Transit.RotationAllowed:
	case k.Imported && k.AlgorithmType != "AES":
		return bulk.Reason{Code: "imported-transit", Advice: "Make new key material, and run `vault transit import-version`."}
	case k.Imported:
		return bulk.Reason{Code: "imported", Advice: "Make new key material, and run " +
			"`tumbler kms key rotate KEY --import FILE --import-token`."}
	}
	return nil
}

func rotateManagedKey(ctx context.Context, kms *client.KMS, k client.ManagedKey) (err error) {
	if k.State != "active" {
		return bulk.Reason{Code: "managed-inactive", Advice: "Run `tumbler key activate KEY` and rotate the key, or destroy it."}
	}
	if k.PendingVersion == 0 {
		k, err = kms.ManagedKeys().Do(ctx, k.ID, client.ActionRotate, client.ChangeOptions{})
	}
	switch {
	case client.PendingApproval(err) != "":
		return bulk.Reason{Code: "managed-approval", Advice: "The vault has dual control. Another user must run " +
			"`tumbler vault approve` for each key."}
	case hasStatus(err, http.StatusForbidden):
		return bulk.Reason{Code: "managed-role", Advice: "Continue this run with an API key that is a Manager of the vault."}
	case err == nil && k.PendingVersion != 0:
		return bulk.Reason{Code: "managed-pending", Advice: "A new version has not reached every keystore yet: " +
			"`tumbler key show KEY` says why. Continue this run when it has."}
	}
	return err
}
