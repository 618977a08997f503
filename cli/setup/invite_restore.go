package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/pki"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/label"
)

// inviteForRestore writes an invitation with which a machine gets its configuration and certificate, but joins no cluster.
func inviteForRestore(ctx context.Context, i *command.Invocation, d *directory, nodes []member) (err error) {
	next := []string{"It does not start the node, and says how to restore the backup."}
	if i.Bool("practice") {
		if d, err = d.forPractice(); err != nil {
			return err
		}
		next = append(next, "To reach the restored cluster, and to invite more nodes to it, use another shell:", "    . "+label.ShellQuote(d.file(envFile)))
	} else if d.answers(ctx) { // the invitation would replace the address and the certificate of a node that is in use
		return errors.New("the cluster still works, so nothing was written. To practice a restore, add --practice. To replace the cluster, stop its nodes first")
	}
	known := slices.ContainsFunc(d.Nodes, func(m member) bool { return m.apiAddress() == nodes[0].apiAddress() })
	if !known && nodes[0].Number == 0 {
		return i.UsageErrorf("--number is missing: give that of the crypto unit in the backup, which `tumbler cluster backup show` prints")
	}
	if err := d.assignNumbers(nodes, nil); err != nil {
		return err
	}
	plan := &restorePlan{Practice: i.Bool("practice")}
	if plan.Incarnation, err = d.nextIncarnation(); err != nil {
		return err
	}
	return d.writeInvitations(i, []invitation{{Node: nodes[0], Restore: plan}}, next...)
}

// nextIncarnation returns the lowest incarnation that no cluster has which this workstation knows, also none for practice. It returns 0 if it knows none.
func (d *directory) nextIncarnation() (uint64, error) {
	instance, err := order.ParseID(d.Instance)
	if err != nil {
		return 0, err
	}
	dir, err := workstation.Open(d.file(signingDir), workstation.DefaultWorkFactor)
	if err != nil {
		return 0, err
	}
	latest, err := dir.LatestIncarnation(instance)
	if latest == 0 {
		return 0, err
	}
	return latest + 1, err
}

// probeTimeout is how long answers waits.
const probeTimeout = 10 * time.Second

// answers reports whether the directory's cluster works.
func (d *directory) answers(ctx context.Context) bool {
	access, err := d.access()
	if err != nil {
		return false
	}
	admin, err := client.New(access)
	if err != nil {
		return false
	}
	defer admin.Close()
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	_, err = admin.OrderContext(ctx)
	return err == nil
}

// practiceDir is the directory, in that of a cluster, for a cluster that is restored for practice.
const practiceDir = "practice"

// forPractice returns the directory of a cluster that is restored for practice. It has its own addresses and node certificates, so that those of the live cluster
// stay as they are. For the CA and for the keys of people it has links.
func (d *directory) forPractice() (*directory, error) {
	operator, err := pki.Client("operator", d.Operator)
	if err != nil {
		return nil, err
	}
	p := &directory{Instance: d.Instance, Operator: d.Operator, path: d.file(practiceDir)}
	if err := os.MkdirAll(p.path, 0o700); err != nil {
		return nil, err
	}
	files := operator.Files(".")
	for _, name := range []string{pki.CAFile, pki.CAKeyFile, files.Cert, files.Key, apiKeyFile, signingDir} {
		if err := os.Symlink(filepath.Join("..", name), p.file(name)); err != nil && !errors.Is(err, fs.ErrExist) {
			return nil, fmt.Errorf("preparing the directory for the practice: %w", err)
		}
	}
	return p, nil
}
