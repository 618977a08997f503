package setup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/pki"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/internal/textfile"
	"tumbler/label"
	"tumbler/strictjson"
)

const workstationFormat = "tumbler-workstation-1"

// workstationInvitation is the content of a file NAME.workstation, as JSON. It is a secret: with it
// a person can call the cluster as an operator. It has neither the CA's key nor an API key.
type workstationInvitation struct {
	Format      string    `json:"format"`
	Cluster     directory `json:"cluster"`
	CA          string    `json:"ca"`                    // PEM
	Certificate string    `json:"certificate,omitempty"` // PEM; "": the workstation makes a key and a request for the operator's own CA
	Key         string    `json:"key,omitempty"`         // PEM
}

func workstationCommands(s command.Streams) []*urfave.Command {
	dir := command.StringFlag("dir", "`DIRECTORY` of the cluster, "+pki.ClusterDir+" by default [$"+pki.EnvDir+"]")
	return []*urfave.Command{{
		Name:      "invite-admin",
		Usage:     "Write an invitation for the workstation of each further administrator",
		ArgsUsage: "NAME...",
		Description: "An invitation has the addresses of the nodes, and an operator's certificate with its key. It has neither the key of the CA nor an API key, " +
			"and gives no right to sign.\n\nExample:\n   tumbler setup invite-admin bob carol",
		Flags: slices.Concat([]urfave.Flag{
			command.StringFlag("days", "how many days the certificates are valid: `NUMBER` from 1 to 825, 30 by default"), dir,
		}, command.OutputFlags()),
		Action: command.Action(s, inviteAdministrators),
	}, {
		Name:      "workstation",
		Usage:     "Set up your workstation, or update its addresses of the nodes",
		ArgsUsage: "[INVITATION]",
		Description: "With a file of `tumbler setup invite-admin`, the command creates your directory of the cluster, and deletes that file. A later invitation " +
			"replaces your certificate, and leaves your signature key alone.\n\n" +
			"Without an invitation, it asks the cluster for its nodes, and writes their addresses to the file env.\n\n" +
			"Examples:\n   tumbler setup workstation bob.workstation\n   tumbler setup workstation\n   tumbler setup workstation --node new-1",
		Flags: slices.Concat([]urfave.Flag{
			command.StringFlag("node", "ask the node on this `HOST`, if all nodes have new addresses"), dir,
		}, command.OutputFlags()),
		Action: command.Action(s, setUpWorkstation),
	}}
}

// openExistingDirectory opens the directory of --dir, which must have a cluster.
func openExistingDirectory(i *command.Invocation) (*directory, error) {
	d, err := openDirectory(clusterDir(i))
	if errors.Is(err, fs.ErrNotExist) {
		err = fmt.Errorf("%s has no cluster: name the directory that `tumbler setup invite` or an invitation has created, with --dir", d.path)
	}
	return d, err
}

func inviteAdministrators(_ context.Context, i *command.Invocation) error {
	const day = 24 * time.Hour
	days, _, err := i.Uint("days", 1, uint64(pki.LeafValidity/day))
	if err != nil {
		return err
	}
	d, err := openExistingDirectory(i)
	if err != nil {
		return err
	}
	if d.Practice {
		return fmt.Errorf("%s is the directory of a practice: name that of the live cluster with --dir", d.path)
	}
	owners := make([]pki.Owner, len(i.Args))
	for n, name := range i.Args {
		if owners[n], err = pki.Client("operator", name); err != nil {
			return i.UsageErrorf("%v", err)
		}
		if key := owners[n].Files(d.path).Key; exists(key) { // a new certificate would not fit that key
			return fmt.Errorf("%s has the key %s on this workstation, and nothing was written: leave that name out, or choose another one", name, key)
		}
	}
	var files []string
	lines := []string{"The invitations are in " + d.path + ". They are secret: delete them there afterwards.", "Move each one to the workstation of its owner, who runs:"}
	for n, name := range i.Args {
		file := name + ".workstation"
		data, err := d.invitationFor(name, owners[n], cmp.Or(time.Duration(days)*day, pki.ClientValidity))
		if err == nil {
			err = durable.Replace(d.file(file), data)
		}
		if err != nil {
			return err
		}
		files, lines = append(files, d.file(file)), append(lines, "    tumbler setup workstation "+file)
	}
	return i.PrintOK(map[string]any{"files": files}, append(lines, "Each of them then sends you a line, for the flag --public-key of",
		"`tumbler tke auto-init` or `tumbler tke cryptounit-admin-add`.")...)
}

// invitationFor returns the invitation for the workstation of a person.
func (d *directory) invitationFor(name string, owner pki.Owner, valid time.Duration) ([]byte, error) {
	authority, err := textfile.ReadPEM(d.file(pki.CAFile))
	if err != nil {
		return nil, err
	}
	var certificate, key []byte
	ca, err := pki.Open(d.path)
	if err == nil {
		certificate, key, err = ca.IssueForInvitation(d.path, owner, valid)
	}
	if err != nil && !errors.Is(err, pki.ErrNoKey) {
		return nil, err
	}
	v := workstationInvitation{workstationFormat, *d, string(authority), string(certificate), string(key)}
	v.Cluster.Operator = name
	data, err := json.MarshalIndent(v, "", "  ")
	return append(data, '\n'), err
}

func setUpWorkstation(ctx context.Context, i *command.Invocation) error {
	path := i.Args[0]
	if path == "" {
		return updateAddresses(ctx, i)
	}
	if i.Has("node") {
		return i.UsageErrorf("--node cannot be used with an invitation")
	}
	data, err := i.ReadText(path)
	if err != nil {
		return err
	}
	var v workstationInvitation
	if strictjson.Unmarshal(data, &v) != nil || v.Format != workstationFormat { // the error could quote a secret
		return fmt.Errorf("cannot use %s: it is no invitation for a workstation, it is incomplete, or another release wrote it. "+
			"Copy the file that `tumbler setup invite-admin` has written", path)
	}
	d := &v.Cluster
	d.path = clusterDir(i)
	old, err := openDirectory(d.path)
	if isOwn := err == nil && old.Instance == d.Instance && old.Operator == d.Operator; !isOwn && exists(d.file(pki.CAFile)) {
		return fmt.Errorf("%s belongs to another person or cluster, and nothing was changed: name another directory with --dir", d.path)
	}
	lines, err := v.install()
	if err != nil {
		return err
	}
	if path == "-" || os.Remove(path) != nil {
		lines = append(lines, "Delete the invitation: it has secrets.")
	}
	return i.PrintOK(map[string]string{"env": d.file(envFile)}, append(lines, "Run this now, and in each new shell:", "    . "+label.ShellQuote(d.file(envFile)),
		"If you have no signature key yet:", "    tumbler tke sigkey-add", "    tumbler tke sigkey-public")...)
}

// install writes the files of a workstation. It returns what the user must do with an own CA.
func (v *workstationInvitation) install() (next []string, err error) {
	d := &v.Cluster
	owner, err := pki.Client("operator", d.Operator)
	if err == nil && v.Certificate != "" {
		_, err = textfile.KeyPair([]byte(v.Certificate), []byte(v.Key))
	}
	if err != nil {
		return nil, fmt.Errorf("the certificate in the invitation cannot be used: %w. Ask for a new invitation", err)
	}
	files := owner.Files(d.path)
	if err = d.save(); err == nil {
		err = durable.ReplacePublic(files.CA, []byte(v.CA))
	}
	switch {
	case err != nil, v.Certificate == "" && exists(files.Key):
		return nil, err
	case v.Certificate != "":
		return nil, errors.Join(durable.Replace(files.Key, []byte(v.Key)), durable.ReplacePublic(files.Cert, []byte(v.Certificate)))
	}
	request, key, err := owner.Request()
	if err != nil {
		return nil, err
	}
	file := strings.TrimSuffix(files.Cert, ".pem") + ".csr"
	return []string{"Let your CA sign " + file + ", and save the", "certificate as " + files.Cert + "."},
		errors.Join(durable.ReplacePublic(file, request), durable.Replace(files.Key, key))
}

// updateAddresses replaces the nodes in the directory by the members of the cluster.
func updateAddresses(ctx context.Context, i *command.Invocation) error {
	d, err := openExistingDirectory(i)
	if err != nil {
		return err
	}
	asked := *d
	if i.Has("node") {
		m, err := parseMember(i.String("node", ""), "")
		if err != nil {
			return i.UsageErrorf("%v", err)
		}
		asked.Nodes = []member{m}
	}
	members, err := asked.readMembers(ctx)
	if err != nil {
		return fmt.Errorf("%w\nNothing was changed. Name a running node of the cluster with --node HOST", err)
	}
	d.Nodes = slices.DeleteFunc(d.Nodes, func(old member) bool {
		return !slices.ContainsFunc(members, func(m client.Member) bool { return m.Number == old.Number })
	})
	for _, shown := range members {
		if m, err := parseMember(shown.APIAddress, shown.Role); err == nil && m.Role != "" { // a node that is down may show neither
			m.Number = shown.Number
			d.add(m)
		}
	}
	d.keepSites(nil, members)
	if err := d.save(); err != nil {
		return err
	}
	i.Infof("Check that these are all your nodes:")
	for _, m := range d.Nodes {
		i.Infof("    %d  %s", m.Number, m.apiAddress())
	}
	return i.PrintOK(map[string]string{"env": d.file(envFile)},
		"This workstation has the addresses of "+command.Plural(len(d.Nodes), "node")+". To use them, run:", "    . "+label.ShellQuote(d.file(envFile)))
}

// readMembers asks the nodes of the directory for the members of their cluster.
func (d *directory) readMembers(ctx context.Context) ([]client.Member, error) {
	access, err := d.access()
	if err != nil {
		return nil, err
	}
	admin, err := client.New(access)
	if err != nil {
		return nil, err
	}
	defer admin.Close()
	status, err := admin.Status(ctx)
	for end := time.Now().Add(answerTimeout); err == nil && status.Cluster.Bootstrapped && (status.Cluster.Leader == 0 || status.Node.Stale) && time.Now().Before(end); {
		time.Sleep(pollInterval) // an election may be in progress
		status, err = admin.Status(ctx)
	}
	switch {
	case err != nil:
		return nil, err
	case status.Cluster.Leader == 0 || status.Node.Stale:
		return nil, fmt.Errorf("node %d does not know the present members of a cluster", status.Node.Number)
	case status.Cluster.Instance != d.Instance:
		return nil, fmt.Errorf("node %d belongs to another instance than %s", status.Node.Number, d.path)
	default:
		return status.Members, d.checkIncarnation(uint64(status.Cluster.Incarnation))
	}
}

// checkIncarnation returns an error if the workstation knows that a cluster was replaced, or that
// only one of cluster and directory is for practice.
func (d *directory) checkIncarnation(number uint64) error {
	instance, parseErr := order.ParseID(d.Instance)
	dir, err := workstation.Open(d.file(signingDir), workstation.DefaultWorkFactor)
	if err := errors.Join(parseErr, err); err != nil {
		return err
	}
	cluster := workstation.Incarnation{Instance: instance, Number: number}
	if practice, err := dir.IsPractice(cluster); err != nil || practice != d.Practice {
		return cmp.Or(err, fmt.Errorf("either that cluster or %s is for practice, but not both", d.path))
	}
	_, err = dir.CheckIdentities(cluster, nil)
	return err
}
