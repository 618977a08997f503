package pki

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// ClusterDir is the default for the directory in which `tumbler setup invite` creates a CA. The
// environment variable EnvDir names another one.
const ClusterDir, EnvDir = "tumbler-cluster", "TUMBLER_DIR"

// Command returns `tumbler pki`.
func Command(s command.Streams) *urfave.Command {
	dir := command.StringFlag("dir", "`DIRECTORY` of the certificate authority and its certificates. Default: "+ClusterDir+
		" if it exists, else pki [$"+EnvDir+"]")
	return &urfave.Command{
		Name:  "pki",
		Usage: "Issue, list, renew and revoke certificates",
		Description: "`tumbler setup invite` creates a certificate authority (CA), and the first certificates. The CA's private key is a file without a password: " +
			"keep its directory on a workstation, and never on a node.",
		Subcommands: []*urfave.Command{
			{
				Name:        "init",
				Usage:       "Create the certificate authority",
				Description: "Example:\n   tumbler pki init --dir pki",
				Flags:       slices.Concat([]urfave.Flag{dir}, command.OutputFlags()),
				Action:      command.Action(s, createCA),
			},
			{
				Name:  "node",
				Usage: "Create a certificate for a node",
				Description: "The certificate is valid for localhost, 127.0.0.1, ::1 and each --host.\n\n" +
					"Example:\n   tumbler pki node --dir pki --number 1 --host node-1.example.com",
				Flags: slices.Concat([]urfave.Flag{
					command.StringFlag("number", "`NUMBER` of the node, from 1"),
					command.ListFlag("host", "host `NAME` or IP address of the node; repeat the flag for more"),
					dir,
				}, command.OutputFlags()),
				Action: command.Action(s, issueNode),
			},
			{
				Name:  "client",
				Usage: "Create a certificate for an operator or auditor",
				Description: "An operator manages nodes. An auditor can see nodes, crypto units, orders and API keys, but change nothing. Neither can use keys.\n" +
					"`tumbler pki renew` renews the certificate, and `tumbler pki revoke` takes it back.\n\n" +
					"Examples:\n   tumbler pki client --dir pki --name alice\n   tumbler pki client --dir pki --name carol --role auditor",
				Flags: slices.Concat([]urfave.Flag{
					command.StringFlag("name", "`NAME` of the person: letters, digits, dots, dashes and underscores"),
					command.StringFlag("role", "`ROLE` operator (the default) or auditor"),
					command.StringFlag("days", "how many days the certificate is valid: `NUMBER` from 1 to 825, 30 by default"),
					dir,
				}, command.OutputFlags()),
				Action: command.Action(s, issueClient),
			},
			{
				Name:        "list",
				Usage:       "List the certificates that the CA has issued, and when they expire",
				Description: "A replaced certificate is listed until it expires, because nodes still accept it unless it is revoked. The JSON has the fingerprints.\n\nExample:\n   tumbler pki list",
				Flags:       slices.Concat([]urfave.Flag{dir}, command.OutputFlags()),
				Action:      command.Action(s, listCertificates),
			},
			{
				Name:      "renew",
				Usage:     "Renew the certificates that are due, or the named ones",
				ArgsUsage: "[NAME...]",
				Description: "Without names, the command renews the CA, the nodes and your own certificate ($TUMBLER_CERT) if they are due. It renews that of another person only by name, " +
					"because that person may have left.\n\n" +
					"A new certificate is for the same private key, so its owner needs only the new file, which is no secret. On a node, install it with " +
					"`tumbler setup --certificate FILE`. `tumbler pki list` shows the names.\n\n" +
					"After a revocation, the owner needs a new private key too: give --new-key.\n\n" +
					"Examples:\n   tumbler pki renew\n   tumbler pki renew node-2 --host keys.example.com\n   tumbler pki renew alice --new-key",
				Flags: slices.Concat([]urfave.Flag{
					command.StringFlag("days", "how many days the new certificates are valid: `NUMBER` from 1 to 825. Default: 825 for a node, and as before for a person. The CA always gets ten years"),
					command.ListFlag("host", "add this host `NAME` or IP address to the certificate of a node; repeat the flag for more"),
					command.BoolFlag("new-key", "also replace the private keys of the named nodes or people"),
					dir,
				}, command.OutputFlags()),
				Action: command.Action(s, renew),
			},
			revokeCommand(s, dir),
			revokedCommand(s),
		},
	}
}

func pkiDir(i *command.Invocation) string {
	if _, err := os.Stat(ClusterDir); err == nil {
		return cmp.Or(i.String("dir", EnvDir), ClusterDir)
	}
	return cmp.Or(i.String("dir", EnvDir), "pki")
}

func createCA(_ context.Context, i *command.Invocation) error {
	file := filepath.Join(pkiDir(i), CAFile)
	if _, err := Open(pkiDir(i)); err == nil {
		return i.PrintOK(map[string]string{"ca": file}, "There is a CA already, and it was not changed: "+file)
	}
	if _, err := Create(pkiDir(i)); err != nil {
		return err
	}
	return i.PrintOK(map[string]string{"ca": file}, "A CA was created: "+file)
}

func issueNode(_ context.Context, i *command.Invocation) error {
	number, err := i.UnitNumber("number")
	if err != nil {
		return err
	}
	if number == 0 {
		return i.UsageErrorf("--number is missing")
	}
	ca, err := Open(pkiDir(i))
	if err != nil {
		return err
	}
	issued, err := ca.IssueNode(pkiDir(i), number, i.CommaSeparated("host", "")...)
	return printIssued(i, issued, err)
}

func issueClient(_ context.Context, i *command.Invocation) error {
	name := i.String("name", "")
	if name == "" {
		return i.UsageErrorf("--name is missing")
	}
	role := strings.ToLower(cmp.Or(i.String("role", ""), "operator"))
	if role != "operator" && role != "auditor" {
		return i.UsageErrorf("--role %s is not operator or auditor", role)
	}
	valid, err := validity(i)
	if err != nil {
		return err
	}
	ca, err := Open(pkiDir(i))
	if err != nil {
		return err
	}
	issued, err := ca.IssueClient(pkiDir(i), role, name, cmp.Or(valid, ClientValidity))
	return printIssued(i, issued, err)
}

func printIssued(i *command.Invocation, issued Issued, err error) error {
	if err != nil {
		return err
	}
	message := "A certificate for %s was created:"
	if issued.Unchanged {
		message = "There is a certificate for %s already, and it was not changed:"
	}
	return i.PrintOK(issued, fmt.Sprintf(message, issued.URI), issued.Cert, issued.Key)
}

// validity returns the value of --days, or 0 without the flag.
func validity(i *command.Invocation) (time.Duration, error) {
	const day = 24 * time.Hour
	days, _, err := i.Uint("days", 1, uint64(LeafValidity/day))
	return time.Duration(days) * day, err
}

func listCertificates(_ context.Context, i *command.Invocation) error {
	list, err := List(pkiDir(i), time.Now())
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"certificates": list}, func(w io.Writer) {
		printCertificates(w, list)
		if slices.ContainsFunc(list, func(c Certificate) bool { return c.State == Replaced }) {
			command.PrintLine(w, "Nodes accept a replaced certificate too, until it expires or is revoked.")
		}
		if slices.ContainsFunc(list, needsRenewal) {
			command.PrintLine(w, "To renew those that are due or have expired, run `tumbler pki renew`.")
		}
	})
}

func needsRenewal(c Certificate) bool { return c.State == Due || c.State == Expired }

func printCertificates(w io.Writer, list []Certificate) {
	t := command.NewTable("NAME", "EXPIRES", "STATE", "FOR")
	for _, c := range list {
		owner, _, _ := strings.Cut(strings.TrimPrefix(c.URI, "tumbler://"), "/")
		hosts := slices.DeleteFunc(slices.Clone(c.Hosts), func(h string) bool { return h == "localhost" || h == "127.0.0.1" || h == "::1" })
		t.AddRow(c.Name, c.Expires.UTC().Format(time.DateOnly), c.State, cmp.Or(strings.Join(hosts, ", "), owner, "issuing certificates"))
	}
	t.Print(w)
}

func renew(_ context.Context, i *command.Invocation) error {
	valid, err := validity(i)
	if err != nil {
		return err
	}
	hosts := i.CommaSeparated("host", "")
	ca, err := Open(pkiDir(i))
	if err != nil {
		return err
	}
	chosen, others, err := chooseCertificates(i)
	if err != nil {
		return err
	}
	if len(hosts) > 0 && (len(i.Args) == 0 || slices.ContainsFunc(chosen, func(c Certificate) bool { return !c.IsNode() })) {
		return i.UsageErrorf("--host needs the names of nodes, such as node-1, and no other names")
	}
	newKey := i.Bool("new-key")
	if newKey && (len(i.Args) == 0 || slices.ContainsFunc(chosen, func(c Certificate) bool { return c.Name == CAName })) {
		return i.UsageErrorf("--new-key needs the names of nodes or people")
	}
	for _, c := range chosen {
		if err := ca.checkIssued(c); err != nil {
			return fmt.Errorf("%w. Nothing was renewed", err)
		}
	}
	for n, c := range chosen {
		if chosen[n], err = ca.renew(c, valid, hosts, newKey); err != nil {
			return fmt.Errorf("renewing %s, after %s: %w", c.Name, command.Plural(n, "other certificate"), err)
		}
	}
	return i.PrintResult(map[string]any{"renewed": chosen, "not_renewed": others}, func(w io.Writer) {
		command.PrintLine(w, "OK")
		for _, c := range others {
			command.PrintLine(w, "%s is %s, and was not renewed. If that person still needs it, run:\n  tumbler pki renew %s", c.File, c.State, c.Name)
		}
		if len(chosen)+len(others) == 0 {
			command.PrintLine(w, "No certificate is due: nothing was changed. To renew one anyway, give its name.")
		}
		for _, c := range chosen {
			next := "If that is not you, give the file to its owner."
			switch {
			case newKey && c.IsNode():
				next = "Copy it and " + c.keyFile() + " over tls.cert and tls.key of its node. Then delete the key here."
			case newKey:
				next = "Its new key is " + c.keyFile() + ". If that is not you, give both files to their owner."
			case c.IsNode():
				next = "Copy it to its node, and run there: sudo tumbler setup --certificate " + filepath.Base(c.File)
			case c.Name == CAName:
				next = "Copy it over the CA's file on every node (tls.ca), workstation and client."
			}
			command.PrintLine(w, "%s is valid until %s.\n  %s", c.File, c.Expires.UTC().Format(time.DateOnly), next)
		}
	})
}

// chooseCertificates returns the certificates that the arguments name. Without arguments it returns
// those that need a renewal, and puts those of other people into others. The CA's certificate is
// the first, because no certificate is valid for longer than that.
func chooseCertificates(i *command.Invocation) (chosen, others []Certificate, err error) {
	list, err := List(pkiDir(i), time.Now())
	if err != nil {
		return nil, nil, err
	}
	list = slices.DeleteFunc(list, func(c Certificate) bool { return c.State == Replaced || c.State == Practice })
	if len(i.Args) == 0 {
		own, _ := os.Stat(i.String("cert", command.EnvCert)) // nil if the user has no certificate
		for _, c := range list {
			switch file, _ := os.Stat(c.File); {
			case !needsRenewal(c):
			case c.Name == CAName || c.IsNode() || os.SameFile(file, own):
				chosen = append(chosen, c)
			default:
				others = append(others, c)
			}
		}
		return chosen, others, nil
	}
	var names []string
	for _, arg := range i.Args {
		at := slices.IndexFunc(list, func(c Certificate) bool { return c.Name == arg })
		if at < 0 {
			at = slices.IndexFunc(list, func(c Certificate) bool { return c.Name == "client-"+arg || c.Name == "node-"+arg })
		}
		if at < 0 {
			return nil, nil, fmt.Errorf("%s has no certificate with the name %q, and nothing was renewed: `tumbler pki list` shows the names", pkiDir(i), arg)
		}
		names = append(names, list[at].Name)
	}
	return slices.DeleteFunc(list, func(c Certificate) bool { return !slices.Contains(names, c.Name) }), nil, nil
}
