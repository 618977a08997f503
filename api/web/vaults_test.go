package web_test

import (
	"context"
	"fmt"
	"html"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/web"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

// newVault starts the distribution of keys. It returns a Manager, and the path of the vault
// Payments, which has the keystore Here and the template Standard.
func newVault(t *testing.T) (s *testServer, b *browser, vault string) {
	t.Helper()
	s = newTestServer(t, testcluster.Options{})
	b = s.signInAs(kms.RoleManager)
	services.Distribute(t, s.vaults)
	return s, b, b.createVault(t)
}

// createVault creates the vault of newVault, and returns its path.
func (b *browser) createVault(t *testing.T) string {
	t.Helper()
	p := b.send(b.get("/ui/vaults"), "/vaults", "name", "Payments")
	p.want(t, "Payments has no keys yet", disabled("create-managed", "Add a keystore first."))
	b.send(b.get(p.path+"/keystores"), "/internal", "name", "Here").want(t, "Here works", "this cluster, key ring default")
	b.send(b.get(p.path+"/templates"), "/templates", "name", "Standard").want(t, "Standard is the template of no keys")
	return p.path
}

// follow opens the first link with this text.
func (b *browser) follow(p page, text string) page {
	b.t.Helper()
	link := regexp.MustCompile(`<a [^>]*?href="([^"]+)"[^>]*>` + regexp.QuoteMeta(text) + `</a>`).FindStringSubmatch(p.text)
	if link == nil {
		b.t.Fatalf("no link %q: %s", text, p)
	}
	return b.get(html.UnescapeString(link[1]))
}

// TestLifeOfAManagedKey takes a key through all its states, and then deletes the vault.
func TestLifeOfAManagedKey(t *testing.T) {
	s, b, vault := newVault(t)
	first := b.send(b.get(vault), "/keys", "name", "orders")
	first.want(t, "orders is active", "In sync", disabled("destroy", "Deactivate the key first."), disabled("delete-managed", "Destroy the key first."))
	if p := b.follow(b.get("/ui/keys/orders"), "a managed key"); p.path != first.path {
		t.Errorf("the root key leads to %s", p)
	}
	b.create("name", "plain").wantNot(t, "A vault has made this key")

	p := b.send(first, "/rotate")
	p.want(t, "orders is active", "<td>2</td>")
	stale := b.send(first, "/deactivate")
	stale.wantRejected(t, http.StatusPreconditionFailed, "Someone else changed this in the meantime")
	b.send(stale, "/deactivate").wantRejected(t, http.StatusPreconditionFailed)

	template := b.send(b.follow(p, "Standard"), "/edit", "rotation", "P90D")
	p = b.get(p.path)
	p.want(t, "orders is active", "have changed since it was last updated")
	p = b.send(p, "/update")
	p.want(t, "orders is active", "Next rotation")
	b.send(template, "/archive").want(t, "Standard is archived", disabled("delete-template", "Destroy and delete its keys first."))
	b.get(vault).want(t, "The key in Payments is in sync", disabled("create-managed", "Add a template first."))

	p = b.send(b.send(b.send(p, "/deactivate"), "/activate"), "/deactivate")
	p.want(t, "orders is deactivated", disabled("destroy", "You can destroy the key after"))
	s.clock.Add(int64(4 * time.Hour))
	b.send(b.get(p.path), "/destroy", "confirm", "other").wantRejected(t, http.StatusBadRequest, "This is not the name of the key")
	p = b.send(b.get(p.path), "/destroy", "confirm", "orders")
	p.want(t, "orders is destroyed")
	b.send(p, "/delete").want(t, "Payments has no keys yet")
	b.send(b.get(template.path), "/delete").want(t, "Payments has no templates")
	b.send(b.follow(b.get(vault+"/keystores"), "Here"), "/delete", "confirm", "Here").want(t, "Payments has no keystores")
	b.send(b.get(vault+"/settings"), "/delete").want(t, "No vaults")
}

// TestAPendingCopyIsOutOfSync checks that the pages count as /api/v4 does. No node distributes keys
// in it.
func TestAPendingCopyIsOutOfSync(t *testing.T) {
	b := newTestServer(t, testcluster.Options{}, func(c *web.Config) {
		var err error
		if c.Orchestrator, err = orchestrator.New(orchestrator.Config{KMS: c.Service, Node: 1, Open: new(testServer).openKeystore, Wait: 1}); err != nil {
			t.Fatal(err)
		}
	}).signInAs(kms.RoleManager)
	vault := b.createVault(t)
	b.send(b.get(vault), "/keys", "name", "orders").want(t, "orders is out of sync in Here", "has not reached the keystore yet", "keeps retrying")
	b.get(vault+"?show=out-of-sync").want(t, "The key in Payments is out of sync", ">orders<", `<span class="tag">Out of sync`)
}

// warnOfKeysOutOfSync lets a node report a managed key that stays out of sync.
func (s *testServer) warnOfKeysOutOfSync() {
	members := slices.Clone(s.members.Get())
	members[0].OutOfSync = 1
	s.members.Set(members)
}

// TestMatrixOfAVault pages through keys, finds the one that is out of sync, and syncs it.
func TestMatrixOfAVault(t *testing.T) {
	s, b, vault := newVault(t)
	foreign := b.create("name", "foreign", "alias", "key-26")
	for i := range 27 {
		b.post(vault+"/keys", "template", "Standard", "name", fmt.Sprintf("key-%02d", i))
	}
	const headline = "One of 27 keys in Payments is out of sync"
	p := b.get(vault)
	p.want(t, headline, "key-26 in Here: another key has the alias", ">key-24<", "1 to 25 of 27")
	p.wantNot(t, ">key-25<", `<span class="tag">`)
	b.follow(p, "Next").want(t, headline, ">key-25<", "26 to 27 of 27", `<span class="tag">Out of sync`)
	b.get(vault+"?q=EY-1").want(t, headline, "1 to 10 of 10")
	s.warnOfKeysOutOfSync()
	overview := b.get("/ui/")
	if warning := strings.Index(overview.text, "Needs attention"); warning < 0 || warning > strings.Index(overview.text, `id="unit-1"`) {
		t.Errorf("the overview does not begin with the warning: %s", overview)
	}
	b.follow(overview, "Show them").want(t, "One managed key is out of sync", ">key-26<", ">Payments<", "Here: another key has the alias")
	p = b.follow(p, "Out of sync")
	p.want(t, headline, "1 to 1 of 1")
	key := b.follow(p, "key-26")
	key.want(t, "key-26 is out of sync in Here", "Another key has the alias")
	b.send(foreign, "/aliases/remove")
	b.send(key, "/sync").want(t, "key-26 is active")
	b.send(p, "/sync").want(t, "All 27 keys in Payments are in sync")

	store := b.follow(p, "Here")
	b.send(store, "/delete", "confirm", "Here").wantRejected(t, http.StatusConflict, "has keys")
	b.send(store, "/delete", "confirm", "Here", "mode", "deactivate").want(t, "Payments has no keystores")
	b.get("/ui/keys/key-00").want(t, "key-00 is suspended")
}

// TestRolesAndApprovalsInAVault signs in with a role for one vault, and approves and rejects
// changes.
func TestRolesAndApprovalsInAVault(t *testing.T) {
	s, b, vault := newVault(t)
	other := b.send(b.get("/ui/vaults"), "/vaults", "name", "Other")
	key := b.send(b.get(vault), "/keys", "name", "orders")
	id, _ := kms.ParseID(strings.TrimPrefix(vault, "/ui/vaults/"))
	_, secret := s.NewAPIKey(fsm.Grant{Role: string(kms.RoleKeyDeployer), Vault: id})
	deployer := s.browser()
	p := deployer.post("/ui/signin", "key", secret)
	p.want(t, "One vault", ">Payments<", disabled("create-vault", "This needs the role VaultAdministrator for the instance."))
	p.wantNot(t, ">Other<", `href="/ui/keys"`, `href="/ui/instance"`)
	deployer.get(other.path).wantRejected(t, http.StatusNotFound)
	deployer.get(key.path).want(t, "orders is active", disabled("rotate-managed", "This needs the role KeyCreator for this vault."))

	b.send(b.get(vault+"/settings"), "/settings", "enabled", "on").want(t, "Payments has dual control")
	b.send(key, "/rotate").want(t, "One change in Payments waits for approval", "Rotate key", disabled("approve", "You requested this"))
	calls := audittest.Calls(t, s.auditDir)
	if asked := calls[len(calls)-2]; asked.Action != string(kms.ActionRotateManagedKey) || asked.Outcome == "done" {
		t.Errorf("the audit log has %+v for a change that waits", asked)
	}
	deployer.get(vault+"/approvals").want(t, "One change in Payments waits for approval", disabled("reject", "This needs the role KeyCreator"))
	b.send(b.get(vault+"/approvals"), "/reject").want(t, "No changes in Payments wait for approval")
	b.send(key, "/deactivate")
	b.get(key.path).want(t, "orders is active")
	deployer.send(deployer.get(vault+"/approvals"), "/approve").want(t, "orders is deactivated")
}

// lockedKeystore accepts the credentials that begin with "right".
type lockedKeystore struct {
	keystore.Keystore
	credentials keystore.Credentials
}

func (lockedKeystore) Close() error { return nil }

func (k lockedKeystore) Ping(context.Context) error {
	if !strings.HasPrefix(k.credentials.Secret, "right") {
		return keystore.ErrConfiguration
	}
	return nil
}

// TestCredentialsAreNeverShown adds each kind of keystore, and renews its credentials: first with
// wrong ones.
func TestCredentialsAreNeverShown(t *testing.T) {
	s, b, vault := newVault(t)
	s.open = func(_ keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
		return lockedKeystore{credentials: credentials}, nil
	}
	for kind, fields := range map[string][]string{
		"kms": {"endpoint", "https://place.example.org"}, "aws": {"region", "place", "access-key", "hush"}, "pkcs11": {"module", "softhsm", "token", "place"},
	} {
		rejected := b.send(b.get(vault+"/keystores"), "/"+kind, append(fields, "name", kind, "secret", "wrong-hush")...)
		rejected.wantRejected(t, http.StatusUnprocessableEntity, "place")
		added := b.send(rejected, "/"+kind, "secret", "right-hush")
		added.want(t, kind+" works", "place")
		notRenewed := b.send(added, "/credentials", "secret", "wrong-hush")
		notRenewed.wantRejected(t, http.StatusUnprocessableEntity)
		renewed := b.send(notRenewed, "/credentials", "secret", "right-hush-2")
		renewed.want(t, kind+" works")
		for _, p := range []page{rejected, added, notRenewed, renewed} {
			p.wantNot(t, "hush")
		}
	}
	s.open = nil
	b.follow(b.get(vault+"/keystores"), "aws").want(t, "aws does not answer")
}
