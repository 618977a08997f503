package aws

import (
	"cmp"
	"fmt"
	"slices"

	"tumbler/keystore"
	"tumbler/keystore/objects"
)

// Whoever may create keys in the account can give one any description, also long after its
// creation, and a key policy of their own. But the description of a version has a random mark,
// which nobody knows before the orchestrator's key exists. So a key is the orchestrator's if this
// connection has created it, or if no other key has its description.

// rank is lowest for the key that should have the alias of its version.
func (r *reading) rank(o objects.Object) int {
	switch {
	case !o.Loose:
		return 0
	case hasMaterial(o):
		return 1
	case o.State == objects.Doomed:
		return 2
	case r.journal.created[o.ID]:
		return 3
	}
	return 4
}

func hasMaterial(o objects.Object) bool { return o.State != objects.Empty && o.State != objects.Doomed }

// choose puts the key that each version should use before its other keys, and marks those.
func (r *reading) choose() {
	slices.SortFunc(r.found, func(a, b objects.Object) int {
		return cmp.Or(cmp.Compare(a.Version, b.Version), cmp.Compare(r.rank(a), r.rank(b)), cmp.Compare(a.ID, b.ID))
	})
	for i, o := range r.found { // a second key with material stays, since only that key can decrypt its ciphertexts
		r.found[i].Spare = !r.isChosen(i) && !hasMaterial(o)
		r.found[i].Loose = o.Loose && r.isChosen(i)
	}
}

func (r *reading) isChosen(i int) bool { return i == 0 || r.found[i-1].Version != r.found[i].Version }

// noteDoubts finds the chosen keys that would get material or an alias, although they may be
// lookalikes. Their spare keys leave c, since one of them may be the right one.
func (r *reading) noteDoubts(c *objects.Copy) {
	clear(r.journal.doubts)
	for i, o := range r.found {
		isInUse := hasMaterial(o) && (o.Named || !o.Loose)
		if !r.isChosen(i) || isInUse || r.journal.created[o.ID] || r.key.Versions[o.Version-1].State == keystore.Absent {
			continue
		}
		rival := slices.IndexFunc(r.found, func(other objects.Object) bool {
			return other.Version == o.Version && other.ID != o.ID && (o.Loose || other.State != objects.Doomed)
		})
		if rival < 0 {
			continue
		}
		r.journal.doubts[o.ID] = fmt.Errorf("the AWS keys %s and %s both claim to be it: see \"Two keys for one version\" in docs/use/keystores.md", o.ID, r.found[rival].ID)
		c.Objects = slices.DeleteFunc(slices.Clone(c.Objects), func(other objects.Object) bool { return other.Spare && other.Version == o.Version })
	}
}
