package kmip

import (
	"bytes"
	"context"
	"crypto/x509"
	"fmt"
	"io"
	"slices"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cli/command"
	"tumbler/internal/textfile"
)

func clientCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "client",
		Usage: "Manage the certificates that may use an adapter",
		Subcommands: []*urfave.Command{
			{
				Name:      "add",
				Usage:     "Register the certificate of a client, or make a new one",
				ArgsUsage: "NAME",
				Description: "NAME has " + nameRule + ". The client can then get every object of the adapter.\n\n" +
					"The certificate can have any issuer. Exactly that certificate counts, so register a renewed one under a new name before the client changes to it. " +
					"Only the client's certificate is sent to the cluster, also if the file has a private key or CAs.\n\n" +
					"With --dir the command writes NAME.key and NAME.pem: " + identityRule + "\n\n" +
					"Examples:\n   tumbler kmip client add --adapter vsphere --certificate vcenter.pem vcenter\n" +
					"   tumbler kmip client add --adapter orders-db --dir orders-db db2",
				Flags: adapterFlags(command.StringFlag("certificate", "PEM or DER `FILE` with the client's certificate"),
					command.StringFlag("dir", "make a new key and certificate in this `DIRECTORY`")),
				Action: inAdapter(s, addClient),
			},
			{
				Name:        "list",
				Usage:       "List the clients of an adapter, and when their certificates expire",
				Description: "The list marks certificates that have expired, or expire within 30 days.\n\nExample:\n   tumbler kmip client list --adapter vsphere",
				Flags:       adapterFlags(),
				Action:      inAdapter(s, listClients),
			},
			{
				Name:        "delete",
				Usage:       "End the access of a client",
				ArgsUsage:   "NAME|ID",
				Description: "Its next operation fails, also on an open connection. Its objects stay.\n\nExample:\n   tumbler kmip client delete --adapter vsphere vcenter",
				Flags:       adapterFlags(command.YesFlag("delete the client")),
				Action:      inAdapter(s, deleteClient),
			},
		},
	}
}

func addClient(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) (err error) {
	if i.Has("certificate") == i.Has("dir") {
		return i.UsageErrorf("give either --certificate with the client's certificate, or --dir for a new one")
	}
	var result struct {
		client.KMIPCertificate
		Files files `json:"files,omitzero"`
	}
	if i.Has("dir") {
		if result.Files, err = filesOf(i, i.Args[0]); err == nil {
			result.KMIPCertificate, err = enroll(ctx, kms, a, i.Args[0], result.Files)
		}
	} else {
		var text string
		if text, err = readCertificate(i.String("certificate", "")); err != nil {
			return err
		}
		if authority, _ := readCertificate(i.ClientConfig().CAFile); authority == text {
			return i.UsageErrorf("this is the certificate of the cluster's CA. Give the client's own certificate: an adapter trusts no CA")
		}
		result.KMIPCertificate, err = kms.AddKMIPCertificate(ctx, a.ID, i.Args[0], text)
	}
	if err != nil {
		return err
	}
	return i.PrintResult(result, func(w io.Writer) {
		command.PrintLine(w, "OK\nThe client %s can use the adapter %s.", result.Name, a.Name)
		command.PrintFields(w, "Subject", result.Subject, "Expires", describeExpiry(result.ExpiresAt, time.Now()),
			"Certificate", result.Files.Certificate, "Private key", result.Files.Key, "SHA-256", result.SHA256)
	})
}

// readCertificate returns the client's certificate in PEM, and nothing else of the file. In a chain
// that is the certificate which has issued no other.
func readCertificate(path string) (string, error) {
	text, err := textfile.ReadPEM(path)
	if err != nil {
		return "", err
	}
	defer clear(text)
	chain, err := textfile.Certificates(text)
	if err != nil {
		return "", fmt.Errorf("%s: %w", path, err)
	}
	var leaves []*x509.Certificate
	for _, c := range chain {
		isIssuer := slices.ContainsFunc(chain, func(other *x509.Certificate) bool {
			return !other.Equal(c) && bytes.Equal(other.RawIssuer, c.RawSubject)
		})
		if !isIssuer && !slices.ContainsFunc(leaves, c.Equal) {
			leaves = append(leaves, c)
		}
	}
	if len(leaves) != 1 {
		return "", fmt.Errorf("%s has %d certificates that are not one chain: give a file with only the client's certificate", path, len(chain))
	}
	return string(encodeCertificate(leaves[0].Raw)), nil
}

// describeExpiry returns the day on which a certificate expires, with a mark if that is near or
// past.
func describeExpiry(at, now time.Time) string {
	switch day := at.UTC().Format(time.DateOnly); {
	case now.After(at):
		return day + " EXPIRED"
	case at.Sub(now) <= certificate.Notice:
		return day + " SOON"
	default:
		return day
	}
}

func listClients(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) error {
	all, err := kms.KMIPCertificates(ctx, a.ID)
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"clients": all}, func(w io.Writer) { printClients(w, all) })
}

func printClients(w io.Writer, all []client.KMIPCertificate) {
	if len(all) == 0 {
		command.PrintLine(w, "The adapter has no client. To add one, see `tumbler kmip client add --help`.")
		return
	}
	t, now := command.NewTable("CLIENT", "EXPIRES", "SHA-256", "SUBJECT"), time.Now()
	for _, c := range all {
		t.AddRow(c.Name, describeExpiry(c.ExpiresAt, now), command.ShortHash(c.SHA256), command.DashIfEmpty(c.Subject))
	}
	t.Print(w)
	if slices.ContainsFunc(all, func(c client.KMIPCertificate) bool { return c.ExpiresAt.Sub(now) <= certificate.Notice }) {
		command.PrintLine(w, "\nA client gets no keys after its certificate has expired. Register a new one\nwith `tumbler kmip client add`, and then delete the old one.")
	}
}

func deleteClient(ctx context.Context, i *command.Invocation, kms *client.KMS, a client.KMIPAdapter) error {
	all, err := kms.KMIPCertificates(ctx, a.ID)
	if err != nil {
		return err
	}
	n := slices.IndexFunc(all, func(c client.KMIPCertificate) bool { return c.Name == i.Args[0] || c.ID == i.Args[0] })
	if n < 0 {
		return fmt.Errorf("the adapter %s has no client %q: `tumbler kmip client list --adapter %[1]s` lists them", a.Name, i.Args[0])
	}
	if err = i.Confirm("Delete the client %s of the adapter %s? It gets no more keys.", all[n].Name, a.Name); err == nil {
		err = kms.DeleteKMIPCertificate(ctx, a.ID, all[n].ID)
	}
	if err != nil {
		return err
	}
	return i.PrintOK(client.Result{}, "The client was deleted.")
}
