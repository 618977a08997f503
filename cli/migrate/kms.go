package migrate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/internal/remote/kmsclient"
	service "tumbler/kms"
)

// kmsResult is the result of `tumbler migrate kms`.
type kmsResult struct {
	bulk.Result
	From     string       `json:"from"`
	Instance string       `json:"instance"`
	DryRun   bool         `json:"dry_run"`
	Keys     []copiedKey  `json:"keys"`
	Deleted  []deletedKey `json:"deleted"`
	KeyRings []string     `json:"key_rings"` // that this run has made
	// SharedKeyRings were here before this run. Those with roles for them get the copied keys too.
	SharedKeyRings []string `json:"shared_key_rings"`
	Policies       []string `json:"policies"` // of the instance, that this run has set
	// PoliciesLeft says for each other policy of the old instance why it was not set.
	PoliciesLeft map[string]string `json:"policies_left"`
	BridgeIsOn   bool              `json:"bridge_is_on"`
	BridgeIsNew  bool              `json:"bridge_is_new"` // this run has switched it on
	cloudUse
}

// deletedKey is a key that is deleted in the old service, and so is not copied.
type deletedKey struct {
	ID   string `json:"id"`
	Name string `json:"name"`
	// IsHere means that it is a root key that an earlier run has copied.
	IsHere bool `json:"is_here"`
}

// A kmsMove is one run of `tumbler migrate kms`.
type kmsMove struct {
	from *oldService
	to   *client.KMS
	only map[string]bool // the ids of the keys to copy; nil: the flags decide
	// noKeyRing says why a key ring cannot be made here.
	noKeyRing map[string]error
	policies  []client.InstancePolicy // of the old instance

	mu     sync.Mutex // guards result.Keys
	result kmsResult
}

func migrateKMS(ctx context.Context, i *command.Invocation) (err error) {
	m := &kmsMove{}
	if m.from, err = newOldService(i); err != nil {
		return err
	}
	if err = m.connect(ctx, i); err != nil {
		return err
	}
	own, err := m.to.InstancePolicies(ctx) // it needs the same role as the copies
	if err != nil {
		return err
	}
	keys, err := m.prepare(ctx, i)
	if err != nil {
		return err
	}
	if err = m.moveKeys(ctx, i, keys); err == nil && !i.Has("only") {
		err = m.copyPolicies(ctx, own)
	}
	if err != nil {
		return fmt.Errorf("%w. To continue, run the command again", err)
	}
	return m.result.Print(i, &m.result, m.result.lines(i)...)
}

// connect begins the result, and connects to this cluster.
func (m *kmsMove) connect(ctx context.Context, i *command.Invocation) (err error) {
	m.result = kmsResult{
		From: m.from.settings.Endpoint, Instance: m.from.instance, DryRun: i.Bool("dry-run"),
		Keys: []copiedKey{}, Deleted: []deletedKey{}, KeyRings: []string{}, SharedKeyRings: []string{}, Policies: []string{}, PoliciesLeft: map[string]string{},
	}
	m.to, err = i.KMSClient(ctx)
	return err
}

func (m *kmsMove) moveKeys(ctx context.Context, i *command.Invocation, keys []oldKey) error {
	jobs := make([]bulk.Job, len(keys))
	for n, k := range keys {
		jobs[n] = bulk.Job{ID: k.ID, Name: k.Name, Do: func(ctx context.Context) error { return m.moveKey(ctx, k) }}
	}
	return m.result.Run(ctx, i, keysAtOnce, jobs)
}

// prepare returns the keys to copy. It switches the bridge on, and makes the key rings.
func (m *kmsMove) prepare(ctx context.Context, i *command.Invocation) ([]oldKey, error) {
	defer i.Busy("Listing the keys")()
	if own, _ := i.KMSConfig(); strings.EqualFold(own.Instance, m.from.instance) {
		return nil, errors.New("both sides have the same instance: --from-instance is that of the old service, and --instance this cluster's")
	}
	keys, err := m.from.keys(ctx)
	if err != nil {
		return nil, err
	}
	m.policies, err = m.from.instancePolicies(ctx)
	if err != nil && !isUnknownCall(err) && !(i.Has("only") && isAboutTheCall(kmsclient.RefusalIn(err))) {
		return nil, err
	}
	status, err := wholeStatus(ctx, m.to)
	if err != nil {
		return nil, err
	}
	copied := copiesFrom(status, m.from.instance)
	if keys, err = selected(keys, i.CommaSeparated("only", "")); err != nil {
		return nil, err
	}
	m.result.cloudUse = m.from.cloudUse(ctx, keys, !i.Has("only"))
	keys = slices.DeleteFunc(keys, func(k oldKey) bool { return m.only != nil && !m.only[k.ID] })
	keys = slices.DeleteFunc(keys, func(k oldKey) bool {
		if k.State == client.KeyDestroyed {
			m.result.Deleted = append(m.result.Deleted, deletedKey{k.ID, k.Name, copied[k.ID].State != client.KeyDestroyed && copied[k.ID].ID != ""})
		}
		return k.State == client.KeyDestroyed
	})
	// Once a root key is copied, no run switches the bridge on. It may have an API key with fewer
	// rights, or be off for a rehearsal.
	r := &m.result
	r.BridgeIsOn = slices.ContainsFunc(status.Bridges, func(b client.Bridge) bool { return b.Instance == r.Instance })
	r.BridgeIsNew = !r.BridgeIsOn && len(copied) == 0 && !i.Bool("no-bridge") && slices.ContainsFunc(keys, func(k oldKey) bool { return !k.Extractable })
	if r.BridgeIsOn = r.BridgeIsOn || r.BridgeIsNew; r.BridgeIsNew && !r.DryRun {
		if err := m.to.SwitchBridgeOn(ctx, r.Instance, m.from.settings); err != nil {
			return nil, fmt.Errorf("switching the bridge on: %w. No key was copied. The nodes must reach the old service too, unless you give --no-bridge", err)
		}
		i.Infof("The bridge is switched on, with this API key. To give it fewer rights: `tumbler migrate bridge on --from-api-key-file reader.key`.")
	}
	return keys, m.copyKeyRings(ctx, keys, !i.Has("only") && m.only == nil)
}

// selected returns the keys that have one of these ids or aliases, or all if none is given.
func selected(all []oldKey, only []string) (keys []oldKey, err error) {
	if len(only) == 0 {
		return all, nil
	}
	for _, word := range only {
		at := slices.IndexFunc(all, func(k oldKey) bool {
			return strings.EqualFold(k.ID, word) || k.State != client.KeyDestroyed && slices.Contains(k.Aliases, word)
		})
		if at < 0 {
			return nil, fmt.Errorf("the old service lists no key with the id or alias %q", word)
		}
		if !slices.ContainsFunc(keys, func(k oldKey) bool { return k.ID == all[at].ID }) {
			keys = append(keys, all[at])
		}
	}
	return keys, nil
}

// copyKeyRings makes the key rings of the keys, and with alsoEmpty all others.
func (m *kmsMove) copyKeyRings(ctx context.Context, keys []oldKey, alsoEmpty bool) error {
	missing := map[string]bool{}
	for _, k := range keys {
		missing[k.keyRing()] = true
	}
	if alsoEmpty {
		theirs, err := m.from.keyRings(ctx)
		if err != nil && !isUnknownCall(err) {
			return err
		}
		for _, ring := range theirs {
			missing[ring.ID] = true
		}
	}
	ours, err := m.to.KeyRings(ctx)
	if err != nil {
		return err
	}
	for _, ring := range ours {
		if missing[ring.ID] && ring.ID != client.DefaultKeyRing {
			m.result.SharedKeyRings = append(m.result.SharedKeyRings, ring.ID)
		}
		delete(missing, ring.ID)
	}
	m.noKeyRing = refusedKeyRings(missing, len(ours)-1) // ours has the default one too
	for _, ring := range slices.Sorted(maps.Keys(missing)) {
		if m.noKeyRing[ring] != nil {
			continue
		}
		if !m.result.DryRun {
			err = m.to.CreateKeyRing(ctx, ring)
		}
		if client.HasReason(err, "TOO_MANY_KEY_RINGS_ERR") { // a cluster of an earlier level allows fewer
			m.noKeyRing[ring] = refusedKeyRing(err)
			continue
		}
		if err != nil && !client.HasReason(err, "KEY_RING_NOT_UNIQUE_ERR") {
			return fmt.Errorf("making the key ring %q: %w", ring, err)
		}
		m.result.KeyRings = append(m.result.KeyRings, ring)
	}
	return nil
}

// refusedKeyRings says which of the new key rings an instance cannot take, and why. The instance
// has count key rings besides the default one.
func refusedKeyRings(rings map[string]bool, count int) map[string]error {
	refused := map[string]error{}
	for _, ring := range slices.Sorted(maps.Keys(rings)) {
		err := service.CheckKeyRingName(ring)
		if count >= service.MaxIndexedKeyRings {
			err = fmt.Errorf("an instance can have %d key rings", service.MaxIndexedKeyRings)
		}
		if err != nil {
			refused[ring] = refusedKeyRing(err)
		} else {
			count++
		}
	}
	return refused
}

func refusedKeyRing(why error) error {
	return bulk.Reason{Code: "key-ring", Advice: "The key ring cannot be made here: " + why.Error() + ". Move its keys to another one there."}
}

func namesAddresses(p client.InstancePolicy) bool {
	return p.Type == client.PolicyAllowedIP || p.Type == client.PolicyAllowedNetwork
}

// copyPolicies sets the policies of the old instance that are on there, and were never set here.
func (m *kmsMove) copyPolicies(ctx context.Context, own []client.InstancePolicy) error {
	for _, p := range m.policies {
		why := ""
		switch {
		case !p.Data.Enabled, slices.ContainsFunc(own, func(o client.InstancePolicy) bool { return o.Type == p.Type }):
			continue
		case namesAddresses(p):
			why = "programs reach this cluster from other addresses. Set it with `tumbler kms instance-policy set`"
		case p.Type == client.PolicyAccess && len(m.result.Left) > 0:
			why = "it could forbid the keys that are left. A run that leaves no key copies it"
		case !m.result.DryRun:
			err := m.to.SetInstancePolicies(ctx, client.InstancePolicy{Type: p.Type, Data: p.Data})
			if client.HasReason(err, "INVALID_FIELD_ERR") || client.HasReason(err, "BAD_BODY_ERR") {
				why = err.Error()
			} else if err != nil {
				return fmt.Errorf("setting the policy %q: %w", p.Type, err)
			}
		}
		if why == "" {
			m.result.Policies = append(m.result.Policies, p.Type)
		} else {
			m.result.PoliciesLeft[p.Type] = why
		}
	}
	return nil
}

// lines completes the counts, and returns the text for people. For a dry run it prints a table.
func (r *kmsResult) lines(i *command.Invocation) []string {
	slices.SortFunc(r.Keys, func(a, b copiedKey) int { return slices.Compare([]string{a.Name, a.ID}, []string{b.Name, b.ID}) })
	table, notes, proved := command.NewTable("ID", "NAME", "KIND", "WOULD BE"), map[string][]string{}, 0
	for _, k := range r.Keys {
		plan := "copied"
		if k.WasHere {
			r.Unchanged, plan = r.Unchanged+1, "left as it is here"
		}
		if table.AddRow(k.ID, k.Name, k.Kind, plan); k.Proved {
			proved++
		}
		for _, note := range k.Notes {
			notes[note] = append(notes[note], k.Name)
		}
	}
	r.Changed, r.Failed = len(r.Keys)-r.Unchanged, len(r.Left) // a key that stays behind must not go unnoticed
	lines := []string{"From " + r.From, fmt.Sprintf("%s copied, %d here already, %d proved.", command.Plural(r.Changed, "key"), r.Unchanged, proved)}
	made := "Made"
	if r.DryRun {
		lines[1], made = fmt.Sprintf("Nothing was changed. %s would be copied.", command.Plural(r.Changed, "key")), "Would make"
		if len(r.Keys) > 0 && !i.JSON {
			table.Print(i.Streams.Out)
		}
	}
	add := func(isWanted bool, format string, args ...any) {
		if isWanted {
			lines = append(lines, fmt.Sprintf(format, args...))
		}
	}
	add(len(r.KeyRings) > 0, "%s the key rings: %s.", made, strings.Join(r.KeyRings, ", "))
	add(len(r.SharedKeyRings) > 0 && r.Changed > 0, "Key rings that were here already, whose roles apply to the copied keys too: %s.", someOf(r.SharedKeyRings))
	add(len(r.Policies) > 0, "%s the policies of the instance: %s.", made, strings.Join(r.Policies, ", "))
	for _, name := range slices.Sorted(maps.Keys(r.PoliciesLeft)) {
		add(true, "Policy of the instance not copied (%s): %s.", name, r.PoliciesLeft[name])
	}
	for _, k := range r.Deleted {
		note := "Deleted there, and not copied. Restore there what you need"
		if k.IsHere {
			note = "Deleted there, but in use here. Old ciphertexts cannot pass the bridge unless you restore the key there"
		}
		notes[note] = append(notes[note], k.Name)
	}
	for _, note := range slices.Sorted(maps.Keys(notes)) {
		add(true, "%s: %s", note, someOf(notes[note]))
	}
	add(r.BridgeIsNew && r.DryRun, "The bridge would be switched on, and the cluster would store this API key.")
	add(r.BridgeIsOn && !r.DryRun, "`tumbler migrate status` says which calls still need the old service.")
	add(!r.BridgeIsOn && slices.ContainsFunc(r.Keys, func(k copiedKey) bool { return k.Kind == "root" }),
		"The bridge is off, so only remembered ciphertexts open. `tumbler migrate bridge on` switches it on.")
	for _, warning := range r.warnings() {
		add(true, "WARNING: %s", warning)
	}
	add(len(r.RegisteredKeys) > 0, "%s", moveResourcesFirst)
	return lines
}

// someOf returns the first names of a list, for people.
func someOf(names []string) string {
	const most = 5
	if more := len(names) - most; more > 0 {
		return fmt.Sprintf("%s, and %d more (--output json lists all)", strings.Join(names[:most], ", "), more)
	}
	return strings.Join(names, ", ")
}
