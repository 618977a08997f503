package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"tumbler/api/web"
	ck "tumbler/cryptoki"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
)

// Patterns for the things in an answer.
const (
	aTeamKey     = `team-key-\d+`
	aDisabledKey = `third-key-\d+`
	aBenchKey    = `bench-\d+`
	aRecord      = `record-\d+`
	aName        = `"name":"[^"]+"`
)

func (g *growth) measureLists(ctx context.Context) error {
	if err := g.needBoth(ctx, g.keys, g.records); err != nil {
		return err
	}
	if err := steps(ctx, g.small.settle, g.small.walk, g.large.settle, g.large.walk); err != nil {
		return err
	}
	return g.compare(ctx, listGoal, (*subject).lists)
}

// walk checks that the pages of the list have each key once. It keeps the last cursor whose page
// has at least shortPage keys.
func (s *subject) walk(ctx context.Context) error {
	count, last := 0, ""
	for cursor := "start"; cursor != ""; {
		var page struct {
			Metadata  struct{ NextCursor string }
			Resources []struct{ ID string }
		}
		address := fmt.Sprintf("%s/api/v2/keys?limit=%d&cursor=%s", s.manager.browser.node, min(s.keys, 5000), url.QueryEscape(cursor))
		if err := s.manager.poster.send(ctx, http.MethodGet, address, "", &page); err != nil {
			return err
		}
		for _, key := range page.Resources {
			if key.ID <= last {
				return fmt.Errorf("the list has key %s after key %s", key.ID, last)
			}
			count, last = count+1, key.ID
		}
		if len(page.Resources) >= shortPage {
			s.lastCursor = cursor
		}
		cursor = page.Metadata.NextCursor
	}
	return checkCount("keys on all pages", count, s.allKeys(), nil)
}

func inState(s kmip.State) ttlv.Item { return kmipclient.Attribute("State", ttlv.Enum(0, s)) }

// lists returns calls whose answers do not grow with the cluster.
func (s *subject) lists() []probe {
	all, team := s.manager, s.team
	const keys, ten = "/api/v2/keys", "/api/v2/keys?limit=10"
	managed := "/api/v4/managed_keys?limit=10&vault.id=" + s.Vault
	probes := []probe{
		{"/api/v2: a team's keys", team.get(keys, teamKeys, aTeamKey)},
		{"/api/v2: a team's count", team.countKeys("", teamKeys)},
		{"/api/v2: a team's search", team.get(keys+"?search=key-7", 1, aName)},
		{"/api/v2: the count of all keys", all.countKeys("", s.allKeys())},
		{"/api/v2: a count by state", all.countKeys("?state=2", shortPage)},
		{"/api/v2: a list by state", all.get(keys+"?state=2", shortPage, aDisabledKey)},
		{"/api/v2: the first page", all.get(ten, shortPage, aName)},
		{"/api/v2: ten sorted by name", all.get(ten+"&sort=-name", shortPage, aDisabledKey)},
		{"/api/v2: ten sorted by creation", all.get(ten+"&sort=creationDate", shortPage, aTeamKey)},
		{"/api/v2: an exact name", all.get(keys+"?search=exact:bench-1", 1, aName)},
		{"/api/v2: ten KMIP objects", all.get("/api/v2/kmip_adapters/bench/kmip_objects?limit=10", shortPage, aRecord)},
		{"/api/v2: ten PKCS #11 objects", all.get("/api/v2/pkcs11/tokens/bench?limit=10", shortPage, aRecord)},
		{"transit: a team's keys", team.get("/v1/transit/keys?list=true", teamKeys, aTeamKey)},
		{"/api/v4: ten managed keys", all.get(managed, shortPage, aRecord)},
		{"/api/v4: their count", all.get(managed, 1, fmt.Sprintf(`"total_count":%d\b`, s.records))},
		{"/api/v4: a label", all.get(managed+"&label=record-7", 1, aRecord)},
		{"web: a team's keys", team.get("/ui/keys", teamKeys, aTeamKey)},
		{"web: a list by state", all.get("/ui/keys?state=suspended", shortPage, aDisabledKey)},
		{"web: the first page", all.get("/ui/keys", some, aBenchKey)},
		{"web: key rings", all.get("/ui/key-rings", 1, thirdRing)},
		{"web: a vault", all.get("/ui/vaults/"+s.Vault, some, aRecord)},
		{"KMIP: Locate a name", all.locate(1, kmipclient.Name(recordName(7)))},
		{"KMIP: Locate ten", all.locate(shortPage, ttlv.Integer(ttlv.MaximumItems, shortPage))},
		{"KMIP: Locate ten in a state", all.locate(shortPage, ttlv.Integer(ttlv.MaximumItems, shortPage), inState(kmip.PreActive))},
		{"KMIP: Locate a state that none has", all.locate(0, inState(kmip.Compromised))},
		{"PKCS #11: find a label", all.findObjects(1, ck.Template{ck.CKA_LABEL: []byte(recordName(7))})},
		{"command line: a team's keys", team.command("kms key list --output json", teamKeys, `"name": "`+aTeamKey)},
		{"command line: a key by its name", all.command("kms key show bench-1", some, `bench-1\b`)},
		{"command line: a managed key by its label", all.command("key show record-7", some, "record-7")},
	}
	if s.lastCursor != "" {
		probes = append(probes, probe{"/api/v2: the last page", all.get(ten+"&cursor="+url.QueryEscape(s.lastCursor), shortPage, aName)})
	}
	return probes
}

// measureHuge runs each listing command and each web page once. None may fail.
func (g *growth) measureHuge(ctx context.Context) error {
	if err := errors.Join(g.endClusters(), g.needLarge(ctx, g.hugeKeys, g.records)); err != nil {
		return err
	}
	s := g.large
	s.patience = g.hugePatience
	measure := func(probes func() []probe) func(context.Context) error {
		return func(ctx context.Context) error {
			for _, p := range probes() {
				began := time.Now()
				used, err := s.cost(ctx, p, 0)
				row := growthRow{Name: p.name, ClientMiB: s.clientMiB, Note: fmt.Sprintf("took %.2f s", time.Since(began).Seconds())}
				if row.note(0, used, err); err != nil || time.Since(began) > 10*time.Second {
					fmt.Println(row.Name+":", row.Note, row.Failure) // the table comes much later
				}
				if err := cmp.Or(ctx.Err(), g.add(row)); err != nil {
					return err
				}
			}
			return nil
		}
	}
	// As after a real break-in, the work on all keys begins while the nodes still renew the tags.
	onAllKeys := func() (probes []probe) {
		for _, j := range s.jobs(0) {
			probes = append(probes, j.probe)
		}
		return probes
	}
	return steps(ctx, s.settle, measure(s.lists), measure(s.pages), measure(s.listingCommands),
		s.once("generated", s.generateKeys), s.once("break-in", s.breakIn), measure(onAllKeys))
}

// pages returns every web page, but those about one rotation and the stream of events.
func (s *subject) pages() (probes []probe) {
	ids := strings.NewReplacer("{$}", "", "{key}", s.KeysOfTeam[0], "{token}", s.Token, "vaults/{id}", "vaults/"+s.Vault, "kmip/{id}", "kmip/"+s.Adapter,
		"keystores/{id}", "keystores/"+s.Keystore, "templates/{id}", "templates/"+s.Template, "managed-keys/{id}", "managed-keys/"+s.ManagedKey)
	paths := []string{"/ui/keys?q=bench", "/ui/keys?q=nothing", "/ui/keys?state=destroyed&q=bench-7"}
	for _, r := range web.Routes() {
		if r.Method == http.MethodGet && r.Path != "/ui/events" && !strings.Contains(r.Path, "{order}") {
			paths = append(paths, r.Path)
		}
	}
	for _, path := range paths {
		probes = append(probes, probe{"web: " + path, s.manager.get(ids.Replace(path), 1, "</html>")})
	}
	return probes
}

// listingCommands returns the commands that list or count what a cluster stores.
func (s *subject) listingCommands() (probes []probe) {
	const anything = "."
	for _, c := range [][2]string{
		{"kms key list", aBenchKey}, {"kms key list --all", aBenchKey}, {"kms key list --key-ring team", aTeamKey},
		{"kms key list --filter state=2", aDisabledKey}, {"kms key list --search eam-key-7", "team-key-7"},
		{"kms key versions bench-1", anything}, {"kms key-ring list", thirdRing}, {"kms registration list", anything},
		{"kms apikey list", "team-manager"}, {"kms issuer list", anything}, {"kms sign-in-rule list", anything}, {"kms token list", anything},
		{"kms mechanisms check", anything}, {"migrate status", anything},
		{"vault list", "bench"}, {"vault show bench", "bench"}, {"vault approvals", anything}, {"keystore list", "bench"},
		{"template list", "bench"}, {"key list", aRecord},
		{"kmip adapter list", "bench"}, {"kmip client list --adapter bench", "bench"}, {"kmip object list --adapter bench", aRecord},
		{"pkcs11 token list", "bench"}, {"pkcs11 token show bench", aRecord},
		{"cluster status", anything}, {"cluster members", anything}, {"cluster token list", anything}, {"cluster upgrade status", anything},
		{"cluster backup list", anything}, {"notifications list", anything},
		{"tke order list", anything}, {"tke retired-key list", anything}, {"tke rotation history", anything},
	} {
		probes = append(probes, probe{"tumbler " + c[0], s.manager.command(c[0], some, c[1])})
	}
	return probes
}
