package upgrade_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"strings"

	"tumbler/node"
)

// setUp runs `tumbler setup` for a node whose directories are below machine.
func (s *site) setUp(machine string, args ...string) {
	s.t.Helper()
	s.run("setup --no-start", append(args, "--config-dir", s.Path(machine+"/etc"), "--data-dir", s.Path(machine+"/data"), "--backup-dir", s.Path(machine+"/backups"))...)
}

// runNode runs a node that is no member of the site's cluster.
func (s *site) runNode(config string, flags ...string) {
	s.background(s.nodeCommand(config, flags...)...)
}

func (s *site) nodeCommand(config string, flags ...string) []string {
	s.ReplaceFile(config+".test", s.ReadFile(config)+testSettings)
	s.t.Cleanup(func() { s.must(os.Remove(s.Path(config + ".test"))) })
	return append([]string{"node", "run", "--config", s.Path(config + ".test")}, flags...)
}

// waitForNode waits until the node with this API port answers, and if member is set, until it is a
// member of a cluster. It returns the fingerprint of its crypto unit.
func (s *site) waitForNode(port int, member bool) string {
	s.t.Helper()
	var status node.SetupStatus
	s.WaitFor(fmt.Sprintf("the node at port %d", port), func() (bool, string) {
		answer, err := http.Get(fmt.Sprintf("http://127.0.0.1:%d%s", port+3, node.SetupPath))
		if err != nil {
			return false, err.Error()
		}
		defer answer.Body.Close()
		err = json.NewDecoder(answer.Body).Decode(&status)
		return err == nil && (status.Member || !member), fmt.Sprint(status, err)
	})
	return status.Fingerprint
}

// writeInvitations invites three nodes to another cluster. The first and the last are set up, but
// have never run.
func writeInvitations(s *site) {
	s.run(fmt.Sprintf("setup invite localhost:%d localhost:%d --recovery localhost:%d --operator admin --dir", invitedPort, invitedPort+10, invitedPort+20), s.Path("invited"))
	s.setUp("machine-1", s.Path("invited/node-1.invite"))
	s.setUp("machine-3", s.Path("invited/node-3.invite"))
}

func setUpFromInvitations(s *site) {
	invitation := s.ReadFile("invited/node-2.invite")
	oldCA, oldCertificate := s.ReadFile("invited/ca.pem"), s.ReadFile("invited/node-2.pem")
	s.renewCertificates("invited")
	renew := strings.NewReplacer(strconv.Quote(oldCA), strconv.Quote(s.ReadFile("invited/ca.pem")), strconv.Quote(oldCertificate), strconv.Quote(s.ReadFile("invited/node-2.pem")))
	s.setUp("machine-2", s.file("invited/node-2.invite", renew.Replace(invitation)))
	for number := 1; number <= 3; number++ {
		machine := fmt.Sprint("machine-", number)
		s.file(machine+"/etc/ca.pem", s.ReadFile("invited/ca.pem"))
		s.setUp(machine, "--certificate", s.Path(fmt.Sprintf("invited/node-%d.pem", number)))
		s.runNode(machine + "/etc/node.yaml")
	}
	for i := range 3 {
		s.waitForNode(invitedPort+10*i, true)
	}
	// The directory of the cluster still leads to its nodes, and its CA still issues certificates.
	s.run("setup invite localhost:12590 --dir", s.Path("invited"))
}

// writeSealedUnit starts a node whose unit file is sealed by the site's transit engine.
func writeSealedUnit(s *site) {
	key := s.createKey("unseal")
	s.apiKey("unseal", "--role Reader --only-key "+key)
	s.must(os.Mkdir(s.Path("sealed"), 0o700))
	s.file("sealed/node.yaml", fmt.Sprintf(`instance: %s
number: 1
role: operational
data_dir: data
listen: {api: %d, cluster: %d, health: %d}
tls: {ca: ../pki/ca.pem, cert: ../pki/node-1.pem, key: ../pki/node-1.key}
sealing: {type: transit, transit: {addresses: ["https://%s"], key: %s, token_file: ../unseal.key, ca: ../pki/ca.pem}}
`, key, sealedPort, sealedPort+1, sealedPort+3, s.Node(1).Address(), key))
	s.runNode("sealed/node.yaml")
	s.keep(s.waitForNode(sealedPort, false))
}

func openSealedUnit(s *site) {
	s.runNode("sealed/node.yaml", "--accept-copy")
	s.equal("the fingerprint", s.waitForNode(sealedPort, false), kept[string](s))
}
