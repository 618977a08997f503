//go:build cgo

package orchestrator_test

import (
	"crypto/rand"
	"fmt"
	"os"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/localkms"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/fixtures/softhsm"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// Names of the keystores.
const (
	internal = "internal"
	second   = "second-cluster"
	aws      = "aws"
	hsm      = "softhsm"
)

// TestKeysStayTheSameInFourKeystores tells the story of a vault: its keys go to four keystores, and
// stay the same keys in all of them, although the master key is rotated, nodes die, a keystore is
// away, and somebody deletes a key by hand. AWS lags, has quotas, and denies foreign keys.
func TestKeysStayTheSameInFourKeystores(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	need.Programs(t, "ss")
	s := newStory(t)
	c, ctx := s.cluster, t.Context()
	plain := c.MustCreateKeys(20)

	s.chapter("A new key reaches all four keystores, and they open each other's data.")
	s.create("orders")
	s.create("invoices")
	s.waitInSync("orders")
	s.waitInSync("invoices")
	s.exchangeData("orders")
	s.exchangeData("invoices")

	s.chapter("The second cluster goes away. A rotation of the master key begins, and the leader dies.")
	s.other.Kill(1)
	leader := c.Leader()
	c.StartRotation("--policy", "restricted", "--hold")
	c.Kill(leader)
	c.Leader()
	c.Start(leader)
	c.WaitRotationState(client.StateRewrapped)

	s.chapter("Keys are created and rotated meanwhile. The node that distributes them dies when AWS has made a key, before it learns of that.")
	s.relay.withholdNext.Store(true)
	s.create("payroll")
	distributor := s.relay.waitingNode(t, c)
	c.Kill(distributor)
	c.Leader()
	s.create("contracts")
	_, err := c.KMS().ManagedKeys().Do(ctx, s.ids["orders"], client.ActionRotate, client.ChangeOptions{NoWait: true})
	require.NoError(t, err)

	s.chapter("Another node takes over. The new keys wait for the internal keystore, and the new version is not in use while a keystore lacks it.")
	s.waitInSync("payroll", internal, second)
	s.waitInSync("contracts", internal, second)
	orders := s.waitInSync("orders", second)
	require.Equal(t, []int{1, 2}, []int{orders.Version, orders.PendingVersion})
	s.exchangeData("orders", second)
	s.exchangeData("payroll", internal, second)

	s.chapter("The rotation of the master key ends, and the second cluster returns.")
	c.Start(distributor)
	c.MustCompleteRotation(plain)
	s.other.Start(1)

	s.chapter("Somebody deletes a key in AWS. The periodic check notices that, and changes nothing.")
	_, err = s.aws.Client().ScheduleKeyDeletion(ctx, &kms.ScheduleKeyDeletionInput{KeyId: new(s.copyIn(aws, "invoices").ID)})
	require.NoError(t, err)
	c.WaitFor("the check to notice the deletion", func() (bool, string) {
		held := s.copyIn(aws, "invoices")
		return held.Status == "not_present" && held.Flag == "out_of_sync" && !held.Pending, fmt.Sprintf("%+v", held)
	})
	_, err = s.aws.Server.Client().Encrypt(ctx, &kms.EncryptInput{KeyId: new("alias/invoices"), Plaintext: []byte("data")})
	require.ErrorContains(t, err, "pending deletion")
	_, err = c.KMS().Wrap(ctx, "payroll", nil)
	require.True(t, client.HasReason(err, "KEY_NOT_FOUND_ERR"), "the internal keystore has a key before its sync: %v", err)

	s.chapter("After Sync key all keystores agree, and all data opens.")
	for _, id := range s.ids {
		_, err := c.KMS().SyncManagedKey(ctx, id)
		require.NoError(t, err)
	}
	versions := map[string]int{}
	for label, want := range map[string]int{"orders": 2, "invoices": 1, "payroll": 1, "contracts": 1} {
		c.WaitFor(label+" to be in sync", func() (bool, string) {
			key := s.key(label)
			return key.InSync() && key.Version == want && key.PendingVersion == 0, fmt.Sprintf("%+v", key)
		})
		s.exchangeData(label)
		versions[s.ids[label]] = want
	}
	for _, open := range s.openAgain {
		open()
	}

	s.chapter("Nothing was made twice.")
	require.NoError(t, s.aws.Outage("orders"))
	for name, p := range s.places {
		require.Equal(t, versions, p.count(t), "versions of each key in the keystore %s", name)
	}
}

// story has a cluster with one vault, and the vault's keystores.
type story struct {
	t              *testing.T
	began          time.Time
	cluster, other *harness.Cluster
	aws            *localkms.Cloud
	relay          *relay
	vault          client.Reference
	places         map[string]place  // by the name of the keystore
	ids            map[string]string // of the managed keys, by their labels
	openAgain      []func()          // each decrypts a ciphertext that was made earlier
}

func newStory(t *testing.T) *story {
	s := &story{t: t, began: time.Now(), ids: map[string]string{}}
	cards, amazon := softhsm.New(t, "keys"), localkms.NewCloud(t, localkms.Habits{Lag: 2 * time.Second, HasQuotas: true, DeniedKeys: 100})
	s.aws, s.relay = amazon, newRelay(t, amazon.URL)
	s.other = harness.NewCluster(t, 1, 1, harness.QuickTakeover)
	s.cluster = harness.NewCluster(t, 3, 2, harness.QuickTakeover,
		harness.Configuration(fmt.Sprintf("keys: {check_every: 1s}\nkeystores: {plain_http_on_loopback: true, pkcs11_modules: {soft: %q}}", cards.Module)))
	s.places = map[string]place{internal: rootKeys{s.cluster}, second: rootKeys{s.other}, aws: account{amazon.Server.Client()}, hsm: openToken(t, cards.Module)}

	keys := s.cluster.KMS()
	vault, err := keys.Vaults().Create(t.Context(), client.VaultFields{Name: "production"}, client.ChangeOptions{})
	require.NoError(t, err)
	s.vault = client.Reference{ID: vault.ID}
	for _, store := range []client.KeystoreFields{
		{Name: internal, KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantInternal}},
		{Name: second, APIKey: s.other.APIKey, KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantKeyProtect,
			Endpoint: "https://" + s.other.Node(1).Address(), Instance: s.other.Instance, CA: s.other.ReadFile("pki/ca.pem")}},
		{Name: aws, AccessKeyID: "orchestrator", SecretAccessKey: "secret",
			KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreAWS, Region: localkms.Region, AWSEndpoint: s.relay.URL}},
		{Name: hsm, PIN: softhsm.PIN, KeystoreConnection: client.KeystoreConnection{Type: client.KeystorePKCS11, Module: "soft", Token: "keys"}},
	} {
		store.Vault, store.Groups = s.vault, []string{"all"}
		_, err := keys.Keystores().Create(t.Context(), store, client.ChangeOptions{})
		require.NoError(t, err, store.Name)
	}
	_, err = keys.Templates().Create(t.Context(), client.TemplateFields{
		Vault: s.vault, Name: "everywhere", Key: client.TemplateKey{Algorithm: "aes", Size: "256", State: "active", Activation: "P0D", Expiration: "P1Y"},
		Keystores: []client.TemplateTarget{{Type: client.KeystoreKMS, Group: "all"}, {Type: client.KeystoreAWS, Group: "all"}, {Type: client.KeystorePKCS11, Group: "all"}},
	}, client.ChangeOptions{})
	require.NoError(t, err)
	return s
}

func (s *story) chapter(text string) {
	s.t.Helper()
	s.t.Logf("%4.1f s: %s", time.Since(s.began).Seconds(), text)
}

// create creates a key, and does not wait for the keystores.
func (s *story) create(label string) {
	s.t.Helper()
	fields := client.ManagedKeyFields{Vault: s.vault, Template: "everywhere", Label: label}
	key, err := s.cluster.KMS().ManagedKeys().Create(s.t.Context(), fields, client.ChangeOptions{NoWait: true})
	require.NoError(s.t, err)
	s.ids[label] = key.ID
}

func (s *story) key(label string) client.ManagedKey {
	s.t.Helper()
	key, err := s.cluster.KMS().ManagedKeys().Get(s.t.Context(), s.ids[label])
	require.NoError(s.t, err)
	require.Len(s.t, key.Copies, len(s.places))
	return key
}

func (s *story) copyIn(keystore, label string) client.KeyCopy {
	s.t.Helper()
	copies := s.key(label).Copies
	return copies[slices.IndexFunc(copies, func(held client.KeyCopy) bool { return held.Keystore.Name == keystore })]
}

// waitInSync waits until a key is in sync in all keystores but those in except, and each of those
// shows why it is not.
func (s *story) waitInSync(label string, except ...string) (key client.ManagedKey) {
	s.t.Helper()
	s.cluster.WaitFor(fmt.Sprintf("%s to be in sync, except in %v", label, except), func() (bool, string) {
		key = s.key(label)
		isWrong := func(held client.KeyCopy) bool {
			return held.InSync() == slices.Contains(except, held.Keystore.Name) || !held.InSync() && held.Detail == ""
		}
		return !slices.ContainsFunc(key.Copies, isWrong), fmt.Sprintf("%+v", key.Copies)
	})
	return key
}

// exchangeData encrypts data with a key in each keystore but those in except, and gives each
// ciphertext to each of them. That shows that all have the same key.
func (s *story) exchangeData(label string, except ...string) {
	t, versions := s.t, map[string]version{}
	t.Helper()
	for name, p := range s.places {
		if !slices.Contains(except, name) {
			versions[name] = p.use(t, label)
		}
	}
	for from, source := range versions {
		for to, target := range versions {
			plaintext, pair := random(32), fmt.Sprintf("key %s, from %s to %s", label, from, to)
			ciphertext := source.encrypt(plaintext)
			open := func() {
				opened, err := target.decrypt(ciphertext)
				require.NoError(t, err, pair)
				require.Equal(t, plaintext, opened, pair)
			}
			open()
			s.openAgain = append(s.openAgain, open)
		}
	}
}

var uuidPattern = regexp.MustCompile(`[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`)

func random(size int) []byte {
	data := make([]byte, size)
	rand.Read(data)
	return data
}
