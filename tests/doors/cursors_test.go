package doors_test

import (
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/rest"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/issuer"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

// serveLists starts a cluster in which each list that takes a cursor has at least two entries.
func serveLists(t *testing.T) (lists []string, get func(address string) (status int, body string)) {
	cluster := testcluster.New(t, testcluster.Options{})
	log, _ := audittest.Open(t)
	all := services.New(t, cluster.Nodes[0], services.Config{
		KMS:          kms.Config{Auditor: rest.Auditor{}},
		Orchestrator: o.Config{Wait: time.Minute, Open: services.FailingKeystores(keystore.ErrConfiguration)},
	})
	services.Distribute(t, all.Orchestrator)
	w := &world{t: t, cluster: cluster, audit: log, kms: all.KMS}
	manager, names := w.manager(""), []string{"one", "two"}
	change := func(action kms.Action, vault fsm.ID, name string) (o.Result, error) {
		return all.Orchestrator.Change(w.context(), manager, o.Request{
			Action: action, ID: vault.String(), Name: &name, Key: o.KeyFields{Template: name},
			Keystore: o.KeystoreFields{Type: keystore.TypeKMS, Variant: keystore.VariantInternal},
			Template: o.TemplateFields{Targets: &[]o.Target{{Type: keystore.TypeKMS, Group: o.DefaultGroup}}, State: new(o.Active)},
		})
	}
	vault := must(change(kms.ActionCreateVault, fsm.ID{}, "open")).Vault.ID
	store := "v4/keystores/" + must(change(kms.ActionCreateKeystore, vault, "here")).Keystore.ID.String()
	other := must(change(kms.ActionCreateVault, fsm.ID{}, "other")).Vault.ID
	require.NoError(t, all.KMS.CreateKeyRing(w.context(), manager, "other"))
	must(all.Orchestrator.Change(w.context(), manager, o.Request{Action: kms.ActionCreateKeystore, ID: other.String(), Name: new("there"), NoWait: true,
		Keystore: o.KeystoreFields{Type: keystore.TypeKMS, Variant: keystore.VariantInternal, KeyRing: new("other")}}))
	lists = append(strings.Fields(`v2/keys? v2/keys?sort=name& v2/key_rings? v2/keys/registrations? v2/apikeys? v2/apikeys?managers=true&
		v2/issuers? v2/sign_in_rules? v2/sessions? v4/keystores? v4/templates? v4/approvals? v4/managed_keys? v4/managed_keys?sort=id&`),
		"v4/managed_keys?vault.id="+vault.String()+"&", store+"/managed_keys?", store+"/associated_resources?")
	for _, name := range names {
		lists = append(lists, "v2/keys/"+name+"/registrations?", "v2/kmip_adapters/"+name+"/kmip_objects?")
		apiKey, secret := cluster.NewAPIKey(fsm.Grant{Role: "Manager"})
		must(all.KMS.IssueSession(w.context(), secret, kms.Caller{Instance: instance}))
		pinned := fsm.Issuer{ClientCA: issuer.NewIdentity(t, name, nil).PEM(), Kind: fsm.IssuerPinned}
		require.NoError(t, all.KMS.PutIssuer(w.context(), manager, name, pinned, false))
		require.NoError(t, all.KMS.CreateSignInRule(w.context(), manager, name, fsm.SignInRule{Issuer: name, Subject: "CN=" + name, APIKey: apiKey.ID}))
		require.NoError(t, all.KMS.CreateKeyRing(w.context(), manager, name))
		must(change(kms.ActionCreateTemplate, vault, name))
		must(change(kms.ActionCreateManagedKey, vault, name))
		root := must(all.KMS.Create(w.context(), manager, kms.NewKey{Name: "root-" + name}))
		must(all.KMIP.CreateAdapter(w.context(), manager, kmipstore.NewAdapter{Name: name, RootKey: root.ID}))
		for _, entry := range names {
			must(all.KMIP.CreateKey(w.context(), manager, name, entry))
			must(all.KMS.CreateRegistration(w.context(), manager, name, kms.NewRegistration{Resource: "crn:v1:example:private:postgres:eu:::database:" + entry}))
		}
	}
	update := o.Request{Action: kms.ActionUpdateVault, ID: other.String(), ETag: "*", NoWait: true, Vault: o.VaultFields{DualControl: new(true)}}
	must(all.Orchestrator.Change(w.context(), manager, update))
	for _, name := range names {
		update.Name = &name
		_, err := all.Orchestrator.Change(w.context(), manager, update)
		require.ErrorIs(t, err, o.ErrNeedsApproval)
	}
	token := w.bearer(cluster.APIKey)
	server := must(rest.New(rest.Config{Service: all.KMS, Orchestrator: all.Orchestrator, Instance: instance, Audit: log, Timeout: time.Minute}))
	return lists, func(address string) (int, string) {
		r, got := httptest.NewRequestWithContext(t.Context(), "GET", "https://tumbler/api/"+address, nil), httptest.NewRecorder()
		r.Header = http.Header{"Authorization": {"Bearer " + token}, "Bluemix-Instance": {instance}}
		server.ServeHTTP(got, r)
		return got.Code, got.Body.String()
	}
}

func TestEachListTakesOnlyItsOwnWholeCursors(t *testing.T) {
	lists, get := serveLists(t)
	next, cursors := regexp.MustCompile(`"next(?:C|_c)ursor": ?"([^"]+)"`), map[string]string{}
	for _, list := range lists {
		_, body := get(list + "limit=1&cursor=start")
		require.Regexp(t, next, body, list)
		cursors[list] = next.FindStringSubmatch(body)[1]
	}
	for list, own := range cursors {
		status, body := get(list + "cursor=" + own)
		require.Equal(t, http.StatusOK, status, "%s: %s", list, body)
		wrong := []string{own[:len(own)/2], own[:len(own)-1], own[:len(own)-9]}
		for other, cursor := range cursors {
			if other != list {
				wrong = append(wrong, cursor)
			}
		}
		for _, cursor := range wrong {
			_, body := get(list + "cursor=" + cursor)
			require.Contains(t, body, "BAD_QUERY_PARAM_ERR", "%scursor=%s", list, cursor)
		}
	}
}
