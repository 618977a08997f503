package install_test

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

const (
	workstation machine = "workstation"
	node1       machine = "node-1"
	node2       machine = "node-2"
	node3       machine = "node-3"

	// operator begins each script on the workstation that calls the cluster.
	operator = ". tumbler-cluster/env; export TUMBLER_SIGKEY_PASSWORD=quartz-meadow-violin-harbor-71 TUMBLER_AGE_WORK_FACTOR=10; "
	unwrap   = operator + "tumbler kms key unwrap orders --in secret.wrapped"

	// nodeFiles prints a checksum for each file with keys or data of a node.
	nodeFiles = "find /etc/tumbler /var/lib/tumbler /var/backups/tumbler -type f -exec cksum {} + | sort"
)

// TestPackageOnBareDebian follows one cluster from the installation to the removal of the package.
// Each step needs those before it.
func TestPackageOnBareDebian(t *testing.T) {
	needPackages(t, "mmdebstrap", "systemd-nspawn", "ip")
	t.Parallel()
	startMachines(t, workstation, node1, node2, node3)
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"installing starts nothing", install},
		{"one node is ready, and then two more", setUp},
		{"a key survives a rotation", rotate},
		{"the node runs in its sandbox", checkSandbox},
		{"systemd reloads and restarts a node", reloadAndRestart},
		{"a node starts with its machine, also without a majority", restartMachines},
		{"an upgrade restarts only a node that runs", upgrade},
		{"a node with a wrong configuration stays down", breakConfiguration},
		{"a removed node stays down", removeNode},
		{"smart cards work without a compiler", rotateWithCards},
		{"a PKCS #11 keystore works in the sandbox", useKeystore},
		{"remove and purge keep keys and data", removePackage},
	} {
		if !t.Run(step.name, step.run) {
			return
		}
	}
}

func install(t *testing.T) {
	for _, m := range []machine{workstation, node1, node2, node3} {
		must(t, machines("copy", *deb, string(m)+":")...)
		m.expect(t, "apt install ./tumbler_*.deb", "nothing was started")
	}
	workstation.expect(t, "tumbler version", "^tumbler "+regexp.QuoteMeta(*version)+" ")
	workstation.expect(t, "systemctl start tumbler; systemctl show tumbler", "^ActiveState=inactive$", "^ConditionResult=no$", "^UnitFileState=disabled$")
	workstation.expect(t, ". /usr/share/bash-completion/completions/tumbler; complete -p tumbler", "tumbler$")
	workstation.run(t, "cd /usr/share; ls zsh/vendor-completions/_tumbler fish/vendor_completions.d/tumbler.fish doc/tumbler/{docs/operate/packages.md,configs/operational.yaml} man/man1/tumbler-tke.1.gz")
	workstation.run(t, "dpkg --compare-versions $(dpkg-query --show --showformat '${Version}' tumbler) gt 999") // Debian's package of this name
	workstation.install(t, "tumbler-pkcs11")
	workstation.expect(t, "LD_PRELOAD=libtumbler-pkcs11.so cat /proc/self/maps", `/usr/lib/libtumbler-pkcs11\.so$`)
	if complaints := workstation.run(t, "systemd-analyze verify tumbler.service"); complaints != "" {
		t.Errorf("systemd does not understand the unit:\n%s", complaints)
	}
}

// install installs a package that was built beside the package tumbler, and returns what apt
// prints.
func (m machine) install(t *testing.T, name string) string {
	t.Helper()
	must(t, machines("copy", strings.Replace(*deb, "/tumbler_", "/"+name+"_", 1), string(m)+":")...)
	return m.run(t, "apt install ./"+name+"_*.deb")
}

func setUp(t *testing.T) {
	workstation.run(t, "tumbler setup invite node-1 node-2 --recovery node-3")
	for i, m := range []machine{node1, node2, node3} {
		invitation := string(m) + ".invite"
		must(t, machines("copy", "workstation:tumbler-cluster/"+invitation, string(m)+":")...)
		fingerprint := find(t, m.run(t, "tumbler setup "+invitation), `^Fingerprint: (\w+)$`)
		workstation.run(t, fmt.Sprintf("echo %d %s >>fingerprints.txt", i+1, fingerprint))
		m.waitReady(t)
	}
}

func rotate(t *testing.T) {
	workstation.run(t, operator+"tumbler tke auto-init --signature-threshold 2 --revocation-threshold 2 --administrators 3 "+
		"--name Alice --name Bob --name Carol --fingerprints fingerprints.txt")
	workstation.run(t, operator+"tumbler kms key create --name orders --alias orders; echo 'a secret' | tumbler kms key wrap orders --in - >secret.wrapped")
	workstation.expect(t, operator+"tumbler tke auto-mk-rotate", "Master key rotation successful")
	workstation.expect(t, unwrap, "^a secret$")
}

// checkSandbox asks the kernel about the running process, because systemd skips some settings in
// silence if it cannot apply them.
func checkSandbox(t *testing.T) {
	pid := node3.service(t, "MainPID")
	status := node3.run(t, "cat /proc/"+pid+"/status")
	for _, line := range []string{`Uid:\t` + node3.run(t, "id -u tumbler") + `\t.*`, `Umask:\t0077`, `CapBnd:\t0+`, `CapEff:\t0+`, `NoNewPrivs:\t1`, `VmLck:\s+[1-9]\d* kB`} {
		find(t, status, "^"+line+"$")
	}
	filters := func(status string) int {
		n, _ := strconv.Atoi(find(t, status, `^Seccomp_filters:\t(\d+)$`)) // only digits match
		return n
	}
	if filters(status) <= filters(node3.run(t, "cat /proc/1/status")) {
		t.Error("the node has no filter for system calls, except those of its machine")
	}
	node3.expect(t, "cat /proc/"+pid+"/limits", `^Max open files +1638[34] +16384 `, `^Max locked memory +8388608 `, `^Max core file size +0 +0 `)

	// The node's user owns the sealing key, so only the sandbox can keep it from changing that
	// file.
	asNode := "nsenter --target " + pid + " --mount runuser -u tumbler -- "
	node3.expect(t, "! "+asNode+"touch /etc/tumbler/sealing.key", "Read-only file system")
	node3.run(t, "touch /home/private /tmp/private; "+asNode+"test ! -e /home/private -a ! -e /tmp/private")
	node3.expect(t, "stat -c '%n %U %a' /etc/tumbler /etc/tumbler/*.key /var/{lib,backups}/tumbler",
		"^/etc/tumbler root 750$", "node.key tumbler 600$", "sealing.key tumbler 600$", "lib/tumbler tumbler 700$", "backups/tumbler tumbler 700$")

	// A recovery node has a schedule for backups.
	waitFor(t, `-node-3-\w+\.tumbler$`, node3.bash("ls /var/backups/tumbler")...)

	// The machines get no memory controller, so the kernel cannot confirm this setting.
	node3.expect(t, "systemctl show tumbler", "^MemorySwapMax=0$")
	node3.run(t, "systemd-analyze security --threshold 15 tumbler") // 1.5 on its scale from 0 to 10
}

func reloadAndRestart(t *testing.T) {
	pid := node1.service(t, "MainPID")
	node1.run(t, "systemctl reload tumbler")
	waitFor(t, "received SIGHUP", node1.bash("journalctl --unit tumbler")...)
	if now := node1.service(t, "MainPID"); now != pid {
		t.Errorf("the reload has replaced process %s with %s", pid, now)
	}

	node1.run(t, "kill -KILL "+pid)
	node1.waitForService(t, "NRestarts", "1")
	node1.waitReady(t)

	// The node takes this for a disk that is gone. It stops by itself, with an error that may pass.
	node1.run(t, "rm /var/lib/tumbler/lock")
	node1.waitForService(t, "NRestarts", "2")
	node1.waitReady(t)
}

func restartMachines(t *testing.T) {
	for _, m := range []machine{node1, node2, node3} {
		must(t, machines("kill", string(m))...)
	}
	must(t, machines("up", "node-1")...)
	node1.expect(t, "systemctl is-active tumbler", "^active$")
	node1.waitForService(t, "StatusText", "not ready: .*(no leader|no other member answers).*")

	must(t, machines("up", "node-2", "node-3")...)
	for _, m := range []machine{node1, node2, node3} {
		m.waitReady(t)
	}
	workstation.expect(t, unwrap, "^a secret$")
}

// upgrade installs the package over itself. dpkg runs the same scripts as for a newer version.
func upgrade(t *testing.T) {
	const reinstall = "apt install --reinstall ./tumbler_*.deb"
	pid := node2.service(t, "MainPID")
	node2.expect(t, reinstall, "Restarting the Tumbler node")
	if now := node2.service(t, "MainPID"); now == pid || now == "0" {
		t.Errorf("the node was process %s, and is process %s after the upgrade", pid, now)
	}
	node2.waitReady(t)

	node2.expect(t, "systemctl stop tumbler; systemctl show tumbler", "^Result=success$", "^StatusText=stopped: the node was asked to stop$")
	node2.expect(t, reinstall+"; systemctl show tumbler", "does not run", "^ActiveState=inactive$")
}

func breakConfiguration(t *testing.T) {
	node2.run(t, "echo 'nmber: 2' >>/etc/tumbler/node.yaml; ! systemctl start tumbler")
	node2.expect(t, "systemctl show tumbler", "^SubState=failed$", "^ExecMainStatus=78$")
	waitFor(t, `unknown field "nmber"`, node2.bash("journalctl --unit tumbler")...)
	node2.run(t, "sed -i /nmber/d /etc/tumbler/node.yaml; systemctl start tumbler")
	node2.waitReady(t)
}

func removeNode(t *testing.T) {
	workstation.run(t, operator+"tumbler tke unenroll --units 2 --yes")
	node2.waitForService(t, "SubState", "failed")
	node2.expect(t, "systemctl show tumbler", "^ExecMainStatus=78$", "^NRestarts=0$", "^StatusText=stopped: .*was removed")
}

const softHSM = "/usr/lib/softhsm/libsofthsm2.so"

// rotateWithCards replaces the master key with one from two key parts on smart cards.
func rotateWithCards(t *testing.T) {
	const addPart = operator + "TUMBLER_CARD_PIN=739214 tumbler tke mk-add --random --description $card --card \"pkcs11:token=$card?module-path=" + softHSM + "\""
	workstation.expect(t, "test -z \"$(command -v gcc)\"; card=alice; ("+addPart+") || true", "install the package tumbler-cards")
	workstation.install(t, "tumbler-cards")
	workstation.run(t, "for card in alice bob; do softhsm2-util --init-token --free --label $card --so-pin 12345678 --pin 739214; "+addPart+"; done")
	workstation.run(t, operator+"export TUMBLER_CARD_PIN=739214; tumbler tke cryptounit-mk-load --mk '1 2' --yes; tumbler tke cryptounit-mk-commit")
	workstation.expect(t, operator+"tumbler tke cryptounit-mk-rotate --keynum 1 --yes", "^OK$")
	workstation.expect(t, unwrap, "^a secret$")

	// An upgrade of the package tumbler leaves the program with smart cards in its place.
	workstation.expect(t, "apt install --reinstall ./tumbler_*.deb; tumbler version", "with smart cards")
	workstation.expect(t, "apt remove --yes tumbler-cards; tumbler version --output json", `"pkcs11": false`)
}

// useKeystore follows docs/operate/packages.md on node 1, which is the only operational node that
// is left.
func useKeystore(t *testing.T) {
	find(t, node1.install(t, "tumbler-cards"), "Restarting the Tumbler node")
	node1.run(t, "runuser -u tumbler -g tumbler -G softhsm -- softhsm2-util --init-token --free --label shop --so-pin 12345678 --pin 739214")
	node1.run(t, `mkdir /etc/systemd/system/tumbler.service.d
		printf '[Service]\nSupplementaryGroups=softhsm\nReadWritePaths=/var/lib/softhsm/tokens\n' >/etc/systemd/system/tumbler.service.d/override.conf
		echo 'keystores: {pkcs11_modules: {softhsm: `+softHSM+`}}' >>/etc/tumbler/node.yaml
		systemctl daemon-reload; systemctl restart tumbler`)
	node1.waitReady(t)
	workstation.run(t, operator+`tumbler vault create payments
		echo 739214 | tumbler keystore create hsm --type pkcs11 --module softhsm --token shop --credentials-file -
		tumbler template create standard; tumbler key create invoices`)
	waitFor(t, `hsm .*in sync`, workstation.bash(operator+"tumbler key show invoices")...)
}

func removePackage(t *testing.T) {
	const kept = "were not deleted. They are in: /etc/tumbler /var/lib/tumbler"
	node1.expect(t, "apt remove --yes tumbler; test ! -e /usr/bin/tumbler -a ! -e /usr/bin/tumbler-static; ! pgrep -x tumbler", kept)
	before := node1.run(t, nodeFiles)
	node1.expect(t, "apt purge --yes tumbler; test ! -L /etc/systemd/system/multi-user.target.wants/tumbler.service", kept)
	if after := node1.run(t, nodeFiles); after != before {
		t.Errorf("the files were:\n%s\nAfter the purge they are:\n%s", before, after)
	}

	// Node 1 is the only operational node that is left.
	node1.run(t, "apt install ./tumbler_*.deb; systemctl enable --now tumbler")
	node1.waitReady(t)
	waitFor(t, "^a secret$", workstation.bash(unwrap)...)
}
