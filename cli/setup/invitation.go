// Package setup has the commands that set up a cluster: `tumbler setup invite` and `tumbler pki` on
// a workstation, and `tumbler setup` on each node.
//
// The workstation has the directory of the cluster (directory.go), with the key of the CA. There,
// invite.go writes an invitation for each node. An invitation has everything that the node needs.
// On the node, machine.go turns it into files, and setup.go starts the node and waits. The node
// then creates or joins the cluster by itself: see node.JoinPlan.
package setup

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cli/pki"
	"tumbler/internal/textfile"
	"tumbler/node"
	"tumbler/strictjson"
)

const invitationFormat = "tumbler-invitation-1"

// invitation is the content of a file node-N.invite, as JSON. It is a secret: with it, a machine
// can become this member of the cluster. It gives no master key, since only administrators can do
// that.
type invitation struct {
	Format   string `json:"format"`
	Instance string `json:"instance"`
	Node     member `json:"node"`

	MoreHosts      []string `json:"more_hosts,omitempty"`       // further names in the certificate, such as that of a load balancer
	OpenHealthPort bool     `json:"open_health_port,omitempty"` // other machines can reach the health port

	CA          string `json:"ca"`                    // PEM
	Certificate string `json:"certificate,omitempty"` // PEM; "": the node makes a key and a request for the operator's own CA
	Key         string `json:"key,omitempty"`         // PEM

	// An invitation has one of these.
	Join    *node.JoinPlan `json:"join,omitempty"`
	Restore *restorePlan   `json:"restore,omitempty"`
}

// restorePlan says that the operator will restore a backup on the machine, and with which flags.
type restorePlan struct {
	Practice    bool   `json:"practice,omitempty"`
	Incarnation uint64 `json:"incarnation,omitempty"` // the workstation rejects a restore with a lower one; 0: it knows no cluster

	// Others are the nodes that were invited together with this one, and Admit has their tokens.
	Others []member       `json:"others,omitempty"`
	Admit  *node.JoinPlan `json:"admit,omitempty"`
}

// member is a node of the cluster.
type member struct {
	Number uint32 `json:"number"`
	Role   string `json:"role"`
	Host   string `json:"host"`
	Port   int    `json:"port"` // of the API. The port for other nodes is the next one, that of GREP11 is 2 higher, and the health port 3

	Site string `json:"site,omitzero"`
}

// defaultPort is the API port of every node, unless the operator gives one.
const defaultPort = 8443

// parseMember reads HOST or HOST:PORT. The result has no number.
func parseMember(text, role string) (member, error) {
	text = strings.TrimSuffix(text, "/")
	m := member{Role: role, Host: text, Port: defaultPort}
	if host, port, err := net.SplitHostPort(text); err == nil {
		m.Host = host
		m.Port, _ = strconv.Atoi(port) // 0 after an error, which is not a valid port
	}
	_, err := pki.Node(1, m.Host)
	if ip := net.ParseIP(m.Host); err != nil || m.Port < 1 || m.Port > 65532 || strings.HasPrefix(m.Host, "*") || ip != nil && ip.IsUnspecified() {
		return m, fmt.Errorf("%q is not the name or IP address of a machine, such as node-1.example.com or 192.0.2.1:8443", text)
	}
	return m, nil
}

func (m member) apiAddress() string     { return net.JoinHostPort(m.Host, strconv.Itoa(m.Port)) }
func (m member) clusterAddress() string { return net.JoinHostPort(m.Host, strconv.Itoa(m.Port+1)) }

// sharesPorts reports whether two nodes would need the same port of one host.
func (m member) sharesPorts(other member) bool {
	sameHost := strings.EqualFold(m.Host, other.Host) || m.isLoopback() && other.isLoopback() && (m.Host == "localhost" || other.Host == "localhost")
	return sameHost && max(other.Port-m.Port, m.Port-other.Port) <= 3
}

func (m member) isLoopback() bool { return m.Host == "localhost" || net.ParseIP(m.Host).IsLoopback() }

// owner returns the node as the owner of a certificate.
func (v invitation) owner() (pki.Owner, error) {
	return pki.Node(v.Node.Number, append([]string{v.Node.Host}, v.MoreHosts...)...)
}

// checkCertificate returns an error unless the certificate fits the key, the CA has signed it, and
// it is valid now.
func (v invitation) checkCertificate() error {
	pair, err := textfile.KeyPair([]byte(v.Certificate), []byte(v.Key))
	if err != nil {
		return err
	}
	roots, err := certificate.ParseAuthorities([]byte(v.CA))
	if err != nil {
		return err
	}
	if problem := certificate.Check(pair, roots, time.Now()); problem != nil {
		return problem.Err
	}
	return nil
}

func (v invitation) encode() ([]byte, error) {
	data, err := json.MarshalIndent(v, "", "  ")
	return append(data, '\n'), err
}

// decodeInvitation reads an invitation. Its errors do not quote the file, which has secrets.
func decodeInvitation(data []byte) (v invitation, err error) {
	var header struct{ Format string }
	var number int
	if json.Unmarshal(data, &header) == nil {
		if _, err := fmt.Sscanf(header.Format, "tumbler-invitation-%d", &number); err == nil && number > 1 {
			return v, fmt.Errorf("it has format %d, which this release does not read: install a newer release on this machine", number)
		}
	}
	if header.Format == workstationFormat {
		return v, errors.New("it is for `tumbler setup workstation`, and not for a node")
	}
	if strictjson.Unmarshal(data, &v) != nil || v.Format != invitationFormat {
		return v, errors.New("it is no invitation, it is incomplete, or another release wrote it")
	}
	if _, err := v.owner(); err != nil {
		return v, err
	}
	if _, err := node.ParseConfig(v.configuration(places{Data: "data", Backups: "backups"}, sealingChoice{})); err != nil {
		return v, err
	}
	switch {
	case (v.Join == nil) == (v.Restore == nil):
		return v, errors.New("it must be either for joining a cluster or for a restore")
	case v.Join != nil:
		return v, v.Join.Validate()
	case v.Restore.Admit != nil:
		return v, v.Restore.Admit.Validate()
	}
	return v, nil
}

// configuration returns the content of node.yaml.
func (v invitation) configuration(at places, sealing sealingChoice) []byte {
	listen := "0.0.0.0"
	if v.Node.isLoopback() {
		listen = v.Node.Host
	}
	health := "127.0.0.1"
	if v.OpenHealthPort {
		health = "0.0.0.0"
	}
	kmip := ""
	if v.Node.Role != node.RoleRecovery {
		kmip = "  # For databases and storage systems that use KMIP: see docs/use/kmip.md.\n  # kmip: 5696\n"
	}
	text := fmt.Appendf(nil, `# Written by "tumbler setup". The file operational.yaml in Tumbler's documents explains these and all other keys.
# After a change: systemctl restart tumbler
instance: %q
number: %d
role: %q
data_dir: %q
%s
listen:
  host: %q
  advertise: %q
  api: %d
  cluster: %d
  grep11: %d
  health: %d
  # With 0.0.0.0, a load balancer or Prometheus can ask for health and metrics (with HTTPS).
  health_host: %s
%s
tls:
  ca: %s
  cert: %s
  key: %s

sealing:
%s

log:
  format: text
`, v.Instance, v.Node.Number, v.Node.Role, at.Data, v.Node.siteSettings(), listen, v.Node.Host, v.Node.Port, v.Node.Port+1, v.Node.Port+client.GREP11PortOffset, v.Node.Port+3, health, kmip,
		pki.CAFile, certFile, keyFile, sealing.section())
	if v.Node.Role == node.RoleRecovery {
		text = fmt.Appendf(text, `
# Copy the backups to another machine, or add a bucket: see docs/operate/backup-and-restore.md. To restore one, you
# also need a copy of the sealing key.
backup:
  every: 24h
  keep: 7
  new_keys_within: 10s
  to: %q
`, at.Backups)
	}
	return text
}
