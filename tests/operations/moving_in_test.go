package operations_test

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/internal/operation/rescue"
	"tumbler/tests/fixtures/hosted"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// storedKey is a data key, with what a program has stored of it.
type storedKey struct {
	Key        string   `json:"key"`
	Ciphertext string   `json:"ciphertext"`
	AAD        []string `json:"aad"`
	plaintext  string
}

// program keeps data keys with the published client. It has only the settings of that client.
type program struct {
	t *testing.T
	// storesNew is false for a program that throws a new ciphertext away, as Ceph CSI does.
	storesNew bool
	data      []storedKey
}

func (p *program) write(service *kp.Client, key string, aad ...string) {
	plaintext, ciphertext, err := service.WrapCreateDEK(p.t.Context(), key, &aad)
	require.NoError(p.t, err)
	p.data = append(p.data, storedKey{key, string(ciphertext), aad, string(plaintext)})
}

func (p *program) mustOpenAll(service *kp.Client) {
	p.t.Helper()
	for i, d := range p.data {
		plaintext, newer, err := service.UnwrapV2(p.t.Context(), d.Key, []byte(d.Ciphertext), &d.AAD)
		require.NoError(p.t, err)
		require.Equal(p.t, d.plaintext, string(plaintext))
		if p.storesNew && len(newer) > 0 {
			p.data[i].Ciphertext = string(newer)
		}
	}
}

// oldService is a cluster behind a front that answers as the hosted service does.
type oldService struct {
	*harness.Cluster
	front *hosted.KMS
}

func newOldService(t *testing.T) *oldService {
	c := harness.NewCluster(t, 1, 1)
	return &oldService{c, hosted.NewKMS(t, c)}
}

// fill creates keys of every kind, and returns their ids by their names.
func (o *oldService) fill(t *testing.T) map[string]string {
	ctx, k, ids := t.Context(), o.KMS(1), map[string]string{}
	require.NoError(t, k.CreateKeyRing(ctx, "shop"))
	require.NoError(t, k.CreateKeyRing(ctx, "empty"))
	_, err := k.Create(ctx, client.CreateKeyRequest{Name: "expired", Aliases: []string{"expired"}, Expiration: new(time.Now().Add(10 * time.Second))})
	require.NoError(t, err)
	wrapped, err := k.Wrap(ctx, "expired", []byte("late"))
	require.NoError(t, err)
	ids["ciphertext of expired"] = wrapped.Ciphertext
	all := []client.CreateKeyRequest{
		{Name: "orders", Description: "of the shop", KeyRing: "shop", Policies: client.KeyPolicies{
			Rotation: &client.RotationPolicy{Enabled: true, Months: 3}, DualAuthDelete: &client.DualAuthPolicy{Enabled: true},
		}},
		{Name: "volumes", Payload: make([]byte, 32)}, {Name: "disabled"}, {Name: "deleted"},
		{Name: "password", Extractable: true, Payload: []byte("open sesame")}, {Name: "locked", Extractable: true}, {Name: "clash"},
	}
	for n := range 24 {
		all = append(all, client.CreateKeyRequest{Name: fmt.Sprint("many-", n), Extractable: n%2 == 0})
	}
	for _, r := range all {
		r.Aliases = []string{r.Name}
		made, err := k.Create(ctx, r)
		require.NoError(t, err)
		ids[r.Name] = made.ID
	}
	require.NoError(t, k.CreateRegistration(ctx, "orders", "crn:v1:example:private:postgres:eu:::database:orders", client.RegistrationSettings{PreventKeyDeletion: true}))
	o.front.Register("clash", "cloud-object-storage", "bucket:bills")
	o.front.Register("deleted", "cloud-object-storage", "bucket:archive")
	for _, line := range []string{"disable disabled", "disable locked", "delete deleted --force --yes"} {
		o.MustRun(strings.Fields("kms key " + line)...)
	}
	o.MustRun("kms", "instance-policy", "set", "--rotation", "6", "--allowed-ip", "127.0.0.0/8,::1")
	o.WaitFor("the key to expire", func() (bool, string) {
		key, err := k.Metadata(ctx, "expired")
		return key.State == client.KeyDeactivated, fmt.Sprint(key.State, err)
	})
	return ids
}

type migrated struct {
	Changed, Unchanged int
	Left               []struct{ Name, Reason string }
	Keys               []struct {
		Name   string
		Proved bool
	}
	Deleted      []struct{ Name string }
	Registered   []struct{ Name string } `json:"registered_keys"`
	Policies     []string
	BridgeIsOn   bool              `json:"bridge_is_on"`
	PoliciesLeft map[string]string `json:"policies_left"`
}

// migrate runs `tumbler migrate kms`, which fails since some keys stay behind.
func migrate(t *testing.T, c *harness.Cluster, flags ...string) (m migrated) {
	t.Helper()
	out, err := c.Run(append([]string{"migrate", "kms", "--output", "json"}, flags...)...)
	require.Error(t, err, out)
	require.NoError(t, json.NewDecoder(strings.NewReader(out[strings.Index(out, "{"):])).Decode(&m), out)
	require.Equal(t, "[{clash KEY_ALIAS_NOT_UNIQUE_ERR} {locked no-payload}]", fmt.Sprint(m.Left), out)
	require.Equal(t, "[{clash} {deleted} {orders}]", fmt.Sprint(m.Registered), out)
	return m
}

func countKeys(t *testing.T, c *harness.Cluster) int {
	count, err := c.KMS(1).Count(t.Context(), client.ListOptions{})
	require.NoError(t, err)
	return count
}

// mustCopyAll kills the command on its way, and then compares all keys.
func mustCopyAll(t *testing.T, c *harness.Cluster, old *oldService) {
	ctx := t.Context()
	c.MustRun("kms", "key", "create", "--name", "ours", "--alias", "clash")
	require.Equal(t, []int{29, 1}, []int{migrate(t, c, "--dry-run").Changed, countKeys(t, c)})
	require.Empty(t, runJSON[client.MigrationStatus](t, c, "migrate", "status").Bridges)

	killed := exec.CommandContext(ctx, c.Binary(), "migrate", "kms")
	killed.Env = slices.Concat(os.Environ(), c.Environment(), c.CommandEnv)
	held := make(chan struct{})
	release := sync.OnceFunc(func() { close(held) })
	defer release()
	old.front.Before.Store(new(func(r *http.Request) {
		if strings.HasSuffix(r.URL.Path, "/wrap") { // the proof of a root key
			<-held
		}
	}))
	require.NoError(t, killed.Start())
	c.WaitFor("some keys to be copied", func() (bool, string) { return countKeys(t, c) > 3, "they are not" })
	require.NoError(t, killed.Process.Kill())
	require.ErrorContains(t, killed.Wait(), "killed")
	release()

	m := migrate(t, c)
	require.Equal(t, []any{29, "[{deleted}]", []string{"rotation"}}, []any{m.Changed + m.Unchanged, fmt.Sprint(m.Deleted), m.Policies})
	require.NotContains(t, []int{m.Changed, m.Unchanged}, 0)
	require.Contains(t, m.PoliciesLeft, "allowedIP")
	for _, k := range m.Keys {
		require.Equal(t, k.Name != "disabled" && k.Name != "expired", k.Proved, k.Name)
		var both []string
		for _, side := range []*client.KMS{old.KMS(1), c.KMS(1)} {
			key, err := side.Get(ctx, k.Name)
			require.NoError(t, err)
			policies, err := side.KeyPolicies(ctx, k.Name)
			require.NoError(t, err)
			registrations, _, err := side.Registrations(ctx, client.RegistrationOptions{Key: k.Name})
			require.NoError(t, err)
			facts := []any{key.ID, key.Name, key.Description, key.Aliases, key.State, key.KeyRingID, key.Expiration, key.Payload, policies}
			for _, r := range registrations {
				facts = append(facts, r.ResourceCRN, r.RegistrationSettings)
			}
			text, _ := json.Marshal(facts)
			both = append(both, string(text))
		}
		require.Equal(t, both[0], both[1])
	}
	require.Contains(t, c.MustRun("kms", "key-ring", "list"), "empty")
}

// mustKeepTheChoiceOfBridge leaves the bridge on, with the API key of a Reader.
func mustKeepTheChoiceOfBridge(t *testing.T, c *harness.Cluster, old *oldService) {
	c.MustRun("migrate", "bridge", "off")
	require.False(t, migrate(t, c).BridgeIsOn)
	old.MustRun("kms", "apikey", "create", "--name", "shop", "--role", "Reader", "--only-key-ring", "shop", "--secret-out", old.Path("shop.key"))
	mustNameRegisteredKeys(t, c, old)
	mustFail(t, c, "may not see all keys", "migrate", "kms", "--from-api-key-file", old.Path("shop.key"))
	mustFail(t, c, "does not see 15 copied root keys", "migrate", "bridge", "on", "--from-api-key-file", old.Path("shop.key"))
	old.MustRun("kms", "apikey", "create", "--name", "bridge", "--role", "Reader", "--secret-out", old.Path("bridge.key"))
	c.MustRun("migrate", "bridge", "on", "--from-api-key-file", old.Path("bridge.key"))
}

// mustCopyAnOddKey lets the front describe a key in ways that Tumbler does not accept.
func mustCopyAnOddKey(t *testing.T, c *harness.Cluster, old *oldService) {
	const crn = "crn:v1:example:private:postgres:eu:::database:odd"
	_, err := old.KMS(1).Create(t.Context(), client.CreateKeyRequest{
		Name: "odd", Aliases: []string{"odd", "odd_alias"}, Expiration: new(time.Date(2199, 1, 1, 0, 0, 0, 0, time.UTC)),
	})
	require.NoError(t, err)
	require.NoError(t, old.KMS(1).CreateRegistration(t.Context(), "odd", crn, client.RegistrationSettings{PreventKeyDeletion: true, Description: "two_lines"}))
	for i := range 102 { // more than the call that copies a key takes
		require.NoError(t, old.KMS(1).CreateRegistration(t.Context(), "odd", fmt.Sprint(crn, i), client.RegistrationSettings{Description: "two_lines"}))
	}
	old.front.Changes.Store(strings.NewReplacer("2199-01-01", "9999-01-01", "odd_alias", "odd.alias", "two_lines", `two\nline`))
	out := c.MustRun("migrate", "kms", "--only", "odd")
	for _, text := range []string{"1 proved", "Without the expiration date", "Without an alias", "Without the texts of a registration"} {
		require.Contains(t, out, text)
	}
	require.Contains(t, c.MustRun("kms", "key", "show", "odd"), "103 (1 prevents deletion)")
	mustFail(t, c, "PREV_KEY_DEL_ERR", "kms", "key", "delete", "odd", "--force", "--yes")
}

// TestProgramsMoveIn lets a second cluster play the old service, and deletes it in the end.
func TestProgramsMoveIn(t *testing.T) { //nolint:paralleltest // the published client gets its tokens through http.DefaultTransport
	level.CI(t)
	harness.WithoutRaceDetector(t)
	old, c := newOldService(t), harness.NewCluster(t, 1, 1)
	ids, service := old.fill(t), old.KeyProtectClient(1)
	careful, forgetful, backups := &program{t: t, storesNew: true}, &program{t: t}, &program{t: t}
	late, lost := &program{t: t}, &program{t: t}
	for round := range 2 {
		for _, p := range []*program{careful, forgetful, backups, late, lost} {
			p.write(service, ids["orders"])
			p.write(service, "volumes", "volume", fmt.Sprint(round))
		}
		old.MustRun("kms", "key", "rotate", "orders")
	}
	forgetful.data = append(forgetful.data, storedKey{Key: "expired", Ciphertext: ids["ciphertext of expired"], plaintext: base64.StdEncoding.EncodeToString([]byte("late"))})
	mustPlan(t, old, ids)
	c.CommandEnv = old.front.Environment()
	mustCopyAll(t, c, old)
	mustKeepTheChoiceOfBridge(t, c, old)
	mustCopyAnOddKey(t, c, old)

	service = c.KeyProtectClient(1)
	old.front.ExpireTokens()
	careful.mustOpenAll(service)
	c.StartRotation("--policy", "restricted", "--hold")
	c.WaitRotationState(client.StateRewrapped)
	forgetful.mustOpenAll(service)
	c.MustCompleteRotation(c.MustCreateKeys(0))
	var list strings.Builder
	for _, d := range backups.data {
		require.NoError(t, json.NewEncoder(&list).Encode(d))
	}
	mustWrite(t, c.Path("list.jsonl"), list.String()+"{}\n")
	mustFail(t, c, "line 5", "migrate", "remember", c.Path("list.jsonl"))
	mustWrite(t, c.Path("list.jsonl"), list.String())
	require.Contains(t, c.MustRun("migrate", "remember", c.Path("list.jsonl")), "4 of them needed it")
	c.MustRun("cluster", "backup", "save", c.Path("before.tumbler"), "--unit", "2")
	late.mustOpenAll(service)
	c.MustRun("cluster", "backup", "save", c.Path("after.tumbler"), "--unit", "2")

	old.Kill(1, 2)
	old.WipeDisk(1)
	old.WipeDisk(2)
	old.front.Close()
	_, err := c.KMS(1).Unwrap(t.Context(), lost.data[0].Key, lost.data[0].Ciphertext)
	require.True(t, client.HasReason(err, "OLD_SERVICE_UNAVAILABLE_ERR"), err)
	status := runJSON[client.MigrationStatus](t, c, "migrate", "status")
	orders := status.Keys[0]
	require.Equal(t, []any{uint64(17), "orders", uint64(8), uint64(6)}, []any{status.DataKeys, orders.Name, orders.DataKeys, orders.Served.Calls})
	require.NotZero(t, orders.Failed.Calls)
	require.Regexp(t, `(?s)Not yet.*registrations were not read`, c.MustRun("migrate", "status"))

	mustOpenAll := func() {
		t.Helper()
		service := c.KeyProtectClient(1)
		for _, p := range []*program{careful, forgetful, backups, late} {
			p.mustOpenAll(service)
		}
	}
	mustOpenAll()
	taken := restoreAll(t, c, c.Path("before.tumbler"), "--keys-from", c.Path("after.tumbler")).Taken
	require.Equal(t, slices.Repeat([]string{"remembered data key"}, len(late.data)), kindsOf(taken))
	mustOpenAll()
	for _, line := range []string{"migrate bridge off", "kms key rotate orders", "tke auto-mk-rotate"} {
		c.MustRun(strings.Fields(line)...)
	}
	mustOpenAll()
	c.MustRun("cluster", "backup", "save", c.Path("rotated.tumbler"), "--unit", "2")
	restoreAll(t, c, c.Path("rotated.tumbler"))
	mustOpenAll()
}

// restoreAll replaces both nodes of a cluster, from a backup of its recovery node.
func restoreAll(t *testing.T, c *harness.Cluster, args ...string) rescue.Report {
	c.Kill(1, 2)
	c.WipeDisk(2)
	restored := runJSON[struct{ Rescued rescue.Report }](t, c, append([]string{"cluster", "backup", "restore", "--config", c.Node(2).Path("node.yaml"), "--lost", "--yes"}, args...)...)
	c.StartWithoutWaiting(2)
	c.Leader()
	c.ReplaceNode(1)
	c.JoinWithoutWaiting(1)
	c.MustRun("tke", "enroll", "--units", "1", "--yes")
	c.MustRun("tke", "auto-recover")
	c.WaitReady()
	return restored.Rescued
}
