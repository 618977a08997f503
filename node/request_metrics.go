package node

import (
	"cmp"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/api/rest"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// requestMetrics counts the requests to the key interface and the administration interface, and
// measures how long they take. The names of calls come from the tables of endpoints. The only other
// label is the name of a key ring, see keyRingLabels. So the number of labels is limited.
type requestMetrics struct {
	counts    *prometheus.CounterVec
	durations *prometheus.HistogramVec
	keyUses   *prometheus.CounterVec // only while the instance has the policy metrics
	calls     *http.ServeMux         // finds the callName of a request, also of one that is rejected before it reaches its endpoint
	protocols route.Protocols

	refusals                *prometheus.CounterVec // by the limits of key rings
	usedRings, refusedRings keyRingLabels
}

// callName is the value of the label "call". It is an http.Handler only so that an http.ServeMux
// can hold it.
type callName string

func (callName) ServeHTTP(http.ResponseWriter, *http.Request) {}

func newRequestMetrics() *requestMetrics {
	m := &requestMetrics{
		counts: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "tumbler_requests_total", Help: "Answered requests, by interface, call and HTTP status.",
		}, []string{"api", "call", "code"}),
		durations: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "tumbler_request_duration_seconds", Help: "Time from the headers of a request to the end of its answer, by interface and call.",
			Buckets: []float64{.0005, .001, .0025, .005, .01, .025, .05, .1, .25, 1, 5},
		}, []string{"api", "call"}),
		keyUses: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "tumbler_key_calls_total", Help: "Authorized calls with one key while the instance has the policy metrics, by key ring and call.",
		}, []string{"key_ring", "call"}),
		refusals: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "tumbler_key_ring_refusals_total", Help: "Calls that a limit of a key ring has refused, by limit, and with the policy metrics by key ring.",
		}, []string{"key_ring", "limit"}),
		calls: http.NewServeMux(),
	}
	m.refusals.WithLabelValues("", "rate") // so that the first refusal is an increase
	m.refusals.WithLabelValues("", "keys")
	for _, path := range rest.SignInPaths() {
		m.calls.Handle("POST "+path, callName(kms.ActionIssueToken))
	}
	m.calls.Handle("GET "+rest.OpenAPIPath, callName("openapi.get"))
	for _, r := range admin.Routes() {
		m.calls.Handle(r.Method+" "+client.AdminPrefix+r.Path, callName(r.Method+" "+r.Path))
	}
	return m
}

// nameCalls adds the endpoints of the key interface. It must run before the first request.
func (m *requestMetrics) nameCalls(protocols route.Protocols) {
	m.protocols = protocols
	for _, p := range protocols {
		for _, e := range p.Endpoints {
			if e.Action != "" {
				m.calls.Handle(e.Method+" "+e.Path, callName(e.Action))
			}
		}
	}
}

// countKeyUse counts one use of a key, by key ring and action.
func (m *requestMetrics) countKeyUse(keyRing string, action kms.Action) {
	m.keyUses.WithLabelValues(m.usedRings.of(keyRing), string(action)).Inc()
}

// countRefusal counts a call that a limit of a key ring has refused.
func (m *requestMetrics) countRefusal(keyRing, limit string) {
	m.refusals.WithLabelValues(m.refusedRings.of(keyRing), limit).Inc()
}

// A metric names the first maxKeyRingLabels key rings that it counts. The rest share a label that
// no key ring can have as its name.
const (
	maxKeyRingLabels = 200
	otherKeyRings    = "(other)"
)

// keyRingLabels bounds the values of one metric's label key_ring. It is safe for concurrent use.
type keyRingLabels struct {
	mu    sync.Mutex
	known map[string]bool
}

func (l *keyRingLabels) of(keyRing string) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case keyRing == "" || l.known[keyRing]:
	case len(l.known) == maxKeyRingLabels:
		return otherKeyRings
	case l.known == nil:
		l.known = map[string]bool{keyRing: true}
	default:
		l.known[keyRing] = true
	}
	return keyRing
}

// statusClientGone is the label of a request that failed after its client had left. The node has
// done nothing wrong. nginx uses the same number.
const statusClientGone = 499

// measure returns a handler that calls next, and records the request for the interface api.
func (m *requestMetrics) measure(api string, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		start, answer := time.Now(), &statusRecorder{ResponseWriter: w}
		next.ServeHTTP(answer, r)
		call := callName(answer.action)
		if call == "" {
			handler, _ := m.calls.Handler(m.protocols.Canonical(r))
			call, _ = handler.(callName)
			call = cmp.Or(call, "unknown")
		}
		status := cmp.Or(answer.status, http.StatusOK)
		if status >= http.StatusInternalServerError && r.Context().Err() != nil {
			status = statusClientGone
		}
		m.record(api, string(call), status, time.Since(start))
	})
}

// record counts an answered request.
func (m *requestMetrics) record(api, call string, status int, took time.Duration) {
	m.counts.WithLabelValues(api, call, strconv.Itoa(status)).Inc()
	m.durations.WithLabelValues(api, call).Observe(took.Seconds())
}

// statusRecorder remembers the status of an answer.
type statusRecorder struct {
	http.ResponseWriter
	status int        // 0 until WriteHeader is called
	action kms.Action // "" unless the request has reached an endpoint of the key interface
}

// NoteAction implements route.ActionNoter.
func (s *statusRecorder) NoteAction(action kms.Action) { s.action = action }

func (s *statusRecorder) WriteHeader(status int) {
	s.status = status
	s.ResponseWriter.WriteHeader(status)
}

// Unwrap lets http.ResponseController set deadlines and flush.
func (s *statusRecorder) Unwrap() http.ResponseWriter { return s.ResponseWriter }
