package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"time"

	"tumbler/backup"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/label"
	"tumbler/node"
)

// restoredCluster is the result of `cluster backup restore`.
type restoredCluster struct {
	Backup        backup.Digest  `json:"backup"`
	Cluster       string         `json:"cluster"`
	Instance      string         `json:"instance"`
	Incarnation   uint64         `json:"incarnation"`
	Order         order.Digest   `json:"order"`
	Unit          uint32         `json:"unit"`
	Fingerprint   order.Identity `json:"fingerprint"` // public key of the crypto unit, in hex. The restore has made a new one
	Removed       []uint32       `json:"removed"`     // crypto units of the original cluster that the new one does not have
	Recover       bool           `json:"recover"`     // no key can be used before `tumbler tke auto-recover`
	DataDir       string         `json:"data_dir"`
	Owner         string         `json:"owner,omitempty"` // the user who got the files, if root restored them for another user
	Practice      bool           `json:"practice"`
	Decrypted     uint64         `json:"decrypted"`     // keys that the restored crypto unit has decrypted as a test; 0 if Recover is set
	Undecryptable uint64         `json:"undecryptable"` // keys that it could not decrypt
	restoreLosses
	restoredPoint

	Rescued      node.RescueReport `json:"rescued,omitzero"`
	LacksRetired []string          `json:"lacks_retired,omitempty"` // see node.RestorePlan

	toSubmit string // name of the file with the signed orders that add the other nodes, or ""
}

func restore(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.CheckExclusive(ceremony.FlagOrder, "keynum", "password-file"); err != nil { // with --order, nobody signs on this machine
		return err
	}
	incarnation, isChosen, err := c.Uint("incarnation", 2, math.MaxUint32)
	if err != nil {
		return err
	}
	before, err := chosenTime(c.Invocation)
	if err != nil {
		return err
	}
	path := c.String("config", "TUMBLER_CONFIG")
	if path == "" {
		return c.UsageErrorf("--config is missing")
	}
	if !c.Has(ceremony.FlagOrder) { // with --order, the workstations that sign store the new crypto unit's identity
		if err := c.OpenDir(); err != nil {
			return fmt.Errorf("%w. If the signature keys are on another machine, give --order restore.order, and sign that file there", err)
		}
	}
	config, err := node.LoadConfig(path)
	if err != nil {
		return err
	}
	if err := config.CheckFiles(); err != nil {
		return err
	}
	others, err := otherUnits(c, config.Number)
	if err != nil {
		return err
	}
	practice, err := c.AskPractice()
	if err != nil {
		return err
	}
	chosen, err := chooseBefore(ctx, c.Invocation, before)
	if err != nil {
		return err
	}
	unitFile, latest := c.String("unit-file", ""), cmp.Or(chosen.Newest, chosen.BackupFile)
	keysFrom, locations := c.StringSlice("keys-from"), []*string{&chosen.BackupFile, &chosen.Newest, &unitFile}
	if len(keysFrom) >= maxSurvivors {
		return c.UsageErrorf("give --keys-from at most %d times", maxSurvivors-1)
	}
	for at := range keysFrom {
		locations = append(locations, &keysFrom[at])
	}
	if err := download(ctx, c.Invocation, locations...); err != nil {
		return err
	}
	progress := c.NewProgress()
	defer progress.Stop()
	var digest order.Digest
	plan, err := node.Restore(ctx, config, node.RestoreOptions{
		BackupFile: chosen.BackupFile, UnitFile: unitFile, SealingKey: c.String("sealing-key", ""), OnProgress: progress.ShowBytes,
		Practice: practice, KeysFrom: keysFrom, Before: before, Newest: chosen.Newest, PassedOver: chosen.PassedOver,
		Sign: func(r node.RestorePlan) (order.SignedOrder, error) {
			progress.Stop()
			free, err := freeIncarnation(c, r)
			if err != nil {
				return order.SignedOrder{}, err
			}
			if !isChosen {
				incarnation = free
			} else if incarnation < free {
				return order.SignedOrder{}, c.UsageErrorf("--incarnation %d is not higher than those of the clusters that are known here: give %d or more", incarnation, free)
			}
			r.Order.Subject.Incarnation = incarnation
			if len(others) > 0 && r.FeatureLevel < fsm.ProposalLevel {
				others = nil
				command.PrintWarning(c.Streams.Err, "the backup has feature level %d, so the other nodes need signatures of their own after the restore", r.FeatureLevel)
			}
			signed, err := signRestore(ctx, c, r, others, practice)
			digest = signed.Digest()
			return signed, err
		},
	})
	if err != nil {
		return err
	}
	progress.Stop()
	plan.Order.Subject.Incarnation = incarnation
	if c.Dir != nil {
		if err := c.Dir.RememberRestored(&plan.Order, practice); err != nil {
			return fmt.Errorf("the cluster was restored, but its crypto unit could not be stored in the workstation directory: %w", err)
		}
	}
	unit := plan.Order.Subject.Units[0]
	restored := restoredCluster{
		Backup: plan.Digest, Cluster: plan.Order.Cluster.String(), Instance: plan.Order.Instance.String(), Incarnation: incarnation,
		Order: digest, Unit: unit.Number, Fingerprint: unit.Identity, Removed: ceremony.NumbersOf(plan.Order.Units), Recover: plan.Retired, DataDir: config.DataDir,
		Owner: plan.Owner, Practice: practice, Decrypted: plan.Decrypted, Undecryptable: plan.Undecryptable,
		restoreLosses: lossesOf(plan), restoredPoint: pointOf(plan), Rescued: plan.Rescued, LacksRetired: plan.LacksRetired,
	}
	if len(others) > 0 {
		restored.toSubmit = filepath.Base(c.String(ceremony.FlagOrder, "")) + ceremony.SignedSuffix
	}
	if p := plan.Point; p != nil && p.KnownUntil.After(p.Time) {
		restored.LaterKeysIn = latest
	}
	if practice && plan.Undecryptable > 0 { // after a real disaster, the other keys are worth having
		return fmt.Errorf("the practice has failed: %s of the backup cannot be decrypted. Try another backup, and wipe this machine afterwards: %s has the other keys",
			command.Plural(plan.Undecryptable, "key"), config.DataDir)
	}
	return c.PrintResult(restored, func(w io.Writer) {
		showRestored(w, restored, path)
		// Without another key, the node's own sealing key has opened the backup, and must stay.
		if kept := c.String("sealing-key", ""); kept != "" && !isBelow(kept, config.Sealing.KeyFile) {
			command.PrintWarning(w, "Together the backup and %s reveal every key. When the keys work, delete both from this machine, and keep your copies elsewhere.", kept)
		} else {
			command.PrintWarning(w, "Together with this node's sealing key, the backup reveals every key. When the keys work, move the backup off this machine.")
		}
	})
}

// freeIncarnation returns the lowest incarnation that the new cluster can have. No other cluster
// that this workstation knows has it, because that cluster may still be running.
func freeIncarnation(c *ceremony.Ceremony, r node.RestorePlan) (uint64, error) {
	free := r.Order.Subject.Incarnation
	if c.Dir == nil {
		return free, nil
	}
	latest, err := c.Dir.LatestIncarnation(r.Order.Instance)
	return max(free, latest+1), err
}

// signRestore shows what is restored, and has administrators of the crypto unit sign it, here or on
// other machines.
func signRestore(ctx context.Context, c *ceremony.Ceremony, r node.RestorePlan, others []order.UnitRef, practice bool) (signed order.SignedOrder, err error) {
	m, unit := r.Manifest, r.Order.Subject.Units[0]
	c.Infof("The backup was created at %s: %s of epoch %d of instance %s, at index %s.", command.FormatTime(m.Time()),
		command.Plural(m.KeyCounts.SystemInternal+m.KeyCounts.KMS+m.KeyCounts.EP11, "key"), m.Epoch, m.Instance, command.FormatCount(m.Index))
	signrequest.ShowRestorePoint(c.Streams.Err, r.Point)
	pointOf(r).warn(c.Streams.Err)
	c.Infof("The new cluster is incarnation %d, with crypto unit %d (%v) only. The original crypto units are not part of it (their numbers: %s).", r.Order.Subject.Incarnation,
		unit.Number, unit.Role, command.JoinNumbers(ceremony.NumbersOf(r.Order.Units)))
	if m.Rescue != nil {
		for _, problem := range m.Rescue.Problems {
			command.PrintWarning(c.Streams.Err, "the rescue has met a problem: %s", problem)
		}
	}
	for _, pattern := range r.LacksRetired {
		command.PrintWarning(c.Streams.Err, "the file of crypto unit %d lacks the retired master key %s, which older backups need. "+
			"If you have the file of a recovery unit, restore that one (--unit-file), or keep it with its sealing key", unit.Number, command.ShortHash(pattern))
	}
	question := "Restore it for practice? The original cluster stays in use."
	if !practice {
		c.Infof("Keys and versions of keys from after %s will be lost.", lostAfter(r.LostAfter))
		c.Infof("Revocations after the backup will be undone: those certificates, tokens and API keys work again.")
		question = "Restore it? All changes after the backup are lost, and no node of the original cluster may run again."
	}
	if err := c.Confirm("%s", question); err != nil {
		return signed, err
	}
	if path := c.String(ceremony.FlagOrder, ""); path != "" {
		request, err := restoreRequest(r, others)
		if err != nil {
			return signed, err
		}
		return waitForSigned(ctx, c, path, request, practice)
	}
	needed, err := r.Order.Threshold(&r.Administrators)
	if err != nil {
		return signed, err
	}
	keys, err := c.OpenQuorum(&r.Administrators, int(needed))
	if err != nil {
		return signed, err
	}
	return ceremony.SignOrder(r.Order, keys)
}

func showRestored(w io.Writer, r restoredCluster, config string) {
	command.PrintLine(w, "OK\n%s has the only member of cluster %s, incarnation %d.", r.DataDir, r.Cluster, r.Incarnation)
	command.PrintLine(w, "Fingerprint of crypto unit %d:   %s", r.Unit, r.Fingerprint)
	if r.Owner != "" {
		command.PrintLine(w, "The files belong to the user %s.", r.Owner)
	}
	switch {
	case r.Recover:
		command.PrintLine(w, "No key can be used before step 3, because the crypto unit has the master key\nof the backup as a retired key.")
	case r.Undecryptable > 0:
		command.PrintWarning(w, "%s cannot be decrypted, and %s can: try another backup", command.Plural(r.Undecryptable, "key"), command.FormatCount(r.Decrypted))
	default:
		command.PrintLine(w, "As a test, the crypto unit has decrypted all %s.", command.Plural(r.Decrypted, "key"))
	}
	showRescued(w, r.Rescued)
	r.restoredPoint.show(w)
	r.restoreLosses.show(w)
	if r.LaterKeysIn != "" && !r.Practice {
		command.PrintLine(w, "To get those keys too, keep the later backups, and run this after step 3:\n    tumbler cluster backup take-keys %s", label.ShellQuote(r.LaterKeysIn))
	}
	if r.Practice && r.Recover {
		command.PrintLine(w, "So the practice has not shown yet that the keys can be decrypted. Continue with the\naddresses of the restored nodes, and wipe their disks afterwards:")
	} else if r.Practice {
		command.PrintLine(w, "That completes the practice: wipe %s, because it has the real keys.\nOr continue with the addresses of the restored nodes (practice/env, or --address):", r.DataDir)
	}
	run := "tumbler node run --config " + label.ShellQuote(config)
	if r.Owner != "" {
		run = "sudo -u " + label.ShellQuote(r.Owner) + " " + run
	}
	command.PrintLine(w, "1. Start the node: `sudo tumbler setup`, if that command prepared the machine,\n   or `%s`.", run)
	command.PrintLine(w, "2. On each workstation that did not sign the restore, run:")
	for _, line := range acceptLines(r) {
		command.PrintLine(w, "%s", line)
	}
	if r.toSubmit != "" {
		command.PrintLine(w, "3. Give the other nodes the master key. On the workstation that invited them:\n    tumbler tke order submit %s", label.ShellQuote(r.toSubmit))
		command.PrintLine(w, "   Other workstations get the addresses: `tumbler setup workstation --node HOST`.")
	} else {
		command.PrintLine(w, "3. Have other nodes join with an empty data_dir (`tumbler setup invite`). Then\n   run `tumbler tke enroll` and `tumbler tke auto-recover`.")
	}
	if !r.Practice {
		command.PrintLine(w, "4. API keys and keys that were deleted after the backup exist again: delete them,\n   except for those that you wanted back.\n"+
			"   Certificates and tokens that were revoked after it work again: revoke them\n   (`tumbler pki revoke`). The audit logs of the old nodes name them all.")
		command.PrintLine(w, "5. Somebody may have the old disks: run `tumbler tke auto-mk-rotate`.")
		command.PrintLine(w, "6. If this node has a new sealing key, keep a copy: new backups need it.")
	}
}

// signedPollInterval is how often the command looks for the signed order.
const signedPollInterval = 200 * time.Millisecond

// waitForSigned writes a restore order to a new file at path, and waits until the signed order is
// in the file path + ceremony.SignedSuffix.
func waitForSigned(ctx context.Context, c *ceremony.Ceremony, path string, r *signrequest.SigningRequest, practice bool) (_ order.SignedOrder, err error) {
	none := order.SignedOrder{}
	der, err := r.Encode()
	if err != nil {
		return none, err
	}
	file, err := command.CreateSecretFile(path)
	if err != nil {
		return none, err
	}
	defer func() {
		if file.Cleanup(); err != nil { // the order is valid only for this process, and the next one needs the name
			_ = os.Remove(path)
		}
	}()
	if err := file.WriteSecret(string(der)); err != nil {
		return none, err
	}
	if err := os.Chmod(path, 0o644); err != nil { // it has no secret, and after sudo another user copies it
		return none, err
	}
	c.Infof("The signers must see this fingerprint for the crypto unit of the new cluster:\n    %v", r.Order.Subject.Units[0].Identity)
	c.Infof("The order was written to %s. Copy it to a workstation, and sign it there:\n    tumbler tke order sign %s %s\nThen copy %s into the same directory. Waiting until %s....",
		path, filepath.Base(path), ceremony.PurposeFlag(practice), filepath.Base(path)+ceremony.SignedSuffix, command.FormatTime(r.Order.NotAfter))
	reported := ""
	ticker := time.NewTicker(signedPollInterval)
	defer ticker.Stop()
	for {
		signed, missing := readSigned(path+ceremony.SignedSuffix, r.Steps()[len(r.Later)].Signed.Order, r.Administrators)
		switch {
		case missing == nil:
			return signed, nil
		case errors.Is(missing, order.ErrInvalidSignature), errors.Is(missing, order.ErrNotAdministrator):
			return none, missing
		case !errors.Is(missing, fs.ErrNotExist) && missing.Error() != reported:
			reported = missing.Error()
			c.Infof("%s", reported)
		case time.Now().After(r.Order.NotAfter):
			return none, fmt.Errorf("the order expired before it was signed: run the command again (%w)", missing)
		}
		select {
		case <-ctx.Done():
			return none, fmt.Errorf("%w while waiting for the signatures: nothing was restored", command.ErrInterrupted)
		case <-ticker.C:
		}
	}
}

var errAnotherOrder = errors.New("the signed file has another order: sign the one that this command wrote")

// readSigned reads a signed restore order. The last order in the file must have the bytes in
// wanted: it names those before it. Decoding fails while the file is still being copied.
func readSigned(path string, wanted []byte, list *order.Administrators) (order.SignedOrder, error) {
	r, err := signrequest.Read(path)
	if err != nil {
		return order.SignedOrder{}, fmt.Errorf("the signed order cannot be read yet: %w", err)
	}
	if !r.IsRestore() || string(r.Steps()[len(r.Later)].Signed.Order) != string(wanted) {
		return order.SignedOrder{}, errAnotherOrder
	}
	_, err = r.SignedOrder.Verify(list)
	return *r.SignedOrder, err
}
