package install_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// podmanScript runs podman with images, containers and volumes in a directory of its own. Its
// runtime crun needs version 2 of control groups alone, so on other machines the script hides
// version 1.
const podmanScript = `#!/bin/sh
exec unshare --mount sh -ec '[ -e /sys/fs/cgroup/cgroup.controllers ] || mount -t cgroup2 cgroup2 /sys/fs/cgroup; exec podman "$@"' podman \
  --root %[1]s/root --runroot %[1]s/run --tmpdir %[1]s/tmp --storage-driver vfs --cgroup-manager cgroupfs --events-backend none "$@"
`

// TestImage sets up a node in a container as docs/operate/packages.md says, and replaces the
// container.
func TestImage(t *testing.T) {
	needPackages(t, "podman", "crun")
	t.Parallel()
	dir := t.TempDir()
	podman := filepath.Join(dir, "podman")
	if err := os.WriteFile(podman, fmt.Appendf(nil, podmanScript, dir), 0o700); err != nil {
		t.Fatal(err)
	}
	must(t, "make", "--old-file=build", "image", "CONTAINERS="+podman, "VERSION="+*version)
	t.Cleanup(func() { must(t, podman, "rm", "--force", "--all") })

	// Without the limit of processes, podman asks for one that root may not be allowed to set.
	run := podman + " run --network none --cgroups disabled --ulimit nproc=1024 --ulimit nofile=16384 --ulimit memlock=8388608 --read-only --cap-drop all " +
		"--volume tumbler-config:/etc/tumbler --volume tumbler-data:/var/lib/tumbler --volume tumbler-backups:/var/backups/tumbler "
	find(t, must(t, "sh", "-c", run+"--rm tumbler version"), "^tumbler "+regexp.QuoteMeta(*version)+" ")

	cluster := filepath.Join(dir, "cluster")
	must(t, "bin/tumbler", "setup", "invite", "--dir", cluster, "localhost", "--recovery", "localhost:8453")
	must(t, "sh", "-c", run+"--rm --interactive tumbler setup --no-start - <"+filepath.Join(cluster, "node-1.invite"))

	var fingerprints []string
	for range 2 {
		must(t, "sh", "-c", run+"--detach --name tumbler tumbler")
		status := []string{podman, "exec", "tumbler", "tumbler", "setup"}
		waitFor(t, "is a member of the cluster, and ready", status...)
		fingerprints = append(fingerprints, find(t, must(t, status...), `^Fingerprint: (\w+)$`))
		pid := must(t, podman, "inspect", "--type", "container", "--format", "{{.State.Pid}}", "tumbler")
		find(t, must(t, "cat", "/proc/"+pid+"/status"), `^Uid:\t65532\t`)

		must(t, podman, "stop", "tumbler")
		find(t, must(t, podman, "inspect", "--type", "container", "--format", "{{.State.ExitCode}}", "tumbler"), "^0$")
		must(t, podman, "rm", "tumbler")
	}
	if fingerprints[0] != fingerprints[1] {
		t.Errorf("the second container has another crypto unit, so the volumes have not kept it: %s", strings.Join(fingerprints, " and "))
	}
}
