package kms_test

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

// TestRoles tries every action with each role for each kind of resource.
func TestRoles(t *testing.T) {
	c := newTestService(t)
	key, other := c.mustCreate(kms.NewKey{}), c.mustCreate(kms.NewKey{})
	id, _ := kms.ParseID(key.ID)
	ciphertext := c.mustWrap(key.ID, nil).Ciphertext
	calls := map[kms.Action]func(kms.Caller, string) error{
		kms.ActionList: func(w kms.Caller, _ string) error { _, err := c.list(w, kms.ListOptions{}); return err },
		kms.ActionCreate: func(w kms.Caller, _ string) error {
			_, err := c.service.Create(t.Context(), w, kms.NewKey{Name: "key"})
			return err
		},
		kms.ActionImport: func(w kms.Caller, _ string) error {
			_, err := c.service.Create(t.Context(), w, kms.NewKey{Name: "key", Payload: make([]byte, 32)})
			return err
		},
		kms.ActionBulkCreate: func(w kms.Caller, _ string) error {
			_, err := c.service.CreateMany(t.Context(), w, []kms.BulkKey{{NewKey: kms.NewKey{Name: "key"}}})
			return err
		},
		kms.ActionGet:      func(w kms.Caller, key string) error { _, err := c.service.Get(t.Context(), w, key); return err },
		kms.ActionMetadata: func(w kms.Caller, key string) error { _, err := c.service.Metadata(t.Context(), w, key); return err },
		kms.ActionVersions: func(w kms.Caller, key string) error {
			_, _, err := c.service.Versions(t.Context(), w, key, 0, 0)
			return err
		},
		kms.ActionWrap: func(w kms.Caller, key string) error {
			_, err := c.service.Wrap(t.Context(), w, key, nil, nil)
			return err
		},
		kms.ActionUnwrap: func(w kms.Caller, key string) error {
			_, err := c.service.Unwrap(t.Context(), w, key, ciphertext, nil)
			return err
		},
		kms.ActionRewrap: func(w kms.Caller, key string) error {
			_, err := c.service.Rewrap(t.Context(), w, key, ciphertext, nil)
			return err
		},
		kms.ActionRotate: func(w kms.Caller, key string) error { return c.service.Rotate(t.Context(), w, key, nil, nil) },
		kms.ActionDelete: func(w kms.Caller, key string) error {
			_, err := c.service.Delete(t.Context(), w, key, false)
			return err
		},
		kms.ActionRestore: func(w kms.Caller, key string) error { _, err := c.service.Restore(t.Context(), w, key); return err },
		kms.ActionRestoreMaterial: func(w kms.Caller, key string) error {
			_, err := c.service.RestoreMaterial(t.Context(), w, key, kms.RestoredMaterial{Ciphertext: ciphertext})
			return err
		},
		kms.ActionRestoreUnprovenMaterial: func(w kms.Caller, key string) error {
			_, err := c.service.RestoreMaterial(t.Context(), w, key, kms.RestoredMaterial{})
			return err
		},
		kms.ActionPurge: func(w kms.Caller, key string) error { _, err := c.service.Purge(t.Context(), w, key); return err },
		kms.ActionCreateAPIKey: func(w kms.Caller, _ string) error {
			_, _, err := c.service.CreateAPIKey(t.Context(), w, "another", []kms.Grant{{Role: kms.RoleReader, KeyRing: "default"}})
			return err
		},
		kms.ActionDeleteAPIKey: func(w kms.Caller, _ string) error {
			_, _, err := c.service.DeleteAPIKey(t.Context(), w, other.ID)
			return err
		},
		kms.ActionClusterRead: func(w kms.Caller, _ string) error {
			_, err := c.service.Authorize(t.Context(), w, kms.ActionClusterRead, "")
			return err
		},
		kms.ActionDismissNotifications: func(w kms.Caller, _ string) error {
			_, err := c.service.Authorize(t.Context(), w, kms.ActionDismissNotifications, "")
			return err
		},
	}
	maps.Copy(calls, c.callsThatChangeNothing())
	ctx, missing := t.Context(), kms.FormatID(fsm.ID{9})
	ofTeams := map[kms.Action]func(kms.Caller, string) error{
		kms.ActionListAPIKeys:  func(w kms.Caller, _ string) error { return errorOf(c.service.APIKeys(ctx, w)) },
		kms.ActionListIssuers:  func(w kms.Caller, _ string) error { return errorOf(c.service.Issuers(ctx, w)) },
		kms.ActionListRules:    func(w kms.Caller, _ string) error { return errorOf(c.service.SignInRules(ctx, w)) },
		kms.ActionListSessions: func(w kms.Caller, _ string) error { return errorOf(c.service.Sessions(ctx, w)) },
		kms.ActionCreateRule: func(w kms.Caller, _ string) error {
			return c.service.CreateSignInRule(ctx, w, "rule", fsm.SignInRule{})
		},
		kms.ActionDeleteRule:  func(w kms.Caller, _ string) error { return errorOf(c.service.DeleteSignInRule(ctx, w, "rule")) },
		kms.ActionRevokeToken: func(w kms.Caller, _ string) error { return c.service.RevokeTokens(ctx, w, missing) },
	}
	ofIssuersAndAudit := map[kms.Action]func(kms.Caller, string) error{
		kms.ActionPutIssuer:    func(w kms.Caller, _ string) error { return c.service.PutIssuer(ctx, w, "issuer", fsm.Issuer{}, false) },
		kms.ActionDeleteIssuer: func(w kms.Caller, _ string) error { return errorOf(c.service.DeleteIssuer(ctx, w, "issuer")) },
		kms.ActionReadAudit: func(w kms.Caller, _ string) error {
			return errorOf(c.service.Authorize(ctx, w, kms.ActionReadAudit, ""))
		},
	}
	ofMigration := map[kms.Action]func(kms.Caller, string) error{
		kms.ActionCopyKey:         func(w kms.Caller, _ string) error { return c.service.CopyKey(ctx, w, kms.OldKey{}) },
		kms.ActionSetBridge:       func(w kms.Caller, _ string) error { return errorOf(c.service.SwitchBridgeOff(ctx, w, missing)) },
		kms.ActionProveBridge:     func(w kms.Caller, key string) error { return c.service.ProveBridge(ctx, w, key, "", nil) },
		kms.ActionMigrationStatus: func(w kms.Caller, _ string) error { return errorOf(c.service.MigrationStatus(ctx, w, "")) },
	}
	calls[kms.ActionRememberCiphertext] = func(w kms.Caller, key string) error {
		return errorOf(c.service.RememberCiphertext(ctx, w, key, ciphertext, nil))
	}
	maps.Copy(calls, ofMigration)
	maps.Copy(calls, ofTeams)
	maps.Copy(calls, ofIssuersAndAudit)
	ofAnything := []kms.Action{
		kms.ActionList, kms.ActionListKeyRings, kms.ActionListAllRegistrations, kms.ActionGetInstance, kms.ActionKeyRandom, kms.ActionLookupToken,
		kms.ActionKeyHash, kms.ActionRenewToken, kms.ActionCreateChildToken, kms.ActionRevokeHeldToken, kms.ActionListMounts,
	}
	ofMounts := []kms.Action{kms.ActionEnableMount, kms.ActionTuneMount, kms.ActionDisableMount}
	readers := slices.Concat(ofAnything, []kms.Action{
		kms.ActionMetadata, kms.ActionVersions, kms.ActionWrap, kms.ActionUnwrap, kms.ActionRewrap, kms.ActionClusterRead,
		kms.ActionGetKeyPolicies, kms.ActionListRegistrations, kms.ActionKeyVerify, kms.ActionRememberCiphertext, kms.ActionMigrationStatus,
	})
	readersPlus := slices.Concat(readers, []kms.Action{kms.ActionGet, kms.ActionKeySign, kms.ActionKeyHMAC})
	writers := slices.Concat(readersPlus, []kms.Action{
		kms.ActionCreate, kms.ActionImport, kms.ActionBulkCreate, kms.ActionRotate, kms.ActionDismissNotifications,
		kms.ActionCreateAlias, kms.ActionDeleteAlias, kms.ActionSetForDeletion, kms.ActionUnsetForDeletion, kms.ActionCreateKeyRing, kms.ActionSync,
		kms.ActionCreateRegistration, kms.ActionReplaceRegistration, kms.ActionDeleteRegistration, kms.ActionCreateImportToken, kms.ActionGetImportToken,
	})
	managers := slices.Concat(writers, ofMounts, slices.Collect(maps.Keys(ofTeams)), slices.Collect(maps.Keys(ofIssuersAndAudit)), []kms.Action{
		kms.ActionDelete, kms.ActionRestore, kms.ActionRestoreMaterial, kms.ActionRestoreUnprovenMaterial, kms.ActionCreateAPIKey, kms.ActionDeleteAPIKey,
		kms.ActionDisable, kms.ActionEnable, kms.ActionSetMinVersion, kms.ActionSetKeyRing, kms.ActionDeleteKeyRing, kms.ActionSetKeyRingLimits, kms.ActionCreateWithPolicies, kms.ActionSetKeyPolicies,
		kms.ActionGetInstancePolicies, kms.ActionSetInstancePolicies, kms.ActionTrim, kms.ActionExport,
		kms.ActionCopyKey, kms.ActionSetBridge, kms.ActionProveBridge,
	})
	allowed := map[kms.Role][]kms.Action{
		kms.RoleReader: readers, kms.RoleReaderPlus: readersPlus, kms.RoleWriter: writers, kms.RoleManager: managers, kms.RoleKeyPurge: {kms.ActionPurge},
	}
	ofInstance := []kms.Action{
		kms.ActionPutIssuer, kms.ActionDeleteIssuer, kms.ActionReadAudit, kms.ActionClusterRead, kms.ActionDismissNotifications,
		kms.ActionCreateKeyRing, kms.ActionDeleteKeyRing, kms.ActionSetKeyRingLimits, kms.ActionGetInstancePolicies, kms.ActionSetInstancePolicies,
	}
	ofInstance = slices.AppendSeq(ofInstance, maps.Keys(ofMigration))
	ofRing := slices.Concat(ofInstance, ofMounts, slices.Collect(maps.Keys(ofTeams)), []kms.Action{
		kms.ActionCreateAPIKey, kms.ActionDeleteAPIKey,
		kms.ActionCreate, kms.ActionImport, kms.ActionBulkCreate, kms.ActionCreateWithPolicies, kms.ActionSetKeyRing, kms.ActionGetImportToken,
		kms.ActionCreateImportToken,
	})
	until := fsm.TimeOf(time.Unix(0, c.clock.Load()).Add(time.Minute))
	for role := range allowed {
		whole, ring, one := fsm.Grant{Role: string(role)}, fsm.Grant{Role: string(role), KeyRing: "default"}, fsm.Grant{Role: string(role), Key: id}
		past := fsm.Grant{Role: string(role), Expires: until}
		for _, who := range []struct {
			name   string
			caller kms.Caller
			key    string
			not    []kms.Action // actions that the role allows, but not for this key
			no     bool         // the role allows nothing
		}{
			{"of the instance", c.signInWith(whole), key.ID, nil, false},
			{"of the key ring", c.signInWith(ring), key.ID, ofInstance, false},
			{"of the key", c.signInWith(one), key.ID, ofRing, false},
			{"of another key", c.signInWith(one), other.ID, slices.DeleteFunc(kms.Actions(), func(a kms.Action) bool { return slices.Contains(ofAnything, a) }), false},
			{"of a key, for one that does not exist,", c.signInWith(one), kms.FormatID(fsm.ID{9}),
				slices.DeleteFunc(kms.Actions(), func(a kms.Action) bool { return slices.Contains(ofAnything, a) }), false},
			{"until a minute ago", c.signInWith(past), key.ID, nil, true},
		} {
			if who.no {
				c.advance(2 * time.Minute)
			}
			for _, action := range kms.Actions() {
				if action.Scope() == kms.ScopeVault || action == kms.ActionCreateVault || action.Scope() == kms.ScopeToken || action == kms.ActionCreateToken {
					continue // see the tests of packages orchestrator and api/grep11
				}
				if strings.HasPrefix(string(action), "kmip.") {
					continue // see the tests of package api/kmip
				}
				if action == kms.ActionCheckMechanisms {
					continue // see the tests of package ep11
				}
				call, known := calls[action]
				if !known {
					t.Fatalf("the test has no call for %s", action)
				}
				may := slices.Contains(allowed[role], action) && !slices.Contains(who.not, action) && !who.no
				if may && (action == kms.ActionDelete || action == kms.ActionPurge || action == kms.ActionDisable) {
					continue // see TestDeleteKeepsUntilPurged and TestDisabledKeyCannotBeUsed
				}
				err := call(who.caller, who.key)
				if errors.Is(err, kms.ErrForbidden) == may {
					t.Errorf("%s %s: %s is allowed: want %v, error %v", role, who.name, action, may, err)
				}
				if event := c.auditLog.last(); event.Action != action || !strings.HasPrefix(event.Role, string(role)) {
					t.Errorf("%s %s %s: the audit log has %+v", role, who.name, action, event)
				}
			}
			if who.no {
				c.advance(-2 * time.Minute)
			}
		}
	}
}

// callsThatChangeNothing returns a call for each action on aliases, key rings, policies, import
// tokens, registrations and signatures. Most have an invalid argument.
func (c *testService) callsThatChangeNothing() map[kms.Action]func(kms.Caller, string) error {
	ctx, s := c.t.Context(), c.service
	type caller = kms.Caller
	return map[kms.Action]func(caller, string) error{
		kms.ActionCreateWithPolicies: func(w caller, _ string) error {
			return errorOf(s.Create(ctx, w, kms.NewKey{Overrides: &kms.KeyPolicyChanges{}}))
		},
		kms.ActionDisable:          func(w caller, key string) error { return s.Disable(ctx, w, key) },
		kms.ActionEnable:           func(w caller, key string) error { return s.Enable(ctx, w, key) },
		kms.ActionSetMinVersion:    func(w caller, key string) error { return errorOf(s.SetMinVersion(ctx, w, key, 1)) },
		kms.ActionSetForDeletion:   func(w caller, key string) error { return s.SetKeyForDeletion(ctx, w, key) },
		kms.ActionUnsetForDeletion: func(w caller, key string) error { return s.UnsetKeyForDeletion(ctx, w, key) },
		kms.ActionSetKeyRing:       func(w caller, key string) error { return errorOf(s.SetKeyRing(ctx, w, key, "default")) },
		kms.ActionSync:             func(w caller, key string) error { return s.Sync(ctx, w, key) },
		kms.ActionCreateAlias:      func(w caller, key string) error { return errorOf(s.CreateAlias(ctx, w, key, "")) },
		kms.ActionDeleteAlias:      func(w caller, key string) error { return s.DeleteAlias(ctx, w, key, "") },
		kms.ActionGetKeyPolicies:   func(w caller, key string) error { return errorOf(s.KeyWithPolicies(ctx, w, key)) },
		kms.ActionSetKeyPolicies: func(w caller, key string) error {
			return errorOf(s.SetKeyPolicies(ctx, w, key, kms.KeyPolicyChanges{}))
		},
		kms.ActionListRegistrations:    func(w caller, key string) error { return errorOf(c.registrations(w, key, kms.RegistrationOptions{})) },
		kms.ActionListAllRegistrations: func(w caller, _ string) error { return errorOf(c.registrations(w, "", kms.RegistrationOptions{})) },
		kms.ActionCreateRegistration: func(w caller, key string) error {
			return errorOf(s.CreateRegistration(ctx, w, key, kms.NewRegistration{}))
		},
		kms.ActionReplaceRegistration: func(w caller, key string) error {
			return errorOf(s.ReplaceRegistration(ctx, w, key, kms.NewRegistration{}))
		},
		kms.ActionDeleteRegistration:  func(w caller, key string) error { return s.DeleteRegistration(ctx, w, key, "") },
		kms.ActionListKeyRings:        func(w caller, _ string) error { return errorOf(s.KeyRings(ctx, w)) },
		kms.ActionCreateKeyRing:       func(w caller, _ string) error { return s.CreateKeyRing(ctx, w, "") },
		kms.ActionSetKeyRingLimits:    func(w caller, _ string) error { return s.SetKeyRingLimits(ctx, w, "", kms.KeyRingLimitChanges{}) },
		kms.ActionDeleteKeyRing:       func(w caller, _ string) error { return s.DeleteKeyRing(ctx, w, "", false) },
		kms.ActionCreateImportToken:   func(w caller, _ string) error { return errorOf(s.CreateImportToken(ctx, w, 1, 0)) },
		kms.ActionGetImportToken:      func(w caller, _ string) error { return errorOf(s.RetrieveImportToken(ctx, w)) },
		kms.ActionGetInstancePolicies: func(w caller, _ string) error { return errorOf(s.InstancePolicies(ctx, w)) },
		kms.ActionSetInstancePolicies: func(w caller, _ string) error { return s.SetInstancePolicies(ctx, w, kms.InstancePolicyChanges{}) },
		kms.ActionKeySign:             func(w caller, key string) error { return errorOf(s.Sign(ctx, w, key, kms.SignatureOptions{}, nil)) },
		kms.ActionKeyVerify:           func(w caller, key string) error { return errorOf(s.Verify(ctx, w, key, kms.SignatureOptions{}, nil)) },
		kms.ActionKeyHMAC:             func(w caller, key string) error { return errorOf(s.HMAC(ctx, w, key, 0, nil)) },
		kms.ActionKeyRandom:           func(w caller, _ string) error { return errorOf(s.Identify(ctx, w, kms.ActionKeyRandom)) },
		kms.ActionKeyHash:             func(w caller, _ string) error { return errorOf(s.Identify(ctx, w, kms.ActionKeyHash)) },
		kms.ActionTrim:                func(w caller, key string) error { return errorOf(s.TrimTransitKey(ctx, w, key, 1)) },
		kms.ActionExport:              func(w caller, key string) error { _, _, err := s.BackUpTransitKey(ctx, w, key); return err },
		kms.ActionRenewToken:          func(w caller, _ string) error { return errorOf(s.RenewToken(ctx, w, "", 0)) },
		kms.ActionCreateChildToken:    func(w caller, _ string) error { return errorOf(s.CreateChildToken(ctx, w, kms.ChildToken{})) },
		kms.ActionRevokeHeldToken:     func(w caller, _ string) error { return s.RevokeHeldToken(ctx, w, "none") },
		kms.ActionListMounts:          func(w caller, _ string) error { return errorOf(s.Mounts(ctx, w)) },
		kms.ActionEnableMount:         func(w caller, _ string) error { return s.EnableMount(ctx, w, "", kms.MountChanges{}) },
		kms.ActionTuneMount:           func(w caller, _ string) error { return s.TuneMount(ctx, w, "none", kms.MountChanges{}) },
		kms.ActionDisableMount:        func(w caller, _ string) error { return s.DisableMount(ctx, w, "none") },
		kms.ActionLookupToken:         func(w caller, _ string) error { return errorOf(s.Identify(ctx, w, kms.ActionLookupToken)) },
		kms.ActionGetInstance:         func(w caller, _ string) error { return errorOf(s.Authorize(ctx, w, kms.ActionGetInstance, "")) },
	}
}

// TestListHasOnlyReadableKeys also checks that errors do not reveal whether other keys exist.
func TestListHasOnlyReadableKeys(t *testing.T) {
	c := newTestService(t)
	one, other := c.mustCreate(kms.NewKey{Aliases: []string{"one"}}), c.mustCreate(kms.NewKey{Aliases: []string{"other"}})
	id, _ := kms.ParseID(one.ID)
	caller := c.signInWith(fsm.Grant{Role: "Reader", Key: id})
	for _, o := range []kms.ListOptions{{}, {Search: "key"}, {Sort: "name"}} {
		if keys, err := c.list(caller, o); err != nil || len(keys) != 1 || keys[0].ID != one.ID {
			t.Errorf("the list with options %+v has the keys %v, error %v", o, keys, err)
		}
	}
	message := func(key string) string {
		_, err := c.service.Metadata(t.Context(), caller, key)
		wantError(t, err, kms.ErrForbidden)
		return strings.ReplaceAll(err.Error(), key, "KEY")
	}
	for key, none := range map[string]string{other.ID: kms.FormatID(fsm.ID{9}), "other": "nothing"} {
		if there, not := message(key), message(none); there != not {
			t.Errorf("the error for a key that exists is\n%s\nand for one that does not exist\n%s", there, not)
		}
	}
}

func TestCreateAPIKeyChecksGrants(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{Aliases: []string{"shop"}})
	create := func(grants ...kms.Grant) (fsm.APIKeyRecord, error) {
		record, _, err := c.service.CreateAPIKey(t.Context(), c.manager, "shop", grants)
		return record, err
	}
	later := time.Unix(0, c.clock.Load()).Add(time.Hour)
	made, err := create(kms.Grant{Role: kms.RoleReader, Key: "shop", Expires: later}, kms.Grant{Role: kms.RoleKeyPurge, KeyRing: "default"})
	if err != nil || kms.FormatGrants(made.Grants) != "Reader of key "+key.ID+" until 2026-05-04T04:02:01Z, KeyPurge of key ring default" {
		t.Errorf("the new API key is %+v, error %v", made, err)
	}
	for want, grants := range map[*kms.Error][]kms.Grant{
		kms.ErrInvalidField:    {{Role: "Owner"}},
		kms.ErrKeyNotFound:     {{Role: kms.RoleReader, Key: "nothing"}},
		kms.ErrKeyRingNotFound: {{Role: kms.RoleReader, KeyRing: "mine"}},
	} {
		_, err := create(grants...)
		wantError(t, err, want)
	}
	for _, grants := range [][]kms.Grant{nil, make([]kms.Grant, kms.MaxGrants+1), {{Role: kms.RoleReader, Key: "shop", KeyRing: "default"}},
		{{Role: kms.RoleReader, Expires: later.Add(-2 * time.Hour)}}} {
		_, err := create(grants...)
		wantError(t, err, kms.ErrInvalidField)
	}
	short := c.signInWith(fsm.Grant{Role: "Manager", Expires: fsm.TimeOf(later)})
	// These end later than the caller's own role.
	for _, grant := range []kms.Grant{{Role: kms.RoleReader}, {Role: kms.RoleReader, Expires: later.Add(time.Second)}} {
		_, _, err := c.service.CreateAPIKey(t.Context(), short, "shop", []kms.Grant{grant})
		wantError(t, err, kms.ErrForbidden)
	}
	given, _, err := c.service.CreateAPIKey(t.Context(), short, "shop", []kms.Grant{{Role: kms.RoleReader, Expires: later}})
	if err != nil {
		t.Error(err)
	}
	_, _, err = c.service.DeleteAPIKey(t.Context(), short, kms.FormatID(made.ID)) // this API key has a role that does not end
	wantError(t, err, kms.ErrForbidden)
	own, secret := c.cluster.NewAPIKey(fsm.Grant{Role: "Manager", Expires: fsm.TimeOf(later)}, fsm.Grant{Role: "Reader"})
	caller := c.signInWithSecret(secret)
	for _, id := range []fsm.ID{given.ID, own.ID} {
		existed, _, err := c.service.DeleteAPIKey(t.Context(), caller, kms.FormatID(id))
		if err != nil || !existed {
			t.Errorf("the deleted API key existed: %v, want true; error %v", existed, err)
		}
	}
	for _, want := range []bool{true, false} {
		if existed, _, err := c.service.DeleteAPIKey(t.Context(), c.manager, kms.FormatID(made.ID)); err != nil || existed != want {
			t.Errorf("the deleted API key existed: %v, want %v; error %v", existed, want, err)
		}
	}
}

func TestTokens(t *testing.T) {
	c := newTestService(t)
	list := func(caller kms.Caller) error {
		_, err := c.list(caller, kms.ListOptions{})
		return err
	}
	with := func(token string) kms.Caller { return kms.Caller{Token: token, Instance: kms.FormatID(instance)} }
	wantError(t, list(with("")), kms.ErrUnauthorized)
	wantError(t, list(with("junk")), kms.ErrUnauthorized)
	parts := strings.Split(c.reader.Token, ".")
	others := strings.Split(c.manager.Token, ".")
	if err := list(c.reader); err != nil { // now the cache has the MAC of the forged token
		t.Fatal(err)
	}
	wantError(t, list(with(parts[0]+"."+others[1]+"."+parts[2])), kms.ErrUnauthorized)
	wantError(t, list(with(c.reader.Token+"A")), kms.ErrUnauthorized)
	if event := c.auditLog.last(); event.Principal != "" || event.Allowed || event.Code != kms.ErrUnauthorized.Code {
		t.Errorf("the audit log has %+v", event)
	}
	wantError(t, list(kms.Caller{Token: c.reader.Token}), kms.ErrBadHeader)
	wantError(t, list(kms.Caller{Token: c.reader.Token, Instance: "another"}), kms.ErrInstanceNotFound)
	wantError(t, list(kms.Caller{Token: c.reader.Token, Instance: kms.FormatID(instance), KeyRing: "mine"}), kms.ErrKeyRingNotFound)
	c.advance(time.Hour - time.Second)
	if err := list(c.reader); err != nil {
		t.Fatal(err)
	}
	c.advance(time.Second)
	wantError(t, list(c.reader), kms.ErrTokenExpired)
}

// TestTokensAreCachedUntilCutover removes the master key from the crypto unit. A token that the
// unit has checked before stays valid, but only until the next cutover.
func TestTokensAreCachedUntilCutover(t *testing.T) {
	for _, rotated := range []bool{false, true} {
		c := newTestServiceWithTimeout(t, 50*time.Millisecond) // the test waits until this timeout is over
		list := func() error {
			_, err := c.list(c.reader, kms.ListOptions{})
			return err
		}
		if err := list(); err != nil {
			t.Fatal(err)
		}
		if rotated {
			c.startRotation(order.Online)
			c.finishRotation()
		}
		c.zeroizeUnit()
		if err := list(); rotated {
			wantError(t, err, kms.ErrUnavailable)
		} else if err != nil {
			t.Errorf("a token that the crypto unit has checked before is rejected: %v", err)
		}
	}
}

func TestDeletedAPIKeyEndsItsTokens(t *testing.T) {
	c := newTestService(t)
	record, secret := c.cluster.NewAPIKey(fsm.Grant{Role: "Reader"})
	caller := c.signInWithSecret(secret)
	if _, err := c.list(caller, kms.ListOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.node.Propose(t.Context(), &fsm.DeleteAPIKey{ID: record.ID}); err != nil {
		t.Fatal(err)
	}
	_, err := c.list(caller, kms.ListOptions{})
	wantError(t, err, kms.ErrUnauthorized)
	_, err = c.service.IssueToken(t.Context(), secret, kms.Caller{})
	wantError(t, err, kms.ErrAPIKeyNotFound)
}

func TestWrongSecretGetsNoToken(t *testing.T) {
	c := newTestService(t)
	_, secret := c.cluster.NewAPIKey(fsm.Grant{Role: "Manager"})
	_, other := c.cluster.NewAPIKey(fsm.Grant{Role: "Manager"})
	for _, wrong := range []string{"", "tumbler_", secret[1:], secret + "A", secret[:40] + other[40:], secret[:len(secret)-4] + "AAAA"} {
		_, err := c.service.IssueToken(t.Context(), wrong, kms.Caller{})
		wantError(t, err, kms.ErrAPIKeyNotFound)
	}
}

func TestCallsAreRejectedIfAuditFails(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{})
	c.auditLog.setError(errors.New("disk full"))
	_, err := c.service.Wrap(t.Context(), c.manager, key.ID, nil, nil) // it records only the decision
	wantError(t, err, kms.ErrUnavailable)
	_, err = c.service.Delete(t.Context(), c.manager, key.ID, false)
	wantError(t, err, kms.ErrUnavailable)
	_, secret := c.cluster.NewAPIKey(fsm.Grant{Role: "Reader"})
	_, err = c.service.IssueToken(t.Context(), secret, kms.Caller{})
	wantError(t, err, kms.ErrUnavailable)
	c.auditLog.setError(nil)
	if got, err := c.service.Metadata(t.Context(), c.reader, key.ID); err != nil || got.State != kms.Active {
		t.Fatalf("the key is in state %d, error %v", got.State, err)
	}
}

func TestUninitializedInstance(t *testing.T) {
	manager := newTestService(t).manager
	for name, o := range map[string]testcluster.Options{"bootstrapped": {Uninitialized: true}, "not bootstrapped": {NotBootstrapped: true}} {
		c := newServiceWithoutCallers(t, o, kms.Config{})
		_, err := c.service.IssueToken(t.Context(), c.cluster.APIKey, kms.Caller{})
		wantError(t, err, kms.ErrNotInitialized)
		_, err = c.list(manager, kms.ListOptions{})
		wantError(t, err, kms.ErrNotInitialized)
		t.Log(name, err)
	}
}

func TestMessagesHoldNoControlCharacters(t *testing.T) {
	c := newTestService(t)
	_, err := c.service.Metadata(t.Context(), c.reader, "evil\r\nkey\x1b[31m")
	wantError(t, err, kms.ErrKeyNotFound)
	if strings.ContainsAny(err.Error()+c.auditLog.last().Target, "\r\n\x1b") {
		t.Fatalf("control characters are in the error %q or in the audit log's target %q", err, c.auditLog.last().Target)
	}
}
