package node

import (
	"context"
	"maps"
	"regexp"
	"slices"

	"tumbler/audit"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/kms"
	"tumbler/label"
	"tumbler/orchestrator"
	"tumbler/quiet"
)

// newOrchestrator returns the service for vaults and managed keys.
func (n *Node) newOrchestrator() (*orchestrator.Service, error) {
	open, err := n.config.keystoreOpener()
	if err != nil {
		return nil, err
	}
	return orchestrator.New(orchestrator.Config{
		KMS: n.kms, Open: open, Node: n.config.Number, DestroyAfter: n.config.Keys.DestroyAfter, CheckEvery: n.config.Keys.CheckEvery,
		Lease: 2 * n.config.Timeouts.Lease, Audit: n.auditOrchestrator, Logger: quiet.New(n.log.Named("orchestrator"), quiet.Retries),
	})
}

// distributeKeys runs the orchestrator's work, while this node serves keys and no other node does
// that work.
func (n *Node) distributeKeys(ctx context.Context) {
	// A cluster that was restored for practice has the credentials of the real keystores, and must
	// not change them.
	n.orchestrator.Run(ctx, func() bool { return n.notServing() == nil && n.caughtUp.Load() && !n.isPractice() })
}

// auditOrchestrator is orchestrator.Config.Audit. The entry is on the disk before a key leaves the
// cluster.
func (n *Node) auditOrchestrator(action string, key fsm.ID, detail string, do func() error) error {
	call := n.beginOwnCall(action, kms.ByOrchestrator)
	call.Detail = detail
	if err := call.Start(kms.FormatID(key)); err != nil {
		return kms.ErrUnavailable.WithDetail("node %d cannot write its audit log", n.config.Number).WithCause(err)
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
