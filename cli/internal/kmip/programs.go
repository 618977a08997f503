package kmip

import (
	"fmt"
	"net"
	"strings"
	"text/template"
)

// program says what a KMIP client needs. The names of its settings are from its manual or its
// source.
type program struct {
	name, title       string
	needsKey          bool // it cannot create its own
	needsCombinedFile bool
	// notes and settings are templates for a setup. No value has a character of specialInSettings,
	// so plain quotes are enough.
	notes, settings string
}

const (
	readsFiles = "The program's user must be able to read the files. If you move them, change the paths.\n"

	mongoNotes    = readsFiles + "MongoDB encrypts only a new, empty data directory, and creates its key at the first start. Add this to mongod.conf:"
	mongoSettings = `security:
  enableEncryption: true
  kmip:
    serverName: "{{join .Hosts ","}}"
    port: {{.Port}}
    serverCAFile: "{{.Files.CA}}"
    clientCertificateFile: "{{.Files.Combined}}"
`
	secretFiles = `  --from-file='CA_CERT={{.Files.CA}}' \
  --from-file='CLIENT_CERT={{.Files.Certificate}}' \
  --from-file='CLIENT_KEY={{.Files.Key}}'`
)

var programs = []program{
	{
		name: "barbican", title: "OpenStack Barbican",
		notes: readsFiles + "Barbican accepts the private key only with the mode 0400. Add this to barbican.conf:",
		settings: `[secretstore]
enabled_secretstore_plugins = kmip_plugin

[kmip_plugin]
host = {{.Host}}
port = {{.Port}}
ca_certs = {{.Files.CA}}
certfile = {{.Files.Certificate}}
keyfile = {{.Files.Key}}
`,
	},
	{
		name: "ceph-csi", title: "Ceph CSI", needsKey: true,
		notes: "Create the Secret in the namespace of the driver. Add the entry to the driver's KMS configuration, " +
			`and give the StorageClass the parameters encrypted: "true" and encryptionKMSID: {{.Adapter}}.`,
		settings: `kubectl create secret generic ceph-csi-kmip-credentials \
  --from-literal=UNIQUE_IDENTIFIER={{.KeyID}} \
` + secretFiles + `

"{{.Adapter}}": {
  "KMS_PROVIDER": "kmip",
  "KMIP_ENDPOINT": "{{.Address}}",
  "KMIP_SECRET_NAME": "ceph-csi-kmip-credentials"
}
`,
	},
	{
		name: "ceph-rgw", title: "Ceph Object Gateway", needsKey: true,
		notes: readsFiles + "S3 clients name the key with --sse aws:kms --sse-kms-key-id {{.KeyName}}. `tumbler kmip object create` makes more keys. " +
			"Add this to the gateway's section of ceph.conf:",
		settings: `rgw crypt s3 kms backend = kmip
rgw crypt kmip addr = {{.Address}}
rgw crypt kmip ca path = {{.Files.CA}}
rgw crypt kmip client cert = {{.Files.Certificate}}
rgw crypt kmip client key = {{.Files.Key}}
`,
	},
	{name: "mongodb", title: "MongoDB Enterprise", needsCombinedFile: true, notes: mongoNotes, settings: mongoSettings},
	{
		name: "openbao", title: "the seal of OpenBao", needsKey: true,
		notes: readsFiles + "An OpenBao that is initialized already needs a seal migration. Add this to its configuration:",
		settings: `seal "kmip" {
  endpoint = "{{.Address}}"
  kms_key_id = "{{.KeyID}}"
  encrypt_alg = "AES_GCM"
  ca_cert = "{{.Files.CA}}"
  client_cert = "{{.Files.Certificate}}"
  client_key = "{{.Files.Key}}"
}
`,
	},
	{name: "percona-mongodb", title: "Percona Server for MongoDB", needsCombinedFile: true, notes: mongoNotes, settings: mongoSettings},
	{
		name: "percona-mysql", title: "Percona Server for MySQL",
		notes: readsFiles + `Put {"components": "file://component_keyring_kmip"} into mysqld.my, beside the program mysqld. ` +
			"Put this into component_keyring_kmip.cnf, in the directory of the plugins:",
		settings: `{
  "server_addr": "{{.Host}}",
  "server_port": "{{.Port}}",
  "server_ca": "{{.Files.CA}}",
  "client_ca": "{{.Files.Certificate}}",
  "client_key": "{{.Files.Key}}"
}
`,
	},
	{
		name: "pg_tde", title: "PostgreSQL with pg_tde",
		notes: readsFiles + "Run this in a database that has the extension pg_tde. Then create and set a principal key with this provider:",
		settings: `SELECT pg_tde_add_global_key_provider_kmip(
  provider_name => '{{.Adapter}}',
  kmip_host => '{{.Host}}',
  kmip_port => {{.Port}},
  kmip_cert_path => '{{.Files.Certificate}}',
  kmip_key_path => '{{.Files.Key}}',
  kmip_ca_path => '{{.Files.CA}}'
);
`,
	},
	{
		name: "pykmip", title: "Python programs with PyKMIP",
		notes: readsFiles + "Put this into ~/.pykmip/pykmip.conf, or into the config_file of ProxyKmipClient:",
		settings: `[client]
host = {{join .Hosts ","}}
port = {{.Port}}
ca_certs = {{.Files.CA}}
certfile = {{.Files.Certificate}}
keyfile = {{.Files.Key}}
cert_reqs = CERT_REQUIRED
ssl_version = PROTOCOL_SSLv23
`,
	},
	{
		name: "rook", title: "the OSDs of Rook",
		notes: "Create the Secret in the namespace of the CephCluster, and add the rest to its spec:",
		settings: `kubectl --namespace rook-ceph create secret generic kmip-credentials \
` + secretFiles + `

security:
  kms:
    connectionDetails:
      KMS_PROVIDER: kmip
      KMIP_ENDPOINT: "{{.Address}}"
    tokenSecretName: kmip-credentials
`,
	},
	{
		name: "scylladb", title: "ScyllaDB",
		notes: readsFiles + "A table uses this host with 'key_provider': 'KmipKeyProviderFactory' and 'kmip_host': '{{.Adapter}}'. Add this to scylla.yaml:",
		settings: `kmip_hosts:
  "{{.Adapter}}":
    hosts: "{{join .All ", "}}"
    truststore: "{{.Files.CA}}"
    certificate: "{{.Files.Certificate}}"
    keyfile: "{{.Files.Key}}"
`,
	},
	{
		name: "synology", title: "Synology DSM",
		notes: "Enter this in Control Panel > Security. Then let the key vault use KMIP, in the global settings of Storage Manager.",
		settings: `Certificate > Add: import this certificate. Settings: choose it for KMIP.
  Private Key:           {{.Files.Key}}
  Certificate:           {{.Files.Certificate}}
KMIP > Set as remote key client
  Hostname:              {{.Host}}
  Port:                  {{.Port}}
  Certificate Authority: {{.Files.CA}}
`,
	},
	{
		name: "truenas", title: "TrueNAS",
		notes: "Import the certificate with its private key, and the CA, in Credentials > Certificates. Then enter this on the page KMIP:",
		settings: `Server:                {{.Host}}
Port:                  {{.Port}}
Certificate:           the import of {{.Files.Certificate}}
Certificate Authority: the import of {{.Files.CA}}
Select Enabled, and Manage ZFS Keys or Manage SED Passwords.
`,
	},
	{
		name: "veeam", title: "Veeam Backup & Replication",
		notes: "Veeam's manual demands a server certificate that has the host name as its subject, and a CRL distribution point. " +
			"Those of `tumbler pki` have neither, so the nodes may need certificates from your own CA.\n" +
			"Make a PFX file, let the backup server trust the cluster's CA, and add a KMS server:",
		settings: `openssl pkcs12 -export -out {{.Client}}.pfx \
  -in '{{.Files.Certificate}}' -inkey '{{.Files.Key}}'

Server:             {{.Host}}
Port:               {{.Port}}
Server certificate: {{.Files.CA}}
Client certificate: {{.Client}}.pfx, imported as exportable
`,
	},
	{
		name: "vsphere", title: "VMware vCenter",
		notes: "Enter this in the vSphere Client, at the vCenter, in Configure > Security > Key Providers:",
		settings: `Add > Add Standard Key Provider, with one KMS for each address and port
{{- range .All}}
  {{.}}
{{- end}}
Establish Trust > Make vCenter Trust KMS
  {{.Files.CA}}
Establish Trust > Make KMS trust vCenter > KMS certificate and private key
  {{.Files.Certificate}}
  {{.Files.Key}}
`,
	},
	{
		name: "other", title: "any other program", needsCombinedFile: true,
		notes: "The program needs no user name and no password. If it cannot create its key, use `tumbler kmip object create`. Give it these values:",
		settings: `Servers:             {{join .All ", "}}
Protocol:            KMIP 1.0 to 1.4, over TLS 1.2 or 1.3
CA of the servers:   {{.Files.CA}}
Client certificate:  {{.Files.Certificate}}
Private key:         {{.Files.Key}}
Certificate and key: {{.Files.Combined}}
`,
	},
}

// Programs returns the values of --for.
func Programs() (names []string) {
	for _, p := range programs {
		names = append(names, p.name)
	}
	return names
}

// listPrograms returns a line for each program.
func listPrograms() string {
	var list strings.Builder
	for _, p := range programs {
		fmt.Fprintf(&list, "   %s (%s)\n", p.name, p.title)
	}
	return list.String()
}

// view gives a template a setup, and its addresses in the forms that programs take. It counts how
// many addresses the template has used.
type view struct {
	*setup
	used int
}

// Address returns the first address.
func (v *view) Address() string {
	v.used = max(v.used, 1)
	return v.Addresses[0]
}

// Host returns the host of the first address.
func (v *view) Host() (host string, err error) {
	host, _, err = net.SplitHostPort(v.Address())
	return host, err
}

// Port returns the port of the first address.
func (v *view) Port() (port string, err error) {
	_, port, err = net.SplitHostPort(v.Address())
	return port, err
}

// Hosts returns the hosts that have the port of the first address.
func (v *view) Hosts() (hosts []string, err error) {
	first, err := v.Port()
	for _, address := range v.Addresses {
		if host, port, _ := net.SplitHostPort(address); port == first {
			hosts = append(hosts, host)
		}
	}
	v.used = len(hosts)
	return hosts, err
}

// All returns all addresses.
func (v *view) All() []string {
	v.used = len(v.Addresses)
	return v.Addresses
}

// describe sets Notes and Settings.
func (s *setup) describe(p program) error {
	v := &view{setup: s}
	for into, text := range map[*string]string{&s.Notes: p.notes, &s.Settings: p.settings} {
		var out strings.Builder
		t, err := template.New(p.name).Funcs(template.FuncMap{"join": strings.Join}).Parse(text)
		if err == nil {
			err = t.Execute(&out, v)
		}
		if err != nil {
			return err
		}
		*into = out.String()
	}
	if v.used < len(s.Addresses) {
		s.Notes = fmt.Sprintf("The settings can name only %d of the %d addresses. To keep the program working while a node is down, "+
			"give --kmip-address with a load balancer that passes TCP through.\n%s", v.used, len(s.Addresses), s.Notes)
	}
	return nil
}
