package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"tumbler/api/client"
	"tumbler/api/grep11"
	"tumbler/api/grep11/wire"
)

const digestMethod = "/" + wire.CryptoService + "/DigestSingle"

// grep11Attempts returns the attempts on the port of GREP11.
func grep11Attempts() []attempt {
	large := &wire.DigestSingleRequest{Data: make([]byte, 1<<20)}
	return []attempt{
		{name: "somebody without a token makes each call of GREP11", try: callGREP11WithoutToken},
		{name: "a Manager sends 16 MiB to GREP11", try: func(ctx context.Context, t *target) (string, error) {
			ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+t.tokens[client.RoleManager])
			return "the node does not read them", floodWorker{target: t}.withGREP11(func(conn *grpc.ClientConn) error {
				return expectStatus(conn.Invoke(ctx, digestMethod, &wire.DigestSingleRequest{Data: make([]byte, 16<<20)}, new(wire.Empty)), codes.ResourceExhausted)
			})
		}},
		flood("clients that send 1 MiB to GREP11 without a token", 16, repeatedly(func(ctx context.Context, p floodWorker) error {
			return p.withGREP11(func(conn *grpc.ClientConn) error {
				err := conn.Invoke(ctx, digestMethod, large, new(wire.Empty))
				if wire.DetailOf(err) != nil {
					return statusError(status.Code(err).String())
				}
				return err
			})
		})),
		flood("messages of 1 MiB to GREP11 from a Reader without the last byte", 250, unfinishedMessage),
	}
}

// unfinishedMessage calls a method that a Reader may call, and does not end the message.
func unfinishedMessage(ctx context.Context, p floodWorker) error {
	const size, prefix = 1 << 20, "\x00\x00\x10\x00\x00" // not compressed, and the size
	body := io.MultiReader(strings.NewReader(prefix), p.unfinishedBody(ctx, size))
	request, err := p.request(ctx, http.MethodPost, client.RoleReader, "/"+wire.TokensService+"/ListTokens", body)
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/grpc")
	transport := p.transport()
	defer transport.CloseIdleConnections()
	transport.ForceAttemptHTTP2 = true
	transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) { return p.dial(ctx, 1, grep11Port) }
	response, err := transport.RoundTrip(request)
	if err != nil {
		return err
	}
	response.Body.Close()
	return statusError(response.Header.Get("Grpc-Message"))
}

// withGREP11 calls do with a new connection to GREP11 on node 1.
func (p floodWorker) withGREP11(do func(*grpc.ClientConn) error) error {
	conn, err := grpc.NewClient("passthrough:///node",
		grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true})), // an intruder trusts any node
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return p.dial(ctx, 1, grep11Port) }))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return do(conn)
}

func expectStatus(err error, want codes.Code) error {
	if status.Code(err) != want {
		return fmt.Errorf("the node answers %v, not %v: %w", status.Code(err), want, err)
	}
	return nil
}

func callGREP11WithoutToken(ctx context.Context, t *target) (string, error) {
	methods := grep11.Actions()
	return fmt.Sprintf("%d calls", len(methods)), floodWorker{target: t}.withGREP11(func(conn *grpc.ClientConn) error {
		for method := range methods {
			if err := expectStatus(conn.Invoke(ctx, "/"+method, new(wire.Empty), new(wire.Empty)), codes.Unauthenticated); err != nil {
				return fmt.Errorf("%s: %w", method, err)
			}
		}
		return nil
	})
}
