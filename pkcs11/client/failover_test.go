package client

import (
	"net"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"tumbler/api/grep11/wire"
	"tumbler/internal/nearest"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/level"
)

// serveName answers every call with a token that is the name, unless the node hangs.
func serveName(t *testing.T, ca *authority.CA, name string, hangs *atomic.Bool) (address string) {
	files := ca.Issue("tumbler://node/1")
	secure, err := credentials.NewServerTLSFromFile(files.Cert, files.Key)
	require.NoError(t, err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer(grpc.Creds(secure), grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if hangs.Load() {
			<-stream.Context().Done()
		}
		return stream.SendMsg(&wire.BearerToken{Token: name})
	}))
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	return l.Addr().String()
}

func TestTheModuleLeavesANearNodeAndReturns(t *testing.T) {
	level.CI(t)
	ca, hangs := authority.New(t), new(atomic.Bool)
	addresses := []string{serveName(t, ca, "far", new(atomic.Bool)), serveName(t, ca, "near", hangs)}
	pem, err := os.ReadFile(ca.File)
	require.NoError(t, err)
	c, err := New(Config{Nodes: addresses, CA: string(pem), Timeout: attemptTimeout}) // too short for a second attempt
	require.NoError(t, err)
	defer c.Close()
	if c.nodes[0].address != addresses[0] {
		c.nodes[0], c.nodes[1] = c.nodes[1], c.nodes[0]
	}
	c.choice = nearest.New([]string{"80ms", "1ms"}, time.ParseDuration)
	isServedBy := func(name string) bool {
		var out wire.BearerToken
		return c.invoke(t.Context(), Tokens+"Authenticate", &wire.Empty{}, &out) == nil && out.Token == name
	}
	isNear := func() bool { return isServedBy("near") }
	require.Eventually(t, isNear, time.Minute, 10*time.Millisecond)
	hangs.Store(true)
	require.True(t, isServedBy("far"))
	require.Equal(t, addresses[0], c.choose().address, "the next call must not wait again")
	hangs.Store(false)
	require.Eventually(t, isNear, time.Minute, 10*time.Millisecond)
}
