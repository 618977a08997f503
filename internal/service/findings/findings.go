// Package findings looks for what the faults of earlier releases may have left in the state, and
// says what to do about it. The section Security of the changelog describes these faults.
//
// It does not authenticate records, so its results are good for nothing but the status.
package findings

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"tumbler/fsm"
	"tumbler/internal/service/workload"
	"tumbler/kms"
)

// maxNamedKeys is how many keys, and how many issuers, get a text of their own.
const maxNamedKeys = 10

// Findings are texts for the status.
type Findings struct {
	Warnings   []string // somebody may have had more access than was given
	Advisories []string // only a person can tell whether something is wrong
}

// A Finder remembers which keys it must watch. It is not safe for concurrent use.
type Finder struct {
	level    uint32   // of the cluster when the Finder has visited all keys; 0: it has not
	suspects []fsm.ID // the keys with derived ids that callers have made

	ofIssuers Findings
	stamp     fsm.AccessStamp // of the view that gave ofIssuers
}

// Find returns what an up-to-date view has. It visits all keys only once for each feature level:
// when an upgrade is final, no node of an earlier release can add a suspect.
func (f *Finder) Find(ctx context.Context, v *fsm.View) (out Findings, err error) {
	if err := f.findSuspects(ctx, v); err != nil {
		return out, err
	}
	if !v.HasSameIssuers(f.stamp) {
		var found Findings
		if err := found.addIssuers(v); err != nil {
			return out, err
		}
		f.ofIssuers, f.stamp = found, v.AccessStamp()
	}
	out = f.ofIssuers
	err = out.addForeignKeys(v, f.suspects)
	return out, err
}

func (f *Finder) findSuspects(ctx context.Context, v *fsm.View) error {
	if f.level == v.Cluster().FeatureLevel {
		return nil
	}
	f.suspects = nil
	err := v.KeysWithDerivedIDs(ctx, func(k *fsm.Key) {
		if k.Created.By != kms.ByOrchestrator && (HasManagedMaterial(k) || v.Cluster().FeatureLevel < fsm.AuthorityLevel) {
			f.suspects = append(f.suspects, k.ID)
		}
	})
	if err == nil {
		f.level = v.Cluster().FeatureLevel
	}
	return err
}

// HasManagedMaterial reports whether a version of a key is one of a managed key.
func HasManagedMaterial(k *fsm.Key) bool {
	return slices.ContainsFunc(k.Versions, func(v fsm.KeyVersion) bool { return v.Created.By == kms.ByOrchestrator })
}

func (out *Findings) addForeignKeys(v *fsm.View, suspects []fsm.ID) error {
	count := 0
	for _, id := range suspects {
		k, err := v.Key(id)
		if errors.Is(err, fsm.ErrNotFound) || errors.Is(err, fsm.ErrKeyNotFound) || err == nil && !HasManagedMaterial(&k) {
			continue
		}
		if err != nil {
			return err
		}
		if count++; count <= maxNamedKeys {
			out.Warnings = append(out.Warnings, fmt.Sprintf("key %s has material of a managed key, although API key %s has made it, "+
				"and whoever has a role for it can use that material: rotate the managed key, and purge this one. "+
				"See \"A managed key is in a foreign key\" in docs/operate/upgrade.md", id, k.Created.By))
		}
	}
	if count > maxNamedKeys {
		out.Warnings = append(out.Warnings, fmt.Sprintf("more foreign keys (%d) have material of managed keys", count-maxNamedKeys))
	}
	return nil
}

// addIssuers names the issuers whose certificates could be CAs, or those of workloads. It is an
// advisory, since a Manager can say which only after the upgrade is final.
func (out *Findings) addIssuers(v *fsm.View) error {
	issuers, err := v.Issuers()
	for _, r := range issuers {
		if r.Issuer.Kind == "" && slices.ContainsFunc(workload.Authorities(r.Issuer), workload.CanSign) {
			out.Advisories = append(out.Advisories, fmt.Sprintf("the certificates of the issuer %s can sign others, and nobody has said whether they may: "+
				"run `tumbler kms issuer add %[1]s --replace --client-ca FILE` with `--kind ca` or `--kind pinned`. "+
				"See \"Client certificates\" in docs/use/workloads.md", r.Name))
		}
	}
	if more := len(out.Advisories) - maxNamedKeys; more > 0 {
		out.Advisories = append(out.Advisories[:maxNamedKeys], fmt.Sprintf("more issuers (%d) need a kind: see `tumbler kms issuer list`", more))
	}
	return err
}
