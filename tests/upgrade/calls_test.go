package upgrade_test

import (
	"bytes"
	"cmp"
	"crypto/fips140"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strings"
)

// A call is a request to node 1, with the answer that the release gave. Calls are plain HTTP, so
// that a change of package client cannot hide a change of the answers.
type call struct {
	Request string // method and path
	Body    object `json:",omitempty"`
	APIKey  string `json:",omitempty"` // secret; "": the first API key
	Status  int    `json:",omitempty"` // 0: any success
	Answer  any    `json:",omitempty"` // only the fields that every repetition must have
}

type object = map[string]any

// changingFields are the fields of answers that may differ from the recorded ones.
var changingFields = []string{
	"text", "summary", // sentences for people
	"restored_at", // when the cluster was last restored from a backup
	"checked_at",  // when a keystore was last compared with its vault
	"last",        // the number of the newest notification
	"last_used",   // of an API key
}

func encode(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }

// send makes a call, checks its status, and returns the answer. It returns nil for a rejection.
func (s *site) send(c call) (answer any) {
	s.t.Helper()
	method, path, _ := strings.Cut(c.Request, " ")
	header := http.Header{"Content-Type": {"application/json"}}
	switch secret := cmp.Or(c.APIKey, s.APIKey); {
	case strings.HasPrefix(path, "/v1/"):
		header.Set("X-Vault-Token", secret)
	case strings.HasPrefix(path, "/api/"):
		header.Set("Authorization", "Bearer "+s.accessToken(secret))
		header.Set("Bluemix-Instance", s.Instance)
	}
	var body []byte
	if c.Body != nil {
		var err error
		body, err = json.Marshal(c.Body)
		s.must(err)
	}
	status, answer := s.exchange(method, path, header, body)
	if status != c.Status && (c.Status != 0 || status >= http.StatusMultipleChoices) {
		s.t.Fatalf("%s %s: got the status %d, want %d: %v", c.Request, body, status, cmp.Or(c.Status, http.StatusOK), answer)
	}
	if status >= http.StatusBadRequest {
		return nil
	}
	return answer
}

func (s *site) accessToken(secret string) string {
	s.t.Helper()
	if s.tokens[secret] == "" {
		form := http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}
		_, token := s.exchange("POST", "/identity/token", form, []byte("grant_type=urn:ibm:params:oauth:grant-type:apikey&apikey="+secret))
		s.tokens[secret] = s.field(token, "access_token")
	}
	return s.tokens[secret]
}

func (s *site) exchange(method, path string, header http.Header, body []byte) (status int, answer any) {
	s.t.Helper()
	if s.https == nil {
		operator, err := tls.LoadX509KeyPair(s.Path("pki/client-admin.pem"), s.Path("pki/client-admin.key"))
		s.must(err)
		transport := s.Transport()
		transport.TLSClientConfig.Certificates = []tls.Certificate{operator}
		s.https, s.tokens = &http.Client{Transport: transport}, map[string]string{}
	}
	var text []byte
	s.WaitFor("node 1 to serve "+path, func() (bool, string) { // it loses its leader if the machine stalls
		request, err := http.NewRequestWithContext(s.t.Context(), method, "https://"+s.Node(1).Address()+path, bytes.NewReader(body))
		s.must(err)
		request.Header = header
		response, err := s.https.Do(request)
		s.must(err)
		defer response.Body.Close()
		text, err = io.ReadAll(response.Body)
		s.must(err)
		status = response.StatusCode
		return status != http.StatusServiceUnavailable && status != http.StatusTooManyRequests, string(text)
	})
	if len(text) > 0 {
		s.must(json.Unmarshal(text, &answer))
	}
	return status, answer
}

// disconnect makes the next call get a new connection and a new token.
func (s *site) disconnect() { s.https, s.tokens = nil, nil }

// get and post make a call that must succeed.
func (s *site) get(path string) any {
	s.t.Helper()
	return s.send(call{Request: "GET " + path})
}

func (s *site) post(path string, body object) any {
	s.t.Helper()
	return s.send(call{Request: "POST " + path, Body: body})
}

// record makes a call that changes nothing, and saves it with its answer. The test repeats it
// whenever it uses the running kind, so later kinds must not change the answer. record makes the
// call twice, and leaves out the fields that differ, such as a new ciphertext.
func (s *site) record(c call) any {
	s.t.Helper()
	c.Answer = common(s.send(c), s.send(c))
	s.archive.Calls[s.kind] = append(s.archive.Calls[s.kind], c)
	return c.Answer
}

func (s *site) recordGet(paths ...string) {
	s.t.Helper()
	for _, path := range paths {
		s.record(call{Request: "GET " + path})
	}
}

func common(a, b any) any {
	fields, isObject := a.(object)
	others, _ := b.(object)
	if !isObject {
		return a
	}
	for name, value := range fields {
		if _, nested := value.(object); nested || reflect.DeepEqual(value, others[name]) {
			fields[name] = common(value, others[name])
		} else if _, isList := value.([]any); !isList { // a list that differs must fail the test, not vanish
			delete(fields, name)
		}
	}
	return fields
}

func (s *site) repeatCalls(kind string) {
	s.t.Helper()
	for _, c := range s.archive.Calls[kind] {
		if fips140.Enforced() {
			c = c.inStrictMode()
		}
		// The lists for operators grow while the test rotates.
		if d := difference(c.Answer, s.send(c), strings.Contains(c.Request, " /admin/")); d != "" {
			s.t.Errorf("%s: the answer is not that of the release: %s", c.Request, d)
		}
	}
}

// inStrictMode returns the call with the answer that a node in strict FIPS mode must give
// (docs/operate/fips.md).
func (c call) inStrictMode() call {
	switch c.Request {
	case "POST " + mount + "decrypt/chacha", "POST " + mount + "encrypt/convergent":
		c.Status, c.Answer = http.StatusBadRequest, nil
	case "GET /api/v2/instance/mechanisms": // the stored policy is the same, but the node allows less
		answer := maps.Clone(c.Answer.(object))
		maps.Copy(answer, object{"fips_only": true, "mechanisms": nil, "curves": nil, "refused_curves": nil})
		c.Answer = answer
	}
	return c
}

// difference describes the first part of want that got lacks, or returns "". Objects may have new
// fields, and if listsGrow is set, lists may have new elements.
func difference(want, got any, listsGrow bool) string {
	switch want := want.(type) {
	case nil:
	case object:
		got, _ := got.(object)
		for name, value := range want {
			if d := difference(value, got[name], listsGrow); d != "" && !slices.Contains(changingFields, name) {
				return name + ": " + d
			}
		}
	case []any:
		got, _ := got.([]any)
		if !listsGrow && len(got) != len(want) {
			return fmt.Sprintf("got %v, want %v", got, want)
		}
		for i, element := range want {
			if !listsGrow {
				if d := difference(element, got[i], false); d != "" {
					return fmt.Sprintf("element %d: %s", i, d)
				}
			} else if !slices.ContainsFunc(got, func(g any) bool { return difference(element, g, true) == "" }) {
				return fmt.Sprintf("%v is missing in %v", element, got)
			}
		}
	default:
		if want != got {
			return fmt.Sprintf("got %v, want %v", got, want)
		}
	}
	return ""
}

// field returns a value in an answer as text. The path has names of fields and indexes of lists.
func (s *site) field(answer any, path ...any) string {
	s.t.Helper()
	value := answer
	for _, step := range path {
		fields, _ := value.(object)
		list, _ := value.([]any)
		if index, isIndex := step.(int); isIndex && index < len(list) {
			value = list[index]
		} else if value = fields[fmt.Sprint(step)]; value == nil {
			s.t.Fatalf("%v is missing in %v", path, answer)
		}
	}
	return fmt.Sprint(value)
}
