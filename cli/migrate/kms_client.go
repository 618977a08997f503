package migrate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/remote/kmsclient"
	"tumbler/keystore"
	"tumbler/keystore/endpoint"
	service "tumbler/kms"
)

const (
	oldServiceName = "the old service"

	envFromAddress  = "TUMBLER_FROM"
	envFromTokens   = "TUMBLER_FROM_TOKEN_ENDPOINT"
	envFromInstance = "TUMBLER_FROM_INSTANCE"
	envFromCA       = "TUMBLER_FROM_CA"
	envFromAPIKey   = "TUMBLER_FROM_API_KEY"

	maxStepsBack = 100       // in one list
	maxItems     = 1_000_000 // in one list
	maxListings  = 5
	itemsInPage  = 200 // the default of the published service
)

func instanceFlag() urfave.Flag {
	return command.StringFlag("from-instance", "`UUID` of the old service's instance [$"+envFromInstance+"]")
}

// oldServiceFlags returns a command's own flags, and those for both sides.
func oldServiceFlags(own ...urfave.Flag) []urfave.Flag {
	return slices.Concat(fromFlags(), own, command.KMSFlags())
}

// fromFlags returns the flags that newOldService reads.
func fromFlags() []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag("from", "`URL` of the old service [$"+envFromAddress+"]"),
		instanceFlag(),
		command.StringFlag("from-token-endpoint", "`URL` that gives tokens for it, if that is another host [$"+envFromTokens+"]"),
		command.StringFlag("from-ca", "`FILE` with its CA, unless that is a public one [$"+envFromCA+"]"),
		command.StringFlag("from-api-key-file", "`FILE` with its API key, in place of "+envFromAPIKey),
	}
}

// oldService is a client of an instance with /api/v2. It is safe for concurrent use.
type oldService struct {
	client   *kmsclient.Client
	instance string
	settings client.BridgeSettings
}

func oldInstance(i *command.Invocation) (string, error) {
	text := i.String("from-instance", envFromInstance)
	if text == "" {
		return "", errors.New("the instance of the old service is not given: set " + envFromInstance + ", or give --from-instance UUID")
	}
	id, ok := service.ParseID(text)
	if !ok {
		return "", i.UsageErrorf("--from-instance or %s must be a UUID. In a CRN it is the last part", envFromInstance)
	}
	return service.FormatID(id), nil
}

func newOldService(i *command.Invocation) (*oldService, error) {
	return newOldServiceAt(i, i.String("from", envFromAddress))
}

func newOldServiceAt(i *command.Invocation, address string) (o *oldService, err error) {
	o = &oldService{settings: client.BridgeSettings{Endpoint: address, TokenEndpoint: i.String("from-token-endpoint", envFromTokens)}}
	s := &o.settings
	if s.Endpoint == "" {
		return nil, errors.New("the address of the old service is not given: set " + envFromAddress + ", or give --from URL")
	}
	if o.instance, err = oldInstance(i); err != nil {
		return nil, err
	}
	if s.APIKey, err = i.Secret("the API key of the old service", envFromAPIKey, "from-api-key-file"); err != nil {
		return nil, err
	}
	if s.APIKey == "" {
		return nil, errors.New("the API key of the old service is not given: set " + envFromAPIKey + ", or give --from-api-key-file FILE")
	}
	if s.CA, err = readCA(i.String("from-ca", envFromCA), oldServiceName); err != nil {
		return nil, err
	}
	to := keystore.Connection{Endpoint: s.Endpoint, TokenEndpoint: s.TokenEndpoint, Instance: o.instance}
	patient := newPatientClient(oldServiceName, s.CA).announceWaiting(i)
	patient.isKMS = true
	if o.client, err = kmsclient.New(patient, endpoint.Policy{PlainHTTPOnLoopback: true}, to, s.APIKey); err != nil {
		return nil, i.UsageErrorf("%s", kmsclient.DescribeOld(err))
	}
	return o, nil
}

// oldError is an error of package kmsclient, in words for an old service.
type oldError struct{ error }

func (e oldError) Error() string {
	text := "in the old service, " + kmsclient.DescribeOld(e.error)
	if kmsclient.RefusalIn(e.error).Status == http.StatusUnauthorized { // the published service says this for both
		text += ": check the id of the instance, and the role of the API key"
	}
	return text
}

func (e oldError) Unwrap() error { return e.error }

func (o *oldService) call(ctx context.Context, r kmsclient.Request, result any) error {
	if err := o.client.Call(ctx, r, result); err != nil {
		return oldError{err}
	}
	return nil
}

// get returns the resources of a collection.
func get[T any](ctx context.Context, o *oldService, what, path string) ([]T, error) {
	var answer kmsclient.Collection[T]
	err := o.call(ctx, kmsclient.Request{What: what, Method: http.MethodGet, Path: path}, &answer)
	if err == nil && answer.Metadata.Type == "" { // any server can answer {}
		err = oldError{kmsclient.ErrOtherService}
	}
	return answer.Resources, err
}

// getAll returns the resources of all pages, each once. path ends with ? or &. A resource that goes
// away moves the later ones to earlier pages. So each page must begin with one that is known.
func getAll[T any](ctx context.Context, o *oldService, what, path string, idOf func(T) string) (all []T, err error) {
	known := map[string]bool{}
	for offset, stepsBack := 0, 0; ; {
		page, err := get[T](ctx, o, what, fmt.Sprintf("%slimit=%d&offset=%d", path, itemsInPage, offset))
		if err != nil {
			return nil, err
		}
		if offset == 0 && len(page) == itemsInPage { // the list has several pages
			if whole, ok, err := getWithCursors(ctx, o, what, path, idOf); ok || err != nil {
				return whole, err
			}
		}
		if offset > 0 && (len(page) == 0 || !known[idOf(page[0])]) {
			if offset, stepsBack = max(0, offset-itemsInPage/2), stepsBack+1; stepsBack > maxStepsBack {
				return nil, fmt.Errorf("in the old service, %s: the pages do not fit together", what)
			}
			continue
		}
		for _, item := range page {
			if id := idOf(item); !known[id] {
				known[id], all = true, append(all, item)
			}
		}
		if len(all) > maxItems {
			return nil, errListTooLong(what)
		}
		// A service may give fewer than it is asked for, so a short page need not be the last. One
		// that ignores the offset gives the same page again.
		if offset += len(page) - 1; len(page) <= 1 || offset > 2*len(all) {
			return all, nil
		}
	}
}

func errListTooLong(what string) error {
	return fmt.Errorf("in the old service, %s: the list has more than %s entries", what, command.FormatCount(maxItems))
}

// getWithCursors is getAll for an old service that is a Tumbler, where a page at an offset costs as
// much as all pages before it. ok is false if the service rejects or ignores a cursor.
func getWithCursors[T any](ctx context.Context, o *oldService, what, path string, idOf func(T) string) (all []T, ok bool, err error) {
	known := map[string]bool{}
	for cursor, pages := "start", 0; cursor != ""; pages++ {
		var page kmsclient.Collection[T]
		query := fmt.Sprintf("limit=%d&cursor=%s", itemsInPage, url.QueryEscape(cursor))
		err := o.call(ctx, kmsclient.Request{What: what, Method: http.MethodGet, Path: path + query}, &page)
		switch {
		case err != nil && kmsclient.RefusalIn(err).Status == 0:
			return nil, false, err
		case err != nil, !page.Metadata.HasCursors, page.Metadata.NextCursor == cursor:
			return nil, false, nil
		}
		for _, item := range page.Resources {
			if id := idOf(item); !known[id] {
				known[id], all = true, append(all, item)
			}
		}
		if cursor = page.Metadata.NextCursor; max(len(all), pages) > maxItems {
			return nil, false, errListTooLong(what)
		}
	}
	return all, true, nil
}

// oldKey is a key in a list of the old service.
type oldKey struct {
	client.Key
	Tags []string `json:"tags"`
}

func (k oldKey) keyRing() string { return cmp.Or(k.KeyRingID, client.DefaultKeyRing) }

func (k oldKey) kind() string {
	if k.Extractable {
		return "standard"
	}
	return "root"
}

// hidesPayload reports whether the key is a standard key that the service does not give out.
func (k oldKey) hidesPayload() bool { return k.Extractable && k.State == client.KeySuspended }

// isAES reports whether the key is a root key or a standard key. The published service has two
// words for that.
func (k oldKey) isAES() bool {
	return k.Transit == nil && slices.Contains([]string{"", "aes", "deprecated"}, strings.ToLower(k.AlgorithmType))
}

// keys returns all keys, also the deleted ones. A key that is missed loses its data, so the list
// must have as many as the service counts, unless it refuses to count them.
func (o *oldService) keys(ctx context.Context) (all []oldKey, err error) {
	const path = "/keys?state=0,1,2,3,5"
	for listings := 1; ; listings++ {
		if all, err = getAll(ctx, o, "listing the keys", path+"&", func(k oldKey) string { return k.ID }); err != nil {
			return nil, err
		}
		var header http.Header
		err := o.call(ctx, kmsclient.Request{What: "counting the keys", Method: http.MethodHead, Path: path}, &header)
		if err != nil && kmsclient.RefusalIn(err).Status == 0 {
			return nil, err
		}
		total, _ := strconv.Atoi(header.Get("Key-Total"))
		if err != nil || total <= len(all) {
			break
		}
		if listings == maxListings {
			return nil, fmt.Errorf("the old service counts %d keys, but lists %d. If programs keep creating keys there, pause them", total, len(all))
		}
	}
	for n, k := range all {
		id, ok := service.ParseID(k.ID)
		if !ok {
			return nil, fmt.Errorf("the old service lists a key whose id %.60q is no UUID", k.ID)
		}
		if all[n].ID = service.FormatID(id); k.Expiration != nil && k.Expiration.IsZero() {
			all[n].Expiration = nil
		}
	}
	return all, err
}

// instancePolicies needs the role Manager for the whole instance. So its success also shows that no
// list is cut down to some key rings, which a list itself does not say.
func (o *oldService) instancePolicies(ctx context.Context) ([]client.InstancePolicy, error) {
	all, err := get[client.InstancePolicy](ctx, o, "reading the policies of the instance", "/instance/policies")
	if isAboutTheCall(kmsclient.RefusalIn(err)) {
		err = fmt.Errorf("%w. An API key that is no Manager of the whole instance may not see all keys", err)
	}
	return all, err
}

func (o *oldService) keyRings(ctx context.Context) ([]client.KeyRing, error) {
	return getAll(ctx, o, "listing the key rings", "/key_rings?", func(r client.KeyRing) string { return r.ID })
}

func (o *oldService) registrations(ctx context.Context, id string) ([]client.OldRegistration, error) {
	return getAll(ctx, o, "listing the key's registrations", "/keys/"+id+"/registrations?", func(r client.OldRegistration) string { return r.ResourceCRN })
}

func (o *oldService) policies(ctx context.Context, id string) (p client.KeyPolicies, err error) {
	all, err := get[struct {
		Rotation *struct {
			Enabled *bool // nil in older answers, which know only policies that are on
			Months  int   `json:"interval_month"`
		}
		DualAuthDelete *struct{ Enabled bool }
	}](ctx, o, "reading the key's policies", "/keys/"+id+"/policies")
	for _, one := range all {
		if r := one.Rotation; r != nil && r.Months != 0 {
			p.Rotation = &client.RotationPolicy{Enabled: r.Enabled == nil || *r.Enabled, Months: r.Months}
		}
		if d := one.DualAuthDelete; d != nil && d.Enabled {
			p.DualAuthDelete = &client.DualAuthPolicy{Enabled: true}
		}
	}
	return p, err
}

// payload returns that of a standard key, or nil if the service does not give it out.
func (o *oldService) payload(ctx context.Context, id string) ([]byte, error) {
	keys, err := get[struct{ Payload []byte }](ctx, o, "reading the key", "/keys/"+id)
	if err != nil || len(keys) != 1 {
		return nil, err
	}
	return keys[0].Payload, nil
}

func (o *oldService) wrap(ctx context.Context, id string, plaintext []byte) (string, error) {
	var answer struct{ Ciphertext string }
	wrap := kmsclient.Request{What: "wrapping for the proof", Method: http.MethodPost, Path: "/keys/" + id + "/actions/wrap", Body: fields{"plaintext": plaintext}}
	err := o.call(ctx, wrap, &answer)
	return answer.Ciphertext, err
}

// isUnknownCall reports whether a service lacks an endpoint, and so has nothing of its kind.
func isUnknownCall(err error) bool {
	r := kmsclient.RefusalIn(err)
	return r.Code != "KEY_NOT_FOUND_ERR" && slices.Contains([]int{http.StatusNotFound, http.StatusMethodNotAllowed, http.StatusNotImplemented}, r.Status)
}
