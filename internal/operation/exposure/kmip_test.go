package exposure_test

import (
	"bytes"
	"testing"
	"time"

	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
)

func TestAKMIPObjectIsNewOnlyAfterItsRootKeyAndItsClients(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	adapters, identity := store.New(f.kms), kc.NewIdentity("client", time.Now().AddDate(1, 0, 0))
	do := func(operation store.Operation, payload ...ttlv.Item) ttlv.Item {
		request := store.Request{Operation: operation, Payload: ttlv.Structure(ttlv.RequestPayload, payload...), Room: 1 << 20, Placeholder: new(string)}
		return must(adapters.Do(ctx, kms.Caller{}, store.NewClient(identity.Leaf), request))
	}
	create := func() ttlv.Item { return do(store.Create, kc.NewAESKey()...).Field(ttlv.UniqueIdentifier) }
	register := func() { must(adapters.AddCertificate(ctx, f.caller(), "db", "client", identity.PEM)) }
	registerAgain := func() {
		f.check(adapters.DeleteCertificate(ctx, f.caller(), "db", "client"))
		register()
	}
	rotateRootKey := func() { f.check(f.kms.Rotate(ctx, f.caller(), "root", nil, nil)) }
	must(f.kms.Create(ctx, f.caller(), kms.NewKey{Name: "root", Aliases: []string{"root"}}))
	must(adapters.CreateAdapter(ctx, f.caller(), store.NewAdapter{Name: "db", RootKey: "root"}))
	register()
	first := create()
	value := kc.Material(do(store.Get, first))

	f.lockOut()
	view := f.View()
	defer view.Close()
	if r := view.Retirement(); r.OldestTagVersion() == 1 || r.Untagged != 0 || !bytes.Equal(kc.Material(do(store.Get, first)), value) {
		t.Fatalf("the old tags still count, or the object has another value: %+v", r)
	}
	f.expect("after the lockout", "1 kmip-client, 1 key, 1 kmip-object, 1 backup")
	registerAgain()
	create()
	f.expect("with a new client under the stolen root key", "1 key, 2 kmip-object, 1 backup")
	rotateRootKey()
	create()
	f.expect("with a new client and a new root key", "1 key-versions, 2 kmip-object, 1 backup")
	do(store.Destroy, first)
	f.expect("after a Destroy", "1 key-versions, 1 kmip-object, 1 backup")

	f.lockOut()
	rotateRootKey()
	create()
	f.expect("with a new root key, and a client from before a second break-in", "1 kmip-client, 1 key-versions, 3 kmip-object, 1 backup")
}
