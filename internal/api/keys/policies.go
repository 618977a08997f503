package keys

import (
	"cmp"
	"context"
	"crypto/sha256"
	"net"
	"net/http"
	"slices"
	"time"

	"tumbler/internal/service/route"
	"tumbler/kms"
)

const policyMediaType = "application/vnd.ibm.kms.policy+json"

// Values of the attribute allowed_network.
const (
	privateOnly      = "private-only"
	publicAndPrivate = "public-and-private"
)

var (
	keyPolicyNames      = []string{kms.PolicyRotation, kms.PolicyDualAuthDelete}
	instancePolicyNames = append(slices.Clone(keyPolicyNames), kms.PolicyAllowedNetwork, kms.PolicyAllowedIP, kms.PolicyKeyCreateImportAccess, kms.PolicyMetrics)
)

// keyPolicyFields are the policies of a key in a request, and in the answer about its policies.
type keyPolicyFields struct {
	Rotation       *rotationPolicy `json:"rotation,omitempty"`
	DualAuthDelete *dualAuthPolicy `json:"dualAuthDelete,omitempty"`
}

type rotationPolicy struct {
	Enabled *bool `json:"enabled"` // nil: true
	Months  *int  `json:"interval_month,omitempty"`
}

type dualAuthPolicy struct {
	Enabled *bool `json:"enabled"`
}

// addTo adds the policies to changes.
func (f keyPolicyFields) addTo(changes *kms.KeyPolicyChanges) error {
	switch {
	case f.Rotation != nil && changes.Rotation != nil, f.DualAuthDelete != nil && changes.DualAuthDelete != nil:
		return kms.ErrBadBody.WithDetail("resources has a policy twice")
	case f.Rotation != nil && *f.Rotation == (rotationPolicy{}):
		return kms.ErrInvalidField.WithDetail("rotation: give enabled, interval_month or both")
	case f.DualAuthDelete != nil && f.DualAuthDelete.Enabled == nil:
		return kms.ErrInvalidField.WithDetail("dualAuthDelete: give enabled")
	}
	if r := f.Rotation; r != nil {
		changes.Rotation = &kms.PolicyChange[int]{Enabled: r.Enabled == nil || *r.Enabled, Value: r.Months}
	}
	if f.DualAuthDelete != nil {
		changes.DualAuthDelete = f.DualAuthDelete.Enabled
	}
	return nil
}

// monthsOrNil returns nil if the rotation policy has no interval.
func monthsOrNil(p kms.KeyPolicies) *int {
	if p.Rotation.Months == 0 {
		return nil
	}
	return new(int(p.Rotation.Months))
}

type newKeyPolicy struct {
	Type string `json:"type"`
	keyPolicyFields
}

// keyPolicyResource is one policy of a key in an answer.
type keyPolicyResource struct {
	ID             string     `json:"id"`
	CRN            string     `json:"crn"`
	CreatedBy      string     `json:"createdBy"`
	CreationDate   *time.Time `json:"creationDate"`
	UpdatedBy      string     `json:"updatedBy"`
	LastUpdateDate *time.Time `json:"lastUpdateDate"`
	newKeyPolicy
}

func (s *server) getKeyPolicies(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	only := r.Query.OneOf("policy", keyPolicyNames)
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	k, err := s.kms.KeyWithPolicies(ctx, r.Caller, r.Key())
	return keyPoliciesResponse(k, only, err)
}

func (s *server) setKeyPolicies(ctx context.Context, r route.Request, in collectionRequest[newKeyPolicy]) (route.Response, error) {
	only := r.Query.OneOf("policy", keyPolicyNames)
	if err := cmp.Or(r.Query.Err, in.check(policyMediaType)); err != nil {
		return route.Response{}, err
	}
	var changes kms.KeyPolicyChanges
	for _, p := range in.Resources {
		switch {
		case p.Type != "" && p.Type != policyMediaType:
			return route.Response{}, kms.ErrInvalidField.WithDetail("type must be %s", policyMediaType)
		case p.keyPolicyFields == keyPolicyFields{}:
			return route.Response{}, kms.ErrBadBody.WithDetail("each element of resources must have rotation or dualAuthDelete")
		case only == kms.PolicyRotation && p.DualAuthDelete != nil, only == kms.PolicyDualAuthDelete && p.Rotation != nil:
			return route.Response{}, errOtherPolicy
		}
		if err := p.addTo(&changes); err != nil {
			return route.Response{}, err
		}
	}
	k, err := s.kms.SetKeyPolicies(ctx, r.Caller, r.Key(), changes)
	// The answer has only the policies of the request, because IBM's clients take the first policy
	// for the one that they have set.
	switch {
	case changes.DualAuthDelete == nil:
		only = kms.PolicyRotation
	case changes.Rotation == nil:
		only = kms.PolicyDualAuthDelete
	}
	return keyPoliciesResponse(k, only, err)
}

var errOtherPolicy = kms.ErrBadBody.WithDetail("resources has another policy than the query parameter policy names")

// keyPoliciesResponse returns the policies of a key that were ever set. only is the name of one
// policy, or "" for all.
func keyPoliciesResponse(k kms.Key, only string, err error) (route.Response, error) {
	var resources []keyPolicyResource
	add := func(name string, p kms.Policy, fields keyPolicyFields) {
		if p.Created.At == 0 || only != "" && only != name {
			return
		}
		sum := sha256.Sum256([]byte(k.ID + name))
		id := kms.FormatID([16]byte(sum[:16]))
		resources = append(resources, keyPolicyResource{
			ID: id, CRN: crn(k.Instance, "policy", id), CreatedBy: p.Created.By, CreationDate: dateOrNil(p.Created.At.Time()),
			UpdatedBy: p.Updated.By, LastUpdateDate: dateOrNil(p.Updated.At.Time()), newKeyPolicy: newKeyPolicy{policyMediaType, fields},
		})
	}
	p := k.Metadata.Policies
	add(kms.PolicyRotation, p.Rotation.Policy, keyPolicyFields{Rotation: &rotationPolicy{&p.Rotation.Enabled, monthsOrNil(p)}})
	add(kms.PolicyDualAuthDelete, p.DualAuthDelete, keyPolicyFields{DualAuthDelete: &dualAuthPolicy{&p.DualAuthDelete.Enabled}})
	return route.Response{Status: http.StatusOK, Body: newCollection(policyMediaType, resources...)}, err
}

// newInstancePolicy is a policy of the instance in a request.
type newInstancePolicy struct {
	Type string `json:"policy_type"`
	Data struct {
		Enabled    *bool             `json:"enabled"`
		Attributes *policyAttributes `json:"attributes,omitempty"`
	} `json:"policy_data"`
}

// policyAttributes has the attributes of all policies of the instance.
type policyAttributes struct {
	Months         *int      `json:"interval_month,omitempty"`
	AllowedNetwork string    `json:"allowed_network,omitempty"`
	AllowedIP      *[]string `json:"allowed_ip,omitempty"`
	accessAttributes
}

type accessAttributes struct {
	CreateRootKey     *bool `json:"create_root_key,omitempty"`
	CreateStandardKey *bool `json:"create_standard_key,omitempty"`
	ImportRootKey     *bool `json:"import_root_key,omitempty"`
	ImportStandardKey *bool `json:"import_standard_key,omitempty"`
	EnforceToken      *bool `json:"enforce_token,omitempty"`
}

// toKeyAccess returns the attributes. As in IBM's service, one that is missing forbids nothing.
func (a accessAttributes) toKeyAccess() *kms.KeyAccess {
	allows := func(given *bool) bool { return given == nil || *given }
	return &kms.KeyAccess{
		CreateRootKey: allows(a.CreateRootKey), CreateStandardKey: allows(a.CreateStandardKey),
		ImportRootKey: allows(a.ImportRootKey), ImportStandardKey: allows(a.ImportStandardKey), EnforceToken: a.EnforceToken != nil && *a.EnforceToken,
	}
}

// addTo adds the policy to changes. It returns an error if the policy has an attribute of another
// policy.
func (p newInstancePolicy) addTo(changes *kms.InstancePolicyChanges) error {
	if p.Data.Enabled == nil {
		return kms.ErrInvalidField.WithDetail("policy_data: give enabled")
	}
	a := *cmp.Or(p.Data.Attributes, &policyAttributes{})
	enabled, unused := *p.Data.Enabled, a
	switch p.Type {
	case kms.PolicyDualAuthDelete:
		changes.DualAuthDelete = &enabled
	case kms.PolicyMetrics:
		changes.Metrics = &enabled
	case kms.PolicyRotation:
		changes.Rotation, unused.Months = &kms.PolicyChange[int]{Enabled: enabled, Value: a.Months}, nil
	case kms.PolicyAllowedIP:
		changes.AllowedIP, unused.AllowedIP = &kms.PolicyChange[[]string]{Enabled: enabled, Value: a.AllowedIP}, nil
	case kms.PolicyAllowedNetwork:
		value, known := map[string]*bool{"": nil, privateOnly: new(true), publicAndPrivate: new(false)}[a.AllowedNetwork]
		if !known {
			return kms.ErrInvalidField.WithDetail("allowed_network must be %s or %s", privateOnly, publicAndPrivate)
		}
		changes.AllowedNetwork, unused.AllowedNetwork = &kms.PolicyChange[bool]{Enabled: enabled, Value: value}, ""
	case kms.PolicyKeyCreateImportAccess:
		changes.KeyCreateImportAccess, unused.accessAttributes = &kms.PolicyChange[kms.KeyAccess]{Enabled: enabled}, accessAttributes{}
		if p.Data.Attributes != nil {
			changes.KeyCreateImportAccess.Value = a.toKeyAccess()
		}
	default:
		return kms.ErrInvalidField.WithDetail("policy_type must be one of %v", instancePolicyNames)
	}
	if unused != (policyAttributes{}) {
		return kms.ErrInvalidField.WithDetail("attributes: the policy %s has an attribute of another policy", p.Type)
	}
	return nil
}

func (s *server) setInstancePolicies(ctx context.Context, r route.Request, in collectionRequest[newInstancePolicy]) (route.Response, error) {
	only := r.Query.OneOf("policy", instancePolicyNames)
	if err := cmp.Or(r.Query.Err, in.check(policyMediaType)); err != nil {
		return route.Response{}, err
	}
	var changes kms.InstancePolicyChanges
	seen := map[string]bool{}
	for _, p := range in.Resources {
		if err := p.addTo(&changes); err != nil {
			return route.Response{}, err
		}
		switch {
		case only != "" && p.Type != only:
			return route.Response{}, errOtherPolicy
		case seen[p.Type]:
			return route.Response{}, kms.ErrBadBody.WithDetail("resources has the policy %s twice", p.Type)
		}
		seen[p.Type] = true
	}
	return noContent(s.kms.SetInstancePolicies(ctx, r.Caller, changes))
}

// instancePolicyResource is a policy of the instance in an answer.
type instancePolicyResource struct {
	authors
	newInstancePolicy
}

// authors says who has made and last changed a policy of the instance or a registration, and when.
type authors struct {
	CreatedBy    string     `json:"createdBy"`
	CreationDate *time.Time `json:"creationDate"`
	UpdatedBy    string     `json:"updatedBy"`
	LastUpdated  *time.Time `json:"lastUpdated"`
}

func authorsOf(created, updated kms.Change) authors {
	return authors{created.By, dateOrNil(created.At.Time()), updated.By, dateOrNil(updated.At.Time())}
}

// getInstancePolicies answers with the policies that were ever set.
func (s *server) getInstancePolicies(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	only := r.Query.OneOf("policy", instancePolicyNames)
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	all, err := s.kms.InstancePolicies(ctx, r.Caller)
	var resources []instancePolicyResource
	add := func(name string, p kms.Policy, attributes policyAttributes) {
		if p.Created.At == 0 || only != "" && only != name {
			return
		}
		policy := newInstancePolicy{Type: name}
		if policy.Data.Enabled = &p.Enabled; attributes != (policyAttributes{}) {
			policy.Data.Attributes = &attributes
		}
		resources = append(resources, instancePolicyResource{authorsOf(p.Created, p.Updated), policy})
	}
	network, access := publicAndPrivate, all.KeyCreateImportAccess
	if all.AllowedNetwork.PrivateOnly {
		network = privateOnly
	}
	add(kms.PolicyRotation, all.Rotation.Policy, policyAttributes{Months: monthsOrNil(all.KeyPolicies)})
	add(kms.PolicyDualAuthDelete, all.DualAuthDelete, policyAttributes{})
	add(kms.PolicyAllowedNetwork, all.AllowedNetwork.Policy, policyAttributes{AllowedNetwork: network})
	add(kms.PolicyAllowedIP, all.AllowedIP.Policy, policyAttributes{AllowedIP: new(append([]string{}, all.AllowedIP.Networks...))})
	add(kms.PolicyKeyCreateImportAccess, access.Policy, policyAttributes{accessAttributes: accessAttributes{
		&access.CreateRootKey, &access.CreateStandardKey, &access.ImportRootKey, &access.ImportStandardKey, &access.EnforceToken,
	}})
	add(kms.PolicyMetrics, all.Metrics, policyAttributes{})
	return route.Response{Status: http.StatusOK, Body: newCollection(policyMediaType, resources...)}, err
}

// getAllowedIPPort answers with the port for programs if the policy allowedIP is enabled. IBM's
// service opens another port for this policy. Here it is the port on which the request has arrived.
func (s *server) getAllowedIPPort(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	policies, err := s.kms.InstancePolicies(ctx, r.Caller)
	var ports []map[string]int
	if local, ok := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr); ok && policies.AllowedIP.Enabled {
		ports = append(ports, map[string]int{"private_endpoint_port": local.Port})
	}
	return route.Response{Status: http.StatusOK, Body: newCollection("application/vnd.ibm.kms.allowed_ip_metadata+json", ports...)}, err
}
