package main

import (
	"bufio"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	"tumbler/cli/devcluster"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	pkcs11 "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/softhsm"
)

const (
	cryptoCallers = 32 // threads that call a module, and goroutines that call gRPC
	echoPort      = 103

	// A round is longer than in measureCalls, since 32 callers take a while to finish their last
	// RSA signatures.
	cryptoRoundTime = 700 * time.Millisecond
)

// cryptoOutcome is the last line of the output with -crypto.
type cryptoOutcome struct {
	Callers          int     `json:"callers"`
	P256Ratio        float64 `json:"p256_ratio"`         // our module / SoftHSM2, each with a key of its token
	P256SessionRatio float64 `json:"p256_session_ratio"` // the same with session keys
	RSARatio         float64 `json:"rsa_ratio"`          // a key of our token / crypto/rsa
	EncryptRatio     float64 `json:"encrypt_ratio"`      // EncryptSingle / an echo
	Rates            rates   `json:"per_second"`
}

// contender is something whose rate is measured for one round.
type contender struct {
	name  string
	round func() (perSecond float64, err error)
}

// measureCrypto measures signatures through the PKCS #11 module, and encryptions through GREP11,
// each beside something else that does the same work.
func measureCrypto(ctx context.Context, binary, module, signers string, port int) (out cryptoOutcome, err error) {
	c, err := startCluster(ctx, binary, port, operational, recovery)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, c.Delete()) }()
	ctx, stopServers := context.WithCancel(ctx)
	var servers sync.WaitGroup
	defer servers.Wait()
	defer stopServers()
	all, err := signingContenders(ctx, c, module, signers, &servers)
	if err != nil {
		return out, err
	}
	encrypting, err := encryptingContenders(ctx, c, port, &servers)
	if err != nil {
		return out, err
	}
	all = append(all, encrypting...)
	measured := map[string][]float64{}
	for range cryptoRounds {
		for _, one := range all {
			rate, err := one.round()
			if err != nil {
				return out, fmt.Errorf("%s: %w", one.name, err)
			}
			measured[one.name] = append(measured[one.name], rate)
		}
	}
	r := rates{}
	for _, one := range all {
		r[one.name] = median(measured[one.name])
		fmt.Printf("  %-24s %6.0f a second\n", one.name, r[one.name])
	}
	return cryptoOutcome{
		Callers: cryptoCallers, P256Ratio: r["tumbler p256 token"] / r["softhsm p256 token"], P256SessionRatio: r["tumbler p256 session"] / r["softhsm p256 session"],
		RSARatio: r["tumbler rsa token"] / r["crypto/rsa"], EncryptRatio: r["EncryptSingle"] / r["echo"], Rates: r,
	}, nil
}

func grep11Address(n *devcluster.Node) string {
	return net.JoinHostPort(n.Host, strconv.Itoa(n.Port+client.GREP11PortOffset))
}

// signingContenders returns our module, SoftHSM2, and package crypto/rsa.
func signingContenders(ctx context.Context, c *devcluster.Cluster, module, signers string, servers *sync.WaitGroup) (all []contender, err error) {
	config := pkcs11.Config{CA: c.Path("pki/ca.pem"), APIKey: pkcs11.APIKey{Secret: c.APIKey}}
	for _, n := range c.Nodes[:operational] {
		config.Nodes = append(config.Nodes, grep11Address(n))
	}
	text, err := config.Encode()
	err = errors.Join(err, os.WriteFile(c.Path("pkcs11.yaml"), text, 0o600), os.Mkdir(c.Path("softhsm"), 0o700),
		os.WriteFile(c.Path("softhsm.conf"), []byte("directories.tokendir = "+c.Path("softhsm")+"\n"), 0o600))
	if err != nil {
		return nil, err
	}
	for _, m := range []struct{ name, path string }{{"tumbler", module}, {"softhsm", softhsm.Module()}} {
		run := exec.CommandContext(ctx, signers, m.path, strconv.Itoa(cryptoCallers))
		run.Env, run.Stderr = append(os.Environ(), "TUMBLER_PKCS11_CONFIG="+c.Path("pkcs11.yaml"), "SOFTHSM2_CONF="+c.Path("softhsm.conf")), os.Stderr
		orders, err := run.StdinPipe()
		output, failed := run.StdoutPipe()
		if err = errors.Join(err, failed, run.Start()); err != nil {
			return nil, err
		}
		servers.Go(func() { _ = run.Wait() }) // the context ends it
		answers := bufio.NewReader(output)
		for _, what := range []string{"p256 token", "p256 session", "rsa token"} {
			all = append(all, contender{m.name + " " + what, func() (float64, error) { return askSigners(orders, answers, what) }})
		}
	}
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	return append(all, callersOf(ctx, "crypto/rsa", func(context.Context, int) error {
		_, err := rsa.SignPKCS1v15(nil, key, crypto.Hash(0), make([]byte, 32))
		return err
	})), err
}

// askSigners has testdata/signers.c measure one round.
func askSigners(orders io.Writer, answers *bufio.Reader, what string) (rate float64, err error) {
	if _, err = fmt.Fprintln(orders, what, cryptoRoundTime.Seconds()); err == nil {
		_, err = fmt.Fscanln(answers, &rate)
	}
	return rate, err
}

func callersOf(ctx context.Context, name string, do operation) contender {
	return contender{name, func() (float64, error) { return measureRate(ctx, cryptoCallers, cryptoRoundTime, do) }}
}

// encryptingContenders returns EncryptSingle on one node, and an echo server that gets the same
// requests. Each has one connection.
func encryptingContenders(ctx context.Context, c *devcluster.Cluster, port int, servers *sync.WaitGroup) (all []contender, err error) {
	p, err := posterWithToken(ctx, c)
	if err != nil {
		return nil, err
	}
	tls, err := credentials.NewClientTLSFromFile(c.Path("pki/ca.pem"), "")
	if err != nil {
		return nil, err
	}
	node, err := grpc.NewClient(grep11Address(c.Nodes[1]), grpc.WithTransportCredentials(tls))
	echo, failed := grpc.NewClient(fmt.Sprint("127.0.0.1:", port+echoPort), grpc.WithTransportCredentials(tls))
	self, unknown := os.Executable()
	if err := errors.Join(err, failed, unknown); err != nil {
		return nil, err
	}
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", p.header.Get("Authorization"))
	var key wire.GenerateKeyResponse
	err = node.Invoke(ctx, pkcs11.Crypto+"GenerateKey", &wire.GenerateKeyRequest{
		Mech: &wire.Mechanism{Mechanism: mechanism.Number("CKM_AES_KEY_GEN")}, Template: wire.AttributesOf(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)}),
	}, &key)
	if err != nil {
		return nil, err
	}
	request := &wire.EncryptSingleRequest{
		KeyBytes: key.KeyBytes, Mech: wire.MechanismOf(ck.Mechanism{Type: mechanism.Number("CKM_AES_GCM"), Value: make([]byte, 12)}), Plain: make([]byte, 64),
	}
	encryptAt := func(server *grpc.ClientConn) operation {
		return func(ctx context.Context, _ int) error {
			return server.Invoke(ctx, pkcs11.Crypto+"EncryptSingle", request, new(wire.EncryptSingleResponse))
		}
	}
	err = startServer(ctx, servers, func() error { return encryptAt(echo)(ctx, 0) }, self, "-echo", c.Dir, "-base-port", strconv.Itoa(port))
	return []contender{callersOf(ctx, "EncryptSingle", encryptAt(node)), callersOf(ctx, "echo", encryptAt(echo))}, err
}

// serveEcho answers EncryptSingle with the plaintext. It has the options that make a node's server
// fast.
func serveEcho(clusterDir string, port int) error {
	tls, err := credentials.NewServerTLSFromFile(clusterDir+"/pki/node-1.pem", clusterDir+"/pki/node-1.key")
	listener, failed := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port+echoPort))
	if err := errors.Join(err, failed); err != nil {
		return err
	}
	server := grpc.NewServer(grpc.Creds(tls), grpc.NumStreamWorkers(cryptoCallers), grpc.StaticStreamWindowSize(64<<10), grpc.StaticConnWindowSize(1<<20))
	server.RegisterService(&grpc.ServiceDesc{ServiceName: wire.CryptoService, Methods: []grpc.MethodDesc{{
		MethodName: "EncryptSingle",
		Handler: func(_ any, _ context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
			var in wire.EncryptSingleRequest
			err := decode(&in)
			return &wire.EncryptSingleResponse{Ciphered: in.Plain}, err
		},
	}}}, nil)
	return server.Serve(listener)
}
