package setup_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

const (
	initialize = "tumbler tke auto-init --signature-threshold 1 --revocation-threshold 1 --administrators 2 --name Ann --name Bob --fingerprints fingerprints"
	admit      = "tumbler tke enroll --fingerprints fingerprints --keynum 1; tumbler tke auto-recover --keynum 1"
	unwrap     = "tumbler kms key unwrap orders --in wrapped"
)

// TestLifeOfACluster sets up three nodes, renews a certificate, replaces a node, and restores a
// backup.
func TestLifeOfACluster(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	s := newSite(t)
	s.fail("setup a", "not set up yet", "tumbler setup invite")
	s.run(fmt.Sprintf("tumbler setup invite %s %s --recovery %s", s.host(1), s.host(2), s.host(3)), "sudo tumbler setup node-3.invite", "tumbler tke auto-init")
	s.fail("tumbler setup invite "+s.host(4), "does not answer", "use the invitations in that directory")
	s.run("cp tumbler-cluster/node-1.invite first.invite; cp tumbler-cluster/node-2.invite second.invite")

	// The order does not matter: node 2 waits for node 1. Node 1 is killed while it creates the
	// cluster.
	s.run("setup b tumbler-cluster/node-2.invite; test ! -e tumbler-cluster/node-2.invite", "tumbler node run")
	s.fail("setup b tumbler-cluster/node-1.invite", "set up as operational node 2", "nothing was changed")
	s.start("b")
	joined := s.watch("b", "waiting for a member")
	s.run("setup a - < tumbler-cluster/node-1.invite; setup c tumbler-cluster/node-3.invite; touch a/before-join-plan-removal")
	s.run("echo 'audit_sinks: [{name: local, type: stdout}]' >> a/etc/node.yaml")
	s.start("a")
	joined()
	s.kill("a")
	s.run("test -e a/data/join.json; rm a/before-join-plan-removal")
	s.start("a")
	s.start("c")
	s.waitForMember("a")
	s.waitForMember("b")
	s.waitForMember("c", "Keep a copy of")
	s.run(initialize)
	s.run("tumbler kms key create --name orders --alias orders; echo a secret | tumbler kms key wrap orders --in - > wrapped")
	waitForStatus := func(filter string) {
		s.waitFor("the status to pass "+filter, func() bool {
			return s.shell("(tumbler cluster status --output json || true) | "+filter).Run() == nil
		})
	}
	waitForStatus("grep 'on one disk of node 3'")
	waitForStatus("grep -c audit-sink:local | grep -x 2")                     // in the node's report, and in the state
	s.run("for n in 1 2 3 4; do tumbler tke auto-mk-rotate --keynum 1; done") // afterwards the log is so long that a new node needs a snapshot

	caKey, apiKey := strings.Split(s.read("tumbler-cluster/ca.key"), "\n")[1], strings.TrimSpace(s.read("tumbler-cluster/manager.key"))
	s.run(fmt.Sprintf(`test -z "$(grep -rlF -e %s -e %s a b c first.invite second.invite)"`, caKey, apiKey))
	s.run(`test -z "$(find a b c tumbler-cluster \( -name '*.key' -o -name '*.invite' \) ! -perm 600 -o -name join.json)"`)
	s.run("grep -rq setup.create a/data/audit; grep -rq setup.join b/data/audit")

	// A renewed certificate is installed only on its own node, which goes on running.
	s.run("tumbler pki renew node-2 --host keys.example.com", "tumbler setup --certificate node-2.pem")
	s.run("tumbler pki list", "keys.example.com", "replaced")
	s.fail("setup a --certificate tumbler-cluster/node-2.pem", "node 1 cannot use this certificate")
	s.run("setup b --certificate tumbler-cluster/node-2.pem; cmp b/etc/node.pem tumbler-cluster/node-2.pem", "The certificate was installed")

	// The first node is lost. Its old invitation must not create a second cluster.
	s.lose("a")
	s.run("setup a first.invite")
	s.start("a")
	s.fail("setup a", "creates a new cluster", "belongs to one already")
	s.fail("tumbler setup invite "+s.host(1), "is a member of the cluster", "tumbler tke unenroll --units 1")
	s.run("tumbler tke unenroll --units 1 --yes --keynum 1")
	s.fail("tumbler setup invite --recovery "+s.host(1), "node 1 had the role operational")
	s.run("tumbler setup invite "+s.host(1), "node-1.invite", "type: stdout", "tumbler tke enroll")
	s.kill("a")
	s.run("setup a tumbler-cluster/node-1.invite; touch a/before-snapshot-rename")
	s.start("a")
	joined = s.watch("a", "MiB of the key store")
	s.run("rm a/before-snapshot-rename")
	joined()
	s.waitForMember("a", "tumbler tke enroll")
	s.run(admit)
	s.waitFor("the new node to serve", func() bool { return s.shell(unwrap+" --address "+s.host(1)).Run() == nil })
	waitForStatus("grep 'node 1 no longer has its audit sink local'")

	// The practice of a restore changes neither the addresses nor the certificates of the live
	// cluster.
	s.fail("tumbler setup invite --restore --number 3 --recovery "+s.host(4), "add --practice")
	s.run("sha256sum tumbler-cluster/{env,cluster.json,node-3.pem} > sums; tumbler setup invite --restore --practice --number 3 --recovery " + s.host(4))
	s.run("setup drill tumbler-cluster/practice/node-3.invite; sha256sum -c sums; grep -F "+s.host(4)+" tumbler-cluster/practice/env", "tumbler cluster backup restore")

	// A node that was removed cannot come back with its old invitation.
	s.lose("b")
	s.run("tumbler tke unenroll --units 2 --yes --keynum 1; setup b second.invite")
	s.start("b")
	s.fail("setup b", "the join token has been used")

	s.fail("tumbler setup invite --restore --recovery "+s.host(3), "the cluster still works")
	s.fail("cp -r tumbler-cluster copy; rm copy/client-alice.key; tumbler setup invite --dir copy --restore --recovery "+s.host(3), "cannot find out")
	s.fail("rm copy/cluster.json; tumbler setup invite --dir copy a b", "but no cluster.json")

	// Everything is lost but the workstation, a backup and a sealing key.
	hasBackup := func() bool {
		return s.shell(`for f in c/backups/*.tumbler; do cp $f backup; tumbler cluster backup show backup --output json | grep '"epoch": 5' && exit; done; false`).Run() == nil
	}
	s.waitFor("a scheduled backup after the last rotation", hasBackup)
	s.run("rm c/backups/*.tumbler")
	s.waitFor("a backup in place of the deleted ones", hasBackup)
	s.run("cp c/etc/sealing.key kept.key")
	for _, machine := range []string{"a", "b", "c"} {
		s.lose(machine)
	}
	s.fail("tumbler setup invite --restore --recovery "+s.host(4), "--number is missing")
	s.run("tumbler setup invite --restore --number 3 --recovery " + s.host(4))
	s.run("setup d tumbler-cluster/node-3.invite", "tumbler cluster backup restore")
	s.run("tumbler cluster backup restore backup --config d/etc/node.yaml --sealing-key kept.key --lost --yes --keynum 1")
	s.start("d")
	s.waitForMember("d")
	s.fail("tumbler setup invite --restore --practice --number 3 --recovery "+s.host(4), "is node 3 of the live cluster")
	s.run("tumbler setup invite --restore --practice --number 3 --recovery " + s.host(3))
	s.run("setup e tumbler-cluster/practice/node-3.invite >/dev/null; setup e", "--practice --incarnation 3")
	s.run("tumbler pki list", "practice")
	waitForStatus("grep 'no node has the audit sink local that node 1 had'")
	s.run("tumbler setup invite "+s.host(2), "node-2.invite")
	s.run("setup b tumbler-cluster/node-2.invite")
	s.start("b")
	s.waitForMember("b")
	s.run(admit)
	s.waitFor("the restored cluster to serve", func() bool {
		out, _ := s.shell(unwrap).Output()
		return string(out) == "a secret\n"
	})
}

// TestOwnCA sets up two nodes whose certificates another CA issues.
func TestOwnCA(t *testing.T) {
	level.CI(t)
	s := newSite(t)
	sign := newCA(s, "own.pem")
	s.run(fmt.Sprintf("tumbler setup invite --own-ca own.pem %s --recovery %s", s.host(1), s.host(2)), "client-alice.csr")
	s.fail("grep -r 'PRIVATE KEY' tumbler-cluster/*.invite")
	sign("tumbler-cluster/client-alice.csr", "tumbler-cluster/client-alice.pem", x509.ExtKeyUsageClientAuth)
	for n, machine := range []string{"a", "b"} {
		s.run(fmt.Sprintf("setup %s tumbler-cluster/node-%d.invite", machine, n+1), "node.csr", "--certificate")
		sign(machine+"/etc/node.csr", "signed.pem", x509.ExtKeyUsageServerAuth)
		s.fail("setup "+machine+" --certificate signed.pem", "cannot use this certificate")
		sign(machine+"/etc/node.csr", "signed.pem", x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth)
		s.run("setup " + machine + " --certificate signed.pem")
		s.start(machine)
		s.waitForMember(machine)
	}
	s.run(initialize)
	s.fail("tumbler pki renew", "ask your own CA")

	s.fail("tumbler setup invite-admin bob alice", "nothing was written")
	s.fail("tumbler setup invite-admin bob; tumbler setup workstation tumbler-cluster/bob.workstation", "belongs to another person")
	s.run("tumbler setup workstation tumbler-cluster/bob.workstation --dir bob", "client-bob.csr")
	sign("bob/client-bob.csr", "bob/client-bob.pem", x509.ExtKeyUsageClientAuth)
	s.run(". bob/env; tumbler setup workstation", "addresses of 2 nodes")
}

// newCA writes the certificate of a new CA to a file, and returns a function that signs a request.
func newCA(s *site, file string) (sign func(request, certificate string, usage ...x509.ExtKeyUsage)) {
	check := func(err error) {
		if err != nil {
			s.t.Fatal(err)
		}
	}
	key, err := ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	check(err)
	from, until := time.Now().Add(-time.Hour), time.Now().AddDate(1, 0, 0)
	ca := &x509.Certificate{Subject: pkix.Name{CommonName: "Example"}, NotBefore: from, NotAfter: until, IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}
	write := func(file string, template *x509.Certificate, public any) {
		der, err := x509.CreateCertificate(rand.Reader, template, ca, public, key)
		check(err)
		check(os.WriteFile(s.path(file), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
	}
	write(file, ca, key.Public())
	return func(request, certificate string, usage ...x509.ExtKeyUsage) {
		block, _ := pem.Decode([]byte(s.read(request)))
		r, err := x509.ParseCertificateRequest(block.Bytes)
		check(err)
		check(r.CheckSignature())
		write(certificate, &x509.Certificate{Subject: r.Subject, URIs: r.URIs, DNSNames: r.DNSNames, IPAddresses: r.IPAddresses, NotBefore: from, NotAfter: until,
			KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: usage}, r.PublicKey)
	}
}
