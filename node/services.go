package node

import (
	"context"
	"net/http"

	"tumbler/api/admin"
	"tumbler/api/rest"
	"tumbler/internal/api/transit"
	"tumbler/internal/retry"
	"tumbler/internal/service/host"
	"tumbler/keystore/endpoint"
	"tumbler/kms"
)

// listServices returns all that a node serves. A new service needs one line here: see
// docs/design/adding-a-service.md.
func (n *Node) listServices(h host.Node) []host.Service {
	return []host.Service{
		newKeyService(h, n.config.Keys, n.ep11.tokens), // first, see host.Protocols
		transit.Service(h),
		n.orchestrator.describe(n.administration.Overview),
		n.ep11.describe(n.config.Listen.GREP11),
		newKMIPService(h, n.config, n.credentials),
		newAdminService(n.administration, n.requestMetrics),
		newWebService(h, n.config, n.clock.Now, n.administration, n.orchestrator.vaults, n.ep11.tokens),
	}
}

// openServices builds the core, then the services that others call, and then the list of all.
func (n *Node) openServices() (err error) {
	config := n.config
	authorities, _ := readServerCA(config.Keystores.CA) // openOrchestrator reports an error
	n.kms, err = kms.New(kms.Config{
		OmitsRegistrations: true,
		Endpoints:          endpoint.Policy{Authorities: authorities, PlainHTTPOnLoopback: config.Keystores.PlainHTTPOnLoopback},
		Proposer:           newKMSProposer(n.replica, n.clientLatency), Reader: kmsReader{n.replica, n.clientLatency}, Unit: n.unit, Auditor: rest.Auditor{}, Now: n.clock.Now,
		OnDamagedBlob: n.damaged.add, OnKeyUse: n.requestMetrics.countKeyUse, OnKeyRingLimit: n.requestMetrics.countRefusal,
		EnableAfter: config.Keys.EnableAfter, RestoreAfter: config.Keys.RestoreAfter, PurgeAfter: config.Keys.PurgeAfter,
		PolicyMonth: config.Keys.PolicyMonth, PrivateNetworks: config.Keys.privateNetworks(),
	})
	if err != nil {
		return err
	}
	h := n.asHost()
	n.ep11 = openEP11(h, n.replica, n.clock.Now, n.credentials)
	if n.orchestrator, err = openOrchestrator(h, config, n.noKeysReason, &n.stuckKeys); err != nil {
		return err
	}
	n.administration = admin.New(n.newAdminBackend())
	n.services = n.listServices(h)
	return nil
}

// asHost returns what this node offers to every service.
func (n *Node) asHost() host.Node {
	noKeysReason := newSharedResult(n.noKeysReason)
	return host.Node{
		KMS: n.kms, Instance: n.config.Instance, Log: n.log,
		RejectReason: n.notServing, IsLeader: n.replica.isLeader, IsPractice: n.replica.isPractice,
		BeginOwnCall: n.beginOwnCall, Audit: n.audit, Requests: n.requests, CountCall: n.requestMetrics.record,
		ServesKeys: func(r *http.Request) bool {
			reason, ok := noKeysReason.get(r)
			return ok && reason == ""
		},
	}
}

// loopsOf returns the loops of some services, and one for each of their jobs.
func loopsOf(services []host.Service, isLeader func() bool) (loops []host.Loop) {
	for _, s := range services {
		loops = append(loops, s.Loops...)
		for _, job := range s.LeaderJobs {
			loops = append(loops, func(ctx context.Context) {
				for retry.Sleep(ctx, job.Pause) {
					if isLeader() {
						job.Do(ctx)
					}
				}
			})
		}
	}
	return loops
}
