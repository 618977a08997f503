package orchestrator_test

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/localkms"
)

var (
	awsKeys = flag.Int("aws-keys", 4, "how many keys TestManyKeysInAWS makes")
	awsLag  = flag.Duration("aws-lag", 500*time.Millisecond, "how far AWS lags in TestManyKeysInAWS")
)

// inCloud is a fixture with one keystore, which behaves as AWS does.
type inCloud struct {
	*fixture
	cloud *localkms.Cloud
	store *o.Keystore
}

// newInCloud returns a fixture whose nodes expect AWS to lag by at most expectedLag.
func newInCloud(t *testing.T, habits localkms.Habits, expectedLag time.Duration) inCloud {
	f := inCloud{cloud: localkms.NewCloud(t, habits)}
	f.fixture = newFixtureFor(t, external.Settings{AWSLag: expectedLag})
	f.store = f.addKeystore("aws", aws(&localkms.Server{URL: f.cloud.URL}))
	return f
}

// begin asks for a change of a key, and does not wait for AWS.
func (f inCloud) begin(action kms.Action, key *o.Key) {
	f.t.Helper()
	r := on(action, key.ID)
	r.NoWait = true
	f.must(r)
}

// beginUntil is begin, and waits until AWS has taken one more call of an operation.
func (f inCloud) beginUntil(action kms.Action, key *o.Key, operation string) {
	f.t.Helper()
	before := f.cloud.Count(operation)
	f.begin(action, key)
	f.waitForKey(key.ID, operation, func(*o.Key) bool { return f.cloud.Count(operation) > before })
}

// compare returns an error unless AWS has a key as the vault says.
func (f inCloud) compare(k *o.Key) error {
	for version := range uint32(len(k.Versions)) {
		want, got := "Enabled", f.cloud.Key(fmt.Sprintf("tumbler/%s/%d", kms.FormatID(k.ID), version+1), 0)
		if k.StateOf(version+1) == o.Deactivated {
			want = "Disabled"
		}
		if mark := k.Versions[version].Mark; len(mark) < 26 || !strings.HasSuffix(got.Description, mark) {
			return fmt.Errorf("version %d of %s lacks a random mark: %+v", version+1, k.Name, got)
		}
		if named := f.cloud.Key(k.Name, 0); got.State != want || (named == got) != (version+1 == k.InUse) {
			return fmt.Errorf("%s is shown as %s and in sync, but version %d is %+v in AWS, and the alias leads to %+v", k.Name, k.State, version+1, got, named)
		}
	}
	return nil
}

// watch looks at keys until each is in sync and has ended its rotation. No key may fail, need a
// person, or be in sync while AWS differs.
func (f inCloud) watch(keys []*o.Key) {
	f.t.Helper()
	ticker := time.NewTicker(time.Duration(len(keys)) * 5 * time.Millisecond)
	defer ticker.Stop()
	for left, progress := slices.Clone(keys), time.Now(); len(left) > 0; <-ticker.C {
		left = slices.DeleteFunc(left, func(key *o.Key) bool {
			k, err := f.service.Key(f.t.Context(), f.manager, kms.FormatID(key.ID))
			f.check(err)
			if held := k.Copies[0]; held.NeedsSync || held.Failures > 0 || time.Since(progress) > 2*time.Minute {
				f.t.Fatalf("the copy of %s is %+v", k.Name, held)
			}
			if k.InSync() {
				f.check(f.compare(k))
				progress = time.Now()
			}
			return k.InSync() && !k.IsRotating()
		})
	}
}

// TestManyKeysInAWS creates, rotates and deactivates keys while AWS lags, throttles and denies.
// `make aws-keys` runs its long form.
func TestManyKeysInAWS(t *testing.T) {
	level.CI(t)
	t.Parallel()
	habits := localkms.Habits{Lag: *awsLag, IsUneven: true, HasQuotas: true, DeniedKeys: 5 * *awsKeys, Delay: *awsLag / 150}
	f, start := newInCloud(t, habits, *awsLag*6/5), time.Now()
	rules := on(kms.ActionUpdateTemplate, f.addTemplate("strict", o.Target{Type: keystore.TypeAWS, Group: "aws"}).ID)
	rules.Template.DeactivateOnRotation = new(true)
	f.must(rules)
	var keys []*o.Key
	for range *awsKeys {
		keys = append(keys, f.keyIn("strict", o.PreActivation))
	}
	for _, action := range []kms.Action{kms.ActionActivateManagedKey, kms.ActionRotateManagedKey, kms.ActionDeactivateManagedKey} {
		for _, key := range keys {
			f.check(f.cloud.Outage(key.Name))
			f.begin(action, key)
		}
		f.watch(keys)
		t.Logf("%3.0f s: %s is in sync for %d keys. AWS has throttled %d imports", time.Since(start).Seconds(), action, len(keys),
			f.cloud.Count("GetParametersForImport ThrottlingException"))
	}
	if made := f.cloud.Count("CreateKey"); made != 2*len(keys) {
		t.Errorf("AWS has %d keys for %d versions", made, 2*len(keys))
	}
	if denied := f.cloud.Count("DescribeKey AccessDeniedException"); denied != habits.DeniedKeys {
		t.Errorf("AWS has denied %d calls for %d foreign keys", denied, habits.DeniedKeys)
	}
}

// TestADeactivationReachesAWSWithinItsLag deactivates a key while AWS does not show yet that it was
// made or enabled. Meanwhile the node may forget what it has done.
func TestADeactivationReachesAWSWithinItsLag(t *testing.T) {
	t.Parallel()
	const lag = 700 * time.Millisecond
	restart := func(f inCloud) {
		f.stop()
		_, next := f.servicesOf(0)
		f.stop = f.run(next)
	}
	for name, test := range map[string]struct {
		expectedLag time.Duration
		forget      func(inCloud)
	}{
		"the same connection": {lag, func(inCloud) {}},
		"a restart":           {lag, restart},
		"new credentials": {lag, func(f inCloud) {
			renew := on(kms.ActionUpdateKeystore, f.store.ID)
			renew.Keystore.Credentials = &keystore.Credentials{ID: "other", Secret: "secret"}
			f.must(renew)
		}},
		"a restart, and more lag than expected": {lag / 10, restart},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newInCloud(t, localkms.Habits{Lag: lag}, test.expectedLag)
			key, isExpected := f.keyIn("aws", o.PreActivation), test.expectedLag >= lag
			if f.beginUntil(kms.ActionActivateManagedKey, key, "CreateKey"); isExpected {
				test.forget(f)
			}
			f.waitForKey(key.ID, "the import", func(*o.Key) bool { return f.cloud.Count("ImportKeyMaterial") > 0 })
			for round := range 2 {
				if round > 0 {
					f.waitForKey(key.ID, "AWS to show it", func(*o.Key) bool { return f.cloud.Key(key.Name, lag).State == "Disabled" })
					f.beginUntil(kms.ActionActivateManagedKey, key, "EnableKey")
				}
				test.forget(f)
				f.begin(kms.ActionDeactivateManagedKey, key)
				f.check(f.compare(f.waitForKey(key.ID, "the deactivation", (*o.Key).InSync)))
				if shown := f.cloud.Key(key.Name, lag); isExpected && shown.State != "Disabled" {
					t.Errorf("the key is in sync, and AWS shows %+v", shown)
				}
			}
			if made := f.cloud.Count("CreateKey"); made != 1 {
				t.Errorf("AWS has %d keys for one version", made)
			}
		})
	}
}

// TestDeniedKeysBlockNoKeystore has more denied keys than a node describes in one visit.
func TestDeniedKeysBlockNoKeystore(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newInCloud(t, localkms.Habits{DeniedKeys: 400, Delay: 100 * time.Millisecond}, time.Nanosecond)
	f.keyIn("aws", o.Active)
	if denied := f.cloud.Count("DescribeKey AccessDeniedException"); denied != 400 {
		t.Errorf("AWS has denied %d calls for 400 foreign keys", denied)
	}
	taken := f.newKey("aws")
	taken.Name = new(localkms.DeniedAlias)
	if held := f.must(on(kms.ActionActivateManagedKey, f.must(taken).Key.ID)).Key.Copies[0]; held.Status != keystore.StatusWrongKey {
		t.Errorf("a denied key has the name, and the copy is %+v", held)
	}
}

// TestAClosingKeystoreIsKeptWhileAWSLags deletes a keystore while AWS does not show its key.
func TestAClosingKeystoreIsKeptWhileAWSLags(t *testing.T) {
	t.Parallel()
	const lag = 300 * time.Millisecond
	f := newInCloud(t, localkms.Habits{Lag: lag}, lag)
	key, remove := f.keyIn("aws", o.PreActivation), on(kms.ActionDeleteKeystore, f.store.ID)
	f.beginUntil(kms.ActionActivateManagedKey, key, "ImportKeyMaterial")
	remove.Keystore.Mode = o.ModeDestroy
	if left := f.must(remove).Keystore; left != nil {
		t.Fatalf("the keystore is still there: %+v", left)
	}
	if got := f.cloud.Key("tumbler/"+kms.FormatID(key.ID)+"/1", 0); got.State != "PendingDeletion" {
		t.Errorf("AWS has %+v", got)
	}
}

// TestAKeyStaysEnabledWhileItMovesWithinAnAccount moves a key to a second keystore of the same
// account. That keystore needs some visits to find the copy, since it first looks at foreign keys.
func TestAKeyStaysEnabledWhileItMovesWithinAnAccount(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := newInCloud(t, localkms.Habits{DeniedKeys: 400, Delay: 100 * time.Millisecond}, time.Nanosecond)
	move := on(kms.ActionUpdateTemplate, f.addTemplate("moving", o.Target{Type: keystore.TypeAWS, Group: "aws"}).ID)
	key := f.keyIn("moving", o.Active)
	second := f.addKeystore("second", aws(&localkms.Server{URL: f.cloud.URL}))
	move.Template.Targets = &[]o.Target{{Type: keystore.TypeAWS, Group: "second"}}
	f.must(move)
	f.begin(kms.ActionAlignManagedKey, key)
	f.waitForKey(key.ID, "the move", func(k *o.Key) bool { return k.CopyIn(second.ID) != nil && k.InSync() })
	if disabled := f.cloud.Count("DisableKey"); disabled != 0 {
		t.Errorf("the key was disabled %d times", disabled)
	}
}
