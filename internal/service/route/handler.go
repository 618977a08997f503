package route

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"

	"tumbler/internal/fair"
	"tumbler/internal/service/call"
	"tumbler/kms"
	"tumbler/overload"
)

// Request is an HTTP request as the function of an endpoint gets it, with its caller and the parsed
// query.
type Request struct {
	*http.Request
	Caller kms.Caller
	Query  *Query // nil if the protocol has ReadInput
}

// Key returns the id or the alias of the key in the path.
func (r Request) Key() string { return r.PathValue("key") }

// Response is the answer of an endpoint. It does not count if the function also returns an error.
type Response struct {
	Status int // HTTP status
	Body   any // written as JSON, unless it is nil, a Stream, or an http.Header with more headers
}

// A Stream is a body that is too large to be encoded at once.
type Stream interface {
	// Send writes the status and the body.
	Send(w http.ResponseWriter, status int)
	// Close is called at the end, also if Send is not.
	Close()
}

// WithETag is a body whose answer also has the header ETag.
type WithETag interface{ ETag() string }

// ActionNoter is an http.ResponseWriter that wants to know the Action of the endpoint.
type ActionNoter interface{ NoteAction(kms.Action) }

// handle returns the handler of an endpoint. The handler authorizes the caller, decodes the body
// into In, calls run, writes the result to the audit log, and answers. parameters are the names
// that the query may have.
func handle[In any](
	action kms.Action, rule BodyRule, run func(context.Context, Request, In) (Response, error), parameters []string,
) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var in In
		s := StateOf(r)
		out, caller := Response{}, s.Caller(r)
		s.Entry.Action = string(action)
		if noter, ok := w.(ActionNoter); ok {
			noter.NoteAction(action)
		}
		apiKeyID, err := s.admit(r, caller, action, rule)
		if err == nil {
			err = s.Protocol.DecodeBody(r, rule, &in)
		}
		var query *Query
		if err == nil && s.Protocol.ReadInput == nil {
			query, err = ParseQuery(r, parameters)
		}
		if err == nil { // only after the body: a caller who sends slowly must not block heavy actions
			err = s.Limits.Admit(r.Context(), apiKeyID, s.cost(r, action, &in))
		}
		w = fair.Writer(r.Context(), w)
		if err == nil {
			out, err = run(r.Context(), Request{r, caller, query}, in)
		}
		if stream, ok := out.Body.(Stream); ok && err == nil {
			defer stream.Close()
		}
		if err == nil {
			err = call.EndEntry(s.Entry)
		}
		if err != nil {
			s.Protocol.Fail(w, r, err)
			return
		}
		if body, ok := out.Body.(WithETag); ok {
			w.Header().Set("ETag", body.ETag())
		}
		switch body := out.Body.(type) {
		case nil:
			w.WriteHeader(out.Status)
		case http.Header:
			maps.Copy(w.Header(), body)
			w.WriteHeader(out.Status)
		case Stream:
			body.Send(w, out.Status)
		default:
			WriteJSON(w, out.Status, body)
		}
	}
}

// admit authorizes a request before its body is read, and counts the request for the limits of its
// caller. It returns the id of the caller's API key.
func (s *State) admit(r *http.Request, caller kms.Caller, action kms.Action, rule BodyRule) (apiKeyID string, err error) {
	if err := s.CheckHeaders(r); err != nil {
		return "", err
	}
	apiKeyID, err = s.Gate.service.Authorize(r.Context(), caller, action, r.PathValue("key"))
	if err != nil {
		return "", err
	}
	if s.Protocol.OpenBody != nil {
		s.Protocol.OpenBody(r, s.MaxBody)
	}
	var cost overload.Cost
	if rule != NoBody && s.Protocol.ReadInput == nil {
		if cost.Body = s.MaxBody; r.ContentLength >= 0 {
			cost.Body = min(cost.Body, r.ContentLength)
		}
	}
	return apiKeyID, s.Limits.Admit(r.Context(), apiKeyID, cost)
}

func (s *State) cost(r *http.Request, action kms.Action, in any) overload.Cost {
	var cost overload.Cost
	if s.Protocol.Cost != nil {
		cost = overload.Cost{Heavy: s.Protocol.Cost(r, action, in)}
	}
	cost.Scan = cost.Heavy == 0 && call.IsScan(action)
	return cost
}

// WriteJSON answers with a status, and with body as JSON.
func WriteJSON(w http.ResponseWriter, status int, body any) {
	raw, err := json.Marshal(body)
	if err != nil {
		http.Error(w, `{"resources":[{"errorMsg":"the answer cannot be encoded"}]}`, http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = w.Write(raw) // an error means that the client has disconnected
}
