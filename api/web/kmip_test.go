package web_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"tumbler/api/web"
	"tumbler/audit"
	"tumbler/certificate"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
)

// testAdapter is the adapter orders with one client, as a Manager has made them on the pages.
type testAdapter struct {
	*testServer
	manager  *browser
	path     string
	identity kmipclient.Identity
}

func newAdapter(t *testing.T) testAdapter {
	s := newTestServer(t, testcluster.Options{}, func(c *web.Config) { c.KMIPAddress = "kms.example:5696" })
	a := testAdapter{testServer: s, manager: s.signInAs(kms.RoleManager), identity: kmipclient.NewIdentity("<db>", time.Now().AddDate(1, 0, 0))}
	a.manager.create("name", "kmip-root", "alias", "root")
	p := a.manager.send(a.manager.get("/ui/kmip"), "/kmip", "name", "orders", "key", "root", "description", "<b>")
	p.want(t, "orders has no objects", "No client can connect", ">kmip-root</a>", "&lt;b&gt;", "kms.example:5696")
	a.path = a.manager.send(p, "/certificates", "name", "db", "pem", a.identity.PEM).path
	return a
}

// try does an operation as the client.
func (a testAdapter) try(operation kmip.Operation, payload ...ttlv.Item) (ttlv.Item, error) {
	ctx := audit.WithCall(a.t.Context(), a.audit.Begin("test", "", ""))
	return kmip.New(a.service).Do(ctx, kms.Caller{}, kmip.NewClient(a.identity.Leaf), kmip.Request{Operation: operation,
		Payload: ttlv.Structure(ttlv.RequestPayload, payload...), Minor: kmip.LatestMinor, Room: 1 << 20, Placeholder: new(string)})
}

// do does an operation that must succeed, and returns the id in its response.
func (a testAdapter) do(operation kmip.Operation, payload ...ttlv.Item) string {
	a.t.Helper()
	response, err := a.try(operation, payload...)
	if err != nil {
		a.t.Fatal(err)
	}
	return response.Field(ttlv.UniqueIdentifier).Text()
}

func (a testAdapter) create(name string) string {
	return a.do(kmip.Create, kmipclient.NewAESKey(kmipclient.Name(name))...)
}

func (a testAdapter) revokeAndDestroy(id string, reason uint32) {
	a.do(kmip.Revoke, kmipclient.ID(id), ttlv.Structure(ttlv.RevocationReason, ttlv.Enum(ttlv.RevocationReasonCode, reason)))
	a.do(kmip.Destroy, kmipclient.ID(id))
}

const keyCompromise, superseded = 2, 5

func TestKMIPWithoutAdapters(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	overview := b.get("/ui/")
	overview.wantNot(t, "KMIP objects", "KMIP clients")
	p := b.follow(overview, "KMIP ")
	p.want(t, "No KMIP adapters", "tumbler kmip setup orders-db", "This node does not serve KMIP")
	b.send(p, "/kmip", "name", "orders", "key", "missing").wantRejected(t, http.StatusNotFound, "no key with the id or alias", `value="orders"`)
	b.get("/ui/kmip/orders").wantRejected(t, http.StatusNotFound, "no KMIP adapter")
}

func TestKMIPClients(t *testing.T) {
	a := newAdapter(t)
	b := a.manager
	p := b.get(a.path)
	sum := sha256.Sum256(a.identity.Leaf.Raw)
	p.want(t, "orders has no objects", "&lt;db", fmt.Sprintf("%x<wbr>%x", sum[:16], sum[16:]))
	p.wantNot(t, `class="tag`)

	short := kmipclient.NewIdentity("short", time.Now().Add(time.Hour))
	rejected := b.send(p, "/certificates", "name", "db", "pem", short.KeyPEM+short.PEM)
	rejected.wantRejected(t, http.StatusConflict, "Another certificate of the adapter has the name", "Paste it again", `href="`+a.path+`">Go back`)
	rejected.wantNot(t, "PRIVATE KEY")
	b.send(rejected, "/certificates", "name", "short", "pem", short.PEM).want(t, "orders has no objects", ">Soon<")
	a.clock.Add(int64(2 * time.Hour))
	p = b.get(a.path)
	p.want(t, "orders has no objects", ">Expired<")
	p.wantNot(t, ">Revoked<")

	b.send(p, "/certificates/delete", "confirm", "short").wantRejected(t, http.StatusBadRequest, "not the name of the certificate")
	a.create("key")
	b.send(p, "/certificates/delete", "confirm", "db").wantNot(t, "&lt;db")
	if _, err := a.try(kmip.Locate); err == nil {
		t.Error("the client can still call")
	}

	b.send(p, "/certificates", "name", "stolen", "pem", a.identity.PEM)
	o := a.Draft(order.Rotate, nil)
	signed := &order.SignedRevocation{Revocation: cryptounittest.Encode(&order.Revocation{Cluster: o.Cluster, Instance: o.Instance, Incarnation: o.Incarnation,
		Key: certificate.Fingerprint(a.identity.Leaf), Authority: order.ByAdministrators, Administrators: o.Administrators, NotAfter: o.NotAfter})}
	if err := errors.Join(signed.Sign(a.Administrators.Keys[0]), signed.Sign(a.Administrators.Keys[1])); err != nil {
		t.Fatal(err)
	}
	a.MustPropose(&fsm.RevokeCertificate{Revocation: cryptounittest.Encode(signed), At: fsm.TimeOf(a.Now())})
	b.get(a.path).want(t, "orders has one object", `stolen <span class="tag bad">Revoked<`)
}

func TestKMIPObjectsAreListed(t *testing.T) {
	a := newAdapter(t)
	b := a.manager
	name := " <b>\u202e\n\xff" + strings.Repeat("x", 500)
	a.do(kmip.Register, kmipclient.NewSecret([]byte("its value"), kmipclient.Name(name))...)
	p := b.get(a.path)
	p.want(t, "orders has one object", `<bdi> &lt;b&gt;\u202e\n\xff`+strings.Repeat("x", 48)+"…</bdi>", "Secret Data", "Pre-Active")
	p.wantNot(t, "its value", "<b>", strings.Repeat("x", 49))

	var ids []string
	for i := range 26 {
		ids = append(ids, a.create(fmt.Sprint("key-", i)))
	}
	p = b.get(a.path)
	p.want(t, "orders has 27 objects", "25 objects on this page", ">key-25<", ">key-1<")
	b.follow(p, "Next").want(t, "orders has 27 objects", "Two objects on this page", ">key-0<", "First page")
	b.get(a.path+"?q=key-2").want(t, "orders has 27 objects", "One object on this page", ids[2])
	b.get(a.path+"?q=key").want(t, "orders has 27 objects", "No object has exactly this name")
	b.get("/ui/").want(t, "All three crypto units hold the same master key", `title="KMIP objects">27<`, "KMIP clients work as usual")

	for _, id := range ids {
		a.do(kmip.Destroy, kmipclient.ID(id))
	}
	p = b.follow(b.get(a.path), "Destroyed: 26")
	p.want(t, "orders has one object", "25 objects on this page", ">key-1<", "by db")
	if first := strings.SplitN(p.text, "<bdi>", 2)[1]; !strings.HasPrefix(first, "key-25<") {
		t.Errorf("the list does not begin with the last Destroy, but with %.20s", first)
	}
	b.follow(p, "Next").want(t, "orders has one object", "One object on this page", ">key-0<")
	b.get(b.follow(p, "Next").path+"&offset=1").want(t, "orders has one object", "There are no more objects")
	b.get(p.path+"&offset=25").want(t, "orders has one object", "One object on this page", ">key-0<")
	b.get(p.path+"&offset=26").want(t, "orders has one object", "There are no more objects")
	b.get(a.path+"?offset=-1").wantRejected(t, http.StatusNotFound)
	b.get(a.path+"?cursor=1").wantRejected(t, http.StatusBadRequest)
	b.get("/ui/kmip").want(t, "One KMIP adapter", ">kmip-root</a>", `"Objects">1<`, `"Destroyed">26<`, "serves KMIP at <code>kms.example:5696")
}

func TestKMIPObjectsAreRestoredAndDeleted(t *testing.T) {
	a := newAdapter(t)
	b, id, destroyed := a.manager, a.create("disk"), a.path+"?state=destroyed"
	a.revokeAndDestroy(id, superseded)
	b.send(b.get(destroyed), "/restore").want(t, "orders has one object", "There is nothing to restore")
	b.get(a.path).want(t, "orders has one object", ">Deactivated<")
	a.revokeAndDestroy(id, superseded)
	b.send(b.get(destroyed), "/restore", "activate", "on")
	p := b.get(a.path)
	p.want(t, "orders has one object", ">Active<")

	b.send(p, "/objects/delete", "confirm", id[:7], "force", "on").wantRejected(t, http.StatusBadRequest, "nothing was deleted")
	b.send(p, "/objects/delete", "confirm", "xxxxxxxx", "force", "on").wantRejected(t, http.StatusBadRequest, "nothing was deleted")
	b.send(p, "/objects/delete", "confirm", id[:8]).wantRejected(t, http.StatusConflict, "is Active")
	b.send(p, "/objects/delete", "confirm", id[:8], "force", "on").want(t, "orders has no objects", "Destroyed: 0")

	a.revokeAndDestroy(a.create("stolen"), keyCompromise)
	p = b.get(destroyed)
	p.want(t, "orders has no objects", ">Compromised<", "cannot become active")
	p.wantNot(t, `name="activate"`)

	a.do(kmip.Get, kmipclient.ID(a.create("read")))
	remove := a.path + "/delete"
	b.send(p, remove, "confirm", "other").wantRejected(t, http.StatusBadRequest, "not the name of the adapter")
	inUse := b.send(p, remove, "confirm", "orders")
	inUse.wantRejected(t, http.StatusConflict, "is Pre-Active")
	b.send(inUse, remove, "force", "on").want(t, "No KMIP adapters")
}

func TestKMIPRoles(t *testing.T) {
	a := newAdapter(t)
	a.revokeAndDestroy(a.create("disk"), superseded)
	keys := a.manager.get("/ui/api-keys")
	keys.want(t, keys.title(), "<option>KmipAdapterManager<", "KmipAdapterManager must be for the whole instance")
	_, rest, _ := strings.Cut(a.manager.send(keys, "/api-keys", "name", "storage", "role", "KmipAdapterManager", "ring", "*").text, `id="secret">`)
	secret, _, _ := strings.Cut(rest, "<")
	b := a.browser()
	p := b.post("/ui/signin", "key", secret)
	p.want(t, "One KMIP adapter", "Create a KMIP adapter")
	p.wantNot(t, "kmip-root", `href="/ui/keys`, `href="/ui/"`)

	a.manager.send(a.manager.get("/ui/keys/root"), "/disable")
	b.get("/ui/kmip").want(t, "One KMIP adapter", ">Disabled<")
	b.get(a.path+"?state=destroyed").want(t, "orders has no objects", "The root key is disabled", "Delete this object?",
		disabled("restore-object", "This needs the role Manager for the instance."))

	writer := a.signInAs(kms.RoleWriter)
	for _, p := range []page{writer.get("/ui/"), writer.get("/ui/keys"), {text: event(t, writer.listen())}} {
		p.wantNot(t, "/ui/kmip")
	}
}

func TestKMIPPagesWorkDuringARotation(t *testing.T) {
	a := newAdapter(t)
	a.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	a.AdvanceTo(fsm.StateRewrapping)
	a.create("disk")
	b := a.manager
	b.get("/ui/").want(t, "The master key is being rotated: 0% of the keys are done", "KMIP clients work as usual")
	b.send(b.get("/ui/kmip"), "/kmip", "name", "second", "key", "root").want(t, "second has no objects")
}
