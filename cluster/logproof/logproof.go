// Package logproof lets both ends of a TLS connection between nodes prove which log they have. Each
// log has a private key (Ed25519, RFC 8032). See "Who is a member" in package cluster for the
// reason why a certificate is not enough.
package logproof

import (
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"io"
)

// NameBytes is the length of a log's name in bytes, before hex.
const NameBytes = 16

// Name returns the name of the log with that public key: the first 16 bytes of its SHA-256, in hex.
func Name(key ed25519.PublicKey) string {
	hash := sha256.Sum256(key)
	return hex.EncodeToString(hash[:NameBytes])
}

// End is one end of a connection.
type End string

const (
	Client End = "client"
	Server End = "server"
)

// Size is the length of a proof in bytes.
const Size = ed25519.PublicKeySize + ed25519.SignatureSize

// ErrProof means that the other end does not have the private key of the log that it claims to
// have.
var ErrProof = errors.New("the other node cannot prove which log it has")

// Exchange sends the proof of this end, checks the proof of the other end, and returns the public
// key of the other end's log (32 bytes). Both ends call it after the TLS handshake, before they
// send anything else. The deadline of the connection limits how long it takes.
//
// A proof is a public key and a signature, together Size bytes. The signature covers a secret of
// this TLS connection (RFC 5705), so the proof is of no use on another connection.
func Exchange(conn *tls.Conn, end End, key ed25519.PrivateKey) (ed25519.PublicKey, error) {
	other := Client
	if end == Client {
		other = Server
	}
	text, err := signingInput(conn, end)
	if err != nil {
		return nil, err
	}
	if _, err := conn.Write(append(key.Public().(ed25519.PublicKey), ed25519.Sign(key, text)...)); err != nil {
		return nil, err
	}
	theirs := make([]byte, Size)
	if _, err := io.ReadFull(conn, theirs); err != nil {
		return nil, err
	}
	if text, err = signingInput(conn, other); err != nil {
		return nil, err
	}
	public := ed25519.PublicKey(theirs[:ed25519.PublicKeySize:ed25519.PublicKeySize])
	if !ed25519.Verify(public, text, theirs[ed25519.PublicKeySize:]) {
		return nil, ErrProof
	}
	return public, nil
}

// signingInput returns the bytes that an end signs.
func signingInput(conn *tls.Conn, end End) ([]byte, error) {
	state := conn.ConnectionState()
	secret, err := state.ExportKeyingMaterial("EXPORTER-tumbler-log-proof", []byte(end), 32)
	return append([]byte("tumbler connection "), secret...), err
}
