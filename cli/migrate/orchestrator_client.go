package migrate

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/remote/kmsclient"
	"tumbler/keystore/endpoint"
	service "tumbler/kms"
)

const (
	envFromOrchestrator = "TUMBLER_FROM_ORCHESTRATOR"

	recordsInPage = 1000    // the most that /api/v4 allows
	maxRecords    = 200_000 // in one list
)

// oldRecord is what all resources of /api/v4 have. The types of this file have only the fields that
// a move needs, since the vendor's documents and client disagree about the types of others.
type oldRecord struct {
	ID, Name, Description string
	Vault                 client.Reference
}

func (r oldRecord) record() oldRecord { return r }

type oldVault struct {
	oldRecord
	DualControl bool `json:"dual_control"`
}

type oldKeystore struct {
	oldRecord
	client.KeystoreConnection
	Groups []string
	Proxy  string `json:"tls_proxy"`
}

type oldTemplate struct {
	oldRecord
	State        string
	NamingScheme string `json:"naming_scheme"`
	Key          client.TemplateKey
	Keystores    []client.TemplateTarget
}

type oldManagedKey struct {
	oldRecord
	Label, State, Algorithm string
	Rotation                string           `json:"rotation_period"`
	Copies                  []client.KeyCopy `json:"status_in_keystores"`
}

// oldOrchestrator reads a service with /api/v4, and holds what it has read.
type oldOrchestrator struct {
	kms     *oldService
	client  *kmsclient.Client
	address string

	vaults    []oldVault
	keystores []oldKeystore
	templates []oldTemplate
	keys      []oldManagedKey
	rootKeys  map[string]oldKey // of /api/v2, by their ids
}

func newOldOrchestrator(i *command.Invocation, kms *oldService) (o *oldOrchestrator, err error) {
	o = &oldOrchestrator{kms: kms, address: cmp.Or(i.String("from-orchestrator", envFromOrchestrator), kms.settings.Endpoint)}
	if o.client, err = kms.client.Orchestrator(endpoint.Policy{PlainHTTPOnLoopback: true}, o.address); err != nil {
		return nil, i.UsageErrorf("%s", kmsclient.DescribeOld(err))
	}
	return o, nil
}

var errNoOrchestrator = errors.New("no orchestrator answers at this address. If the instance has one, " +
	"give its own endpoint with --from-orchestrator URL, or set " + envFromOrchestrator)

// get is the only call of /api/v4, so nothing changes there.
func (o *oldOrchestrator) get(ctx context.Context, what, path, vault string, result any) error {
	if err := o.client.Call(ctx, kmsclient.Request{What: what, Method: http.MethodGet, Path: path, Vault: vault}, result); err != nil {
		return oldError{err}
	}
	return nil
}

// read reads all of the orchestrator. It names every state, since a list may leave some out by
// default. It leaves out shadow templates: each describes one key, and no user has made it.
func (o *oldOrchestrator) read(ctx context.Context, i *command.Invocation) (err error) {
	defer i.Busy("Reading the orchestrator")()
	if o.vaults, err = listRecords[oldVault](ctx, o, "vaults", ""); err != nil {
		return err
	}
	if o.keystores, err = listRecords[oldKeystore](ctx, o, "keystores", ""); err != nil {
		return err
	}
	if o.templates, err = listRecords[oldTemplate](ctx, o, "templates", "&state=archived,unarchived&type%5B%5D=user_defined,system"); err != nil {
		return err
	}
	const states = "&state=pre_activation,active,deactivated,destroyed,compromised,destroyed_compromised"
	if o.keys, err = listRecords[oldManagedKey](ctx, o, "managed_keys", states); err != nil {
		return err
	}
	for n, k := range o.keys {
		if k.Copies != nil {
			continue
		}
		if err := o.get(ctx, "reading the keystores of a key", "/managed_keys/"+k.ID+"/status_in_keystores", k.Vault.ID, &o.keys[n]); err != nil {
			return err
		}
	}
	all, err := o.kms.keys(ctx)
	o.rootKeys = map[string]oldKey{}
	for _, k := range all {
		if !k.Extractable && k.State != client.KeyDestroyed {
			o.rootKeys[k.ID] = k
		}
	}
	return err
}

// listRecords returns a whole list. Pages are positions, so it begins again if the list has moved:
// each page must begin with the last record of the one before, and the total must fit.
func listRecords[T interface{ record() oldRecord }](ctx context.Context, o *oldOrchestrator, name, filter string) ([]T, error) {
	for range maxListings {
		var all []T
		for known := map[string]bool{}; ; {
			before := len(all)
			page, total, err := pageOfRecords[T](ctx, o, name, fmt.Sprintf("limit=%d&offset=%d%s", recordsInPage, max(0, before-1), filter))
			if before == 0 && (len(page) < total || kmsclient.RefusalIn(err).Status == http.StatusBadRequest) { // the list is long
				if whole, ok, err := recordsWithCursors[T](ctx, o, name, filter); ok || err != nil {
					return whole, err
				}
			}
			if err != nil {
				return nil, err
			}
			if before > 0 && (len(page) == 0 || page[0].record().ID != all[before-1].record().ID) {
				break
			}
			for _, r := range page {
				if id := r.record().ID; !known[id] {
					known[id], all = true, append(all, r)
				}
			}
			if len(all) == total {
				return all, nil
			}
			if len(all) == before || len(all) > total {
				break
			}
		}
	}
	return nil, fmt.Errorf("in the old service, the pages of the %s do not fit together. If programs keep changing them, pause those", name)
}

// recordsWithCursors is like getWithCursors for a list of the orchestrator with several pages.
func recordsWithCursors[T interface{ record() oldRecord }](ctx context.Context, o *oldOrchestrator, name, filter string) (all []T, ok bool, err error) {
	known := map[string]bool{}
	for cursor, pages := "start", 0; cursor != ""; pages++ {
		var answer map[string]json.RawMessage
		path := fmt.Sprintf("/%s?limit=%d&cursor=%s%s", name, recordsInPage, url.QueryEscape(cursor), filter)
		err := o.get(ctx, "listing the "+name, path, "", &answer)
		if err != nil && kmsclient.RefusalIn(err).Status == 0 {
			return nil, false, err
		}
		var next string
		_ = json.Unmarshal(answer["next_cursor"], &next) // the last page has none
		if err != nil || pages == 0 && next == "" || next == cursor {
			return nil, false, nil
		}
		page, err := recordsIn[T](answer, name)
		if err != nil {
			return nil, false, err
		}
		for _, r := range page {
			if id := r.record().ID; !known[id] {
				known[id], all = true, append(all, r)
			}
		}
		if cursor = next; max(len(all), pages) > maxRecords {
			return nil, false, fmt.Errorf("the old service has more than the %d %s that this command reads", maxRecords, name)
		}
	}
	return all, true, nil
}

func pageOfRecords[T interface{ record() oldRecord }](ctx context.Context, o *oldOrchestrator, name, query string) (page []T, total int, err error) {
	var answer map[string]json.RawMessage
	switch err := o.get(ctx, "listing the "+name, "/"+name+"?"+query, "", &answer); {
	case err != nil && !isUnknownCall(err) && !errors.Is(err, kmsclient.ErrOtherService):
		return nil, 0, err
	case json.Unmarshal(answer["total_count"], &total) != nil:
		return nil, 0, fmt.Errorf("%s: %w", o.address, errNoOrchestrator)
	case total > maxRecords:
		return nil, 0, fmt.Errorf("the old service has %d %s, and this command reads at most %d", total, name, maxRecords)
	}
	page, err = recordsIn[T](answer, name)
	return page, total, err
}

// recordsIn returns the list with this name in an answer.
func recordsIn[T interface{ record() oldRecord }](answer map[string]json.RawMessage, name string) (page []T, _ error) {
	if err := json.Unmarshal(answer[name], &page); err != nil {
		return nil, fmt.Errorf("in the old service, the list of %s has an unknown form: %w", name, err)
	}
	if slices.ContainsFunc(page, func(r T) bool { _, isID := service.ParseID(r.record().ID); return !isID }) {
		return nil, fmt.Errorf("in the old service, one of the %s has an id that is no UUID", name)
	}
	return page, nil
}
