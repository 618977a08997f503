package cli

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

// addJoinedUnit adds a unit that has joined the cluster, but is not enrolled.
func (f *fakeCluster) addJoinedUnit(number uint32, role order.Role) *fakeUnit {
	u := newFakeUnit(number, role, "new")
	u.unenrolled = true
	f.units = append(f.units, u)
	return u
}

func TestEnrollNamesTheNewUnitByItsFingerprint(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	u := f.addJoinedUnit(4, order.Recovery)
	checkGolden(t, "enroll.txt", strings.ReplaceAll(f.mustRun("y\n", "tke", "enroll"), u.identity().String(), "FINGERPRINT"))
	o := f.orders[len(f.orders)-1]
	if o.Kind != order.Enroll || len(o.Units) != 4 || len(o.Subject.Units) != 1 || o.Subject.Units[0].Identity != u.identity() || u.unenrolled {
		t.Errorf("the order: %+v", o)
	}
	// A second run signs nothing, and the next order includes the unit.
	before := len(f.orders)
	f.mustRun("", "tke", "enroll", "--units", "4")
	if len(f.orders) != before {
		t.Error("the crypto unit was enrolled a second time")
	}
}

func TestEnrollRejects(t *testing.T) {
	level.CI(t)
	parallel(t)
	for name, tc := range map[string]struct {
		spoil    func(*fakeCluster, *fakeUnit)
		args     []string
		wantText string
		code     int
	}{
		"another fingerprint": {nil, []string{"--fingerprints"}, "crypto unit 4 has fingerprint", command.ExitFailed},
		"no answer to it":     {nil, []string{}, "give --yes", command.ExitUsage},
		"too few keys":        {nil, []string{"--yes", "--keynum", "1"}, "signing needs 2 administrators", command.ExitFailed},
		"other administrators": {func(f *fakeCluster, u *fakeUnit) {
			u.administrators = cryptounittest.Encode(&order.Administrators{List: []order.Administrator{{Name: "Eve", Key: f.currentAdministrators().List[0].Key}}, SignatureThreshold: 1, RevocationThreshold: 1})
		}, []string{"--yes"}, "crypto unit 4 has other administrators or thresholds than the instance", command.ExitFailed},
		"another key": {func(_ *fakeCluster, u *fakeUnit) {
			u.registers = masterkey.Registers{Current: masterkey.CurrentRegisterValid, CurrentPattern: masterkey.PatternOf([]byte("other")), New: masterkey.NewRegisterEmpty}
		}, []string{"--yes"}, "has another master key", command.ExitFailed},
		"an order is open": {func(f *fakeCluster, _ *fakeUnit) {
			f.open = &client.OpenOrder{Number: 7, Kind: "rotate", State: "loading"}
		}, []string{"--yes"}, "order 7 (rotate, loading) is in progress", command.ExitFailed},
		"no master key yet": {func(f *fakeCluster, _ *fakeUnit) { clear(f.pattern[:]) }, []string{"--yes"}, "tumbler tke auto-init", command.ExitFailed},
		"unknown":           {nil, []string{"--units", "9", "--yes"}, "crypto unit 9 has not registered", command.ExitFailed},
		"not a number":      {nil, []string{"--units", "five"}, "is not a CRYPTO UNIT NUM", command.ExitUsage},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 2, 1)
			f.mustInit()
			u := f.addJoinedUnit(4, order.Recovery)
			args := tc.args
			if len(args) > 0 && args[0] == "--fingerprints" {
				args = []string{"--fingerprints", f.writeFingerprints()}
				f.units[3] = newFakeUnit(4, order.Recovery, "stranger")
				f.units[3].unenrolled = true
			}
			if tc.spoil != nil {
				tc.spoil(f, u)
			}
			before := len(f.orders)
			f.mustExit(tc.code, tc.wantText, "", append([]string{"tke", "enroll"}, args...)...)
			if len(f.orders) != before {
				t.Error("an order was submitted")
			}
		})
	}
}

func TestUnenrollRemovesAUnitAndForgetsItsIdentity(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 2)
	f.mustInit()
	f.units[3].alive = false // it is lost
	checkGolden(t, "unenroll.txt", f.mustRun("y\n", "tke", "unenroll", "--units", "4"))
	o := f.orders[len(f.orders)-1]
	if o.Kind != order.Unenroll || len(o.Units) != 4 || len(o.Subject.Units) != 1 || o.Subject.Units[0].Number != 4 {
		t.Errorf("the order: %+v", o)
	}
	// A new unit can get the same number. Its fingerprint must be compared.
	f.addJoinedUnit(4, order.Recovery)
	f.mustRun("", "tke", "enroll", "--fingerprints", f.writeFingerprints())
	for wantText, args := range map[string][]string{
		"no CRYPTO UNIT NUM was given": nil,
		"there is no crypto unit 17":   {"--units", "3,17", "--yes"},
		"crypto unit 1, 2 cannot be removed: no operational crypto unit would remain": {"--units", "1,2", "--yes"},
		"signing needs 2 administrators":                                              {"--units", "4", "--yes", "--keynum", "2"},
	} {
		if code, _, errs := f.run(t.Context(), "", append([]string{"tke", "unenroll"}, args...)...); code == command.ExitDone || !strings.Contains(errs, wantText) {
			t.Errorf("exit code %d; want an error with %q, got %s", code, wantText, errs)
		}
	}
	f.addJoinedUnit(5, order.Recovery)
	f.mustFail("run `tumbler cluster leave --number 5`", "", "tke", "unenroll", "--units", "5", "--yes")
	f.open = &client.OpenOrder{Number: 7, Kind: "rotate", State: "loading"}
	f.mustFail("order 7 (rotate, loading) is in progress", "", "tke", "unenroll", "--units", "4", "--yes")
}

// recoveryOf returns a change that makes an order give the master key to a crypto unit.
func recoveryOf(unit int) func(*order.Order) {
	return func(o *order.Order) {
		o.Kind, o.Activate, o.Subject = order.Recover, order.Automatic, order.Subject{Units: o.Units[unit-1 : unit], Pattern: o.CurrentPattern}
	}
}

func TestAutoRecoverNamesSourceAndTargets(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 2)
	f.mustInit()
	f.units[1].registers = masterkey.Empty()
	f.rotation = completedStatus("recover")
	checkGolden(t, "auto-recover.txt", f.mustRun("", "tke", "auto-recover"))
	o := f.orders[len(f.orders)-1]
	if o.Kind != order.Recover || o.Generator != 3 || o.Subject.Pattern != f.pattern || len(o.Subject.Units) != 1 || o.Subject.Units[0].Number != 2 {
		t.Errorf("the order: %+v", o)
	}
	f.mustRun("", "tke", "auto-mk-recover", "--source", "1", "--units", "2")
	if o := f.orders[len(f.orders)-1]; o.Generator != 1 {
		t.Errorf("the order: %+v", o)
	}
	f.units[1].registers = f.units[0].registers
	before := len(f.orders)
	if out := f.mustRun("", "tke", "auto-recover"); !strings.Contains(out, "there is nothing to recover") || len(f.orders) != before {
		t.Error(out)
	}
	f.units[2].alive = false
	f.mustFail("not complete: crypto unit 3 does not respond", "", "tke", "auto-recover")
	if out := f.mustRun("", "tke", "auto-recover", "--units", "2"); !strings.Contains(out, "nothing to recover") || len(f.orders) != before {
		t.Error(out)
	}
	f.setOpenOrder("recover", client.StateLoading, recoveryOf(2))
	f.rotation.State = client.StateComplete
	if out := f.mustRun("", "tke", "auto-recover"); !strings.Contains(out, "A recovery is already in progress (order") || len(f.orders) != before {
		t.Error(out)
	}
}

// TestARetiredKeyIsRecovered restores a backup from before a rotation: no unit has its master key
// as the current one, but a recovery unit has kept it.
func TestARetiredKeyIsRecovered(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 1, 2)
	f.mustInit()
	f.units[0].registers = masterkey.Empty()
	for _, u := range f.units[1:] {
		u.registers.CurrentPattern = masterkey.PatternOf([]byte("later"))
	}
	f.units[2].retired = 1
	f.rotation = completedStatus("recover")
	f.mustPrint("This is a retired master key", "", "tke", "auto-recover")
	if o := f.orders[len(f.orders)-1]; o.Generator != 3 || o.Subject.Pattern != f.pattern || len(o.Subject.Units) != 1 {
		t.Errorf("the order: %+v", o)
	}
	f.mustRun("", "tke", "auto-recover", "--source", "3")
	f.units[1].registers.CurrentPattern = f.pattern // a unit that has it as its current key is preferred
	f.mustRun("", "tke", "auto-recover")
	if o := f.orders[len(f.orders)-1]; o.Generator != 2 {
		t.Errorf("the order: %+v", o)
	}
}

func TestAutoRecoverRejects(t *testing.T) {
	level.CI(t)
	parallel(t)
	for name, tc := range map[string]struct {
		spoil    func(*fakeCluster)
		args     []string
		wantText string
	}{
		"a source without the key":  {nil, []string{"--source", "2"}, "crypto unit 2 does not respond, or does not have the master key"},
		"a target that holds other": {nil, []string{"--units", "4"}, "has another master key"},
		"a target not enrolled":     {func(f *fakeCluster) { f.addJoinedUnit(5, order.Recovery) }, []string{"--units", "5"}, "add it first (`tumbler tke enroll`)"},
		"nobody has the key": {func(f *fakeCluster) {
			f.units[0].registers, f.units[2].registers = masterkey.Empty(), masterkey.Empty()
		}, nil, "no crypto unit that responds has the master key"},
		"too few keys":       {nil, []string{"--keynum", "1"}, "signing needs 2 administrators"},
		"a rotation is open": {func(f *fakeCluster) { f.open = &client.OpenOrder{Number: 7, Kind: "rotate", State: "loading"} }, nil, "order 7 (rotate, loading) is in progress"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 2, 2)
			f.mustInit()
			f.units[1].registers = masterkey.Empty()
			f.units[3].registers.CurrentPattern = masterkey.PatternOf([]byte("other"))
			if tc.spoil != nil {
				tc.spoil(f)
			}
			before := len(f.orders)
			f.mustFail(tc.wantText, "", append([]string{"tke", "auto-recover"}, tc.args...)...)
			if len(f.orders) != before {
				t.Error("an order was submitted")
			}
		})
	}
}

func TestEnrollWaitsForAUnitThatHasOnlyJustJoined(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	u := f.addJoinedUnit(4, order.Recovery)
	before := f.contextCalls
	f.unregistered = func(number uint32, times int) bool { return number == 4 && times < before+3 }
	out := f.mustRun("y\n", "tke", "enroll")
	if strings.Count(out, "Waiting: the crypto unit of node 4 has not registered") != 1 || u.unenrolled {
		t.Errorf("the command did not wait for crypto unit 4, or did not enroll it: %s", out)
	}
}

func TestZeroizeMakesANewUnit(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	previous := p.identity(2)
	out := p.mustRun("y\n", "tke", "cryptounit-zeroize", "--units", "3")
	checkGolden(t, "cryptounit-zeroize.txt", strings.NewReplacer(p.identity(2), "FINGERPRINT", command.ShortHash(p.pattern().String()), "PATTERN").Replace(out))
	if p.identity(2) == previous || !strings.Contains(out, p.identity(2)) {
		t.Errorf("the crypto unit has its previous identity, or the new fingerprint is not shown:\n%s", out)
	}
	var shown struct{ Units []ceremony.ZeroizedUnit }
	was := p.identity(1)
	p.mustPropose("tke", "cryptounit-zeroize", "--units", "2", "--yes") // one signature erases nothing
	if err := json.Unmarshal([]byte(p.mustRun("", "tke", "cryptounit-zeroize", "--units", "2", "--yes", "--output", "json")), &shown); err != nil ||
		len(shown.Units) != 1 || shown.Units[0] != (ceremony.ZeroizedUnit{Number: 2, PreviousIdentity: was, Identity: p.identity(1)}) {
		t.Errorf("the JSON output: %+v, %v", shown, err)
	}
	for wantText, args := range map[string][]string{
		"no CRYPTO UNIT NUM was given": nil,
		"there is no crypto unit 9":    {"--units", "9", "--yes"},
		"give --yes":                   {"--units", "1"},
		"no other crypto unit that answers holds the master key": {"--units", "1", "--yes"},
		"cannot be used with --order":                            {"--units", "1", "--yes", "--order", "zeroize.order", "--destroy-master-key", p.pattern().String()},
		"can only be used with --order":                          {"--units", "1", "--yes", "--order-life", "1h"},
	} {
		if code, _, errs := p.run(t.Context(), "", append([]string{"tke", "cryptounit-zeroize"}, args...)...); code == command.ExitDone || !strings.Contains(errs, wantText) {
			t.Errorf("exit code %d; want an error with %q, got %s", code, wantText, errs)
		}
	}
	p.mustRun("", "tke", "cryptounit-zeroize", "--units", "1", "--yes", "--destroy-master-key", command.ShortHash(p.pattern().String()))
	if p.countHolders() != 0 {
		t.Error("a crypto unit still has the master key")
	}
}

// TestCompareNamesWhatDiffers changes one thing in one crypto unit in each case.
func TestCompareNamesWhatDiffers(t *testing.T) {
	level.CI(t)
	parallel(t)
	const (
		thresholds      = "SIGNATURE THRESHOLDS"
		administrators  = "CRYPTO UNIT ADMINISTRATORS"
		newRegister     = "NEW MASTER KEY REGISTER"
		currentRegister = "CURRENT MASTER KEY REGISTER"
	)
	encoded := func(f *fakeCluster, change func(*order.Administrators)) []byte {
		list := f.currentAdministrators()
		change(&list)
		return cryptounittest.Encode(&list)
	}
	other := masterkey.PatternOf([]byte("other"))
	for name, tc := range map[string]struct {
		change func(*fakeCluster, *fakeUnit)
		differ []string
	}{
		"nothing": {func(*fakeCluster, *fakeUnit) {}, []string{}},
		"a threshold": {func(f *fakeCluster, u *fakeUnit) {
			u.administrators = encoded(f, func(a *order.Administrators) { a.RevocationThreshold = 1 })
		}, []string{thresholds}},
		"the order of administrators": {func(f *fakeCluster, u *fakeUnit) {
			u.administrators = encoded(f, func(a *order.Administrators) { slices.Reverse(a.List) })
		}, []string{administrators}},
		"imprint mode": {func(_ *fakeCluster, u *fakeUnit) { u.administrators = nil }, []string{thresholds, administrators}},
		"the new register": {func(_ *fakeCluster, u *fakeUnit) {
			u.registers.New, u.registers.NewPattern = masterkey.NewRegisterFullUncommitted, other
		}, []string{newRegister}},
		"the current register": {func(_ *fakeCluster, u *fakeUnit) { u.registers.CurrentPattern = other }, []string{currentRegister}},
		"everything": {func(_ *fakeCluster, u *fakeUnit) {
			u.administrators, u.registers = nil, masterkey.Registers{Current: masterkey.CurrentRegisterEmpty, New: masterkey.NewRegisterFullCommitted, NewPattern: other}
		}, []string{thresholds, administrators, newRegister, currentRegister}},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeCluster(t, 2, 1)
			f.mustInit()
			tc.change(f, f.units[1])
			out := f.mustRun("", "tke", "cryptounit-compare")
			verdict := "\n==> All crypto units are configured the same. <==\n"
			if len(tc.differ) > 0 {
				verdict = "\nThe crypto units differ in: " + strings.Join(tc.differ, ", ") + "\n\n==> WARNING: Crypto units are configured differently. <==\n"
			}
			if !strings.HasSuffix(out, verdict) {
				t.Errorf("want %q at the end of\n%s", verdict, out)
			}
			var c struct {
				Same       bool
				Different  []string
				Unverified []uint32
			}
			if err := json.Unmarshal([]byte(f.mustRun("", "tke", "cryptounit-compare", "--output", "json")), &c); err != nil {
				t.Fatal(err)
			}
			if !slices.Equal(c.Different, tc.differ) || c.Same != (len(tc.differ) == 0) || len(c.Unverified) > 0 {
				t.Errorf("the comparison: %+v", c)
			}
			// Crypto units that are not selected are not compared.
			f.mustRun("", "tke", "cryptounit-rm", "--units", "2")
			f.mustPrint("All crypto units are configured the same.", "", "tke", "cryptounit-compare")
		})
	}
}
