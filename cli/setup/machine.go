package setup

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"tumbler/durable"
	"tumbler/node"
)

// Files in the directory of the configuration, beside pki.CAFile.
const (
	configFile     = "node.yaml"
	certFile       = "node.pem"
	keyFile        = "node.key"
	requestFile    = "node.csr"
	sealingKeyFile = "sealing.key"
	spareFile      = "spare.pub"
	restoreFile    = "restore.txt" // says how to restore a backup. It exists until that is done
)

// places are the directories of a node.
type places struct{ Config, Data, Backups string }

// usualPlaces are the directories that the systemd unit uses.
var usualPlaces = places{Config: "/etc/tumbler", Data: "/var/lib/tumbler", Backups: "/var/backups/tumbler"}

// serviceUser is the user as which the systemd unit runs the node.
const serviceUser = "tumbler"

// machine is the machine on which `tumbler setup` runs.
type machine struct {
	places
	sealing  sealingChoice // for a new configuration
	uid, gid int           // owner of the files that only the node may read; -1: the user of this process
}

func newMachine(at places) machine {
	m := machine{places: at, uid: -1, gid: -1}
	if u, err := user.Lookup(serviceUser); err == nil && os.Geteuid() == 0 && at.Config == usualPlaces.Config {
		m.uid, _ = strconv.Atoi(u.Uid) // on Linux, ids are numbers
		m.gid, _ = strconv.Atoi(u.Gid)
	}
	return m
}

func (m machine) file(name string) string { return filepath.Join(m.Config, name) }

func exists(path string) bool {
	_, err := os.Lstat(path)
	return !errors.Is(err, fs.ErrNotExist)
}

func removeIfExists(path string) error {
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// pendingRestore returns the steps of a restore, if the machine was prepared for one that is not
// done yet. Until then the node must not start: it would write to data_dir, and a restore needs
// that empty.
func (m machine) pendingRestore(config node.Config) ([]string, error) {
	steps, err := durable.ReadFile(m.file(restoreFile))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil
	case err != nil:
		return nil, err
	case config.HasUnit() && config.CheckRestoreComplete() == nil:
		return nil, os.Remove(m.file(restoreFile))
	}
	return strings.Split(strings.TrimSpace(string(steps)), "\n"), nil
}

// writeSecret writes a file that only the node may read.
func (m machine) writeSecret(path string, content []byte) error {
	return durable.ReplaceWith(path, content, func(file *os.File) error { return file.Chown(m.uid, m.gid) })
}

// makePrivateDir creates a directory that only the node may use, unless it exists.
func (m machine) makePrivateDir(path string) error {
	if exists(path) {
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	if err := os.Mkdir(path, 0o700); err != nil {
		return err
	}
	return os.Lchown(path, m.uid, m.gid)
}

// accept writes the files for an invitation. It never replaces a configuration or a sealing key,
// and deletes no data. It writes the configuration last, so that an interrupted run can be
// repeated.
func (m machine) accept(v invitation) error {
	config, err := m.configFor(v)
	if err != nil {
		return err
	}
	if err := config.CheckOwner(max(m.uid, os.Geteuid())); err != nil { // only root sets m.uid
		return err
	}
	if v.Certificate != "" {
		if err := v.checkCertificate(); err != nil {
			return fmt.Errorf("the certificate in the invitation cannot be used: %w. Check the clock of this machine, or write a new invitation", err)
		}
	}
	if v.Join != nil && v.Join.Expired() {
		return fmt.Errorf("the invitation expired at %s: %s", v.Join.Expires.UTC().Format("2006-01-02 15:04 MST"), node.ExpiredInvitationAdvice)
	}
	if config.HasUnit() && v.Restore != nil {
		return fmt.Errorf("%s has the data of a node, and a restore needs it empty: stop the node, and move the data away", config.DataDir)
	}
	lacksSealingKey := config.Sealing.Type == node.SealingKeyFile && !exists(config.Sealing.KeyFile)
	if config.HasUnit() && lacksSealingKey {
		return fmt.Errorf("%s has the data of a node, but its sealing key %s is missing: put the key back, or move the data away", config.DataDir, config.Sealing.KeyFile)
	}
	err = os.MkdirAll(m.Config, 0o755)
	if err == nil {
		err = m.makePrivateDir(config.DataDir)
	}
	if err == nil && config.Backup != nil {
		err = m.makePrivateDir(config.Backup.To)
	}
	if err == nil && lacksSealingKey {
		// The comment tells people which of their kept keys belongs to a backup.
		comment := fmt.Appendf(nil, "# Sealing key of node %d at %s, for its backups from %s on\n", v.Node.Number, v.Node.Host, time.Now().UTC().Format(time.RFC3339))
		err = m.writeSecret(config.Sealing.KeyFile, append(comment, node.NewSealingKey()...))
	}
	if err == nil && m.sealing.spare != nil {
		err = m.writeSecret(config.Sealing.SparePublicKey, m.sealing.spare)
	}
	if err == nil {
		err = m.writeCredentials(v, config.TLS)
	}
	if err == nil && v.Restore != nil {
		err = m.writeJoinPlan(v.Restore.Admit, config.DataDir)
	} else if err == nil {
		err = m.writeJoinPlan(v.Join, config.DataDir)
	}
	if err == nil && v.Restore != nil {
		err = durable.ReplacePublic(m.file(restoreFile), []byte(strings.Join(v.Restore.steps(m), "\n")+"\n"))
	} else if err == nil {
		err = removeIfExists(m.file(restoreFile))
	}
	if err == nil && !exists(m.file(configFile)) {
		err = durable.ReplacePublic(m.file(configFile), v.configuration(m.places, m.sealing))
	}
	return err
}

// configFor returns the configuration that the machine has, if it fits the invitation, or else the
// one that it will get.
func (m machine) configFor(v invitation) (node.Config, error) {
	if !exists(m.file(configFile)) {
		config, err := node.ParseConfig(v.configuration(m.places, m.sealing))
		return config.ResolvePaths(m.Config), err
	}
	config, err := node.LoadConfig(m.file(configFile))
	if err != nil {
		return config, err
	}
	if has := (member{config.Number, config.Role, config.Listen.Advertise, config.Listen.API, v.Node.Site}); config.Instance != v.Instance || has != v.Node {
		return config, fmt.Errorf("this machine is set up as %s node %d at %s of instance %s, but the invitation is for %s node %d at %s of instance %s, and nothing was changed. "+
			"Check that this is the right machine. To use it as a new node, stop the old one, and move the files in %s and %s away",
			has.Role, has.Number, has.apiAddress(), config.Instance, v.Node.Role, v.Node.Number, v.Node.apiAddress(), v.Instance, m.Config, config.DataDir)
	}
	if v.Node.hasSite() && config.Site != v.Node.Site {
		return config, fmt.Errorf("the invitation is for site %s, but %s does not name that site, and nothing was changed. If the machine is there, write `site: %[1]q` into the file",
			v.Node.Site, m.file(configFile))
	}
	return config, nil
}

// writeCredentials writes the certificates and the key of an invitation. If it has no certificate,
// and the machine has none either, writeCredentials makes a key and a request for the operator's
// own CA.
func (m machine) writeCredentials(v invitation, files node.TLS) error {
	if err := durable.ReplacePublic(files.CA, []byte(v.CA)); err != nil {
		return err
	}
	if v.Certificate != "" {
		return errors.Join(m.writeSecret(files.Key, []byte(v.Key)), durable.ReplacePublic(files.Cert, []byte(v.Certificate)))
	}
	if exists(files.Key) && (exists(files.Cert) || exists(m.file(requestFile))) {
		return nil
	}
	owner, err := v.owner()
	if err != nil {
		return err
	}
	request, key, err := owner.Request()
	if err == nil {
		err = m.writeSecret(files.Key, key)
	}
	if err != nil {
		return err
	}
	return durable.ReplacePublic(m.file(requestFile), request)
}

// writeJoinPlan leaves a plan for the node. If plan is nil, it removes an earlier one.
func (m machine) writeJoinPlan(plan *node.JoinPlan, dataDir string) error {
	path := filepath.Join(dataDir, node.JoinPlanFile)
	if plan == nil {
		return removeIfExists(path)
	}
	data, err := json.Marshal(plan)
	if err != nil {
		return err
	}
	return m.writeSecret(path, data)
}

// installCertificate replaces the node's certificate, if the node can use the new one with its key
// and CA.
func installCertificate(config node.Config, certificate []byte) error {
	if hasPrivateKey(certificate) {
		return errors.New("the file has a private key, and nothing was changed: give a file with only the certificate")
	}
	trial := config
	trial.TLS.Cert += ".new"
	if err := durable.ReplacePublic(trial.TLS.Cert, certificate); err != nil {
		return err
	}
	_, err := trial.CheckCertificate()
	if err := errors.Join(err, os.Remove(trial.TLS.Cert)); err != nil {
		problem := strings.ReplaceAll(err.Error(), trial.TLS.Cert, "the new one")
		return fmt.Errorf("node %d cannot use this certificate, and nothing was changed: %s\nYour own CA must copy the names and usages from the request: "+
			"with openssl, give `-copy_extensions copy`", config.Number, problem)
	}
	return durable.ReplacePublic(config.TLS.Cert, certificate)
}

func hasPrivateKey(pem []byte) bool { return bytes.Contains(pem, []byte("PRIVATE KEY")) }
