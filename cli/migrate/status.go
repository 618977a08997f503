package migrate

import (
	"cmp"
	"context"
	"io"
	"maps"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
)

const (
	keysInTable   = 50
	keysInOwnPage = 2000 // of a list of this cluster
	callsPerPage  = 50   // so many calls for one key take about as long as such a page
)

// unknowns is what no count of the cluster can show.
var unknowns = []string{
	"Ciphertexts that no program has sent here: those in backups, and those of programs that unwrap only at a restart. " +
		"Restart each program, and give the others to `tumbler migrate remember`.",
	"Programs that still call the old service, and wrap there. Only its audit log shows them.",
	"Cloud services that use a key without a registration. They too are only in that audit log.",
	"Keys that were made there since the last `tumbler migrate kms`, and keys that it has left behind, unless you give the --from flags.",
	"PKCS #11 tokens, GREP11 blobs, KMIP objects and vaults that are still only there. See `tumbler migrate plan`.",
	"Ciphertexts of the transit interface, if the old service is a Tumbler. They do not pass the bridge.",
	"Failed calls on other nodes in the last 30 seconds.",
}

// Values of statusResult.Answer. There is no yes: see unknowns.
const (
	answerUnknown = "unknown"
	answerNotYet  = "not-yet"
	answerPerhaps = "perhaps"
)

var answerTexts = map[string]string{
	answerUnknown: "This cluster cannot tell: no root key was copied here. `tumbler migrate kms` copies them.",
	answerNotYet:  "Not yet. Check each of these reasons:",
	answerPerhaps: "Perhaps. No program has needed the old service for a week, and no key has a registration there. " +
		"Check what this cluster cannot know, below.",
}

// statusResult is the result of `tumbler migrate status`.
type statusResult struct {
	client.MigrationStatus
	Answer      string   `json:"answer"`
	Objections  []string `json:"objections"`
	CannotKnow  []string `json:"cannot_know"`
	MissingKeys []string `json:"missing_keys,omitempty"` // names
	cloudUse
}

// wholeStatus returns the status with the keys of all pages.
func wholeStatus(ctx context.Context, k *client.KMS) (client.MigrationStatus, error) {
	all, err := k.MigrationStatus(ctx, "")
	for err == nil && all.Next != "" {
		var page client.MigrationStatus
		page, err = k.MigrationStatus(ctx, all.Next)
		all.Keys, all.Next = append(all.Keys, page.Keys...), page.Next
	}
	return all, err
}

// copiesFrom returns the root keys of one old instance, by their ids.
func copiesFrom(s client.MigrationStatus, instance string) map[string]client.CopiedRootKey {
	keys := map[string]client.CopiedRootKey{}
	for _, k := range s.Keys {
		if k.From == instance {
			keys[k.ID] = k
		}
	}
	return keys
}

func latest(times ...time.Time) time.Time { return slices.MaxFunc(times, time.Time.Compare) }

func lastNeeded(k client.CopiedRootKey) time.Time { return latest(k.Served.Last, k.Failed.Last) }

func showStatus(ctx context.Context, i *command.Invocation) error {
	k, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	status, err := wholeStatus(ctx, k)
	if err != nil {
		return err
	}
	instance, err := oldInstance(i)
	if i.Bool("one-instance") {
		if err != nil {
			return err
		}
		status.Keys = slices.DeleteFunc(status.Keys, func(k client.CopiedRootKey) bool { return k.From != instance })
		status.Bridges = slices.DeleteFunc(status.Bridges, func(b client.Bridge) bool { return b.Instance != instance })
	}
	r := judge(status, time.Now())
	if old, err := newOldService(i); err != nil {
		r.addCloudUse(instance, unknownUse(err))
	} else {
		done := i.Busy("Asking the old service for registrations")
		use, keys := old.wholeCloudUse(ctx)
		err := r.addMissingKeys(ctx, k, keys, instance)
		if done(); err != nil {
			return err
		}
		r.addCloudUse(instance, use)
	}
	if ctx.Err() != nil {
		return command.ErrInterrupted
	}
	return i.PrintResult(r, r.print)
}

// addMissingKeys objects to the keys of the old service that have no copy here.
func (r *statusResult) addMissingKeys(ctx context.Context, here *client.KMS, keys []oldKey, instance string) error {
	rootKeys, standard := copiesFrom(r.MigrationStatus, instance), map[string]string{}
	for _, k := range keys {
		switch {
		case k.State == client.KeyDestroyed || rootKeys[k.ID].ID != "":
		case k.Extractable:
			standard[k.ID] = k.Name
		default:
			r.MissingKeys = append(r.MissingKeys, k.Name)
		}
	}
	if err := dropCopied(ctx, here, standard, instance); err != nil {
		return err
	}
	r.MissingKeys = slices.AppendSeq(r.MissingKeys, maps.Values(standard))
	if slices.Sort(r.MissingKeys); len(r.MissingKeys) > 0 {
		r.Answer, r.Objections = answerNotYet, append(r.Objections, "Keys of the old service that have no copy here: "+someOf(r.MissingKeys))
	}
	return nil
}

// dropCopied removes the standard keys that have a copy here from a map of names by id. It lists
// this cluster's keys, until it is cheaper to ask for each key that is left.
func dropCopied(ctx context.Context, here *client.KMS, names map[string]string, instance string) error {
	drop := func(keys ...client.Key) {
		for _, k := range keys {
			if k.Extractable && k.CopiedFrom == instance {
				delete(names, k.ID)
			}
		}
	}
	if len(names) > callsPerPage {
		states := []int{client.KeyPreActive, client.KeyActive, client.KeySuspended, client.KeyDeactivated, client.KeyDestroyed}
		pagesLeft := len(names) / callsPerPage
		for page, err := range here.Pages(ctx, client.ListOptions{States: states, Limit: keysInOwnPage}) {
			if drop(page.Keys...); err != nil || page.Next == "" {
				return err
			}
			if pagesLeft--; pagesLeft == 0 || len(names) == 0 {
				break
			}
		}
	}
	for id := range names {
		k, err := here.Metadata(ctx, id)
		if drop(k); err != nil && !client.HasReason(err, "KEY_NOT_FOUND_ERR") {
			return err
		}
	}
	return nil
}

// addCloudUse objects unless every old instance is known to have no registration. The copies of
// registrations cannot show that: they lack newer ones, and those of keys that were never copied.
func (r *statusResult) addCloudUse(instance string, use cloudUse) {
	others := map[string]bool{}
	for _, k := range r.Keys {
		others[k.From] = true
	}
	for _, b := range r.Bridges {
		others[b.Instance] = true
	}
	r.cloudUse, r.Objections = use, slices.Insert(r.Objections, 0, use.warnings()...)
	if delete(others, instance); instance != "" && len(others) > 0 {
		r.Objections = append(r.Objections, "Other old instances were not asked for registrations. Ask each with --from-instance and --one-instance: "+
			someOf(slices.Sorted(maps.Keys(others))))
	}
	if len(use.RegisteredKeys) > 0 || r.Answer == answerPerhaps && len(r.Objections) > 0 {
		r.Answer = answerNotYet
	}
}

// quietTime is how long no call must have needed the old service.
const quietTime = 7 * 24 * time.Hour

func judge(s client.MigrationStatus, now time.Time) statusResult {
	slices.SortFunc(s.Keys, func(a, b client.CopiedRootKey) int {
		return cmp.Or(lastNeeded(b).Compare(lastNeeded(a)), cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
	r := statusResult{MigrationStatus: s, Answer: answerPerhaps, Objections: []string{}, CannotKnow: unknowns}
	object := func(text string, holds func(client.CopiedRootKey) bool) {
		var names []string
		for _, k := range s.Keys {
			if k.State != client.KeyDestroyed && holds(k) {
				names = append(names, k.Name)
			}
		}
		if len(names) > 0 {
			r.Objections = append(r.Objections, text+": "+someOf(names))
		}
	}
	object("Keys whose calls needed the old service in the last week", func(k client.CopiedRootKey) bool { return now.Sub(lastNeeded(k)) < quietTime })
	object("Keys whose last call through the bridge has failed", func(k client.CopiedRootKey) bool { return k.Failed.Last.After(latest(k.Served.Last, k.Listed.Last)) })
	object("Keys of which no old ciphertext has come here", func(k client.CopiedRootKey) bool { return k.DataKeys == 0 })
	object("Keys that are disabled, so that nothing passes the bridge", func(k client.CopiedRootKey) bool { return k.State == client.KeySuspended })
	object("Keys that were copied less than a week ago", func(k client.CopiedRootKey) bool { return now.Sub(k.CopiedAt) < quietTime })
	object("Keys that may have lost data keys in a restore of the last week",
		func(k client.CopiedRootKey) bool {
			return s.RestoredAt.After(k.CopiedAt) && now.Sub(s.RestoredAt) < quietTime
		})
	if s.DataKeys >= s.Limit {
		r.Objections = append(r.Objections, "The bridge is full: raise its limit with `tumbler migrate bridge limit`")
	}
	if len(s.Keys) == 0 {
		r.Answer = answerUnknown
	} else if len(r.Objections) > 0 {
		r.Answer = answerNotYet
	}
	return r
}

func (r statusResult) print(w io.Writer) {
	command.PrintLine(w, "Can the old service be switched off?")
	command.PrintWrapped(w, "", answerTexts[r.Answer])
	for _, text := range r.Objections {
		command.PrintWrapped(w, "  - ", command.Sprintf("%s", text))
	}
	if len(r.RegisteredKeys) > 0 {
		command.PrintWrapped(w, "", moveResourcesFirst)
	}
	if len(r.Keys)+len(r.Bridges) > 0 {
		r.printBridges(w)
	}
	command.PrintLine(w, "\nThis cluster cannot know of:")
	for _, text := range r.CannotKnow {
		command.PrintWrapped(w, "  - ", text)
	}
}

func (r statusResult) printBridges(w io.Writer) {
	command.PrintLine(w, "\n%s remembered. The limit is %s.", command.Plural(r.DataKeys, "data key"), command.FormatCount(r.Limit))
	for _, b := range r.Bridges {
		command.PrintWrapped(w, "", command.Sprintf("The bridge to instance %s is on, at %s. It got its API key at %s.",
			b.Instance, cmp.Or(b.Endpoint, "an address that this node cannot use"), command.FormatTime(b.Since)))
	}
	if len(r.Bridges) == 0 {
		command.PrintLine(w, "No bridge is on.")
	}
	table, older := command.NewTable("ROOT KEY", "DATA KEYS", "CALLS", "LAST CALL", "FAILED", "LAST FAILURE"), []string{}
	for n, k := range r.Keys {
		if n < keysInTable {
			table.AddRow(k.Name, k.DataKeys, k.Served.Calls, command.FormatTime(k.Served.Last), k.Failed.Calls, command.FormatTime(k.Failed.Last))
		}
		if k.UnderOlderVersions > 0 {
			older = append(older, k.Name)
		}
	}
	if len(older) > 0 {
		command.PrintWrapped(w, "", command.Sprintf("Data keys still need older versions, so keep those switched on: %s", someOf(older)))
	}
	command.PrintLine(w, "\nCalls that needed the old service:")
	table.Print(w)
	if more := len(r.Keys) - keysInTable; more > 0 {
		command.PrintLine(w, "and %s more: --output json lists all", command.FormatCount(uint64(more)))
	}
}
