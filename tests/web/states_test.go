package web_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/api/rest"
	"tumbler/api/web"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/testtoken"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

// now is the time on all pages, so that their pictures are always the same.
var now = time.Date(2026, 12, 17, 14, 2, 13, 0, time.UTC)

func before(d time.Duration) time.Time { return now.Add(-d) }

const day = 24 * time.Hour

// Verification patterns of master keys, the newest first.
var patterns = []string{"7b47894c", "c19a02f4", "51e0b7d3", "e80c4471", "09d2ab35", "a4f7103e", "3c6e95d8"}

const newPattern = "2d5f1e98"

// picture is what the pages show of a cluster. It implements web.Cluster.
type picture struct {
	overview  client.Overview
	rotations []client.RotationStatus
	backups   []client.NodeBackups
}

func (p picture) Overview(context.Context) (client.Overview, error) { return p.overview, nil }
func (picture) Watch() (uint64, <-chan struct{})                    { return 1, nil }
func (p picture) Rotations(context.Context, string) (client.Rotations, int, error) {
	return client.Rotations{Rotations: p.rotations}, 0, nil
}
func (picture) Receipt(context.Context, string) (client.Receipt, error) { return client.Receipt{}, nil }
func (picture) DismissNotification(context.Context, uint64) error       { return nil }

func (p picture) status(context.Context) (client.Status, error) {
	return client.Status{Backups: p.backups, Unsaved: p.overview.Unsaved}, nil
}

// newPicture returns a cluster of five nodes with many keys, whose master key was rotated some
// times.
func newPicture(change func(*picture)) picture {
	const keys = 1_204_311
	var p picture
	for i, pattern := range patterns {
		p.rotations = append(p.rotations, rotation(i, pattern, keys-uint64(i)*90_000))
	}
	p.overview = client.Overview{
		Node: client.NodeStatus{Number: 2, Ready: true, Location: "fra-2.rack-03"}, Keys: keys - 14,
		Cluster:    client.ClusterStatus{Bootstrapped: true, Initialized: true, Leader: 2, Members: 5, Alive: 5, CurrentPattern: patterns[0]},
		Signatures: client.SignatureThreshold{Administrators: []string{"Alice", "Bob", "Carol"}, Sign: 2, Revoke: 2},
		Rotation:   &p.rotations[0], History: slices.Clone(p.rotations[:3]),
		Notifications: []client.Notification{{Number: 9, At: before(5 * day), Severity: "info", Text: "The master key rotation is complete"}},
	}
	p.overview.Cluster.MasterKeyAge = &client.MasterKeyAge{Since: before(5 * day), Seconds: 5 * 86400}
	p.overview.PKCS11Tokens = 2
	for i, location := range []string{"fra-1.rack-07", "fra-2.rack-03", "fra-3.rack-11", "ber-1.rack-02", "ber-2.rack-09"} {
		u := client.OverviewUnit{Number: uint32(i + 1), Role: "operational", Location: location, Enrolled: true, Alive: true, Ready: true, Leader: i == 1,
			Registers: client.Registers{Current: client.Register{State: client.RegisterValid, Pattern: patterns[0]}}}
		u.APIAddress = fmt.Sprintf("kms-%d.example.com:8443", u.Number)
		if i > 2 {
			u.Role = "recovery"
		}
		p.overview.Units = append(p.overview.Units, u)
	}
	if change != nil {
		change(&p)
	}
	return p
}

// rotation returns rotation i before the last one.
func rotation(i int, pattern string, keys uint64) client.RotationStatus {
	at := before(5*day + time.Duration(i)*31*day)
	r := client.RotationStatus{
		State: client.StateComplete, PatternAfter: pattern, Seconds: 8.9 - float64(i)/3,
		Order: &client.RotationOrder{Digest: strings.Repeat(fmt.Sprintf("%x", i+1), 64), Number: uint64(20 - i), Kind: "rotate", Generator: 4, SignedBy: []string{"Alice", "Bob"}},
		Keys: client.KeyProgress{Highest: keys, Total: keys, Rewrapped: keys, Verified: keys, Percent: 100, Classes: client.ClassProgress{
			SystemInternal: client.Progress{Done: 14, Verified: 14, Total: 14}, KMS: client.Progress{Done: keys - 14, Verified: keys - 14, Total: keys - 14}}},
	}
	for n, state := range []string{client.StatePreparing, client.StateGenerating, client.StateLoading, client.StateCommitting, client.StateRewrapping,
		client.StateVerifying, client.StateActivating, client.StateComplete} {
		r.Times = append(r.Times, client.StateTime{State: state, At: at.Add(time.Duration(n*n) * 180 * time.Millisecond)})
	}
	for n := range uint32(5) {
		r.Units = append(r.Units, client.RotationUnit{Number: n + 1, Alive: true})
		if n < 3 {
			r.Partitions.List = append(r.Partitions.List, client.Partition{Owner: n + 1, Verifier: (n+1)%3 + 1, Written: true, Verified: true, Counts: &client.KeyCounts{KMS: keys / 3}})
		}
	}
	r.Partitions.Total, r.Partitions.Verified = 3, 3
	return r
}

// rotating returns a change that opens a rotation in a state.
func rotating(state string, change func(*client.RotationStatus)) func(*picture) {
	return func(p *picture) {
		r := rotation(0, newPattern, 1_204_311)
		r.State, r.PatternBefore, r.Seconds = state, patterns[0], 5.8
		r.Order.Digest, r.Order.Number = strings.Repeat("0", 64), 21
		r.Times = nil
		for i, reached := range []string{client.StatePreparing, client.StateGenerating, client.StateLoading, client.StateCommitting, client.StateRewrapping} {
			if reached == state && state != client.StateRewrapping {
				break
			}
			r.Times = append(r.Times, client.StateTime{State: reached, At: before(5800*time.Millisecond - time.Duration(i)*150*time.Millisecond)})
		}
		if state != client.StateRewrapping {
			r.Times = append(r.Times, client.StateTime{State: state, At: before(time.Second)})
		}
		r.Keys.Rewrapped, r.Keys.Verified, r.Keys.Percent, r.Keys.KeysPerSecond = 844_120, 697_400, 64, 162_331
		r.Keys.Classes.KMS.Done, r.Keys.Classes.KMS.Verified = 844_106, 697_386
		r.Partitions.Total, r.Partitions.Verified = 48, 27
		if change != nil {
			change(&r)
		}
		p.overview.Rotation = &r
		p.overview.Service = client.ServiceStatus{BlockedOperations: []string{"create", "import", "rotate"}, Reason: "the master key is being rotated"}
		p.overview.Notifications = slices.Insert(p.overview.Notifications, 0, client.Notification{Number: 10, At: before(6 * time.Second), Text: "The master key rotation started, signed by Alice and Bob"})
		if r.PatternAfter != "" { // the new master key exists
			p.overview.Notifications = slices.Insert(p.overview.Notifications, 0, client.Notification{Number: 11, At: before(5 * time.Second), Text: "Rewrapping started"})
			for i := range p.overview.Units {
				p.overview.Units[i].Registers.New = client.Register{State: client.RegisterFullCommitted, Pattern: newPattern}
			}
		}
		p.rotations = slices.Insert(p.rotations, 0, r)
	}
}

// certificates returns five certificates of nodes, of which one expires soon, and a revoked one.
func certificates(context.Context) (all client.Certificates, _ error) {
	for i, pattern := range patterns[:5] {
		all.Nodes = append(all.Nodes, client.NodeCertificate{Node: uint32(i + 1), Certificate: client.Certificate{
			Expires: now.Add(time.Duration(12+70*i) * day), CAExpires: now.AddDate(9, 0, 0), Fingerprint: strings.Repeat(pattern, 8)}})
	}
	all.Revoked = []client.RevokedCertificate{{Fingerprint: strings.Repeat(newPattern, 8), Owner: "tumbler://operator/dora", Authority: "ca",
		RevokedAt: before(9 * day), RevokedBy: "erin"}}
	return all, nil
}

// withBackups gives two nodes a schedule. That of the second fails.
func withBackups(p *picture) {
	good := client.BackupSchedule{EverySeconds: 6 * 3600, Last: before(2 * time.Hour), Due: now.Add(4 * time.Hour), Keys: 1_204_299,
		File:   "/var/backups/tumbler/tumbler-20261217T120213Z.backup",
		Bucket: &client.BackupBucket{URL: "s3://backups/tumbler", Last: before(2 * time.Hour)}}
	bad := client.BackupSchedule{EverySeconds: 86400, Last: before(3 * day), Due: before(2 * day), Error: "no space left on device"}
	p.backups = []client.NodeBackups{{Node: 4, BackupSchedule: good}, {Node: 5, BackupSchedule: bad, Overdue: true}}
	p.overview.Unsaved = &client.Unsaved{InNoBackup: client.UnsavedKeys{Count: 12, Since: before(time.Hour)}}
}

// state is a page in one of its states. The script gets the URL.
type state struct {
	Name      string `json:"name"`
	path      string
	URL       string            `json:"url"`
	Anonymous bool              `json:"anonymous"` // nobody has signed in
	Send      map[string]string `json:"send"`      // the script fills in the open dialog with these fields, and sends it; nil: it does not
	from      string            // address from which the browser seems to call; "": its own
	change    func(*picture)
	provider  *web.OIDC
	noKMIP    bool // the node has no port for KMIP, and sees the state from before the first adapter
}

const legacyKey = "5bbe3e9b-83c1-4e6f-bd0c-2fa0f1473816"

// states are all pages in all states.
var states = []state{
	{Name: "overview", path: "/ui/"},
	{Name: "overview, rotation starts", path: "/ui/", change: rotating(client.StatePreparing, func(r *client.RotationStatus) { r.PatternAfter = "" })},
	{Name: "overview, rotating", path: "/ui/", change: rotating(client.StateRewrapping, nil)},
	{Name: "overview, paused", path: "/ui/", change: rotating(client.StateRewrapping, func(r *client.RotationStatus) {
		r.Throttle = &client.Throttle{Paused: true, By: "Dora", At: before(time.Minute)}
		r.Stall = &client.Stall{Cause: client.StallPaused, WaitsFor: "Dora, who paused it"}
	})},
	{Name: "overview, disk nearly full", path: "/ui/", change: rotating(client.StateRewrapping, func(r *client.RotationStatus) {
		r.Stall = &client.Stall{Cause: client.StallDisk, Units: []uint32{3}, WaitsFor: "free space on the disk of node 3",
			Advice: "Free up space in `data_dir`, and the rotation continues automatically"}
	})},
	{Name: "overview, approval", path: "/ui/", change: rotating(client.StateRewrapped, func(r *client.RotationStatus) {
		r.Hold = true
		r.Stall = &client.Stall{Cause: client.StallActivation, WaitsFor: "an administrator to activate the new master key"}
		r.Keys = rotation(0, "", r.Keys.Total).Keys
	})},
	{Name: "overview, blocked", path: "/ui/", change: rotating(client.StateBlocked, func(r *client.RotationStatus) {
		r.Stall = &client.Stall{Cause: client.StallBlocked, WaitsFor: "a decision about keys that cannot be decrypted"}
		r.SuspectBlobs = []client.SuspectBlob{{Number: 7, Key: legacyKey, KeyName: "legacy-import-2019", Class: "KMS", Units: []uint32{1, 2, 3}},
			{Number: 9, Key: keyID(99), Class: "EP11", Purpose: `an object of the PKCS #11 token "web"`, Units: []uint32{1, 2, 3}}}
	})},
	{Name: "overview, needs attention", path: "/ui/", change: func(p *picture) {
		p.overview.History[1].Keys.Quarantined = 1
		p.overview.Warnings = []string{"the last scheduled backup of node 5 failed, and the node will try again: no space left on device",
			"some managed keys stay out of sync with their keystores (1): `tumbler key show KEY` says why"}
		p.overview.Notifications = slices.Insert(p.overview.Notifications, 0,
			client.Notification{Number: 10, At: before(day), Severity: "warning", Text: "The master key rotation was cancelled"})
	}},
	{Name: "overview, cancelling", path: "/ui/", change: rotating(client.StateCancelling, nil)},
	{Name: "overview, key parts", path: "/ui/", change: func(p *picture) {
		rotating(client.StateLoading, func(r *client.RotationStatus) { r.Order.KeyParts, r.Order.Generator, r.PatternAfter = 3, 0, "" })(p)
		p.overview.Rotation.Stall = &client.Stall{Cause: client.StallKeyParts}
		for i := range p.overview.Units {
			p.overview.Units[i].KeyParts = []client.KeyPart{{Number: 1, Custodian: "Alice"}}
		}
	}},
	{Name: "overview, unit down", path: "/ui/", change: func(p *picture) {
		u := &p.overview.Units[2]
		u.Alive, u.Ready, u.Fenced, p.overview.Cluster.Alive = false, false, true, 4
		u.StartCommand = "sudo systemctl start tumbler"
		p.overview.Warnings = []string{"node 4 has no new backup: its last good one was made at " + before(3*day).Format(time.RFC3339)}
		for n := range uint64(8) {
			p.overview.Notifications = append(p.overview.Notifications, client.Notification{Number: 8 - n, At: before(6 * day), Text: "Rewrapping started"})
		}
		u.Registers = client.Registers{New: client.Register{State: client.RegisterFullCommitted, Pattern: patterns[0]}, Current: client.Register{State: client.RegisterValid, Pattern: patterns[1]}}
		p.overview.Notifications = slices.Insert(p.overview.Notifications, 0,
			client.Notification{Number: 10, At: before(4 * time.Minute), Severity: "error", Text: "Crypto unit 3 did not respond and was fenced"})
	}},
	{Name: "overview, unit not enrolled", path: "/ui/", change: func(p *picture) {
		p.overview.Units = append(p.overview.Units, client.OverviewUnit{Number: 6, Role: "operational", Location: "eu-de.zone-1.01.01", Alive: true, NotReady: "the crypto unit is not enrolled"})
	}},
	{Name: "overview, sites", path: "/ui/", change: func(p *picture) {
		p.overview.Sites = &client.Sites{
			Policy: client.SitePolicy{Leader: "fra", SecondSite: client.SecondSitePreferred},
			Link:   &client.SiteLink{State: client.SiteLinkDown, Since: before(time.Hour), Unconfirmed: 1204},
			List: []client.Site{
				{Name: "ber", Nodes: []uint32{4, 5}, RoundTripSeconds: 0.012,
					IfLost: client.SiteLoss{Serves: "yes", Keys: "yes", MasterKey: "yes", RetiredKeys: "no", RecoveryUnit: "no"}},
				{Name: "fra", Nodes: []uint32{1, 2, 3},
					IfLost: client.SiteLoss{Serves: "no", Keys: "no", MasterKey: "yes", RetiredKeys: "unknown", RecoveryUnit: "yes"}},
			}}
	}},
	{Name: "overview, no leader", path: "/ui/", change: func(p *picture) {
		p.overview.Cluster.Leader, p.overview.Cluster.Alive = 0, 2
		for i := range p.overview.Units {
			p.overview.Units[i].Leader, p.overview.Units[i].Alive = false, i < 2
		}
		p.overview.Warnings = []string{"This node has not heard from a leader for 12 s, so this page may be out of date"}
	}},
	{Name: "overview, empty", path: "/ui/", Anonymous: true, change: func(p *picture) {
		p.overview.Cluster.Initialized, p.overview.Rotation, p.overview.History, p.overview.Notifications, p.overview.Keys = false, nil, nil, nil, 0
		for i := range p.overview.Units {
			p.overview.Units[i].Registers, p.overview.Units[i].Enrolled = client.Registers{}, false
		}
	}},
	{Name: "overview, new node", path: "/ui/", Anonymous: true, change: func(p *picture) {
		p.overview = client.Overview{Node: client.NodeStatus{Number: 1, NotReady: "it waits for `tumbler cluster bootstrap` or `tumbler cluster join`"}}
	}},
	{Name: "keys", path: "/ui/keys"},
	{Name: "keys, nothing found", path: "/ui/keys?q=nothing"},
	{Name: "keys, rotating", path: "/ui/keys?q=orders", change: rotating(client.StateRewrapping, nil)},
	{Name: "key", path: "/ui/keys/" + legacyKey},
	{Name: "key, long name", path: "/ui/keys/" + keyID(5)},
	{Name: "key, rotating", path: "/ui/keys/" + legacyKey, change: rotating(client.StateRewrapping, nil)},
	{Name: "key, delete", path: "/ui/keys/" + legacyKey + "?open=delete"},
	{Name: "key, deleted", path: "/ui/keys/" + keyID(8)},
	{Name: "key, registrations", path: "/ui/keys/" + keyID(1)},
	{Name: "key, forced deletion", path: "/ui/keys/" + keyID(2) + "?open=delete"},
	{Name: "key, set for deletion", path: "/ui/keys/" + keyID(3)},
	{Name: "key, suspended", path: "/ui/keys/" + keyID(6)},
	{Name: "key rings", path: "/ui/key-rings"},
	{Name: "key rings, limits", path: "/ui/key-rings?q=default&open=ring-limits"},
	{Name: "registrations", path: "/ui/registrations"},
	{Name: "instance", path: "/ui/instance"},
	{Name: "instance, key access", path: "/ui/instance?open=key-access"},
	{Name: "instance, allowed IP", path: "/ui/instance?open=allowed-ip"},
	{Name: "instance, import token", path: "/ui/instance?open=retrieve-token", Send: map[string]string{}},
	{Name: "keys, rejected form", path: "/ui/keys?open=create", Send: map[string]string{"name": "orders-ap", "payload": "AAAA", "months": "3"}},
	{Name: "vault", path: "{vault}"},
	{Name: "vault, out of sync", path: "/ui/out-of-sync"},
	{Name: "vault, managed key", path: "{managed key}"},
	{Name: "vault, template", path: "{vault}/templates?open=add-template"},
	{Name: "vault, approvals", path: "{vault}/approvals"},
	{Name: "PKCS 11 tokens", path: "/ui/pkcs11"},
	{Name: "PKCS 11 token, locked", path: "/ui/pkcs11/web"},
	{Name: "KMIP, empty and off", path: "/ui/kmip", noKMIP: true},
	{Name: "KMIP adapters", path: "/ui/kmip", change: withKMIP},
	{Name: "KMIP adapter, root key disabled", path: "/ui/kmip/vsphere", change: withKMIP},
	{Name: "KMIP adapter, destroyed objects", path: "/ui/kmip/vsphere?state=destroyed", change: withKMIP},
	{Name: "KMIP adapter, delete object", path: "/ui/kmip/vsphere?q=vm-orders&open=delete-object", change: withKMIP},
	{Name: "access, API keys", path: "/ui/api-keys"},
	{Name: "access, secret", path: "/ui/api-keys?open=create-api-key", Send: map[string]string{"name": "reports"}},
	{Name: "access, sign-in rules", path: "/ui/sign-in-rules"},
	{Name: "access, sessions", path: "/ui/sessions"},
	{Name: "audit log", path: "/ui/audit?since=2026-12-01T00:00"},
	{Name: "network not allowed", path: "/ui/keys", from: "192.0.2.7:1234"},
	{Name: "rotations", path: "/ui/rotations", change: func(p *picture) {
		p.rotations[1].State, p.rotations[2].Keys.Quarantined, p.rotations[6].Order.Kind = client.StateCancelled, 1, "init"
	}},
	{Name: "certificates", path: "/ui/certificates"},
	{Name: "backups", path: "/ui/backups", change: withBackups},
	{Name: "rotations, rotating", path: "/ui/rotations", change: rotating(client.StateRewrapping, nil)},
	{Name: "sign in", path: "/ui/signin", Anonymous: true},
	{Name: "sign in, OpenID", path: "/ui/signin", Anonymous: true, provider: &web.OIDC{Name: "Acme"}},
	{Name: "sign in again", path: "/ui/signin?ended=1", Anonymous: true},
	{Name: "error", path: "/ui/nothing"},
}

func keyID(i int) string { return fmt.Sprintf("00000000-0000-4000-8000-%012d", i) }

// TestEveryPage checks every page in each of its states: on a phone and on a large screen, light
// and dark, with the keyboard alone, and with axe.
func TestEveryPage(t *testing.T) {
	level.CI(t)
	c := testcluster.New(t, testcluster.Options{})
	clock := before(4 * time.Minute)
	c.Now = func() time.Time { return clock }
	log, _ := audittest.Open(t)
	node := services.New(t, c.Nodes[0], services.Config{
		KMS:          kms.Config{Auditor: rest.Auditor{}},
		Orchestrator: orchestrator.Config{Wait: time.Minute},
	})
	service, vaults := node.KMS, node.Orchestrator
	ctx, caller := createKeys(t, service, log, c.APIKey)
	paths := createVault(ctx, t, vaults, caller)
	createAccess(ctx, t, service, caller)
	testtoken.New(t, c, "web").AddKeys().Guess(10)
	testtoken.New(t, c, "code-signing").Guess(1)
	withoutAdapters := freeze(t, c)
	createAdapters(ctx, t, service, caller)
	clock = now
	only := regexp.MustCompile(*onlyStates)
	all := slices.DeleteFunc(slices.Clone(states), func(s state) bool { return s.Name != "overview" && !only.MatchString(s.Name) }) // the script signs in there
	for i, s := range all {
		shown := newPicture(s.change)
		config := web.Config{Service: service, Orchestrator: vaults, Cluster: shown, Audit: log, Status: shown.status,
			Certificates: certificates, SearchAudit: searchAudit, KMIPAddress: "kms-2.example.com:5696",
			Instance: testcluster.InstanceID.String(), Now: c.Now, OIDC: s.provider}
		if s.noKMIP {
			config.Service, config.KMIPAddress = withoutAdapters, ""
		}
		pages, err := web.New(config)
		if err != nil {
			t.Fatal(err)
		}
		server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r.RemoteAddr = cmp.Or(s.from, r.RemoteAddr)
			pages.ServeHTTP(w, r)
		}))
		server.EnableHTTP2 = true
		server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError) // Chromium rejects the certificate once before it ignores it
		server.StartTLS()
		t.Cleanup(server.Close)
		t.Cleanup(pages.Close)
		all[i].URL = server.URL + paths.Replace(s.path)
	}
	runScript(t, "states.js", functions{"states": func(...string) any { return map[string]any{"states": all, "apiKey": c.APIKey} }})
}

// createKeys creates what the pages of keys, key rings and the instance show. It returns how it has
// called the service.
func createKeys(t *testing.T, service *kms.Service, log *audit.Log, apiKey string) (context.Context, kms.Caller) {
	t.Helper()
	ctx := audit.WithCall(t.Context(), log.Begin("test", "", ""))
	token, err := service.IssueToken(ctx, apiKey, kms.Caller{})
	if err != nil {
		t.Fatal(err)
	}
	caller := kms.Caller{Token: token.AccessToken, Instance: testcluster.InstanceID.String(), RemoteAddr: "127.0.0.1:1234"}
	var keys []kms.BulkKey
	for i, name := range []string{"orders-eu", "orders-us", "ledger-signing", "legacy-import-2019", "backup" + strings.Repeat("x", 84)} {
		keys = append(keys, kms.BulkKey{ID: keyID(i + 1), NewKey: kms.NewKey{Name: name, Extractable: i == 4}})
	}
	keys[3].ID, keys[3].Aliases, keys[3].Payload = legacyKey, []string{"legacy"}, make([]byte, 32)
	for i := range 30 {
		keys = append(keys, kms.BulkKey{ID: keyID(i + 6), NewKey: kms.NewKey{Name: fmt.Sprintf("tenant-%04d", i+7)}})
	}
	if _, err := service.CreateMany(ctx, caller, keys); err != nil {
		t.Fatal(err)
	}
	errorOf := func(_ any, err error) error { return err }
	register := func(key int, name, description string, prevent bool) error {
		return errorOf(service.CreateRegistration(ctx, caller, keyID(key),
			kms.NewRegistration{Resource: "crn:v1:example:private:postgres:eu:::database:" + name, Description: description, PreventKeyDeletion: prevent}))
	}
	quarterly, access := &kms.PolicyChange[int]{Enabled: true, Value: new(3)}, kms.KeyAccess{CreateRootKey: true, CreateStandardKey: true, ImportRootKey: true}
	longRing := "archive" + strings.Repeat("x", 93)
	if err := errors.Join(
		errorOf(service.Delete(ctx, caller, keyID(8), false)),
		service.CreateKeyRing(ctx, caller, "payments"), service.CreateKeyRing(ctx, caller, "platform"), service.CreateKeyRing(ctx, caller, longRing),
		errorOf(service.SetKeyRing(ctx, caller, keyID(1), "payments")), errorOf(service.SetKeyRing(ctx, caller, keyID(5), longRing)),
		errorOf(service.CreateAlias(ctx, caller, keyID(1), "orders")), errorOf(service.CreateAlias(ctx, caller, keyID(1), "orders-current")),
		errorOf(service.SetKeyPolicies(ctx, caller, keyID(1), kms.KeyPolicyChanges{Rotation: quarterly})),
		register(1, "orders-2025", "Orders of last year", false), service.Rotate(ctx, caller, keyID(1), nil, nil), register(1, "orders", "", true),
		register(2, "orders-us", "", false),
		errorOf(service.SetKeyPolicies(ctx, caller, keyID(3), kms.KeyPolicyChanges{DualAuthDelete: new(true)})), service.SetKeyForDeletion(ctx, caller, keyID(3)),
		service.Disable(ctx, caller, keyID(6)),
		errorOf(service.CreateImportToken(ctx, caller, time.Hour, 10)),
		service.SetInstancePolicies(ctx, caller, kms.InstancePolicyChanges{KeyPolicyChanges: kms.KeyPolicyChanges{Rotation: quarterly},
			KeyCreateImportAccess: &kms.PolicyChange[kms.KeyAccess]{Enabled: true, Value: &access},
			AllowedIP:             &kms.PolicyChange[[]string]{Enabled: true, Value: &[]string{"10.20.0.0/16", "127.0.0.1", "::1"}}}),
	); err != nil {
		t.Fatal(err)
	}
	return ctx, caller
}

// createVault creates a vault with a key that is out of sync, and a change that waits. paths
// replaces {vault} and {managed key} with the paths of their pages.
func createVault(ctx context.Context, t *testing.T, vaults *orchestrator.Service, caller kms.Caller) (paths *strings.Replacer) {
	t.Helper()
	stop := services.Distribute(t, vaults)
	defer stop()
	change := func(action kms.Action, id, name string, r orchestrator.Request) orchestrator.Result {
		t.Helper()
		r.Action, r.ID, r.Name, r.ETag = action, id, &name, "*"
		result, err := vaults.Change(ctx, caller, r)
		if err != nil && !errors.Is(err, orchestrator.ErrNeedsApproval) {
			t.Fatal(err)
		}
		return result
	}
	vault := kms.FormatID(change(kms.ActionCreateVault, "", "Payments", orchestrator.Request{}).Vault.ID)
	var targets []orchestrator.Target
	for _, one := range []struct{ name, ring, scheme string }{{"Tumbler, payments", "payments", ""}, {"Tumbler, platform", "platform", "platform-<label>"}} {
		change(kms.ActionCreateKeystore, vault, one.name, orchestrator.Request{Keystore: orchestrator.KeystoreFields{
			Type: keystore.TypeKMS, Variant: keystore.VariantInternal, KeyRing: &one.ring, Groups: &[]string{one.ring}}})
		targets = append(targets, orchestrator.Target{Type: keystore.TypeKMS, Group: one.ring, NamingScheme: one.scheme})
		change(kms.ActionCreateTemplate, vault, one.ring, orchestrator.Request{Template: orchestrator.TemplateFields{Targets: &targets}})
	}
	var key string
	for _, one := range [][2]string{{"card-tokens", "payments"}, {"refunds", "platform"}, {"payouts", "platform"}, {"legacy", "platform"}} { // a root key has the alias legacy
		key = kms.FormatID(change(kms.ActionCreateManagedKey, vault, one[0], orchestrator.Request{Key: orchestrator.KeyFields{Template: one[1]}}).Key.ID)
	}
	change(kms.ActionUpdateVault, vault, "Payments", orchestrator.Request{Vault: orchestrator.VaultFields{DualControl: new(true)}})
	change(kms.ActionDeactivateManagedKey, key, "", orchestrator.Request{})
	return strings.NewReplacer("{vault}", "/ui/vaults/"+vault, "{managed key}", "/ui/managed-keys/"+key)
}
