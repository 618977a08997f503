package fsm

import (
	"fmt"
)

// FeatureLevel is the highest feature level that this release supports. A feature level is a
// version of everything that Tumbler stores, logs or signs. An operator raises the level of a
// cluster (`tumbler cluster upgrade finalize`) when all members support a higher one. Until then
// the former release must be able to start again on every node.
//
// Add 1 in the first change after a release that adds a command, a field, a value or a file, or
// that gives an old command a new effect. A node may use what is new only if Cluster.FeatureLevel
// allows it. For a new command, commandTypes has the level.
//
// tests/formats records the formats of each level, and fails if a new one has no new level. It
// cannot see a new effect of an old command. docs/reference/formats.md says how to change a format.
const FeatureLevel = 13

// MechanismLevel is the feature level from which an instance can have a policy of mechanisms, and
// keys can have restrictions that earlier releases would not enforce.
const MechanismLevel = 4

// AccessLevel is the feature level from which workloads can sign in, and certificates and tokens
// can be revoked.
const AccessLevel = 5

// TransitLevel is the feature level from which keys have TransitSettings, an instance has mounts,
// and tokens can be renewed.
const TransitLevel = 6

// MigrationLevel is the feature level from which keys can be copied from an old service, and have a
// bridge to it.
const MigrationLevel = 7

// KMIPLevel is the feature level from which an instance can have KMIP adapters.
const KMIPLevel = 8

// AuthorityLevel is the feature level from which an import belongs to one key ring, a trim can be
// undone, and an issuer of certificates has a kind.
const AuthorityLevel = 9

// IncrementLevel is the feature level from which backups have increments.
const IncrementLevel = 10

// ProposalLevel is the feature level from which the cluster collects signatures, and remembers the
// settings of its nodes.
const ProposalLevel = 11

// SiteLevel is the feature level from which nodes have sites, and the cluster has a site policy.
const SiteLevel = 12

// IndexLevel is the feature level from which lists and counts have indexes. See BuildIndexes.
const IndexLevel = 13

// Bootstrap creates a cluster. It is the first command of the log.
type Bootstrap struct {
	Cluster      ID            `cbor:"1,keyasint"`
	Incarnation  uint32        `cbor:"2,keyasint"` // 1 for a new cluster
	Instance     ID            `cbor:"3,keyasint"`
	FeatureLevel uint32        `cbor:"4,keyasint"`           // first feature level of the cluster
	APIKey       *APIKeyRecord `cbor:"5,keyasint,omitempty"` // the first API key; nil: none
	Tokens       []TokenRecord `cbor:"6,keyasint,omitempty"` // join tokens of the nodes that were invited together with the first one
}

func (c *Bootstrap) rejectFollower(uint32) *CommandError { return ErrAlreadyBootstrapped }

func (c *Bootstrap) apply(t *tx) error {
	switch {
	case t.control.cluster.ID != (ID{}):
		return ErrAlreadyBootstrapped
	case c.Cluster == (ID{}) || c.Instance == (ID{}) || c.Incarnation == 0 || c.FeatureLevel == 0:
		return ErrInvalid.with("cluster, instance, incarnation and feature level are required")
	}
	if err := t.store.checkSupported(c.FeatureLevel); err != nil {
		return err
	}
	*t.mutableCluster() = Cluster{ID: c.Cluster, Incarnation: c.Incarnation, Instance: c.Instance, FeatureLevel: c.FeatureLevel, NextBlob: 1}
	t.startWithIndexes()
	if c.APIKey != nil {
		if err := c.APIKey.validate(); err != nil {
			return err
		}
		t.putAccess(AccessItem{APIKey: *c.APIKey}, c.APIKey)
	}
	for _, token := range c.Tokens {
		if err := (&CreateToken{Token: token}).apply(t); err != nil {
			return err
		}
	}
	t.notifyWatchers()
	return nil
}

// RaiseFeatureLevel raises the feature level of the cluster. Before the leader proposes it, it asks
// every member whether the member supports the new level.
type RaiseFeatureLevel struct {
	Level uint32 `cbor:"1,keyasint"`
}

func (c *RaiseFeatureLevel) rejectFollower(node uint32) *CommandError {
	return ErrFeatureLevel.with("only the leader may raise the feature level, and node %d is not the leader", node)
}

func (c *RaiseFeatureLevel) apply(t *tx) error {
	if err := t.store.checkSupported(c.Level); err != nil {
		return err
	}
	if level := t.control.cluster.FeatureLevel; c.Level < level {
		return ErrFeatureLevel.with("level %d is lower than the current one, %d", c.Level, level)
	}
	t.mutableCluster().FeatureLevel = c.Level
	t.notifyWatchers()
	return nil
}

// checkSupported returns an error that stops the node if the cluster has a feature level that this
// release does not support. The error is not a *CommandError: the command is not rejected, since
// newer members accept the same log entry.
func (s *Store) checkSupported(level uint32) error {
	if level > s.config.FeatureLevel {
		return fmt.Errorf("%w: it is at feature level %d, and this release supports %d. The data of this node is not damaged: "+
			"start the node with the newer release", ErrNewerCluster, level, s.config.FeatureLevel)
	}
	return nil
}

// checkFeatureLevel returns ErrFeatureLevel if a cluster at this feature level may have members
// that do not know the command.
func checkFeatureLevel(c Command, level uint32) error {
	if needs := neededLevel(c); needs > max(level, 1) {
		return ErrFeatureLevel.with("it needs level %d, and the cluster is at level %d until the upgrade is finalized", needs, level)
	}
	return nil
}

// neededLevel returns the lowest feature level at which all members understand the command.
func neededLevel(c Command) uint32 {
	if extended, ok := c.(extendedCommand); ok {
		return max(typeOf(c).level, extended.levelOfContent())
	}
	return typeOf(c).level
}

// levelIf returns level if a command uses a feature, or else 0.
func levelIf(isUsed bool, level uint32) uint32 {
	if !isUsed {
		return 0
	}
	return level
}

// CheckFeatureLevel returns ErrFeatureLevel if members of the cluster may not know the command.
// Such a command must not enter the log, because these members would stop.
func (s *Store) CheckFeatureLevel(c Command) error { return checkFeatureLevel(c, s.FeatureLevel()) }

// FeatureLevel returns the feature level of the cluster; 0 before Bootstrap.
func (s *Store) FeatureLevel() uint32 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.published.control.cluster.FeatureLevel
}

// DigestState makes every node compute a digest of its state, as it is after this log entry.
// Store.DigestAt returns the digest.
type DigestState struct{}

func (*DigestState) apply(*tx) error { return nil } // Store.applyEntry starts the computation
