package pki

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/revocation"
	"tumbler/internal/textfile"
)

func revokeCommand(s command.Streams, dir urfave.Flag) *urfave.Command {
	return &urfave.Command{
		Name:      "revoke",
		Usage:     "Make all nodes reject a certificate, at once and for ever",
		ArgsUsage: "CERTIFICATE",
		Description: "CERTIFICATE is a file, a name from `tumbler pki list`, or a fingerprint of 64 hex digits. The audit log has the fingerprint in each call of a person. " +
			"The revocation covers every certificate with the same key, also a renewed one.\n\n" +
			"You can always revoke the certificate with which you connect. For another one, the CA's key signs if it is in --dir. " +
			"Otherwise, and with --keynum or --order, as many administrators sign as the signature threshold says. That also works during a rotation.\n\n" +
			"The certificate of a node is revoked only if more than half of the members answer without it.\n\n" +
			"Examples:\n   tumbler pki revoke alice\n   tumbler pki revoke node-2 --keynum 1,2\n   tumbler pki revoke stolen.pem --order revoke.order",
		Flags:  ceremony.OrderFlags(dir, command.YesFlag("revoke it")),
		Action: ceremony.Action(s, revoke),
	}
}

func revokedCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:        "revoked",
		Usage:       "List the certificates that the cluster has revoked",
		Description: "The newest is the first. The JSON has whole fingerprints, also those of the certificates that the nodes use.\n\nExample:\n   tumbler pki revoked",
		Flags:       command.AdminFlags(),
		Action:      command.AdminAction(s, listRevoked),
	}
}

func listRevoked(ctx context.Context, i *command.Invocation) error {
	all, err := i.Admin.Certificates(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(all, func(w io.Writer) {
		if len(all.Revoked) == 0 {
			command.PrintLine(w, "No certificate is revoked.")
			return
		}
		t := command.NewTable("FINGERPRINT", "OWNER", "REVOKED", "SIGNED BY")
		for _, r := range all.Revoked {
			t.AddRow(command.ShortHash(r.Fingerprint), command.DashIfEmpty(strings.TrimPrefix(r.Owner, "tumbler://")), command.FormatTime(r.RevokedAt), r.Authority)
		}
		t.Print(w)
	})
}

func revoke(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.ReadCluster(ctx); err != nil {
		return err
	}
	status, err := c.Admin.Status(ctx)
	if err != nil {
		return err
	}
	if level := status.Cluster.FeatureLevel; level < fsm.AccessLevel {
		return fmt.Errorf("the cluster is at feature level %d, and can revoke certificates from level %d on: upgrade all nodes, and run `tumbler cluster upgrade finalize`. "+
			"Until then only a new CA ends a certificate (docs/operate/certificates.md)", level, fsm.AccessLevel)
	}
	known, err := c.Admin.Certificates(ctx)
	if err != nil {
		return err
	}
	key, owner, err := findKey(c.Invocation, known)
	if err != nil {
		return err
	}
	r, err := c.DraftRevocation(key, owner)
	if err != nil {
		return err
	}
	if !c.Has(ceremony.FlagOrder) { // `tumbler tke order sign` asks
		if err := confirmRevocation(c.Invocation, r, known.Nodes); err != nil {
			return err
		}
	}
	signed, err := signRevocation(ctx, c, r)
	if err != nil || signed == nil {
		return err
	}
	return c.SubmitRevocation(ctx, signed)
}

// findKey returns the fingerprint and the owner of the certificate that the argument names.
func findKey(i *command.Invocation, known client.Certificates) (key order.Digest, owner string, err error) {
	arg := i.Args[0]
	if info, err := os.Stat(arg); err == nil && !info.IsDir() {
		leaf, err := readLeaf(arg)
		if err != nil {
			return key, "", err
		}
		if leaf.IsCA && revocation.Owner(leaf) == "" {
			return key, "", errRevokedCA
		}
		return certificate.Fingerprint(leaf), revocation.Owner(leaf), nil
	}
	list, listErr := List(pkiDir(i), time.Now())
	isFingerprint := key.UnmarshalText([]byte(strings.ToLower(arg))) == nil
	var found []Certificate
	for _, c := range list {
		isNamed := c.Fingerprint == key.String() || !isFingerprint && slices.Contains([]string{arg, "client-" + arg, "node-" + arg}, c.Name)
		if isNamed && c.Name == CAName {
			return key, "", errRevokedCA
		}
		if isNamed && !slices.ContainsFunc(found, func(other Certificate) bool { return other.Fingerprint == c.Fingerprint }) {
			found = append(found, c)
		}
	}
	switch {
	case len(found) > 0:
		c, err := chooseKey(arg, found, known.Revoked)
		if err != nil {
			return key, "", err
		}
		return certificate.Fingerprint(c.parsed), revocation.Owner(c.parsed), nil
	case isFingerprint:
		return key, "", nil
	case listErr != nil:
		return key, "", fmt.Errorf("%q is no file and no fingerprint of 64 hex digits, and a name cannot be looked up: %w", arg, listErr)
	}
	return key, "", fmt.Errorf("%q is no file, no fingerprint of 64 hex digits, and no name in %s: `tumbler pki list` shows the names", arg, pkiDir(i))
}

var errRevokedCA = errors.New("a CA cannot be revoked: replace it, as docs/operate/certificates.md says")

// chooseKey returns the certificate that a name means. found has one for each key of its owner.
// Keys that are revoked count only if all are.
func chooseKey(name string, found []Certificate, revoked []client.RevokedCertificate) (Certificate, error) {
	left := slices.DeleteFunc(slices.Clone(found), func(c Certificate) bool {
		return slices.ContainsFunc(revoked, func(r client.RevokedCertificate) bool { return r.Fingerprint == c.Fingerprint })
	})
	if len(left) <= 1 {
		return append(left, found...)[0], nil
	}
	var files []string
	for _, c := range left {
		files = append(files, fmt.Sprintf("%s (%s)", c.File, c.State))
	}
	return Certificate{}, fmt.Errorf("%s has %d keys, and nothing was revoked: name one of the files %s", name, len(left), strings.Join(files, ", "))
}

func confirmRevocation(i *command.Invocation, r order.Revocation, nodes []client.NodeCertificate) error {
	i.Infof("Owner:        %s\nFingerprint:  %v", command.DashIfEmpty(r.Owner), r.Key)
	if r.Owner == "" {
		i.Infof("No certificate here has this fingerprint. Check it: a mistyped one revokes nothing.")
	}
	for _, n := range nodes {
		if n.Fingerprint == r.Key.String() {
			i.Infof("Node %d uses it now, and is cut off until it has a new key.", n.Node)
		}
	}
	return i.Confirm("Revoke all certificates with this key? That cannot be undone.")
}

// signRevocation has the owner, the CA or administrators sign. With --order it writes the
// revocation to a file instead, and returns nil.
func signRevocation(ctx context.Context, c *ceremony.Ceremony, r order.Revocation) (*order.SignedRevocation, error) {
	if !c.Has("keynum") && !c.Has(ceremony.FlagOrder) {
		connection := c.ClientConfig()
		own, err := textfile.ReadKeyPair(connection.CertFile, connection.KeyFile)
		if err != nil {
			return nil, err
		}
		if certificate.Fingerprint(own.Leaf) == r.Key {
			r.Authority, r.Owner = order.ByOwner, revocation.Owner(own.Leaf)
			return revocation.Sign(r, own.Certificate, own.PrivateKey.(crypto.Signer))
		}
		ca, err := Open(pkiDir(c.Invocation))
		if err == nil {
			r.Authority = order.ByCA
			return revocation.Sign(r, [][]byte{ca.certificate.Raw}, ca.key)
		}
		c.Infof("Administrators must sign, because the CA cannot: %v.", err)
	}
	if err := c.OpenDir(); err != nil {
		return nil, err
	}
	list, err := ceremony.Administrators(c.Cluster)
	if err != nil {
		return nil, err
	}
	request, err := signrequest.ForRevocation(r, list)
	if err != nil {
		return nil, err
	}
	if written, err := c.SignOrPass(ctx, request); err != nil || written {
		return nil, err
	}
	return request.SignedRevocation, nil
}
