package client

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"tumbler/certificate"
)

// responseError is an error that a node has sent as its answer. All other errors are about the
// connection.
type responseError interface {
	// responseStatus returns the HTTP status. didNothing is true if the answer says that the node
	// has changed nothing.
	responseStatus() (status int, didNothing bool)
}

func (e *Error) responseStatus() (int, bool) {
	return e.Status, e.Code == CodeNotReady || e.Code == CodeNoLeader
}

func (e *KMSError) responseStatus() (int, bool) {
	return e.Status, e.Status == http.StatusServiceUnavailable && !HasReason(e, reasonOutcomeUnknown)
}

func isResponseError(err error) bool {
	var a responseError
	return errors.As(err, &a)
}

// shouldTryNext reports whether another node may succeed after one has answered with err, and
// trying it cannot make a change twice.
func shouldTryNext(err error, e effect) bool {
	var a responseError
	if !errors.As(err, &a) {
		return true
	}
	status, didNothing := a.responseStatus()
	if HasReason(err, ReasonKeyRingRate) {
		return false // the node is sound, and transport.call waits for it
	}
	if status == http.StatusTooManyRequests || HasReason(err, ReasonRecoveryUnit) {
		return true // nothing was done
	}
	if status != http.StatusServiceUnavailable && status != http.StatusBadGateway && status != http.StatusGatewayTimeout {
		return false
	}
	return e != nonIdempotent || didNothing
}

// ReasonRecoveryUnit is the reason code in the answers of recovery nodes, which do not serve the
// key interface.
const ReasonRecoveryUnit = "RECOVERY_UNIT_ERR"

// reasonOutcomeUnknown is the reason code in the answer of a node that may or may not have made the
// change.
const reasonOutcomeUnknown = "OUTCOME_UNKNOWN_ERR"

// finalError chooses the error to return when all attempts have failed. It prefers the last answer
// of a node that serves the interface. If there is none, it returns an UnreachableError with the
// nodes that did not answer. If all nodes are recovery nodes that do not serve the key interface,
// it returns the first answer.
func finalError(attempts []Attempt) error {
	var unreachable []Attempt
	for _, a := range slices.Backward(attempts) {
		switch {
		case !isResponseError(a.Err):
			unreachable = append(unreachable, a)
		case !HasReason(a.Err, ReasonRecoveryUnit):
			return a.Err
		}
	}
	if len(unreachable) == 0 {
		return attempts[0].Err
	}
	slices.Reverse(unreachable)
	return &UnreachableError{Attempts: unreachable, recoveryAnswered: len(unreachable) < len(attempts)}
}

// explain shortens an error of the HTTP client. To a TLS error it adds what the user can do.
func explain(err error) error {
	var u *url.Error
	if errors.As(err, &u) {
		err = u.Err
	}
	var (
		unknown  x509.UnknownAuthorityError
		hostname x509.HostnameError
		invalid  x509.CertificateInvalidError
		record   tls.RecordHeaderError
		op       *net.OpError
	)
	switch {
	case errors.As(err, &unknown):
		return fmt.Errorf("%w: the node's certificate is not signed by the CA in the given file: give the CA file of this cluster (%w)",
			ErrCertificateRejected, err)
	case errors.As(err, &hostname):
		return fmt.Errorf("%w: the node's certificate is for other addresses: use one of them, or issue a certificate with this address (%w)",
			ErrCertificateRejected, err)
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired && time.Now().After(invalid.Cert.NotAfter):
		what, advice := "the node's certificate", certificate.NodeAdvice
		if invalid.Cert.IsCA {
			what, advice = "the certificate of the CA", certificate.CAAdvice
		}
		return fmt.Errorf("%w: %s expired at %s: %s", ErrCertificateRejected, what, invalid.Cert.NotAfter.UTC().Format(time.RFC3339), advice)
	case errors.As(err, &invalid):
		return fmt.Errorf("%w: the node's certificate is not valid: issue another one (%w)", ErrCertificateRejected, err)
	case errors.As(err, &record), errors.Is(err, http.ErrSchemeMismatch):
		return fmt.Errorf("the server at this address does not speak TLS: check that it is the API port (%w)", err)
	// The node knows the certificate's CA, but does not accept the certificate.
	case errors.As(err, &op) && op.Op == "remote error" && strings.HasSuffix(op.Error(), "bad certificate"):
		return fmt.Errorf("%w: the node does not accept this client's certificate. "+
			"Either it is revoked: get one with a new key (`tumbler pki renew NAME --new-key`). "+
			"Or this is the node's port for other nodes: use its API port (`listen.api`). "+
			"Or it is that of a workload, and no issuer has it (`tumbler kms issuer add --replace`). "+
			"Or the certificate is not for clients: make one with `tumbler pki client` (%w)", ErrCertificateRejected, err)
	case errors.As(err, &op) && op.Op == "remote error":
		return fmt.Errorf("%w: the node does not accept this client's certificate: give one that this cluster's CA signed (`tumbler pki client`) (%w)",
			ErrCertificateRejected, err)
	}
	return err
}
