package client

import (
	"context"
	"time"
)

// Certificates has the certificates of the nodes, and the revoked ones, as one node knows them.
type Certificates struct {
	Nodes   []NodeCertificate    `json:"nodes"`
	Revoked []RevokedCertificate `json:"revoked"` // the newest first
}

// RevokedCertificate stands for all certificates that have one key.
type RevokedCertificate struct {
	Fingerprint string    `json:"fingerprint"`     // SHA-256 of the public key
	Owner       string    `json:"owner,omitempty"` // the URI in the certificate, as the signers have named it
	Authority   string    `json:"authority"`       // who has signed: owner, ca or administrators
	RevokedAt   time.Time `json:"revoked_at"`
	RevokedBy   string    `json:"revoked_by"` // name of the client who has submitted the revocation
}

// Certificates returns the certificates of the nodes, and the revoked ones.
func (c *Client) Certificates(ctx context.Context) (Certificates, error) {
	return get[Certificates](ctx, c, "/certificates")
}

// RevokeRequest is the request to revoke a certificate.
type RevokeRequest struct {
	Revocation []byte `json:"revocation"` // order.SignedRevocation, DER
}

// RevokeResult is the answer to a RevokeRequest.
type RevokeResult struct {
	RevokedCertificate
	Unchanged bool `json:"unchanged,omitempty"` // the certificate was revoked before
	// Unconfirmed has the members that do not answer. Each accepts the certificate until it reaches
	// the leader.
	Unconfirmed []uint32 `json:"unconfirmed,omitempty"`
}

// Revoke submits a signed revocation (order.SignedRevocation, DER). When it returns, every node
// that answers rejects the certificate, and has closed the connections that were made with it.
func (c *Client) Revoke(ctx context.Context, revocation []byte) (RevokeResult, error) {
	return post[RevokeResult](ctx, c, "/certificates/revocations", idempotent, RevokeRequest{revocation})
}
