package conformance_test

import (
	"fmt"
	"net/http"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/kmipclient"
)

// This file has the calls that manage KMIP adapters. tests/kmip has the clients of KMIP itself.

const kmipNotFound, kmipInUse = "KMIP_NOT_FOUND_ERR", "KMIP_OBJECT_IN_USE_ERR"

// adapter creates an adapter for a root key. An instance has only 200, so it ends with the check.
func (e *env) adapter(rootKey string, options ...kp.CreateKMIPAdapterOption) *kp.KMIPAdapter {
	made := must(e.kp.CreateKMIPAdapter(e.ctx, kp.WithNativeProfile(rootKey), options...))
	keys := e.cluster.KMS(e.node)
	e.Cleanup(func() { _ = keys.DeleteKMIPAdapter(e.ctx, made.ID, true) }) // the check may have deleted it
	return made
}

func clientCertificate() string {
	return kmipclient.NewIdentity("a client", time.Now().Add(time.Hour)).PEM
}

func (e *env) certificate(adapter, name string) *kp.KMIPClientCertificate {
	return must(e.kp.CreateKMIPClientCertificate(e.ctx, adapter, clientCertificate(), kp.WithKMIPClientCertName(name)))
}

// kmipObject returns the id of a new active key in an adapter.
func (e *env) kmipObject(adapter, name string) string {
	return must(e.cluster.KMS(e.node).CreateKMIPKey(e.ctx, adapter, name)).ID
}

var kmipMethods = methods{
	"CreateKMIPAdapter": func(e *env) {
		key, name := e.rootKey(), e.prefix+"adapter"
		made := e.adapter(key, kp.WithKMIPAdapterName(name), kp.WithKMIPAdapterDescription("for vSphere"))
		e.equal([]any{made.Name, made.Description, made.Profile, made.ProfileData}, []any{name, "for vSphere", kp.KMIP_Profile_Native, map[string]string{"crk_id": key}})
		e.rejected(errorOf(e.kp.CreateKMIPAdapter(e.ctx, kp.WithNativeProfile(key), kp.WithKMIPAdapterName(name))), "KMIP_NOT_UNIQUE_ERR")
		require.Regexp(e, "^kmip_adapter_", e.adapter(key).Name)
	},
	"GetKMIPAdapter": func(e *env) {
		made := e.adapter(e.rootKey())
		e.equal(must(e.kp.GetKMIPAdapter(e.ctx, made.ID)), made)
		e.equal(must(e.kp.GetKMIPAdapter(e.ctx, made.Name)), made)
	},
	"GetKMIPAdapters": func(e *env) {
		key := e.rootKey()
		both, other := []kp.KMIPAdapter{*e.adapter(key), *e.adapter(key)}, e.adapter(e.rootKey())
		page := func(offset uint32) []kp.KMIPAdapter {
			list := must(e.kp.GetKMIPAdapters(e.ctx, &kp.ListKmipAdaptersOptions{Limit: new(uint32(1)), Offset: &offset, TotalCount: new(true), CrkID: &key}))
			e.equal([]int{len(list.Adapters), list.Metadata.TotalCount}, []int{1, 2})
			return list.Adapters
		}
		require.ElementsMatch(e, both, append(page(0), page(1)...))
		require.Contains(e, must(e.kp.GetKMIPAdapters(e.ctx, nil)).Adapters, *other)
	},
	"DeleteKMIPAdapter": func(e *env) {
		key := e.rootKey()
		empty, used := e.adapter(key), e.adapter(e.rootKey())
		e.kmipObject(used.ID, "a key")
		e.rejected(e.kp.DeleteKMIPAdapter(e.ctx, used.ID), kmipInUse)
		require.Error(e, e.deleteKey(key))
		e.ok(e.kp.DeleteKMIPAdapter(e.ctx, empty.Name))
		e.rejected(errorOf(e.kp.GetKMIPAdapter(e.ctx, empty.ID)), kmipNotFound)
		e.ok(e.deleteKey(key))
	},
	"CreateKMIPClientCertificate": func(e *env) {
		key, text := e.rootKey(), clientCertificate()
		made := must(e.kp.CreateKMIPClientCertificate(e.ctx, e.adapter(key).Name, text))
		e.equal(made.Certificate, text)
		require.Regexp(e, "^kmip_cert_", made.Name)
		e.rejected(errorOf(e.kp.CreateKMIPClientCertificate(e.ctx, e.adapter(key).ID, text)), "KMIP_NOT_UNIQUE_ERR")
	},
	"GetKMIPClientCertificate": func(e *env) {
		adapter := e.adapter(e.rootKey())
		made := e.certificate(adapter.ID, "vcenter")
		e.equal(must(e.kp.GetKMIPClientCertificate(e.ctx, adapter.ID, made.ID)), made)
		e.equal(must(e.kp.GetKMIPClientCertificate(e.ctx, adapter.Name, "vcenter")), made)
	},
	"GetKMIPClientCertificates": func(e *env) {
		adapter := e.adapter(e.rootKey()).ID
		ids := []string{e.certificate(adapter, "first").ID, e.certificate(adapter, "second").ID}
		page := func(offset uint32) string {
			list := must(e.kp.GetKMIPClientCertificates(e.ctx, adapter, &kp.ListOptions{Limit: new(uint32(1)), Offset: &offset, TotalCount: new(true)}))
			e.equal([]int{len(list.Certificates), list.Metadata.TotalCount}, []int{1, 2})
			return list.Certificates[0].ID
		}
		require.ElementsMatch(e, ids, []string{page(0), page(1)})
	},
	"DeleteKMIPClientCertificate": func(e *env) {
		adapter := e.adapter(e.rootKey()).ID
		id := e.certificate(adapter, "vcenter").ID
		e.ok(e.kp.DeleteKMIPClientCertificate(e.ctx, adapter, "vcenter"))
		e.rejected(errorOf(e.kp.GetKMIPClientCertificate(e.ctx, adapter, id)), kmipNotFound)
	},
	"GetKMIPObject": func(e *env) {
		const symmetricKey, active = 2, 2
		key := e.rootKey()
		adapter := e.adapter(key).ID
		id := e.kmipObject(adapter, "a key")
		object := must(e.kp.GetKMIPObject(e.ctx, adapter, id))
		e.equal([]any{object.ID, object.KMIPObjectType, object.ObjectState, object.CreatedAt != nil, object.DestroyedAt == nil}, []any{id, symmetricKey, active, true, true})
		e.rejected(errorOf(e.kp.GetKMIPObject(e.ctx, e.adapter(key).ID, id)), kmipNotFound)
	},
	"GetKMIPObjects": func(e *env) {
		adapter := e.adapter(e.rootKey()).ID
		ids := []string{e.kmipObject(adapter, "first"), e.kmipObject(adapter, "second")}
		page := func(offset uint32) string {
			list := must(e.kp.GetKMIPObjects(e.ctx, adapter, &kp.ListKmipObjectsOptions{Limit: new(uint32(1)), Offset: &offset, TotalCount: new(true), ObjectStateFilter: &[]int32{1, 2}}))
			e.equal([]int{len(list.Objects), list.Metadata.TotalCount}, []int{1, 2})
			return list.Objects[0].ID
		}
		require.ElementsMatch(e, ids, []string{page(0), page(1)})
		require.Empty(e, must(e.kp.GetKMIPObjects(e.ctx, adapter, &kp.ListKmipObjectsOptions{ObjectStateFilter: &[]int32{3, 5}})).Objects)
	},
	"DeleteKMIPObject": func(e *env) {
		adapter := e.adapter(e.rootKey()).ID
		id := e.kmipObject(adapter, "a key")
		e.rejected(e.kp.DeleteKMIPObject(e.ctx, adapter, id), kmipInUse)
		e.ok(e.kp.DeleteKMIPObject(e.ctx, adapter, id, kp.WithForce(true)))
		e.rejected(errorOf(e.kp.GetKMIPObject(e.ctx, adapter, id)), kmipNotFound)
	},
}

// replayPythonKMIP sends the requests of the Python client's 11 methods for KMIP. Its lists have
// Python's False, and one parameter for each state.
func replayPythonKMIP(e *env) {
	const page = "?limit=200&offset=0&totalCount=False"
	c, key := e.newPythonClient(e.url, e.url, e.instance, e.apiKey), e.rootKey()
	id := c.call(201, "POST kmip_adapters", c.one("kmip_adapter", fmt.Sprintf(`"profile": "native_1.0", "profile_data": {"crk_id": %q}`, key))).at("resources.0.id")
	adapter := "kmip_adapters/" + id
	c.call(200, "GET "+adapter, "").has("resources.0.profile_data.crk_id", key)
	c.call(200, "GET kmip_adapters?limit=200&offset=0&totalCount=True&crk_id="+key, "").has("resources.0.id", id).has("metadata.totalCount", 1)

	certificate := c.call(201, "POST "+adapter+"/certificates", c.one("kmip_client_certificate", fmt.Sprintf(`"certificate": %q`, clientCertificate()))).at("resources.0.id")
	c.call(200, "GET "+adapter+"/certificates/"+certificate, "").at("resources.0.certificate")
	c.call(200, "GET "+adapter+"/certificates"+page, "").has("resources.0.id", certificate)
	c.call(204, "DELETE "+adapter+"/certificates/"+certificate, "")

	object := e.kmipObject(id, "a key")
	c.call(200, "GET "+adapter+"/kmip_objects"+page+"&state=1&state=2&state=3&state=4", "").has("resources.0.id", object)
	c.call(200, "GET "+adapter+"/kmip_objects/"+object, "").has("resources.0.state", 2)
	c.call(409, "DELETE "+adapter+"/kmip_objects/"+object, "") // the method has no force
	e.ok(e.kp.DeleteKMIPObject(e.ctx, id, object, kp.WithForce(true)))
	c.call(204, "DELETE "+adapter, "")
}

// applyAdapter creates an adapter, and reads it. To destroy it, the provider deletes its objects
// with force.
func (p *terraformProvider) applyAdapter(resource string) (destroy func()) {
	published, key, name := p.connect(resource), p.attribute(resource, "profile_data.crk_id"), p.attribute(resource, "name")
	made := must(published.CreateKMIPAdapter(p.ctx, kp.WithNativeProfile(key), kp.WithKMIPAdapterName(name), kp.WithKMIPAdapterDescription("")))
	read := must(published.GetKMIPAdapter(p.ctx, made.ID))
	p.equal([]any{read.Name, read.Description, read.Profile, read.ProfileData, read.CreatedAt != nil, read.UpdatedAt != nil},
		[]any{name, "", p.attribute(resource, "profile"), map[string]string{"crk_id": key}, true, true})
	p.outputs[resource+".adapter_id"] = made.ID
	p.kmipObject(made.ID, "a key")
	return func() {
		for _, object := range must(published.GetKMIPObjects(p.ctx, made.ID, nil)).Objects {
			p.ok(published.DeleteKMIPObject(p.ctx, made.ID, object.ID, kp.WithForce(true)))
		}
		p.ok(published.DeleteKMIPAdapter(p.ctx, made.ID))
		var gone *kp.Error
		require.ErrorAs(p, errorOf(published.GetKMIPAdapter(p.ctx, made.ID)), &gone)
		p.equal(gone.StatusCode, http.StatusNotFound)
	}
}

// applyCertificate registers a client. The provider would replace it if its text came back changed.
func (p *terraformProvider) applyCertificate(resource string) (destroy func()) {
	p.config.require("resource."+resource+".certificate", `file("vcenter.pem")`)
	published, adapter, name, text := p.connect(resource), p.attribute(resource, "adapter_id"), p.attribute(resource, "name"), clientCertificate()
	made := must(published.CreateKMIPClientCertificate(p.ctx, adapter, text, kp.WithKMIPClientCertName(name)))
	read := must(published.GetKMIPClientCertificate(p.ctx, adapter, made.ID))
	p.equal([]string{read.Name, read.Certificate}, []string{name, text})
	return func() { p.ok(published.DeleteKMIPClientCertificate(p.ctx, adapter, made.ID)) }
}
