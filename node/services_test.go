package node

import (
	"context"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/rest"
	"tumbler/internal/service/host"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// testedApart lists the actions whose routes package rest lacks. Each needs tests of its own for
// roles and teams.
var testedApart []kms.Action

// The tests of roles and teams go through rest.Routes, so no route of a node may escape them.
func TestANodeHasTheRoutesOfPackageRest(t *testing.T) {
	var served []rest.Route
	for _, p := range host.Protocols(newTestNode(t).services) {
		for _, e := range p.Endpoints {
			if e.Action != "" && !slices.Contains(testedApart, e.Action) {
				served = append(served, rest.Route{Method: e.Method, Path: e.Path, Action: e.Action, ActionsByBody: e.ActionsByBody})
			}
		}
	}
	require.ElementsMatch(t, served, rest.Routes())
}

func serviceWithRoute(path string) host.Service {
	run := func(context.Context, route.Request, route.Empty) (route.Response, error) {
		return route.Response{Status: http.StatusNoContent}, nil
	}
	return host.Service{Name: "sample", Endpoints: []route.Endpoint{
		route.NewEndpoint("POST", path, kms.ActionList, route.RequiredBody, run),
	}}
}

func TestARecoveryNodeRejectsAndCountsTheRouteOfAnyService(t *testing.T) {
	n := newTestNode(t)
	n.config.Role = RoleRecovery
	n.services = append(n.services, serviceWithRoute("/api/v2/sample"))
	handler, _, err := n.apiHandler()
	require.NoError(t, err)
	answer := httptest.NewRecorder()
	handler.ServeHTTP(answer, httptest.NewRequest("POST", "/api/v2/sample", strings.NewReader("{}")))
	require.Contains(t, answer.Body.String(), string(kms.ErrRecoveryUnit.Code))
	require.True(t, n.requestMetrics.counts.DeleteLabelValues("keys", string(kms.ActionList), "403"), "the call was not counted")
}

func TestANodeWithCollidingRoutesOpensNoPort(t *testing.T) {
	n := newTestNode(t)
	n.services = append(n.services, serviceWithRoute("/api/v2/keys"))
	_, err := n.openServers()
	require.ErrorContains(t, err, "the route POST /api/v2/keys of the service sample collides")
}

func TestOnlyTheLeaderDoesLeaderJobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for isLeader, want := range map[bool]int{false: 0, true: 2} {
			turns := 0
			job := host.Job{Pause: time.Minute, Do: func(context.Context) { turns++ }}
			ctx, cancel := context.WithTimeout(t.Context(), 150*time.Second)
			loopsOf([]host.Service{{LeaderJobs: []host.Job{job}}}, func() bool { return isLeader })[0](ctx)
			cancel()
			require.Equal(t, want, turns)
		}
	})
}
