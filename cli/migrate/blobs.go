package migrate

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"time"

	urfave "github.com/urfave/cli/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"tumbler/api/grep11/wire"
	"tumbler/certificate"
	"tumbler/cli/command"
	ck "tumbler/cryptoki"
	"tumbler/internal/command/keymove"
	"tumbler/internal/textfile"
	moduleclient "tumbler/pkcs11/client"
)

const envFromGREP11 = "TUMBLER_FROM_GREP11"

func blobsCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "grep11",
		Usage:     "Turn the GREP11 blobs of another service into blobs of this cluster",
		ArgsUsage: "FILE",
		Description: "This writes a new blob for each extractable key and each public key, with the same uses, and lists the rest. " +
			"Keys travel wrapped, and each is proved before it is written. The old blobs keep working in the old service. " +
			"You can stop the command and run it again: it adds to its file. You need the role Writer in the hosted service, and KeyOperator here.\n\n" +
			"FILE, or standard input for -, has one key on each line, and at most 100,000. " +
			"blob is a key of version 1 in base64, and key_blob a KeyBlob message of version 2:\n" +
			`   {"name": "orders", "blob": "AAAAAAAA…", "type": "aes"}` + "\n" + `   {"name": "signer", "key_blob": "ChBk3f0a…"}` + "\n\n" +
			"Example:\n   tumbler migrate grep11 --from-grep11 ep11.example.com:443 --out new.jsonl old.jsonl",
		Flags: objectFlags(append(append(fromFlags(), sourceServiceFlags()...),
			command.StringFlag("out", "`FILE` for the new blobs, in the same form"),
		)...),
		Action: command.Action(s, migrateBlobs),
	}
}

func sourceServiceFlags() []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag("from-grep11", "`HOST:PORT` of GREP11 in the old service [$"+envFromGREP11+"]"),
		command.StringFlag("from-cert", "`FILE` with a client certificate, if GREP11 there demands one"),
		command.StringFlag("from-key", "`FILE` with the key of that certificate"),
	}
}

func migrateBlobs(ctx context.Context, i *command.Invocation) error {
	m, path := &keymove.Mover{DryRun: i.Bool("dry-run")}, i.String("out", "")
	if path == "-" {
		return i.NoStandardOutputError("--out")
	}
	if path == "" && !m.DryRun {
		return i.UsageErrorf("--out must name the file for the new blobs")
	}
	list, err := readBlobList(i, i.Args[0])
	if err != nil {
		return err
	}
	if m.From, err = openSourceService(ctx, i); err != nil {
		return err
	}
	if m.To, err = openTargetService(ctx, i); err != nil {
		return err
	}
	out, err := openNewBlobs(path, list, m.DryRun)
	if err != nil {
		return fmt.Errorf("--out: %w", err)
	}
	defer out.file.Close()
	err = describeAll(ctx, i, list.objects, func(ctx context.Context, o *oldObject) (err error) {
		if blob := out.earlier[o.name]; blob != nil {
			o.earlier, err = m.To.EarlierBlob(ctx, blob)
		}
		return cmp.Or(err, m.From.DescribeBlob(ctx, &o.Object))
	})
	if err != nil {
		return err
	}
	defer m.Close()
	if err := negotiate(ctx, i, m); err != nil {
		return err
	}
	r, err := moveAll(ctx, i, m, list.objects, func(o oldObject, key keymove.Object) error { return out.add(list.lines[o.name], key) })
	if err == nil && !m.DryRun {
		err = out.finish()
	}
	if err != nil {
		return err
	}
	return r.print(i, "Keep "+path+" safe: the cluster stores no blob.")
}

func openTargetService(ctx context.Context, i *command.Invocation) (*keymove.Side, error) {
	config, err := targetConfig(ctx, i)
	if err != nil {
		return nil, err
	}
	c, err := moduleclient.New(config)
	if err != nil {
		return nil, err
	}
	i.AtEnd(func() error { c.Close(); return nil })
	side := keymove.NewService(func(_ context.Context, method string, in, out any) error { return c.User.Call(method, in, out) }, true, announceOnce(i))
	return side, side.Connect(ctx)
}

// oldGREP11 calls GREP11 in the old service. It is safe for concurrent use.
type oldGREP11 struct {
	conn      *grpc.ClientConn
	account   *oldService
	hasServed atomic.Bool
}

func openSourceService(ctx context.Context, i *command.Invocation) (_ *keymove.Side, err error) {
	address := strings.TrimRight(strings.TrimPrefix(i.String("from-grep11", envFromGREP11), "https://"), "/")
	if address == "" || strings.Contains(address, "/") {
		return nil, i.UsageErrorf("give HOST:PORT of GREP11 in the old service with --from-grep11, or in %s", envFromGREP11)
	}
	if _, _, err := net.SplitHostPort(address); err != nil {
		address += ":443"
	}
	tokens := cmp.Or(i.String("from-token-endpoint", envFromTokens), i.String("from", envFromAddress))
	if tokens == "" {
		return nil, i.UsageErrorf("give the URL that issues tokens for the old service with --from-token-endpoint, or in %s", envFromTokens)
	}
	g, config := new(oldGREP11), &tls.Config{MinVersion: tls.VersionTLS12}
	if g.account, err = newOldServiceAt(i, tokens); err != nil {
		return nil, err
	}
	if ca := g.account.settings.CA; ca != "" {
		config.RootCAs, _ = certificate.ParseAuthorities([]byte(ca))
	}
	if err := cmp.Or(i.CheckRequires("from-cert", "from-key"), i.CheckRequires("from-key", "from-cert")); err != nil {
		return nil, err
	}
	if i.Has("from-cert") {
		pair, err := textfile.ReadKeyPair(i.String("from-cert", ""), i.String("from-key", ""))
		if config.Certificates = []tls.Certificate{pair}; err != nil {
			return nil, err
		}
	}
	if g.conn, err = grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(credentials.NewTLS(config))); err != nil {
		return nil, err
	}
	i.AtEnd(g.conn.Close)
	defer i.Busy("Connecting to the old service")()
	side := keymove.NewService(g.invoke, false, announceOnce(i))
	return side, side.Connect(ctx)
}

func (g *oldGREP11) invoke(ctx context.Context, method string, in, out any) (err error) {
	token := ""
	for range 2 { // the second time with a new token
		if token, err = g.account.client.Token(ctx, token); err != nil {
			return oldError{err}
		}
		limited, cancel := context.WithTimeout(ctx, time.Minute)
		err = g.explain(g.conn.Invoke(metadata.AppendToOutgoingContext(limited, "authorization", "Bearer "+token, "bluemix-instance", g.account.instance), method, in, out))
		if cancel(); !errors.Is(err, ck.CKR_IBM_GREP11_NOT_AUTHENTICATED) {
			break
		}
	}
	return err
}

// explain turns an error of gRPC into one for package keymove.
func (g *oldGREP11) explain(err error) error {
	code, detail, text := status.Code(err), wire.DetailOf(err), fmt.Sprintf("%.300s", status.Convert(err).Message())
	switch isLost := code == codes.Unavailable || code == codes.DeadlineExceeded; {
	case err == nil:
		g.hasServed.Store(true)
		return nil
	case code == codes.Unauthenticated, code == codes.PermissionDenied:
		return ck.CKR_IBM_GREP11_NOT_AUTHENTICATED.With("%s. Check the id of the instance, and that the API key has the role Writer (in a Tumbler: KeyOperator)", text)
	case code == codes.ResourceExhausted, isLost && g.hasServed.Load(), detail.GetRetry():
		return fmt.Errorf("%w: %s", keymove.ErrBusy, text)
	case detail.GetCode() != 0:
		return ck.Code(detail.Code).With("%.300s", detail.Detail)
	case !g.hasServed.Load():
		return fmt.Errorf("%s. Check --from-grep11 and --from-ca", text)
	case code == codes.Unimplemented:
		return ck.CKR_FUNCTION_NOT_SUPPORTED.With("%s", text)
	case code == codes.InvalidArgument:
		return ck.CKR_ARGUMENTS_BAD.With("%s", text)
	}
	return ck.CKR_DEVICE_ERROR.With("%s", text)
}
