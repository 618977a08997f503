// Package external opens the keystores outside of this cluster. docs/use/keystores.md describes
// each kind.
package external

import (
	"crypto/x509"
	"fmt"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/aws"
	"tumbler/keystore/endpoint"
	"tumbler/keystore/kmsapi"
	"tumbler/keystore/pkcs11"
)

// Settings are what the operator of a node decides about keystores. Callers of the API cannot
// change them.
type Settings struct {
	Authorities         *x509.CertPool    // verify the endpoints of a keystore that has no CA of its own; nil: those of the system
	PlainHTTPOnLoopback bool              // allows http:// for endpoints on this machine
	PKCS11Modules       map[string]string // the path of each library, by its name
	AWSLag              time.Duration     // see aws.Options.Lag
}

// Opener returns the opener for every kind of keystore but the internal one.
func Opener(s Settings) keystore.Opener {
	policy := endpoint.Policy{Authorities: s.Authorities, PlainHTTPOnLoopback: s.PlainHTTPOnLoopback}
	return func(c keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
		switch c.Type {
		case keystore.TypeKMS:
			return kmsapi.Open(policy, c, credentials)
		case keystore.TypeAWS:
			return aws.Options{Lag: s.AWSLag}.Open(policy, c, credentials)
		case keystore.TypePKCS11:
			return pkcs11.Open(s.PKCS11Modules, c, credentials)
		}
		return nil, fmt.Errorf("%w: there are no keystores of type %.40q", keystore.ErrConfiguration, c.Type)
	}
}
