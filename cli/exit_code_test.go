package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func TestLostOutputIsAFailure(t *testing.T) {
	parallel(t)
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer full.Close()
	var errs strings.Builder
	code := run(t.Context(), []string{"tumbler", "version"}, command.Streams{Out: full, Err: &errs, Env: func(string) string { return "" }})
	if code != command.ExitFailed || !strings.Contains(errs.String(), "its output is lost") {
		t.Errorf("exit code %d: %s", code, &errs)
	}
}

func TestAnotherRotationMustEndAsAsked(t *testing.T) {
	parallel(t)
	f := newFakeCluster(t, 2, 1)
	f.mustInit()
	f.setOpenOrder("rotate", client.StateRewrapped)
	f.mustFail("the master key is not replaced yet", "", "tke", "auto-mk-rotate")
	f.mustPrint("waiting for approval", "", "tke", "auto-mk-rotate", "--hold")
	f.rotation.State = client.StateComplete
	f.mustFail("did not wait as --hold asks", "", "tke", "auto-mk-rotate", "--hold")
	f.setOpenOrder("rotate", client.StateCancelling)
	f.mustFail("is being cancelled", "", "tke", "auto-mk-rotate", "--hold", "--detach")
	f.setOpenOrder("rotate", client.StateBlocked)
	f.mustFail("does not end without administrators", "", "tke", "auto-mk-rotate", "--hold", "--detach")
}

func TestACommandThatWritesNoOrderFails(t *testing.T) {
	parallel(t)
	f := newInitializedCluster(t)
	path := filepath.Join(t.TempDir(), "x.order")
	for _, args := range []string{"auto-recover", "cryptounit-mk-clrnew", "cryptounit-thrhld-set --signature-threshold 2 --revocation-threshold 2"} {
		f.mustFail("nothing was written to "+path, "", append(strings.Fields("tke "+args), "--order", path)...)
	}
	f.mustExit(command.ExitUsage, "cannot be used with --dry-run", "", "tke", "auto-mk-rotate", "--dry-run", "--order", path)
}

func TestACancelledOrderIsNotSubmittedAgain(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	path := filepath.Join(t.TempDir(), "load.order")
	p.mustRun("", "tke", "cryptounit-mk-load", "--parts", "2", "--order", path, "--keynum", "Alice")
	p.mustRun("", "tke", "order", "submit", path)
	p.mustRun("", "tke", "cryptounit-mk-clrnew", "--yes")
	p.mustFail("was submitted before, and then cancelled", "", "tke", "order", "submit", path)
}

// TestKeyPartsThatComeTooLateAreNotLoaded also names signature keys and key parts by their names.
func TestKeyPartsThatComeTooLateAreNotLoaded(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 2, true, "Alice A.", "Bob", "Carol")
	p.mustAddParts(1, 70, 140)
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "part of 1, part of 70", "--keynum", "Alice A.,Carol")
	p.mustPrint("already has all its key parts", "", "tke", "cryptounit-mk-load", "--mk", "1 2")
	p.mustFail("has not loaded KEYNUM 3 for it", "", "tke", "cryptounit-mk-load", "--mk", "1,part of 140")
	p.mustRun("", "tke", "sigkey-add", "--name", "Bob")
	p.mustExit(command.ExitUsage, "\n  4  Bob  ", "", "tke", "sigkey-rm", "--keynum", "Bob", "--yes")
	p.mustPrint("Delete key part 3 (part of 140)", "y\n", "tke", "mk-rm", "--keynum", "part of 140")
}
