package setup

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/pki"
	"tumbler/cli/workstation"
	"tumbler/durable"
	"tumbler/internal/textfile"
	"tumbler/label"
	"tumbler/strictjson"
)

// Files in the directory of a cluster, beside those of package pki.
const (
	directoryFile = "cluster.json"
	envFile       = "env"
	apiKeyFile    = "manager.key"
	signingDir    = "tke" // for signature keys
)

func clusterDir(i *command.Invocation) string {
	return cmp.Or(i.String("dir", pki.EnvDir), pki.ClusterDir)
}

// directory is the directory of a cluster on an operator's workstation. Its fields are in
// directoryFile.
type directory struct {
	Instance       string   `json:"instance"`
	Operator       string   `json:"operator"`                   // name in the certificate with which this workstation calls nodes
	MoreHosts      []string `json:"more_hosts,omitempty"`       // see invitation
	Nodes          []member `json:"nodes"`                      // all that were invited, by number
	OpenHealthPort bool     `json:"open_health_port,omitempty"` // see invitation
	Practice       bool     `json:"practice,omitempty"`         // the cluster was restored for practice, and the directory above is that of the live one

	path string
}

// openDirectory reads the directory of a cluster. If it has none, the error wraps fs.ErrNotExist.
func openDirectory(path string) (*directory, error) {
	d := &directory{path: path}
	data, err := textfile.Read(d.file(directoryFile))
	if err != nil {
		return d, err
	}
	if err := strictjson.Unmarshal(data, d); err != nil {
		return d, fmt.Errorf("%s is damaged, or comes from a newer release: %w", d.file(directoryFile), err)
	}
	return d, nil
}

func (d *directory) file(name string) string { return filepath.Join(d.path, name) }

func (d *directory) invitationFile(m member) string {
	return d.file(fmt.Sprintf("node-%d.invite", m.Number))
}

// add records a node, in place of any with the same number or address.
func (d *directory) add(m member) {
	d.Nodes = append(slices.DeleteFunc(d.Nodes, func(old member) bool { return old.Number == m.Number || old.apiAddress() == m.apiAddress() }), m)
	slices.SortFunc(d.Nodes, func(a, b member) int { return cmp.Compare(a.Number, b.Number) })
}

// access returns how the operator calls the nodes.
func (d *directory) access() (client.Config, error) {
	operator, err := pki.Client("operator", d.Operator)
	if err != nil {
		return client.Config{}, err
	}
	path, err := filepath.Abs(d.path)
	files := operator.Files(path)
	config := client.Config{CAFile: files.CA, CertFile: files.Cert, KeyFile: files.Key}
	for _, m := range d.Nodes {
		config.Addresses = append(config.Addresses, m.apiAddress())
	}
	return config, err
}

// save writes envFile, and then directoryFile.
func (d *directory) save() error {
	access, err := d.access()
	if err != nil {
		return err
	}
	path := filepath.Dir(access.CAFile)
	env := "# Source this file to make tumbler use this cluster. `tumbler setup invite` writes it again.\n"
	for _, setting := range [][2]string{
		{command.EnvAddress, strings.Join(access.Addresses, ",")}, {command.EnvCA, access.CAFile}, {command.EnvCert, access.CertFile}, {command.EnvKey, access.KeyFile},
		{command.EnvInstance, d.Instance}, {pki.EnvDir, path}, {workstation.EnvDir, filepath.Join(path, signingDir)},
	} {
		env += fmt.Sprintf("export %s=%s\n", setting[0], label.ShellQuote(setting[1]))
	}
	env += fmt.Sprintf("export %s=\"$(cat %s 2>/dev/null)\"\n", command.EnvAPIKey, label.ShellQuote(filepath.Join(path, apiKeyFile)))
	data, err := json.MarshalIndent(d, "", "  ")
	if err := errors.Join(err, os.MkdirAll(d.file(signingDir), 0o700), durable.Replace(d.file(envFile), []byte(env))); err != nil {
		return err
	}
	return durable.Replace(d.file(directoryFile), append(data, '\n'))
}
