package main_test

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/operation/exposure"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
)

var retirementSeeds = flag.Uint64("retirement-seeds", 3, "clusters in each test of retirement_test.go")

// TestRetirementWithFaults checks rules 53 and 67 to 70 of docs/design/protocol.md. It adds logins,
// steps of the clock, restarts, versions of a key and lockouts to the steps of
// TestOwnKeysWithFaults.
func TestRetirementWithFaults(t *testing.T) {
	level.WithoutRace(t)
	for seed := range *retirementSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			w := newWorld(t, seed)
			key, err := w.kms.Create(t.Context(), w.manager(), kms.NewKey{Name: "versions"})
			w.check(err)
			w.key, w.lowest = key.ID, 1
			w.noteVersion()
			steps := []func(){
				w.rotate, w.randomStep, w.randomStep, w.call, w.call, w.logIn, w.wait, w.restart,
				w.changeAPIKeys, w.changeAPIKeys, w.changeVersions, w.changeVersions, w.encrypt,
				func() { w.replace(w.nodes[1], -1) },
			}
			for range 70 {
				steps[w.rng.IntN(len(steps))]()
				w.checkLogins()
				w.checkVersions()
				w.checkExposure()
			}
			w.checkNothingIsLost()
		})
	}
}

// model is what the rules promise, computed only from acknowledged calls and cutovers.
type model struct {
	logins []login

	key      string // a root key with versions
	versions []version
	lowest   uint32

	brokenIn, replaced bool
	lockout            int             // number of the present lockout; 0: it is not complete
	lockouts           int             // how many there were
	stolen             map[string]bool // secrets of the stolen API keys that exist
	exposed            map[string]bool // by id. A secret is missing if both answers are right
}

type login struct {
	apiKey, bearer string
	pin, ticket    []byte
	end            time.Time // zero: no cutover has followed
}

type version struct {
	wrapped            string
	encrypted          []kms.Item
	exposed            bool
	encryptions, saved uint64
}

func (w *world) noteCutover(policy order.RetiredKeyPolicy) {
	w.replaced = false
	for i := range w.logins {
		if l := &w.logins[i]; policy == order.AfterBreakIn {
			l.end = w.now
		} else if l.end.IsZero() {
			l.end = w.now.Add(12 * time.Hour)
		}
	}
	if policy != order.AfterBreakIn {
		return
	}
	w.brokenIn, w.lockout = true, 0
	for _, secret := range w.apiKeys {
		w.stolen[secret] = true
	}
	for id := range w.exposed {
		w.exposed[id] = true
	}
	for i := range w.versions {
		w.versions[i].exposed = true
	}
}

func (w *world) noteLockout() {
	if w.lockout == 0 && w.brokenIn && w.replaced && len(w.stolen) == 0 {
		w.lockouts++
		w.lockout = w.lockouts
	}
}

// noteSecret notes a new secret. lockout is w.lockout from before the call that has made it.
func (w *world) noteSecret(id string, lockout int, isExposed bool) {
	if w.exposed[id] = isExposed || w.lockout == 0; !w.exposed[id] && lockout != w.lockout {
		delete(w.exposed, id) // the lockout has overtaken the call
	}
}

func (w *world) noteAPIKey(secret, creator string) {
	if w.apiKeys = append(w.apiKeys, secret); w.stolen[creator] {
		w.stolen[secret] = true
	}
}

func (w *world) wait() { w.now = w.now.Add(time.Duration(1+w.rng.IntN(6)) * 2 * time.Hour) }

// restart restarts the node that serves clients. It loses its caches and its unsaved counts.
func (w *world) restart() {
	w.node.Restart()
	*w.servingNode = *w.newServices(w.node)
	for i := range w.versions {
		w.versions[i].encryptions = w.versions[i].saved
	}
}

func (w *world) logIn() {
	ctx, l := w.t.Context(), login{apiKey: w.cluster.APIKey, pin: w.pin}
	token, err := w.kms.IssueToken(ctx, l.apiKey, kms.Caller{})
	w.check(err)
	l.bearer = token.AccessToken
	l.ticket, err = w.tokens.LoginRenewable(ctx, w.manager(), ep11.Login{Token: "p"}, ck.NormalUser, w.pin, kms.NewID())
	w.check(err)
	w.logins = append(w.logins, l)
}

func (w *world) checkLogins() {
	for i, l := range w.logins {
		isValid := slices.Contains(w.apiKeys, l.apiKey) && (l.end.IsZero() || w.now.Before(l.end))
		bearer := kms.Caller{Token: l.bearer, Instance: w.manager().Instance}
		_, err := w.kms.Identify(w.t.Context(), bearer, kms.ActionLookupToken)
		require.Equal(w.t, isValid, err == nil, "token %d at %v, until %v: %v", i, w.now, l.end, err)
		session := ep11.Login{Token: "p", Ticket: l.ticket}
		_, err = w.tokens.FindObjects(w.t.Context(), w.signIn(l.apiKey), session, nil, fsm.ID{})
		isValid = isValid && slices.Equal(l.pin, w.pin)
		require.Equal(w.t, isValid, err == nil, "ticket %d at %v, until %v: %v", i, w.now, l.end, err)
	}
}

func idOf(secret string) string {
	id, _, _ := order.ParseAPIKeySecret(secret)
	return kms.FormatID(id)
}

// changeAPIKeys lets any API key create another one. Then the operators continue with the lockout.
func (w *world) changeAPIKeys() {
	ctx, creator := w.t.Context(), w.apiKeys[w.rng.IntN(len(w.apiKeys))]
	_, secret, err := w.kms.CreateAPIKey(ctx, w.signIn(creator), "more", asManager)
	w.check(err)
	if w.noteAPIKey(secret, creator); w.stolen[w.cluster.APIKey] {
		w.orderManager()
	}
	for _, secret := range slices.Clone(w.apiKeys) {
		if w.stolen[secret] && w.rng.IntN(8) != 0 {
			_, _, err := w.kms.DeleteAPIKey(ctx, w.manager(), idOf(secret))
			w.check(err)
			delete(w.stolen, secret)
			w.apiKeys = slices.DeleteFunc(w.apiKeys, func(s string) bool { return s == secret })
			w.noteLockout()
		}
	}
}

// orderManager lets the administrators order an API key, which the clients use from then on.
func (w *world) orderManager() {
	key, secret, err := order.NewAPIKey("ordered")
	w.check(err)
	submit := w.cluster.Order(order.GrantAPIKey, func(o *order.Order) { o.Subject.APIKey, err = key.Encode() })
	signed, failed := order.DecodeSignedOrder(submit.Order)
	w.check(err, failed)
	submit.Tag, err = w.kms.TagGrant(w.t.Context(), *signed, submit.At)
	w.check(err)
	submit.RecordKey = w.retirement().RecordKey
	w.cluster.MustPropose(submit)
	w.cluster.APIKey, w.apiKeys = secret, append(w.apiKeys, secret)
}

func (w *world) checkExposure() {
	view, listed := w.cluster.View(), map[string]bool{}
	defer view.Close()
	for _, kind := range []string{"api-key", "key", "key-versions", "pin", "keystore", "managed-key"} {
		list, err := exposure.List(w.t.Context(), view, exposure.Query{Kind: kind})
		w.check(err)
		require.Equal(w.t, w.lockout != 0, list.LockedOut, "lockout")
		for _, g := range list.Groups {
			for _, item := range g.Items {
				id, err := order.ParseID(item.ID)
				w.check(err)
				listed[kms.FormatID(id)] = true
			}
		}
	}
	want := maps.Clone(w.exposed)
	want[w.key] = slices.ContainsFunc(w.versions[w.lowest-1:], func(v version) bool { return v.exposed })
	for id, isExposed := range want {
		require.Equal(w.t, isExposed && w.brokenIn, listed[id], "whether the list has %s", id)
	}
	for i, secret := range w.apiKeys {
		require.Equal(w.t, w.stolen[secret], listed[idOf(secret)], "whether API key %d is stolen", i)
	}
}

// noteVersion uses the new version of the key.
func (w *world) noteVersion() {
	wrapped, err := w.kms.Wrap(w.t.Context(), w.manager(), w.key, []byte("secret"), nil)
	encrypted, failed := w.kms.Encrypt(w.t.Context(), w.manager(), w.key, []kms.Item{{}})
	w.check(err, failed)
	w.versions = append(w.versions, version{wrapped.Ciphertext, encrypted, w.lockout == 0, 1, 0})
}

// changeVersions adds a version, or switches versions off or on. The latter can be overtaken.
func (w *world) changeVersions() {
	if w.rng.IntN(2) == 0 {
		w.check(w.kms.Rotate(w.t.Context(), w.manager(), w.key, nil, nil))
		w.noteVersion()
		return
	}
	lowest := 1 + w.rng.Uint32N(uint32(len(w.versions)))
	if w.rng.IntN(2) == 0 {
		w.beforeNextCommand(w.changeVersions)
		defer w.node.BeforePropose.Set(nil)
	}
	_, err := w.kms.SetMinVersion(w.t.Context(), w.manager(), w.key, lowest)
	w.check(err)
	w.lowest = lowest
}

func (w *world) beforeNextCommand(do func()) {
	w.node.BeforePropose.Set(func(fsm.Command) error {
		w.node.BeforePropose.Set(nil)
		do()
		return nil
	})
}

// encrypt encrypts with any version. Then the node may save its counts, which can fail.
func (w *world) encrypt() {
	once := func() {
		number := w.rng.Uint32N(uint32(len(w.versions)) + 1)
		_, err := w.kms.Encrypt(w.t.Context(), w.manager(), w.key, []kms.Item{{Version: number}})
		if number == 0 {
			number = uint32(len(w.versions))
		}
		if w.checkVersionError(number, err); err == nil {
			w.versions[number-1].encryptions++
		}
	}
	once()
	before, outcome := slices.Clone(w.versions), []error{nil, kms.ErrNoLeader}[w.rng.IntN(2)]
	w.node.BeforePropose.Set(func(fsm.Command) error { once(); return outcome })
	defer w.node.BeforePropose.Set(nil)
	if err := w.kms.SaveEncryptionCounts(w.t.Context()); !errors.Is(err, kms.ErrNoLeader) {
		w.check(err)
		for i, v := range before {
			w.versions[i].saved = v.encryptions
		}
	}
}

func (w *world) checkVersionError(number uint32, err error) {
	w.t.Helper()
	if number >= w.lowest {
		w.check(err)
	} else {
		require.ErrorIs(w.t, err, kms.ErrVersionDisabled, "version %d of %d", number, w.lowest)
	}
}

func (w *world) checkVersions() {
	ctx := w.t.Context()
	all, _, err := w.kms.Versions(ctx, w.manager(), w.key, 0, 0)
	w.check(err)
	require.Len(w.t, all, len(w.versions))
	for _, got := range all {
		v := w.versions[got.Number-1]
		require.Equal(w.t, v.encryptions, got.Encryptions, "encryptions of version %d", got.Number)
		_, err = w.kms.Unwrap(ctx, w.manager(), w.key, v.wrapped, nil)
		w.checkVersionError(got.Number, err)
		_, err = w.kms.Decrypt(ctx, w.manager(), w.key, v.encrypted)
		w.checkVersionError(got.Number, err)
	}
}

// heldKey is a key that a program keeps for GREP11.
type heldKey struct {
	blob, ciphertext []byte
	isNew            bool // it was made or rewrapped after the commit of the open rotation
}

// TestKeyPartsWithFaults checks rule 66. Clients work between Commit and Rotate, while the rewrap
// advances, days pass, and the node restarts. Then the custodians rotate or cancel.
func TestKeyPartsWithFaults(t *testing.T) {
	level.WithoutRace(t)
	for seed := range *retirementSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			w := newWorld(t, seed)
			for round := range byte(4) {
				w.holdKey(false)
				w.commitKeyParts(round)
				steps := []func(){
					w.call, w.wait, w.restart, w.rewrapHeldKey, func() { w.holdKey(true) },
					func() { w.cluster.Work(func(fsm.Rotation) bool { return w.rng.IntN(4) == 0 }) },
				}
				for range w.rng.IntN(16) {
					steps[w.rng.IntN(len(steps))]()
					w.checkHeldKeys()
				}
				w.rotateOrCancel()
				w.checkHeldKeys()
			}
			w.checkNothingIsLost()
		})
	}
}

func (w *world) commitKeyParts(round byte) {
	c := w.cluster
	c.Submit(order.Rotate, func(o *order.Order) {
		o.Policy, o.RetiredKey = order.Restricted, order.Destroy
		o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
	})
	c.AdvanceTo(fsm.StateLoading)
	view := c.View()
	defer view.Close()
	for _, n := range c.Nodes {
		for i, b := range []byte{0x80, 1 + round} {
			value := slices.Repeat([]byte{b}, masterkey.Size)
			part := cryptounittest.SealPart(view.Evidence(), n.Number, uint32(i+1), value, c.Administrators.Keys[0])
			_, _, err := n.Submitter.LoadPart(w.t.Context(), part)
			w.check(err)
		}
	}
	c.MustPropose(c.Approval(order.StepCommit))
	c.AdvanceTo(fsm.StateRewrapping)
}

func (w *world) rotateOrCancel() {
	if c := w.cluster; w.rng.IntN(3) == 0 {
		c.MustPropose(c.CancelOrder())
		c.AdvanceTo(fsm.StateCancelled)
	} else {
		c.MustPropose(c.Approval(order.StepActivate))
		_, err := w.encryptWith(w.held[0].blob)
		require.ErrorIs(w.t, err, kms.ErrRotationInProgress)
		c.AdvanceTo(fsm.StateComplete)
		w.held = slices.DeleteFunc(w.held, func(k heldKey) bool { return !k.isNew })
	}
	for i := range w.held {
		w.held[i].isNew = false
	}
}

func named(name string) ck.Mechanism { return ck.Mechanism{Type: mechanism.Number(name)} }

func (w *world) encryptWith(blob []byte) (ciphertext []byte, err error) {
	err = w.tokens.Use(w.t.Context(), w.manager(), kms.ActionEncrypt, "", func(u cryptounit.EP11) (err error) {
		ciphertext, err = u.Single(ck.Encrypt, named("CKM_AES_ECB"), blob, make([]byte, 16), nil)
		return err
	})
	return ciphertext, err
}

func (w *world) holdKey(isNew bool) {
	var key cryptounit.HeldKey
	w.check(w.tokens.Use(w.t.Context(), w.manager(), kms.ActionEncrypt, "", func(u cryptounit.EP11) (err error) {
		key, err = u.Generate(named("CKM_AES_KEY_GEN"), ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
		return err
	}))
	ciphertext, err := w.encryptWith(key.Blob)
	w.check(err)
	w.held = append(w.held, heldKey{key.Blob, ciphertext, isNew})
}

func (w *world) rewrapHeldKey() {
	k := &w.held[w.rng.IntN(len(w.held))]
	blob, err := w.tokens.Rewrap(w.t.Context(), w.manager(), k.blob)
	w.check(err)
	k.blob, k.isNew = blob, true
}

func (w *world) checkHeldKeys() {
	for i, k := range w.held {
		ciphertext, err := w.encryptWith(k.blob)
		require.NoError(w.t, err, "held key %d", i)
		require.Equal(w.t, k.ciphertext, ciphertext, "held key %d", i)
	}
}
