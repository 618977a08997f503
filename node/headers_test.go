package node

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestOnlyHTTP1ExplainsThatHeadersAreTooLarge(t *testing.T) {
	for major, isExplained := range map[int]bool{1: true, 2: false} {
		r, w := httptest.NewRequestWithContext(t.Context(), "GET", "/", nil), httptest.NewRecorder()
		r.ProtoMajor = major
		r.Header.Set("X-Large", strings.Repeat("a", maxKeptBytes))
		limitHeaders(http.NotFoundHandler()).ServeHTTP(w, r)
		hasLimits := strings.Contains(w.Body.String(), "the limits are 200 and 8192")
		if w.Code != http.StatusRequestHeaderFieldsTooLarge || hasLimits != isExplained || !isExplained && w.Body.Len() > 0 {
			t.Errorf("HTTP/%d: %d %q", major, w.Code, w.Body)
		}
	}
}
