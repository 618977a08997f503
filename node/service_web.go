package node

import (
	"fmt"
	"net/http"
	"strings"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/api/web"
	"tumbler/ep11"
	"tumbler/internal/service/host"
	"tumbler/orchestrator"
)

// newAdminService describes the administration interface, which the command line calls.
func newAdminService(server *admin.Server, metrics *requestMetrics) host.Service {
	return host.Service{Name: "admin", Site: &host.Site{
		Takes: func(r *http.Request) bool { return strings.HasPrefix(r.URL.Path, client.AdminPrefix) },
		Open: func() (http.Handler, func(), error) {
			return metrics.measure("admin", server), server.EndWaits, nil
		},
	}}
}

// newWebService describes the web pages.
func newWebService(
	h host.Node, c Config, now func() time.Time, administration *admin.Server, vaults *orchestrator.Service, tokens *ep11.Service,
) host.Service {
	open := func() (http.Handler, func(), error) {
		pages, err := web.New(web.Config{
			Service: h.KMS, Orchestrator: vaults, EP11: tokens, Instance: h.Instance, Now: now,
			Audit: h.Audit, Requests: h.Requests, Logger: h.Log.Named("web"), RejectReason: h.RejectReason,
			OIDC: c.OIDC.pages(), KMIPAddress: c.kmipAddress(),
			Cluster: administration, DismissThrough: administration.DismissThrough, Status: administration.Status,
			Certificates: administration.Certificates, SearchAudit: administration.SearchAudit,
		})
		if err != nil {
			return nil, nil, fmt.Errorf("opening the web pages: %w", err)
		}
		return pages, pages.Close, nil
	}
	return host.Service{Name: "web", Site: &host.Site{Takes: isForPages, Open: open}}
}

func isForPages(r *http.Request) bool {
	if path := r.URL.Path; path != "/" && path != "/ui" {
		return strings.HasPrefix(path, "/ui/")
	}
	return strings.Contains(r.Header.Get("Accept"), "text/html") // a browser
}
