package node

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cluster"
	"tumbler/fsm"
	"tumbler/internal/textfile"
)

// newAPICredentials reads the certificate, the key and the CA of the API port. It accepts the same
// files as the port for other nodes. Client certificates are optional and verified: the command
// line needs one, and programs have a token instead. now returns the time by which they expire.
func newAPICredentials(files TLS, number uint32, now func() time.Time, log hclog.Logger) (*cluster.CertReloader, error) {
	return cluster.NewCertReloader([]string{files.Cert, files.Key, files.CA}, func() (*tls.Config, error) {
		config, err := files.read(number)
		if err != nil {
			return nil, err
		}
		config.NextProtos, config.ClientAuth, config.Time = []string{"h2", "http/1.1"}, tls.VerifyClientCertIfGiven, now
		config.VerifyConnection, config.SessionTicketsDisabled = nil, false
		return config, nil
	}, log)
}

func (t TLS) read(number uint32) (*tls.Config, error) {
	return cluster.ReadCredentials(cluster.TLSFiles{Certificate: t.Cert, Key: t.Key, CA: t.CA}, number)
}

// CheckCertificate checks the certificate's host name and its expiry. The error is a *ConfigError
// if the certificate does not have the host in listen.advertise: other nodes do not need that, but
// clients do. The warnings are about certificates that expire soon.
func (c Config) CheckCertificate() (warnings []string, err error) {
	credentials, err := c.TLS.read(c.Number)
	if err != nil {
		return nil, err
	}
	pair, now := credentials.Certificates[0], time.Now()
	if err := pair.Leaf.VerifyHostname(c.Listen.Advertise); err != nil {
		return nil, &ConfigError{"tls.cert", fmt.Sprintf("%s: clients cannot connect to %s (listen.advertise): %v; "+
			"issue a certificate with this host (`tumbler pki node --number %d --host %[2]s`, or your own CA)", c.TLS.Cert, c.Listen.Advertise, err, c.Number)}
	}
	for _, end := range certificate.ExpiryOf(pair, credentials.ClientCAs, now).Due(c.Number, now) {
		warnings = append(warnings, end.Describe(now))
	}
	return warnings, nil
}

// certificateReport describes the certificate that this node uses.
func (n *Node) certificateReport() *client.Certificate {
	expiry, rejected := n.credentials.Status()
	return &client.Certificate{Expires: expiry.Node.UTC(), CAExpires: expiry.CA.UTC(), Rejected: rejected,
		Fingerprint: fsm.Digest(n.credentials.Fingerprint()).String()}
}

// expiredReason returns why callers reject this node's certificate, or "" if it has not expired.
func (n *Node) expiredReason() string {
	expiry, _ := n.credentials.Status()
	now := n.clock.NowOrMachineTime()
	for _, end := range expiry.Due(n.config.Number, now) {
		if end.Passed(now) {
			return end.Describe(now)
		}
	}
	return ""
}

// expiryLog logs about certificates that expire soon: at once, when they have expired, and once a
// day.
type expiryLog struct {
	logged []string
	at     time.Time
}

func (l *expiryLog) update(n *Node) {
	expiry, _ := n.credentials.Status()
	now, level := n.clock.NowOrMachineTime(), hclog.Warn
	var lines []string
	for _, end := range expiry.Due(n.config.Number, now) {
		if lines = append(lines, end.Describe(now)); end.Passed(now) {
			level = hclog.Error
		}
	}
	if slices.Equal(lines, l.logged) && now.Sub(l.at).Abs() < 24*time.Hour {
		return
	}
	l.logged, l.at = lines, now
	for _, line := range lines {
		n.log.Log(level, line)
	}
}

// announceExpiries tells the state about certificates of members that expire soon. The state makes
// one notification for each certificate.
func (l *leaderLoop) announceExpiries(ctx context.Context, view *fsm.View) (err error) {
	now := l.clock.Now()
	for _, u := range view.Units() {
		c := l.lastSelfCheck(u.Number).Certificate
		if c == nil || now.IsZero() {
			continue
		}
		for _, end := range (certificate.Expiry{Node: c.Expires, CA: c.CAExpires}).Due(u.Number, now) {
			command := &fsm.AnnounceExpiry{Unit: u.Number, OfCA: end.Node == 0, Expires: fsm.TimeOf(end.At), At: fsm.TimeOf(now)}
			if command.IsNews(u) {
				_, failed := l.replica.Propose(ctx, command)
				err = errors.Join(err, failed)
			}
		}
	}
	return err
}

// readServerCA reads the CA of a server that this node calls, such as the receiver of a webhook.
// Without a path it returns nil, which stands for the CAs of the system.
func readServerCA(path string) (*x509.CertPool, error) {
	if path == "" {
		return nil, nil
	}
	pem, err := textfile.ReadPEM(path)
	if err != nil {
		return nil, err
	}
	return certificate.ParseAuthorities(pem)
}

// renewalCheckInterval is how often a node checks whether its certificates and sealing keys were
// replaced. SIGHUP makes it check at once.
const renewalCheckInterval = 2 * time.Second

// watchCredentials loads changed certificates and sealing keys while the node runs. If it cannot
// use them, it logs why, and uses the previous ones until the file changes again.
func (n *Node) watchCredentials(ctx context.Context) {
	n.work.Go(func() { n.watchRevocations(ctx) })
	path := n.config.Sealing.KeyFile
	seen := cluster.FileVersionOf(path)
	n.resealer.start()
	var expiries expiryLog
	for {
		expiries.update(n)
		select {
		case <-ctx.Done():
			return
		case <-n.hangup:
			n.log.Info("received SIGHUP: checking for changed certificates and keys")
			n.startCheck.requestCheck()
		case <-time.After(renewalCheckInterval):
		}
		n.closeRejected() // it loads changed certificates
		if now := cluster.FileVersionOf(path); now != seen && n.config.Sealing.Type == SealingKeyFile {
			seen = now
			n.resealer.reloadSealingKeys()
		}
	}
}
