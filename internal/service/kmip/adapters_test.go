package kmip_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
)

func TestABadAdapterCertificateOrKeyIsNotCreated(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	manager := f.manager()
	must(f.keys.Create(ctx, manager, kms.NewKey{Name: "disabled", Aliases: []string{"disabled"}}))
	require.NoError(t, f.keys.Disable(ctx, manager, "disabled"))
	adapter := func(name, description, rootKey string) error {
		return errorOf(f.CreateAdapter(ctx, manager, store.NewAdapter{Name: name, Description: description, RootKey: rootKey}))
	}
	certificate := func(name, text string) error { return errorOf(f.AddCertificate(ctx, manager, "first", name, text)) }
	for _, c := range []struct {
		want *kms.Error
		text string
		got  error
	}{
		{store.ErrNotUnique, `the name "first"`, adapter("first", "", "first")},
		{kms.ErrInvalidField, "name", adapter(".hidden", "", "first")},
		{kms.ErrInvalidField, "no UUID", adapter(kms.FormatID(kms.NewID()), "", "first")},
		{kms.ErrInvalidField, "241 characters", adapter("", strings.Repeat("ä", 241), "first")},
		{kms.ErrInvalidField, "description", adapter("", "\x1b[2J", "first")},
		{kms.ErrInvalidField, "crk_id", adapter("", "", "")},
		{kms.ErrKeyState, "disabled", adapter("", "", "disabled")},
		{store.ErrNotUnique, `the name "client"`, certificate("client", newIdentity().PEM)},
		{kms.ErrInvalidField, "name", certificate("a b", newIdentity().PEM)},
		{kms.ErrInvalidField, "certificate", certificate("", newIdentity().KeyPEM)},
		{kms.ErrInvalidField, "expired", certificate("", kc.NewIdentity("old", time.Now().Add(-time.Minute)).PEM)},
		{kms.ErrInvalidField, "at most 16384", certificate("", kc.NewIdentity(strings.Repeat("a", 9000), time.Now().Add(time.Hour)).PEM)},
		{kms.ErrInvalidField, "at most 256", errorOf(f.CreateKey(ctx, manager, "first", strings.Repeat("a", 257)))},
	} {
		require.ErrorIs(t, c.got, c.want, c.text)
		require.ErrorContains(t, c.got, c.text)
	}
}

func TestTheNumbersOfAdaptersAndCertificatesAreLimited(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	manager, last := f.manager(), kc.Identity{}
	for range store.MaxAdapters - 1 {
		must(f.CreateAdapter(ctx, manager, store.NewAdapter{RootKey: "first"}))
	}
	require.ErrorIs(t, errorOf(f.CreateAdapter(ctx, manager, store.NewAdapter{RootKey: "first"})), store.ErrTooMany)
	adapters, total, err := f.Adapters(ctx, manager, fsm.ID{}, store.Page{Offset: store.MaxAdapters - 1, Limit: 5})
	require.NoError(t, err)
	require.Equal(t, []int{1, store.MaxAdapters}, []int{len(adapters), total})

	for range store.MaxCertificates - 1 {
		last = newIdentity()
		must(f.AddCertificate(ctx, manager, "first", "", last.PEM))
	}
	require.ErrorIs(t, errorOf(f.AddCertificate(ctx, manager, "first", "", newIdentity().PEM)), store.ErrTooMany)
	require.NoError(t, errorOf(f.AddCertificate(ctx, manager, "first", "", last.PEM)), "a repeated request needs no room")
	require.NoError(t, errorOf(f.AddCertificate(ctx, manager, adapters[0].Name, "", newIdentity().PEM)), "each adapter has its own limit")
}

func TestACallAboutOneAdapterReachesNothingOfAnother(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	manager, other := f.manager(), f.withAdapter("second")
	object := other.create(kc.Name("disk")).Text()
	certificate := kms.FormatID(must(f.Certificate(ctx, manager, "second", "client")).ID)
	for i, err := range []error{
		errorOf(f.Object(ctx, manager, "first", object)), errorOf(f.RestoreObject(ctx, manager, "first", object, true)),
		f.DeleteObject(ctx, manager, "first", object, true),
		errorOf(f.Certificate(ctx, manager, "first", certificate)), f.DeleteCertificate(ctx, manager, "first", certificate),
		errorOf(f.Object(ctx, manager, "second", certificate)), f.DeleteAdapter(ctx, manager, object, true), // ids of another kind
	} {
		require.ErrorIs(t, err, store.ErrNotFound, i)
	}

	own := must(f.CreateKey(ctx, manager, "first", "disk"))
	for _, q := range []store.ObjectQuery{{}, {Name: "disk"}, {States: []store.State{store.PreActive, store.Active}}} {
		objects, _, err := f.Objects(ctx, manager, "first", q)
		require.NoError(t, err)
		require.Equal(t, []store.Object{own}, objects)
	}
	certificates, _, err := f.Certificates(ctx, manager, "first", store.Page{})
	require.NoError(t, err)
	require.Equal(t, []store.Certificate{must(f.Certificate(ctx, manager, "first", "client"))}, certificates)
	adapters, _, err := f.Adapters(ctx, manager, other.adapter.RootKey, store.Page{})
	require.NoError(t, err)
	require.Equal(t, []store.Adapter{must(f.Adapter(ctx, manager, "second"))}, adapters)

	require.NoError(t, f.DeleteAdapter(ctx, manager, "first", true))
	require.Len(t, other.material(kc.ID(object)), 32)
}

func TestOfTwoKeysThatGetOneNameAtOnceOneIsRefused(t *testing.T) {
	f := newFixture(t)
	create := func() error { return errorOf(f.CreateKey(t.Context(), f.manager(), "first", "bucket")) }
	f.onceBeforeProposal(func() { require.NoError(t, create()) })
	require.ErrorIs(t, create(), store.ErrNotUnique)
}

func TestAnAdapterIsNotDeletedIfAClientCreatesAKeyMeanwhile(t *testing.T) {
	f := newFixture(t)
	var id ttlv.Item
	f.onceBeforeProposal(func() { id = f.create() })
	require.ErrorIs(t, f.DeleteAdapter(t.Context(), f.manager(), "first", false), store.ErrInUse)
	require.Len(t, f.material(id), 32)
}

func TestAnInterruptedDeletionStopsTheClientsAndCanBeRepeated(t *testing.T) {
	f := newFixture(t)
	f.create()
	f.onceBeforeProposal(func() { f.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrNoLeader }) })
	require.ErrorIs(t, f.DeleteAdapter(t.Context(), f.manager(), "first", true), kms.ErrOutcomeUnknown)
	f.refuses(store.ErrUnknownClient, "register it", store.Locate)

	f.node.BeforePropose.Set(nil)
	require.NoError(t, f.DeleteAdapter(t.Context(), f.manager(), "first", true))
	require.ErrorIs(t, errorOf(f.Adapter(t.Context(), f.manager(), "first")), store.ErrNotFound)
}

func TestAnExpiredRootKeyServesOldObjectsButNoNewOnes(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	must(f.keys.Create(ctx, f.manager(), kms.NewKey{Name: "brief", Aliases: []string{"brief"}, Expires: time.Now().Add(time.Hour)}))
	must(f.CreateAdapter(ctx, f.manager(), store.NewAdapter{Name: "brief", RootKey: "brief"}))
	identity := newIdentity()
	must(f.AddCertificate(ctx, f.manager(), "brief", "", identity.PEM))
	f.client = store.NewClient(identity.Leaf)
	id := f.create()

	f.advanceClock(2 * time.Hour)
	require.Len(t, f.material(id), 32)
	f.refuses(kms.ErrKeyState, "the adapter's root", store.Create, kc.NewAESKey()...)
	require.Equal(t, "Expired", must(f.Adapter(ctx, f.manager(), "brief")).RootKeyProblem)
}

func TestADamagedRootKeyHidesNoAdapter(t *testing.T) {
	f := newFixture(t)
	f.withAdapter("second")
	f.node.EditStore(func(db *pebble.DB) error {
		return testcluster.EditRecord(db, slices.Concat([]byte{'k'}, f.adapter.RootKey[:]), func(k *fsm.Key) { k.Metadata.Name = "changed" })
	})
	adapters, _, err := f.Adapters(t.Context(), f.manager(), fsm.ID{}, store.Page{})
	require.NoError(t, err)
	require.Equal(t, []string{"Damaged", ""}, []string{adapters[0].RootKeyProblem, adapters[1].RootKeyProblem})
	f.refuses(kms.ErrRecordNotAuthentic, "", store.Create, kc.NewAESKey()...)
}

func TestAnObjectUnderAQuarantinedRootKeyCanStillBeFoundAndDestroyed(t *testing.T) {
	f := newFixture(t)
	id := f.create(kc.Name("disk"))
	f.cluster.Quarantine(kms.FormatID(f.adapter.RootKey))
	require.ErrorContains(t, errorOf(f.try(store.Get, id)), "quarantine")
	require.True(t, f.attribute(id, "Digest").IsAbsent())
	f.do(store.Locate, kc.Name("disk"))
	require.Equal(t, id, f.do(store.Destroy).Field(ttlv.UniqueIdentifier))
}
