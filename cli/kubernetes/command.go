// Package kubernetes has `tumbler kubernetes-kms`, a plugin with which kube-apiserver encrypts
// Secrets under a root key (KMS v2).
//
// The plugin stores nothing, and asks the cluster in every call. So the plugins of all control
// plane machines report the same key id, and a key that was disabled stops working at once.
// plugin.go has the three calls, nodes.go chooses the node, and socket.go owns the socket.
package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"
	"google.golang.org/grpc"
	kmsapi "k8s.io/kms/apis/v2"

	"tumbler/cli/command"
)

const (
	flagSocket     = "socket"
	flagRootKey    = "root-key"
	flagAPIKeyFile = "api-key-file"
	flagInstance   = "instance"
)

const (
	firstStatusTimeout = 5 * time.Second
	// socketCheckInterval is how often the plugin checks that its socket still exists. Programs
	// that clean /run or /tmp remove sockets, and kube-apiserver could then not connect again.
	socketCheckInterval = time.Second
)

// Command returns `tumbler kubernetes-kms`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "kubernetes-kms",
		Usage: "Run the plugin with which Kubernetes encrypts its Secrets",
		Description: "The plugin serves KMS v2 to kube-apiserver until it gets SIGTERM or SIGINT. Run it on each machine of the control plane, and name all " +
			"operational nodes. It starts also while no node answers.\n" +
			"It logs to standard error, with --output json as lines of JSON. docs/use/programs/kubernetes.md has the whole setup.\n\n" +
			"Example:\n   tumbler kubernetes-kms --socket /run/tumbler-kms/kms.sock \\\n     --root-key kubernetes --api-key-file api.key \\\n     --address node-1.example.com:8443 --ca ca.pem --instance ID",
		Flags: slices.Concat([]urfave.Flag{
			command.StringFlag(flagSocket, "`PATH` of the Unix socket to create. Only this user and root can use it"),
			command.StringFlag(flagRootKey, "ID or alias of the root `KEY` that encrypts"),
			command.StringFlag(flagAPIKeyFile, "`FILE` with the secret of an API key that has the role Reader for the key. The plugin notices when the file changes [$"+
				command.EnvAPIKey+" holds the secret itself]"),
			command.StringFlag(flagInstance, "`UUID` of the instance [$"+command.EnvInstance+"]"),
		}, command.SignInFlags(), command.OutputFlags(), command.ConnectionFlags()),
		Action: command.Action(s, run),
	}
}

func run(ctx context.Context, i *command.Invocation) error {
	for _, name := range []string{flagSocket, flagRootKey} {
		if !i.Has(name) {
			return i.UsageErrorf("--%s is missing", name)
		}
	}
	path := strings.TrimPrefix(i.String(flagSocket, ""), "unix://") // as in the EncryptionConfiguration
	cluster := &nodes{config: i.ClientConfig(), credentials: i.KMSConfig}
	if _, err := cluster.clients(); err != nil {
		return err
	}
	defer cluster.close()
	listener, err := listen(path)
	if err != nil {
		return err
	}

	i.RunsUntilStopped()
	log := slog.New(slog.NewTextHandler(i.Streams.Err, nil))
	if i.JSON {
		log = slog.New(slog.NewJSONHandler(i.Streams.Err, nil))
	}
	p := &plugin{nodes: cluster, rootKey: i.String(flagRootKey, ""), log: log}
	server := grpc.NewServer()
	kmsapi.RegisterKeyManagementServiceServer(server, p)
	log.Info("listening for kube-apiserver", "socket", path)
	ended := make(chan error, 1)
	go func() { ended <- serveUntil(ctx, server, listener, log) }()
	first, cancel := context.WithTimeout(ctx, firstStatusTimeout)
	_, _ = p.Status(first, nil) // so the log shows a wrong setting before kube-apiserver depends on the plugin
	cancel()
	return <-ended
}

// serveUntil serves the socket until ctx ends. It creates the socket again if its file is removed.
func serveUntil(ctx context.Context, server *grpc.Server, listener *socket, log *slog.Logger) (err error) {
	path, served := listener.path, serve(server, listener)
	ticker := time.NewTicker(socketCheckInterval)
	defer ticker.Stop()
	for {
		select {
		case err = <-served:
			return err
		case <-ticker.C:
			if listener.isInPlace() {
				continue
			}
			_ = listener.Close() // its connections stay open
			if listener, err = listen(path); err != nil {
				server.Stop()
				return fmt.Errorf("the socket was removed or replaced: %w", err)
			}
			log.Warn("the socket was removed, and the plugin has created it again", "socket", path)
			served = serve(server, listener)
		case <-ctx.Done():
			server.GracefulStop()
			// Serve closes the listener, which removes the socket.
			if err = <-served; !errors.Is(err, grpc.ErrServerStopped) {
				return err
			}
			return nil
		}
	}
}

// serve serves a listener until it is closed. The channel then gets the result.
func serve(server *grpc.Server, listener *socket) <-chan error {
	served := make(chan error, 1)
	go func() { served <- server.Serve(listener) }()
	return served
}
