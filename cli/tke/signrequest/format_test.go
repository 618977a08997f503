package signrequest

import (
	"reflect"
	"strings"
	"testing"
	"time"

	"tumbler/cli/command"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// TestEveryFieldOfAnOrderIsShown changes each field of an order, and checks that the printed text
// changes too.
func TestEveryFieldOfAnOrderIsShown(t *testing.T) {
	list := order.Administrators{List: []order.Administrator{{Name: "Alice", Key: publicKey(t)}}, SignatureThreshold: 1, RevocationThreshold: 1}
	encoded, err := list.Encode()
	if err != nil {
		t.Fatal(err)
	}
	whole := order.Order{
		Kind: order.Rotate, Cluster: order.ID{1}, Incarnation: 1, Instance: order.ID{2}, Number: 9, CurrentPattern: masterkey.PatternOf([]byte("key")),
		Units: []order.UnitRef{{Number: 1, Role: order.Recovery, Identity: order.Identity{1}}}, Generator: 1, Parts: 2, Suite: order.SuiteHPKE,
		Subject: order.Subject{
			Order: order.Digest{3}, OrderNumber: 8, Units: []order.UnitRef{{Number: 2, Role: order.Operational, Identity: order.Identity{2}}},
			Pattern: masterkey.PatternOf([]byte("other")), Administrators: encoded,
			Blobs: []order.BlobRef{{Number: 3, Class: order.KMS, Digest: order.Digest{4}}}, Backup: order.Digest{5}, Incarnation: 2,
		},
		Administrators: order.Digest{6}, Policy: order.Restricted, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		NotAfter: time.Unix(1_900_000_000, 0).UTC(), Retired: []masterkey.Pattern{masterkey.PatternOf([]byte("retired"))},
		RestorePoint: &order.RestorePoint{Increments: 1, Last: order.Digest{7}, Time: time.Unix(1, 0), KnownUntil: time.Unix(2, 0), UndoneCount: 1, Undone: []string{"a purge"}},
		Takeover:     &order.Takeover{Site: "b", Index: 7, Addresses: []string{"b1:8444"}, Without: []uint32{5}, Missed: [][]byte{{1}}},
	}
	words := func(o order.Order) string {
		var b strings.Builder
		command.PrintLine(&b, "%s", DescribeKind(o.Kind))
		showOrder(&b, &o, &list)
		return b.String()
	}
	same := words(whole)
	changeEach(t, reflect.ValueOf(&whole).Elem(), "Order", func(field string) {
		if words(whole) == same {
			t.Errorf("%s is not in the text of an order", field)
		}
	})
	list.List = append(list.List, order.Administrator{Name: "Bob", Key: publicKey(t)})
	list.SignatureThreshold = 2
	der, err := list.Encode()
	if err != nil {
		t.Fatal(err)
	}
	if whole.Subject.Administrators = der; words(whole) == same {
		t.Error("the new administrators are not in the text of an order")
	}
	a := order.Approval{Step: order.StepZeroize, Cluster: order.ID{1}, Incarnation: 1, Pattern: whole.CurrentPattern, Unit: order.Identity{1}, Generation: 3}
	d := SigningRequest{Administrators: &list, Approvals: []UnitApproval{{Unit: 1, Approval: &a}}}
	printed := func() string { var b strings.Builder; d.Show(&b); return b.String() }
	same = printed()
	changeEach(t, reflect.ValueOf(&a).Elem(), "Approval", func(field string) {
		if printed() == same && field != "Approval.Order" { // an approval does not always name a unit
			t.Errorf("%s is not in the text of an approval", field)
		}
	})
	d.Approvals[0].Unit = 0
	same = printed()
	a.Order[0] ^= 1
	if printed() == same {
		t.Error("the order is not in the text of an approval")
	}
}

// changeEach changes each field in turn, calls a function, and changes it back.
func changeEach(t *testing.T, v reflect.Value, name string, check func(field string)) {
	t.Helper()
	switch {
	case v.Type() == reflect.TypeFor[time.Time]():
		was := v.Interface()
		v.Set(reflect.ValueOf(time.Unix(1_900_000_001, 0).UTC()))
		check(name)
		v.Set(reflect.ValueOf(was))
	case v.Kind() == reflect.Pointer:
		changeEach(t, v.Elem(), name, check)
	case v.Kind() == reflect.String:
		v.SetString("x" + v.String())
		check(name)
		v.SetString(v.String()[1:])
	case v.Kind() == reflect.Struct:
		for n := range v.NumField() {
			changeEach(t, v.Field(n), name+"."+v.Type().Field(n).Name, check)
		}
	case v.Kind() == reflect.Slice && v.Type().Elem().Kind() != reflect.Uint8:
		changeEach(t, v.Index(0), name, check)
	case v.Kind() == reflect.Array:
		v.Index(0).SetUint(v.Index(0).Uint() ^ 1)
		check(name)
		v.Index(0).SetUint(v.Index(0).Uint() ^ 1)
	case v.CanUint():
		v.SetUint(v.Uint() ^ 3)
		check(name)
		v.SetUint(v.Uint() ^ 3)
	case v.Kind() != reflect.Slice: // bytes are changed by the caller
		t.Fatalf("%s is a %v, which this test does not change", name, v.Kind())
	}
}
