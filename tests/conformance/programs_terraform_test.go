package conformance_test

import (
	"encoding/base64"
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	kp "github.com/IBM/keyprotect-go-client"
)

// terraformProvider makes the calls of Terraform's provider, and checks every field of an answer
// without which the provider crashes or plans a change.
type terraformProvider struct {
	*env
	variables, config *pageSettings
	controller        plainCaller       // asks for the instance
	outputs           map[string]string // attributes of the resources that exist, such as ibm_kms_key.orders.key_id
}

// replayTerraform applies the example, reads it as the next plan does, and destroys it.
func replayTerraform(e *env) {
	page := e.followPage("terraform.md")
	p := &terraformProvider{env: e, variables: page.variables(), config: page.hcl(), outputs: map[string]string{}}
	p.variables.require("SSL_CERT_FILE", e.ca)
	p.config.require("terraform.required_providers.ibm", `{ source = "IBM-Cloud/ibm" }`)
	p.signIn()

	p.applyInstancePolicies("ibm_kms_instance_policies.all")
	destroyRing := p.applyKeyRing("ibm_kms_key_rings.shop")
	destroyKey := p.applyKey("ibm_kms_key.orders")
	destroyAlias := p.applyAlias("ibm_kms_key_alias.orders")
	p.applyKeyPolicies("ibm_kms_key_policies.orders")
	destroyOtherKey := p.applyKeyWithOverrides("ibm_kms_key_with_policy_overrides.invoices")
	destroyAdapter := p.applyAdapter("ibm_kms_kmip_adapter.vsphere")
	destroyCertificate := p.applyCertificate("ibm_kms_kmip_client_cert.vcenter")

	destroyCertificate()
	destroyAdapter()
	destroyOtherKey()
	destroyAlias()
	destroyKey()
	destroyRing()
}

// signIn gets a token, and reads the claims from which the provider takes its user and account.
func (p *terraformProvider) signIn() {
	p.controller = plainCaller{env: p.env, transport: http.DefaultTransport}
	token := p.controller.token(p.variables.get("IBMCLOUD_IAM_API_ENDPOINT")+"/identity/token", tokenForm+p.variables.get("IC_API_KEY")+"&response_type=cloud_iam",
		"Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte("bx:bx"))).at("access_token")
	p.controller.headers = map[string]string{"Authorization": "Bearer " + token, "Accept": "application/json"}
	text, err := base64.RawURLEncoding.DecodeString(strings.Split(token, ".")[1])
	p.ok(err)
	var claims struct {
		ID, Iss string
		Account struct{ BSS string }
	}
	if err := json.Unmarshal(text, &claims); err != nil || claims.ID == "" || claims.Iss == "" || claims.Account.BSS == "" {
		p.Fatalf("the token lacks id, iss or account.bss: %s, %v", text, err)
	}
}

// attribute returns an attribute of a resource in the example, or what it refers to.
func (p *terraformProvider) attribute(resource, name string) string {
	p.Helper()
	value := p.config.get("resource." + resource + "." + name)
	if strings.HasPrefix(value, "ibm_kms_") {
		if p.outputs[value] == "" {
			p.Fatalf("%s refers to %s, which does not exist", resource, value)
		}
		return p.outputs[value]
	}
	return value
}

func (p *terraformProvider) enabled(resource, block string) bool {
	enabled, err := strconv.ParseBool(p.attribute(resource, block+".enabled"))
	p.ok(err)
	return enabled
}

func (p *terraformProvider) rotation(resource string) *kp.Rotation {
	months, err := strconv.Atoi(p.attribute(resource, "rotation.interval_month"))
	p.ok(err)
	return &kp.Rotation{Enabled: new(p.enabled(resource, "rotation")), Interval: months}
}

// connect asks for the instance of a resource, as the provider does before each step, and returns a
// client for it.
func (p *terraformProvider) connect(resource string) *kp.Client {
	id := p.attribute(resource, "instance_id")
	instance := p.controller.send(http.StatusOK, "GET", p.variables.get("IBMCLOUD_RESOURCE_CONTROLLER_API_ENDPOINT")+"/v2/resource_instances/"+url.PathEscape(id), "")
	instance.at("extensions.endpoints.public")
	p.splitCRN(instance.at("crn"), "")
	return configuredClient(kp.ClientConfig{
		BaseURL: p.variables.get("IBMCLOUD_KP_API_ENDPOINT"), TokenURL: p.variables.get("IBMCLOUD_IAM_API_ENDPOINT") + "/identity/token",
		APIKey: p.variables.get("IC_API_KEY"), InstanceID: id,
	})
}

// splitCRN checks that a CRN has the instance and an id in the places from which the provider takes
// them. Its state has only CRNs.
func (p *terraformProvider) splitCRN(crn, id string) {
	p.Helper()
	if segments := strings.Split(crn, ":"); len(segments) != 10 || segments[7] != p.instance || segments[9] != id {
		p.Fatalf("%s is not the CRN of %q in this instance", crn, id)
	}
}

func (p *terraformProvider) applyInstancePolicies(resource string) {
	published := p.connect(resource)
	want := map[string]bool{"metrics": p.enabled(resource, "metrics"), "keyCreateImportAccess": p.enabled(resource, "key_create_import_access")}
	p.ok(published.SetInstancePolicies(p.ctx, kp.MultiplePolicies{
		Metrics: &kp.BasicPolicyData{Enabled: want["metrics"]}, KeyCreateImportAccess: &kp.KeyCreateImportAccessInstancePolicy{Enabled: want["keyCreateImportAccess"]},
	}))
	policies, err := published.GetInstancePolicies(p.ctx)
	p.ok(err)
	for _, policy := range policies {
		data := policy.PolicyData
		if policy.CreatedAt == nil || policy.UpdatedAt == nil || data.Enabled == nil || policy.PolicyType == "keyCreateImportAccess" && data.Attributes == nil {
			p.Fatalf("the policy lacks a date, its state or its attributes: %+v", policy)
		}
		if want[policy.PolicyType] == *data.Enabled {
			delete(want, policy.PolicyType)
		}
	}
	if len(want) > 0 {
		p.Errorf("the instance does not have these policies: %v", want)
	}
}

func (p *terraformProvider) applyKeyRing(resource string) (destroy func()) {
	published, id := p.connect(resource), p.attribute(resource, "key_ring_id")
	exists := func() bool {
		rings, err := published.GetKeyRings(p.ctx)
		p.ok(err)
		return slices.ContainsFunc(rings.KeyRings, func(ring kp.KeyRing) bool { return ring.ID == id })
	}
	p.ok(published.CreateKeyRing(p.ctx, id))
	if !exists() {
		p.Fatal("the new key ring is not listed")
	}
	p.outputs[resource+".key_ring_id"] = id
	return func() {
		if err := published.DeleteKeyRing(p.ctx, id, kp.WithForce(true)); err != nil || exists() {
			p.Errorf("the key ring with deleted keys is not gone: %v", err)
		}
	}
}

func (p *terraformProvider) applyKey(resource string) (destroy func()) {
	published := p.connect(resource)
	published.Config.KeyRing = p.attribute(resource, "key_ring_id")
	key, err := published.CreateKeyWithOptions(p.ctx, p.attribute(resource, "key_name"), false,
		kp.WithExpiration(nil), kp.WithPayload("", new(""), new(""), false), kp.WithDescription(""))
	p.ok(err)
	return p.readKey(resource, key)
}

func (p *terraformProvider) applyKeyWithOverrides(resource string) (destroy func()) {
	published := p.connect(resource)
	published.Config.KeyRing = p.attribute(resource, "key_ring_id")
	policy := kp.Policy{Rotation: p.rotation(resource), DualAuth: &kp.DualAuth{Enabled: new(p.enabled(resource, "dual_auth_delete"))}}
	key, err := published.CreateImportedKeyWithPolicyOverrides(p.ctx, p.attribute(resource, "key_name"), nil, "", "", "", false, nil, policy)
	p.ok(err)
	p.setKeyPolicies(p.connect(resource), key.ID, policy)
	return p.readKey(resource, key)
}

// readKey reads a new key. The provider would replace the key if one of the fields differed from
// the configuration.
func (p *terraformProvider) readKey(resource string, created *kp.Key) (destroy func()) {
	p.splitCRN(created.CRN, created.ID)
	published := p.connect(resource)
	key, err := published.GetKey(p.ctx, created.ID)
	p.ok(err)
	if key.Name != p.attribute(resource, "key_name") || key.KeyRingID != p.attribute(resource, "key_ring_id") || key.Extractable || key.Description != "" || key.Expiration != nil {
		p.Errorf("the key differs from %s: %+v", resource, key)
	}
	_, err = published.ListRegistrations(p.ctx, key.ID, "")
	p.ok(err)
	p.outputs[resource+".key_id"] = key.ID
	return func() {
		_, err := published.DeleteKey(p.ctx, key.ID, kp.ReturnRepresentation, kp.ForceOpt{Force: false})
		p.ok(err)
		if deleted, err := published.GetKey(p.ctx, key.ID); err != nil || deleted.State != 5 {
			p.Errorf("the deleted key reads as %+v, %v", deleted, err)
		}
	}
}

func (p *terraformProvider) applyAlias(resource string) (destroy func()) {
	published := p.connect(resource)
	alias, err := published.CreateKeyAlias(p.ctx, p.attribute(resource, "alias"), p.attribute(resource, "key_id"))
	p.ok(err)
	key, err := published.GetKey(p.ctx, alias.KeyID)
	p.ok(err)
	return func() { p.ok(published.DeleteKeyAlias(p.ctx, alias.Alias, key.ID)) }
}

func (p *terraformProvider) applyKeyPolicies(resource string) {
	p.setKeyPolicies(p.connect(resource), p.attribute(resource, "key_id"), kp.Policy{Rotation: p.rotation(resource)})
}

// setKeyPolicies sets the policies of a key in one call, and reads them.
func (p *terraformProvider) setKeyPolicies(published *kp.Client, id string, want kp.Policy) {
	_, err := published.SetPolicies(p.ctx, id, true, want.Rotation.Interval, want.DualAuth != nil, want.DualAuth != nil && *want.DualAuth.Enabled, *want.Rotation.Enabled)
	p.ok(err)
	policies, err := published.GetPolicies(p.ctx, id)
	p.ok(err)
	var got kp.Policy
	for _, policy := range policies {
		if strings.Count(policy.CRN, ":") != 9 || policy.CreatedAt == nil || policy.UpdatedAt == nil {
			p.Fatalf("the policy lacks a CRN or a date: %+v", policy)
		}
		if policy.Rotation != nil {
			got.Rotation = policy.Rotation
		} else {
			got.DualAuth = policy.DualAuth
		}
	}
	p.equal(got, want)
}
