package managedkeys

import (
	"cmp"
	"context"
	"time"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/listing"
	"tumbler/internal/service/route"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// v4Keystore has no field for credentials, so that no answer can contain them.
type v4Keystore struct {
	v4Entry
	Vault    v4Reference       `json:"vault"`
	Name     string            `json:"name"`
	Type     keystore.Type     `json:"type"`
	Location string            `json:"location"`
	Groups   []string          `json:"groups"`
	Closing  orchestrator.Mode `json:"closing,omitempty" enum:"disconnect,deactivate,destroy"`
	Variant  string            `json:"ibm_variant,omitempty" enum:"internal,key_protect,hpcs"`
	v4Connection
}

// v4Connection says where a keystore is.
type v4Connection struct {
	CA             *string `json:"ca_certificate,omitempty"`
	IBMEndpoint    *string `json:"ibm_api_endpoint,omitempty"`
	IBMIAMEndpoint *string `json:"ibm_iam_endpoint,omitempty"`
	IBMInstance    *string `json:"ibm_instance_id,omitempty"`
	IBMKeyRing     *string `json:"ibm_key_ring,omitempty"`
	AWSRegion      *string `json:"aws_region,omitempty"`
	AWSEndpoint    *string `json:"aws_endpoint,omitempty"`
	PKCS11Module   *string `json:"pkcs11_module,omitempty"`
	PKCS11Token    *string `json:"pkcs11_token,omitempty"`
}

func toV4Keystore(k *orchestrator.Keystore) *v4Keystore {
	optional := func(text string) *string {
		if text == "" {
			return nil
		}
		return &text
	}
	c := k.Connection
	where := v4Connection{
		CA: optional(c.CA), IBMEndpoint: optional(c.Endpoint), IBMIAMEndpoint: optional(c.TokenEndpoint), IBMInstance: optional(c.Instance),
		IBMKeyRing: optional(c.KeyRing), AWSRegion: optional(c.Region), PKCS11Module: optional(c.Module), PKCS11Token: optional(c.Token),
	}
	if c.Type == keystore.TypeAWS {
		where.AWSEndpoint, where.IBMEndpoint = where.IBMEndpoint, nil
	}
	return &v4Keystore{toV4Entry("keystores", &k.Entry), vaultOf(&k.Entry), k.Name, c.Type, k.Location(), k.Groups, k.Closing, c.Variant, where}
}

type v4KeystoreReference struct {
	v4Reference
	Type keystore.Type `json:"type"`
}

func toV4KeystoreReference(k *orchestrator.Keystore) v4KeystoreReference {
	return v4KeystoreReference{toV4Reference("keystores", k.ID, k.Name), k.Connection.Type}
}

type v4KeystoreList struct {
	v4Page
	Keystores []*v4Keystore `json:"keystores"`
}

func toV4KeystoreList(page v4Page, rows []*orchestrator.Keystore) *v4KeystoreList {
	return &v4KeystoreList{page, mapSlice(rows, toV4Keystore)}
}

var keystoreColumns = entryColumns(func(k *orchestrator.Keystore) *orchestrator.Entry { return &k.Entry },
	textColumn("name", contains, func(k *orchestrator.Keystore) string { return k.Name }).sortedBy(recordlist.Name),
	textColumn("type", isAnyOf, func(k *orchestrator.Keystore) string { return string(k.Connection.Type) }, filterKeystoreTypes...),
	textsColumn("group", equals, func(k *orchestrator.Keystore) []string { return k.Groups }),
	textsColumn("groups[]", isAnyOf, func(k *orchestrator.Keystore) []string { return k.Groups }),
	textColumn("location", containsAny, (*orchestrator.Keystore).Location),
)

type v4KeystoreChange struct {
	Name        *string   `json:"name,omitempty"`
	Description *string   `json:"description,omitempty"`
	Groups      *[]string `json:"groups,omitempty"`
	v4Connection
	IBMAPIKey    *string `json:"ibm_api_key,omitempty"`
	AWSKeyID     *string `json:"aws_access_key_id,omitempty"`
	AWSSecretKey *string `json:"aws_secret_access_key,omitempty"`
	PKCS11PIN    *string `json:"pkcs11_pin,omitempty"`
}

func (b v4KeystoreChange) fill(r *orchestrator.Request) error {
	r.Name, r.Description = b.Name, b.Description
	r.Keystore = orchestrator.KeystoreFields{
		Groups: b.Groups, Endpoint: cmp.Or(b.IBMEndpoint, b.AWSEndpoint), CA: b.CA, TokenEndpoint: b.IBMIAMEndpoint, Instance: b.IBMInstance, KeyRing: b.IBMKeyRing,
		Region: b.AWSRegion, Module: b.PKCS11Module, Token: b.PKCS11Token,
	}
	if (b.AWSKeyID == nil) != (b.AWSSecretKey == nil) {
		return kms.ErrInvalidField.WithDetail("aws_access_key_id, aws_secret_access_key: give both")
	}
	if secret := cmp.Or(b.IBMAPIKey, b.AWSSecretKey, b.PKCS11PIN); secret != nil {
		r.Keystore.Credentials = &keystore.Credentials{ID: *cmp.Or(b.AWSKeyID, new(string)), Secret: *secret}
	}
	return nil
}

// checkType returns an error if the body has a field for another type of keystore. Otherwise the
// secret for one service could be sent to another one.
func (b v4KeystoreChange) checkType(t keystore.Type) error {
	for other, field := range map[keystore.Type]*string{
		keystore.TypeKMS:    cmp.Or(b.IBMEndpoint, b.IBMIAMEndpoint, b.IBMInstance, b.IBMKeyRing, b.IBMAPIKey),
		keystore.TypeAWS:    cmp.Or(b.AWSRegion, b.AWSEndpoint, b.AWSKeyID, b.AWSSecretKey),
		keystore.TypePKCS11: cmp.Or(b.PKCS11Module, b.PKCS11Token, b.PKCS11PIN),
	} {
		if field != nil && other != t {
			return kms.ErrInvalidField.WithDetail("the keystore has the type %.40q, and the request has a field for the type %s", t, other)
		}
	}
	return nil
}

// checkKeystoreChange calls checkType for the keystore that a request changes. The type of a
// keystore never changes.
func (s *server) checkKeystoreChange(ctx context.Context, r route.Request, b v4KeystoreChange) error {
	k, err := s.orchestrator.Keystore(ctx, r.Caller, r.PathValue("id"))
	route.StateOf(r.Request).Entry.Action = string(kms.ActionUpdateKeystore) // reading has replaced it
	if err != nil {
		return err
	}
	return b.checkType(k.Connection.Type)
}

type v4NewKeystore struct {
	Vault            v4VaultID     `json:"vault"`
	Type             keystore.Type `json:"type"`
	Variant          string        `json:"ibm_variant,omitempty" enum:"internal,key_protect,hpcs"`
	v4KeystoreChange `required:"name"`
}

func (b v4NewKeystore) fill(r *orchestrator.Request) error {
	err := cmp.Or(b.Vault.fill(r), b.v4KeystoreChange.fill(r), b.checkType(b.Type))
	r.Keystore.Type, r.Keystore.Variant = b.Type, b.Variant
	return err
}

type v4KeystoreStatus struct {
	LastHeartbeat v4Time              `json:"last_heartbeat"`
	Health        orchestrator.Health `json:"health_status" enum:"ok,not_responding,configuration_error"`
	Message       string              `json:"message"`
}

func (s *server) keystoreStatus(ctx context.Context, r route.Request, _ noFields) (*v4KeystoreStatus, error) {
	health, message, err := s.orchestrator.KeystoreHealth(ctx, r.Caller, r.PathValue("id"))
	return &v4KeystoreStatus{toV4Time(fsm.TimeOf(time.Now())), health, cmp.Or(message, "the keystore answers")}, err
}

// keysIn returns a page of the keys that have a copy in a keystore.
func (s *server) keysIn(ctx context.Context, caller kms.Caller, store *orchestrator.Keystore, q listing.Query[managedVersion]) (listing.Page[managedVersion], error) {
	q.Filters = append(q.Filters, listing.Filter[managedVersion]{
		Matches: func(k managedVersion) bool { return k.CopyIn(store.ID) != nil },
		Subset:  &listing.Subset{By: recordlist.Keystore, Values: []recordlist.Value{recordlist.Value(store.ID)}},
	})
	return s.keyPage(ctx, caller, q, kms.FormatID(store.Vault))
}

func (s *server) listKeysInKeystore(ctx context.Context, r route.Request, q listing.Query[managedVersion]) (listing.Page[managedVersion], error) {
	store, err := s.orchestrator.Keystore(ctx, r.Caller, r.PathValue("id"))
	if err != nil {
		return listing.Page[managedVersion]{}, err
	}
	return s.keysIn(ctx, r.Caller, store, q)
}
