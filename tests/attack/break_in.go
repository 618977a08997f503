package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	"tumbler/cli/devcluster"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/fixtures/document"
	"tumbler/tests/fixtures/stolenfiles"
)

const (
	breakInName    = "break-in"
	breakInTimeout = 10 * time.Minute
	securityPage   = "docs/design/security.md"

	lostNode     = 2               // as in securityPage
	recoveryNode = operational + 1 // has a backup schedule
	renewedPIN   = "a new PIN"
)

// breakIn is a cluster like the example in securityPage, with what the intruder has kept of it.
type breakIn struct {
	*target
	vault attackedVault

	disk       stolenfiles.KeyFiles
	ownKeys    map[fsm.ID]cryptounit.KeyBlob // Tumbler's own keys on that disk
	oldAPIKeys []string                      // secrets
	ciphertext string                        // under version 1 of the root key
	heldBlobs  [][]byte                      // that programs had
	oldToken   attackedToken                 // web
	oldLogin   wire.Session                  // of its user
}

// runBreakIn makes the attempts of secretAttempts before and after the clean-up.
func (o *outcome) runBreakIn(ctx context.Context, binary string, port int) (err error) {
	ctx, cancel := context.WithTimeout(ctx, breakInTimeout)
	defer cancel()
	b := &breakIn{target: &target{basePort: port}, ownKeys: map[fsm.ID]cryptounit.KeyBlob{}}
	if b.vault.hostile, err = newHostileKeystore(); err != nil {
		return err
	}
	defer b.vault.hostile.Close()
	defer func() { err = errors.Join(err, b.cleanUp()) }()
	for _, step := range []func(context.Context) error{
		func(ctx context.Context) error { return b.start(ctx, binary) },
		b.waitHealthy,
		b.fill,
		b.copyNode,
		b.waitHealthy,
		(&round{breakIn: b, outcome: o, when: "before", works: true, label: "web", pin: attackedPIN}).run,
		b.waitHealthy,
		func(ctx context.Context) error { return b.followDocument(ctx, o) },
		(&round{breakIn: b, outcome: o, when: "after", label: "new-web", pin: renewedPIN}).run,
	} {
		if err := step(ctx); err != nil {
			return fmt.Errorf("%s: %w", breakInName, err)
		}
	}
	return nil
}

func (b *breakIn) start(ctx context.Context, binary string) (err error) {
	if b.scratch, err = os.MkdirTemp("", "tumbler-break-in-"); err != nil {
		return err
	}
	options := devcluster.Options{Operational: operational, Recovery: 1, BasePort: b.basePort}
	if options.Program, err = b.programWithFileLimit(binary); err != nil {
		return err
	}
	if b.Cluster, err = devcluster.Up(ctx, filepath.Join(b.scratch, "cluster"), options); err != nil {
		return err
	}
	return b.changeWhileStopped(ctx, recoveryNode, func() error {
		path := b.Nodes[recoveryNode-1].Path("node.yaml")
		text, err := os.ReadFile(path)
		text = fmt.Appendf(text, "backup: {every: 24h, keep: 9, to: %q}\n", b.Path("backups"))
		return errors.Join(err, os.WriteFile(path, text, 0o600))
	})
}

// waitHealthy waits until the cluster has noticed that a node is back.
func (b *breakIn) waitHealthy(ctx context.Context) error {
	_, err := b.shell(ctx, "until tumbler cluster status > /dev/null; do sleep 0.2; done")
	return err
}

// fill gives the cluster something of each kind that the clean-up must renew.
func (b *breakIn) fill(ctx context.Context) error {
	manager, err := client.NewKMS(b.kmsConfig(1, b.APIKey))
	if err != nil {
		return err
	}
	defer manager.Close()
	_, err = b.shell(ctx, fmt.Sprintf(`
		tumbler tke auto-mk-rotate
		until tumbler cluster status --output json | grep '"state": "done"'; do sleep 1; done
		tumbler kms key create --name orders --alias orders
		tumbler kms import-token create --expiration 1h
		tumbler cluster token create
		TUMBLER_SO_PIN=%[1]q TUMBLER_PIN=%[1]q tumbler pkcs11 token create web
		umask 077
		echo %[2]q | tee so-pin.txt pin.txt
		echo new-credentials > branch.txt`, attackedPIN, renewedPIN))
	if err != nil {
		return err
	}
	v := &b.vault
	v.manager, v.administrator = manager, manager
	if err := errors.Join(v.create(ctx), v.addHostileKeystore(ctx)); err != nil {
		return err
	}
	if _, err := b.Run(ctx, "keystore", "update", v.hostileID, "--name", "branch"); err != nil {
		return err
	}
	wrapped, err := manager.Wrap(ctx, "orders", []byte(secretPayload))
	b.ciphertext = wrapped.Ciphertext
	return err
}

// copyNode keeps the disk and the sealing key of the lost node, and the API key that it has seen.
func (b *breakIn) copyNode(ctx context.Context) error {
	dir := filepath.Join(b.scratch, "stolen")
	copyDisk := func() error { return os.CopyFS(dir, os.DirFS(b.dataDir(lostNode))) }
	_, err := b.Run(ctx, "vault", "list", "--address", b.address(lostNode, apiPort)) // it catches up
	if err = errors.Join(err, b.changeWhileStopped(ctx, lostNode, copyDisk)); err != nil {
		return err
	}
	b.oldAPIKeys = []string{b.APIKey}
	b.disk = stolenfiles.FromDisk(dir, lostNode, order.Operational, b.sealingKey(lostNode))
	return b.disk.With(func(_ *cryptounit.Unit, view *fsm.View) error {
		return view.Keys(fsm.KeyFilter{Class: fsm.ClassSystem}, func(k fsm.Key) (_ bool, err error) {
			b.ownKeys[k.ID], err = stolenfiles.Blob(view, k.ID)
			return true, err
		})
	})
}

var tokenKeyID, recordKeyID = ownKeyID("token-signing-key"), ownKeyID("record-authentication-key")

func ownKeyID(name string) fsm.ID {
	sum := sha256.Sum256([]byte("tumbler/v1/" + name))
	return fsm.ID(sum[:16])
}

// followDocument switches the lost node off, and runs the commands of securityPage.
func (b *breakIn) followDocument(ctx context.Context, o *outcome) error {
	text, err := os.ReadFile(securityPage)
	if err = errors.Join(err, devcluster.Stop(b.Nodes[lostNode-1])); err != nil {
		return err
	}
	for _, step := range document.ParseSteps(string(text)) {
		if strings.Contains(step.Command, "apikey-add") {
			during := &round{breakIn: b, outcome: o, when: "during"}
			if err := errors.Join(during.runAfterRotation(ctx), b.afterRotation(ctx)); err != nil {
				return err
			}
		}
		printed, err := b.shell(ctx, step.Command)
		if missing := document.MissingLine(step.Output, printed); err == nil && missing != "" {
			err = fmt.Errorf("the command does not print %q, but:\n%s", missing, printed)
		}
		if err != nil {
			return fmt.Errorf("%s:%d: %w", securityPage, step.Line, err)
		}
	}
	b.APIKey, err = b.shell(ctx, `printf %s "$TUMBLER_API_KEY"`)
	return err
}

// afterRotation creates an API key with the stolen one, and checks that the list has every kind.
func (b *breakIn) afterRotation(ctx context.Context) error {
	var made client.CreatedAPIKey
	if err := b.RunJSON(ctx, &made, "kms", "apikey", "create", "--name", "late", "--role", "Manager"); err != nil {
		return err
	}
	b.oldAPIKeys = append(b.oldAPIKeys, made.Secret)
	const want = "join-token api-key retired-key import-token keystore managed-key key fixed-key " +
		"pin so-pin token-object backup"
	admin, err := b.adminClient("client-admin", 1)
	if err != nil {
		return err
	}
	defer admin.Close()
	list, err := admin.Exposure(ctx, "", "")
	var got []string
	for _, g := range list.Groups {
		if g.Kind != "clean-up" { // it ends by itself, perhaps before now
			got = append(got, g.Kind)
		}
	}
	if err == nil && strings.Join(got, " ") != want {
		err = fmt.Errorf("`tumbler cluster exposed` lists the kinds %q, want %q", got, want)
	}
	return err
}

// shell runs commands of an operator. Exported variables stay for the next call.
func (b *breakIn) shell(ctx context.Context, commands string) (string, error) {
	script := "touch exported; . ./exported\n" + commands + "\nexport -p > exported"
	bash := exec.CommandContext(ctx, "bash", "-ec", script)
	bash.Dir, bash.WaitDelay = b.scratch, time.Second
	bash.Env = append(b.Env(), "PATH="+b.scratch+":"+os.Getenv("PATH"))
	printed, err := bash.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w:\n%s", commands, err, printed)
	}
	return string(printed), err
}
