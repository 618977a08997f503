package admin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/internal/format/fieldalias"
	"tumbler/overload"
	"tumbler/strictjson"
)

// MaxBody is the largest size of a request's body, in bytes. A quarantine order for about 10,000
// keys is smaller.
const MaxBody = 1 << 20

// writeTimeout is how long a client may take to read an answer, or one part of a backup.
const writeTimeout = 30 * time.Second

// request is an HTTP request as the handler of an endpoint gets it, with the name of the client.
type request struct {
	*http.Request
	ClientName string // from the client's certificate
}

// handleNoBody returns an http.HandlerFunc for an endpoint whose requests have no body. handle does
// the work.
func handleNoBody[Out any](s *Server, handle func(context.Context, request) (Out, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength != 0 {
			s.respond(w, r, nil, invalid("this request must not have a body"))
			return
		}
		disableDeadlines(w)
		callHandler(s, w, r, struct{}{}, func(ctx context.Context, r request, _ struct{}) (Out, error) { return handle(ctx, r) })
	}
}

// handleJSON returns an http.HandlerFunc for an endpoint whose requests have a JSON object as their
// body. handle does the work.
func handleJSON[In, Out any](s *Server, handle func(context.Context, request, In) (Out, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var in In
		if err := decodeBody(w, r, &in); err != nil {
			s.respond(w, r, nil, err)
			return
		}
		callHandler(s, w, r, in, handle)
	}
}

// callHandler writes the request to the audit log, calls handle, and answers with the result.
func callHandler[In, Out any](s *Server, w http.ResponseWriter, r *http.Request, in In, handle func(context.Context, request, In) (Out, error)) {
	var out Out
	err := startEntry(r, in)
	if err == nil {
		out, err = handle(r.Context(), request{r, callerOf(r).identity.name}, in)
	}
	s.respond(w, r, out, err)
}

// decodeBody decodes exactly one JSON object. It rejects unknown fields.
func decodeBody(w http.ResponseWriter, r *http.Request, in any) error {
	kind, _, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if err != nil || kind != "application/json" {
		return &client.Error{Code: client.CodeUnsupportedType, Message: "the header content-type does not say that the body is JSON",
			Hint: "send content-type: application/json"}
	}
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, MaxBody))
	var tooLarge *http.MaxBytesError
	if errors.As(err, &tooLarge) {
		return &client.Error{Code: client.CodeTooLarge, Message: fmt.Sprintf("the body has more than %d bytes", MaxBody)}
	}
	if err != nil {
		return invalid("the body did not arrive completely: %v", err)
	}
	if body = bytes.TrimSpace(body); len(body) == 0 || body[0] != '{' {
		return invalid("the body is not a JSON object")
	}
	if err := strictjson.Unmarshal(body, in); err != nil {
		return invalid("the body does not have the fields of this request: %v", err)
	}
	disableDeadlines(w)
	return nil
}

// disableDeadlines removes the time limits that the HTTP server sets for reading a request and
// writing the answer. Some requests take minutes. Call it only when the request has been read
// completely.
func disableDeadlines(w http.ResponseWriter) {
	control := http.NewResponseController(w)
	_ = errors.Join(control.SetReadDeadline(time.Time{}), control.SetWriteDeadline(time.Time{})) // the ResponseWriter of a test has no deadlines
}

// respond writes the result of a request to the audit log, and then to the client.
func (s *Server) respond(w http.ResponseWriter, r *http.Request, out any, err error) {
	control := http.NewResponseController(w)
	_ = control.SetWriteDeadline(time.Now().Add(writeTimeout)) // the ResponseWriter of a test has no deadlines
	if err == nil {
		err = endEntry(r, out)
	}
	if err == nil {
		writeJSON(w, http.StatusOK, fieldalias.Add(out))
		return
	}
	clientErr := s.clientError(err)
	rejectEntry(r, clientErr)
	if clientErr.Status == http.StatusInternalServerError {
		caller := callerOf(r)
		s.log.Error("an administration request failed", "client", caller.identity.String(), "method", r.Method, "path", r.URL.Path,
			"correlation", audit.CallFromContext(r.Context()).CorrelationID, "duration", time.Since(caller.started).Round(time.Microsecond).String(),
			"result", string(clientErr.Code), "error", err.Error())
	}
	if clientErr.Status == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", overload.RetryAfter)
	}
	overload.DrainBody(w, r)
	writeJSON(w, clientErr.Status, client.ErrorBody{Error: *clientErr})
}

func writeJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body) // an error means that the client has disconnected
}
