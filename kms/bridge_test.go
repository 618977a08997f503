package kms_test

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

var oldInstance, oldKeyID = fsm.ID{0xa}, fsm.ID{0xb}

const oldAPIKey = "the-api-key-of-the-old-service"

// bridged is a service with the copy of a root key, and a bridge to a server that unwraps what
// oldCiphertext returns. tests/operations has a whole cluster as the old service.
type bridged struct {
	*testService
	key      string
	old      kms.OldService
	unwraps  atomic.Int64
	status   atomic.Int64           // of the next answers to an unwrap; 0: the right one
	whenUsed atomic.Pointer[func()] // runs before the next unwrap is answered
}

// oldCiphertext has the form of the published service, whose first version has the id of the key.
func oldCiphertext(dataKey string, aad ...string) string {
	text, _ := json.Marshal(map[string]any{"handle": oldKeyID.String(), "version": "4.0.0", "iv": []byte(fmt.Sprint(aad)), "ciphertext": []byte(dataKey)})
	return base64.StdEncoding.EncodeToString(text)
}

func (b *bridged) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var in struct {
		Ciphertext []byte
		AAD        []string
	}
	var inside struct{ IV, Ciphertext []byte }
	switch {
	case r.URL.Path == "/identity/token" && r.FormValue("apikey") == oldAPIKey:
		fmt.Fprint(w, `{"access_token":"token","expires_in":3600}`)
	case r.Header.Get("Authorization") != "Bearer token" || r.Header.Get("Bluemix-Instance") != oldInstance.String():
		w.WriteHeader(http.StatusUnauthorized)
	case r.Method == http.MethodGet:
		fmt.Fprint(w, `{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json"}}`)
	default:
		b.unwraps.Add(1)
		if do := b.whenUsed.Swap(nil); do != nil {
			(*do)()
		}
		if status := b.status.Load(); status != 0 {
			w.WriteHeader(int(status))
		} else if json.NewDecoder(r.Body).Decode(&in) != nil || json.Unmarshal(in.Ciphertext, &inside) != nil || string(inside.IV) != fmt.Sprint(in.AAD) {
			http.Error(w, `{"resources":[{"reasons":[{"code":"UNPROCESSABLE_CIPHERTEXT_ERR"}]}]}`, http.StatusUnprocessableEntity)
		} else {
			_ = json.NewEncoder(w).Encode(map[string][]byte{"plaintext": inside.Ciphertext})
		}
	}
}

func oldRootKey() kms.OldKey {
	return kms.OldKey{ID: oldKeyID.String(), From: oldInstance.String(), State: kms.Active, NewKey: kms.NewKey{Name: "orders", Aliases: []string{"orders"}}}
}

func newBridged(t *testing.T) *bridged {
	t.Parallel()
	b := &bridged{testService: newTestService(t), key: oldKeyID.String()}
	server := httptest.NewTLSServer(b)
	t.Cleanup(server.Close)
	b.old = kms.OldService{Endpoint: server.URL, APIKey: oldAPIKey, CA: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))}
	b.must(b.service.CopyKey(t.Context(), b.manager, oldRootKey()))
	b.switchOn()
	return b
}

func (b *bridged) switchOn() {
	b.must(b.service.SwitchBridgeOn(b.t.Context(), b.manager, oldInstance.String(), b.old))
}

func (b *bridged) switchOff() {
	b.must(errorOf(b.service.SwitchBridgeOff(b.t.Context(), b.manager, oldInstance.String())))
}

// opens checks that the old ciphertext of a data key opens, with so many calls of the old service.
func (b *bridged) opens(dataKey string, calls int64, aad ...string) kms.Wrapped {
	b.t.Helper()
	before, out := b.unwraps.Load(), b.mustUnwrap(b.key, oldCiphertext(dataKey, aad...), aad...)
	require.Equal(b.t, []any{dataKey, calls}, []any{string(out.Plaintext), b.unwraps.Load() - before})
	return out
}

func (b *bridged) fails(ciphertext string, want *kms.Error, calls int64, aad ...string) {
	b.t.Helper()
	before := b.unwraps.Load()
	out, err := b.service.Unwrap(b.t.Context(), b.reader, b.key, ciphertext, aad)
	wantError(b.t, err, want)
	require.Equal(b.t, []any{kms.Wrapped{}, calls}, []any{out, b.unwraps.Load() - before})
}

func (b *bridged) migrationStatus() kms.MigrationStatus {
	status, err := b.service.MigrationStatus(b.t.Context(), b.reader, "")
	b.must(err)
	return status
}

func (b *bridged) records(prefix byte) (all [][]byte) {
	b.editStore(func(db *pebble.DB) error {
		iter, err := db.NewIter(nil)
		b.must(err)
		for iter.First(); iter.Valid(); iter.Next() {
			if prefix == 0 || iter.Key()[0] == prefix {
				all = append(all, append(bytes.Clone(iter.Key()), iter.Value()...))
			}
		}
		return iter.Close()
	})
	return all
}

func TestAnOldCiphertextNeedsTheOldServiceOnce(t *testing.T) {
	b := newBridged(t)
	const dataKey = "a data key of thirty-two bytes.."
	first := b.opens(dataKey, 1, "volume", "7")
	require.Contains(t, b.auditLog.last().Detail, "asks the old service")
	require.Equal(t, dataKey, string(b.mustUnwrap(b.key, first.Ciphertext, "volume", "7").Plaintext))
	require.Equal(t, []string{b.key, b.metadata(b.key).Version.ID}, []string{first.Version.ID, first.RewrappedVersion.ID})
	b.fails(first.Ciphertext, kms.ErrInvalidCiphertext, 0, "volume", "8")
	b.fails(oldCiphertext(dataKey, "volume", "7"), kms.ErrInvalidCiphertext, 1, "volume7")
	b.fails(strings.Repeat("A", 17<<10), kms.ErrInvalidCiphertext, 0)

	for _, secret := range []string{dataKey, oldAPIKey, oldCiphertext(dataKey, "volume", "7")[40:80]} {
		require.NotContains(t, string(bytes.Join(b.records(0), nil)), secret)
	}
	b.startRotation(order.Restricted)
	b.opens("in a rotation", 1)
	b.finishRotation()
	b.must(b.service.Rotate(t.Context(), b.manager, b.key, nil, nil))
	b.opens("under version 2", 1)

	b.switchOff()
	b.opens("in a rotation", 0)
	b.opens("under version 2", 0)
	require.Equal(t, b.metadata(b.key).Version.ID, b.opens(dataKey, 0, "volume", "7").RewrappedVersion.ID)
	b.fails(oldCiphertext(dataKey, "volume", "7"), kms.ErrInvalidCiphertext, 0, "volume", "8")
	rewrapped, err := b.service.Rewrap(t.Context(), b.reader, b.key, oldCiphertext("in a rotation"), nil)
	require.Equal(t, []any{nil, []byte(nil)}, []any{err, rewrapped.Plaintext})
}

// In Tumbler too, the ciphertexts of the first version have the id of the key.
func TestTheCopyOfAKeyTellsItsCiphertextsFromThoseOfTheOriginal(t *testing.T) {
	b, original := newBridged(t), newTestService(t)
	b.must(errorOf(original.service.CreateMany(t.Context(), original.manager, []kms.BulkKey{{ID: b.key, NewKey: kms.NewKey{Name: "orders"}}})))
	b.fails(original.mustWrap(b.key, nil).Ciphertext, kms.ErrInvalidCiphertext, 1)
}

func TestNoDataKeyIsAnsweredThatIsNotCommitted(t *testing.T) {
	b := newBridged(t)
	for _, failure := range []error{kms.ErrNoLeader, kms.ErrOutcomeUnknown} {
		b.node.BeforePropose.Set(func(fsm.Command) error { return failure })
		b.fails(oldCiphertext("one"), kms.ErrUnavailable, 1)
	}
	b.node.BeforePropose.Set(nil)

	b.must(b.service.SetDataKeyLimit(t.Context(), b.manager, 2))
	b.opens("one", 1)
	b.beforeNextCommand(func() { b.opens("two", 1) })
	b.fails(oldCiphertext("three"), kms.ErrBridgeLimit, 2)
	b.fails(oldCiphertext("three"), kms.ErrBridgeLimit, 0)
	b.opens("one", 0)
	b.must(b.service.SetDataKeyLimit(t.Context(), b.manager, 3))
	b.beforeNextCommand(func() { b.opens("three", 1) })
	b.opens("three", 2)
	require.EqualValues(t, 3, b.migrationStatus().DataKeys)
}

func TestTheStateOfTheKeyAndTheRolesHoldForOldCiphertexts(t *testing.T) {
	b, ctx := newBridged(t), t.Context()
	b.opens("known", 1)
	other, _ := kms.ParseID(b.mustCreate(kms.NewKey{}).ID)
	stranger := b.signInWith(fsm.Grant{Role: "Manager", Key: other})
	wantError(t, errorOf(b.service.Unwrap(ctx, stranger, b.key, oldCiphertext("new"), nil)), kms.ErrForbidden)

	disable := func() { b.must(b.service.Disable(ctx, b.manager, b.key)) }
	enable := func() { b.advance(time.Minute); b.must(b.service.Enable(ctx, b.manager, b.key)) }
	b.whenUsed.Store(&disable)
	b.fails(oldCiphertext("new"), kms.ErrKeyState, 1)
	b.fails(oldCiphertext("new"), kms.ErrKeyState, 0)
	b.fails(oldCiphertext("known"), kms.ErrKeyState, 0)
	wantError(t, errorOf(b.service.RememberCiphertext(ctx, b.reader, b.key, oldCiphertext("known"), nil)), kms.ErrKeyState)
	enable()
	b.beforeNextCommand(disable)
	b.fails(oldCiphertext("new"), kms.ErrKeyState, 1)
	enable()

	b.must(b.service.Rotate(ctx, b.manager, b.key, nil, nil))
	b.must(errorOf(b.service.SetMinVersion(ctx, b.manager, b.key, 2)))
	b.fails(oldCiphertext("known"), kms.ErrVersionDisabled, 0)
	_, err := b.node.Propose(ctx, &fsm.TrimKey{Key: oldKeyID, Below: 2, At: fsm.TimeOf(b.cluster.Now())})
	require.ErrorIs(t, err, fsm.ErrKeyState)
	b.must(errorOf(b.service.SetMinVersion(ctx, b.manager, b.key, 1)))

	b.must(errorOf(b.service.Delete(ctx, b.manager, b.key, false)))
	b.advance(time.Minute)
	b.must(errorOf(b.service.Restore(ctx, b.manager, b.key)))
	b.opens("known", 0)
	b.must(errorOf(b.service.Delete(ctx, b.manager, b.key, false)))
	b.advance(5 * time.Hour)
	b.purger, b.reader = b.signIn(kms.RoleKeyPurge), b.signIn(kms.RoleReader)
	b.must(errorOf(b.service.Purge(ctx, b.purger, b.key)))
	b.cluster.MustPropose(&fsm.SweepPurged{Limit: 10})
	require.Empty(t, b.records('J'))
	status := b.migrationStatus()
	require.Equal(t, []int{0, 0, 0}, []int{int(status.DataKeys), len(status.Keys), len(b.records('I'))})
}

func TestADataKeyMovesToTheCurrentVersion(t *testing.T) {
	b, ctx := newBridged(t), t.Context()
	for _, dataKey := range []string{"unwrapped", "listed", "quarantined"} {
		b.opens(dataKey, 1)
	}
	view := b.cluster.View()
	require.EqualValues(t, 1, view.NewKeys(view.Index()-1).Count, "an extra backup must follow")
	view.Close()
	b.must(b.service.Rotate(ctx, b.manager, b.key, nil, nil))
	b.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrDiskSpace })
	b.opens("unwrapped", 0)
	wantError(t, errorOf(b.service.RememberCiphertext(ctx, b.reader, b.key, oldCiphertext("listed"), nil)), kms.ErrDiskSpace)
	b.node.BeforePropose.Set(nil)
	b.opens("unwrapped", 0)
	b.must(errorOf(b.service.RememberCiphertext(ctx, b.reader, b.key, oldCiphertext("listed"), nil)))
	require.Equal(t, []fsm.VersionCount{{Number: 1, DataKeys: 1}, {Number: 2, DataKeys: 2}}, b.migrationStatus().Keys[0].Use.Versions)

	b.cluster.Quarantine(b.key)
	b.switchOff()
	b.fails(oldCiphertext("quarantined"), kms.ErrQuarantined, 0)
	b.switchOn()
	b.opens("quarantined", 1)
	b.must(errorOf(b.service.SetMinVersion(ctx, b.manager, b.key, 2)))
	for _, dataKey := range []string{"unwrapped", "listed", "quarantined"} {
		b.opens(dataKey, 0)
	}
	status := b.migrationStatus()
	require.Equal(t, []any{uint64(3), []fsm.VersionCount{{Number: 2, DataKeys: 3}}}, []any{status.DataKeys, status.Keys[0].Use.Versions})
}

func TestTheStatusCountsTheCallsThatNeededTheOldService(t *testing.T) {
	b, ctx := newBridged(t), t.Context()
	b.must(b.service.ProveBridge(ctx, b.manager, b.key, oldCiphertext("proof"), []byte("proof")))
	wantError(t, b.service.ProveBridge(ctx, b.manager, b.key, oldCiphertext("proof"), []byte("other")), kms.ErrInvalidCiphertext)
	for _, wantKnown := range []bool{false, true} {
		wasKnown, err := b.service.RememberCiphertext(ctx, b.reader, "orders", oldCiphertext("listed"), nil)
		require.Equal(t, []any{wantKnown, nil}, []any{wasKnown, err})
	}
	first := fsm.Tally{Count: 1, Last: fsm.TimeOf(b.cluster.Now())}
	b.opens("listed", 0)
	b.fails("no ciphertext", kms.ErrInvalidCiphertext, 1)
	require.Equal(t, fsm.BridgeUse{Key: oldKeyID, Versions: []fsm.VersionCount{{Number: 1, DataKeys: 1}}, Listed: first}, b.migrationStatus().Keys[0].Use)

	b.opens("served", 1)
	b.advance(time.Minute)
	// A client must not take the refusal of the bridge's API key for that of its own.
	for status, want := range map[int]*kms.Error{503: kms.ErrOldServiceAway, 403: kms.ErrOldServiceRefused, 400: kms.ErrOldServiceRefused, 200: kms.ErrOldServiceRefused} {
		b.status.Store(int64(status))
		b.fails(oldCiphertext("failed"), want, 1)
	}
	b.switchOff()
	b.fails(oldCiphertext("failed"), kms.ErrInvalidCiphertext, 0)
	wantError(t, errorOf(b.service.RememberCiphertext(ctx, b.reader, b.key, oldCiphertext("failed"), nil)), kms.ErrInvalidCiphertext)
	want := fsm.BridgeUse{
		Key: oldKeyID, Versions: []fsm.VersionCount{{Number: 1, DataKeys: 2}}, Served: first, Listed: first, Failed: fsm.Tally{Count: 6, Last: fsm.TimeOf(b.cluster.Now())},
	}
	for range 3 {
		require.Equal(t, want, b.migrationStatus().Keys[0].Use)
		b.must(b.service.SaveBridgeFailures(ctx))
	}
	view := b.cluster.View()
	defer view.Close()
	saved, err := view.BridgeUse(oldKeyID)
	require.Equal(t, []any{want, nil}, []any{saved, err})
}

func TestACallThatItsProgramGivesUpCountsAsFailed(t *testing.T) {
	b := newBridged(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	b.status.Store(http.StatusServiceUnavailable)
	b.whenUsed.Store(new(func() { cancel() }))
	require.Error(t, errorOf(b.service.Unwrap(ctx, b.reader, b.key, oldCiphertext("one"), nil)))
	require.EqualValues(t, 1, b.migrationStatus().Keys[0].Use.Failed.Count)
}

func TestAChangedDiskGivesNoOtherDataKeyAndRedirectsNoBridge(t *testing.T) {
	b := newBridged(t)
	b.opens("one", 1)
	b.opens("two", 1)
	const nameSize = 1 + 16 + 32
	stored := b.records('J')
	b.editStore(func(db *pebble.DB) error { return db.Set(stored[0][:nameSize], stored[1][nameSize:], pebble.NoSync) })
	b.editStore(func(db *pebble.DB) error { return db.Set(stored[1][:nameSize], stored[0][nameSize:], pebble.NoSync) })
	b.fails(oldCiphertext("one"), kms.ErrRecordNotAuthentic, 0)

	b.switchOn()
	editRecord(b.testService, 'H', oldInstance, func(r *fsm.Bridge) { r.Sealed[40] ^= 1 })
	b.fails(oldCiphertext("three"), kms.ErrRecordNotAuthentic, 0)

	own := b.mustCreate(kms.NewKey{})
	id, _ := kms.ParseID(own.ID)
	b.switchOn()
	editRecord(b.testService, 'k', id, func(k *fsm.Key) { k.CopiedFrom = oldInstance })
	b.key = own.ID
	b.fails(oldCiphertext("three"), kms.ErrRecordNotAuthentic, 0)
}

func TestABridgeIsStoredOnlyIfItWorks(t *testing.T) {
	b, ctx := newBridged(t), t.Context()
	for want, change := range map[*kms.Error]func(*kms.OldService){
		kms.ErrOldServiceRefused: func(o *kms.OldService) { o.APIKey = "wrong" },
		kms.ErrInvalidField:      func(o *kms.OldService) { o.Endpoint = strings.Replace(o.Endpoint, "https", "http", 1) },
	} {
		old := b.old
		change(&old)
		wantError(t, b.service.SwitchBridgeOn(ctx, b.manager, oldInstance.String(), old), want)
	}
	wantError(t, b.service.SwitchBridgeOn(ctx, b.manager, instance.String(), b.old), kms.ErrInvalidField)
	b.opens("still", 1)
	systemKeys := func() uint64 {
		b.cluster.MustPropose(&fsm.SweepPurged{Limit: 10})
		view := b.cluster.View()
		defer view.Close()
		return view.Cluster().KeyCounts[fsm.ClassSystem-1]
	}
	on := systemKeys()
	b.switchOn()
	require.Equal(t, on, systemKeys())
	b.switchOff()
	require.Equal(t, on-1, systemKeys(), "the key that encrypts the API key is purged")
}

func TestASlowOldServiceHoldsUpOnlySomeCalls(t *testing.T) {
	b := newBridged(t)
	b.opens("known", 1)
	waiting := make(chan struct{}, 32)
	silent := httptest.NewTLSServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		_ = r.ParseForm() // so that the server notices the end of the request
		waiting <- struct{}{}
		<-r.Context().Done()
	}))
	defer silent.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	old, errs := b.old, make(chan error, 32)
	old.Endpoint = silent.URL
	for range 32 {
		go func() { errs <- b.service.SwitchBridgeOn(ctx, b.manager, oldInstance.String(), old) }()
	}
	for range 32 {
		select {
		case <-waiting:
		case err := <-errs:
			t.Fatal(err)
		}
	}
	b.fails(oldCiphertext("new"), kms.ErrTooManyRequests, 0)
	b.opens("known", 0)
	cancel()
	for range 32 {
		wantError(t, <-errs, kms.ErrOldServiceAway)
	}
	b.opens("new", 1)
}

func TestAKeyIsCopiedWholeOrNotAtAll(t *testing.T) {
	b, ctx := newBridged(t), t.Context()
	const crn = "crn:v1:example:private:postgres:eu:::database:orders"
	second := func(change func(*kms.OldKey)) kms.OldKey {
		k := oldRootKey()
		k.ID, k.Aliases, k.State, k.Registrations = fsm.ID{0xc}.String(), nil, kms.Suspended, []kms.NewRegistration{{Resource: crn}}
		change(&k)
		return k
	}
	for _, c := range []struct {
		change func(*kms.OldKey)
		want   *kms.Error
	}{
		{func(k *kms.OldKey) { k.ID = b.key }, kms.ErrKeyExists},
		{func(k *kms.OldKey) { k.Aliases = []string{"orders"} }, kms.ErrAliasTaken},
		{func(k *kms.OldKey) { k.ID = "" }, kms.ErrInvalidField},
		{func(k *kms.OldKey) { k.State = kms.Destroyed }, kms.ErrInvalidField},
		{func(k *kms.OldKey) { k.Payload = make([]byte, 32) }, kms.ErrInvalidField},
		{func(k *kms.OldKey) { k.Extractable, k.Registrations = true, nil }, kms.ErrInvalidField},
		{func(k *kms.OldKey) { k.Registrations = append(k.Registrations, k.Registrations...) }, kms.ErrInvalidField},
	} {
		for _, dryRun := range []bool{true, false} {
			k := second(c.change)
			k.DryRun = dryRun
			wantError(t, b.service.CopyKey(ctx, b.manager, k), c.want)
		}
	}
	for _, dryRun := range []bool{true, false} {
		b.must(b.service.CopyKey(ctx, b.manager, second(func(k *kms.OldKey) { k.DryRun = dryRun })))
	}
	k := b.metadata(fsm.ID{0xc}.String())
	require.Equal(t, []any{kms.Suspended, oldInstance.String(), crn, k.Version}, []any{k.State, k.CopiedFrom, k.Registrations[0].Resource, k.Registrations[0].KeyVersion})

	early := newServiceWithoutCallers(t, testcluster.Options{FeatureLevel: fsm.MigrationLevel - 1}, kms.Config{RetryTimeout: time.Minute})
	wantError(t, early.service.CopyKey(ctx, early.signIn(kms.RoleManager), oldRootKey()), kms.ErrTooEarly)
}
