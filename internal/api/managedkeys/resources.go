package managedkeys

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/format/listcursor"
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

func (s *server) listResourcesOfKey(ctx context.Context, r route.Request, q listing.Query[orchestrator.Resource]) (resourcePage, error) {
	key, err := s.orchestrator.Key(ctx, r.Caller, r.PathValue("id"))
	if err != nil {
		return resourcePage{}, err
	}
	return s.resourcesAtOffset(ctx, r.Caller, fsm.ID{}, q, func(string) (listing.Page[managedVersion], error) {
		return listing.Page[managedVersion]{Rows: []managedVersion{versionInUse(key)}}, nil
	})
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
	return s.resourcesAtOffset(ctx, r.Caller, store.ID, q, func(cursor string) (listing.Page[managedVersion], error) {
		return s.keysIn(ctx, r.Caller, store, listing.Query[managedVersion]{Limit: v4MaxLimit, Cursor: cursor})
	})
}

// resourcesAtOffset answers a query without a cursor. Only a sort reads all resources. The
// total needs all keys, which keysAt returns in pages.
func (s *server) resourcesAtOffset(
	ctx context.Context, caller kms.Caller, keystore fsm.ID, q listing.Query[orchestrator.Resource], keysAt func(cursor string) (listing.Page[managedVersion], error),
) (resourcePage, error) {
	o := kms.RegistrationOptions{Limit: q.Limit, Offset: q.Offset}
	if q.Compare != nil {
		o = kms.RegistrationOptions{Limit: listing.MaxReads}
	}
	found := resourcePage{HasTotal: true}
	for cursor := listing.Start; cursor != ""; {
		keys, err := keysAt(cursor)
		if err != nil {
			return found, err
		}
		rest := kms.RegistrationOptions{Limit: o.Limit - len(found.Rows), Offset: max(0, o.Offset-found.Total)}
		part, err := s.orchestrator.ResourcePage(ctx, caller, keystore, rest, mapSlice(keys.Rows, func(k managedVersion) *orchestrator.Key { return k.Key })...)
		if err != nil {
			return found, err
		}
		found.Rows, found.Total, cursor = append(found.Rows, part.Resources...), found.Total+part.Total, keys.Next
	}
	switch {
	case q.Compare == nil:
		return found, nil
	case found.Total > listing.MaxReads:
		return resourcePage{}, kms.ErrBadQuery.WithDetail("sort: leave it out, since the list has more than %d resources", listing.MaxReads)
	default:
		return selectFrom(found.Rows, q), nil
	}
}

// keysForResources is the most keys at whose resources one call with a cursor looks.
const keysForResources = 200

// resourcesAtCursor returns resources in the order of their keys' labels.
// Its cursors have a cursor for the keys, or a label and a cursor for the registrations of that
// key.
func (s *server) resourcesAtCursor(
	ctx context.Context, caller kms.Caller, store *orchestrator.Keystore, q listing.Query[orchestrator.Resource],
) (page resourcePage, _ error) {
	if q.Compare != nil {
		return page, listing.ErrOrder
	}
	at, isValid := listcursor.Decode(q.Scope, q.Cursor, 3)
	if !isValid {
		return page, listing.ErrCursor
	}
	keyCursor, label, inKey := cmp.Or(at[0], listing.FromName(at[1])), at[1], at[2]
	keys, err := s.keysIn(ctx, caller, store, listing.Query[managedVersion]{Order: listing.ByName, Limit: keysForResources, Cursor: keyCursor})
	if err != nil {
		return page, err
	}
	for _, k := range keys.Rows {
		o := kms.RegistrationOptions{Limit: q.Limit - len(page.Rows), Cursor: listing.Start}
		if k.Name == label {
			o.Cursor = cmp.Or(inKey, listing.Start)
		}
		found, err := s.orchestrator.ResourcePage(ctx, caller, store.ID, o, k.Key)
		if errors.Is(err, kms.ErrBadQuery) { // the label has another root key since the last page
			o.Cursor = listing.Start
			found, err = s.orchestrator.ResourcePage(ctx, caller, store.ID, o, k.Key)
		}
		if page.Rows = append(page.Rows, found.Resources...); err != nil || found.Next != "" {
			page.Next = listcursor.Encode(q.Scope, "", k.Name, found.Next)
			return page, err
		}
	}
	if keys.Next != "" {
		page.Next = listcursor.Encode(q.Scope, keys.Next, "", "")
	}
	return page, nil
}
