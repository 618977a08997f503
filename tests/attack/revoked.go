package main

import (
	"bufio"
	"context"
	"crypto"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/revocation"
)

// keptConnection is a connection of HTTP/1.1 that is never replaced by a new one.
type keptConnection struct {
	*tls.Conn
	reader *bufio.Reader
}

func openKept(ctx context.Context, address string, config *tls.Config) (keptConnection, error) {
	conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", address)
	if err != nil {
		return keptConnection{}, err
	}
	return keptConnection{conn.(*tls.Conn), bufio.NewReader(conn)}, conn.SetDeadline(time.Now().Add(time.Minute))
}

func (c keptConnection) send(path string) error {
	_, err := fmt.Fprintf(c, "GET %s%s HTTP/1.1\r\nHost: localhost\r\n\r\n", client.AdminPrefix, path)
	return err
}

// get returns an error unless the node serves a path of the administration interface.
func (c keptConnection) get(path string) error {
	if err := c.send(path); err != nil {
		return err
	}
	answer, err := http.ReadResponse(c.reader, nil)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if _, err = io.Copy(io.Discard, answer.Body); err == nil && answer.StatusCode != http.StatusOK {
		err = errors.New(answer.Status)
	}
	return err
}

// isClosed reports whether the node has closed the connection.
func (c keptConnection) isClosed() bool {
	_ = c.SetReadDeadline(time.Now().Add(200 * time.Millisecond)) // it fails only if the connection is closed
	_, err := io.Copy(io.Discard, c.reader)
	return !errors.Is(err, os.ErrDeadlineExceeded)
}

// useRevokedCertificate connects to every member with an operator's certificate, and has that
// revoked by the fingerprint in the audit log. Then it uses the open connections, their TLS
// sessions, and a renewed certificate for the same key.
func useRevokedCertificate(ctx context.Context, t *target) (string, error) {
	issued, err := t.newCertifiedClient(ctx, admin.Operator, "trudy")
	if err != nil {
		return "", err
	}
	issued.Close()
	pair, err := tls.LoadX509KeyPair(t.pki("client-trudy.pem"), t.pki("client-trudy.key"))
	if err != nil {
		return "", err
	}
	var open []keptConnection
	defer func() {
		for _, c := range open {
			_ = c.Close()
		}
	}()
	connect := func(address string, config *tls.Config) (c keptConnection, err error) {
		if c, err = openKept(ctx, address, config); err == nil {
			open = append(open, c)
		}
		return c, err
	}
	sessions := map[string]*tls.Config{} // by address
	for _, m := range t.members {
		address := t.address(int(m.Number), apiPort)
		config := &tls.Config{InsecureSkipVerify: true, ServerName: "localhost", Certificates: []tls.Certificate{pair}, ClientSessionCache: tls.NewLRUClientSessionCache(1)}
		sessions[address] = config
		for _, shouldResume := range []bool{false, true} {
			c, err := connect(address, config)
			if err == nil {
				err = c.get("/members")
			}
			if err != nil || c.ConnectionState().DidResume != shouldResume {
				return "", errors.Join(errors.New("the certificate does not work before its revocation, or its session is not resumed"), err)
			}
		}
		if err := open[len(open)-1].send("/notifications?after=999999999&wait=25s"); err != nil {
			return "", err
		}
		grep11 := &tls.Config{InsecureSkipVerify: true, Certificates: config.Certificates, NextProtos: []string{"h2"}}
		if _, err := connect(t.address(int(m.Number), grep11Port), grep11); err != nil {
			return "", err
		}
	}
	fingerprint, err := t.fingerprintInAuditLog("tumbler://operator/trudy")
	if err == nil {
		_, err = t.Run(ctx, "pki", "revoke", fingerprint, "--dir", t.pki(""), "--yes")
	}
	if err != nil {
		return "", err
	}
	closed := len(open)
	for _, c := range open {
		if !c.isClosed() {
			return "", fmt.Errorf("a connection to %v is still open", c.RemoteAddr())
		}
	}
	if _, err := t.Run(ctx, "pki", "renew", "trudy", "--dir", t.pki("")); err != nil {
		return "", err
	}
	renewed, err := tls.LoadX509KeyPair(t.pki("client-trudy.pem"), t.pki("client-trudy.key"))
	if err != nil {
		return "", err
	}
	for address, resuming := range sessions {
		for _, config := range []*tls.Config{resuming, {InsecureSkipVerify: true, Certificates: []tls.Certificate{renewed}}} {
			c, err := connect(address, config)
			if err == nil {
				err = c.get("/members")
			}
			if !errors.As(err, new(*net.OpError)) {
				return "", errors.Join(fmt.Errorf("%s completes a handshake with the revoked key", address), err)
			}
		}
	}
	return fmt.Sprintf("%d connections were closed, and %d handshakes fail", closed, 2*len(sessions)), nil
}

// revokeAnother signs the revocation of the real operator's certificate with the key of mallory, as
// if that had the given authority.
func revokeAnother(as order.Authority) func(context.Context, *target, *client.Client) error {
	return func(ctx context.Context, t *target, c *client.Client) error {
		victim, victimErr := tls.LoadX509KeyPair(t.pki("client-admin.pem"), t.pki("client-admin.key"))
		own, ownErr := tls.LoadX509KeyPair(t.pki("client-mallory.pem"), t.pki("client-mallory.key"))
		cluster, err := c.OrderContext(ctx)
		if err := errors.Join(victimErr, ownErr, err); err != nil {
			return err
		}
		o, err := ceremony.DraftOrder(0, cluster, time.Now())
		if err != nil {
			return err
		}
		signed, err := revocation.Sign(order.Revocation{
			Cluster: o.Cluster, Instance: o.Instance, Incarnation: o.Incarnation, NotAfter: o.NotAfter,
			Key: certificate.Fingerprint(victim.Leaf), Owner: revocation.Owner(own.Leaf), Authority: as,
		}, own.Certificate, own.PrivateKey.(crypto.Signer))
		if err != nil {
			return err
		}
		der, err := signed.Encode()
		if err == nil {
			_, err = c.Revoke(ctx, der)
		}
		return err
	}
}

// fingerprintInAuditLog returns the fingerprint of the certificate that a caller has used at node
// 1.
func (t *target) fingerprintInAuditLog(caller string) (fingerprint string, err error) {
	entry := regexp.MustCompile(`"caller":"` + regexp.QuoteMeta(caller) + `".*"certificate":"(\w+)"`)
	err = readFiles(filepath.Join(t.dataDir(1), "audit"), func(_ string, text []byte) error {
		if found := entry.FindSubmatch(text); found != nil {
			fingerprint = string(found[1])
		}
		return nil
	})
	if err == nil && fingerprint == "" {
		err = fmt.Errorf("the audit log of node 1 has no fingerprint of %s", caller)
	}
	return fingerprint, err
}
