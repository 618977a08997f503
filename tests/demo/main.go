// Command demo starts a cluster of five nodes, creates keys, rotates the master key, and shows that
// no key was lost. It uses the cluster as users do: with the command line, and with IBM's Key
// Protect client.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
	"golang.org/x/sync/errgroup"

	"tumbler/cli/devcluster"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "demo:", err)
		os.Exit(1)
	}
}

// outcome is the last line of the output, one JSON object.
type outcome struct {
	Keys          int     `json:"keys"`            // root keys that the demo created
	Rotated       uint64  `json:"rotated"`         // keys that the rotation rewrapped
	Verified      uint64  `json:"verified"`        // keys that the rotation verified
	Lost          int     `json:"lost"`            // keys that no longer unwrap their data key
	OldBlobs      int     `json:"old_blobs"`       // blobs under the old master key after the clean-up
	Seconds       float64 `json:"seconds"`         // duration of the rotation
	KeysPerSecond float64 `json:"keys_per_second"` // speed of the rotation
	PatternBefore string  `json:"vp_before"`       // verification pattern of the master key before the rotation
	PatternAfter  string  `json:"vp_after"`        // verification pattern of the master key after the rotation
}

const operational = 3 // number of operational nodes

var errLost = errors.New("keys were lost, or not rotated or verified")

func run() error {
	keys := flag.Int("keys", 10_000, "number of root keys. The demo wraps a data key with each")
	callers := flag.Int("callers", 32, "number of calls at the same time")
	binary := flag.String("binary", "bin/tumbler", "path of the program tumbler")
	port := flag.Int("base-port", devcluster.DefaultBasePort, "node N has its API at this port + 10 N")
	flag.Parse()
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()

	printTitle("Starting three operational and two recovery nodes, each with a crypto unit")
	program, err := filepath.Abs(*binary)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "tumbler-demo-")
	if err != nil {
		return err
	}
	c, err := devcluster.Up(ctx, dir, devcluster.Options{Operational: operational, Recovery: 2, BasePort: *port, Uninitialized: true, Program: program})
	if err != nil {
		return err
	}
	out, err := demonstrate(ctx, c, *keys, *callers)
	printTitle("Stopping the cluster")
	if err := errors.Join(err, c.Delete()); err != nil {
		return err
	}
	if err := json.NewEncoder(os.Stdout).Encode(out); err != nil {
		return err
	}
	if out.Lost > 0 || out.Rotated != uint64(*keys) || out.Verified != uint64(*keys) {
		return errLost
	}
	if out.OldBlobs > 0 {
		return errors.New("keys are left under the old master key")
	}
	return nil
}

// demonstrate installs administrators and a master key, creates keys, rotates the master key, and
// checks that all keys still work.
func demonstrate(ctx context.Context, c *devcluster.Cluster, keys, callers int) (outcome, error) {
	none := outcome{}
	if err := show(ctx, c, "cluster", "members"); err != nil {
		return none, err
	}
	printTitle("Installing two administrators and the first master key")
	c.Password = rand.Text()
	err := show(ctx, c, "tke", "auto-init", "--signature-threshold", "2", "--revocation-threshold", "2",
		"--administrators", "2", "--name", "Alice", "--name", "Bob", "--yes", "--all-administrators-must-sign")
	if err != nil {
		return none, err
	}
	printTitle(fmt.Sprintf("Creating %d root keys with the Key Protect client, and wrapping a data key with each", keys))
	load, err := newRootKeys(c, keys, callers)
	if err != nil {
		return none, err
	}
	if err := load.createAll(ctx); err != nil {
		return none, err
	}
	if err := searchBefore(ctx, c, keys); err != nil {
		return none, err
	}
	out, err := rotate(ctx, c, keys)
	if err != nil {
		return none, err
	}
	printTitle("Unwrapping every data key, and comparing it with the original")
	if out.Lost, err = load.countLost(ctx); err != nil {
		return none, err
	}
	if out.OldBlobs, err = searchAfter(ctx, c); err == nil && out.OldBlobs == 0 {
		fmt.Println("Nothing is left under the old master key.")
	}
	return out, err
}

// rotate rotates the master key, and verifies the receipt. It shows the master key registers before
// and after the rotation.
func rotate(ctx context.Context, c *devcluster.Cluster, keys int) (outcome, error) {
	none := outcome{}
	printTitle("The master key registers before the rotation")
	if err := show(ctx, c, "tke", "cryptounit-compare"); err != nil {
		return none, err
	}
	printTitle("Rotating the master key")
	if err := show(ctx, c, "tke", "auto-mk-rotate"); err != nil {
		return none, err
	}
	printTitle("The master key registers after the rotation")
	if err := show(ctx, c, "tke", "cryptounit-compare"); err != nil {
		return none, err
	}
	printTitle("Verifying the receipt of the rotation without the cluster")
	receipt := c.Path("tke/rotation.receipt")
	if err := show(ctx, c, "tke", "rotation", "receipt", "--out", receipt); err != nil {
		return none, err
	}
	if err := show(ctx, c, "tke", "rotation", "receipt", "--verify", receipt); err != nil {
		return none, err
	}
	var status struct {
		PatternBefore string  `json:"pattern_before"`
		PatternAfter  string  `json:"pattern_after"`
		Seconds       float64 `json:"seconds"`
		Keys          struct {
			Classes struct {
				KMS struct {
					Done     uint64 `json:"done"`
					Verified uint64 `json:"verified"`
				} `json:"kms"`
			} `json:"classes"`
		} `json:"keys"`
	}
	if err := c.RunJSON(ctx, &status, "tke", "rotation", "status"); err != nil {
		return none, err
	}
	kms := status.Keys.Classes.KMS
	out := outcome{
		Keys: keys, Rotated: kms.Done, Verified: kms.Verified, Seconds: status.Seconds,
		PatternBefore: status.PatternBefore, PatternAfter: status.PatternAfter,
	}
	if out.Seconds > 0 {
		out.KeysPerSecond = float64(out.Rotated) / out.Seconds
	}
	return out, nil
}

var startTime = time.Now()

func printTitle(text string) { fmt.Printf("\n== %s (%.1f s)\n", text, time.Since(startTime).Seconds()) }

// show prints a tumbler command, and runs it. The output of the command goes to the terminal.
func show(ctx context.Context, c *devcluster.Cluster, args ...string) error {
	fmt.Println("$ tumbler", strings.Join(args, " "))
	command := c.Command(ctx, args...)
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	if err := command.Run(); err != nil {
		return fmt.Errorf("tumbler %s: %w", strings.Join(args, " "), err)
	}
	return nil
}

// rootKeys has the root keys of the demo, and the Key Protect clients that use them.
type rootKeys struct {
	clients []*kp.Client // one for each operational node
	callers int          // number of calls at the same time
	keys    []rootKey
}

// rootKey is a root key, with a data key that was wrapped with it.
type rootKey struct {
	id      string
	data    []byte // the data key
	wrapped []byte // ciphertext of the data key
}

func newRootKeys(c *devcluster.Cluster, keys, callers int) (*rootKeys, error) {
	pem, err := os.ReadFile(c.ClientConfig().CAFile)
	if err != nil {
		return nil, err
	}
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(pem)
	transport := &http.Transport{
		TLSClientConfig:     &tls.Config{RootCAs: authorities, MinVersion: tls.VersionTLS13},
		MaxIdleConnsPerHost: callers,
	}
	http.DefaultTransport = transport // the Key Protect client uses it to get tokens
	l := &rootKeys{callers: callers, keys: make([]rootKey, keys)}
	for _, n := range c.Nodes[:operational] {
		base := "https://" + n.Address()
		client, err := kp.New(kp.ClientConfig{
			BaseURL: base, TokenURL: base + "/identity/token", APIKey: c.APIKey, InstanceID: c.Instance,
			Timeout: 30,
		}, transport)
		if err != nil {
			return nil, err
		}
		l.clients = append(l.clients, client)
	}
	return l, nil
}

// createAll creates all root keys, and wraps a data key with each.
func (l *rootKeys) createAll(ctx context.Context) error {
	return l.each(ctx, "created and used", func(ctx context.Context, client *kp.Client, i int) error {
		key, err := client.CreateRootKey(ctx, fmt.Sprintf("demo-%d", i), nil)
		if err != nil {
			return fmt.Errorf("creating key %d: %w", i, err)
		}
		data := make([]byte, 32)
		rand.Read(data)
		data = []byte(base64.StdEncoding.EncodeToString(data)) // the Key Protect client expects and returns base64
		wrapped, err := client.Wrap(ctx, key.ID, data, nil)
		if err != nil {
			return fmt.Errorf("wrapping a data key with key %d: %w", i, err)
		}
		l.keys[i] = rootKey{key.ID, data, wrapped}
		return nil
	})
}

// countLost unwraps every data key, and returns how many of them differ from the original or cannot
// be unwrapped.
func (l *rootKeys) countLost(ctx context.Context) (lost int, err error) {
	var missing atomic.Int64
	err = l.each(ctx, "unwrapped and compared", func(ctx context.Context, client *kp.Client, i int) error {
		data, err := client.Unwrap(ctx, l.keys[i].id, l.keys[i].wrapped, nil)
		if err != nil || !bytes.Equal(data, l.keys[i].data) {
			fmt.Fprintf(os.Stderr, "key %d (%s) does not unwrap its data key any more: %v\n", i, l.keys[i].id, err)
			missing.Add(1)
		}
		return nil
	})
	return int(missing.Load()), err
}

// each calls do for every key i, with l.callers calls at the same time, on all operational nodes.
// It prints how many calls have ended. what says in these messages what do did with a key, such as
// "unwrapped and compared".
func (l *rootKeys) each(ctx context.Context, what string, do func(ctx context.Context, client *kp.Client, i int) error) error {
	start, next, done := time.Now(), atomic.Int64{}, atomic.Int64{}
	group, ctx := errgroup.WithContext(ctx)
	for caller := range l.callers {
		client := l.clients[caller%len(l.clients)]
		group.Go(func() error {
			for {
				i := int(next.Add(1)) - 1
				if i >= len(l.keys) {
					return nil
				}
				if err := do(ctx, client, i); err != nil {
					return err
				}
				if n := done.Add(1); n%int64(max(len(l.keys)/10, 1)) == 0 {
					fmt.Printf("%d of %d keys %s, %.0f per second\n", n, len(l.keys), what, float64(n)/time.Since(start).Seconds())
				}
			}
		})
	}
	return group.Wait()
}
