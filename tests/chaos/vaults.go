//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"time"

	"tumbler/api/client"
)

const (
	keysPerVault = 8
	maxRotations = 100 // of one managed key
	templateName = "aes"
)

// vaultCaller makes calls of /api/v4 to one node, one after the other. It has vaults of its own,
// and each of them has the internal keystore.
type vaultCaller struct {
	workload *workload
	kms      *client.KMS
	number   int
	names    int // how many names it has used

	vault                    client.Reference // gets the new keys; zero if the next call must create one
	hasKeystore, hasTemplate bool
	keys                     []*managedKey
}

// managedKey is what a vaultCaller knows about one of its keys.
type managedKey struct {
	label, vault string
	id           string // "" if its creation got no answer
	rootKey      string // id of its key in the keystore; "" until an answer has it
	newest       int    // highest version in any answer
	rotations    int    // requests for a new version, with or without an answer
	// wrapped has a data key and its ciphertext for each version of the root key that has wrapped
	// one, by the id of that version.
	wrapped map[string]client.WrapResult
}

// run makes calls until the context ends.
func (c *vaultCaller) run(ctx context.Context, random *rand.Rand) {
	for ; ctx.Err() == nil; sleep(ctx, time.Duration(random.IntN(300))*time.Millisecond) {
		c.workload.paused.RLock()
		restricted := c.workload.restrictions.watch()
		err := c.randomCall(ctx, random)
		c.workload.paused.RUnlock()
		if isWrongAnswer(err) || client.HasReason(err, "MASTER_KEY_ROTATION_IN_PROGRESS") && !restricted() {
			c.workload.fail("client %d of vaults: %w", c.number, err)
		}
	}
}

// isWrongAnswer reports whether no client should ever get this error.
func isWrongAnswer(err error) bool {
	answer, ok := errors.AsType[*client.KMSError](err)
	if !ok || answer.Status >= http.StatusInternalServerError || errors.Is(err, client.ErrOutcomeUnknown) {
		return errors.Is(err, errInvariant)
	}
	// A key has the wrong state for a rotation until the one before has reached the keystore.
	return !slices.ContainsFunc([]string{"MASTER_KEY_ROTATION_IN_PROGRESS", "CONFLICT_ERR", "INVALID_STATE_ERR"}, func(code string) bool { return client.HasReason(err, code) })
}

func (c *vaultCaller) randomCall(ctx context.Context, random *rand.Rand) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if !c.hasTemplate {
		return c.prepareVault(ctx)
	}
	options, p := client.ChangeOptions{NoWait: random.IntN(2) == 0}, random.IntN(100)
	if p < 10 || len(c.keys) == 0 {
		return c.createKey(ctx, options)
	}
	switch k := c.keys[random.IntN(len(c.keys))]; {
	case k.id == "":
		return nil
	case p < 45 && k.rotations < maxRotations:
		k.rotations++
		return k.learn(c.kms.ManagedKeys().Do(ctx, k.id, client.ActionRotate, options))
	case p < 47:
		_, err := c.kms.SyncVault(ctx, k.vault)
		return err
	case p < 65 || k.rootKey == "":
		return c.sync(ctx, k)
	default:
		return c.wrap(ctx, k)
	}
}

// newName returns a name that is not a part of any other.
func (c *vaultCaller) newName() string {
	c.names++
	return fmt.Sprintf("managed-%d-%07d", c.number, c.names)
}

// prepareVault makes the next of three calls: it creates a vault, its keystore, or its template.
func (c *vaultCaller) prepareVault(ctx context.Context) (err error) {
	var done *bool
	switch {
	case c.vault.ID == "":
		vault, err := c.kms.Vaults().Create(ctx, client.VaultFields{Name: c.newName()}, client.ChangeOptions{})
		c.vault.ID = vault.ID
		return err
	case !c.hasKeystore:
		done = &c.hasKeystore
		_, err = c.kms.Keystores().Create(ctx, client.KeystoreFields{
			Vault: c.vault, Name: "internal", KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantInternal},
		}, client.ChangeOptions{})
	default:
		done = &c.hasTemplate
		_, err = c.kms.Templates().Create(ctx, client.TemplateFields{
			Vault: c.vault, Name: templateName, Key: client.TemplateKey{Algorithm: "aes", Size: "256", State: "active"},
			Keystores: []client.TemplateTarget{{Type: client.KeystoreKMS, Group: "default"}},
		}, client.ChangeOptions{})
	}
	if *done = err == nil || client.HasReason(err, "NAME_NOT_UNIQUE_ERR"); *done { // the name is taken if an earlier call without an answer has succeeded
		return nil
	}
	return err
}

func (c *vaultCaller) createKey(ctx context.Context, options client.ChangeOptions) error {
	k := &managedKey{label: c.newName(), vault: c.vault.ID, wrapped: map[string]client.WrapResult{}}
	err := k.learn(c.kms.ManagedKeys().Create(ctx, client.ManagedKeyFields{Vault: c.vault, Template: templateName, Label: k.label}, options))
	if err != nil && !errors.Is(err, client.ErrOutcomeUnknown) {
		return err
	}
	if c.keys = append(c.keys, k); len(c.keys)%keysPerVault == 0 {
		c.vault, c.hasKeystore, c.hasTemplate = client.Reference{}, false, false
	}
	return err
}

// learn records the result of a call that returns the key. It returns errInvariant if the answer
// contradicts an earlier one.
func (k *managedKey) learn(answer client.ManagedKey, err error) error {
	if err != nil {
		return err
	}
	newest := max(answer.Version, answer.PendingVersion)
	if newest < k.newest || newest > k.rotations+1 || len(answer.Copies) != 1 {
		return fmt.Errorf("%w: %s had version %d, and %d requests for a new one, but now it is %+v", errInvariant, k.label, k.newest, k.rotations, answer)
	}
	k.id, k.newest = answer.ID, newest
	switch id := answer.Copies[0].ID; {
	case k.rootKey == "":
		k.rootKey = id
	case id != k.rootKey:
		return fmt.Errorf("%w: the root key of %s was %s, and is %q now", errInvariant, k.label, k.rootKey, id)
	}
	return nil
}

// rotate asks for a new version, and waits for the keystore.
func (c *vaultCaller) rotate(ctx context.Context, k *managedKey) error {
	k.rotations++
	return k.learn(c.kms.ManagedKeys().Do(ctx, k.id, client.ActionRotate, client.ChangeOptions{}))
}

func (c *vaultCaller) sync(ctx context.Context, k *managedKey) error {
	if _, err := c.kms.SyncManagedKey(ctx, k.id); err != nil {
		return err
	}
	return k.learn(c.kms.ManagedKeys().Get(ctx, k.id))
}

// wrap wraps a data key as an application does: with /api/v2, and the label as the alias.
func (c *vaultCaller) wrap(ctx context.Context, k *managedKey) error {
	result, err := c.kms.Wrap(ctx, k.label, nil)
	if err != nil {
		return err
	}
	if _, ok := k.wrapped[result.KeyVersion.ID]; !ok {
		k.wrapped[result.KeyVersion.ID] = result
	}
	return nil
}

// checkManagedKeys checks the managed keys of all clients. The clients must be paused, and no
// master key rotation may be in progress.
func (r *run) checkManagedKeys(ctx context.Context) error {
	r.out.ManagedKeys, r.out.ManagedVersions = 0, 0
	hasKEK := map[string]bool{} // by the id of the vault
	for _, c := range r.workload.vaultCallers {
		for _, k := range c.keys {
			try := func(step func(context.Context, *managedKey) error) error {
				return r.retryUnanswered(ctx, func(ctx context.Context) error { return step(ctx, k) })
			}
			err := try(c.verify)
			// A key that is in sync needs no KEK. So one key of each vault gets a new version,
			// which the KEK must encrypt, and decrypt for the keystore.
			if err == nil && !hasKEK[k.vault] && k.id != "" && k.rotations < maxRotations {
				if hasKEK[k.vault], err = true, try(c.rotate); err == nil {
					err = try(c.verify)
				}
			}
			if err != nil {
				r.out.Lost++
				return fmt.Errorf("managed key %s: %w", k.label, err)
			}
			r.out.ManagedKeys += min(k.newest, 1)
			r.out.ManagedVersions += k.newest
		}
	}
	return nil
}

// verify checks that a key has every acknowledged version, and is in sync. If it is not, verify
// asks for a sync, and returns an error.
func (c *vaultCaller) verify(ctx context.Context, k *managedKey) error {
	ctx, cancel := context.WithTimeout(ctx, 4*callTimeout)
	defer cancel()
	found, err := c.kms.ManagedKeys().List(ctx, url.Values{"vault.id": {k.vault}}) // the filter "label" uses an index, which never has a label twice
	found = slices.DeleteFunc(found, func(other client.ManagedKey) bool { return other.Label != k.label })
	switch {
	case err != nil, len(found) == 0 && k.id == "": // a key whose creation got no answer may exist or not
		return err
	case len(found) != 1:
		return fmt.Errorf("%w: the vault has the key %d times", errInvariant, len(found))
	}
	if err := k.learn(found[0], nil); err != nil {
		return err
	}
	if !found[0].InSync() || found[0].PendingVersion != 0 {
		return errors.Join(fmt.Errorf("it is not in sync: %+v", found[0]), c.sync(ctx, k))
	}
	return c.verifyRootKey(ctx, k)
}

// verifyRootKey checks that the keystore has a key once, with one version for each managed version,
// and that it unwraps all that it has wrapped.
func (c *vaultCaller) verifyRootKey(ctx context.Context, k *managedKey) error {
	roots, err := c.kms.List(ctx, client.ListOptions{Search: k.label, Exact: true})
	if err != nil {
		return err
	}
	if len(roots) != 1 || roots[0].ID != k.rootKey {
		return fmt.Errorf("%w: the keystore has %+v, and not only the root key %s", errInvariant, roots, k.rootKey)
	}
	_, versions, err := c.kms.Versions(ctx, k.rootKey, 1, 0)
	if err != nil {
		return err
	}
	if versions != k.newest { // no errInvariant: a rotation that got no answer may arrive only now
		return fmt.Errorf("it has %d versions, but its root key has %d", k.newest, versions)
	}
	if err := c.wrap(ctx, k); err != nil {
		return err
	}
	for version, wrapped := range k.wrapped {
		got, err := c.kms.Unwrap(ctx, k.rootKey, wrapped.Ciphertext)
		if err != nil {
			return fmt.Errorf("unwrapping what version %s has wrapped: %w", version, err)
		}
		if !bytes.Equal(got.Plaintext, wrapped.Plaintext) {
			return fmt.Errorf("%w: version %s unwraps to another data key than it wrapped", errInvariant, version)
		}
	}
	return nil
}
