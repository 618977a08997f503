package e2e

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"path/filepath"

	"github.com/rogpeppe/go-internal/testscript"

	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
)

// callKMIP implements the commands `kmip CLIENT get ID` and `kmip CLIENT destroy ID`. It calls
// $KMIP with the files CLIENT.pem and CLIENT.key, and ca.pem beside them. With ! the server must
// reject the call.
func callKMIP(ts *testscript.TestScript, mustReject bool, args []string) {
	client, id, authorities := ts.MkAbs(args[0]), kmipclient.ID(args[2]), x509.NewCertPool()
	authorities.AppendCertsFromPEM([]byte(ts.ReadFile(filepath.Join(filepath.Dir(client), "ca.pem"))))
	pair, err := tls.LoadX509KeyPair(client+".pem", client+".key")
	ts.Check(err)
	conn, err := kmipclient.Dial(ts.Getenv("KMIP"), authorities, kmipclient.Identity{Certificate: pair})
	ts.Check(err)
	defer conn.Close()
	operation := kmip.Get
	if args[1] == "destroy" {
		const unspecified uint32 = 1
		_, err = conn.Do(kmip.Revoke, id, ttlv.Structure(ttlv.RevocationReason, ttlv.Enum(ttlv.RevocationReasonCode, unspecified)))
		ts.Check(err)
		operation = kmip.Destroy
	}
	_, err = conn.Do(operation, id)
	if !mustReject {
		ts.Check(err)
	} else if failure := new(kmipclient.Failure); !errors.As(err, &failure) {
		ts.Fatalf("the server should reject the call: %v", err)
	}
}
