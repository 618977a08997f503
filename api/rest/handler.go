package rest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"reflect"
	"strings"

	"tumbler/audit"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/strictjson"
)

type requestStateKey struct{}

// requestState is what Server.ServeHTTP adds to the context of every request.
type requestState struct {
	entry    *audit.Call    // entry of the request in the audit log
	overload *overload.Call // counts the request for the limits of its caller
	instance string         // see Config.Instance
}

func requestStateOf(r *http.Request) requestState {
	state, _ := r.Context().Value(requestStateKey{}).(requestState)
	return state
}

func correlationID(r *http.Request) string { return requestStateOf(r).entry.CorrelationID }

// bodyRule says whether an endpoint takes a JSON object as the body of a request.
type bodyRule int

const (
	noBody             bodyRule = iota // the request must not have a body
	optionalBody                       // without a body, all fields have their zero value
	optionalOrNullBody                 // like optionalBody, and null and {} are the same as no body: IBM's clients send them
	requiredBody                       // the request must have a body
)

// request is an HTTP request as the handler of an endpoint gets it, with its caller and the parsed query.
type request struct {
	*http.Request
	caller kms.Caller
	query  *queryParameters
}

func (r request) key() string { return r.PathValue("key") }

// prefers reports whether the request has the header "Prefer: return=what" (RFC 7240).
func (r request) prefers(what string) bool {
	for _, value := range r.Header.Values("Prefer") {
		for _, preference := range strings.Split(value, ",") {
			preference, _, _ = strings.Cut(preference, ";") // parameters
			name, wanted, _ := strings.Cut(preference, "=")
			if strings.EqualFold(strings.TrimSpace(name), "return") && strings.EqualFold(strings.Trim(strings.TrimSpace(wanted), `"`), what) {
				return true
			}
		}
	}
	return false
}

// response is the answer of an endpoint. It does not count if the handler also returns an error.
type response struct {
	status int // HTTP status
	body   any // written as JSON; nil: no body. A *kms.Page is written key by key, and then closed. An http.Header is sent as headers
}

// ActionNoter is an http.ResponseWriter that wants the Route.Action of the endpoint: the handler passes it to NoteAction. So metrics need not route the request a second time.
type ActionNoter interface{ NoteAction(kms.Action) }

// handle returns the handler of an endpoint. The handler authorizes the caller, decodes the body into In, calls run, writes the result to the audit log, and
// answers. parameters are the names that the query may have.
func handle[In any](
	s *Server, action kms.Action, rule bodyRule, run func(context.Context, request, In) (response, error), parameters []string,
) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var in In
		out, caller := response{}, callerOf(r)
		requestStateOf(r).entry.Action = string(action)
		if noter, ok := w.(ActionNoter); ok {
			noter.NoteAction(action)
		}
		apiKeyID, err := s.admit(r, caller, action, rule)
		if err == nil {
			err = decodeBody(r, rule, &in)
		}
		var query *queryParameters
		if err == nil {
			query, err = parseQuery(r, parameters)
		}
		if err == nil { // only now, when the body has arrived: otherwise a caller who sends slowly would block heavy actions of others
			err = requestStateOf(r).overload.Admit(r.Context(), apiKeyID, overload.Cost{Heavy: costOf(r, action, in)})
		}
		if err == nil {
			out, err = run(r.Context(), request{r, caller, query}, in)
		}
		if page, ok := out.body.(*kms.Page); ok && err == nil {
			defer page.Close()
		}
		if err == nil {
			err = endEntry(r)
		}
		if err != nil {
			s.writeError(w, r, err)
			return
		}
		if body, ok := out.body.(withETag); ok {
			w.Header().Set("ETag", body.eTag())
		}
		switch body := out.body.(type) {
		case nil:
			w.WriteHeader(out.status)
		case http.Header:
			maps.Copy(w.Header(), body)
			w.WriteHeader(out.status)
		case *kms.Page:
			requestStateOf(r).overload.EndHeavy()
			s.writePage(w, out.status, body)
		default:
			writeJSON(w, out.status, body)
		}
	}
}

// heavyActions has the actions that read or create many records, with their cost (see overload.Cost.Heavy).
var heavyActions = map[kms.Action]int64{
	kms.ActionList: 1, kms.ActionBulkCreate: 2, kms.ActionCreateAPIKey: 1, kms.ActionDeleteAPIKey: 1,
	kms.ActionListAllRegistrations: 1, kms.ActionDeleteKeyRing: 1, kms.ActionSync: 1, kms.ActionListVaults: 1,
	kms.ActionListTokens: 1, kms.ActionListObjects: 1, kms.ActionDeleteToken: 1,
}

// costOf returns overload.Cost.Heavy of a request with the decoded body in. In the transit interface, a large batch is one heavy call. So is each
// call about a key itself: it may generate an RSA key, or read all versions.
func costOf(r *http.Request, action kms.Action, in any) int64 {
	fewItems := 100
	if action == kms.ActionKeySign || action == kms.ActionKeyVerify {
		fewItems = 1 // an item of 13 bytes can take 10 ms
	}
	if b, ok := in.(interface{ batchSize() int }); ok && b.batchSize() > fewItems || strings.HasPrefix(r.URL.Path, transitPrefix+"keys") {
		return 1
	}
	return heavyActions[action]
}

// admit authorizes a request before its body is read, and counts the request for the limits of its caller. It returns the id of the caller's API key.
func (s *Server) admit(r *http.Request, caller kms.Caller, action kms.Action, rule bodyRule) (apiKeyID string, err error) {
	if err := checkHeaders(r); err != nil {
		return "", err
	}
	apiKeyID, err = s.kms.Authorize(r.Context(), caller, action, r.PathValue("key"))
	if err != nil {
		return "", err
	}
	decompress(r, s.bodyLimit(r))
	var cost overload.Cost
	if rule != noBody {
		if cost.Body = s.bodyLimit(r); r.ContentLength >= 0 {
			cost.Body = min(cost.Body, r.ContentLength)
		}
	}
	return apiKeyID, requestStateOf(r).overload.Admit(r.Context(), apiKeyID, cost)
}

// checkHeaders returns an error if a header that callerOf reads is given twice, if the correlation id is not valid, if the key ring is given and empty, or
// if the request asks for Vault's response wrapping.
func checkHeaders(r *http.Request) error {
	for _, name := range []string{"Authorization", "Bluemix-Instance", "Correlation-Id", "X-Kms-Key-Ring"} {
		if len(r.Header.Values(name)) > 1 {
			return kms.ErrBadHeader.WithDetail("the header %s is given twice", strings.ToLower(name))
		}
	}
	if ids := r.Header.Values("Correlation-Id"); len(ids) > 0 && ids[0] != correlationID(r) {
		return kms.ErrBadHeader.WithDetail("the header correlation-id does not have 1 to 128 visible ASCII characters")
	}
	if rings := r.Header.Values("X-Kms-Key-Ring"); len(rings) > 0 && rings[0] == "" {
		return kms.ErrBadHeader.WithDetail("the header x-kms-key-ring is empty: give the id of a key ring, or omit the header")
	}
	if r.Header.Get("X-Vault-Wrap-Ttl") != "" { // the caller expects that the answer does not have its secret in the clear
		return kms.ErrBadHeader.WithDetail("the header x-vault-wrap-ttl asks for response wrapping, which Tumbler does not have")
	}
	return nil
}

// callerOf returns what a request says about the caller.
func callerOf(r *http.Request) kms.Caller {
	c := kms.Caller{
		Instance: cmp.Or(instanceOfPath(r.PathValue("instance")), r.Header.Get("Bluemix-Instance")), KeyRing: r.Header.Get("X-Kms-Key-Ring"),
		CorrelationID: correlationID(r), RemoteAddr: r.RemoteAddr,
	}
	if isV4(r) || isTransit(r) {
		c.Instance, c.KeyRing = requestStateOf(r).instance, ""
	}
	scheme, token, found := strings.Cut(r.Header.Get("Authorization"), " ")
	if found && strings.EqualFold(scheme, "Bearer") {
		c.Token = strings.TrimSpace(token)
	}
	if isTransit(r) {
		c.Token, c.TakesAPIKey, c.KeyRing = vaultToken(r, c.Token), true, keyRingOfNamespace(r)
	}
	return c
}

// decodeBody decodes the body of a request into the value that into points to. It rejects unknown and repeated fields.
func decodeBody(r *http.Request, rule bodyRule, into any) error {
	if rule == noBody {
		if _, err := io.ReadFull(r.Body, make([]byte, 1)); errors.Is(err, io.EOF) {
			return nil
		}
		return kms.ErrBadBody.WithDetail("this call takes no body, and the request has one")
	}
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return bodyError(err)
	}
	text := bytes.TrimSpace(body)
	if len(body) == 0 && rule != requiredBody || rule == optionalOrNullBody && (string(text) == "null" || string(text) == "{}") {
		return nil
	}
	var ofItem itemError
	switch err = strictjson.Unmarshal(body, into); {
	case len(text) == 0:
		return badJSON("the body is empty", err)
	case text[0] != '{':
		return badJSON("the body is not an object", err)
	case err == nil:
		return nil
	case isV4(r) && refuseForeignField(err) != nil:
		return refuseForeignField(err)
	case errors.As(err, &ofItem):
		return ofItem.error
	}
	return explainJSON(err, into, "")
}

func badJSON(detail string, cause error) error {
	return kms.ErrBadBody.WithDetail("this call does not take this JSON: %s", detail).WithCause(cause)
}

// explainJSON returns the error for JSON that strictjson could not decode into the value that into points to. item names that value, unless it is the whole body.
func explainJSON(err error, into any, item string) error {
	name := func(path string) string { return strings.Trim(item+"."+fieldName(path, into), ".") }
	if value, ok := errors.AsType[*strictjson.ValueError](err); ok {
		field := name(value.Field)
		if bulk, ok := into.(*bulkCreateRequest); ok { // package json has stopped at the key with the invalid value, so that key is the last one
			field = strings.Replace(field, "resources", fmt.Sprintf("resources[%d]", len(bulk.Resources)-1), 1)
		}
		return kms.ErrInvalidField.WithDetail("%s %s", field, value.Problem)
	}
	if kind, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		return badJSON(name(kind.Field)+" has the wrong JSON type", err)
	}
	return badJSON(strings.TrimPrefix(fmt.Sprintf("%s: %.200v", item, err), ": "), err)
}

// fieldName returns the path of a JSON field as callers know it. In path, package json may have added the names of embedded Go types. fieldName drops those of
// into, and keeps only the first and the last of the other names.
func fieldName(path string, into any) string {
	if t := reflect.TypeOf(into).Elem(); t.Kind() == reflect.Struct {
		for _, field := range reflect.VisibleFields(t) { // an embedded type comes before those that it embeds
			if field.Anonymous {
				path = strings.TrimPrefix(path, field.Name+".")
			}
		}
	}
	list, _, found := strings.Cut(path, ".")
	if !found {
		return path
	}
	return list + path[strings.LastIndexByte(path, '.'):]
}

// bodyError returns the error for a body that could not be read completely.
func bodyError(err error) error {
	var large *http.MaxBytesError
	if errors.As(err, &large) {
		return kms.ErrBodyTooLarge.WithDetail("the body is larger than this call allows")
	}
	return kms.ErrBadBody.WithDetail("the body did not arrive completely").WithCause(err)
}

// pageChunkSize is the size of the parts in which writePage sends a page, in bytes. A part may be larger by one key.
const pageChunkSize = 32 << 10

// writePage writes a page of keys. A page can have 5,000 keys of 20 KiB, so writePage reads and sends one part after the other, and never has all keys in
// memory. Only as many pages as there are processors are encoded at the same time. A page does not count while its caller reads a part.
func (s *Server) writePage(w http.ResponseWriter, status int, page *kms.Page) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	s.encodingSlots <- struct{}{}
	defer func() { <-s.encodingSlots }()
	var part bytes.Buffer
	send := func() error {
		<-s.encodingSlots
		_, err := part.WriteTo(w)
		s.encodingSlots <- struct{}{}
		return err
	}
	fmt.Fprintf(&part, `{"metadata":{"collectionType":%q,"collectionTotal":%d`, keyMediaType, page.Len())
	if page.Total != nil {
		fmt.Fprintf(&part, `,"totalCount":%d`, *page.Total)
	}
	part.WriteString(`},"resources":[`)
	separator := ""
	err := page.Each(func(k kms.Key) error {
		raw, err := json.Marshal(toKeyResource(k))
		if err != nil {
			return err
		}
		part.WriteString(separator)
		separator = ","
		if part.Write(raw); part.Len() < pageChunkSize {
			return nil
		}
		return send()
	})
	if err == nil {
		part.WriteString("]}")
		err = send()
	}
	if err != nil {
		panic(http.ErrAbortHandler) // the status has been sent already, so only a broken connection can tell the client that keys are missing
	}
}

func writeJSON(w http.ResponseWriter, status int, body any) {
	raw, err := json.Marshal(body)
	if err != nil {
		http.Error(w, `{"resources":[{"errorMsg":"the answer cannot be encoded"}]}`, http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = w.Write(raw) // an error means that the client has disconnected
}
