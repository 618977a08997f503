package grep11_test

import (
	"slices"
	"testing"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestTheListOfMechanismsShowsThePolicy(t *testing.T) {
	f := newFixture(t)
	node, log := f.cluster.Nodes[0], new(testcluster.LastEvent)
	service := node.NewKMS(kms.Config{Auditor: log})
	caller := kms.Caller{Token: f.bearer, Instance: kms.FormatID(testcluster.InstanceID)}
	f.check(service.SetMechanisms(t.Context(), caller, kms.MechanismChoice{Profile: "modern", Remove: []string{"P-224"}}))
	if log.Get().Detail != "mechanisms modern, without P-224" {
		t.Errorf("the audit log got %q", log.Get().Detail)
	}

	des, rsa, ecdsa := mechanism.Number("CKM_DES3_CBC"), mechanism.Number("CKM_RSA_PKCS"), mechanism.Number("CKM_ECDSA")
	list := answer[wire.GetMechanismListResponse](f, "GetMechanismList", &wire.GetMechanismListRequest{}).Mechs
	if slices.Contains(list, des) || list[0] != rsa {
		t.Errorf("got %x", list)
	}
	f.expect("GetMechanismInfo", &wire.GetMechanismInfoRequest{Mech: des}, ck.CKR_MECHANISM_INVALID)
	for number, smallest := range map[uint64]uint64{rsa: 2048, ecdsa: 256} {
		info := answer[wire.GetMechanismInfoResponse](f, "GetMechanismInfo", &wire.GetMechanismInfoRequest{Mech: number}).MechInfo
		if info.MinKeySize != smallest || ck.Function(info.Flags)&(ck.Sign|ck.Decrypt) != ck.Sign {
			t.Errorf("%s: %v", mechanism.Name(number), info)
		}
	}
}
