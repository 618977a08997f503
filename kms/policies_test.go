package kms_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func enabledWith[T any](value T) *kms.PolicyChange[T] {
	return &kms.PolicyChange[T]{Enabled: true, Value: &value}
}

func (c *testService) mustSetPolicies(changes kms.InstancePolicyChanges) {
	c.t.Helper()
	c.must(c.service.SetInstancePolicies(c.t.Context(), c.manager, changes))
}

// TestAccessPolicyHoldsEverywhere tries every way in which new material enters the instance, under
// each restriction.
func TestAccessPolicyHoldsEverywhere(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	imported, generated := c.mustCreate(kms.NewKey{Payload: bytesOf("k")}), c.mustCreate(kms.NewKey{})
	lost := c.mustCreate(kms.NewKey{Extractable: true})
	c.cluster.Quarantine(lost.ID)
	create := func(extractable, imports bool) []error {
		want := func(overrides *kms.KeyPolicyChanges) kms.NewKey {
			k := kms.NewKey{Name: "key", Extractable: extractable, Overrides: overrides}
			if imports {
				k.Payload = bytesOf("k")
			}
			return k
		}
		return []error{
			errorOf(c.service.Create(ctx, c.manager, want(nil))), errorOf(c.service.Create(ctx, c.manager, want(&kms.KeyPolicyChanges{}))),
			errorOf(c.service.CreateMany(ctx, c.manager, []kms.BulkKey{{NewKey: want(nil)}})),
		}
	}
	for name, test := range map[string]struct {
		restrict  func(*kms.KeyAccess)
		forbidden []string
	}{
		"create_root_key":     {func(a *kms.KeyAccess) { a.CreateRootKey = false }, []string{"root"}},
		"create_standard_key": {func(a *kms.KeyAccess) { a.CreateStandardKey = false }, []string{"standard"}},
		"import_root_key":     {func(a *kms.KeyAccess) { a.ImportRootKey = false }, []string{"imported root"}},
		"import_standard_key": {func(a *kms.KeyAccess) { a.ImportStandardKey = false }, []string{"imported standard"}},
		"enforce_token":       {func(a *kms.KeyAccess) { a.EnforceToken = true }, []string{"imported root", "imported standard"}},
	} {
		access := kms.AllowAllKeys()
		test.restrict(&access)
		c.mustSetPolicies(kms.InstancePolicyChanges{KeyCreateImportAccess: enabledWith(access)})
		ways := map[string][]error{
			"root": create(false, false), "standard": create(true, false), "imported standard": create(true, true),
			"imported root": append(create(false, true), c.service.Rotate(ctx, c.writer, imported.ID, bytesOf("l"), nil)),
			"new version":   {c.service.Rotate(ctx, c.writer, generated.ID, nil, nil)},
		}
		if slices.Contains(test.forbidden, "imported standard") {
			restore := errorOf(c.service.RestoreMaterial(ctx, c.manager, lost.ID, kms.RestoredMaterial{Payload: bytesOf("k")}))
			ways["imported standard"] = append(ways["imported standard"], restore)
		}
		for kind, errs := range ways {
			for way, err := range errs {
				if forbidden := slices.Contains(test.forbidden, kind); forbidden && !errors.Is(err, kms.ErrCreateImportAccess) || !forbidden && err != nil {
					t.Errorf("with %s, way %d to a key of kind %q gives the error %v", name, way, kind, err)
				}
			}
		}
	}
}

// TestAPolicyHoldsForCallsThatHaveBegun sets a policy after a call has checked the policies, and
// before its command is applied.
func TestAPolicyHoldsForCallsThatHaveBegun(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	imported := c.mustCreate(kms.NewKey{Payload: bytesOf("k")})
	for _, call := range []func() error{
		func() error { return errorOf(c.service.Create(ctx, c.writer, kms.NewKey{Name: "key"})) },
		func() error {
			return errorOf(c.service.CreateMany(ctx, c.writer, []kms.BulkKey{{NewKey: kms.NewKey{Name: "key"}}}))
		},
		func() error { return c.service.Rotate(ctx, c.writer, imported.ID, bytesOf("l"), nil) },
	} {
		c.mustSetPolicies(kms.InstancePolicyChanges{KeyCreateImportAccess: &kms.PolicyChange[kms.KeyAccess]{}})
		c.beforeNextCommand(func() {
			c.mustSetPolicies(kms.InstancePolicyChanges{KeyCreateImportAccess: enabledWith(kms.KeyAccess{})})
		})
		wantError(t, call(), kms.ErrCreateImportAccess)
	}
}

func TestNewKeysGetThePoliciesOfTheInstance(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	c.mustSetPolicies(kms.InstancePolicyChanges{KeyPolicyChanges: kms.KeyPolicyChanges{Rotation: enabledWith(3), DualAuthDelete: new(true)}})
	bulk, err := c.service.CreateMany(ctx, c.writer, []kms.BulkKey{{NewKey: kms.NewKey{Name: "key"}}})
	c.must(err)
	ofRing := c.signInWith(fsm.Grant{Role: "Manager", KeyRing: kms.DefaultKeyRing})
	without := kms.NewKey{Name: "key", Overrides: &kms.KeyPolicyChanges{DualAuthDelete: new(false)}}
	wantError(t, errorOf(c.service.Create(ctx, ofRing, without)), kms.ErrForbidden)
	c.writer = c.manager
	for name, test := range map[string]struct {
		key    kms.Key
		months uint8
		dual   bool
	}{
		"root": {c.mustCreate(kms.NewKey{}), 3, true}, "of many": {c.metadata(bulk[0]), 3, true},
		"standard": {c.mustCreate(kms.NewKey{Extractable: true}), 0, true}, "imported": {c.mustCreate(kms.NewKey{Payload: bytesOf("k")}), 0, true},
		"own rotation": {c.mustCreate(kms.NewKey{Overrides: &kms.KeyPolicyChanges{Rotation: enabledWith(7)}}), 7, true}, "none": {c.mustCreate(without), 0, false},
	} {
		if p := test.key.Metadata.Policies; p.Rotation.Months != test.months || p.DualAuthDelete.Enabled != test.dual {
			t.Errorf("%s: the policies are %+v", name, p)
		}
	}
}

func from(address string, caller kms.Caller) kms.Caller {
	caller.RemoteAddr = address
	return caller
}

func TestNetworkPoliciesRejectOtherAddresses(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key := c.mustCreate(kms.NewKey{}).ID
	_, secret := c.cluster.NewAPIKey(fsm.Grant{Role: "Reader"})
	c.manager = from("10.1.0.1:1", c.manager)
	for _, test := range []struct {
		changes           kms.InstancePolicyChanges
		allowed, rejected []string
	}{
		{kms.InstancePolicyChanges{AllowedNetwork: enabledWith(true)}, []string{"192.168.0.1:1", "[fd00::1]:1", "[::1]:1"}, []string{"192.0.2.1:1", "[2001:db8::1]:1", ""}},
		{kms.InstancePolicyChanges{AllowedIP: enabledWith([]string{"10.1.0.0/16", "192.0.2.1", "2001:db8::/32"})}, []string{"[::ffff:10.1.2.3]:1"}, []string{"10.2.0.1:1", "192.0.2.1:1"}},
		{kms.InstancePolicyChanges{AllowedNetwork: enabledWith(false)}, []string{"192.0.2.1:1", "[2001:db8::1%eth0]:1"}, []string{"192.0.2.2:1"}},
		{kms.InstancePolicyChanges{AllowedIP: &kms.PolicyChange[[]string]{}}, []string{"192.0.2.2:1"}, nil},
	} {
		c.mustSetPolicies(test.changes)
		for _, address := range slices.Concat(test.allowed, test.rejected) {
			for way, err := range []error{
				errorOf(c.service.Wrap(ctx, from(address, c.reader), key, nil, nil)), errorOf(c.service.IssueToken(ctx, secret, from(address, kms.Caller{}))),
				errorOf(c.service.Authorize(ctx, from(address, c.reader), kms.ActionClusterRead, "")),
			} {
				if rejected := slices.Contains(test.rejected, address); rejected && !errors.Is(err, kms.ErrNetworkNotAllowed) || !rejected && err != nil {
					t.Errorf("call %d from %q: error %v", way, address, err)
				}
			}
		}
	}
	wantError(t, c.service.SetInstancePolicies(ctx, c.manager, kms.InstancePolicyChanges{AllowedIP: enabledWith([]string{"10.2.0.0/16"})}), kms.ErrPolicyExcludesCaller)
	wantError(t, c.service.SetInstancePolicies(ctx, c.manager, kms.InstancePolicyChanges{AllowedIP: enabledWith([]string{"10.0.0.0/8", "all"})}), kms.ErrInvalidField)
}

// TestOnlyAdministratorsCanEndALockout shuts out all callers. Only a new API key of the
// administrators can change the policy then, and do nothing else.
func TestOnlyAdministratorsCanEndALockout(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	c.manager = from("10.0.0.1:1", c.manager)
	c.mustSetPolicies(kms.InstancePolicyChanges{AllowedIP: enabledWith([]string{"10.0.0.1"})})
	outside := kms.Caller{Instance: c.manager.Instance, RemoteAddr: "10.0.0.2:1"}
	ordered := func(age time.Duration) string {
		key, secret, err := order.NewAPIKey("rescue")
		c.must(err)
		submit := c.cluster.Order(order.GrantAPIKey, func(o *order.Order) { o.Subject.APIKey, err = key.Encode() })
		c.must(err)
		signed, err := order.DecodeSignedOrder(submit.Order)
		c.must(err)
		submit.Tag, err = c.service.TagGrant(ctx, *signed, submit.At)
		c.must(err)
		c.cluster.MustPropose(submit)
		c.advance(age)
		return secret
	}
	_, made, err := c.service.CreateAPIKey(ctx, c.manager, "order 1", []kms.Grant{{Role: kms.RoleManager}})
	c.must(err)
	wantError(t, errorOf(c.service.IssueToken(ctx, made, outside)), kms.ErrNetworkNotAllowed)
	wantError(t, errorOf(c.service.IssueToken(ctx, ordered(time.Hour), outside)), kms.ErrNetworkNotAllowed)
	token, err := c.service.IssueToken(ctx, ordered(time.Minute), outside)
	c.must(err)
	outside.Token = token.AccessToken
	wantError(t, errorOf(c.list(outside, kms.ListOptions{})), kms.ErrNetworkNotAllowed)
	c.must(c.service.SetInstancePolicies(ctx, outside, kms.InstancePolicyChanges{AllowedIP: enabledWith([]string{"10.0.0.2"})}))
	c.must(errorOf(c.list(outside, kms.ListOptions{})))
}

func TestForgedInstanceRecordIsRejected(t *testing.T) {
	c := newTestService(t)
	c.mustSetPolicies(kms.InstancePolicyChanges{KeyCreateImportAccess: enabledWith(kms.KeyAccess{})})
	c.editStore(func(db *pebble.DB) error {
		return testcluster.EditRecord(db, []byte{'g'}, func(s *fsm.InstanceSettings) { s.Policies.KeyCreateImportAccess.Enabled = false })
	})
	wantError(t, errorOf(c.service.Create(t.Context(), c.writer, kms.NewKey{Name: "key"})), kms.ErrRecordNotAuthentic)
}

// rotateDueKeys does what a node does, and returns the ids of the keys that it has rotated.
func (c *testService) rotateDueKeys() (rotated []string) {
	c.t.Helper()
	due, err := c.service.KeysDueForRotation(100, nil)
	c.must(err)
	for _, id := range due {
		done, err := c.service.RotateIfDue(c.t.Context(), id)
		if c.must(err); !done {
			c.t.Errorf("the schedule has key %s, which is not due", id)
		}
		rotated = append(rotated, kms.FormatID(id))
	}
	return rotated
}

func TestRotationPolicyRotatesKeysThatAreDue(t *testing.T) {
	const month = 30 * 24 * time.Hour
	c, ctx := newServiceWithoutCallers(t, testcluster.Options{}, kms.Config{TokenLifetime: 24 * month, RetryTimeout: time.Minute}), t.Context()
	c.manager = c.signIn(kms.RoleManager)
	c.writer, c.reader = c.manager, c.manager
	every := func(months int, expires time.Time) string {
		return c.mustCreate(kms.NewKey{Expires: expires, Overrides: &kms.KeyPolicyChanges{Rotation: enabledWith(months)}}).ID
	}
	never := time.Time{}
	monthly, quarterly, disabled, deleted, paused := every(1, never), every(3, never), every(1, never), every(1, never), every(1, never)
	every(1, c.cluster.Now().Add(time.Hour))
	c.must(c.service.Disable(ctx, c.manager, disabled))
	c.mustDelete(deleted)
	c.must(errorOf(c.service.SetKeyPolicies(ctx, c.manager, paused, kms.KeyPolicyChanges{Rotation: &kms.PolicyChange[int]{}})))
	wrapped := c.mustWrap(monthly, nil)
	after := func(d time.Duration, want ...string) {
		t.Helper()
		c.advance(d)
		if got := c.rotateDueKeys(); !slices.Equal(got, want) {
			t.Fatalf("rotated %v, want %v", got, want)
		}
	}
	after(month - time.Second)
	id, _ := kms.ParseID(monthly)
	if done, err := c.service.RotateIfDue(ctx, id); done || err != nil {
		t.Fatalf("a key that is not due was rotated: %v, error %v", done, err)
	}
	after(time.Second, monthly)
	after(0)
	c.advance(5 * month)
	c.startRotation(order.Restricted)
	after(0)
	c.finishRotation()
	after(0, monthly, quarterly)
	if key := c.metadata(monthly); key.Versions != 3 || !key.NextRotation.Equal(c.cluster.Now().Add(month)) || c.mustUnwrap(monthly, wrapped.Ciphertext).Ciphertext == "" {
		t.Errorf("the key has %d versions, and its next rotation at %v", key.Versions, key.NextRotation)
	}
	imported := c.mustCreate(kms.NewKey{Payload: bytesOf("k")})
	wantError(t, errorOf(c.service.SetKeyPolicies(ctx, c.manager, imported.ID, kms.KeyPolicyChanges{Rotation: enabledWith(1)})), kms.ErrInvalidField)
	wantError(t, errorOf(c.service.SetKeyPolicies(ctx, c.manager, monthly, kms.KeyPolicyChanges{Rotation: enabledWith(13)})), kms.ErrInvalidField)
}
