package operations_test

import (
	"context"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/IBM/go-sdk-core/v5/core"
	"github.com/IBM/ibm-hpcs-uko-sdk/ukov4"
	"github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/hosted"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/localkms"
	"tumbler/tests/harness"
)

// watchedAWS is an account of AWS that watches the calls with the access key NEW.
type watchedAWS struct {
	*localkms.Server
	front   *httptest.Server
	changes atomic.Int64
	victim  atomic.Pointer[func()] // the next such call runs it, and fails
}

func newWatchedAWS(t *testing.T) *watchedAWS {
	a := &watchedAWS{Server: localkms.New(t)}
	address, _ := url.Parse(a.URL)
	a.front = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if operation := r.Header.Get("X-Amz-Target"); strings.Contains(r.Header.Get("Authorization"), "=NEW/") {
			if kill := a.victim.Swap(nil); kill != nil {
				(*kill)()
				w.WriteHeader(http.StatusBadRequest)
				return
			}
			if !strings.Contains(operation, ".List") && !strings.Contains(operation, ".Describe") {
				a.changes.Add(1)
			}
		}
		httputil.NewSingleHostReverseProxy(address).ServeHTTP(w, r)
	}))
	t.Cleanup(a.front.Close)
	return a
}

func runLines(c *harness.Cluster, lines ...string) {
	for _, line := range lines {
		c.MustRun(strings.Fields(line)...)
	}
}

// waitForCopies waits until each keystore has answered for each managed key.
func waitForCopies(t *testing.T, c *harness.Cluster) (keys []client.ManagedKey) {
	c.WaitFor("the keystores to answer", func() (bool, string) {
		var err error
		keys, err = c.KMS(1).ManagedKeys().List(t.Context(), nil)
		return err == nil && !slices.ContainsFunc(keys, func(k client.ManagedKey) bool {
			return slices.ContainsFunc(k.Copies, func(held client.KeyCopy) bool { return held.Pending })
		}), fmt.Sprint(keys, err)
	})
	return keys
}

// fillVaults returns a program with ciphertexts of the internal keystore.
func fillVaults(t *testing.T, old *harness.Cluster, aws *watchedAWS) *program {
	mustWrite(t, old.Path("aws.pem"), string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: aws.front.Certificate().Raw})))
	mustWrite(t, old.Path("aws.key"), "OLD\nsecret\n")
	runLines(old, "vault create shop", "kms key-ring create shop", "kms key create --name plain --alias plain", "keystore create here --type internal --key-ring shop",
		fmt.Sprintf("keystore create london --type aws --region %s --endpoint %s --endpoint-ca %s --credentials-file %s",
			localkms.Region, aws.front.URL, old.Path("aws.pem"), old.Path("aws.key")),
		"template create inside --to kms --rotation P90D", "template create both --to kms --to aws",
		"key create orders --template inside", "key create paused --template inside", "key create invoices --template both")
	waitForCopies(t, old)
	p, service := &program{t: t}, old.KeyProtectClient(1)
	p.write(service, "orders")
	runLines(old, "key rotate orders", "key deactivate paused")
	waitForCopies(t, old)
	for _, name := range []string{"orders", "invoices"} {
		root, err := old.KMS(1).Metadata(t.Context(), name)
		require.NoError(t, err)
		p.write(service, root.ID)
	}
	return p
}

func mustServeThePublishedClient(t *testing.T, front *hosted.Orchestrator, old *harness.Cluster) {
	tokens := &core.IamAuthenticator{URL: "https://" + old.Node(1).Address(), ApiKey: old.APIKey, Client: &http.Client{Transport: old.Transport()}}
	uko, err := ukov4.NewUkoV4(&ukov4.UkoV4Options{URL: front.URL, Authenticator: tokens})
	require.NoError(t, err)
	uko.Service.SetHTTPClient(front.Client())
	uko.EnableRetries(3, time.Second)
	vaults, _ := uko.NewVaultsPager(&ukov4.ListVaultsOptions{})
	stores, _ := uko.NewKeystoresPager(&ukov4.ListKeystoresOptions{})
	templates, _ := uko.NewKeyTemplatesPager(&ukov4.ListKeyTemplatesOptions{State: []string{"archived", "unarchived"}})
	keys, _ := uko.NewManagedKeysPager(&ukov4.ListManagedKeysOptions{})
	mustHave := func(count int) func(any, error) {
		return func(list any, err error) {
			require.NoError(t, err)
			require.Len(t, list, count)
		}
	}
	mustHave(2)(vaults.GetAll())
	mustHave(5)(stores.GetAll())
	mustHave(5)(templates.GetAll())
	mustHave(3)(keys.GetAll())
	_, _, err = uko.ListVaults(&ukov4.ListVaultsOptions{Limit: new(int64(1001))})
	require.EqualError(t, err, "Bad Request")
}

type movedVaults struct {
	Changed, Unchanged int
	Left               []struct{ Name, Reason string }
	RootKeys           migrated                      `json:"root_keys"`
	NotCopied          []struct{ Kind, Name string } `json:"not_copied"`
}

func moveVaults(t *testing.T, c *harness.Cluster, flags ...string) (m movedVaults) {
	t.Helper()
	out, err := c.Run(append([]string{"migrate", "orchestrator", "--output", "json"}, flags...)...)
	require.Contains(t, out, "not_copied")
	require.NoError(t, json.NewDecoder(strings.NewReader(out[strings.Index(out, "{"):])).Decode(&m), out)
	require.Equal(t, len(m.Left) > 0, err != nil, out)
	return m
}

func mustPlanTheVaults(t *testing.T, old *oldService, front *hosted.Orchestrator) {
	old.front.Register("orders", "cloud-object-storage", "bucket:bills")
	fates, gaps := old.plan(t, "--from-orchestrator", front.URL)
	require.NotContains(t, gaps, "Vaults")
	require.NotContains(t, fates, "managed key orders")
	require.Subset(t, fates, map[string]string{
		"vault shop": "moves-whole", "keystore london": "moves-whole", "template both": "moves-whole",
		"root key orders": "used-by-cloud-service", "root key invoices": "moves-through-bridge",
		"keystore azure": "must-be-replaced", "external key invoices": "must-be-replaced",
	})
}

func mustLeaveAnotherTeamAlone(t *testing.T, c *harness.Cluster) {
	runLines(c, "vault create shop", "kms key-ring create shop")
	_, err := c.KMS(1).CreateAPIKey(t.Context(), client.CreateAPIKeyRequest{Name: "theirs", Grants: []client.Grant{{Role: "Reader", KeyRing: "shop"}}})
	require.NoError(t, err)
	require.Contains(t, fmt.Sprint(moveVaults(t, c, "--dry-run").Left), "{orders shared-key-ring}", "the key ring is empty, but has a team")
	runLines(c, "kms apikey delete theirs --yes", "kms key create --name theirs --key-ring shop")
	m := moveVaults(t, c)
	require.Contains(t, fmt.Sprint(m.Left), "{template shop/inside vault} {vault shop name}")
	require.Contains(t, fmt.Sprint(m.Left), "{orders shared-key-ring}")
	require.Equal(t, []int{2, 1}, []int{m.Changed, countKeys(t, c)})
	runLines(c, "vault update shop --name theirs")
	require.Contains(t, fmt.Sprint(moveVaults(t, c, "--dry-run").Left), "{keystore shop/here shared-key-ring} {keystore shop/london credentials}")
	require.Equal(t, "[{keystore shop/london credentials}]", fmt.Sprint(moveVaults(t, c, "--dry-run", "--share-key-rings").Left))
}

// mustDoubtMarks lets the other team describe its vault and its keystore as copies.
func mustDoubtMarks(t *testing.T, c, old *harness.Cluster, credentials string) {
	ctx, k := t.Context(), c.KMS(1)
	stores, err := old.KMS(1).Keystores().List(ctx, url.Values{"name": {"here"}})
	require.NoError(t, err)
	vaults, err := k.Vaults().List(ctx, url.Values{"name": {"theirs"}})
	require.NoError(t, err)
	c.MustRun("vault", "update", "theirs", "--description", "(copy of "+stores[0].Vault.ID+")")
	c.MustRun("keystore", "create", "here", "--vault", "theirs", "--type", "internal", "--key-ring", "shop", "--description", "(copy of "+stores[0].ID+")")
	require.Regexp(t, "shop/london edited-vault.*orders shared-key-ring", fmt.Sprint(moveVaults(t, c, "--dry-run", credentials).Left))
	require.Empty(t, moveVaults(t, c, "--dry-run", credentials, "--trust-vault", vaults[0].ID).Left)
	runLines(c, "keystore delete here --vault theirs --yes", "vault update theirs --description ours")
}

func TestTheOrchestratorMovesIn(t *testing.T) { //nolint:paralleltest // the published client gets its tokens through http.DefaultTransport
	level.CI(t)
	harness.WithoutRaceDetector(t)
	ctx, aws, old := t.Context(), newWatchedAWS(t), newOldService(t)
	c := harness.NewCluster(t, 1, 1, harness.Configuration("keys: {destroy_after: 1s}"))
	p := fillVaults(t, old.Cluster, aws)
	inAWS, err := aws.Client().Encrypt(ctx, &kms.EncryptInput{KeyId: new("alias/invoices"), Plaintext: []byte("data")})
	require.NoError(t, err)
	direct := "https://" + old.Node(1).Address()
	front := hosted.NewOrchestrator(t, old.front)
	mustServeThePublishedClient(t, front, old.Cluster)
	mustPlanTheVaults(t, old, front)
	c.CommandEnv = append(old.front.Environment(), "TUMBLER_FROM_ORCHESTRATOR="+front.URL)
	mustWrite(t, c.Path("aws.key"), "\ufeffAccess key ID,Secret access key\r\nNEW,secret\r\n")
	credentials := "--credentials=shop/london=" + c.Path("aws.key")

	mustFail(t, c, "no orchestrator answers", "migrate", "orchestrator", "--from-orchestrator", front.URL+"/other")
	mustFail(t, c, "names 0 external keystores", "migrate", "orchestrator", "--credentials", "shop/here="+c.Path("aws.key"))
	old.front.Register("plain", "cloud-object-storage", "bucket:logs")
	text := c.MustRun("migrate", "orchestrator", "--dry-run", credentials)
	require.Regexp(t, `(?s)7 would be copied.*NEW material.*shop/orders.*rotation policy.*external key shop/invoices`, text)
	require.Contains(t, text, "cloud-object-storage in the old service: orders, plain")
	require.NotContains(t, text, "\x1b")
	require.Zero(t, countKeys(t, c))
	mustLeaveAnotherTeamAlone(t, c)
	mustDoubtMarks(t, c, old.Cluster, credentials)

	runLines(c, "migrate kms --only orders") // either command can come first
	running, kill := context.WithCancel(ctx)
	defer kill()
	killed, dead := exec.CommandContext(running, c.Binary(), "migrate", "orchestrator", credentials), make(chan struct{})
	killed.Env = slices.Concat(os.Environ(), c.Environment(), c.CommandEnv)
	aws.victim.Store(new(func() { kill(); <-dead }))
	err = killed.Run()
	close(dead)
	require.ErrorContains(t, err, "killed")
	m := moveVaults(t, c, credentials)
	require.Equal(t, []int{3, 4, 3, 0, 4}, []int{m.Changed, m.Unchanged, m.RootKeys.Unchanged, len(m.Left), countKeys(t, c)})
	require.Equal(t, `[{external key invoices} {external key signing\u001b[2J} {managed key signing\u001b[2J} `+
		`{keystore azure} {keystore google} {keystore mainframe} {template rsa}]`, fmt.Sprint(m.NotCopied))
	require.Contains(t, c.MustRun("migrate", "kms"), "1 key copied, 3 here already")
	m = moveVaults(t, c, "--from", direct, "--from-token-endpoint", direct, "--from-orchestrator", direct, "--from-ca", old.ClientConfig().CAFile)
	require.Equal(t, []int{0, 5, 3, 0}, []int{m.Changed, m.Unchanged, m.RootKeys.Unchanged, len(m.Left)})
	require.NotZero(t, front.Refused.Load())
	mustHaveTheOldSettings(t, c)

	mustSpareTheOldKeys(t, c)
	require.Zero(t, aws.changes.Load())
	_, err = aws.Client().Decrypt(ctx, &kms.DecryptInput{CiphertextBlob: inAWS.CiphertextBlob})
	require.NoError(t, err)
	p.mustOpenAll(c.KeyProtectClient(1))
	runLines(c, "migrate bridge off", "kms key rotate orders", "tke auto-mk-rotate")
	p.mustOpenAll(c.KeyProtectClient(1))

	runLines(c, "template delete inside --vault shop --yes", "vault update shop --name renamed --dual-control on")
	runLines(old.Cluster, "kms key delete paused --yes")
	require.Equal(t, "[{template shop/inside edited-vault} {managed key shop/paused no-root-key}]", fmt.Sprint(moveVaults(t, c).Left))
	shop, err := c.KMS(1).Vaults().List(ctx, url.Values{"name": {"renamed"}})
	require.NoError(t, err)
	require.Equal(t, "[{template shop/inside approval} {managed key shop/paused no-root-key}]", fmt.Sprint(moveVaults(t, c, "--trust-vault", shop[0].ID).Left))
}

func mustHaveTheOldSettings(t *testing.T, c *harness.Cluster) {
	ctx, k := t.Context(), c.KMS(1)
	vaults, err := k.Vaults().List(ctx, url.Values{"name": {"clouds"}})
	require.NoError(t, err)
	require.True(t, vaults[0].DualControl)
	templates, err := k.Templates().List(ctx, url.Values{"sort": {"name"}})
	require.NoError(t, err)
	require.Equal(t, []string{"P90D", "archived", "<APP>-<lay-yy>"}, []string{*templates[1].Key.Rotation, templates[2].State, templates[2].NamingScheme})
	stores, err := k.Keystores().List(ctx, nil)
	require.NoError(t, err)
	require.Equal(t, []string{"shop", localkms.Region}, []string{stores[0].KeyRing, stores[1].Region})
	paused, err := k.Metadata(ctx, "paused")
	require.NoError(t, err)
	require.Equal(t, client.KeySuspended, paused.State)
}

// mustSpareTheOldKeys leads a new managed key with an old label through its whole life.
func mustSpareTheOldKeys(t *testing.T, c *harness.Cluster) {
	vaults, err := c.KMS(1).Vaults().List(t.Context(), url.Values{"name": {"shop"}})
	require.NoError(t, err)
	keys, quickly := c.KMS(1).ManagedKeys(), client.ChangeOptions{NoWait: true}
	key, err := keys.Create(t.Context(), client.ManagedKeyFields{Vault: client.Reference{ID: vaults[0].ID}, Template: "both", Label: "invoices"}, quickly)
	require.NoError(t, err)
	copies := waitForCopies(t, c)[0].Copies
	require.Equal(t, []string{"wrong_key", "wrong_key"}, []string{copies[0].Status, copies[1].Status})
	for _, action := range []string{client.ActionDeactivate, client.ActionDestroy} {
		c.WaitFor(action, func() (bool, string) {
			_, err := keys.Do(t.Context(), key.ID, action, quickly)
			return err == nil, fmt.Sprint(err)
		})
		waitForCopies(t, c)
	}
}
