package setup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/internal/bucketflags"
	"tumbler/internal/installation"
	"tumbler/internal/outbound"
	"tumbler/internal/retry"
	"tumbler/internal/textfile"
	"tumbler/label"
	"tumbler/node"
)

// Command returns `tumbler setup`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "setup",
		Usage:     "Set up this machine as a node, or invite nodes",
		ArgsUsage: "[INVITATION]",
		Description: "First run `tumbler setup invite` on a workstation. It writes an invitation for each node. Then run this command as root on each node. It " +
			"writes the configuration, the keys and the certificate, starts the service, and waits until the node is a member of the cluster. Then it " +
			"deletes the invitation. - reads the invitation from standard input.\n\n" +
			"At a terminal, the command offers to seal the node with the TPM, if the machine has one. Otherwise it makes a key file, unless you give --sealing tpm.\n\n" +
			"With --bucket, a recovery node copies its backups to a bucket of an S3 service. The command tries the bucket first. It also adds one to a node that is set up, and restarts that node.\n\n" +
			"Without an invitation, the command starts the node of this machine, and shows its fingerprint and what is left to do.\n\n" +
			"Examples:\n   tumbler setup invite node-1 node-2 --recovery node-3\n   sudo tumbler setup node-1.invite\n" +
			"   sudo tumbler setup node-2.invite --sealing tpm --spare-public-key spare.pub\n   sudo tumbler setup --certificate node-1.pem\n" +
			"   sudo tumbler setup node-3.invite --bucket s3://backups/tumbler --bucket-endpoint https://s3.example.com --bucket-credentials bucket.credentials",
		Flags: slices.Concat([]urfave.Flag{
			command.StringFlag("certificate", "install the node's certificate from this `FILE`: a renewed one, or one from your own CA"),
			command.StringFlag("sealing", "`TYPE` of sealing, which protects the master keys while the node is off: keyfile or tpm"),
			command.StringFlag("tpm-device", "`PATH` of the TPM, "+node.DefaultTPMDevice+" by default"),
			command.StringFlag("spare-public-key", "`FILE` .pub of `tumbler node spare-key`: a second way to unseal the node and its backups"),
			command.BoolFlag("no-start", "only write the files"),
			command.StringFlag("config-dir", "`DIRECTORY` for the configuration and the keys, "+usualPlaces.Config+" by default. With another one, you start the node yourself"),
			command.StringFlag("data-dir", "`DIRECTORY` for the data, "+usualPlaces.Data+" by default. The systemd unit must be allowed to write there: see docs/operate/packages.md"),
			command.StringFlag("backup-dir", "`DIRECTORY` for the backups of a recovery node, "+usualPlaces.Backups+" by default. The systemd unit must be allowed to write there"),
			command.StringFlag(flagBucket, "copy the backups to this `URL`: s3://BUCKET/PREFIX"),
		}, bucketflags.ForWriting(), command.OutputFlags()),
		Subcommands: append([]*urfave.Command{inviteCommand(s)}, workstationCommands(s)...),
		Action:      command.Action(s, setUp),
	}
}

// result is what `tumbler setup` prints.
type result struct {
	Number      uint32   `json:"number"`
	Config      string   `json:"config"`
	Member      bool     `json:"member"`
	Ready       bool     `json:"ready"`
	Fingerprint string   `json:"fingerprint,omitempty"`
	Next        []string `json:"next"` // what the operator must do, as lines for people
}

func setUp(ctx context.Context, i *command.Invocation) (err error) {
	defer func() {
		if errors.Is(err, fs.ErrPermission) {
			err = fmt.Errorf("%w: run the command as root (sudo), or choose other directories with --config-dir, --data-dir and --backup-dir", err)
		}
	}()
	at := usualPlaces
	for flag, dir := range map[string]*string{"config-dir": &at.Config, "data-dir": &at.Data, "backup-dir": &at.Backups} {
		if *dir, err = filepath.Abs(cmp.Or(i.String(flag, ""), *dir)); err != nil {
			return err
		}
	}
	m, path := newMachine(at), i.Args[0]
	copies, err := chooseBucket(i)
	if err != nil {
		return err
	}
	config, err := writeFiles(ctx, i, m, path, copies)
	if err == nil && m.uid >= 0 { // root sets up the service
		err = allowTPM(ctx, config.Sealing)
	}
	if err != nil {
		return err
	}
	restoreSteps, err := m.pendingRestore(config)
	if err != nil {
		return err
	}
	out := result{Number: config.Number, Config: m.file(configFile)}
	switch {
	case !exists(config.TLS.Cert):
		out.Next = []string{"Let your CA sign " + m.file(requestFile) + ". It must copy the names and usages", "from the request (openssl: -copy_extensions copy). Then run:",
			"    sudo tumbler setup --certificate FILE" + configDirFlag(m)}
	case len(restoreSteps) > 0:
		out.Next = restoreSteps
	case i.Bool("no-start"):
		out.Next = startSteps(m)
	default:
		if err := startAndWait(ctx, i, m, config, path != "" || copies.isNew(), &out); err != nil {
			return err
		}
	}
	if copies.isNew() && path == "" && !out.Member {
		out.Next = append(out.Next, "If the node is running, restart it, so that it uses the bucket.")
	}
	if copies != nil {
		out.Next = append(out.Next, "The node copies its backups to "+copies.URL(copies.prefix)+".", "Keep that URL, the endpoint and the credentials in another place, for a restore.")
	}
	if s := config.Sealing; s.Type == node.SealingTPM && s.SparePublicKey == "" {
		out.Next = append(out.Next, "The node has no spare key, so its backups are lost with its TPM.", "To add one, see docs/operate/sealing.md.")
	}
	switch {
	case path == "":
	case path != "-" && os.Remove(path) == nil:
		out.Next = append(out.Next, "The invitation was deleted. If there are copies of it, delete them too.")
	default:
		out.Next = append(out.Next, "Delete the invitation: it has secrets.")
	}
	return i.PrintResult(out, out.print)
}

func (r result) print(w io.Writer) {
	switch command.PrintLine(w, "OK"); {
	case r.Ready:
		command.PrintLine(w, "Node %d is a member of the cluster, and ready.", r.Number)
	case r.Member:
		command.PrintLine(w, "Node %d is a member of the cluster.", r.Number)
	default:
		command.PrintLine(w, "The configuration of node %d is in %s.", r.Number, r.Config)
	}
	if r.Fingerprint != "" {
		command.PrintLine(w, "Fingerprint: %s", r.Fingerprint)
	}
	for _, line := range r.Next {
		command.PrintLine(w, "%s", line)
	}
}

// writeFiles writes the files for the invitation at path, unless path is "", and installs the
// bucket, if any, and the certificate of --certificate. It returns the node's configuration.
func writeFiles(ctx context.Context, i *command.Invocation, m machine, path string, copies *bucketChoice) (config node.Config, err error) {
	isSetUp := exists(m.file(configFile))
	switch {
	case path == "" && !isSetUp:
		return config, i.UsageErrorf("this machine is not set up yet, and INVITATION is missing. `tumbler setup invite HOST…` on a workstation writes one")
	case path != "" && path != "-" && !exists(path) && isSetUp:
		return config, fmt.Errorf("%s does not exist. This machine is already set up: `tumbler setup` without a file shows the state of its node", path)
	case isSetUp && hasSealingFlag(i) && !m.isSealedAsAsked(i):
		return config, i.UsageErrorf("this machine is set up with another sealing, and nothing was changed: edit %s as docs/operate/sealing.md says", m.file(configFile))
	}
	var v invitation
	if path != "" {
		data, err := i.ReadText(path)
		if err != nil {
			return config, err
		}
		if v, err = decodeInvitation(data); err != nil {
			return config, fmt.Errorf("cannot use %s: %w. Copy the file that `tumbler setup invite` has written", path, err)
		}
		if !isSetUp {
			if m.sealing, err = chooseSealing(i, path != "-" && !(node.Config{DataDir: m.Data}).HasUnit()); err != nil {
				return config, err
			}
		}
	}
	if err := copies.prepare(ctx, i, m, v); err != nil {
		return config, fmt.Errorf("nothing was changed: %w", err)
	}
	if path != "" {
		if err := m.accept(v); err != nil {
			return config, err
		}
	}
	if err := copies.install(m); err != nil {
		return config, err
	}
	if config, err = node.LoadConfig(m.file(configFile)); err != nil || !i.Has("certificate") {
		return config, err
	}
	certificate, err := i.ReadBytes(i.String("certificate", ""))
	if err == nil {
		certificate, err = textfile.PEM(certificate)
	}
	if err == nil {
		err = installCertificate(config, certificate)
	}
	if err == nil {
		if pair, err := textfile.ReadKeyPair(config.TLS.Cert, config.TLS.Key); err == nil {
			i.Infof("The certificate was installed. It is valid until %s, and needs no restart.", pair.Leaf.NotAfter.UTC().Format(time.DateOnly))
		}
	}
	return config, err
}

func configDirFlag(m machine) string {
	if m.Config == usualPlaces.Config {
		return ""
	}
	return " --config-dir " + label.ShellQuote(m.Config)
}

// steps returns lines that tell the operator how to restore a backup on the machine.
func (p restorePlan) steps(m machine) []string {
	flags := "--lost"
	if p.Practice {
		flags = "--practice"
	}
	if p.Incarnation > 2 { // a restore chooses at least 2 by itself
		flags += fmt.Sprint(" --incarnation ", p.Incarnation)
	}
	for _, other := range p.Others {
		flags += fmt.Sprintf(" \\\n      --%s %d=FINGERPRINT_OF_%s", other.Role, other.Number, other.Host)
	}
	return []string{"The node was not started. Copy a backup and the kept sealing key here, and run:",
		"    sudo tumbler cluster backup restore BACKUP --sealing-key KEPT_KEY \\",
		"      --config " + label.ShellQuote(m.file(configFile)) + " --order restore.order " + flags,
		"    sudo tumbler setup" + configDirFlag(m)}
}

func startSteps(m machine) []string {
	start, show := "tumbler node run --config "+label.ShellQuote(m.file(configFile)), "tumbler setup"+configDirFlag(m)
	switch {
	case installation.Detect("").IsContainer():
		return []string{"Start the node in a container with the same volumes: see docs/operate/packages.md.",
			"In that container, this shows its progress and its fingerprint:", "    " + show}
	case m.uid >= 0 && installation.HasService():
		start, show = "sudo systemctl enable --now tumbler", "sudo "+show
	case m.uid >= 0:
		start, show = "sudo -u "+serviceUser+" "+start, "sudo "+show
	}
	return []string{"Start the node. It creates or joins the cluster automatically:", "    " + start,
		"While it runs, this shows its progress and its fingerprint:", "    " + show}
}

// startAndWait starts the service, if the machine has it, and waits until the node is a member.
// restart makes a running node start again, so that it reads a new join plan or bucket.
func startAndWait(ctx context.Context, i *command.Invocation, m machine, config node.Config, restart bool, out *result) error {
	if err := config.CheckFiles(); err != nil {
		return err
	}
	hasService := m.Config == usualPlaces.Config && exists(systemdDir) && systemctl(ctx, "cat") == nil
	if hasService {
		verb := "start"
		if restart {
			i.Infof("Starting node %d....", config.Number)
			verb = "restart"
		}
		if err := errors.Join(systemctl(ctx, "enable"), systemctl(ctx, verb)); err != nil {
			return fmt.Errorf("%w\n%s", err, lastLogLines(ctx))
		}
	} else if _, err := askNode(ctx, config); err != nil || restart {
		out.Next = startSteps(m)
		return nil
	}
	status, err := waitForMembership(ctx, i, config)
	if errors.Is(err, errNoAnswer) && hasService {
		return fmt.Errorf("%w\n%s", err, lastLogLines(ctx))
	}
	if err != nil {
		return err
	}
	out.Member, out.Ready, out.Fingerprint = status.Member, status.NotReady == "", status.Fingerprint
	if i.Args[0] != "" { // with an invitation
		out.Next = []string{"Administrators compare the fingerprint before they give the node the master key."}
	}
	if status.NotReady != "" {
		out.Next = append(out.Next, "It does not serve yet: "+status.NotReady)
	}
	if config.Role == node.RoleRecovery && config.Sealing.Type == node.SealingKeyFile {
		out.Next = append(out.Next, "Keep a copy of "+config.Sealing.KeyFile+" in a safe place, apart from the backups.",
			"Each new machine has a new one, and its backups cannot be restored without it.")
	}
	return nil
}

func systemctl(ctx context.Context, verb string) error {
	if out, err := exec.CommandContext(ctx, "systemctl", verb, "tumbler.service").CombinedOutput(); err != nil {
		return fmt.Errorf("systemctl %s tumbler: %s", verb, cmp.Or(strings.TrimSpace(string(out)), err.Error()))
	}
	return nil
}

// lastLogLines returns the end of the service's log, for an error message.
func lastLogLines(ctx context.Context) string {
	out, _ := exec.CommandContext(ctx, "journalctl", "--unit", "tumbler.service", "--lines", "8", "--output", "cat", "--no-pager").Output() // only a help
	return "The end of its log (`journalctl -u tumbler`):\n" + string(out)
}

const (
	pollInterval  = 200 * time.Millisecond
	answerTimeout = 10 * time.Second // after this time without an answer, the node has stopped
)

var errNoAnswer = errors.New("the node has stopped, or does not answer")

// waitForMembership shows what the node on this machine is doing, until it is a member. It has no
// time limit, because the key store may be large.
func waitForMembership(ctx context.Context, i *command.Invocation, config node.Config) (node.SetupStatus, error) {
	progress := i.NewProgress()
	defer progress.Stop()
	for answered := time.Now(); ; {
		status, err := askNode(ctx, config)
		switch {
		case err != nil && time.Since(answered) > answerTimeout:
			return status, fmt.Errorf("%w: %w", errNoAnswer, err)
		case err != nil:
		case status.Member || status.NeedsOrder:
			return status, nil
		case status.Rejected:
			return status, fmt.Errorf("node %d is not a member: %s\nThe node keeps trying. When you have fixed the cause, run this command again", config.Number, status.NotReady)
		default:
			answered = time.Now()
			progress.ShowState(status.NotReady)
		}
		if !retry.Sleep(ctx, pollInterval) {
			return status, fmt.Errorf("%w: the node continues on its own, and `tumbler setup` shows its progress again", command.ErrInterrupted)
		}
	}
}

// askNode asks the node on this machine for its status, at its health port.
func askNode(ctx context.Context, config node.Config) (status node.SetupStatus, err error) {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	host := "127.0.0.1" // the port is also open there, unless it is on another loopback address
	if net.ParseIP(config.Listen.HealthHost).IsLoopback() {
		host = config.Listen.HealthHost
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+net.JoinHostPort(host, strconv.Itoa(config.Listen.Health))+node.SetupPath, nil)
	if err != nil {
		return status, err
	}
	health := outbound.NewClient(outbound.Lenient(0))
	defer health.CloseIdleConnections()
	answer, err := health.Do(request)
	if err != nil {
		return status, err
	}
	defer answer.Body.Close()
	if err := json.NewDecoder(io.LimitReader(answer.Body, 1<<16)).Decode(&status); err != nil || status.Number != config.Number {
		return status, fmt.Errorf("another program answers at port %d", config.Listen.Health)
	}
	return status, nil
}
