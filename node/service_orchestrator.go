package node

import (
	"context"
	"maps"
	"regexp"
	"slices"
	"sync/atomic"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/fsm"
	"tumbler/internal/api/managedkeys"
	"tumbler/internal/service/host"
	"tumbler/internal/service/route"
	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/kms"
	"tumbler/label"
	"tumbler/orchestrator"
	"tumbler/quiet"
)

// orchestratorService serves /api/v4, and brings managed keys to their keystores.
type orchestratorService struct {
	node         host.Node
	number       uint32 // of this node
	vaults       *orchestrator.Service
	noKeysReason func() string // Node.noKeysReason
	stuckKeys    *atomic.Int64 // gets the number of managed keys that stay out of sync
}

func openOrchestrator(h host.Node, c Config, noKeysReason func() string, stuckKeys *atomic.Int64) (*orchestratorService, error) {
	open, err := c.keystoreOpener()
	if err != nil {
		return nil, err
	}
	s := &orchestratorService{node: h, number: c.Number, noKeysReason: noKeysReason, stuckKeys: stuckKeys}
	s.vaults, err = orchestrator.New(orchestrator.Config{
		KMS: h.KMS, Open: open, Node: c.Number, DestroyAfter: c.Keys.DestroyAfter, CheckEvery: c.Keys.CheckEvery,
		Lease: 2 * c.Timeouts.Lease, Audit: s.audited, Logger: quiet.New(h.Log.Named("orchestrator"), quiet.Retries),
	})
	return s, err
}

func (s *orchestratorService) describe(overview func(context.Context) (client.Overview, error)) host.Service {
	return host.Service{
		Name:      "orchestrator",
		Protocols: route.Protocols{managedkeys.Protocol(s.vaults, s.node.Instance, overview)},
		Loops:     []host.Loop{s.distributeKeys, s.countStuckKeys},
	}
}

// distributeKeys runs the orchestrator's work, while this node serves keys and no other node does
// that work.
func (s *orchestratorService) distributeKeys(ctx context.Context) {
	// A cluster that was restored for practice has the credentials of the real keystores, and must
	// not change them.
	s.vaults.Run(ctx, func() bool { return s.node.RejectReason() == nil && !s.node.IsPractice() })
}

// countStuckKeys keeps stuckKeys up to date on a node that serves keys.
func (s *orchestratorService) countStuckKeys(ctx context.Context) {
	recount(ctx, s.node.Log, "cannot count the managed keys that are out of sync", func(ctx context.Context) error {
		if s.noKeysReason() != "" {
			s.stuckKeys.Store(0) // other nodes know better
			return nil
		}
		count, err := s.vaults.CountStuckKeys(ctx)
		if err == nil {
			s.stuckKeys.Store(int64(count))
		}
		return err
	})
}

// audited is orchestrator.Config.Audit. The entry is on the disk before a key leaves the
// cluster.
func (s *orchestratorService) audited(action string, key fsm.ID, detail string, do func() error) error {
	call := s.node.BeginOwnCall(action, kms.ByOrchestrator)
	call.Detail = detail
	if err := call.Start(kms.FormatID(key)); err != nil {
		return kms.ErrUnavailable.WithDetail("node %d cannot write its audit log", s.number).WithCause(err)
	}
	err := do()
	outcome, code := audit.Done, ""
	if err != nil {
		outcome, code = audit.Failed, "keystore_failed"
	}
	_ = call.End(outcome, code) // the audit log reports its own failure
	return err
}

// Keystores configures the connections to keystores outside of the cluster. Any operational node
// may have to make them, so all need the same values.
type Keystores struct {
	// CA is the PEM file of the CAs that verify a keystore without a CA of its own. Default: the
	// CAs of the system.
	CA string `yaml:"ca"`
	// PlainHTTPOnLoopback allows http:// for a keystore on this machine. Default false.
	PlainHTTPOnLoopback bool `yaml:"plain_http_on_loopback"`
	// PKCS11Modules has the path of each PKCS #11 library that keystores may use, by its name. A
	// library runs inside the node. Default: none.
	PKCS11Modules map[string]string `yaml:"pkcs11_modules,omitempty"`
}

var moduleName = regexp.MustCompile(`^[A-Za-z0-9_-]{1,64}$`)

func (v *validation) checkKeystores(k Keystores) {
	if err := label.CheckPath(k.CA); k.CA != "" && err != nil {
		v.addProblem("keystores.ca", "%q: %v", k.CA, err)
	}
	for _, name := range slices.Sorted(maps.Keys(k.PKCS11Modules)) {
		if path := k.PKCS11Modules[name]; !moduleName.MatchString(name) {
			v.addProblem("keystores.pkcs11_modules", "%q is not a name of 1 to 64 letters, digits, - and _", name)
		} else if path == "" {
			v.addProblem("keystores.pkcs11_modules", "%s has no path: give that of the PKCS #11 library", name)
		} else if err := label.CheckPath(path); err != nil {
			v.addProblem("keystores.pkcs11_modules", "%s: %q: %v", name, path, err)
		}
	}
}

// keystoreOpener returns the opener for the keystores outside of the cluster. An error is a
// *ConfigError.
func (c Config) keystoreOpener() (keystore.Opener, error) {
	k := c.Keystores
	authorities, err := readServerCA(k.CA)
	if err != nil {
		return nil, &ConfigError{"keystores.ca", err.Error()}
	}
	open := external.Opener(external.Settings{Authorities: authorities, PlainHTTPOnLoopback: k.PlainHTTPOnLoopback, PKCS11Modules: k.PKCS11Modules})
	return c.Sealing.protectToken(open), nil
}
