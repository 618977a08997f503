package kms

import (
	"context"
	"fmt"
	"hash/maphash"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/cli/internal/spool"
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
	r := keyRotation{kms: kms, seed: maphash.MakeSeed()}
	if i.Has("older-than") {
		r.olderThan = new(result.OlderThan)
	}
	defer r.keys.Clear()
	defer r.managed.Clear()
	defer result.Close()
	if err := r.plan(ctx, i); err != nil {
		return err
	}
	// This machine's clock could be slow, and leave keys out. With a time in the future, the
	// command that continues this run would rotate keys again.
	if latest := time.UnixMilli(r.newest + 1).UTC(); r.olderThan == nil || result.OlderThan.After(latest) {
		result.OlderThan = latest
	}
	result.Unchanged = r.unchanged
	again := "tumbler kms key rotate --all --older-than " + result.OlderThan.UTC().Format(time.RFC3339Nano)
	if r.keys.Len()+r.managed.Len() > 0 { // also with --output json: a process that is killed prints no result
		command.PrintLine(i.HumanOutput(), "To continue this run later, without rotating a key twice:\n  %s", again)
	}
	if err := bulk.Stream(ctx, i, &result.Result, changesAtOnce, r.job, &r.keys, &r.managed); err != nil {
		return fmt.Errorf("%w. Continue with `%s`", err, again)
	}
	summary := fmt.Sprintf("%s rotated, %s left, %s needed no rotation.", command.Plural(result.Changed, "key"),
		command.FormatCount(uint64(result.CountLeft())), command.FormatCount(uint64(result.Unchanged)))
	if r.hidesManaged {
		command.PrintLine(i.Streams.Err, "Note: this API key may not list managed keys, so none was rotated.")
	}
	return result.Print(i, result, summary, "Older versions still work: see `tumbler kms key min-version --help`.")
}

// keyRotation is one run of `tumbler kms key rotate --all`.
type keyRotation struct {
	kms       *client.KMS
	olderThan *time.Time // nil: all keys

	keys, managed spool.List[plannedKey]
	unchanged     int
	newest        int64 // the latest time in any key, in Unix milliseconds
	hidesManaged  bool  // the caller may not list managed keys

	// copies has hashes of the ids that managed keys have in internal keystores. No copy is ever
	// rotated, so a collision can only keep one out of the report.
	copies []uint64
	seed   maphash.Seed

	generating sync.Mutex // each RSA key takes seconds, so many at once would time out
}

// plan lists the keys and the managed keys that the caller may see. It leaves out the copies of
// those managed keys, which get their versions from the vault.
func (r *keyRotation) plan(ctx context.Context, i *command.Invocation) error {
	err := eachManagedKey(ctx, i, r.kms, r.planManagedKey)
	if r.hidesManaged = hasStatus(err, http.StatusForbidden) && r.newest == 0; err != nil && !r.hidesManaged {
		return err
	}
	slices.Sort(r.copies)
	return eachKey(ctx, i, r.kms, r.planKey)
}

// isOld reports whether material of these times needs a rotation, and notes the newest time.
func (r *keyRotation) isOld(times ...time.Time) bool {
	made := slices.MaxFunc(times, time.Time.Compare)
	r.newest = max(r.newest, made.UnixMilli())
	return r.olderThan == nil || made.Before(*r.olderThan)
}

func (r *keyRotation) planKey(k *client.Key) error {
	if _, isCopy := slices.BinarySearch(r.copies, maphash.String(r.seed, k.ID)); isCopy && k.CreatedBy == byOrchestrator {
		return nil
	}
	if !r.isOld(versionDate(k)) {
		r.unchanged++
		return nil
	}
	return r.keys.Add(plannedKey{ID: k.ID, Name: k.Name, Version: versionNumber(*k), Obstacle: whyNotRotate(k),
		IsRSA: strings.HasPrefix(k.AlgorithmType, "rsa-")})
}

func (r *keyRotation) planManagedKey(k *client.ManagedKey) error {
	for _, held := range k.Copies {
		if len(held.ID) == 36 && held.ID[14] == '8' { // internal keystores give UUIDs of version 8
			r.copies = append(r.copies, maphash.String(r.seed, held.ID))
		}
	}
	r.newest = max(r.newest, k.UpdatedAt.UnixMilli())
	planned := plannedKey{ID: k.ID, Name: k.Label, Version: uint32(k.Version), IsManaged: true}
	switch {
	case !r.isOld(k.CreatedAt, k.RotatedAt), k.State == "destroyed":
		r.unchanged++
		return nil
	case k.State != "active":
		planned.Obstacle = bulk.Reason{Code: "managed-inactive", Advice: "Run `tumbler key activate KEY` and rotate the key, or destroy it."}
	case k.PendingVersion != 0:
		planned.Obstacle = errVersionPending
	}
	return r.managed.Add(planned)
}

func (r *keyRotation) job(k plannedKey) bulk.Job {
	return k.job(func(ctx context.Context, isRepeat bool) error {
		if k.IsManaged {
			return r.rotateManagedKey(ctx, k, isRepeat)
		}
		if k.IsRSA {
			r.generating.Lock()
			defer r.generating.Unlock()
		}
		if isRepeat {
			now, err := r.kms.Metadata(ctx, k.ID)
			if err != nil || versionDate(&now).UnixMilli() > r.newest || k.Version != 0 && versionNumber(now) > k.Version {
				return err
			}
		}
		return r.kms.Rotate(ctx, k.ID, nil)
	})
}

// byOrchestrator is Key.CreatedBy of the copy of a managed key in an internal keystore.
const byOrchestrator = "orchestrator"

// versionDate returns when the current version of a key was made.
func versionDate(k *client.Key) time.Time {
	if k.KeyVersion == nil || k.KeyVersion.CreationDate == nil {
		return time.Time{}
	}
	return *k.KeyVersion.CreationDate
}

// whyNotRotate returns the reason why the cluster cannot give a key new material, if there is one.
func whyNotRotate(k *client.Key) bulk.Reason {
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
	return bulk.Reason{}
}

var errVersionPending = bulk.Reason{Code: "managed-pending", Advice: "A new version has not reached every keystore yet: " +
	"`tumbler key show KEY` says why. Continue this run when it has."}

func (r *keyRotation) rotateManagedKey(ctx context.Context, planned plannedKey, isRepeat bool) (err error) {
	var k client.ManagedKey
	if isRepeat {
		k, err = r.kms.ManagedKeys().Get(ctx, planned.ID)
	}
	if err == nil && k.PendingVersion == 0 && k.Version <= int(planned.Version) {
		k, err = r.kms.ManagedKeys().Do(ctx, planned.ID, client.ActionRotate, client.ChangeOptions{})
	}
	switch {
	case client.PendingApproval(err) != "":
		return bulk.Reason{Code: "managed-approval", Advice: "The vault has dual control. Another user must run " +
			"`tumbler vault approve` for each key."}
	case hasStatus(err, http.StatusForbidden):
		return bulk.Reason{Code: "managed-role", Advice: "Continue this run with an API key that is a Manager of the vault."}
	case err == nil && k.PendingVersion != 0:
		return errVersionPending
	}
	return err
}
