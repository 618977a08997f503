package conformance_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/goccy/go-yaml"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/daemon"
)

// kubernetesChecks returns the checks that call `tumbler kubernetes-kms` with the envelope code of
// kube-apiserver. That code takes long to compile, so the short form has only the real server.
func kubernetesChecks(t *testing.T) []check {
	program := builder(t, "kubernetes", ".")
	// Each run is a new API server, which has no seed in its memory.
	envelope := func(k *kubernetesMachine, action, input string) string {
		command := exec.CommandContext(k.ctx, program(), k.configuration, action)
		command.Stdin = strings.NewReader(input)
		return outputOf(command)
	}
	const secret = "correct horse"
	return []check{
		{name: "library/kubernetes/rotation", long: true, run: func(e *env) {
			k := e.newKubernetesMachine()
			plugin := k.startPlugin()
			stored := envelope(k, "write", secret)
			require.NotContains(e, stored, secret)
			e.equal(envelope(k, "read", stored), secret)
			k.shell("tumbler kms key rotate " + k.rootKey)
			e.equal(envelope(k, "read", stored), "stale "+secret)

			e.ok(plugin.Stop(syscall.SIGKILL))
			plugin = k.startPlugin() // finds the old socket
			k.shell("tumbler kms apikey create --name new --role Reader --only-key " + k.rootKey + " --secret-out new.key; mv new.key api.key")
			e.equal(envelope(k, "read", envelope(k, "write", secret)), secret)
			k.stopPlugin(plugin)
			require.NoFileExists(e, filepath.Join(k.sockets, "kms.sock"))
		}},
		{name: "library/kubernetes/cluster-down", run: func(e *env) {
			k := e.newKubernetesMachine()
			k.addresses = "127.0.0.1:1"
			plugin := k.startPlugin()
			second, err := exec.CommandContext(e.ctx, plugin.Command.Path, plugin.Command.Args[1:]...).CombinedOutput()
			require.Error(e, err)
			require.Contains(e, string(second), "another process listens")
			k.stopPlugin(plugin)
		}},
		{name: "library/kubernetes/node-killed", alone: true, long: true, run: func(e *env) {
			k := e.newKubernetesMachine()
			k.addresses = e.cluster.Node(spareLeader).Address() + "," + e.cluster.Node(e.node).Address()
			k.startPlugin()
			stored := envelope(k, "write", secret)
			e.cluster.TransferLeadership(firstLeader)
			e.cluster.Kill(spareLeader)
			defer e.cluster.Start(spareLeader)
			e.equal(envelope(k, "read", stored), secret)
		}},
	}
}

// kubernetesMachine is a machine of the control plane that was set up as
// docs/use/programs/kubernetes.md says.
type kubernetesMachine struct {
	*programPage
	rootKey, addresses string
	sockets            string // the directory in place of /run/tumbler-kms
	configuration      string // path of the EncryptionConfiguration
}

func (e *env) newKubernetesMachine() *kubernetesMachine {
	p := e.followPage("kubernetes.md")
	k := &kubernetesMachine{programPage: p, rootKey: e.prefix + "kubernetes", configuration: filepath.Join(p.dir, "encryption.yaml")}
	k.sockets = must(os.MkdirTemp("", "kms")) // the path of a socket must be short
	e.Cleanup(func() { _ = os.RemoveAll(k.sockets) })
	var addresses []string
	for _, number := range e.cluster.Operational() {
		addresses = append(addresses, e.cluster.Node(number).Address())
	}
	k.addresses = strings.Join(addresses, ",")
	require.Contains(e, k.manifest("encryption.yaml"), strings.ReplaceAll(p.block("yaml"), "/run/tumbler-kms", k.sockets))
	// The nodes of tests wait four times longer than those of a release before they replace a
	// leader.
	e.ok(os.WriteFile(k.configuration, []byte(strings.Replace(k.manifest("encryption.yaml"), "timeout: 5s", "timeout: 20s", 1)), 0o600))
	e.ok(os.Symlink(e.ca, filepath.Join(p.dir, "ca.pem")))
	return k
}

// manifest returns a file of packaging/kubernetes, with the values of this machine.
func (k *kubernetesMachine) manifest(name string) string {
	text := regexp.MustCompile(`node-1\.example\.com\S+`).ReplaceAllString(string(must(os.ReadFile("../../packaging/kubernetes/"+name))), k.addresses)
	return strings.NewReplacer("/run/tumbler-kms", k.sockets, "/etc/tumbler-kms", k.dir, "THE_INSTANCE", k.instance, "my-", k.prefix).Replace(text)
}

// startPlugin runs the plugin with the arguments of the static Pod, and waits until it listens.
func (k *kubernetesMachine) startPlugin() *daemon.Daemon {
	var pod struct {
		Spec struct{ Containers []struct{ Args []string } }
	}
	k.ok(yaml.Unmarshal([]byte(k.manifest("tumbler-kms.yaml")), &pod))
	plugin := k.startProcess(k.cluster.Binary(), pod.Spec.Containers[0].Args...)
	plugin.WaitForOutput(k.T, "listening")
	return plugin
}

// stopPlugin ends the plugin as kubelet does.
func (k *kubernetesMachine) stopPlugin(plugin *daemon.Daemon) {
	k.ok(plugin.Stop(syscall.SIGTERM))
	k.equal(plugin.Command.ProcessState.ExitCode(), 0)
}

// startProcess starts a server that runs until the check ends.
func (k *kubernetesMachine) startProcess(program string, args ...string) *daemon.Daemon {
	return daemon.Start(k.T, exec.Command(program, args...))
}
