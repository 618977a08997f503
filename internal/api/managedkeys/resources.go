package managedkeys

import (
	"context"
	"crypto/sha256"
	"slices"
	"strings"

	"tumbler/fsm"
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

func (s *server) listResourcesInKeystore(ctx context.Context, r route.Request) ([]orchestrator.Resource, error) {
	store, keys, err := s.keysInKeystore(ctx, r)
	if err != nil {
		return nil, err
	}
	all, err := s.orchestrator.Resources(ctx, r.Caller, keys...)
	return slices.DeleteFunc(all, func(found orchestrator.Resource) bool { return found.Copy.Keystore != store.ID }), err
}
