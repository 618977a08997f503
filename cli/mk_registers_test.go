package cli

import (
	"context"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
)

// newLoadedCluster returns a cluster where Alice and Bob, who both must sign, have loaded two key
// parts.
func newLoadedCluster(t *testing.T, rotate bool) *realCluster {
	t.Helper()
	p := newPartsCluster(t, 2, rotate, "Alice", "Bob")
	p.mustAddParts(1, 70)
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes")
	return p
}

func TestCommitSignsThePatternOfEveryUnit(t *testing.T) {
	parallel(t)
	p := newLoadedCluster(t, true)
	p.stopAt = client.StateRewrapping
	p.mustRun("", "tke", "cryptounit-mk-commit")
	if len(p.approvals) != 1 || p.approvals[0].Step != order.StepCommit || p.approvals[0].Pattern != patternOf(1, 70) {
		t.Errorf("the approvals: %+v", p.approvals)
	}
	out := p.mustRun("", "tke", "cryptounit-mk-commit") // the second run signs nothing
	if len(p.approvals) != 1 || !strings.Contains(out, "Order 2 (rotate, rewrapping) is already committed: nothing was signed.") || !strings.Contains(out, "The new master key register has been committed in the selected crypto units.") {
		t.Errorf("the approvals: %+v; the command printed: %s", p.approvals, out)
	}
}

func TestCommitRejects(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.mustAddParts(1, 70)
	p.mustFail("the new master key registers are Empty: load a master key first", "", "tke", "cryptounit-mk-commit")
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1", "--part", "1", "--parts", "2", "--yes")
	p.mustFail("not every crypto unit has loaded the new master key of order 2 (loading): commit waits for the statement `loaded` of crypto unit 1, 2, 3. Load its key parts first", "", "tke", "cryptounit-mk-commit")
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "2", "--part", "2", "--keynum", "2")
	p.mustPropose("tke", "cryptounit-mk-commit")
	if len(p.approvals) != 0 {
		t.Errorf("a rejected command made approvals: %+v", p.approvals)
	}
}

func TestRegisterCommandsRejectImprintMode(t *testing.T) {
	parallel(t)
	p := newRealCluster(t)
	p.mustAddParts(1, 70)
	for _, args := range [][]string{
		{"cryptounit-mk-load", "--mk", "1 2", "--yes"}, {"cryptounit-mk-commit"}, {"cryptounit-mk-rotate", "--yes"}, {"cryptounit-mk-setimm", "--yes"},
		{"cryptounit-mk-clrnew", "--yes"}, {"cryptounit-mk-clrcur", "--yes"},
	} {
		p.mustFail("Error reported by EP11 crypto module.\nReturn code: 179\nReason code: 0\nError message: crypto unit 1 is in imprint mode", "", append([]string{"tke"}, args...)...)
	}
}

func TestMkRotateAsksBeforeItsChecks(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	f.mustFail("nothing was done", "n\n", "tke", "cryptounit-mk-rotate")
	f.mustFail("the new master key registers are Empty", "y\n", "tke", "cryptounit-mk-rotate")
	f.rotation = client.RotationStatus{State: client.StateComplete, Order: &client.RotationOrder{Number: 4, Kind: "rotate", KeyParts: 2}}
	f.mustFail("order 4 (rotate), is complete", "y\n", "tke", "cryptounit-mk-rotate")
	f.mustExit(command.ExitUsage, "give --yes", "", "tke", "cryptounit-mk-rotate")
}

func TestMkRotateRejectsBeforeCommit(t *testing.T) {
	level.CI(t)
	parallel(t)
	p := newLoadedCluster(t, true)
	p.mustFail("the new master key of order 2 is not committed yet: run `tumbler tke cryptounit-mk-commit` first", "", "tke", "cryptounit-mk-rotate", "--yes")
	if len(p.approvals) != 0 {
		t.Errorf("a rejected command made approvals: %+v", p.approvals)
	}
	first := newLoadedCluster(t, false)
	first.mustRun("", "tke", "cryptounit-mk-commit")
	first.mustFail("does not replace a master key", "", "tke", "cryptounit-mk-rotate", "--yes")
	first.mustFail("finish it with `tumbler tke cryptounit-mk-setimm`", "", "tke", "rotation", "activate")
}

func TestAutoMkRotateRejectsAnOrderByKeyParts(t *testing.T) {
	parallel(t)
	p := newLoadedCluster(t, true)
	p.mustFail("order 2 (rotate, committing) gets its master key from key parts: continue with `tumbler tke cryptounit-mk-load` and `cryptounit-mk-commit`", "", "tke", "auto-mk-rotate")
	p.stopAt = client.StateRewrapping
	p.mustRun("", "tke", "cryptounit-mk-commit")
	p.mustFail("order 2 (rewrapping) does not end without administrators", "", "tke", "auto-mk-rotate", "--detach")
	p.mustPrint("A rotation is already in progress (order 2, rewrapping)", "", "tke", "auto-mk-rotate", "--detach", "--hold")
}

func TestMkRotateNeedsOneSignature(t *testing.T) {
	parallel(t)
	p := newLoadedCluster(t, true)
	p.stopAt = client.StateRewrapping
	p.mustRun("", "tke", "cryptounit-mk-commit")
	p.mustRun("", "tke", "cryptounit-mk-rotate", "--yes", "--keynum", "2", "--detach")
	if last := p.approvals[len(p.approvals)-1]; len(p.approvals) != 2 || last.Step != order.StepActivate || last.Pattern != patternOf(1, 70) {
		t.Errorf("the approvals: %+v", p.approvals)
	}
	p.resume()
	if p.pattern() != patternOf(1, 70) {
		t.Errorf("the cluster did not complete the order by itself: master key %v, state %v", p.pattern(), p.Rotation().State)
	}
}

func TestSetImmediateRejectsWhileAKeyWouldBeLost(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	lost := "crypto unit 1, 2, 3 has a master key already, and all keys under it would be lost: to replace it, run `tumbler tke cryptounit-mk-rotate`"
	p.mustFail(lost, "", "tke", "cryptounit-mk-setimm", "--yes")
	p.mustAddParts(1, 70)
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes")
	p.stopAt = client.StateRewrapping
	p.mustRun("", "tke", "cryptounit-mk-commit")
	p.mustFail(lost, "", "tke", "cryptounit-mk-setimm", "--yes")
	if len(p.approvals) != 1 {
		t.Errorf("the approvals: %+v", p.approvals)
	}
}

func TestSetImmediateEndsAnInitByParts(t *testing.T) {
	level.CI(t)
	parallel(t)
	p := newPartsCluster(t, 2, false, "Alice", "Bob")
	p.mustFail("the new master key registers are Empty", "", "tke", "cryptounit-mk-setimm", "--yes")
	p = newLoadedCluster(t, false)
	p.mustFail("the new master key of order 1 is not committed yet: run `tumbler tke cryptounit-mk-commit` first", "", "tke", "cryptounit-mk-setimm", "--yes")
	p.mustRun("", "tke", "cryptounit-mk-commit")
	p.mustFail("nothing was done", "n\n", "tke", "cryptounit-mk-setimm")
	p.mustRun("y\n", "tke", "cryptounit-mk-setimm", "--keynum", "1")
	if last := p.approvals[len(p.approvals)-1]; last.Step != order.StepSetImmediate || p.pattern() != patternOf(1, 70) {
		t.Errorf("the approvals: %+v", p.approvals)
	}
}

func TestClearNewWithoutAnOrder(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	if out := f.mustRun("", "tke", "cryptounit-mk-clrnew"); out != "OK\nThere is nothing to clear: the new master key registers are Empty.\n" {
		t.Error(out)
	}
	f.units[1].alive = false
	f.mustPrint("Crypto unit 2 does not", "", "tke", "cryptounit-mk-clrnew")
	f.units[1].alive = true
	f.units[1].registers.New, f.units[1].registers.NewPattern = masterkey.NewRegisterFullUncommitted, patternOf(9)
	f.mustFail("no order is in progress, but the new master key register of crypto unit 2 is not Empty", "", "tke", "cryptounit-mk-clrnew")
	f.setOpenOrder("rotate", client.StateActivating)
	f.mustFail("can no longer be cancelled", "", "tke", "cryptounit-mk-clrnew", "--yes")
}

func TestClearNewCancelsTheOrder(t *testing.T) {
	parallel(t)
	p := newLoadedCluster(t, true)
	p.mustFail("nothing was done", "n\n", "tke", "cryptounit-mk-clrnew")
	checkGolden(t, "mk-clrnew.txt", p.mustRun("y\n", "tke", "cryptounit-mk-clrnew", "--keynum", "2"))
	if o := p.orders[len(p.orders)-1]; o.Kind != order.Cancel || o.Subject.OrderNumber != 2 {
		t.Errorf("the last order: %+v", o)
	}
	p.checkRegisters(masterkey.NewRegisterEmpty, masterkey.Pattern{})
}

func TestClearCurrentNeedsAnotherUnitWithTheKey(t *testing.T) {
	level.CI(t)
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.mustFail("no other crypto unit that responds has the master key, and all keys under it would be lost", "", "tke", "cryptounit-mk-clrcur", "--yes")
	p.Nodes[2].Unreachable.Set(admin.ErrUnitUnreachable)
	p.mustFail("no other crypto unit that responds has the master key", "", "tke", "cryptounit-mk-clrcur", "--units", "1,2", "--yes")
	p.Nodes[2].Unreachable.Set(nil)
	p.mustFail("there is no crypto unit 9 in this instance", "", "tke", "cryptounit-mk-clrcur", "--units", "9", "--yes")
	p.mustPropose("tke", "cryptounit-mk-clrcur", "--units", "2", "--yes")
	p.mustFail("nothing was done", "n\n", "tke", "cryptounit-mk-clrcur", "--units", "2")
	p.mustRun("3 1\n", "tke", "cryptounit-rm")
	checkGolden(t, "mk-clrcur.txt", strings.ReplaceAll(p.mustRun("y\n", "tke", "cryptounit-mk-clrcur"), p.pattern().String(), "<PATTERN>"))
	if p.registers(1).Current != masterkey.CurrentRegisterEmpty || p.registers(0).Current != masterkey.CurrentRegisterValid {
		t.Errorf("the registers of crypto unit 2: %+v", p.registers(1))
	}
	p.Nodes[0].Unreachable.Set(admin.ErrUnitUnreachable)
	p.mustFail("crypto unit 1: it has not sent a signed report", "", "tke", "cryptounit-mk-clrcur", "--units", "1", "--yes")

	p = newLoadedCluster(t, true)
	p.mustFail("order 2 (rotate, committing) is in progress", "", "tke", "cryptounit-mk-clrcur", "--units", "2", "--yes")
}

// TestSignaturesForPartsAreCollectedInFiles writes every order and approval of a ceremony to a
// file, and signs it on two workstations.
func TestSignaturesForPartsAreCollectedInFiles(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.mustAddParts(1, 70)
	file := func(name string) string { return filepath.Join(t.TempDir(), name) }
	sign := func(path string) {
		t.Helper()
		for _, keyNum := range []string{"1", "2"} {
			p.mustRun("", "tke", "order", "sign", path, "--keynum", keyNum, "--yes")
		}
		p.mustRun("", "tke", "order", "submit", path)
	}
	load := file("load.order")
	p.mustExit(command.ExitUsage, "--order needs --parts", "", "tke", "cryptounit-mk-load", "--mk", "1 2", "--order", load, "--yes")
	p.mustRun("", "tke", "cryptounit-mk-load", "--parts", "2", "--order", load, "--yes")
	sign(load)
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2")
	commit := file("commit.order")
	p.mustRun("", "tke", "cryptounit-mk-commit", "--order", commit)
	if len(p.approvals) != 0 {
		t.Errorf("approvals were submitted before they had all signatures: %+v", p.approvals)
	}
	sign(commit)
	if state := p.Rotation().State; state != fsm.StateRewrapped {
		t.Error(state)
	}
}

func TestSignaturesToClearCurrentAreCollectedInAFile(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	path := filepath.Join(t.TempDir(), "clear.order")
	p.mustRun("", "tke", "cryptounit-mk-clrcur", "--units", "2", "--yes", "--order", path)
	if p.registers(1).Current != masterkey.CurrentRegisterValid {
		t.Error("the register was cleared without a signature")
	}
	p.mustRun("", "tke", "order", "sign", path, "--keynum", "1", "--yes")
	p.mustRun("", "tke", "order", "sign", path, "--keynum", "2", "--yes")
	if out := p.mustRun("", "tke", "order", "submit", path); !strings.Contains(out, "has been cleared in crypto unit 2.") || p.registers(1).Current != masterkey.CurrentRegisterEmpty {
		t.Errorf("the registers of crypto unit 2: %+v; the command printed: %s", p.registers(1), out)
	}
}

// interruptAt starts a command, types input, waits until the command shows a text, and interrupts
// it.
func (p *realCluster) interruptAt(shows, typed string, args ...string) {
	p.t.Helper()
	in, typing, err := os.Pipe()
	if err != nil {
		p.t.Fatal(err)
	}
	defer func() { _ = typing.Close() }()
	if _, err := typing.WriteString(typed); err != nil {
		p.t.Fatal(err)
	}
	output, writer, err := os.Pipe()
	if err != nil {
		p.t.Fatal(err)
	}
	defer func() { _ = writer.Close() }()
	shown := newScreen(output)
	ctx, interrupt := context.WithCancel(p.t.Context())
	var errs strings.Builder
	ended := make(chan int, 1)
	go func() {
		ended <- run(ctx, append([]string{"tumbler"}, args...), command.Streams{In: in, Out: writer, Err: &errs, Env: p.getenv})
	}()
	shown.wait(p.t, shows)
	interrupt()
	if code := <-ended; code != command.ExitFailed || !strings.Contains(errs.String(), "interrupted") {
		p.t.Errorf("tumbler %s: exit code %d: %s", strings.Join(args, " "), code, errs.String())
	}
}

// TestASignalAtAPromptLeavesNothingSigned interrupts each command at every prompt. Nothing may be
// signed, and the command must succeed afterwards.
func TestASignalAtAPromptLeavesNothingSigned(t *testing.T) {
	level.CI(t)
	parallel(t)
	const password, part = testPassword + "\n", "meadow-copper-9\n"
	load := []string{"tke", "cryptounit-mk-load"}
	for _, tc := range []struct {
		name  string
		made  func(*testing.T) *realCluster
		args  []string
		stops map[string]string // input before each prompt
	}{
		{"load", func(t *testing.T) *realCluster {
			p := newPartsCluster(t, 2, false, "Alice", "Bob")
			p.mustAddParts(1, 70)
			p.interruptAt("Are these the fingerprints", "", load...)
			p.interruptAt("Enter the KEYNUM values", "y\n", load...)
			return p
		}, load, map[string]string{
			"Enter the KEYNUM values": "", `Alice \(`: "1 2\n", `Bob \(`: "1 2\n" + password,
			"key file 1": "1 2\n" + password + password, "key file 2": "1 2\n" + password + password + part,
		}},
		{"commit", func(t *testing.T) *realCluster { return newLoadedCluster(t, true) }, []string{"tke", "cryptounit-mk-commit"},
			map[string]string{`Alice \(`: "", `Bob \(`: password}},
		{"rotate", func(t *testing.T) *realCluster {
			p := newLoadedCluster(t, true)
			p.stopAt = client.StateRewrapping
			p.mustRun("", "tke", "cryptounit-mk-commit")
			return p
		}, []string{"tke", "cryptounit-mk-rotate"}, map[string]string{"Answer": "", `Alice \(`: "y\n"}},
		{"set immediate", func(t *testing.T) *realCluster {
			p := newLoadedCluster(t, false)
			p.mustRun("", "tke", "cryptounit-mk-commit")
			return p
		}, []string{"tke", "cryptounit-mk-setimm"}, map[string]string{"Answer": "", `Alice \(`: "y\n"}},
		{"clear new", func(t *testing.T) *realCluster { return newLoadedCluster(t, true) }, []string{"tke", "cryptounit-mk-clrnew"},
			map[string]string{"Answer": "", `Alice \(`: "y\n"}},
		{"clear current", func(t *testing.T) *realCluster { return newPartsCluster(t, 2, true, "Alice", "Bob") }, []string{"tke", "cryptounit-mk-clrcur", "--units", "2"},
			map[string]string{"Answer": "", `Alice \(`: "y\n", `Bob \(`: "y\n" + password}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			p := tc.made(t)
			p.env[signing.EnvSigKeyPassword], p.env["TUMBLER_KEYPART_PASSWORD"] = "", ""
			orders, approvals, registers := len(p.orders), len(p.approvals), p.registers(1)
			for shows, typed := range tc.stops {
				p.interruptAt(shows, typed, tc.args...)
				if len(p.orders) != orders || len(p.approvals) != approvals || p.registers(1) != registers {
					t.Fatalf("interrupted at %q, something was signed", shows)
				}
			}
		})
	}
}

func TestASignalWhileUnitsPrepareLeavesTheOrder(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.mustAddParts(1, 70)
	p.stopAt = client.StatePreparing
	args := []string{"tke", "cryptounit-mk-load", "--mk", "1 2", "--yes"}
	p.interruptAt("Preparing the crypto units", "", args...)
	p.resume()
	if out := p.mustRun("", args...); !strings.Contains(out, "Order 2 (rotate, loading) is in progress") || !strings.Contains(out, "has been loaded") {
		t.Error(out)
	}
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70))
	if len(p.orders) != 1 {
		t.Errorf("%d orders", len(p.orders))
	}
}

func TestASignalBetweenTwoPartsKeepsWhatWasLoaded(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	p.mustAddParts(1, 70)
	ctx, interrupt := context.WithCancel(t.Context())
	p.beforePart = func(unit uint32) error {
		if unit == 2 {
			interrupt()
		}
		return nil
	}
	args := []string{"tke", "cryptounit-mk-load", "--mk", "1 2", "--yes"}
	if code, _, errs := p.run(ctx, "", args...); code != command.ExitFailed || !strings.Contains(errs, "interrupted: crypto units keep the parts that they have. Run the command again to continue") {
		t.Errorf("exit code %d: %s", code, errs)
	}
	p.mu.Lock()
	if p.parts == 0 || p.parts > 2 { // unit 2 may have accepted its part before it noticed the interruption
		t.Errorf("the crypto units have accepted %d key parts", p.parts)
	}
	p.mu.Unlock()
	p.mustRun("", args...)
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70))
}

func TestASignalAfterASignatureLetsTheClusterGoOn(t *testing.T) {
	parallel(t)
	p := newLoadedCluster(t, true)
	p.Nodes[2].Unreachable.Set(admin.ErrUnitUnreachable)
	p.stopAt = client.StateRewrapping
	commit := []string{"tke", "cryptounit-mk-commit"}
	p.interruptAfterApprovals(1, commit...)
	p.interruptAt("Committing the new master key registers", "", "tke", "cryptounit-mk-rotate", "--yes") // the command is interrupted while it waits for the commit, before anybody has signed
	p.Nodes[2].Unreachable.Set(nil)
	p.mu.Lock()
	p.work()
	p.mu.Unlock()
	if out := p.mustRun("", commit...); len(p.approvals) != 1 || !strings.Contains(out, "The new master key register has been committed in the selected crypto units.") {
		t.Errorf("the approvals: %+v; the command printed: %s", p.approvals, out)
	}
	rotate := []string{"tke", "cryptounit-mk-rotate", "--yes"}
	p.interruptAt("Rewrapping key storage", "", rotate...)
	if out := p.mustRun("", append(rotate, "--detach")...); len(p.approvals) != 2 || !strings.Contains(out, "Order 2 (rewrapping) is in progress and has all its signatures: nothing was signed") {
		t.Errorf("the approvals: %+v; the command printed: %s", p.approvals, out)
	}
	p.resume()
	if p.pattern() != patternOf(1, 70) {
		t.Errorf("the cluster did not complete the order: its state is %v", p.Rotation().State)
	}
}

// interruptAfterApprovals interrupts a command as soon as the cluster has accepted this number of
// approvals.
func (p *realCluster) interruptAfterApprovals(approvals int, args ...string) {
	p.t.Helper()
	ctx, interrupt := context.WithCancel(p.t.Context())
	p.mux.HandleFunc("GET "+client.AdminPrefix+"/rotations/{digest}/receipt", func(w http.ResponseWriter, r *http.Request) {
		p.mu.Lock()
		if len(p.approvals) == approvals {
			interrupt()
		}
		p.mu.Unlock()
		p.server.ServeHTTP(w, r)
	})
	if code, _, errs := p.run(ctx, "", args...); code != command.ExitFailed || !strings.Contains(errs, "interrupted: run the command again to continue") {
		p.t.Errorf("exit code %d: %s", code, errs)
	}
}
