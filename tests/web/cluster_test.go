package web_test

import (
	"context"
	"encoding/json"
	"fmt"
	"go/build"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/softhsm"
	"tumbler/tests/harness"
)

// TestCluster uses the pages of a real cluster of five nodes: from its first master key on, and
// while nodes are killed and started again. Then two custodians load, commit and rotate master keys
// in the application on their workstation.
func TestCluster(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	const sigKeyPassword, keyPartPassword = "meadow copper 9", "river lantern 4"
	// The lease is long, so that a rotation stalls while a blocked unit has a partition,
	// however slow the browser is.
	c := harness.NewCluster(t, 3, 2, harness.Uninitialized, harness.Passwords(sigKeyPassword, keyPartPassword), harness.Timeouts(time.Minute, 15*time.Minute))
	c.TransferLeadership(1)
	dir := t.TempDir()
	release := func() {}
	appContext, endApps := context.WithCancel(t.Context())
	defer endApps()
	runScript(t, "cluster.js", functions{
		"cluster": func(...string) any {
			return map[string]any{"address": "https://" + c.Node(2).Address(), "sigKeyPassword": sigKeyPassword, "keyPartPassword": keyPartPassword,
				"pin": softhsm.PIN, "hasCards": build.Default.CgoEnabled}
		},
		"run": func(args ...string) any {
			for i, arg := range args {
				if strings.HasSuffix(arg, ".key") {
					args[i] = filepath.Join(dir, arg)
				}
			}
			return c.MustRun(args...)
		},
		"read": func(args ...string) any {
			text, err := os.ReadFile(filepath.Join(dir, args[0]))
			if err != nil {
				t.Fatal(err)
			}
			return strings.TrimSpace(string(text))
		},
		"createKeys": func(...string) any {
			c.MustImportKeys(2100) // three partitions, one for each operational unit
			return nil
		},
		"blockUnit3": func(...string) any {
			release = c.BlockAtFailpoint("rewrap", 3)
			return nil
		},
		"killNode3": func(...string) any {
			c.Kill(3)
			release()
			return nil
		},
		"startNode3": func(...string) any {
			c.Start(3)
			return nil
		},
		"damageKey": func(args ...string) any {
			c.DamageKey(args[0])
			return nil
		},
		"startApp":          func(...string) any { return startApp(appContext, t, c, c.WorkstationDir()) },
		"startAppWithCards": func(...string) any { return startApp(appContext, t, c, newCardWorkstation(t, c)) },
		"endApps": func(...string) any {
			endApps()
			return nil
		},
	})
}

// startApp starts `tumbler tke app` on the workstation with this directory, and returns the address
// of its page. The application ends with ctx.
func startApp(ctx context.Context, t *testing.T, c *harness.Cluster, workstation string) string {
	t.Helper()
	app := exec.CommandContext(ctx, c.Binary(), "tke", "app", "--output", "json")
	app.Env, app.Stderr = append(append(os.Environ(), c.Environment()...), "CLOUDTKEFILES="+workstation), os.Stderr
	app.Cancel = func() error { return app.Process.Signal(os.Interrupt) }
	out, err := app.StdoutPipe()
	if err == nil {
		err = app.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = app.Wait() })
	var printed struct{ Address string }
	if err := json.NewDecoder(out).Decode(&printed); err != nil {
		t.Fatalf("`tumbler tke app` prints no address: %v", err)
	}
	return printed.Address
}

// newCardWorkstation makes Dora and Erin administrators, and returns the directory of a workstation
// that only they use. Each has a smart card with a signature key and a key part.
func newCardWorkstation(t *testing.T, c *harness.Cluster) string {
	t.Helper()
	cards, dir := softhsm.New(t, "Dora", "Erin"), t.TempDir()
	t.Setenv("TUMBLER_CARD_PIN", softhsm.PIN)
	for i, name := range []string{"Dora", "Erin"} {
		c.MustRun("tke", "sigkey-add", "--name", name, "--card", cards.URI(name))
		c.MustRun("tke", "cryptounit-admin-add", "--administrator", fmt.Sprint(4+i), "--keynum", "1,2")
		part := c.MustAddCardPart(cards.URI(name), name+"'s part")
		for _, file := range []string{fmt.Sprint(4+i, ".sigkey"), part + ".mkpart"} {
			if err := os.Rename(filepath.Join(c.WorkstationDir(), file), filepath.Join(dir, file)); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := os.Unsetenv("TUMBLER_CARD_PIN"); err != nil { // the application must ask for it
		t.Fatal(err)
	}
	return dir
}
