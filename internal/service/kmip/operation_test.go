package kmip_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
)

type items = []ttlv.Item

func TestARefusedOperationSaysWhyAndChangesNothing(t *testing.T) {
	f := newFixture(t)
	id, sensitive := f.create(f.active()), f.create(flag("Sensitive", true))
	symmetric := func(attributes ...ttlv.Item) items {
		return items{ttlv.Enum(ttlv.ObjectType, store.TypeSymmetric), ttlv.Structure(ttlv.TemplateAttribute, attributes...)}
	}
	deep := ttlv.Text(ttlv.Data, "a")
	for range 9 {
		deep = ttlv.Structure(ttlv.Data, deep)
	}
	tooMany := slices.Repeat(items{text("x-a", "b")}, 129)
	for _, c := range []struct {
		want      *kms.Error
		text      string
		operation store.Operation
		payload   items
	}{
		{store.ErrUnknownOperation, "0x04", 0x04, items{id}}, // Re-key
		{kms.ErrBadBody, "not supported there", store.Activate, items{sensitive, data(nil)}},

		{kms.ErrInvalidField, "only symmetric keys", store.Create, items{ttlv.Enum(ttlv.ObjectType, store.TypeSecretData)}},
		{kms.ErrInvalidField, "give the attributes", store.Create, symmetric(algorithm(aesKey))},
		{kms.ErrInvalidField, "64 bits", store.Create, symmetric(algorithm(aesKey), length(64))},
		{kms.ErrInvalidField, "128 bits", store.Create, symmetric(algorithm(chaCha), length(128))},
		{kms.ErrInvalidField, "129 bits", store.Create, symmetric(algorithm(hmacSHA256), length(129))},
		{kms.ErrInvalidField, "algorithm 0x02", store.Create, symmetric(algorithm(tripleDES), length(192))},
		{kms.ErrInvalidField, "two different values", store.Create, kc.NewAESKey(length(128))},
		{store.ErrDenied, "cannot set", store.Create, kc.NewAESKey(flag("Never Extractable", true))},
		{store.ErrUnsupported, "Template objects", store.Create, kc.NewAESKey(ttlv.Structure(ttlv.Name))},
		{store.ErrTooMany, "at most 128", store.Create, symmetric(tooMany...)},
		{kms.ErrInvalidField, "2048, 3072 or 4096", store.CreateKeyPair, items{ttlv.Structure(ttlv.CommonTemplateAttribute, algorithm(rsaKey), length(1024))}},
		{kms.ErrInvalidField, "two different values", store.CreateKeyPair, items{
			ttlv.Structure(ttlv.CommonTemplateAttribute, algorithm(ecKey), length(256)), ttlv.Structure(ttlv.PublicKeyTemplateAttribute, length(384)),
		}},
		{kms.ErrInvalidField, "0 bytes", store.Register, kc.NewSecret(nil)},
		{store.ErrTooMany, "28672 bytes", store.Register, kc.NewSecret([]byte("a"), text("x-a", strings.Repeat("a", 29<<10)))},

		{store.ErrSensitive, "is sensitive", store.Get, items{sensitive}},
		{store.ErrUnsupported, "does not wrap", store.Get, items{id, ttlv.Structure(ttlv.KeyWrappingSpecification)}},
		{store.ErrDenied, "stop being sensitive", store.ModifyAttribute, items{sensitive, flag("Sensitive", false)}},
		{store.ErrDenied, "is Active", store.ModifyAttribute, items{id, f.date("Activation Date", time.Hour)}},
		{kms.ErrInvalidField, "inside each other", store.AddAttribute, items{id, kc.Attribute("x-deep", deep)}},
		{kms.ErrBadBody, "Name Type", store.AddAttribute, items{id, kc.Attribute("Name", ttlv.Structure(0, ttlv.Text(ttlv.NameValue, "a")))}},
		{store.ErrNotFound, "no attribute", store.DeleteAttribute, items{id, ttlv.Text(ttlv.AttributeName, "x-missing")}},
		{kms.ErrInvalidField, "at most 1024", store.Revoke, items{id, revocation(superseded, ttlv.Text(ttlv.RevocationMessage, strings.Repeat("a", 1025)))}},

		{kms.ErrInvalidField, "cannot be negative", store.Locate, items{ttlv.Integer(ttlv.OffsetItems, -1)}},
		{kms.ErrInvalidField, "begin with x-", store.Locate, items{text("Colour", "red")}},
		{store.ErrUnsupported, "no default member", store.Locate, items{enum(ttlv.ObjectGroupMember, 2)}},
		{store.ErrTooMany, "at most 128", store.Locate, tooMany},
	} {
		f.refuses(c.want, c.text, c.operation, c.payload...)
	}
}

func TestAnOperationWithoutRoomForItsResponseIsNotDone(t *testing.T) {
	f := newFixture(t)
	id := f.create()
	f.room = 16
	f.refuses(store.ErrResponseTooLarge, "room for 16", store.Create, kc.NewAESKey()...)
	for _, operation := range []store.Operation{store.Get, store.Activate, store.Destroy} {
		f.refuses(store.ErrResponseTooLarge, "room for 16", operation, id)
	}
}

func TestThePlaceholderNeverNamesAnObjectFromBeforeAFailure(t *testing.T) {
	f := newFixture(t)
	first, second := f.create(kc.Name("first")), f.create()
	require.Equal(t, second, f.do(store.Activate).Field(ttlv.UniqueIdentifier))
	for _, withoutResult := range []struct {
		operation store.Operation
		payload   items
	}{
		{store.Create, nil}, {store.Register, nil}, {store.CreateKeyPair, nil}, {0x04, nil},
		{store.Locate, items{kc.Name("missing")}}, {store.Locate, nil}, {store.Locate, items{data(nil)}},
	} {
		f.do(store.Locate, kc.Name("first"))
		require.Equal(t, first, f.do(store.GetAttributeList).Field(ttlv.UniqueIdentifier))
		_, _ = f.try(withoutResult.operation, withoutResult.payload...)
		f.refuses(store.ErrNotFound, "no Unique Identifier", store.Destroy)
	}
}

func TestAClientThatIsRemovedDuringItsOperationChangesNothing(t *testing.T) {
	f := newFixture(t)
	id := f.create()
	require.Equal(t, kms.FormatID(f.adapter.ID), f.AdapterOf(t.Context(), f.client))
	f.onceBeforeProposal(func() { require.NoError(t, f.DeleteCertificate(t.Context(), f.manager(), "first", "client")) })

	require.ErrorIs(t, errorOf(f.try(store.Destroy, id)), store.ErrUnknownClient)
	require.Equal(t, fsm.ObjectCounts{Live: 1}, f.counts())
	require.Empty(t, f.AdapterOf(t.Context(), f.client))
}

func TestADestroyDoesNotOverlookAnActivationAtTheSameTime(t *testing.T) {
	f := newFixture(t)
	id := f.create()
	f.onceBeforeProposal(func() { f.do(store.Activate, id) })
	require.ErrorContains(t, errorOf(f.try(store.Destroy, id)), "revoke it first")
}

func TestGetWorksWhileTheClusterCannotWrite(t *testing.T) {
	f := newFixture(t)
	id := f.do(store.Register, kc.NewSecret([]byte("password"))...).Field(ttlv.UniqueIdentifier)
	fresh := enum(ttlv.ObjectGroupMember, 1)
	f.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrNoLeader })
	f.refuses(kms.ErrUnavailable, "no leader", store.Activate, id)
	require.Equal(t, "password", string(f.material(id)))
	require.Len(t, f.do(store.Locate, fresh).Items, 1)

	f.node.BeforePropose.Set(nil)
	f.material(id)
	require.Empty(t, f.do(store.Locate, fresh).Items, "the next Get ends Fresh")
}

func TestTheAuditLogNamesTheClientAndTheObject(t *testing.T) {
	f := newFixture(t)
	id := f.create(kc.Name("disk"))
	f.do(store.Destroy, id)
	e := f.audit.Get()
	require.Equal(t, []string{"kmip.destroy", "first/client", id.Text(), `Symmetric Key "disk"`}, []string{string(e.Action), e.Name, e.Target, e.Detail})

	refused := store.Request{Operation: store.Create, Refusal: kms.ErrBadBody, Placeholder: new(string)}
	require.Equal(t, kms.ErrBadBody, errorOf(f.Do(t.Context(), kms.Caller{}, f.client, refused)))
	e = f.audit.Get()
	require.Equal(t, []string{"kmip.create", "first/client"}, []string{string(e.Action), e.Name})
}

func TestAnOlderVersionHearsOfNothingNewer(t *testing.T) {
	f := newFixture(t)
	id := f.create(kc.Attribute("Cryptographic Parameters", parameters(enum(ttlv.BlockCipherMode, gcm), ttlv.Boolean(ttlv.RandomIV, true))))
	for minor := range store.LatestMinor + 1 {
		f.minor = minor
		operations := f.do(store.Query, enum(ttlv.QueryFunction, 1)).Items
		require.Equal(t, minor >= 2, slices.ContainsFunc(operations, ttlv.Enum(ttlv.Operation, store.Encrypt).Equal), minor)
		names := f.do(store.GetAttributeList, id).Items
		require.Equal(t, minor >= 4, slices.ContainsFunc(names, ttlv.Text(ttlv.AttributeName, "Sensitive").Equal), minor)
		require.Len(t, f.do(store.GetAttributes, id).Items, len(names), minor)
		require.Equal(t, minor >= 2, f.attribute(id, "Cryptographic Parameters").Has(ttlv.RandomIV), minor)
	}
	common := f.do(store.DiscoverVersions, store.Version(1), store.Version(9), store.Version(3))
	require.Equal(t, items{store.Version(3), store.Version(1)}, common.Items)
}

func TestOnlyPairsAndSearchesWithoutANameAreHeavy(t *testing.T) {
	t.Parallel()
	isHeavy := func(operation store.Operation, payload ...ttlv.Item) bool {
		return store.Request{Operation: operation, Payload: ttlv.Structure(ttlv.RequestPayload, payload...)}.IsHeavy()
	}
	require.True(t, isHeavy(store.CreateKeyPair))
	require.True(t, isHeavy(store.Locate, length(256)))
	require.True(t, isHeavy(store.Locate, kc.Attribute("Name", ttlv.Structure(0))), "a name without a value is not in the index")
	require.False(t, isHeavy(store.Locate, length(256), kc.Name("disk")))
	require.False(t, isHeavy(store.Get))
}
