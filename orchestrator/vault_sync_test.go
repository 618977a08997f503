package orchestrator_test

import (
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/testcluster"
)

// syncFixture has a vault whose keys are active in another cluster.
type syncFixture struct {
	*fixture
	other *otherCluster
	keys  []*o.Key
}

func newSyncFixture(t *testing.T, keys int) *syncFixture {
	f := &syncFixture{fixture: newFixture(t), other: newOtherCluster(t)}
	f.addKeystore("other", f.other.fields)
	for range keys {
		f.keys = append(f.keys, f.keyIn("other", o.PreActivation))
	}
	f.must(on(kms.ActionActivateManagedKey, f.keys[0].ID))
	f.syncAll() // so that every key has been in its keystore once
	return f
}

// onLook calls do whenever the other cluster is asked for a key, with the key's name.
func (f *syncFixture) onLook(do func(name string)) {
	f.other.before.Store(new(func(r *http.Request) {
		if path, isLook := strings.CutSuffix(r.URL.Path, "/metadata"); isLook {
			do(path[strings.LastIndex(path, "/")+1:])
		}
	}))
}

// answerSlowlyExceptFor lets the other cluster answer for one key at each tick of slow. looks
// counts these keys. The ticks are slow, so that a test can change a key before all others are
// answered, even on a busy machine.
func (f *syncFixture) answerSlowlyExceptFor(keys ...*o.Key) (looks *atomic.Int64, slow *time.Ticker) {
	looks, slow = new(atomic.Int64), time.NewTicker(200*time.Millisecond)
	f.onLook(func(name string) {
		if !slices.ContainsFunc(keys, func(k *o.Key) bool { return k.Name == name }) {
			looks.Add(1)
			<-slow.C
		}
	})
	return looks, slow
}

func (f *syncFixture) askForSync() { f.must(o.Request{Action: kms.ActionSyncVault, ID: f.vault}) }

func (f *syncFixture) syncAll() {
	f.askForSync()
	f.waitForVault("the end of the sync", func(v *o.Vault) bool { return v.SyncAsked == 0 })
}

func (f *syncFixture) waitForVault(what string, holds func(*o.Vault) bool) {
	f.t.Helper()
	f.waitForKey(f.keys[0].ID, what, func(*o.Key) bool {
		vault, err := f.service.Vault(f.t.Context(), f.manager, f.vault)
		f.check(err)
		return holds(vault)
	})
}

func (f *syncFixture) current(key *o.Key) *o.Key {
	return f.waitForKey(key.ID, "the key", func(*o.Key) bool { return true })
}

func TestASyncOfAllAsksForEveryKeyAndWritesNoneThatIsInSync(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 2*o.ConcurrentTurns)
	var seen sync.Map
	f.onLook(func(name string) { seen.Store(name, true) })
	f.cluster.Nodes[0].BeforePropose.Set(func(command fsm.Command) error {
		if change, ok := command.(*fsm.ChangeVaults); ok && change.Put[0].Kind == fsm.KindManagedKey {
			t.Errorf("the key %s is written", change.Put[0].Name)
		}
		return nil
	})
	asked := fsm.TimeOf(f.cluster.Now())
	f.syncAll()
	for _, key := range f.keys {
		key = f.current(key)
		if _, ok := seen.Load(key.Name); !ok || key.LastCheck(&key.Copies[0]) < asked {
			t.Errorf("the keystore was asked for %s: %t; its copy is %+v", key.Name, ok, key.Copies[0])
		}
	}
}

func TestASyncOfAllRemembersTheKeysThatFail(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 3)
	f.other.isDown.Store(true)
	asked := fsm.TimeOf(f.cluster.Now())
	f.syncAll()
	for _, key := range f.keys {
		if key = f.current(key); key.InSync() || !key.Copies[0].Pending || key.LastCheck(&key.Copies[0]) >= asked {
			t.Errorf("the keystore is away, and the copy is %+v", key.Copies[0])
		}
	}
	f.other.isDown.Store(false)
	f.syncAll() // at once, although the keystore has just failed
	for _, key := range f.keys {
		if key = f.current(key); !key.InSync() {
			t.Errorf("the keystore is back, and the copy is %+v", key.Copies[0])
		}
	}
}

// TestAChangeGoesBeforeASyncOfAll lets the keystore answer the sync slowly. A deactivation must not
// wait for the keys that the sync has left.
func TestAChangeGoesBeforeASyncOfAll(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 5*o.ConcurrentTurns)
	looks, slow := f.answerSlowlyExceptFor(f.keys[0])
	f.askForSync()
	f.waitForVault("the first keys", func(*o.Vault) bool { return looks.Load() > 0 })
	held := f.must(on(kms.ActionDeactivateManagedKey, f.keys[0].ID)).Key.Copies[0]
	if held.Status != keystore.StatusNotActive || int(looks.Load()) >= len(f.keys)-1 {
		t.Errorf("the sync has reached %d of %d keys, and the copy is %+v", looks.Load(), len(f.keys), held)
	}
	slow.Reset(time.Millisecond)
}

// TestAKeyHasOneTurnAtATime asks for a sync of all while a key is on its way to the keystore.
func TestAKeyHasOneTurnAtATime(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 4)
	var looks, others atomic.Int64
	key, goOn := f.keys[1], make(chan struct{})
	f.onLook(func(name string) {
		if name != key.Name {
			others.Add(1)
		} else if looks.Add(1) == 1 {
			<-goOn
		}
	})
	activate := on(kms.ActionActivateManagedKey, key.ID)
	activate.NoWait = true
	f.must(activate)
	f.waitForVault("the key's turn", func(*o.Vault) bool { return looks.Load() > 0 })
	f.askForSync()
	f.waitForVault("the other keys", func(*o.Vault) bool { return others.Load() >= 3 })
	f.keyIn("other", o.Active) // this takes much longer than a look
	if looks.Load() > 1 {
		t.Error("the key has had two turns at once")
	}
	close(goOn)
	f.waitForVault("the end of the sync", func(v *o.Vault) bool { return v.SyncAsked == 0 })
}

// TestAnotherNodeGoesOnWithASyncOfAll stops the node after it has stored its progress.
func TestAnotherNodeGoesOnWithASyncOfAll(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 5*o.ConcurrentTurns)
	var seen sync.Map
	slow := time.NewTicker(25 * time.Millisecond)
	f.onLook(func(name string) {
		<-slow.C
		seen.Store(name, true)
	})
	f.askForSync()
	f.waitForVault("some progress", func(v *o.Vault) bool { return v.SyncProgress.After != fsm.ID{} })
	f.stop()
	slow.Reset(time.Millisecond)
	_, second := f.servicesOf(1)
	f.advance(2 * time.Minute)
	f.run(second)
	f.waitForVault("the end of the sync", func(v *o.Vault) bool { return v.SyncAsked == 0 })
	for _, key := range f.keys {
		if _, ok := seen.Load(key.Name); !ok {
			t.Errorf("the sync has left out %s", key.Name)
		}
	}
}

// TestASyncOfAllThatIsAskedForDuringAnotherOneFollowsIt checks this with a key that the first sync
// has passed.
func TestASyncOfAllThatIsAskedForDuringAnotherOneFollowsIt(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 2)
	var looks atomic.Int64
	goOn := make(chan struct{})
	f.onLook(func(name string) {
		if name == f.keys[0].Name {
			looks.Add(1)
		} else {
			<-goOn
		}
	})
	f.askForSync()
	f.waitForVault("the progress of the first sync", func(v *o.Vault) bool { return v.SyncProgress.Keys == 1 })
	f.askForSync()
	close(goOn)
	f.waitForVault("the end of both syncs", func(v *o.Vault) bool { return v.SyncAsked == 0 })
	if looks.Load() != 2 {
		t.Errorf("the keystore was asked %d times for the key", looks.Load())
	}
}

func TestAForgedKeyDoesNotHoldUpASyncOfAll(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 3)
	f.stop()
	f.cluster.Nodes[0].EditStore(func(db *pebble.DB) error {
		return testcluster.EditRecord(db, slices.Concat([]byte{'v'}, f.keys[1].ID[:]), func(r *fsm.VaultRecord) { r.Tag[0]++ })
	})
	f.run(f.service)
	f.syncAll()
}

// TestADeactivationGoesBeforeTheKeysThatAreDue deactivates a key while the keystore answers
// slowly for the others.
func TestADeactivationGoesBeforeTheKeysThatAreDue(t *testing.T) {
	t.Parallel()
	for name, outage := range map[string]bool{"for their check": false, "after an outage": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newSyncFixture(t, 5*o.ConcurrentTurns)
			f.advance(5 * time.Hour)
			notDue := f.must(on(kms.ActionActivateManagedKey, f.keys[1].ID)).Key
			f.waitForKey(notDue.ID, "the activation", (*o.Key).InSync)
			f.other.isDown.Store(outage)
			for _, key := range f.keys {
				if outage && key.ID != notDue.ID {
					f.must(on(kms.ActionSyncManagedKey, key.ID))
				}
			}
			f.stop()
			f.advance(2 * time.Hour) // all other keys are due
			f.other.isDown.Store(false)
			looks, slow := f.answerSlowlyExceptFor(f.keys[0], notDue)
			f.run(f.service)
			f.waitForVault("the first keys", func(*o.Vault) bool { return looks.Load() > 1 })
			// f.keys[0] is somewhere in the line, maybe at its head. notDue would join it at its
			// end.
			for _, key := range []*o.Key{notDue, f.keys[0]} {
				if key := f.must(on(kms.ActionDeactivateManagedKey, key.ID)).Key; !key.InSync() || int(looks.Load()) >= len(f.keys)-o.ConcurrentTurns {
					t.Errorf("%d of %d keys had their turns before", looks.Load(), len(f.keys))
				}
			}
			slow.Reset(time.Millisecond)
		})
	}
}

func TestASyncOfAllWaitsForTheFirstAnswerOfAKeystoreThatHasFailed(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 4)
	f.other.isDown.Store(true)
	f.must(on(kms.ActionSyncManagedKey, f.keys[0].ID))
	late := time.After(2 * time.Second)
	answerLate := sync.OnceFunc(func() { <-late })
	f.onLook(func(string) { answerLate() })
	f.other.isDown.Store(false)
	f.syncAll()
	for _, key := range f.keys[1:] {
		if key = f.current(key); !key.InSync() {
			t.Errorf("the copy is %+v", key.Copies[0])
		}
	}
}

// TestARotationDuringASyncOfAllDoesNotCancelTheSync disables a copy by hand, which a rotation alone
// would not undo.
func TestARotationDuringASyncOfAllDoesNotCancelTheSync(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 1)
	key, looking := f.keys[0], make(chan struct{})
	f.check(f.other.disable(key.Name))
	var looks atomic.Int64
	f.other.before.Store(new(func(r *http.Request) {
		if looks.Add(1) == 1 {
			close(looking)
			<-r.Context().Done()
		}
	}))
	f.askForSync()
	<-looking
	f.must(on(kms.ActionRotateManagedKey, key.ID))
	f.waitForKey(key.ID, "the new version", func(k *o.Key) bool { return k.InUse == 2 && k.InSync() })
}

// TestALookThatIsGivenUpIsNoFailureOfTheKeystore changes a key while a sync of all waits for it.
// The keys after it must not fail.
func TestALookThatIsGivenUpIsNoFailureOfTheKeystore(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 4*o.ConcurrentTurns)
	first := slices.MinFunc(f.keys, func(a, b *o.Key) int { return slices.Compare(a.ID[:], b.ID[:]) })
	slow, looking := time.NewTicker(25*time.Millisecond), make(chan struct{})
	var hasHung atomic.Bool
	f.other.before.Store(new(func(r *http.Request) {
		if strings.Contains(r.URL.Path, first.Name) && !hasHung.Swap(true) {
			close(looking)
			<-r.Context().Done()
		}
		<-slow.C
	}))
	f.cluster.Nodes[0].BeforePropose.Set(func(command fsm.Command) error {
		if change, ok := command.(*fsm.ChangeVaults); ok && change.Put[0].Kind == fsm.KindManagedKey && change.Put[0].ID != first.ID {
			t.Errorf("the key %s is written", change.Put[0].Name)
		}
		return nil
	})
	f.askForSync()
	<-looking
	edit := on(kms.ActionUpdateManagedKey, first.ID)
	edit.Description = new("changed")
	f.must(edit)
	f.waitForVault("the end of the sync", func(v *o.Vault) bool { return v.SyncAsked == 0 })
}
