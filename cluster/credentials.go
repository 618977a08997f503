package cluster

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/certificate"
	"tumbler/cluster/logproof"
	"tumbler/cluster/tap"
	"tumbler/internal/textfile"
)

const (
	raftProtocol  = "tumbler-raft/1"   // ALPN name for Raft
	callProtocol  = "h2"               // ALPN name for calls: HTTP/2 (RFC 9113), after both ends have proven which log they have
	frameProtocol = "tumbler-frames/1" // ALPN name for the shortcut of frequent calls
	nodeURI       = "tumbler://node/"  // the number follows. It is a subject alternative name of a node's certificate
	certHint      = "create one with `tumbler pki node`, and write its path here"
	certFileHint  = "check the path, and that this process may read the file; " + certHint
)

// credentials are the TLS files of this node, and the private key of its log.
type credentials struct {
	*CertReloader
	signer    signer
	isRevoked func(key [32]byte) bool // may be nil
	dialed    *dialedConns
}

func newCredentials(files TLSFiles, number uint32, signer signer, logger hclog.Logger) (credentials, error) {
	r, err := NewCertReloader([]string{files.Certificate, files.Key, files.CA}, func() (*tls.Config, error) { return ReadCredentials(files, number) }, logger)
	return credentials{CertReloader: r, signer: signer, dialed: new(dialedConns)}, err
}

// exchangeProofs proves to the other end which log this node has, and returns the node at the other
// end.
func (c credentials) exchangeProofs(conn *tls.Conn, end logproof.End) (Peer, error) {
	state := conn.ConnectionState()
	number, err := peerNumber(&state)
	if err != nil {
		return Peer{}, err
	}
	key, err := logproof.Exchange(conn, end, c.signer.key)
	if err != nil {
		return Peer{}, fmt.Errorf("%w: %w", ErrWrongPeer, err)
	}
	return Peer{number, memberID(number, logproof.Name(key))}, nil
}

// ReadCredentials returns the TLS configuration of a node's port for other nodes. It accepts only
// certificates of nodes. The error is a *ConfigError.
func ReadCredentials(tlsFiles TLSFiles, node uint32) (*tls.Config, error) {
	files := []struct{ key, path string }{{"tls.cert", tlsFiles.Certificate}, {"tls.key", tlsFiles.Key}, {"tls.ca", tlsFiles.CA}}
	var pem [3][]byte
	for i, f := range files {
		if f.path == "" {
			return nil, &ConfigError{Key: f.key, Err: errors.New("no file"), Hint: certHint}
		}
		b, err := textfile.ReadBytes(f.path)
		if err != nil {
			return nil, &ConfigError{Key: f.key, Value: f.path, Err: err, Hint: certFileHint}
		}
		if pem[i], err = textfile.PEM(b); err != nil {
			return nil, &ConfigError{Key: f.key, Value: f.path, Err: err, Hint: "write the path of the converted file here"}
		}
	}
	if _, err := textfile.PrivateKey(pem[1]); err != nil {
		return nil, &ConfigError{Key: "tls.key", Value: tlsFiles.Key, Err: err, Hint: "write the path of the file with the private key of tls.cert here"}
	}
	pair, err := textfile.KeyPair(pem[0], pem[1])
	if err != nil {
		return nil, &ConfigError{Key: "tls.cert", Value: tlsFiles.Certificate, Err: err,
			Hint: "tls.cert and tls.key must be PEM files that belong together: check that both are those of this node"}
	}
	roots, err := certificate.ParseAuthorities(pem[2])
	if err != nil {
		return nil, &ConfigError{Key: "tls.ca", Value: tlsFiles.CA, Err: err,
			Hint: "write the path of the PEM file with the authority that signed the nodes' certificates"}
	}
	number, err := certificateNumber(pair.Leaf)
	if err == nil && number != node {
		err = fmt.Errorf("the certificate belongs to node %d, and this is node %d", number, node)
	}
	if err != nil {
		return nil, &ConfigError{Key: "tls.cert", Value: tlsFiles.Certificate, Err: err, Hint: "use the certificate and the key of this node"}
	}
	if p := certificate.Check(pair, roots, time.Now()); p != nil {
		if p.OfCA {
			return nil, &ConfigError{Key: "tls.ca", Value: tlsFiles.CA, Err: p.Err, Hint: p.Advice}
		}
		return nil, &ConfigError{Key: "tls.cert", Value: tlsFiles.Certificate, Err: p.Err, Hint: p.Advice}
	}
	return tap.Keys(&tls.Config{
		MinVersion:             tls.VersionTLS13,
		NextProtos:             []string{raftProtocol, callProtocol, frameProtocol},
		Certificates:           []tls.Certificate{pair},
		ClientAuth:             tls.RequireAndVerifyClientCert,
		ClientCAs:              roots,
		SessionTicketsDisabled: true, // each connection is verified with the current CA
		VerifyConnection: func(state tls.ConnectionState) error {
			_, err := peerNumber(&state)
			return err
		},
	}), nil
}

// clientConfig returns the TLS configuration for a connection to a member, or to any node if id is
// "". The server name stands for the member (see memberHost), so a node with the same number and
// another log rejects the connection. The handshake adds conn to the dialed connections.
func (c credentials) clientConfig(conn *dialedConn, protocol string, id raft.ServerID) *tls.Config {
	current := c.Config()
	host := ""
	number, err := parseMemberID(id)
	if err == nil {
		host = memberHost(id)
	}
	return &tls.Config{
		ServerName:         host,
		MinVersion:         tls.VersionTLS13,
		NextProtos:         []string{protocol},
		Certificates:       current.Certificates,
		InsecureSkipVerify: true, // VerifyConnection does it
		VerifyConnection: func(state tls.ConnectionState) error {
			got, err := peerNumber(&state)
			if err != nil {
				return err
			}
			if err := certificate.VerifyChain(state.PeerCertificates, current.ClientCAs, x509.ExtKeyUsageServerAuth, time.Now()); err != nil {
				return fmt.Errorf("%w: %w", ErrWrongPeer, err)
			}
			if number != 0 && got != number {
				return fmt.Errorf("%w: node %d answers at the address of node %d: check the addresses of both", ErrWrongPeer, got, number)
			}
			accepted := certificate.NewAccepted(state.PeerCertificates, current.ClientCAs, x509.ExtKeyUsageServerAuth)
			c.dialed.peers.Store(conn, accepted) // first, so that CloseRejected finds it after a revocation that comes now
			return accepted.CheckRevoked(c.isRevoked)
		},
	}
}

// peerNumber returns the number of the node at the other end of a connection.
func peerNumber(state *tls.ConnectionState) (uint32, error) {
	if state == nil || len(state.PeerCertificates) == 0 {
		return 0, fmt.Errorf("%w: it sent no certificate", ErrWrongPeer)
	}
	number, err := certificateNumber(state.PeerCertificates[0])
	if err != nil {
		return 0, fmt.Errorf("%w: %w", ErrWrongPeer, err)
	}
	return number, nil
}

// certificateNumber returns the number of the node to which a certificate belongs.
func certificateNumber(leaf *x509.Certificate) (uint32, error) {
	var number uint32
	for _, uri := range leaf.URIs {
		text := uri.String()
		if !strings.HasPrefix(text, "tumbler:") {
			continue
		}
		if !strings.HasPrefix(text, nodeURI) {
			return 0, fmt.Errorf("the certificate belongs to %s, but this port is only for nodes: clients use the port of the API", text)
		}
		if number != 0 {
			return 0, errors.New("the certificate names two nodes")
		}
		n, err := parseNodeURI(text)
		if err != nil {
			return 0, err
		}
		number = n
	}
	if number == 0 {
		return 0, fmt.Errorf("the certificate does not name a node, as %s<number>", nodeURI)
	}
	return number, nil
}

func parseNodeURI(text string) (uint32, error) {
	digits, ok := strings.CutPrefix(text, nodeURI)
	number, err := parseNumber(digits)
	if !ok || err != nil {
		return 0, fmt.Errorf("the certificate names %q instead of %s<number>", text, nodeURI)
	}
	return number, nil
}

// parseNumber accepts a number from 1 to 2^32-1 without leading zeros.
func parseNumber(text string) (uint32, error) {
	n, err := strconv.ParseUint(text, 10, 32)
	if err != nil || n == 0 || strconv.FormatUint(n, 10) != text {
		return 0, fmt.Errorf("%q is not the number of a crypto unit", text)
	}
	return uint32(n), nil
}

// CertReloader holds the TLS configuration of a port, and reads its files again when one of them
// changes. If they are not valid, or the file system hangs, it keeps the last configuration. Its
// methods are safe for concurrent use.
type CertReloader struct {
	files  []string
	read   func() (*tls.Config, error)
	logger hclog.Logger

	current atomic.Pointer[loadedFiles]
	reading atomic.Bool

	// Only the goroutine that has set reading uses these.
	seen   []FileVersion // versions of the files when they were last read
	readAt time.Time
}

// loadedFiles is the result of reading the files.
type loadedFiles struct {
	config   *tls.Config
	expiry   certificate.Expiry
	key      [32]byte // see certificate.Fingerprint
	rejected string   // why config is not that of the present files; "" if it is
}

func newLoadedFiles(config *tls.Config) *loadedFiles {
	pair := config.Certificates[0]
	return &loadedFiles{config: config, expiry: certificate.ExpiryOf(pair, config.ClientCAs, time.Now()), key: certificate.Fingerprint(pair.Leaf)}
}

// rereadInterval is how often files that were rejected are read again. They can become valid
// without a change: by a new owner, or when their time has come.
const rereadInterval = time.Second

// reloadWait is how long Config waits for the files at most, since the file system can hang.
const reloadWait = 2 * time.Second

// NewCertReloader returns a CertReloader. It calls read at once, and again when one of the files
// has changed. read must return a configuration with one certificate.
func NewCertReloader(files []string, read func() (*tls.Config, error), logger hclog.Logger) (*CertReloader, error) {
	r := &CertReloader{files: files, read: read, logger: logger}
	r.seen = r.versions()
	config, err := read()
	if err != nil {
		return nil, err
	}
	r.current.Store(newLoadedFiles(config))
	return r, nil
}

// Config returns the current configuration. It first reads the files again if they have changed.
func (r *CertReloader) Config() *tls.Config {
	if r.reading.CompareAndSwap(false, true) {
		done := make(chan struct{})
		go func() {
			defer close(done)
			defer r.reading.Store(false)
			r.reload()
		}()
		select {
		case <-done:
		case <-time.After(reloadWait):
		}
	}
	return r.current.Load().config
}

// Status returns when the certificate in use expires. If the files have changed and cannot be used,
// it also returns why. It reads no file.
func (r *CertReloader) Status() (expiry certificate.Expiry, rejected string) {
	current := r.current.Load()
	return current.expiry, current.rejected
}

// Fingerprint returns the certificate.Fingerprint of the certificate in use. It reads no file.
func (r *CertReloader) Fingerprint() [32]byte { return r.current.Load().key }

// ServerConfig returns the configuration for a listener. Each new connection uses the current
// certificate.
func (r *CertReloader) ServerConfig() *tls.Config {
	return &tls.Config{
		MinVersion:         tls.VersionTLS13,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return r.Config(), nil },
	}
}

func (r *CertReloader) reload() {
	versions, previous := r.versions(), *r.current.Load()
	changed := !slices.Equal(versions, r.seen)
	if !changed && (previous.rejected == "" || time.Since(r.readAt) < rereadInterval) {
		return
	}
	r.seen, r.readAt = versions, time.Now()
	config, err := r.read()
	if err != nil { // perhaps only some of the files are replaced yet
		if changed {
			r.logger.Error("cannot load the changed certificate files, still using the previous ones", "error", err)
		}
		previous.rejected = err.Error()
		r.current.Store(&previous)
		return
	}
	r.current.Store(newLoadedFiles(config))
	r.logger.Info("loaded the changed certificate files", "expires", config.Certificates[0].Leaf.NotAfter)
}

func (r *CertReloader) versions() (all []FileVersion) {
	for _, path := range r.files {
		all = append(all, FileVersionOf(path))
	}
	return all
}

// FileVersion identifies the content of a file without reading it. The inode shows that a file was
// replaced, even if the modification time is the same.
type FileVersion struct {
	modified time.Time
	size     int64
	inode    uint64
}

// FileVersionOf returns the version of a file, or the zero value if the file does not exist.
func FileVersionOf(path string) FileVersion {
	info, err := os.Stat(path)
	if err != nil {
		return FileVersion{}
	}
	version := FileVersion{modified: info.ModTime(), size: info.Size()}
	if stat, ok := info.Sys().(*syscall.Stat_t); ok {
		version.inode = stat.Ino
	}
	return version
}
