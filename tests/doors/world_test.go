package doors_test

import (
	"context"
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"tumbler/api/rest"
	"tumbler/api/web"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/fixtures/issuer"
	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

const pin = "both teams know it"

var instance = testcluster.InstanceID.String()

// A team has a key ring, a mount, a vault, a PKCS #11 token, a KMIP adapter and a sign-in rule, all
// with its name.
type team struct {
	name     string
	other    *team
	apiKeys  map[string]string // secrets, by role
	identity *issuer.Identity
	kmip     kmipstore.Client
	values   map[string][]string // what it has made or got, by kind, the newest last
}

// world is a cluster in memory with all its interfaces.
type world struct {
	*rand.Rand
	t       *testing.T
	cluster *testcluster.Cluster
	ahead   atomic.Int64 // of the cluster's clock
	audit   *audit.Log
	event   atomic.Pointer[kms.Event] // the last one
	kms     *kms.Service
	kmip    kmipstore.Service
	http    *http.ServeMux
	grpc    *grpc.ClientConn
	teams   []*team
	model
}

// Record implements kms.Auditor.
func (w *world) Record(ctx context.Context, e kms.Event) error {
	w.event.Store(&e)
	return rest.Auditor{}.Record(ctx, e)
}

func (w *world) context() context.Context {
	return audit.WithCall(w.t.Context(), w.audit.Begin("test", "", ""))
}

func newWorld(t *testing.T, seed uint64) *world {
	w := &world{Rand: rand.New(rand.NewPCG(seed, 0)), t: t, cluster: testcluster.New(t, testcluster.Options{}), http: http.NewServeMux(), model: newModel()}
	w.cluster.RunAhead(&w.ahead)
	w.audit, _ = audittest.Open(t)
	all := services.New(t, w.cluster.Nodes[0], services.Config{
		KMS:          kms.Config{Auditor: w, RetryTimeout: time.Minute},
		Orchestrator: orchestrator.Config{Wait: time.Second, Open: services.FailingKeystores(keystore.ErrConfiguration)},
	})
	w.kms, w.kmip = all.KMS, all.KMIP
	vaults := all.Orchestrator
	services.Distribute(t, vaults)
	w.http.Handle("/", must(rest.New(rest.Config{Service: w.kms, Orchestrator: vaults, Instance: instance, Audit: w.audit, Timeout: 10 * time.Minute})))
	w.http.Handle("/ui/", must(web.New(web.Config{Service: w.kms, Orchestrator: vaults, Cluster: noCluster{}, Audit: w.audit, Instance: instance, Now: w.cluster.Now})))
	w.serveGREP11()

	shop, bank := &team{name: "shop"}, &team{name: "bank"}
	w.teams, shop.other, bank.other = []*team{shop, bank}, bank, shop
	shop.identity, bank.identity = issuer.NewIdentity(t, shop.name, nil), issuer.NewIdentity(t, bank.name, nil)
	require.NoError(t, w.kms.PutIssuer(w.context(), w.manager(""), "pinned", fsm.Issuer{ClientCA: shop.identity.PEM() + bank.identity.PEM(), Kind: fsm.IssuerPinned}, false))
	must(w.kms.CreateImportToken(w.context(), w.manager(""), 24*time.Hour, 500))
	ok, answer := w.sendHTTP(w.cluster.APIKey, "", "PUT", "/api/v2/instance/transit", `{"export":true}`)
	require.True(t, ok, answer)
	for _, team := range w.teams {
		w.setUp(team, vaults)
	}
	w.serveOldService()
	w.judgeState(nil)
	return w
}

// manager returns the Manager of the instance.
func (w *world) manager(keyRing string) kms.Caller {
	return kms.Caller{Token: w.cluster.APIKey, TakesAPIKey: true, Instance: instance, KeyRing: keyRing}
}

func (w *world) setUp(t *team, vaults *orchestrator.Service) {
	ctx, manager := w.context(), w.manager(t.name)
	t.apiKeys, t.values = map[string]string{}, map[string][]string{}
	require.NoError(w.t, w.kms.CreateKeyRing(ctx, w.manager(""), t.name))
	require.NoError(w.t, w.kms.EnableMount(ctx, manager, t.name, kms.MountChanges{}))
	root := kms.OldKey{NewKey: kms.NewKey{Name: t.name}, ID: kms.NewID().String(), From: oldInstance, State: kms.Active}
	require.NoError(w.t, w.kms.CopyKey(ctx, manager, root))
	t.add("root", root.ID)
	for range 100 { // the bridge is asked once for each
		t.add("oldtext", b64(must(json.Marshal(oldCiphertext{root.ID, "4.0.0", []byte(kms.NewID().String()), []byte("sealed")}))))
	}

	must(w.kmip.CreateAdapter(ctx, manager, kmipstore.NewAdapter{Name: t.name, RootKey: root.ID}))
	client := kmipclient.NewIdentity(t.name, time.Now().AddDate(9, 0, 0))
	must(w.kmip.AddCertificate(ctx, manager, t.name, t.name, client.PEM))
	t.kmip = kmipstore.NewClient(client.Leaf)

	token := must(ep11.New(w.kms).CreateToken(ctx, manager, ep11.NewToken{ID: kms.NewID(), Label: t.name, OfficerPIN: []byte(pin), UserPIN: []byte(pin)}))
	vault := must(vaults.Change(ctx, manager, orchestrator.Request{Action: kms.ActionCreateVault, Name: &t.name})).Vault
	for _, role := range rolesThatMay["sign-in"] {
		grants := []fsm.Grant{{Role: role, KeyRing: t.name}}
		switch role {
		case "Manager":
			grants = append(grants, fsm.Grant{Role: role, Vault: vault.ID}, fsm.Grant{Role: "KeyOperator", Token: token.ID}, fsm.Grant{Role: "KeystoreOperator", Token: token.ID})
		case "Reader":
			grants = append(grants, fsm.Grant{Role: role, Vault: vault.ID})
		}
		var record fsm.APIKeyRecord
		if record, t.apiKeys[role] = w.cluster.NewAPIKey(grants...); role == "Writer" {
			require.NoError(w.t, w.kms.CreateSignInRule(ctx, manager, t.name, fsm.SignInRule{Issuer: "pinned", Subject: "CN=" + t.name, APIKey: record.ID}))
		}
	}
}

// letTimePass moves the clock, rotates the master key in the middle of a run, and does what the
// leader does by itself.
func (w *world) letTimePass(step, steps int) {
	w.ahead.Add(int64(4 * time.Second))
	switch {
	case step == steps/2:
		w.cluster.Submit(order.Rotate, nil)
		w.cluster.AdvanceTo(fsm.StateRewrapping)
	case step == steps/2+300:
		w.cluster.AdvanceTo(fsm.StateComplete)
	case step > steps/2+300 && step%500 == 0: // the import token has had its turn
		w.ahead.Add(int64(7 * day))
		for _, id := range must(w.kms.KeysWithEndedTrims(1000, nil)) {
			must(w.kms.RemoveTrimmedVersions(w.context(), id))
		}
	default:
		return
	}
	w.judgeState(nil)
}
