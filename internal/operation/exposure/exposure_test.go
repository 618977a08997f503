package exposure_test

import (
	"context"
	"crypto/sha256"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"tumbler/api/client"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/operation/exposure"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/issuer"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

type fixture struct {
	*testcluster.Cluster
	t      *testing.T
	kms    *kms.Service
	tokens *ep11.Service
	vaults *o.Service
}

// anyCredentials is a keystore that accepts all credentials. No key is distributed to it.
type anyCredentials struct{ keystore.Keystore }

func (anyCredentials) Ping(context.Context) error { return nil }
func (anyCredentials) Close() error               { return nil }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newFixture(t *testing.T) *fixture {
	t.Parallel()
	f := &fixture{t: t, Cluster: testcluster.New(t, testcluster.Options{})}
	open := func(keystore.Connection, keystore.Credentials) (keystore.Keystore, error) {
		return anyCredentials{}, nil
	}
	all := services.New(t, f.Nodes[0], services.Config{
		KMS:          kms.Config{RetryTimeout: time.Minute},
		Orchestrator: o.Config{Open: open},
	})
	f.kms, f.tokens, f.vaults = all.KMS, all.EP11, all.Orchestrator
	f.caller() // creates Tumbler's own keys
	return f
}

func (f *fixture) check(errs ...error) {
	f.t.Helper()
	if err := errors.Join(errs...); err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) caller() kms.Caller {
	return f.SignIn(f.t.Context(), f.kms, f.APIKey)
}

func (f *fixture) rotate(policy order.RetiredKeyPolicy) {
	f.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = policy })
	f.AdvanceTo(fsm.StateComplete)
}

func (f *fixture) replaceOwnKeys() {
	f.check(f.kms.ReplaceOwnKeys(f.t.Context(), f.tokens.RehashPINs, f.vaults.ReplaceKEKs))
}

// replaceAPIKeys lets the administrators order a Manager, which deletes the listed API keys.
func (f *fixture) replaceAPIKeys() {
	f.orderManager()
	f.NewAPIKey(fsm.Grant{Role: "Reader"})
	f.deleteListedAPIKeys()
}

func (f *fixture) orderManager() {
	key, secret, err := order.NewAPIKey("new")
	f.check(err)
	f.caller() // replaces the record key
	submit := f.Order(order.GrantAPIKey, func(o *order.Order) { o.Subject.APIKey = must(key.Encode()) })
	submit.Tag = must(f.kms.TagGrant(f.t.Context(), *must(order.DecodeSignedOrder(submit.Order)), submit.At))
	view := f.View()
	defer view.Close()
	submit.RecordKey = view.Retirement().RecordKey
	f.MustPropose(submit)
	f.APIKey = secret
}

func (f *fixture) deleteListedAPIKeys() {
	for _, item := range f.list("api-key", "").Groups[0].Items {
		_, _, err := f.kms.DeleteAPIKey(f.t.Context(), f.caller(), item.ID)
		f.check(err)
	}
}

func (f *fixture) lockOut() {
	f.rotate(order.AfterBreakIn)
	f.replaceOwnKeys()
	f.replaceAPIKeys()
	f.cleanUp()
}

func (f *fixture) cleanUp() {
	f.MustPropose(&fsm.StartCleanup{At: 1})
	view := f.View()
	defer view.Close()
	f.MustPropose(&fsm.FinishCleanup{Index: view.Cleanup().Index, At: 1})
}

func (f *fixture) list(kind, after string) client.Exposure {
	view := f.View()
	defer view.Close()
	return must(exposure.List(f.t.Context(), view, exposure.Query{Kind: kind, After: after, Now: 10}))
}

func (f *fixture) expect(when, want string) {
	f.t.Helper()
	var got []string
	for _, g := range f.list("", "").Groups {
		got = append(got, fmt.Sprint(g.Count, " ", g.Kind))
	}
	if strings.Join(got, ", ") != want {
		f.t.Fatalf("%s the list has %q, want %q", when, got, want)
	}
}

func (f *fixture) backupNeeded() uint64 {
	view := f.View()
	defer view.Close()
	return view.Cluster().BackupNeeded
}

func TestOnlyWhatFollowsTheLockoutIsRenewed(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	key := fmt.Sprint(must(f.kms.Create(ctx, f.caller(), kms.NewKey{Name: "orders"})).ID)
	rotateKey := func() { f.check(f.kms.Rotate(ctx, f.caller(), key, nil, nil)) }
	f.rotate(order.AfterBreakIn)
	f.NewAPIKey(fsm.Grant{Role: "Manager"})
	f.expect("after a stolen API key has made another", "2 api-key, 1 own-keys, 1 key, 1 clean-up, 1 backup")
	f.cleanUp() // too early: the own keys are not replaced
	atCutover := f.backupNeeded()
	if f.replaceOwnKeys(); atCutover == 0 || f.backupNeeded() == atCutover {
		t.Error("no backup follows the cutover, or the replacement of the own keys")
	}
	rotateKey()
	f.replaceAPIKeys()
	f.MustPropose(&fsm.NoteBackup{Index: f.backupNeeded() - 1})
	f.expect("with a version and a backup from before the lockout", "1 key, 1 clean-up, 1 backup")
	f.cleanUp()
	rotateKey()
	f.MustPropose(&fsm.NoteBackup{Index: f.backupNeeded()})
	must(f.kms.SetMinVersion(ctx, f.caller(), key, 2))
	f.expect("with a new version", "1 key-versions")
	must(f.kms.SetMinVersion(ctx, f.caller(), key, 3))
	f.rotate(order.Keep)
	f.MustPropose(&fsm.CreateToken{Token: fsm.TokenRecord{ID: fsm.ID{1}, Hash: [32]byte{1}, Expires: 20}})
	f.expect("after the clean-up and a routine rotation", "")

	f.rotate(order.AfterBreakIn)
	f.replaceAPIKeys()
	rotateKey()
	f.replaceOwnKeys()
	f.expect("after a second break-in", "1 join-token, 1 retired-key, 1 key, 1 clean-up, 1 backup")
	if !f.list("", "").LockedOut {
		t.Error("the replacement of the own keys has not completed the lockout")
	}
}

func TestAnExpiredKeyWithARenewedVersionIsNotToBeDeleted(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	end := time.Now().AddDate(1, 0, 0)
	key := must(f.kms.Create(ctx, f.caller(), kms.NewKey{Name: "orders", Expires: end}))
	f.lockOut()
	f.check(f.kms.Rotate(ctx, f.caller(), fmt.Sprint(key.ID), nil, nil))
	view := f.View()
	defer view.Close()
	list := must(exposure.List(ctx, view, exposure.Query{Now: fsm.TimeOf(end.Add(time.Hour))}))
	if got := list.Groups[0]; got.Kind != "key-versions" {
		t.Errorf("the list begins with %+v", got)
	}
}

func TestABridgeIsRenewedByNewSettings(t *testing.T) {
	f := newFixture(t)
	old := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"access_token":"token","metadata":{"collectionType":"keys"}}`)
	}))
	defer old.Close()
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: old.Certificate().Raw})
	switchOn := func() {
		f.check(f.kms.SwitchBridgeOn(t.Context(), f.caller(), fsm.ID{7}.String(), kms.OldService{Endpoint: old.URL, CA: string(ca), APIKey: "secret"}))
	}
	switchOn()
	f.lockOut()
	f.expect("after the lockout", "1 bridge, 1 backup")
	switchOn()
	f.expect("with new settings", "1 backup")
}

func TestTheSamePINAndACopyRenewNothing(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	old, other := []byte("old PIN"), []byte("other PIN")
	must(f.tokens.CreateToken(ctx, f.caller(), ep11.NewToken{ID: kms.NewID(), Label: "web", OfficerPIN: old, UserPIN: old}))
	setPIN := func(pin []byte) ep11.Login {
		change := ep11.PINChange{Request: kms.NewID(), New: pin}
		return ep11.Login{Token: "web", Ticket: must(f.tokens.SetPIN(ctx, f.caller(), "web", ck.NormalUser, old, change))}
	}
	create := func(login ep11.Login, n ep11.NewObject) fsm.ID {
		n.ID = kms.NewID()
		return must(f.tokens.CreateObjects(ctx, f.caller(), login, []ep11.NewObject{n}))[0].ID
	}
	certificate := ep11.NewObject{Attributes: ck.Template{
		ck.CKA_CLASS: ck.Number(ck.CKO_CERTIFICATE), ck.CKA_CERTIFICATE_TYPE: ck.Number(0), ck.CKA_VALUE: {1},
	}}
	first := create(setPIN(old), certificate)
	f.lockOut()
	create(setPIN(old), ep11.NewObject{CopyOf: first})
	f.expect("with the same PIN and a copy", "1 pin, 1 so-pin, 2 token-object, 1 backup")
	create(setPIN(other), certificate)
	f.expect("with another PIN and a new object", "1 so-pin, 2 token-object, 1 backup")
	if c := f.list("token-object", "").Groups[0].Items[0].Command; strings.Contains(c, "delete") {
		t.Errorf("`%s` can destroy the new object", c)
	}
	f.lockOut()
	f.expect("after a second break-in", "1 pin, 1 so-pin, 3 token-object, 1 backup")
}

func TestAManagedKeyIsNewOnlyAfterTheCredentialsOfItsVault(t *testing.T) {
	f := newFixture(t)
	change := func(action kms.Action, id fsm.ID, name string, r o.Request) o.Result {
		r.Action, r.ID, r.Name, r.ETag, r.NoWait = action, kms.FormatID(id), &name, "*", true
		return must(f.vaults.Change(t.Context(), f.caller(), r))
	}
	withSecret := func(secret string) o.Request {
		return o.Request{Keystore: o.KeystoreFields{Type: keystore.TypeAWS, Credentials: &keystore.Credentials{Secret: secret}}}
	}
	vault := change(kms.ActionCreateVault, fsm.ID{}, "shop", o.Request{}).Vault.ID
	store := change(kms.ActionCreateKeystore, vault, "aws", withSecret("old")).Keystore.ID
	targets := []o.Target{{Type: keystore.TypeAWS, Group: o.DefaultGroup}}
	change(kms.ActionCreateTemplate, vault, "all", o.Request{Template: o.TemplateFields{Targets: &targets}})
	newKey := o.Request{Key: o.KeyFields{Template: "all"}}
	change(kms.ActionCreateManagedKey, vault, "first", newKey)
	f.lockOut()
	change(kms.ActionUpdateKeystore, store, "aws", withSecret("old"))
	change(kms.ActionCreateManagedKey, vault, "second", newKey)
	f.expect("with the same credentials", "1 keystore, 2 managed-key, 1 backup")
	change(kms.ActionUpdateKeystore, store, "aws", withSecret("new"))
	change(kms.ActionCreateManagedKey, vault, "third", newKey)
	f.rotate(order.Destroy)
	f.replaceOwnKeys()
	f.expect("with new credentials, sealed again", "2 managed-key, 1 backup")

	f.lockOut()
	f.damageCredentials(store)
	change(kms.ActionUpdateKeystore, store, "aws", withSecret("new"))
	f.expect("with the same credentials in place of damaged ones", "1 keystore, 3 managed-key, 1 backup")
	change(kms.ActionUpdateKeystore, store, "aws", withSecret("newer"))
	f.expect("with other credentials after those", "3 managed-key, 1 backup")
}

// damageCredentials changes the sealed credentials of a keystore, and gives the record a valid tag.
func (f *fixture) damageCredentials(store fsm.ID) {
	view := f.View()
	defer view.Close()
	record := must(view.VaultRecord(store))
	var k o.Keystore
	f.check(cbor.Unmarshal(record.Body, &k))
	k.SealedCredentials[len(k.SealedCredentials)-1] ^= 1
	record.Body, record.Revision = must(cbor.Marshal(k)), record.Revision+1

	name := sha256.Sum256([]byte("tumbler/v1/record-authentication-key"))
	key := must(view.Key(fsm.ID(name[:16])))
	v := key.CurrentVersion()
	blob := cryptounit.KeyBlob{Key: key.ID, Version: v.Number, Attributes: v.MaterialID[:]}
	blob.Blob = must(view.Blob(view.CurrentEpoch(), v.BlobNumber)).Blob
	record.Tag = fsm.AuthTag(must(f.Nodes[0].Unit.MAC(blob, record.AuthenticatedData()))[0])
	change := &fsm.ChangeVaults{At: fsm.TimeOf(f.Now()), Put: []fsm.VaultRecord{record}}
	change.RecordKey = view.Retirement().RecordKey
	f.MustPropose(change)
}

func TestPagesHaveEachKeyOnce(t *testing.T) {
	f := newFixture(t)
	f.rotate(order.AfterBreakIn)
	f.CreateKeys(1, 5002, 32)
	f.expect("with many keys", "1 api-key, 1 own-keys, 5002 key, 1 clean-up, 1 backup")
	first := f.list("key", "")
	second := f.list("key", first.Next)
	a, b := first.Groups[0].Items, second.Groups[0].Items
	if len(a) != 5000 || len(b) != 2 || a[4999].ID >= b[0].ID || second.Next != "" {
		t.Errorf("the first page has %d keys up to %s, and the second is %+v", len(a), first.Next, second)
	}
	view, q := f.View(), exposure.Query{Kind: "key"}
	defer view.Close()
	full := must(exposure.Page(t.Context(), view, q, "start"))
	rest := must(exposure.Page(t.Context(), view, q, full.NextCursor))
	if full.Groups[0].Count != 5000 || !slices.Equal(rest.Groups[0].Items, b) || rest.Records > 10 || rest.NextCursor != "" {
		t.Errorf("with a cursor the first page counts %d keys, and the second is %+v", full.Groups[0].Count, rest)
	}
}

func TestASubkeyFromBeforeTheCutoverIsExposed(t *testing.T) {
	f := newFixture(t)
	generate := func() (key cryptounit.HeldKey) {
		f.check(f.tokens.Use(t.Context(), f.caller(), kms.ActionEncrypt, "", func(u cryptounit.EP11) (err error) {
			aes := ck.Mechanism{Type: mechanism.Number("CKM_AES_KEY_GEN")}
			key, err = u.Generate(aes, ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
			return err
		}))
		return key
	}
	isListed := func() bool { return len(f.list("subkey", "").Groups) > 0 }
	f.rotate(order.AfterBreakIn)
	held := generate()
	if isListed() {
		t.Error("a subkey from after the cutover is listed")
	}
	f.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn })
	f.AdvanceTo(fsm.StateRewrapping)
	must(f.tokens.Rewrap(t.Context(), f.caller(), held.Blob))
	f.AdvanceTo(fsm.StateComplete)
	if f.rotate(order.Keep); !isListed() {
		t.Error("the subkey that was stored under the stolen master key is not listed")
	}
	if f.rotate(order.Destroy); isListed() {
		t.Error("the advised rotation does not end that")
	}
}

func TestTheIntruderKeepsNoWayInThroughARule(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	keys := fsm.Issuer{Keys: issuer.Start(t).Keys()}
	newRule := func(by kms.Caller, name, issuerName string) {
		key, _ := f.NewAPIKey(fsm.Grant{Role: "Reader"})
		f.check(f.kms.CreateSignInRule(ctx, by, name, fsm.SignInRule{Issuer: issuerName, Audience: "a", Subject: "s", APIKey: key.ID}))
	}
	f.check(f.kms.PutIssuer(ctx, f.caller(), "old", keys, false))
	f.rotate(order.AfterBreakIn)
	f.replaceOwnKeys()
	intruder := f.caller()
	f.orderManager()
	f.check(f.kms.PutIssuer(ctx, f.caller(), "new", keys, false))
	newRule(f.caller(), "sound", "new")
	f.expect("with a new issuer and its rule", "1 api-key, 1 issuer, 1 clean-up, 1 backup")
	newRule(f.caller(), "old-issuer", "old")
	f.expect("with a rule for the old issuer", "2 api-key, 1 issuer, 1 clean-up, 1 backup")
	newRule(intruder, "intruder", "new")
	f.expect("with a rule of the intruder", "3 api-key, 1 issuer, 1 clean-up, 1 backup")
	f.check(f.kms.PutIssuer(ctx, intruder, "new", keys, true))
	f.expect("when the intruder has replaced an issuer", "4 api-key, 2 issuer, 1 clean-up, 1 backup")

	f.deleteListedAPIKeys()
	f.check(f.kms.PutIssuer(ctx, f.caller(), "new", keys, true))
	before := f.backupNeeded()
	must(f.kms.DeleteIssuer(ctx, f.caller(), "old"))
	f.expect("without the issuers", "1 clean-up, 1 backup")
	if f.backupNeeded() == before {
		t.Error("the lockout has not waited for the last issuer")
	}
}

func TestManyStolenAPIKeysAreListed(t *testing.T) {
	f := newFixture(t)
	for range 99 {
		f.NewAPIKey(fsm.Grant{Role: "Reader"})
	}
	f.rotate(order.AfterBreakIn)
	for _, g := range f.list("", "").Groups {
		if g.Kind == "api-key" && g.Count != 100 {
			t.Errorf("the summary counts %d API keys, not 100", g.Count)
		}
	}
	all := f.list("api-key", "").Groups[0].Items
	if rest := f.list("api-key", all[89].ID).Groups[0].Items; len(rest) != 10 || rest[0] != all[90] {
		t.Errorf("after 90 of %d API keys follow %v", len(all), rest)
	}
}
