package conformance_test

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/goccy/go-yaml"
	"github.com/stretchr/testify/require"
)

// kubernetesChecks returns the checks that call `tumbler kubernetes-kms` with the envelope code of
// kube-apiserver.
func kubernetesChecks(t *testing.T) []check {
	dir := t.TempDir()
	program := sync.OnceValue(func() string {
		outputOf(exec.Command("go", "build", "-C", "kubernetes", "-buildvcs=false", "-ldflags=-s -w", "-o", dir))
		return filepath.Join(dir, "kubernetes")
	})
	// Each run is a new API server, which has no seed in its memory.
	envelope := func(k *kubernetesMachine, action, input string) string {
		command := exec.CommandContext(k.ctx, program(), k.configuration, action)
		command.Stdin = strings.NewReader(input)
		return outputOf(command)
	}
	const secret = "correct horse"
	return []check{
		{name: "library/kubernetes/rotation", run: func(e *env) {
			k := e.newKubernetesMachine()
			plugin := k.startPlugin()
			stored := envelope(k, "write", secret)
			require.NotContains(e, stored, secret)
			e.equal(envelope(k, "read", stored), secret)
			k.shell("tumbler kms key rotate " + k.rootKey)
			e.equal(envelope(k, "read", stored), "stale "+secret)

			plugin.end(syscall.SIGKILL)
			plugin = k.startPlugin() // finds the old socket
			k.shell("tumbler kms apikey create --name new --role Reader --only-key " + k.rootKey + " --secret-out new.key; mv new.key api.key")
			e.equal(envelope(k, "read", envelope(k, "write", secret)), secret)
			e.equal(plugin.end(syscall.SIGTERM), 0)
			require.NoFileExists(e, filepath.Join(k.sockets, "kms.sock"))
		}},
		{name: "library/kubernetes/cluster-down", run: func(e *env) {
			k := e.newKubernetesMachine()
			k.addresses = "127.0.0.1:1"
			plugin := k.startPlugin()
			second, err := exec.CommandContext(e.ctx, plugin.Path, plugin.Args[1:]...).CombinedOutput()
			require.Error(e, err)
			require.Contains(e, string(second), "another process listens")
			e.equal(plugin.end(syscall.SIGTERM), 0)
		}},
		{name: "library/kubernetes/node-killed", alone: true, run: func(e *env) {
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
func (k *kubernetesMachine) startPlugin() *machineProcess {
	var pod struct {
		Spec struct{ Containers []struct{ Args []string } }
	}
	k.ok(yaml.Unmarshal([]byte(k.manifest("tumbler-kms.yaml")), &pod))
	plugin := k.startProcess(k.cluster.Binary(), pod.Spec.Containers[0].Args...)
	k.waitFor("the plugin", func() bool { return bytes.Contains(must(os.ReadFile(plugin.log)), []byte("listening")) })
	return plugin
}

// machineProcess is a process that runs until the check ends. A check that fails shows the end of
// its output.
type machineProcess struct {
	*exec.Cmd
	log string // path of the file with its output
}

func (k *kubernetesMachine) startProcess(program string, args ...string) *machineProcess {
	log := must(os.CreateTemp(k.dir, "log"))
	defer log.Close()
	d := &machineProcess{exec.Command(program, args...), log.Name()}
	d.Stdout, d.Stderr = log, log
	k.ok(d.Start())
	k.Cleanup(func() {
		d.end(syscall.SIGKILL)
		if output := must(os.ReadFile(d.log)); k.Failed() {
			fmt.Printf("%s:\n%s\n", program, output[max(0, len(output)-4000):])
		}
	})
	return d
}

// end sends a signal, and returns the exit code.
func (d *machineProcess) end(signal syscall.Signal) int {
	_ = d.Process.Signal(signal) // both fail if the process has ended before
	_ = d.Wait()
	return d.ProcessState.ExitCode()
}
