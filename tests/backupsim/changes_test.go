package backupsim_test

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/kmipclient"
)

const adapter = "database"

// The states of a key in /api/v2.
const active, suspended, destroyed = 1, 2, 5

// A state is what callers see of a cluster.
type state struct {
	facts   []string
	targets map[string][]string // names or ids, by what they are
}

func (s *state) add(format string, args ...any) {
	s.facts = append(s.facts, fmt.Sprintf(format, args...))
}

func (s *state) addTarget(kind, name string) {
	s.add("%s %s", kind, name)
	s.targets[kind] = append(s.targets[kind], name)
}

// wrappedData is a data key under one version of a root key.
type wrappedData struct {
	key string
	client.WrapResult
}

// observe reads the state of a cluster. One command of the log must cause all that a change shows
// here, because a backup may end after any command.
func (w *world) observe(admin *client.Client, keys *client.KMS) *state {
	ctx, s := w.t.Context(), &state{targets: map[string][]string{}}
	w.observeRootKeys(keys, s)
	apiKeys, err := keys.APIKeys(ctx)
	w.must(err)
	for _, k := range apiKeys.APIKeys {
		if strings.HasPrefix(k.Name, "sim-") {
			s.addTarget("API key", k.ID)
		}
		s.add("API key %s has the roles %v", k.Name, k.Grants)
	}
	certificates, err := admin.Certificates(ctx)
	w.must(err)
	for _, c := range certificates.Revoked {
		s.add("revoked %s", c.Owner)
	}
	clients, err := keys.KMIPCertificates(ctx, adapter)
	w.must(err)
	for _, c := range clients {
		s.addTarget("KMIP client", c.Name)
	}
	objects, _, err := keys.KMIPObjects(ctx, adapter, client.KMIPObjectQuery{})
	w.must(err)
	for _, o := range objects {
		s.addTarget("KMIP object", o.ID)
	}
	managed, err := keys.ManagedKeys().List(ctx, nil)
	w.must(err)
	for _, k := range managed {
		s.addTarget("managed key, "+k.State, k.ID)
		for version := range max(k.Version, k.PendingVersion) {
			s.add("managed key %s has version %d", k.ID, version+1)
		}
	}
	tokens, err := keys.PKCS11Tokens(ctx)
	w.must(err)
	for _, token := range tokens.Tokens {
		s.addTarget("token", token.ID)
	}
	rings, err := keys.KeyRings(ctx)
	w.must(err)
	for _, ring := range rings {
		s.add("key ring %s", ring.ID)
	}
	policies, err := keys.TransitPolicies(ctx)
	w.must(err)
	s.addTarget("export", fmt.Sprint(*policies.Export))
	return s
}

func (w *world) observeRootKeys(keys *client.KMS, s *state) {
	all, err := keys.List(w.t.Context(), client.ListOptions{States: []int{active, suspended, destroyed}})
	w.must(err)
	for _, k := range all {
		if strings.HasPrefix(k.Name, "sim-") {
			s.addTarget("root key, "+map[int]string{active: "active", suspended: "disabled", destroyed: "deleted"}[k.State], k.ID)
			s.add("root key %s has the aliases %v", k.ID, k.Aliases)
		}
	}
	for i, data := range w.wrapped {
		opened, err := keys.Unwrap(w.t.Context(), data.key, data.Ciphertext)
		if refusal, ok := errors.AsType[*client.KMSError](err); ok && refusal.Status < http.StatusTooManyRequests {
			continue
		}
		w.must(err)
		require.True(w.t, bytes.Equal(opened.Plaintext, data.Plaintext), "root key %s unwraps other data", data.key)
		s.add("root key %s opens ciphertext %d", data.key, i)
	}
}

// A change is one kind of call. It gets one of the targets that it needs, or else a new name.
type change struct {
	needs string
	call  func(target string) error
}

func errorOf[T any](_ T, err error) error { return err }

const createKey = "create a key"

func (w *world) changes() map[string]change {
	ctx, k := w.t.Context(), w.keys
	command := func(line string, more ...string) func(string) error {
		return func(target string) error { w.run(fmt.Sprintf(line, target), more...); return nil }
	}
	wrap := func(id string) error {
		result, err := k.Wrap(ctx, id, nil)
		w.wrapped = append(w.wrapped, wrappedData{id, result})
		return err
	}
	return map[string]change{
		createKey: {"", func(name string) error {
			key, err := k.Create(ctx, client.CreateKeyRequest{Name: name})
			return cmp.Or(err, wrap(key.ID))
		}},
		"rotate a key":      {"root key, active", func(id string) error { return cmp.Or(k.Rotate(ctx, id, nil), wrap(id)) }},
		"add an alias":      {"root key, active", func(id string) error { return k.CreateAlias(ctx, id, w.newName()) }},
		"disable a key":     {"root key, active", func(id string) error { return k.Disable(ctx, id) }},
		"enable a key":      {"root key, disabled", func(id string) error { return k.Enable(ctx, id) }},
		"delete a key":      {"root key, active", func(id string) error { return errorOf(k.Delete(ctx, id, false)) }},
		"restore a key":     {"root key, deleted", func(id string) error { return errorOf(k.Restore(ctx, id)) }},
		"purge a key":       {"root key, deleted", command("kms key purge %s --yes --api-key-file", w.Path("purger.key"))},
		"create a key ring": {"", func(name string) error { return k.CreateKeyRing(ctx, name) }},
		"switch a policy": {"export", func(was string) error {
			return k.SetTransitPolicies(ctx, client.TransitPolicies{Export: new(was == "false")})
		}},
		"create an API key": {"", command("kms apikey create %s --role Reader")},
		"delete an API key": {"API key", func(id string) error { return errorOf(k.DeleteAPIKey(ctx, id)) }},
		"revoke a certificate": {"", func(name string) error {
			w.run("pki client --name "+name+" --dir", w.Path("pki"))
			return command("pki revoke %s --yes --dir", w.Path("pki"))(name)
		}},
		"add a KMIP client": {"", func(name string) error {
			return errorOf(k.AddKMIPCertificate(ctx, adapter, name, kmipclient.NewIdentity(name, time.Now().AddDate(1, 0, 0)).PEM))
		}},
		"delete a KMIP client":     {"KMIP client", func(name string) error { return k.DeleteKMIPCertificate(ctx, adapter, name) }},
		"create a KMIP object":     {"", func(name string) error { return errorOf(k.CreateKMIPKey(ctx, adapter, name)) }},
		"delete a KMIP object":     {"KMIP object", func(id string) error { return k.DeleteKMIPObject(ctx, adapter, id, true) }},
		"create a managed key":     {"", command("key create managed-%s")},
		"rotate a managed key":     {"managed key, active", command("key rotate %s")},
		"deactivate a managed key": {"managed key, active", command("key deactivate %s")},
		"create a token": {"", func(name string) error {
			return errorOf(k.CreatePKCS11Token(ctx, client.NewPKCS11Token{Label: name, SOPIN: "13572468"}))
		}},
		"delete a token": {"token", func(id string) error { return k.DeletePKCS11Token(ctx, id, true) }},
	}
}

// makeChanges makes a few changes. Sometimes it lets the node save the first of them, or all.
func (w *world) makeChanges() {
	count := 2 + w.IntN(4)
	waitAfter := w.IntN(count + 2)
	for i := range count {
		if w.change(w.chooseChange()); i == waitAfter && w.trouble.Load() == nil {
			w.waitUntilSaved()
		}
	}
}

// chooseChange returns one of the possible kinds that were made least often.
func (w *world) chooseChange() string {
	all := w.changes()
	maps.DeleteFunc(all, func(_ string, c change) bool { return c.needs != "" && len(w.present().targets[c.needs]) == 0 })
	kinds := slices.Sorted(maps.Keys(all))
	w.Shuffle(len(kinds), func(i, j int) { kinds[i], kinds[j] = kinds[j], kinds[i] })
	return slices.MinFunc(kinds, func(a, b string) int { return w.made[a] - w.made[b] })
}

// change makes a change, and notes the state after it.
func (w *world) change(kind string) {
	c, before, target := w.changes()[kind], w.present(), w.newName()
	if all := before.targets[c.needs]; c.needs != "" {
		target = all[w.IntN(len(all))]
	}
	require.NoError(w.t, c.call(target), "%s: %s", kind, target)
	w.made[kind]++
	w.noteMoment()
	w.logf("%s: %s, by index %d", kind, target, w.status.Node.AppliedIndex)
	require.NotElementsMatch(w.t, before.facts, w.present().facts, "the simulation would not notice the loss of this change")
}
