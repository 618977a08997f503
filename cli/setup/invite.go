package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"
	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cli/command"
	"tumbler/cli/pki"
	"tumbler/durable"
	"tumbler/internal/textfile"
	"tumbler/label"
	"tumbler/node"
)

func inviteCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "invite",
		Usage:     "Write an invitation for each new node (on a workstation)",
		ArgsUsage: "[HOST...]",
		Description: "Each HOST becomes an operational node, which serves programs. Give the name or IP address under which all machines reach it, and a port " +
			"(HOST:PORT) if you do not want 8443. In a firewall, open that port for programs and people, the next one (8444) for the other nodes, " +
			"and the one after it (8445) for programs that use GREP11 or PKCS #11.\n\n" +
			"The first call creates the directory of a new cluster, with a CA, your certificate and the first API key. Later calls add a node to the " +
			"running cluster, or replace one. A host that was invited before gets its number again.\n\n" + siteHelp +
			"Examples:\n   tumbler setup invite node-1 node-2 --recovery node-3\n   tumbler setup invite --number 2 node-2b\n" +
			"   tumbler setup invite n1=east n2=west n3=north --recovery n4=east,n5=west",
		Flags: slices.Concat([]urfave.Flag{
			command.ListFlag("recovery", "`HOST` of a recovery node, which generates master keys and makes backups; repeat the flag for more"),
			command.StringFlag("number", "`NUMBER` of the one node that you invite, to replace a node on another host"),
			command.BoolFlag("restore", "prepare new machines for a restore. The first recovery node gets the backup, and --number"),
			command.BoolFlag("practice", "with --restore: the cluster stays in use, and the restored one gets the subdirectory "+pki.PracticeDir),
			command.StringFlag("valid", "how long the invitations can be used: `DURATION` of at most 720h, 72h by default"),
			command.BoolFlag("open-health-port", "let other machines ask these nodes, and all that you invite later, for health and metrics"),
			command.StringFlag("dir", "`DIRECTORY` of the cluster, "+pki.ClusterDir+" by default [$"+pki.EnvDir+"]"),
			command.StringFlag("operator", "for a new cluster: your `NAME` in your certificate. Default: your user name"),
			command.ListFlag("balancer", "for a new cluster: host `NAME` of a load balancer, which all certificates then have; repeat the flag for more"),
			command.StringFlag("own-ca", "for a new cluster: PEM `FILE` with the certificate of your own CA. Each node then makes a request for it"),
		}, command.OutputFlags()),
		Action: command.Action(s, invite),
	}
}

const (
	defaultValidity = 72 * time.Hour
	maxValidity     = 30 * 24 * time.Hour // of a join token
)

func invite(ctx context.Context, i *command.Invocation) error {
	if err := i.CheckRequires("practice", "restore"); err != nil {
		return err
	}
	nodes, err := invitedNodes(i)
	if err != nil {
		return err
	}
	valid, err := i.Duration("valid", defaultValidity)
	if err != nil {
		return err
	}
	if valid > maxValidity || valid < time.Second {
		return i.UsageErrorf("--valid %s is not between 1s and 720h", valid)
	}
	if err := i.CheckExclusive("restore", "valid"); err != nil { // the order of a restore expires earlier
		return err
	}
	d, err := openDirectory(clusterDir(i))
	d.OpenHealthPort = d.OpenHealthPort || i.Bool("open-health-port")
	if errors.Is(err, fs.ErrNotExist) {
		return inviteToNewCluster(i, d, nodes, time.Now().Add(valid))
	}
	if err != nil {
		return err
	}
	for _, flag := range []string{"operator", "balancer", "own-ca"} {
		if i.Has(flag) {
			return i.UsageErrorf("--%s is only for a new cluster, and %s has one already", flag, d.path)
		}
	}
	if i.Bool("restore") {
		return inviteForRestore(ctx, i, d, nodes)
	}
	return inviteToRunningCluster(ctx, i, d, nodes, valid)
}

// invitedNodes returns the nodes on the command line. They have a number only if --number gives
// one.
func invitedNodes(i *command.Invocation) (nodes []member, err error) {
	for n, text := range slices.Concat(i.Args, i.CommaSeparated("recovery", "")) {
		role := node.RoleOperational
		if n >= len(i.Args) {
			role = node.RoleRecovery
		}
		m, err := parseNewMember(text, role)
		if err != nil {
			return nil, i.UsageErrorf("%v", err)
		}
		for _, other := range nodes {
			if m.sharesPorts(other) {
				return nil, i.UsageErrorf("%s is given twice: nodes on one machine need ports that are at least 4 apart", m.Host)
			}
		}
		nodes = append(nodes, m)
	}
	number, given, err := i.Uint("number", 1, node.MaxNumber)
	switch {
	case err != nil:
		return nil, err
	case len(nodes) == 0:
		return nil, i.UsageErrorf("HOST is missing")
	case len(nodes) > 1 && given && !i.Bool("restore"):
		return nil, i.UsageErrorf("--number needs exactly one host")
	}
	nodes[0].Number = uint32(number)
	return nodes, nil
}

// inviteToNewCluster fills the directory of a new cluster. The directory may have a CA already.
func inviteToNewCluster(i *command.Invocation, d *directory, nodes []member, expires time.Time) error {
	if i.Has("number") || i.Has("restore") {
		return fmt.Errorf("%s has no cluster: name the directory that the first `tumbler setup invite` has created, with --dir", d.path)
	}
	if len(nodes) < 2 || nodes[0].Role != node.RoleOperational {
		return i.UsageErrorf("a new cluster needs at least two nodes, and at least one that is not a recovery node")
	}
	if err := checkAllOrNoSites(nodes); err != nil {
		return i.UsageErrorf("%v", err)
	}
	for _, name := range []string{apiKeyFile, envFile, "node-1.pem"} {
		if exists(d.file(name)) {
			return fmt.Errorf("%s has %s but no %s, and nothing was changed. If it belongs to a cluster, put %[3]s back from your copy of the directory. "+
				"For a new cluster, name another directory with --dir", d.path, name, directoryFile)
		}
	}
	d.Instance, d.MoreHosts = uuid.NewString(), i.CommaSeparated("balancer", "")
	d.Operator = i.String("operator", "")
	if d.Operator == "" {
		d.Operator = userName(i)
	}
	operator, err := pki.Client("operator", d.Operator)
	if _, wrong := pki.Node(1, d.MoreHosts...); cmp.Or(err, wrong) != nil {
		return i.UsageErrorf("%v", cmp.Or(err, wrong))
	}
	var addresses []string
	for n := range nodes {
		nodes[n].Number = uint32(n + 1)
		addresses = append(addresses, nodes[n].clusterAddress())
	}
	plans, apiKey, err := node.PlanCluster(addresses, d.Operator, expires.UTC().Truncate(time.Second))
	if err != nil {
		return err
	}
	request, err := d.createCA(i.String("own-ca", ""), operator)
	if err != nil {
		return err
	}
	if err := durable.Replace(d.file(apiKeyFile), []byte(apiKey+"\n")); err != nil {
		return err
	}
	next := []string{"Then create the master key here:", "    . " + label.ShellQuote(d.file(envFile)), "    tumbler tke auto-init"}
	if nodes[len(nodes)-1].Role == node.RoleRecovery {
		next = append(next, "If the administrators have their own workstations, begin instead with:", "    tumbler setup invite-admin NAME...")
	} else {
		next[2] = "Without a recovery node, administrators make it from key parts:"
		next = append(next, "see docs/administer/ceremonies.md.")
	}
	if request != "" {
		next = append([]string{"Let your CA also sign " + request + ", and save the", "certificate as " + operator.Files(d.path).Cert + "."}, next...)
	}
	next = append(next, "Keep a copy of "+d.path+" in a safe place, and never put it on a node.")
	return d.writeInvitations(i, toJoin(nodes, plans), layoutOf(nodes, nil).advice(), next...)
}

// userName returns the name of the user if a certificate can have it, and otherwise admin.
func userName(i *command.Invocation) string {
	name := i.Streams.Env("USER")
	if _, err := pki.Client("operator", name); err != nil || name == "root" {
		return "admin"
	}
	return name
}

// createCA creates the CA, unless the directory has one, and the operator's certificate. If ownCA
// names the certificate of another CA, createCA copies it, and writes a certificate request for the
// operator. Then it returns the path of that request.
func (d *directory) createCA(ownCA string, operator pki.Owner) (requestFile string, err error) {
	ca, err := pki.Open(d.path)
	if ownCA == "" {
		if _, missing := os.Stat(d.file(pki.CAFile)); missing != nil {
			if err = os.MkdirAll(d.path, 0o700); err == nil {
				ca, err = pki.Create(d.path)
			}
		}
		if err == nil {
			_, err = ca.IssueClient(d.path, "operator", d.Operator, pki.ClientValidity)
		}
		return "", err
	}
	if err == nil {
		return "", fmt.Errorf("%s has a CA already: leave out --own-ca, or name another directory with --dir", d.path)
	}
	authority, err := textfile.ReadPEM(ownCA)
	if err == nil {
		_, err = certificate.ParseAuthorities(authority)
	}
	if err == nil && hasPrivateKey(authority) {
		err = errors.New("the file has a private key, which must not get to the nodes: give a file with only the certificate")
	}
	if err != nil {
		return "", fmt.Errorf("--own-ca %s: %w", ownCA, err)
	}
	request, key, err := operator.Request()
	if err := errors.Join(err, os.MkdirAll(d.path, 0o700)); err != nil {
		return "", err
	}
	files := operator.Files(d.path)
	requestFile = strings.TrimSuffix(files.Cert, ".pem") + ".csr"
	return requestFile, errors.Join(durable.ReplacePublic(files.CA, authority), durable.Replace(files.Key, key), durable.ReplacePublic(requestFile, request))
}

// assignNumbers gives each node that has no number the one that its address had before, or else a
// new one. members are those of the running cluster.
func (d *directory) assignNumbers(nodes []member, members []client.Member) error {
	var highest uint32
	for _, m := range d.Nodes {
		highest = max(highest, m.Number)
	}
	for _, m := range members {
		highest = max(highest, m.Number)
	}
	for n := range nodes {
		m := &nodes[n]
		at := slices.IndexFunc(d.Nodes, func(old member) bool {
			return old.Number == m.Number || m.Number == 0 && old.apiAddress() == m.apiAddress()
		})
		switch {
		case at >= 0 && d.Nodes[at].Role != m.Role:
			how := map[string]string{node.RoleRecovery: "after --recovery", node.RoleOperational: "without --recovery"}[d.Nodes[at].Role]
			return fmt.Errorf("node %d had the role %s: give %s %s, or give it a new --number", d.Nodes[at].Number, d.Nodes[at].Role, m.Host, how)
		case at >= 0:
			m.Number = d.Nodes[at].Number
		case m.Number == 0:
			highest++
			m.Number = highest
		}
		for _, other := range members {
			if other.Voter && (other.Number == m.Number || other.Address == m.clusterAddress()) {
				return fmt.Errorf("node %d at %s is a member of the cluster, and nothing was written. If that node is lost, run `tumbler node replace %[1]d`. Or first remove it with "+
					"`tumbler tke unenroll --units %[1]d`, or with `tumbler cluster leave --number %[1]d` if it never had the master key", other.Number, other.Address)
			}
		}
	}
	return nil
}

// inviteToRunningCluster gets a join token for each node from the cluster.
func inviteToRunningCluster(ctx context.Context, i *command.Invocation, d *directory, nodes []member, valid time.Duration) error {
	access, err := d.access()
	if err != nil {
		return err
	}
	admin, err := client.New(access)
	if err != nil {
		return err
	}
	defer admin.Close()
	cluster, err := admin.OrderContext(ctx) // only a member of a working cluster answers this, and the next calls go to the same node
	if err != nil {
		return fmt.Errorf("%s is the directory of a cluster that does not answer, so no invitation was written: %w\n"+
			"Only if no node was ever set up: use the invitations in that directory, or begin again with a new one (--dir).\n"+
			"If the cluster is lost, prepare a machine for its backup with --restore", d.path, err)
	}
	if cluster.Instance != d.Instance {
		return fmt.Errorf("the nodes belong to instance %s, but %s is for instance %s: name the right directory with --dir", cluster.Instance, d.path, d.Instance)
	}
	list, err := admin.Members(ctx)
	if err != nil {
		return err
	}
	if err := cmp.Or(d.checkApartFromLive(nodes), d.assignNumbers(nodes, list.Members)); err != nil {
		return err
	}
	d.keepSites(nodes, list.Members)
	if err := checkNewSites(nodes, list.Members); err != nil {
		return err
	}
	var peers []string
	for _, m := range list.Members {
		if m.Voter {
			peers = append(peers, m.Address)
		}
	}
	var plans []node.JoinPlan
	for _, m := range nodes {
		token, err := admin.CreateToken(ctx, client.CreateTokenRequest{Unit: m.Number, TTLSeconds: int64(valid / time.Second)})
		if err != nil {
			return err
		}
		plans = append(plans, node.JoinPlan{Peers: peers, Expires: token.ExpiresAt, Token: token.Secret})
	}
	next := []string{"Then run here:", "    . " + label.ShellQuote(d.file(envFile)), "    tumbler tke auto-init"}
	if cluster.CurrentPattern != "" {
		next = append(next[:2], "    tumbler tke enroll", "    tumbler tke auto-recover")
	}
	next = append(next, d.oldSettings(ctx, admin, nodes)...)
	return d.writeInvitations(i, toJoin(nodes, plans), layoutOf(nodes, list.Members).advice(), next...)
}

// toJoin returns an invitation for each node, with the node and its plan.
func toJoin(nodes []member, plans []node.JoinPlan) (invitations []invitation) {
	for n, m := range nodes {
		invitations = append(invitations, invitation{Node: m, Join: &plans[n]})
	}
	return invitations
}

// saveInvitations completes and writes invitations that have their node and their plan, and records
// the nodes. It returns the CA, or nil if the directory does not have its key.
func (d *directory) saveInvitations(invitations []invitation) (*pki.CA, error) {
	ca, err := pki.Open(d.path)
	if err != nil && !errors.Is(err, pki.ErrNoKey) {
		return nil, err
	}
	authority, err := textfile.ReadPEM(d.file(pki.CAFile))
	if err != nil {
		return nil, err
	}
	for _, v := range invitations {
		v.Format, v.Instance, v.MoreHosts, v.CA = invitationFormat, d.Instance, d.MoreHosts, string(authority)
		v.OpenHealthPort = d.OpenHealthPort
		if err := d.writeInvitation(v, ca); err != nil {
			return nil, err
		}
		d.add(v.Node)
	}
	return ca, d.save()
}

// writeInvitations saves invitations, and prints what to do.
func (d *directory) writeInvitations(i *command.Invocation, invitations []invitation, sites siteAdvice, next ...string) error {
	ca, err := d.saveInvitations(invitations)
	if err != nil {
		return err
	}
	type written struct {
		member
		File    string    `json:"file"`
		Expires time.Time `json:"expires,omitzero"`
	}
	var all []written
	for n, v := range invitations {
		all = append(all, written{member: v.Node, File: d.invitationFile(v.Node)})
		if v.Join != nil {
			all[n].Expires = v.Join.Expires
		}
	}
	return i.PrintResult(sites.addTo(map[string]any{"instance": d.Instance, "env": d.file(envFile), "invitations": all}), func(w io.Writer) {
		command.PrintLine(w, "OK")
		t := command.NewTable("NODE", "ROLE", "HOST", "INVITATION")
		for _, v := range all {
			t.AddRow(v.Number, v.Role, strings.TrimSuffix(v.Host+"="+v.Site, "="), filepath.Base(v.File))
		}
		t.Print(w)
		command.PrintLine(w, "The invitations are in %s. They are secret: delete them there afterwards.", d.path)
		if !all[0].Expires.IsZero() {
			command.PrintLine(w, "They expire at %s.", command.FormatTime(all[0].Expires))
		}
		command.PrintLine(w, "Move each one to its machine, and run there, in this order:")
		for _, v := range all {
			command.PrintLine(w, "    sudo tumbler setup %s    # on %s", filepath.Base(v.File), v.Host)
		}
		if ca == nil {
			command.PrintLine(w, "Each of these writes a request for your CA, and says how to continue.")
		}
		for _, line := range slices.Concat(next, sites.lines()) {
			command.PrintLine(w, "%s", line)
		}
	})
}

// writeInvitation adds a certificate and its key to an invitation, unless ca is nil, and writes the
// file.
func (d *directory) writeInvitation(v invitation, ca *pki.CA) error {
	owner, err := v.owner()
	if err != nil {
		return err
	}
	if ca != nil {
		valid := pki.LeafValidity
		if d.Practice {
			valid = practiceValidity
		}
		certificate, key, err := ca.IssueForInvitation(d.path, owner, valid)
		if err != nil {
			return err
		}
		v.Certificate, v.Key = string(certificate), string(key)
	}
	data, err := v.encode()
	if err != nil {
		return err
	}
	return durable.Replace(d.invitationFile(v.Node), data)
}
