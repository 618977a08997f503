package kubernetes

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"log/slog"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	kmsapi "k8s.io/kms/apis/v2"

	"tumbler/api/client"
	"tumbler/internal/nearest"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

const (
	seed    = "the seed of the keys of Secrets."
	timeout = 5 * time.Second // as in packaging/kubernetes/encryption.yaml
)

// fixture is a plugin with a root key and an API key of its own. Each call has the time that
// kube-apiserver gives it.
type fixture struct {
	*testing.T
	plugin  *plugin
	manager *client.KMS
	key     string // id of the root key
	apiKey  client.CreatedAPIKey
	log     bytes.Buffer
}

func newFixture(t *testing.T, c *harness.Cluster, alias string) *fixture {
	f := &fixture{T: t, manager: c.KMS()}
	f.key = f.createKey(alias)
	f.useAPIKey(client.Grant{Role: "Reader"})
	cluster := &nodes{config: c.ClientConfig()}
	cluster.credentials = func() (client.KMSConfig, error) {
		return client.KMSConfig{Config: cluster.config, Instance: c.Instance, APIKey: f.apiKey.Secret}, nil
	}
	for _, number := range append(c.Recovery(), c.Operational()...) { // the first address is of a node that serves no keys
		cluster.config.Addresses = append(cluster.config.Addresses, c.Node(number).Address())
	}
	f.plugin = &plugin{nodes: cluster, rootKey: alias, log: slog.New(slog.NewTextHandler(&f.log, nil))}
	t.Cleanup(func() {
		cluster.close()
		for _, secret := range []string{seed, base64.StdEncoding.EncodeToString([]byte(seed)), f.apiKey.Secret} {
			require.NotContains(t, f.log.String(), secret)
		}
	})
	return f
}

func (f *fixture) createKey(alias string) string {
	key, err := f.manager.Create(f.Context(), client.CreateKeyRequest{Name: alias, Aliases: []string{alias}})
	require.NoError(f, err)
	return key.ID
}

func (f *fixture) useAPIKey(grant client.Grant) {
	var err error
	f.apiKey, err = f.manager.CreateAPIKey(f.Context(), client.CreateAPIKeyRequest{Name: "plugin", Grants: []client.Grant{grant}})
	require.NoError(f, err)
}

func (f *fixture) within(limit time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(f.Context(), limit)
	f.Cleanup(cancel)
	return ctx
}

// encrypt checks that the plugin is healthy, and that it encrypts with the key that Status names.
func (f *fixture) encrypt() *kmsapi.DecryptRequest {
	f.Helper()
	health, err := f.plugin.Status(f.within(timeout), nil)
	require.NoError(f, err)
	require.Equal(f, "ok", health.Healthz)
	encrypted, err := f.plugin.Encrypt(f.within(timeout), &kmsapi.EncryptRequest{Plaintext: []byte(seed)})
	require.NoError(f, err)
	require.Equal(f, health.KeyId, encrypted.KeyId)
	return &kmsapi.DecryptRequest{Ciphertext: encrypted.Ciphertext, KeyId: encrypted.KeyId}
}

func (f *fixture) decrypts(requests ...*kmsapi.DecryptRequest) {
	f.Helper()
	for _, request := range requests {
		answer, err := f.plugin.Decrypt(f.within(timeout), request)
		require.NoError(f, err)
		require.Equal(f, seed, string(answer.Plaintext))
	}
}

// reports checks that Status describes a problem in time, and names no key.
func (f *fixture) reports(limit time.Duration, problem string) {
	f.Helper()
	ctx := f.within(limit)
	health, err := f.plugin.Status(ctx, nil)
	require.NoError(f, err)
	require.NoError(f, ctx.Err())
	require.Regexp(f, problem, health.Healthz)
	require.Empty(f, health.KeyId)
}

func TestAWrongCAIsNotTakenForNodesThatAreDown(t *testing.T) {
	n := &nodes{config: client.Config{Addresses: []string{"node-1:8443"}}}
	err := n.noAnswer([]error{&client.UnreachableError{Attempts: []client.Attempt{{Err: client.ErrCertificateRejected}}}})
	require.ErrorContains(t, err, "correct --ca")
	require.NotContains(t, err.Error(), "start the nodes")
}

func TestASlowNodeGetsACallOnlyOnce(t *testing.T) {
	n := &nodes{credentials: func() (client.KMSConfig, error) { return client.KMSConfig{}, nil }, current: []*client.KMS{new(client.KMS), new(client.KMS)}}
	synctest.Test(t, func(t *testing.T) {
		n.choice = nearest.New(make([]string, 2), func(string) (time.Duration, error) { return 0, nil })
		var slowCalls, otherCalls atomic.Int32
		_, err := ask(t.Context(), n, func(ctx context.Context, node *client.KMS) (bool, error) {
			if node == n.current[0] {
				slowCalls.Add(1)
				<-ctx.Done()
				return false, ctx.Err()
			}
			if otherCalls.Add(1) < 5 {
				return false, errors.New("no leader")
			}
			return true, nil
		})
		require.NoError(t, err)
		require.EqualValues(t, 1, slowCalls.Load())
	})
}

func TestThePlugin(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t) // of the nodes, which must answer in time
	c := harness.NewCluster(t, 2, 1, harness.DefaultElections, harness.Configuration("keys: {enable_after: 1ms, restore_after: 1ms}"))
	test := func(name string, run func(f *fixture)) {
		c.Sub(name, func(t *testing.T) { run(newFixture(t, c, strings.ReplaceAll(name, " ", "-"))) })
	}

	test("has a new key id after a rotation or a move of the alias", func(f *fixture) {
		first := f.encrypt()
		require.Equal(f, first.KeyId, f.encrypt().KeyId)
		require.NoError(f, f.manager.Rotate(f.Context(), f.key, nil))
		rotated := f.encrypt()
		require.NotEqual(f, first.KeyId, rotated.KeyId)
		used, err := f.manager.Unwrap(f.Context(), f.key, string(rotated.Ciphertext), "kubernetes-kms-v2")
		require.NoError(f, err)
		require.Equal(f, f.key+"/"+used.KeyVersion.ID, rotated.KeyId)

		require.NoError(f, f.manager.DeleteAlias(f.Context(), f.key, f.plugin.rootKey))
		f.reports(timeout, "no key with the id or alias.*correct --root-key.*no name.*role Reader")
		other := f.createKey(f.plugin.rootKey)
		moved := f.encrypt()
		require.Contains(f, moved.KeyId, other)
		f.decrypts(first, rotated, moved)
	})

	test("keeps its key id when the master key is rotated", func(f *fixture) {
		before := f.encrypt()
		c.StartRotation()
		c.WaitRotationState(client.StateComplete)
		require.Equal(f, before.KeyId, f.encrypt().KeyId)
		f.decrypts(before)
	})

	test("decrypts only its own ciphertexts", func(f *fixture) {
		own := f.encrypt()
		foreign, err := f.manager.Wrap(f.Context(), f.key, []byte(seed))
		require.NoError(f, err)
		_, err = f.plugin.Decrypt(f.Context(), &kmsapi.DecryptRequest{KeyId: own.KeyId, Ciphertext: []byte(foreign.Ciphertext)})
		require.ErrorContains(f, err, "UNPROCESSABLE_CIPHERTEXT_ERR")
		_, err = f.plugin.Decrypt(f.Context(), &kmsapi.DecryptRequest{KeyId: f.plugin.rootKey, Ciphertext: own.Ciphertext})
		require.Equal(f, codes.InvalidArgument, status.Code(err))
		_, err = f.plugin.Encrypt(f.Context(), &kmsapi.EncryptRequest{})
		require.Equal(f, codes.InvalidArgument, status.Code(err))
	})

	test("says what is wrong and recovers", func(f *fixture) {
		ctx, before := f.Context(), f.encrypt()
		require.NoError(f, f.manager.Disable(ctx, f.key))
		f.reports(timeout, "is disabled; a Manager must enable it")
		f.reports(timeout, "is disabled")
		require.Equal(f, 1, strings.Count(f.log.String(), "is disabled"))
		_, err := f.plugin.Decrypt(ctx, before)
		require.ErrorContains(f, err, "is disabled")
		require.NoError(f, f.manager.Enable(ctx, f.key))

		_, err = f.manager.Delete(ctx, f.key, false)
		require.NoError(f, err)
		f.reports(timeout, "was deleted.*restore")
		_, err = f.manager.Restore(ctx, f.key)
		require.NoError(f, err)

		_, err = f.manager.DeleteAPIKey(ctx, f.apiKey.ID)
		require.NoError(f, err)
		f.reports(timeout, "API key is wrong or was deleted")
		f.useAPIKey(client.Grant{Role: "KeyPurge"})
		f.reports(timeout, "put an API key with the role Reader")
		f.useAPIKey(client.Grant{Role: "Reader", Key: f.key})
		require.Equal(f, before.KeyId, f.encrypt().KeyId)
		f.decrypts(before)
	})

	test("survives the pause and the death of any node", func(f *fixture) {
		before := f.encrypt()
		for _, fault := range []struct {
			name        string
			leader      bool
			begin, undo func(...uint32)
		}{
			{"paused follower", false, c.Pause, c.Resume}, {"paused leader", true, c.Pause, c.Resume},
			{"killed follower", false, c.Kill, c.Start}, {"killed leader", true, c.Kill, c.Start},
		} {
			used := uint32(f.plugin.nodes.choice.Order(f.Context())[0]) // the addresses are those of the nodes 3, 1 and 2
			c.TransferLeadership(map[bool]uint32{true: used, false: 3 - used}[fault.leader])
			fault.begin(used)
			began := time.Now()
			f.decrypts(before)
			f.Logf("%s: Decrypt took %v", fault.name, time.Since(began))
			require.Equal(f, before.KeyId, f.encrypt().KeyId)
			fault.undo(used)
			c.WaitReady()
		}
	})

	test("says that no node answers", func(f *fixture) {
		f.encrypt()
		c.Kill(1)
		c.Pause(2)
		defer c.Resume(2)
		f.reports(2*time.Second, "no node can serve the call.*connection refused.*no answer in time.*start the nodes")
	})
}
