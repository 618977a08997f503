package migrate

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/subtle"
	"fmt"
	"net/http"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/internal/bulk"
	"tumbler/internal/remote/kmsclient"
)

// copiedKey is a key that is here now, or that would be after a real run.
type copiedKey struct {
	ID      string   `json:"id"`
	Name    string   `json:"name"`
	Kind    string   `json:"kind"` // root or standard
	KeyRing string   `json:"key_ring"`
	WasHere bool     `json:"was_here"` // an earlier run has copied the key
	Proved  bool     `json:"proved"`
	Notes   []string `json:"notes"` // what differs between the two sides, and why it is not proved
}

var errDifferentKey = bulk.Reason{Code: "different", Advice: "Another key has this id here, or had it until it was purged. Use another cluster for this key."}

var errNoPayload = bulk.Reason{Code: "no-payload", Advice: "The old service does not give out their payloads. " +
	"If a key is disabled there, enable it, run `tumbler migrate kms`, and disable it on both sides."}

// checkMovable returns why no cluster can take the key, or nil.
func (k oldKey) checkMovable() error {
	switch {
	case !k.isAES():
		return bulk.Reason{Code: "type", Advice: "These are neither root keys nor standard keys, and /api/v2 cannot use them."}
	case k.State == client.KeyPreActive:
		return bulk.Reason{Code: "pre-active", Advice: "These keys are not active yet. Run `tumbler migrate kms` when they are."}
	}
	return nil
}

// isAboutTheCall reports whether other calls of the old service can still succeed. The published
// service answers 401 if a role is missing, and 500 for a damaged key.
func isAboutTheCall(r kmsclient.Refusal) bool {
	return r.Status/100 == 4 && r.Unwrap() == nil ||
		slices.Contains([]int{http.StatusUnauthorized, http.StatusForbidden, http.StatusInternalServerError}, r.Status)
}

// moveKey copies a key unless it is here, and proves it.
func (m *kmsMove) moveKey(ctx context.Context, theirs oldKey) (err error) {
	defer func() {
		if r := kmsclient.RefusalIn(err); isAboutTheCall(r) {
			err = bulk.Reason{Code: fmt.Sprint("old-", r.Status), Advice: err.Error()}
		}
	}()
	want, err := m.read(ctx, theirs)
	defer clear(want.Payload)
	if err != nil {
		return err
	}
	k := copiedKey{ID: theirs.ID, Name: theirs.Name, Kind: theirs.kind(), KeyRing: want.KeyRing, Notes: []string{}}
	if !want.Extractable && theirs.Imported {
		k.Notes = append(k.Notes, "Imported there. Like every root key it has new material here, and counts as generated")
	}
	further := splitRegistrations(&want)
	ours, err := m.to.Metadata(ctx, k.ID)
	if k.WasHere = err == nil; client.HasReason(err, "KEY_NOT_FOUND_ERR") {
		ours, err = m.create(ctx, &k, want)
	}
	if err != nil {
		return err
	}
	if ours.CopiedFrom != m.from.instance || ours.Extractable != want.Extractable {
		return errDifferentKey
	}
	if k.WasHere {
		err = m.compare(ctx, &k, want, ours)
	}
	if err == nil && ours.State != client.KeyDestroyed {
		err = m.register(ctx, &k, further)
	}
	if err == nil && !m.result.DryRun {
		if err = m.prove(ctx, &k, want, ours); err != nil {
			err = fmt.Errorf("the key is here, but its proof has failed: %w", err)
		}
	}
	if err == nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.result.Keys = append(m.result.Keys, k)
	}
	return err
}

// read returns all that the old service gives out of a key.
func (m *kmsMove) read(ctx context.Context, k oldKey) (want client.OldKey, err error) {
	want = client.OldKey{
		ID: k.ID, From: m.from.instance, Name: k.Name, Description: k.Description, Aliases: k.Aliases, Tags: k.Tags, State: k.State,
		Extractable: k.Extractable, Expiration: k.Expiration, KeyRing: k.keyRing(), DryRun: m.result.DryRun,
	}
	if err := k.checkMovable(); err != nil {
		return want, err
	}
	if want.KeyPolicies, err = m.from.policies(ctx, k.ID); err != nil && !isUnknownCall(err) {
		return want, err
	}
	// Without an explicit no, the copy would inherit the policy of the instance that an earlier run
	// has copied.
	if want.DualAuthDelete == nil && slices.ContainsFunc(m.policies, func(p client.InstancePolicy) bool { return p.Type == client.PolicyDualAuthDelete && p.Data.Enabled }) {
		want.DualAuthDelete = &client.DualAuthPolicy{}
	}
	err = nil
	if !k.Extractable {
		if want.Registrations, err = m.from.registrations(ctx, k.ID); isUnknownCall(err) {
			err = nil
		}
	} else if want.Rotation = nil; !k.hidesPayload() {
		want.Payload, err = m.from.payload(ctx, k.ID)
	}
	return want, err
}

// create copies a key, and returns it as it is here.
func (m *kmsMove) create(ctx context.Context, k *copiedKey, want client.OldKey) (client.Key, error) {
	if err := m.noKeyRing[want.KeyRing]; err != nil {
		return client.Key{}, err
	}
	if want.Extractable && len(want.Payload) == 0 {
		return client.Key{}, errNoPayload
	}
	err := m.to.CopyKey(ctx, want)
	if client.HasReason(err, "INVALID_FIELD_ERR") {
		err = m.createWithValidParts(ctx, k, want)
	}
	// If a run that was stopped has created the key a moment ago, the record decides.
	isTaken := client.HasReason(err, "KEY_ID_NOT_UNIQUE_ERR")
	switch {
	case err != nil && !isTaken:
		return client.Key{}, err
	case want.DryRun && !isTaken:
		return client.Key{CopiedFrom: want.From, Extractable: want.Extractable}, nil
	}
	ours, err := m.to.Metadata(ctx, k.ID)
	if isTaken && client.HasReason(err, "KEY_NOT_FOUND_ERR") {
		err = errDifferentKey
	}
	return ours, err
}

// part is an optional property of a key.
type part struct {
	name string
	add  func(*client.OldKey)
}

func partsOf(want client.OldKey) []part {
	parts := []part{
		{"the name", func(k *client.OldKey) { k.Name = want.Name }},
		{"the description", func(k *client.OldKey) { k.Description = want.Description }},
		{"the expiration date", func(k *client.OldKey) { k.Expiration = want.Expiration }},
		{"the rotation policy", func(k *client.OldKey) { k.Rotation = want.Rotation }},
	}
	for _, alias := range want.Aliases {
		parts = append(parts, part{"an alias", func(k *client.OldKey) { k.Aliases = append(slices.Clip(k.Aliases), alias) }})
	}
	for _, tag := range want.Tags {
		parts = append(parts, part{"a tag", func(k *client.OldKey) { k.Tags = append(slices.Clip(k.Tags), tag) }})
	}
	for _, r := range want.Registrations {
		bare := client.OldRegistration{ResourceCRN: r.ResourceCRN, RegistrationSettings: client.RegistrationSettings{PreventKeyDeletion: r.PreventKeyDeletion}}
		parts = append(parts, part{"a registration", func(k *client.OldKey) { k.Registrations = append(slices.Clip(k.Registrations), bare) }},
			part{"the texts of a registration", func(k *client.OldKey) {
				if k.Registrations = slices.Clone(k.Registrations); slices.Contains(k.Registrations, bare) {
					k.Registrations[len(k.Registrations)-1] = r
				}
			}})
	}
	return parts
}

// createWithValidParts leaves out each part of a key that the cluster rejects. The old service
// cannot change most of them, and none is worth losing the key.
func (m *kmsMove) createWithValidParts(ctx context.Context, k *copiedKey, want client.OldKey) error {
	kept := want
	kept.Name, kept.Description, kept.Expiration, kept.Rotation = "key-"+want.ID, "", nil, nil
	kept.Aliases, kept.Tags, kept.Registrations = nil, nil, nil
	for _, p := range partsOf(want) {
		trial := kept
		trial.DryRun = true
		p.add(&trial)
		switch err, note := m.to.CopyKey(ctx, trial), "Without "+p.name+", which Tumbler does not accept"; {
		case err == nil:
			p.add(&kept)
		case !client.HasReason(err, "INVALID_FIELD_ERR"):
			return err
		case !slices.Contains(k.Notes, note):
			k.Notes = append(k.Notes, note)
		}
	}
	return m.to.CopyKey(ctx, kept)
}

// compare notes what has changed on one side since the key was copied. It changes nothing, since it
// cannot know on which side.
func (m *kmsMove) compare(ctx context.Context, k *copiedKey, want client.OldKey, ours client.Key) error {
	if ours.State == client.KeyDestroyed {
		k.Notes = append(k.Notes, "Deleted here")
		return nil
	}
	missing, err := m.missingRegistrations(ctx, k.ID, want.Registrations)
	if err != nil {
		return err
	}
	months := func(p client.KeyPolicies) int {
		if p.Rotation == nil || !p.Rotation.Enabled {
			return 0
		}
		return p.Rotation.Months
	}
	for _, d := range []struct {
		differs bool
		note    string
	}{
		{want.State != ours.State, "In another state there"},
		{want.Expiration != nil && ours.Expiration == nil, "With an expiration date only there"},
		{want.KeyRing != ours.KeyRingID, "In another key ring there"},
		{slices.ContainsFunc(want.Aliases, func(a string) bool { return !slices.Contains(ours.Aliases, a) }), "With an alias only there. Add it by hand"},
		{len(missing) > 0, "With a registration only there. Add it by hand"},
		{months(want.KeyPolicies) != months(ours.KeyPolicies), "With another rotation policy there"},
		{cmp.Or(want.DualAuthDelete, &client.DualAuthPolicy{}).Enabled && !cmp.Or(ours.DualAuthDelete, &client.DualAuthPolicy{}).Enabled, "With dual authorization only there. Set it by hand"},
	} {
		if d.differs {
			k.Notes = append(k.Notes, d.note)
		}
	}
	return nil
}

// prove compares the payloads of a standard key. With a root key the old service wraps, and the
// cluster must get the same plaintext through the bridge.
func (m *kmsMove) prove(ctx context.Context, k *copiedKey, want client.OldKey, ours client.Key) error {
	whyNot := ""
	switch {
	case ours.State == client.KeyDestroyed:
		return nil
	case ours.State == client.KeySuspended || want.State == client.KeySuspended:
		whyNot = "disabled. Enable the key on both sides for a proof, and for old ciphertexts"
	case want.Extractable && len(want.Payload) == 0:
		whyNot = "the old service does not give out the payload"
	case want.Extractable:
		here, err := m.to.Get(ctx, k.ID)
		defer clear(here.Payload)
		if k.Proved = err == nil && subtle.ConstantTimeCompare(here.Payload, want.Payload) == 1; err == nil && !k.Proved {
			err = bulk.Reason{Code: "other-payload", Advice: "The payloads differ between the two sides."}
		}
		return err
	case want.State != client.KeyActive:
		whyNot = "expired, and so unable to wrap. Old ciphertexts still pass the bridge"
	case !m.result.BridgeIsOn:
		whyNot = "the bridge is off"
	}
	if whyNot != "" {
		k.Notes = append(k.Notes, "Not proved, since "+whyNot)
		return nil
	}
	plaintext := make([]byte, 32)
	rand.Read(plaintext)
	ciphertext, err := m.from.wrap(ctx, k.ID, plaintext)
	if err == nil {
		err = throughBridge(ctx, bridgePatience, func() error { return m.to.ProveBridge(ctx, k.ID, ciphertext, plaintext) })
	}
	k.Proved = err == nil
	return err
}
