package testcluster

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

// NewKMS returns a new key service on the node. Unless config says otherwise, it uses the node's
// log and state, has the clock that is in Cluster.Now at this moment, and keeps no audit log.
// Package services builds it together with the other services.
func (n *Node) NewKMS(config kms.Config) *kms.Service {
	n.cluster.t.Helper()
	config.Unit = n.Unit
	config.Proposer = cmp.Or[kms.Proposer](config.Proposer, n)
	config.Reader = cmp.Or[kms.Reader](config.Reader, n)
	config.Auditor = cmp.Or[kms.Auditor](config.Auditor, discardAuditor{})
	if config.Now == nil {
		config.Now = n.cluster.Now
	}
	service, err := kms.New(config)
	if err != nil {
		n.cluster.t.Fatal(err)
	}
	return service
}

// SignIn returns a caller with a new bearer token for the secret of an API key, such as c.APIKey.
func (c *Cluster) SignIn(ctx context.Context, service *kms.Service, secret string) kms.Caller {
	token, err := service.IssueToken(ctx, secret, kms.Caller{})
	if err != nil {
		c.t.Helper() // only here: a fuzz target must not call it on a *testing.F
		c.t.Fatal(err)
	}
	return kms.Caller{Token: token.AccessToken, Instance: kms.FormatID(InstanceID)}
}

// RunAhead sets a clock that is ahead of the real time by a number of nanoseconds, which the test
// can change at any time. Call it before NewKMS.
func (c *Cluster) RunAhead(by *atomic.Int64) {
	c.Now = func() time.Time { return time.Now().Add(time.Duration(by.Load())) }
}

// LastEvent is a kms.Auditor that keeps only the last event.
type LastEvent struct{ Setting[kms.Event] }

// Record implements kms.Auditor.
func (l *LastEvent) Record(_ context.Context, e kms.Event) error {
	l.Set(e)
	return nil
}

// NewAPIKey creates an API key, as a Manager does, and returns its record and secret. Its name is
// "a " and its first role.
func (c *Cluster) NewAPIKey(grants ...fsm.Grant) (fsm.APIKeyRecord, string) {
	c.t.Helper()
	ctx, n := context.Background(), c.Nodes[0]
	service := n.NewKMS(kms.Config{Proposer: raftLog{n}})
	var wanted []kms.Grant
	for _, g := range grants {
		w := kms.Grant{Role: kms.Role(g.Role), KeyRing: g.KeyRing}
		if g.Vault != (fsm.ID{}) {
			w.Vault = kms.FormatID(g.Vault)
		}
		if g.Token != (fsm.ID{}) {
			w.Token = kms.FormatID(g.Token)
		}
		if g.Key != (fsm.ID{}) {
			w.Key = kms.FormatID(g.Key)
		}
		if g.Expires != 0 {
			w.Expires = g.Expires.Time()
		}
		wanted = append(wanted, w)
	}
	record, secret, err := service.CreateAPIKey(ctx, c.SignIn(ctx, service, c.APIKey), "a "+grants[0].Role, wanted)
	if err != nil {
		c.t.Fatal(err)
	}
	return record, secret
}

// discardAuditor is an audit log that keeps nothing.
type discardAuditor struct{}

func (discardAuditor) Record(context.Context, kms.Event) error { return nil }
