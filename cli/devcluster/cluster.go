// Package devcluster runs a whole cluster on one machine, for development and tests: each node is a
// process.
//
// Everything is in one directory that only its owner can read. The signature keys and passwords of
// the administrators are there too, so do not use such a cluster for real keys. The package sends
// signals only to nodes of the cluster: it recognizes each process by its ID and start time.
package devcluster

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/cli/pki"
	"tumbler/durable"
	"tumbler/internal/installation"
	"tumbler/internal/outbound"
	"tumbler/label"
	"tumbler/node"
)

// Cluster has the nodes below one directory, and the API key, password and certificates that give
// access to them.
type Cluster struct {
	Notice     string  `json:"notice"`
	Instance   string  `json:"instance"`
	APIKey     string  `json:"api_key"`                // secret of an API key with the role Manager
	Password   string  `json:"signature_key_password"` // password of every signature key, or "" if there are none
	Complete   bool    `json:"complete"`               // Up has finished creating the cluster
	Foreground bool    `json:"foreground"`             // the nodes end with the program that started them
	Nodes      []*Node `json:"nodes"`                  // Nodes[n-1] is node n

	Dir        string `json:"-"`
	Program    string `json:"-"` // path of the program tumbler, for the nodes and for Command
	New        bool   `json:"-"` // Up has just created the cluster
	Background bool   `json:"-"` // nodes keep running when the process that started them ends
}

// Options say how Up starts a cluster. The first five fields matter only if Up creates the cluster.
type Options struct {
	Operational, Recovery int  // number of nodes of each role. Operational nodes have the first numbers, from 1
	BasePort              int  // node N has its API at BasePort + 10 N
	Uninitialized         bool // create no administrators and no master key
	Sites                 int  // 0, or spread 3+2 nodes over 2 or 3 sites with the names a, b and c

	KMIP       bool              // operational nodes serve KMIP from now on. Running ones are restarted for that
	Program    string            // path of tumbler
	Background bool              // nodes keep running when this process ends
	Progress   func(step string) // is called before each long step, unless it is nil
}

// DefaultBasePort gives node N the API port 8433 + 10 N, which is also the default of `listen.api`
// in its configuration.
const DefaultBasePort = 8433

const (
	notice       = "for development only: whoever can read this directory has all keys of the cluster"
	settingsFile = installation.DevFile
)

// Up starts the nodes of the cluster in dir that are not running. If dir has no cluster, Up creates
// and initializes one. If the creation fails, Up deletes what it has created. Only one process at a
// time can start nodes of a cluster: Up waits until the others have finished.
func Up(ctx context.Context, dir string, o Options) (*Cluster, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	unlock, err := lock(ctx, dir)
	if err != nil {
		return nil, err
	}
	defer unlock()
	c, err := Open(dir)
	if errors.Is(err, fs.ErrNotExist) {
		if c, err = Create(dir); err != nil {
			return nil, err
		}
		if err := c.setUp(ctx, o); err != nil {
			if o.Progress != nil {
				o.Progress("Deleting the new cluster....")
			}
			deleteErr := c.Delete()
			if ctx.Err() != nil && deleteErr == nil {
				err = fmt.Errorf("%w: the new cluster was deleted", context.Cause(ctx)) // the step failed only because ctx ended
			}
			return nil, errors.Join(err, deleteErr)
		}
		c.New = true
		return c, nil
	}
	if err != nil {
		return nil, err
	}
	if !c.Complete {
		return nil, fmt.Errorf("the cluster in %s was not created completely: delete it with `tumbler dev down --delete --dir %s`", dir, label.ShellQuote(dir))
	}
	if !c.Running() {
		c.Foreground = !o.Background
	}
	if err := c.applyKMIP(o); err != nil {
		return nil, err
	}
	stopped := 0
	for _, n := range c.Nodes {
		if !n.Running() {
			stopped++
		}
	}
	c.Program, c.Background = o.Program, o.Background
	if err := c.save(); err != nil { // the path of the directory or of the program may have changed
		return nil, err
	}
	if stopped == 0 {
		return c, c.start(ctx)
	}
	return c, o.step(ctx, fmt.Sprintf("Starting %d nodes....", stopped), c.start)
}

// setUp starts and initializes a new cluster.
func (c *Cluster) setUp(ctx context.Context, o Options) error {
	c.Program, c.Background, c.Foreground = o.Program, o.Background, !o.Background
	sites, err := o.sites()
	if err != nil {
		return err
	}
	for number := 1; number <= o.Operational+o.Recovery; number++ {
		n := &Node{Role: "operational", Host: "localhost", Port: o.BasePort + 10*number, Site: sites[number-1]}
		if number > o.Operational {
			n.Role = "recovery"
		}
		if err := c.AddNode(n, "log: {format: text}"+n.siteSettings()); err != nil {
			return err
		}
	}
	err = c.save() // save it already here, so that Open finds the nodes if this process is killed
	if err == nil {
		err = c.applyKMIP(o)
	}
	if err == nil {
		err = o.step(ctx, fmt.Sprintf("Starting %d nodes....", len(c.Nodes)), c.start)
	}
	if err == nil {
		err = o.step(ctx, "Joining the nodes to one cluster....", c.Bootstrap)
	}
	if err == nil && !o.Uninitialized {
		err = o.step(ctx, "Installing administrators and a master key....", func(ctx context.Context) error { return c.Initialize(ctx, "Alice", "Bob", "Carol") })
	}
	if err == nil && o.Sites != 0 {
		err = o.step(ctx, "Setting the site policy....", c.setSitePolicy)
	}
	if err != nil {
		return err
	}
	c.Complete = true
	return c.save()
}

func (c *Cluster) applyKMIP(o Options) (err error) {
	for _, n := range c.Nodes { // before any node is stopped
		if o.KMIP && err == nil && n.Role == string(node.RoleOperational) && n.configuredKMIPPort() == 0 {
			err = n.checkPort(n.KMIPPort())
		}
	}
	for n := 0; o.KMIP && n < len(c.Nodes) && err == nil; n++ {
		err = c.Nodes[n].enableKMIP()
	}
	return err
}

func (o Options) step(ctx context.Context, what string, do func(context.Context) error) error {
	if o.Progress != nil {
		o.Progress(what)
	}
	return do(ctx)
}

func (c *Cluster) start(ctx context.Context) error { return start(ctx, c.Nodes) }

// lock locks the directory. It waits until no other process has locked it.
func lock(ctx context.Context, dir string) (unlock func(), err error) {
	locked, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	err = poll(ctx, func() bool { return syscall.Flock(int(locked.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) == nil })
	if err != nil {
		return nil, errors.Join(err, locked.Close())
	}
	return func() { _ = locked.Close() }, nil
}

// Create makes a cluster without nodes in dir, which must be empty or not exist.
func Create(dir string) (*Cluster, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	files, _ := os.ReadDir(dir) // a missing directory is empty
	if slices.ContainsFunc(files, func(f os.DirEntry) bool { return f.Name() != "lost+found" }) {
		return nil, fmt.Errorf("%s is not empty, and has no development cluster: name another directory with --dir", dir)
	}
	c := &Cluster{Notice: notice, Instance: uuid.NewString(), Dir: dir}
	if err := errors.Join(os.MkdirAll(c.Path("pki"), 0o700), os.Chmod(dir, 0o700), os.Mkdir(c.Path("tke"), 0o700)); err != nil {
		return nil, err
	}
	ca, err := pki.Create(c.Path("pki"))
	if err != nil {
		return nil, err
	}
	_, err = ca.IssueClient(c.Path("pki"), "operator", "admin", pki.LeafValidity)
	return c, err
}

// Open returns the cluster in dir. If dir has no cluster, the error wraps fs.ErrNotExist.
func Open(dir string) (*Cluster, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	c := &Cluster{Dir: dir}
	text, err := durable.ReadFile(c.Path(settingsFile))
	if errors.Is(err, syscall.ENOTDIR) {
		return nil, fmt.Errorf("%s is not a directory", dir)
	}
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(text, c); err != nil {
		return nil, fmt.Errorf("decoding %s: %w", c.Path(settingsFile), err)
	}
	for _, n := range c.Nodes {
		c.attach(n)
	}
	return c, nil
}

// save writes the file that Open reads, and the file with environment variables that shells read.
func (c *Cluster) save() error {
	text, err := json.MarshalIndent(c, "", "  ")
	if err != nil {
		return err
	}
	var env strings.Builder
	env.WriteString("# Source this file to make tumbler use the cluster in this directory.\n# " + notice + "\n")
	for _, setting := range c.Env() {
		name, value, _ := strings.Cut(setting, "=")
		fmt.Fprintf(&env, "export %s=%s\n", name, label.ShellQuote(value))
	}
	fmt.Fprintf(&env, "command -v tumbler >/dev/null || export PATH=\"$PATH\":%s\n", label.ShellQuote(filepath.Dir(c.Program)))
	return errors.Join(durable.Replace(c.Path(settingsFile), append(text, '\n')), durable.Replace(c.EnvFile(), []byte(env.String())))
}

// EnvFile returns the path of a shell script that exports the variables of Env.
func (c *Cluster) EnvFile() string { return c.Path("env") }

// Path returns the path of a file in the directory of the cluster.
func (c *Cluster) Path(name string) string { return filepath.Join(c.Dir, name) }

// Running reports whether any node is running.
func (c *Cluster) Running() bool {
	return slices.ContainsFunc(c.Nodes, (*Node).Running)
}

// Stop stops all nodes.
func (c *Cluster) Stop() error { return Stop(c.Nodes...) }

// Delete stops all nodes and deletes the files of the cluster. If the directory has no other files,
// Delete removes it too.
func (c *Cluster) Delete() error {
	if err := c.Stop(); err != nil {
		return err
	}
	names := []string{"pki", "tke", "env"}
	for _, n := range c.Nodes {
		names = append(names, filepath.Base(n.Dir))
	}
	for _, name := range append(names, settingsFile) { // settingsFile is the last: while it exists, Delete can be repeated
		if err := os.RemoveAll(c.Path(name)); err != nil {
			return err
		}
	}
	if err := os.Remove(c.Dir); err != nil && !errors.Is(err, syscall.ENOTEMPTY) && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// AddNode gives a new node the next number, and creates its directory. settings are lines that
// AddNode appends to the node's configuration.
func (c *Cluster) AddNode(n *Node, settings string) error {
	n.Number = uint32(len(c.Nodes) + 1)
	c.attach(n)
	ca, err := pki.Open(c.Path("pki"))
	if err != nil {
		return err
	}
	if _, err := ca.IssueNode(c.Path("pki"), n.Number, n.Host); err != nil {
		return err
	}
	listen := fmt.Sprintf("api: %d, cluster: %d, health: %d", n.Port, n.Port+1, n.Port+3)
	if n.Host != "localhost" {
		listen += ", host: 0.0.0.0, advertise: " + n.Host
	}
	if n.Site != "" {
		settings = fmt.Sprintf("site: %q\n%s", n.Site, settings)
	}
	configuration := fmt.Sprintf(`instance: %s
number: %d
role: %s
data_dir: data
listen: {%s}
tls: {ca: ../pki/ca.pem, cert: ../pki/node-%[2]d.pem, key: ../pki/node-%[2]d.key}
sealing: {key_file: sealing.key}
%[5]s
`, c.Instance, n.Number, n.Role, listen, settings)
	c.Nodes = append(c.Nodes, n)
	return errors.Join(os.Mkdir(n.Dir, 0o700), os.WriteFile(n.Path("sealing.key"), []byte(node.NewSealingKey()), 0o600),
		os.WriteFile(n.Path("node.yaml"), []byte(configuration), 0o600))
}

func (c *Cluster) attach(n *Node) {
	n.cluster, n.Dir, n.HTTP = c, c.Path(fmt.Sprintf("node-%d", n.Number)), outbound.NewClient(outbound.Lenient(5*time.Second))
}

// ClientConfig returns an operator's access to the nodes. The client tries them in this order.
func (c *Cluster) ClientConfig(nodes ...*Node) client.Config {
	config := client.Config{
		CAFile: c.Path("pki/ca.pem"), CertFile: c.Path("pki/client-admin.pem"), KeyFile: c.Path("pki/client-admin.key"),
		Timeout: 2 * time.Minute, // a busy machine may take a while to elect a leader
	}
	for _, n := range nodes {
		config.Addresses = append(config.Addresses, n.Address())
	}
	return config
}

// Bootstrap creates a cluster of the first node, and makes the other nodes join it.
func (c *Cluster) Bootstrap(ctx context.Context) error {
	admin, err := client.New(c.ClientConfig(c.Nodes[0]))
	if err != nil {
		return err
	}
	defer admin.Close()
	created, err := admin.Bootstrap(ctx)
	if err != nil {
		return fmt.Errorf("creating a cluster of node 1: %w", err)
	}
	c.APIKey = created.APIKey.Secret
	for _, n := range c.Nodes[1:] {
		if err := c.Join(ctx, n, c.Nodes[0]); err != nil {
			return err
		}
	}
	return WaitHealthy(ctx, "/readyz", c.Nodes...)
}

// Join makes node n join the cluster that member belongs to. It does not wait until n is ready.
func (c *Cluster) Join(ctx context.Context, n, member *Node) error {
	admin, err := client.New(c.ClientConfig(member))
	if err != nil {
		return err
	}
	defer admin.Close()
	token, err := admin.CreateToken(ctx, client.CreateTokenRequest{Unit: n.Number})
	if err != nil {
		return fmt.Errorf("creating a join token for node %d: %w", n.Number, err)
	}
	joining, err := client.New(c.ClientConfig(n))
	if err != nil {
		return err
	}
	defer joining.Close()
	if _, err := joining.Join(ctx, member.ClusterAddress(), token.Secret); err != nil {
		return fmt.Errorf("joining node %d to the cluster of node %d: %w", n.Number, member.Number, err)
	}
	return nil
}

// Initialize installs administrators with these names and a master key. Two administrators must
// sign each order.
func (c *Cluster) Initialize(ctx context.Context, administrators ...string) error {
	c.Password = rand.Text()
	args := []string{"tke", "auto-init", "--signature-threshold", "2", "--revocation-threshold", "2", "--administrators", strconv.Itoa(len(administrators)), "--yes"}
	for _, name := range administrators {
		args = append(args, "--name", name)
	}
	if len(administrators) == 2 {
		args = append(args, "--all-administrators-must-sign")
	}
	_, err := c.Run(ctx, args...)
	return err
}

// Env returns the environment variables that give the program tumbler access to the cluster.
func (c *Cluster) Env() []string {
	access := c.ClientConfig(c.Nodes...)
	env := []string{
		"TUMBLER_ADDRESS=" + strings.Join(access.Addresses, ","), "TUMBLER_CA=" + access.CAFile, "TUMBLER_CERT=" + access.CertFile, "TUMBLER_KEY=" + access.KeyFile,
		"TUMBLER_INSTANCE=" + c.Instance, "TUMBLER_API_KEY=" + c.APIKey,
		"TUMBLER_DEV_DIR=" + c.Dir, "CLOUDTKEFILES=" + c.Path("tke"), "TUMBLER_AGE_WORK_FACTOR=10",
	}
	if c.Password != "" {
		env = append(env, "TUMBLER_SIGKEY_PASSWORD="+c.Password)
	}
	return env
}

// Command returns a tumbler command that uses the cluster. The command does not get the TUMBLER_
// variables of this process, which may be for another cluster.
func (c *Cluster) Command(ctx context.Context, args ...string) *exec.Cmd {
	command := exec.CommandContext(ctx, c.Program, args...)
	command.Args[0] = "tumbler"
	others := slices.DeleteFunc(os.Environ(), func(setting string) bool { return strings.HasPrefix(setting, "TUMBLER_") })
	command.Env = append(others, c.Env()...)
	return command
}

// Run runs a tumbler command and returns its standard output. If the command fails, the error
// contains its standard error.
func (c *Cluster) Run(ctx context.Context, args ...string) ([]byte, error) {
	command := c.Command(ctx, args...)
	var stderr bytes.Buffer
	command.Stderr = &stderr
	out, err := command.Output()
	if err != nil {
		err = fmt.Errorf("tumbler %s: %w: %s", strings.Join(args, " "), err, strings.TrimSpace(stderr.String()))
	}
	return out, err
}

// RunJSON runs a tumbler command and decodes the JSON that it prints.
func (c *Cluster) RunJSON(ctx context.Context, into any, args ...string) error {
	out, err := c.Run(ctx, append(args, "--output", "json")...)
	if err == nil {
		err = json.Unmarshal(out, into)
	}
	return err
}
