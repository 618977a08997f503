package managedkeys

import (
	"cmp"
	"context"
	"crypto/sha256"
	"maps"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/service/listing"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// v4AssociatedResource is a registration with the copy of a managed key in an internal keystore.
type v4AssociatedResource struct {
	ID           string              `json:"id"`
	Name         string              `json:"name"`
	Type         string              `json:"type" enum:"com_ibm_cloud_kms_registration"`
	Vault        v4Reference         `json:"vault"`
	Key          v4KeyReference      `json:"managed_key"`
	Keystore     v4KeystoreReference `json:"referenced_keystore"`
	KeyID        string              `json:"key_id_in_keystore"`
	Registration v4Registration      `json:"com_ibm_cloud_kms_registration"`
}

type v4KeyReference struct {
	ID    string `json:"id"`
	Label string `json:"label"`
	Href  string `json:"href"`
}

type v4Registration struct {
	CRN              string `json:"crn"`
	Description      string `json:"description"`
	PreventsDeletion bool   `json:"prevents_key_deletion"`
	Service          string `json:"service_name"`
	ServiceInstance  string `json:"service_instance_name"`
}

// resourceID returns an id that is always the same for a registration, which has none of its own.
func resourceID(r orchestrator.Resource) string {
	sum := sha256.Sum256([]byte(r.KeyID + r.Resource))
	return kms.FormatID(fsm.ID(sum[:len(fsm.ID{})]))
}

func toV4Resource(r orchestrator.Resource) v4AssociatedResource {
	const service, instance = 4, 7 // positions in a CRN
	parts := append(strings.Split(r.Resource, ":"), make([]string, instance)...)
	key := toV4Reference("managed_keys", r.Key.ID, r.Key.Name)
	return v4AssociatedResource{
		resourceID(r), r.Resource, "com_ibm_cloud_kms_registration", vaultOf(&r.Key.Entry), v4KeyReference{key.ID, key.Name, key.Href},
		toV4KeystoreReference(r.Copy.Store), r.KeyID, v4Registration{r.Resource, r.Description, r.PreventKeyDeletion, parts[service], parts[instance]},
	}
}

type v4AssociatedResourceList struct {
	v4Page
	Resources []v4AssociatedResource `json:"associated_resources"`
}

func toV4ResourceList(page v4Page, rows []orchestrator.Resource) *v4AssociatedResourceList {
	return &v4AssociatedResourceList{page, mapSlice(rows, toV4Resource)}
}

var resourceColumns = []column[orchestrator.Resource]{
	textColumn("id", sortOnly, resourceID),
	textColumn("name", sortOnly, func(r orchestrator.Resource) string { return r.Resource }),
	textColumn("managed_key.label", sortOnly, func(r orchestrator.Resource) string { return r.Key.Name }),
	textColumn("referenced_keystore.name", sortOnly, func(r orchestrator.Resource) string { return r.Copy.Store.Name }),
}

func (s *server) listResourcesOfKey(ctx context.Context, r route.Request) ([]orchestrator.Resource, error) {
	key, err := s.orchestrator.Key(ctx, r.Caller, r.PathValue("id"))
	if err != nil {
		return nil, err
	}
	return s.orchestrator.Resources(ctx, r.Caller, key)
}

type resourcePage = listing.Page[orchestrator.Resource]

func (s *server) listResourcesInKeystore(ctx context.Context, r route.Request, q listing.Query[orchestrator.Resource]) (resourcePage, error) {
	store, err := s.orchestrator.Keystore(ctx, r.Caller, r.PathValue("id"))
	switch {
	case err != nil || !store.Connection.IsInternal(): // other keystores are not asked
		return resourcePage{HasTotal: true}, err
	case q.Cursor != "":
		return s.resourcesAtCursor(ctx, r.Caller, store, q)
	}
	keys, err := s.keysIn(ctx, r.Caller, store, listing.Query[managedVersion]{Limit: listing.MaxReads + 1})
	if err != nil {
		return resourcePage{}, err
	}
	all, err := s.resourcesIn(ctx, r.Caller, store, keys.Rows...)
	return selectFrom(all, q), err
}

// resourcesIn returns the resources that some keys have in a keystore.
func (s *server) resourcesIn(ctx context.Context, caller kms.Caller, store *orchestrator.Keystore, keys ...managedVersion) ([]orchestrator.Resource, error) {
	all, err := s.orchestrator.Resources(ctx, caller, mapSlice(keys, func(k managedVersion) *orchestrator.Key { return k.Key })...)
	return slices.DeleteFunc(all, func(found orchestrator.Resource) bool { return found.Copy.Keystore != store.ID }), err
}

// keysForResources is the most keys at whose resources one call with a cursor looks.
const keysForResources = 200

// resourcesAtCursor returns resources in the order of their keys' labels, and then of their ids.
// Its cursors have a cursor for the keys, or the label and the id at which the page begins.
func (s *server) resourcesAtCursor(
	ctx context.Context, caller kms.Caller, store *orchestrator.Keystore, q listing.Query[orchestrator.Resource],
) (page resourcePage, _ error) {
	if q.Compare != nil {
		return page, listing.ErrOrder
	}
	at, err := listing.SplitCursor(q.Cursor, 3)
	if err != nil {
		return page, err
	}
	keyCursor, label, firstID := cmp.Or(at[0], listing.FromName(at[1])), at[1], at[2]
	keys, err := s.keysIn(ctx, caller, store, listing.Query[managedVersion]{Order: listing.ByName, Limit: keysForResources, Cursor: keyCursor})
	if err != nil {
		return page, err
	}
	for _, k := range keys.Rows {
		all, err := s.resourcesIn(ctx, caller, store, k)
		if err != nil {
			return page, err
		}
		byID := map[string]orchestrator.Resource{}
		for _, r := range all {
			if id := resourceID(r); k.Name != label || id >= firstID {
				byID[id] = r
			}
		}
		for _, id := range slices.Sorted(maps.Keys(byID)) {
			if len(page.Rows) == q.Limit {
				page.Next = listing.JoinCursor("", k.Name, id)
				return page, nil
			}
			page.Rows = append(page.Rows, byID[id])
		}
	}
	if keys.Next != "" {
		page.Next = listing.JoinCursor(keys.Next, "", "")
	}
	return page, nil
}
