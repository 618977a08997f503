package overload

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"testing"
	"time"

	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/issuer"
)

func TestAHandshakeCostsTheSameWithManyOtherCAs(t *testing.T) {
	ca := issuer.NewIdentity(t, "mesh", nil)
	chain, others := []*x509.Certificate{issuer.NewIdentity(t, "job", ca).Certificate}, []*x509.Certificate{ca.Certificate}
	config := &tls.Config{ClientCAs: authority.New(t).Pool(), ClientAuth: tls.VerifyClientCertIfGiven}
	l := &Listener{config: ListenerConfig{OtherClientCAs: func() []*x509.Certificate { return others }}}
	var hasNames, isAccepted bool
	handshake := func() {
		hasNames = l.withClientVerification(config, new(Conn)).ClientCAs != nil
		isAccepted = l.otherCAs.last.verify(chain, time.Now())
	}
	one := testing.AllocsPerRun(10, handshake)
	for _, namesFit := range []bool{true, false} {
		for n := range 250 {
			name := "mesh"
			if !namesFit {
				name = fmt.Sprintf("%060d", n)
			}
			others = append(others, issuer.NewIdentity(t, name, nil).Certificate)
		}
		if many := testing.AllocsPerRun(10, handshake); many > 1.25*one || !isAccepted || hasNames != namesFit {
			t.Errorf("%d CAs: %v allocations instead of %v, accepted: %t, with names: %t", len(others), many, one, isAccepted, hasNames)
		}
	}
	others = others[1:]
	if handshake(); isAccepted {
		t.Error("a removed CA still verifies its clients")
	}
}
