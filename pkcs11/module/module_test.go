package module_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/pkcs11/client"
	"tumbler/tests/fixtures/testtoken"
)

// labels returns the label of the token in each slot, and "" for one that is not initialized.
func (p *process) labels() (labels []string) {
	for _, slot := range must(p.Slots(true)) {
		labels = append(labels, must(p.TokenInfo(slot)).Token.GetLabel())
	}
	return labels
}

func TestTheConfigurationAndTheRolesSayWhichTokensHaveSlots(t *testing.T) {
	f := newFixture(t)
	second, _ := kms.ParseID(testtoken.New(t, f.Cluster, "second").ID)
	all, chosen := f.start(), f.start("second", "misspelled", "first")
	require.Equal(t, []string{"first", "second", ""}, all.labels())
	require.Equal(t, []string{"second", "first"}, chosen.labels())
	require.Equal(t, must(all.Slots(false))[1], must(chosen.Slots(false))[0], "processes agree on the id of a slot")
	require.Empty(t, all.warnings)
	require.Len(t, chosen.warnings, 1)
	require.Contains(t, chosen.warnings[0], `"misspelled"`)

	_, f.config.Secret = f.NewAPIKey(fsm.Grant{Role: string(kms.RoleKeyOperator), Token: second})
	limited := f.start()
	require.Equal(t, []string{"second"}, limited.labels())

	slot := must(limited.Slots(false))[0]
	ctx, manager := f.asManager()
	f.ok(ep11.New(f.keys).DeleteToken(ctx, manager, "second", false))
	f.is(ck.CKR_TOKEN_NOT_PRESENT, errorOf(limited.TokenInfo(slot)))
	f.is(ck.CKR_SLOT_ID_INVALID, limited.CheckSlot(slot+1))
	late := f.start()
	require.Empty(t, late.labels())
	require.Contains(t, late.warnings[0], "cover no token")
}

func TestANewTokenStaysInTheSlotThatWasEmpty(t *testing.T) {
	f := newFixture(t)
	p := f.start()
	empty := must(p.Slots(false))[1]
	f.is(ck.CKR_TOKEN_NOT_RECOGNIZED, errorOf(p.OpenSession(empty, true)))
	f.ok(p.InitToken(empty, officerPIN, "a new one"))
	require.Equal(t, []string{"a new one", "first", ""}, p.labels())
	require.Equal(t, empty, must(p.Slots(false))[0])

	s := p.open(0, true)
	f.is(ck.CKR_USER_PIN_NOT_INITIALIZED, s.Login(ck.NormalUser, userPIN))
	f.is(ck.CKR_USER_NOT_LOGGED_IN, s.InitPIN(userPIN))
	f.ok(s.Login(ck.SecurityOfficer, officerPIN), s.InitPIN(userPIN), s.Logout(), s.Login(ck.NormalUser, userPIN))
}

func TestInitTokenEmptiesATokenThatHasNoSession(t *testing.T) {
	f := newFixture(t)
	s := f.user()
	p, slot, object := s.process, s.Slot(), must(s.newData(inToken))
	f.is(ck.CKR_SESSION_EXISTS, p.InitToken(slot, officerPIN, "first"))
	f.ok(s.Close())
	f.is(ck.CKR_PIN_INCORRECT, p.InitToken(slot, userPIN, "first"))
	s = p.open(0, true)
	f.ok(errorOf(s.Attributes(object, false)), s.Close(), p.InitToken(slot, officerPIN, "first"))

	s = p.open(0, true)
	f.is(ck.CKR_OBJECT_HANDLE_INVALID, errorOf(s.Attributes(object, false)))
	require.Empty(t, s.find(nil))
}

func TestTheSecurityOfficerHasItsOwnAPIKey(t *testing.T) {
	f := newFixture(t)
	_, f.config.Secret = f.NewAPIKey(fsm.Grant{Role: string(kms.RoleKeyOperator)})
	err := f.start().open(0, true).Login(ck.SecurityOfficer, officerPIN)
	f.is(ck.CKR_FUNCTION_REJECTED, err)
	require.ErrorContains(t, err, "The setting `so`")

	f.config.SO = client.APIKey{Secret: f.APIKey}
	p := f.start()
	require.Equal(t, []string{"first", ""}, p.labels())
	s := p.open(0, true)
	f.ok(s.Login(ck.SecurityOfficer, officerPIN), s.InitPIN(userPIN))
}

func TestMechanismsFollowThePolicyAndOutlastARestrictedRotation(t *testing.T) {
	f := newFixture(t)
	p, des, rsa := f.start(), mechanism.Number("CKM_DES3_CBC"), mechanism.Number("CKM_RSA_PKCS")
	require.Contains(t, p.Mechanisms(true), des)
	ctx, manager := f.asManager()
	f.ok(f.keys.SetMechanisms(ctx, manager, kms.MechanismChoice{Profile: "modern"}))
	allowed := p.Mechanisms(true)
	require.NotContains(t, allowed, des)
	f.is(ck.CKR_MECHANISM_INVALID, errorOf(p.MechanismInfo(des)))
	require.EqualValues(t, 2048, must(p.MechanismInfo(rsa)).MinKeySize)

	f.rotate(order.Restricted, fsm.StateRewrapping)
	require.Equal(t, allowed, p.Mechanisms(true))
	require.EqualValues(t, 2048, must(p.MechanismInfo(rsa)).MinKeySize)
	late := f.start()
	require.Len(t, late.Mechanisms(true), len(mechanism.All()))
	require.NotZero(t, must(late.MechanismInfo(des)).Flags&uint64(ck.Encrypt))
}
