// Package dev has `tumbler dev`, the commands that run a whole cluster on one machine, for
// development.
package dev

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/devcluster"
	"tumbler/label"
)

const (
	envDir      = "TUMBLER_DEV_DIR"
	envBasePort = "TUMBLER_DEV_PORT"
	maxNodes    = 99
)

// Command returns `tumbler dev`.
func Command(s command.Streams) *urfave.Command {
	dir := command.StringFlag("dir", "`DIRECTORY` of the cluster [$"+envDir+"]; "+command.DefaultDevDir+" is the default")
	createFlags := []urfave.Flag{
		command.StringFlag("nodes", "how many operational and recovery nodes a new cluster has: `K+R`, 3+2 by default. R can be 0 only with --uninitialized"),
		command.StringFlag("sites", "spread the 3+2 nodes of a new cluster over this `NUMBER` of sites, 2 or 3. Their names are a, b and c"),
		command.StringFlag("base-port", fmt.Sprintf("node N of a new cluster has its API at `PORT` + 10 N, and its other ports are at most 4 higher; %d is the default [$%s]", devcluster.DefaultBasePort, envBasePort)),
		command.BoolFlag("uninitialized", "leave a new cluster without administrators and master key, to install them yourself"),
		command.BoolFlag("kmip", "let operational nodes serve KMIP from now on, at their API port + 4; running ones are restarted"),
	}
	ofNodes := func(name, usage, result string, do func(context.Context, ...*devcluster.Node) error) *urfave.Command {
		return &urfave.Command{
			Name: name, Usage: usage, ArgsUsage: "NODE-NUMBER...",
			Description: "In a cluster with sites (`tumbler dev up --sites`), the name of a site means all its nodes.\n\n" +
				"Examples:\n   tumbler dev " + name + " 2\n   tumbler dev " + name + " a",
			Flags: slices.Concat([]urfave.Flag{dir}, command.OutputFlags()),
			Action: command.Action(s, func(ctx context.Context, i *command.Invocation) error {
				c, err := open(i)
				if err != nil {
					return err
				}
				nodes, err := findNodes(i, c)
				if err != nil {
					return err
				}
				if name == "wait" {
					i.Infof("Waiting until the nodes are ready, for up to five minutes....")
				}
				if err := do(ctx, nodes...); err != nil {
					return err
				}
				return i.PrintOK(describe(c), result+": "+joinNumbers(nodes))
			}),
		}
	}
	return &urfave.Command{
		Name:  "dev",
		Usage: "Run a whole cluster on this machine, for development",
		Description: "Without a command it starts a cluster, shows how to use it, and stops and deletes it at Ctrl-C. With --dir it keeps the cluster, and the next start\n" +
			"continues with it. The commands manage a cluster in the background.\n\n" +
			"Nodes listen on this machine only. Anybody who can read the directory can use all keys: create only keys for tests.\n\n" +
			"Examples:\n   tumbler dev\n   tumbler dev --nodes 1+1 --dir my-cluster\n   tumbler dev up",
		Flags:  slices.Concat([]urfave.Flag{command.StringFlag("dir", "keep the cluster in this `DIRECTORY`")}, createFlags, command.OutputFlags()),
		Action: command.Action(s, run),
		Subcommands: []*urfave.Command{
			{
				Name:        "up",
				Usage:       "Start the cluster in the background, and create it if there is none",
				Description: "Examples:\n   tumbler dev up\n   tumbler dev up --kmip\n   tumbler dev up --sites 3\n   tumbler dev up --nodes 1+1 --dir /tmp/small --base-port 9433",
				Flags:       slices.Concat([]urfave.Flag{dir}, createFlags, command.OutputFlags()),
				Action:      command.Action(s, up),
			},
			{
				Name:        "status",
				Usage:       "Show the nodes, and how to use the cluster",
				Description: "STATE is stopped, starting, healthy (the node answers) or ready (it does its work).\n\nExample:\n   tumbler dev status",
				Flags:       slices.Concat([]urfave.Flag{dir}, command.OutputFlags()),
				Action:      command.Action(s, status),
			},
			ofNodes("kill", "Kill nodes with SIGKILL, to simulate a crash", "Stopped nodes", func(_ context.Context, nodes ...*devcluster.Node) error { return devcluster.Kill(nodes...) }),
			ofNodes("stop", "Stop nodes gracefully, with SIGTERM", "Stopped nodes", func(_ context.Context, nodes ...*devcluster.Node) error { return devcluster.Stop(nodes...) }),
			ofNodes("start", "Start nodes, and wait until they answer", "Running nodes", devcluster.Start),
			ofNodes("wait", "Wait until nodes are ready", "Ready nodes", func(ctx context.Context, nodes ...*devcluster.Node) error {
				return devcluster.WaitHealthy(ctx, "/readyz", nodes...)
			}),
			{
				Name:        "down",
				Usage:       "Stop the cluster",
				Description: "Examples:\n   tumbler dev down\n   tumbler dev down --delete",
				Flags: slices.Concat([]urfave.Flag{dir, command.BoolFlag("delete", "delete it too, with all keys")},
					command.OutputFlags()),
				Action: command.Action(s, down),
			},
		},
	}
}

// directory returns the directory of a cluster in the background.
func directory(i *command.Invocation) string {
	return cmp.Or(i.String("dir", envDir), command.DefaultDevDir)
}

// open opens the cluster that the flags name.
func open(i *command.Invocation) (*devcluster.Cluster, error) {
	c, err := devcluster.Open(directory(i))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("there is no development cluster in %s: name another directory with --dir. `tumbler dev up` creates a cluster", directory(i))
	}
	if err != nil {
		return nil, err
	}
	c.Background = true
	c.Program, err = os.Executable()
	return c, err
}

// readOptions reads the flags of up and run. dir is "" for a cluster that is deleted at the end.
func readOptions(i *command.Invocation, dir string) (o devcluster.Options, err error) {
	o = devcluster.Options{Operational: 3, Recovery: 2, BasePort: devcluster.DefaultBasePort, Uninitialized: i.Bool("uninitialized"), KMIP: i.Bool("kmip"),
		Progress: func(step string) { i.Infof("%s", step) }}
	if o.Program, err = os.Executable(); err != nil {
		return o, err
	}
	if o.Sites, err = readSites(i); err != nil {
		return o, err
	}
	if text := i.String("nodes", ""); text != "" {
		if _, err := fmt.Sscanf(text+".", "%d+%d.", &o.Operational, &o.Recovery); err != nil || o.Operational < 0 || o.Recovery < 0 {
			return o, i.UsageErrorf("--nodes %s is not the number of operational and of recovery nodes, such as 3+2", text)
		}
		if o.Operational == 0 {
			return o, i.UsageErrorf("--nodes %s has no operational node: add one", text)
		}
		if o.Operational > maxNodes-o.Recovery { // their sum could overflow
			return o, i.UsageErrorf("--nodes %s is more than %d nodes", text, maxNodes)
		}
		if o.Recovery == 0 && !o.Uninitialized {
			return o, i.UsageErrorf("--nodes %s has no recovery node to generate the master key: add one, or --uninitialized", text)
		}
	}
	if text := i.String("base-port", envBasePort); text != "" {
		highest := 65535 - 10*(o.Operational+o.Recovery) - 3
		if o.KMIP {
			highest--
		}
		if o.BasePort, err = strconv.Atoi(text); err != nil || o.BasePort < 1 || o.BasePort > highest {
			return o, i.UsageErrorf("the base port %s is not a number from 1 to %d: the nodes use higher ports", text, highest)
		}
	}
	if dir == "" {
		return o, nil
	}
	c, err := devcluster.Open(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return o, nil
	}
	if err != nil {
		return o, err
	}
	if o.Sites != 0 && o.Sites != len(c.Sites()) {
		return o, fmt.Errorf("%s has another cluster, with %s: name another directory with --dir, or delete that cluster with `tumbler dev down --delete --dir %s`",
			dir, command.Plural(len(c.Sites()), "site"), label.ShellQuote(dir))
	}
	operational, recovery := count(c)
	basePort := c.Nodes[0].Port - 10
	if i.Has("nodes") && (o.Operational != operational || o.Recovery != recovery) ||
		i.Has("base-port") && o.BasePort != basePort || o.Uninitialized && c.Password != "" {
		return o, fmt.Errorf("%s has another cluster, with %d+%d nodes and base port %d: run the command without the flags that describe a new cluster, name another directory with --dir, or delete that cluster with `tumbler dev down --delete --dir %s`",
			dir, operational, recovery, basePort, label.ShellQuote(dir))
	}
	if o.BasePort != basePort && i.Streams.Env(envBasePort) != "" {
		i.Infof("The cluster in %s keeps its base port %d. %s is only for new clusters.", dir, basePort, envBasePort)
	}
	return o, nil
}

// count returns how many nodes of each role there are.
func count(c *devcluster.Cluster) (operational, recovery int) {
	for _, n := range c.Nodes {
		if n.Role == "recovery" {
			recovery++
		}
	}
	return len(c.Nodes) - recovery, recovery
}

func up(ctx context.Context, i *command.Invocation) error {
	o, err := readOptions(i, directory(i))
	if err != nil {
		return err
	}
	o.Background = true
	defer ignoreMoreSignals()()
	c, err := devcluster.Up(ctx, directory(i), o)
	if err != nil {
		return err
	}
	if c.Foreground {
		return printGuide(i, c, "The cluster belongs to a `tumbler dev` in another terminal. To stop it, press Ctrl-C there.")
	}
	return printGuide(i, c, "The cluster runs in the background. To stop it, in the same shell:  tumbler dev down")
}

// ignoreMoreSignals keeps this program running after a second Ctrl-C, until the function that it
// returns is called. Otherwise the program could end before it has stopped the nodes and deleted
// their keys. A closed terminal or pipe does not end the program either.
func ignoreMoreSignals() (end func()) {
	ignored := make(chan os.Signal, 1)
	signal.Notify(ignored, os.Interrupt, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGPIPE)
	return func() { signal.Stop(ignored) }
}

// run is `tumbler dev` without a command.
func run(ctx context.Context, i *command.Invocation) (err error) {
	ctx, cancel := signal.NotifyContext(ctx, syscall.SIGHUP) // the terminal was closed
	defer cancel()
	defer ignoreMoreSignals()()
	dir := i.String("dir", "")
	o, err := readOptions(i, dir)
	if err != nil {
		return err
	}
	temporary, atEnd := dir == "", "Press Ctrl-C to stop the cluster. The same command starts it again."
	if temporary {
		atEnd = "Press Ctrl-C to stop and delete the cluster."
		if dir, err = os.MkdirTemp("", "tumbler-dev-"); err != nil {
			return err
		}
	} else if c, err := devcluster.Open(dir); err == nil && c.Running() {
		return fmt.Errorf("the cluster in %s is already running: `tumbler dev status --dir %[2]s` shows it, and `tumbler dev down --dir %[2]s` stops it", dir, label.ShellQuote(dir))
	}
	c, err := devcluster.Up(ctx, dir, o)
	if err != nil {
		return err
	}
	i.RunsUntilStopped()
	defer func() {
		i.Infof("Stopping the nodes....")
		result, stopErr := stop(c, temporary)
		if err = errors.Join(err, stopErr); err == nil {
			i.Infof("%s", result)
		}
	}()
	if err := printGuide(i, c, atEnd); err != nil {
		return err
	}
	watch(ctx, i, c)
	return nil
}

// watch prints a message when a node ends. It returns when the context ends, or when somebody has
// deleted the cluster.
func watch(ctx context.Context, i *command.Invocation, c *devcluster.Cluster) {
	again := time.NewTicker(200 * time.Millisecond)
	defer again.Stop()
	for ended := map[uint32]bool{}; ; {
		select {
		case <-ctx.Done():
			return
		case <-again.C:
		}
		if _, err := os.Stat(c.EnvFile()); err != nil {
			return
		}
		for _, n := range c.Nodes {
			running := n.Running()
			if !running && !ended[n.Number] {
				i.Infof("Node %d has ended. To start it again:  tumbler dev start %d --dir %s", n.Number, n.Number, label.ShellQuote(c.Dir))
			}
			ended[n.Number] = !running
		}
	}
}

func status(_ context.Context, i *command.Invocation) error {
	c, err := open(i)
	if err != nil {
		return err
	}
	info := describe(c)
	return i.PrintResult(info, func(w io.Writer) {
		table := command.NewTable("NODE", "ROLE", "API", "HEALTH", "PROCESS", "STATE")
		for _, n := range info.Nodes {
			process := "-"
			if n.Process != 0 {
				process = strconv.Itoa(n.Process)
			}
			table.AddRow(n.Number, n.Role, n.Address, n.Health, process, n.State)
		}
		table.Print(w)
		for n, node := range info.Nodes {
			if node.State == "healthy" {
				command.PrintLine(w, "\nNode %d answers, but is not ready yet. To see why:  curl http://%s/readyz", n+1, node.Health)
			}
		}
		if !c.Running() {
			command.PrintLine(w, "\nThe cluster is stopped. To start it:  tumbler dev up --dir %s", label.ShellQuote(c.Dir))
			return
		}
		command.PrintLine(w, "")
		info.printKMIP(w)
		printSites(w, c)
		command.PrintLine(w, "Web pages: %s\n%s\n\nTo use the cluster:  . %s", info.WebPages, signInHelp("the API key in "+info.Env, info.CA), label.ShellQuote(info.Env))
	})
}

func down(_ context.Context, i *command.Invocation) error {
	c, err := open(i)
	if err != nil {
		return err
	}
	result, err := stop(c, i.Bool("delete"))
	if err != nil {
		return err
	}
	if i.Bool("delete") {
		return i.PrintOK(map[string]string{"deleted": c.Dir}, result)
	}
	return i.PrintOK(describe(c), result)
}

// stop stops a cluster, and deletes it if remove is true. It returns a text that says what was
// done.
func stop(c *devcluster.Cluster, remove bool) (result string, err error) {
	if !remove {
		return "The cluster was stopped. To start it again:  tumbler dev up --dir " + label.ShellQuote(c.Dir), c.Stop()
	}
	if err := c.Delete(); err != nil {
		return "", err
	}
	result = "The cluster was stopped and deleted."
	if _, err := os.Stat(c.Dir); err == nil {
		result += " Other files in " + c.Dir + " were kept."
	}
	return result, nil
}

// clusterInfo has the addresses, files and secrets with which a user reaches the cluster.
type clusterInfo struct {
	Directory string     `json:"directory"`
	Env       string     `json:"env"` // file for shells
	Instance  string     `json:"instance"`
	APIKey    string     `json:"api_key"`
	CA        string     `json:"ca"`
	WebPages  string     `json:"web_pages"` // address of the web pages
	Nodes     []nodeInfo `json:"nodes"`
}

type nodeInfo struct {
	Number  uint32 `json:"number"`
	Role    string `json:"role"`
	Site    string `json:"site,omitempty"`
	Address string `json:"address"`
	GREP11  string `json:"grep11"`
	KMIP    string `json:"kmip,omitempty"`
	Health  string `json:"health"`
	Process int    `json:"process,omitempty"`
	State   string `json:"state"` // stopped, starting, healthy (it answers) or ready (it does its work)
}

func describe(c *devcluster.Cluster) clusterInfo {
	info := clusterInfo{Directory: c.Dir, Env: c.EnvFile(), Instance: c.Instance, APIKey: c.APIKey, CA: c.ClientConfig().CAFile}
	for _, n := range c.Nodes {
		node := nodeInfo{Number: n.Number, Role: n.Role, Site: n.Site, Address: n.Address(), GREP11: n.GREP11Address(), KMIP: n.ServedKMIPAddress(), Health: n.HealthAddress(), Process: n.PID(), State: "stopped"}
		switch {
		case node.Process == 0:
		case n.Healthy("/readyz"):
			node.State = "ready"
		case n.Healthy("/healthz"):
			node.State = "healthy"
		default:
			node.State = "starting"
		}
		info.Nodes = append(info.Nodes, node)
	}
	at := slices.IndexFunc(info.Nodes, func(n nodeInfo) bool { return n.State == "ready" && n.Role == "operational" }) // only these have pages
	info.WebPages = "https://" + info.Nodes[max(0, at)].Address + "/ui/"
	return info
}

// printKMIP prints a line with the addresses of KMIP, unless it is off.
func (info clusterInfo) printKMIP(w io.Writer) {
	var addresses []string
	for _, n := range info.Nodes {
		if n.KMIP != "" {
			addresses = append(addresses, n.KMIP)
		}
	}
	if len(addresses) > 0 {
		command.PrintLine(w, "KMIP:      %s (see `tumbler kmip setup --help`)", strings.Join(addresses, ", "))
	}
}

// signInHelp says how to sign in to the web pages.
func signInHelp(apiKey, ca string) string {
	return "To sign in to the web pages, give them " + apiKey + ". Your browser shows a warning first, unless it trusts " + ca + "."
}

// printGuide shows where a cluster is, and what to try. end is the last line, and says how to stop
// the cluster.
func printGuide(i *command.Invocation, c *devcluster.Cluster, end string) error {
	info := describe(c)
	return i.PrintResult(info, func(w io.Writer) {
		operational, recovery := count(c)
		command.PrintLine(w, `OK
A cluster with %d operational and %d recovery nodes is running on this machine.
Everything is in %s. Its keys and passwords are unprotected: for development only.

Web pages: %s
API:       https://%s
GREP11:    %s`, operational, recovery, info.Directory, info.WebPages, info.Nodes[0].Address, info.Nodes[0].GREP11)
		info.printKMIP(w)
		printSites(w, c)
		command.PrintLine(w, `API key:   %s
Instance:  %s
CA:        %s

%s

To try it, copy these lines to a shell:

  . %s`, info.APIKey, info.Instance, info.CA, signInHelp("the API key", "this CA"), label.ShellQuote(info.Env))
		if c.Password == "" {
			command.PrintLine(w, `  tumbler tke auto-init --signature-threshold 2 --revocation-threshold 2 --administrators 3 --name Alice --name Bob --name Carol`)
			if len(c.Sites()) == 2 {
				command.PrintLine(w, "  tumbler cluster sites set --second-site required")
			}
			command.PrintLine(w, "\n%s", end)
			return
		}
		if c.New {
			command.PrintLine(w, `  tumbler kms key create --name orders --alias orders
  echo 'a secret' | tumbler kms key wrap orders --in - > secret.wrapped
  tumbler tke auto-mk-rotate
  tumbler kms key unwrap orders --in secret.wrapped`)
		} else {
			command.PrintLine(w, "  tumbler kms key list\n  tumbler tke auto-mk-rotate")
		}
		command.PrintLine(w, `
Or without tumbler, in the same shell:

  TOKEN=$(curl -s --cacert "$TUMBLER_CA" https://%s/identity/token -d grant_type=urn:ibm:params:oauth:grant-type:apikey \
    -d apikey=$TUMBLER_API_KEY | sed 's/.*"access_token":"\([^"]*\)".*/\1/')
  curl -s --cacert "$TUMBLER_CA" https://%s/api/v2/keys -H "authorization: Bearer $TOKEN" -H "bluemix-instance: $TUMBLER_INSTANCE"`,
			info.Nodes[0].Address, info.Nodes[0].Address)
		printSiteDrill(w, c)
		command.PrintLine(w, "\n%s", end)
	})
}
