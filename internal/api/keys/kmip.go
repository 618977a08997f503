package keys

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/service/kmip"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// This file has the endpoints with which people manage KMIP adapters. Their clients use package
// api/kmip.

const (
	adapterMediaType     = "application/vnd.ibm.kms.kmip_adapter+json"
	certificateMediaType = "application/vnd.ibm.kms.kmip_client_certificate+json"
	objectMediaType      = "application/vnd.ibm.kms.kmip_object+json"

	adaptersPath  = prefix + "kmip_adapters"
	nativeProfile = "native_1.0"
)

type kmipServer struct {
	kms     *kms.Service
	kmip    kmip.Service
	address string
}

// KMIPEndpoints returns the endpoints that KMIP adds to Protocol. address is where this node serves
// KMIP, or "".
func KMIPEndpoints(service *kms.Service, address string) []route.Endpoint {
	s := &kmipServer{service, kmip.New(service), address}
	const adapter, read = adaptersPath + "/{adapter}", kms.ActionReadKMIP
	const certificates, objects = adapter + "/certificates", adapter + "/kmip_objects"
	return []route.Endpoint{
		route.NewEndpoint("GET", adaptersPath, read, route.NoBody, s.listAdapters, "limit", "offset", "totalCount", "crk_id"),
		route.NewEndpoint("POST", adaptersPath, kms.ActionCreateKMIPAdapter, route.RequiredBody, s.createAdapter),
		route.NewEndpoint("GET", adapter, read, route.NoBody, s.getAdapter),
		route.NewEndpoint("DELETE", adapter, kms.ActionDeleteKMIPAdapter, route.NoBody, s.deleteAdapter, "force"),
		route.NewEndpoint("GET", certificates, read, route.NoBody, s.listCertificates, "limit", "offset", "totalCount"),
		route.NewEndpoint("POST", certificates, kms.ActionCreateKMIPCertificate, route.RequiredBody, s.addCertificate),
		route.NewEndpoint("GET", certificates+"/{certificate}", read, route.NoBody, s.getCertificate),
		route.NewEndpoint("DELETE", certificates+"/{certificate}", kms.ActionDeleteKMIPCertificate, route.NoBody, s.deleteCertificate),
		route.NewEndpoint("GET", objects, kms.ActionListKMIPObjects, route.NoBody, s.listObjects, "limit", "offset", "totalCount", "state", "name", "cursor"),
		route.NewEndpoint("GET", objects+"/{object}", read, route.NoBody, s.getObject),
		route.NewEndpoint("DELETE", objects+"/{object}", kms.ActionDeleteKMIPObject, route.NoBody, s.deleteObject, "force"),

		// IBM's interface lacks these.
		route.NewEndpoint("POST", objects, kms.ActionCreateKMIPKey, route.RequiredBody, s.createKMIPKey),
		route.NewEndpoint("POST", objects+"/{object}/restore", kms.ActionRestoreKMIPObject, route.OptionalOrNullBody, s.restoreObject),
		route.NewEndpoint("GET", prefix+"kmip_server", read, route.NoBody, s.getKMIPServer),
	}
}

func timeOfChange(c kmip.Change) time.Time { return c.At.Time().Truncate(kms.DatePrecision) }

func toAdapter(a kmip.Adapter) (client.KMIPAdapter, string) {
	return client.KMIPAdapter{
		ID: kms.FormatID(a.ID), Name: a.Name, Description: a.Description,
		Profile: nativeProfile, ProfileData: client.KMIPProfileData{RootKey: kms.FormatID(a.RootKey)},
		CreatedAt: timeOfChange(a.Created), CreatedBy: a.Created.By, UpdatedAt: timeOfChange(a.Created), UpdatedBy: a.Created.By,
		Objects: a.Objects.Live, DestroyedObjects: a.Objects.Destroyed, RootKeyProblem: strings.ToLower(a.RootKeyProblem),
	}, adapterMediaType
}

func toCertificate(c kmip.Certificate) (client.KMIPCertificate, string) {
	out := client.KMIPCertificate{ID: kms.FormatID(c.ID), Name: c.Name, Certificate: c.PEM, CreatedAt: timeOfChange(c.Created), CreatedBy: c.Created.By}
	if x := c.X509; x != nil {
		out.Subject, out.SHA256, out.ExpiresAt = x.Subject.String(), fmt.Sprintf("%x", sha256.Sum256(x.Raw)), x.NotAfter.UTC()
	}
	return out, certificateMediaType
}

func toObject(o kmip.Object) (client.KMIPObject, string) {
	certificate := func(c kmip.Change) string {
		if c.Certificate == (fsm.ID{}) {
			return ""
		}
		return kms.FormatID(c.Certificate)
	}
	return client.KMIPObject{
		ID: kms.FormatID(o.ID), Type: int(o.Type), TypeName: o.Type.String(), State: int(o.State), StateName: o.State.String(), Name: o.Name,
		Recoverable: !o.RestoreUntil.IsZero(), RecoverableUntil: o.RestoreUntil.Truncate(kms.DatePrecision),
		CreatedAt: timeOfChange(o.Created), CreatedBy: o.Created.By, CreatedByCert: certificate(o.Created),
		UpdatedAt: timeOfChange(o.Updated), UpdatedBy: o.Updated.By, UpdatedByCert: certificate(o.Updated),
		DestroyedAt: timeOfChange(o.Destroyed), DestroyedBy: o.Destroyed.By, DestroyedByCert: certificate(o.Destroyed),
	}, objectMediaType
}

// collect returns the collection of some things. convert returns a resource and its media type.
func collect[In, Out any](convert func(In) (Out, string), all ...In) collection[Out] {
	var zero In
	_, mediaType := convert(zero)
	resources := make([]Out, len(all))
	for i, one := range all {
		resources[i], _ = convert(one)
	}
	return newCollection(mediaType, resources...)
}

// canonicalKMIPList rewrites the query of the published Python client, which sends
// totalCount=False&state=1&state=2.
func canonicalKMIPList(r *http.Request) *http.Request {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return r
	}
	if query.Has("state") {
		query.Set("state", strings.Join(query["state"], ","))
	}
	for i, text := range query["totalCount"] {
		query["totalCount"][i] = strings.ToLower(text)
	}
	changed := *r.URL
	r = r.WithContext(r.Context()) // a copy
	changed.RawQuery, r.URL = query.Encode(), &changed
	return r
}

func pageOf(q *route.Query) (page kmip.Page, withTotal bool) {
	return kmip.Page{Offset: q.Offset(), Limit: q.Limit()}, q.Flag("totalCount")
}

type newAdapter struct {
	Name        string                 `json:"name"`
	Description string                 `json:"description"`
	Profile     string                 `json:"profile"`
	ProfileData client.KMIPProfileData `json:"profile_data"`
}

func (s *kmipServer) createAdapter(ctx context.Context, r route.Request, in collectionRequest[newAdapter]) (route.Response, error) {
	want, err := in.one(adapterMediaType)
	if err == nil && want.Profile != nativeProfile {
		err = kms.ErrInvalidField.WithDetail("profile: want %s", nativeProfile)
	}
	if err != nil {
		return route.Response{}, err
	}
	made, err := s.kmip.CreateAdapter(ctx, r.Caller, kmip.NewAdapter{Name: want.Name, Description: want.Description, RootKey: want.ProfileData.RootKey})
	return route.Response{Status: http.StatusCreated, Body: collect(toAdapter, made)}, err
}

func (s *kmipServer) listAdapters(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	rootKey, isID := kms.ParseID(r.Query.Values.Get("crk_id"))
	if r.Query.Values.Has("crk_id") && (!isID || rootKey == fsm.ID{}) {
		r.Query.SetError("crk_id", "the id of a root key")
	}
	page, withTotal := pageOf(r.Query)
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	found, total, err := s.kmip.Adapters(ctx, r.Caller, rootKey, page)
	return ok(collect(toAdapter, found...).withTotal(withTotal, total), err)
}

func (s *kmipServer) getAdapter(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	found, err := s.kmip.Adapter(ctx, r.Caller, r.PathValue("adapter"))
	return ok(collect(toAdapter, found), err)
}

func (s *kmipServer) deleteAdapter(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	force := r.Query.Flag("force")
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	return noContent(s.kmip.DeleteAdapter(ctx, r.Caller, r.PathValue("adapter"), force))
}

type newCertificate struct {
	Name        string `json:"name"`
	Certificate string `json:"certificate"`
}

func (s *kmipServer) addCertificate(ctx context.Context, r route.Request, in collectionRequest[newCertificate]) (route.Response, error) {
	want, err := in.one(certificateMediaType)
	if err != nil {
		return route.Response{}, err
	}
	made, err := s.kmip.AddCertificate(ctx, r.Caller, r.PathValue("adapter"), want.Name, want.Certificate)
	return route.Response{Status: http.StatusCreated, Body: collect(toCertificate, made)}, err
}

func (s *kmipServer) listCertificates(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	page, withTotal := pageOf(r.Query)
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	found, total, err := s.kmip.Certificates(ctx, r.Caller, r.PathValue("adapter"), page)
	return ok(collect(toCertificate, found...).withTotal(withTotal, total), err)
}

func (s *kmipServer) getCertificate(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	found, err := s.kmip.Certificate(ctx, r.Caller, r.PathValue("adapter"), r.PathValue("certificate"))
	return ok(collect(toCertificate, found), err)
}

func (s *kmipServer) deleteCertificate(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return noContent(s.kmip.DeleteCertificate(ctx, r.Caller, r.PathValue("adapter"), r.PathValue("certificate")))
}

func (s *kmipServer) listObjects(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	q := kmip.ObjectQuery{Name: r.Query.Values.Get("name")}
	q.Page, q.WithTotal = pageOf(r.Query)
	for text := range strings.SplitSeq(cmp.Or(r.Query.Values.Get("state"), "1,2,3,4"), ",") {
		state, err := strconv.ParseUint(text, 10, 8)
		if q.States = append(q.States, kmip.State(state)); err != nil || state == 0 || state > uint64(kmip.DestroyedCompromised) {
			r.Query.SetError("state", "a list of the states 1 (Pre-Active), 2 (Active), 3 (Deactivated), 4 (Compromised), 5 (Destroyed) "+
				"and 6 (Destroyed Compromised), separated by commas")
		}
	}
	cursor := parseCursor(r.Query)
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	if cursor != "" {
		page, err := s.kmip.ObjectPage(ctx, r.Caller, r.PathValue("adapter"), q, cursor, false)
		return ok(collect(toObject, page.Rows...).withTotal(q.WithTotal && page.HasTotal, page.Total).withCursor(cursor, page.Next), err)
	}
	found, total, err := s.kmip.Objects(ctx, r.Caller, r.PathValue("adapter"), q)
	return ok(collect(toObject, found...).withTotal(q.WithTotal, total), err)
}

func (s *kmipServer) getObject(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	found, err := s.kmip.Object(ctx, r.Caller, r.PathValue("adapter"), r.PathValue("object"))
	return ok(collect(toObject, found), err)
}

func (s *kmipServer) deleteObject(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	force := r.Query.Flag("force")
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	return noContent(s.kmip.DeleteObject(ctx, r.Caller, r.PathValue("adapter"), r.PathValue("object"), force))
}

type newKMIPKey struct {
	Name string `json:"name"`
}

func (s *kmipServer) createKMIPKey(ctx context.Context, r route.Request, in newKMIPKey) (route.Response, error) {
	made, err := s.kmip.CreateKey(ctx, r.Caller, r.PathValue("adapter"), in.Name)
	return route.Response{Status: http.StatusCreated, Body: collect(toObject, made)}, err
}

type restoreObjectRequest struct {
	Activate bool `json:"activate"`
}

func (s *kmipServer) restoreObject(ctx context.Context, r route.Request, in restoreObjectRequest) (route.Response, error) {
	restored, err := s.kmip.RestoreObject(ctx, r.Caller, r.PathValue("adapter"), r.PathValue("object"), in.Activate)
	return ok(collect(toObject, restored), err)
}

func (s *kmipServer) getKMIPServer(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	_, err := s.kms.Authorize(ctx, r.Caller, kms.ActionReadKMIP, "")
	return ok(client.KMIPServer{Address: s.address}, err)
}
