package setup

import (
	"cmp"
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
	"tumbler/node"
)

// inviteForRestore writes an invitation with which a machine gets its configuration and
// certificate, but joins no cluster. Further nodes get invitations to the cluster that will be
// restored there.
func inviteForRestore(ctx context.Context, i *command.Invocation, d *directory, nodes []member) (err error) {
	next := []string{"It does not start the node, and says how to restore the backup."}
	if i.Bool("practice") {
		if d, err = d.forPractice(); err != nil {
			return err
		}
		next = append(next, "To reach the restored cluster, and to invite more nodes to it, use another shell:", "    . "+label.ShellQuote(d.file(envFile)))
	} else if err := d.checkLost(ctx); err != nil { // the invitation would replace the address and the certificate of a node that is in use
		return fmt.Errorf("%w\nNothing was written. To practice a restore, add --practice. To replace the cluster, stop its nodes first", err)
	}
	if err := cmp.Or(d.checkApartFromLive(nodes), d.numberForRestore(i, nodes)); err != nil {
		return err
	}
	d.keepSites(nodes, nil)
	plan := &restorePlan{Practice: i.Bool("practice"), Others: nodes[1:]}
	if plan.Incarnation, err = d.nextIncarnation(); err != nil {
		return err
	}
	var invitations []invitation
	if len(plan.Others) > 0 {
		var numbers []uint32
		for _, m := range plan.Others {
			numbers = append(numbers, m.Number)
		}
		plans := node.PlanRestore(nodes[0].clusterAddress(), numbers, time.Now().Add(defaultValidity).UTC().Truncate(time.Second))
		invitations, plan.Admit = toJoin(plan.Others, plans[1:]), &plans[0]
		d.Nodes = nil // they are lost
		next[0] = "The last one says how to restore the backup. The others show their fingerprints."
	}
	return d.writeInvitations(i, append(invitations, invitation{Node: nodes[0], Restore: plan}), layoutOf(nodes, nil).advice(), next...)
}

// numberForRestore moves the node that gets the backup to the front: the first recovery node, if
// there is one. That node gets --number, or the number that its host had. The others keep the
// numbers of their hosts too, or get the lowest free ones.
func (d *directory) numberForRestore(i *command.Invocation, nodes []member) error {
	given := nodes[0].Number
	nodes[0].Number = 0
	at := max(0, slices.IndexFunc(nodes, func(m member) bool { return m.Role == node.RoleRecovery }))
	copy(nodes, slices.Concat(nodes[at:at+1], nodes[:at]))
	nodes[0].Number = given
	isTaken := func(number uint32) bool {
		return slices.ContainsFunc(nodes, func(m member) bool { return m.Number == number })
	}
	for n := range nodes {
		for _, old := range d.Nodes {
			if nodes[n].Number == 0 && old.apiAddress() == nodes[n].apiAddress() && !isTaken(old.Number) {
				nodes[n].Number = old.Number
			}
		}
	}
	if nodes[0].Number == 0 {
		return i.UsageErrorf("--number is missing: give that of the crypto unit in the backup, which `tumbler cluster backup show` prints")
	}
	for n := range nodes {
		for free := uint32(1); nodes[n].Number == 0; free++ {
			if !isTaken(free) {
				nodes[n].Number = free
			}
		}
	}
	return d.assignNumbers(nodes[:1], nil) // it checks the role
}

// nextIncarnation returns the highest incarnation that this workstation knows plus 1, or 0 if it
// knows none. Clusters for practice count.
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

// checkLost returns an error if the directory's cluster works, or if a problem with certificates
// hides whether it does.
func (d *directory) checkLost(ctx context.Context) error {
	access, err := d.access()
	if err != nil {
		return err
	}
	access.Timeout = 10 * time.Second
	admin, err := client.New(access)
	if err == nil {
		defer admin.Close()
		if _, err = admin.OrderContext(ctx); err == nil {
			return errors.New("the cluster still works")
		}
	}
	if admin == nil || errors.Is(err, client.ErrCertificateRejected) || ctx.Err() != nil {
		return fmt.Errorf("cannot find out whether the cluster still works: %w", err)
	}
	return nil
}

// practiceValidity is how long the certificate of a node for practice lasts. It is from the live
// CA, so it should not outlive the practice by much. For the first two weeks the node does not warn
// that it expires.
const practiceValidity = 45 * 24 * time.Hour

// checkApartFromLive returns an error if a node for practice has the address of a live one.
// Commands for the practice would then change the live cluster.
func (d *directory) checkApartFromLive(nodes []member) error {
	if !d.Practice {
		return nil
	}
	live, err := openDirectory(d.file(".."))
	for _, m := range nodes {
		if at := slices.IndexFunc(live.Nodes, m.sharesPorts); at >= 0 {
			return fmt.Errorf("%s is node %d of the live cluster, and nothing was written: practice on a spare machine", m.apiAddress(), live.Nodes[at].Number)
		}
	}
	return err
}

// forPractice returns the directory of a cluster that is restored for practice. It has its own
// addresses and node certificates, so that those of the live cluster stay as they are. For the CA
// and for the keys of people it has links.
func (d *directory) forPractice() (*directory, error) {
	if d.Practice { // the user's shell is that of an earlier practice
		return d, nil
	}
	operator, err := pki.Client("operator", d.Operator)
	if err != nil {
		return nil, err
	}
	p := &directory{Instance: d.Instance, Operator: d.Operator, path: d.file(pki.PracticeDir), Practice: true}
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
