// Package objects has the logic for keystores in which each version of a managed key is an object
// of its own, and the key's name leads to one of them. It decides what is in sync, and what to
// change in which order. A Store has only the calls of one kind of keystore.
package objects

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"tumbler/keystore"
)

// Store reads and changes the objects in a keystore. Whenever a method is interrupted, Read must
// find what it has left.
type Store interface {
	// Read returns what the keystore has of a key. It changes nothing.
	Read(ctx context.Context, key keystore.Key) (Copy, error)
	// Import gives an Empty object the material of its version, and returns the object, which is
	// then Enabled. If o has no ID, it creates the object first.
	Import(ctx context.Context, key keystore.Key, o Object) (Object, error)
	// Change applies a change to an object.
	Change(ctx context.Context, key keystore.Key, o Object, c Change) error
	// Name moves the key's name from the objects that have it, if there are any, to another object.
	// If to has no ID, it only removes the name.
	Name(ctx context.Context, key keystore.Key, from []Object, to Object) error
}

// Copy is what a keystore has of a managed key.
type Copy struct {
	Objects []Object // only those that the orchestrator has created. The first of each version gets the name
	Foreign string   // if a foreign object is in the way: one sentence that says so, and what to do
	Memo    []byte   // Read gets it as Key.Memo
	// Wait is set if the other fields may be outdated. Then nothing is in sync, and the only change
	// is that Unsure objects are disabled.
	Wait *keystore.WaitError
}

// Object is one version of a managed key in a keystore.
type Object struct {
	ID      string // the keystore's id for it
	Handle  uint   // for a Store that needs more than ID
	Version uint32
	State   State
	Named   bool // the key's name leads to it
	Loose   bool // it lacks what Read finds it by, and was found in another way
	Spare   bool // the version has another object, and no ciphertext needs this one
	Unsure  bool // State is no proof: only a change shows that the object is revoked, or only another Read that it is usable
}

// State is the state of an object.
type State uint8

// Values of State.
const (
	Empty    State = iota // it has no material
	Enabled               // applications can use it
	Disabled              // applications cannot use it
	Altered               // it allows other uses than an Enabled or Disabled object
	Doomed                // it cannot be used, and the keystore will delete it
)

// Change is a change to an object.
type Change uint8

// Values of Change.
const (
	none    Change = iota
	fill           // Store.Import
	Enable         // makes it Enabled
	Disable        // makes it Disabled
	Delete         // removes it, or makes it Doomed
	Rescue         // ends Doomed
	Attach         // ends Loose
)

// A task is a change that an object needs.
type task struct {
	object Object
	change Change
	why    string // follows "version N"
}

// need returns the next change that an object needs to get into a state, and why.
func need(o Object, want keystore.State) (Change, string) {
	switch {
	case o.State == Doomed && o.Unsure && !o.Spare && want == keystore.Absent:
		return Delete, "may still have its material in the keystore"
	case o.State == Doomed && (o.Spare || want == keystore.Absent):
	case o.Spare:
		return Delete, "has a second object in the keystore"
	case want == keystore.Absent:
		return Delete, "is still in the keystore"
	case o.State == Doomed: // also if it is inactive: a new object may be unable to decrypt the ciphertexts of this one
		return Rescue, "is scheduled for deletion in the keystore"
	case want == keystore.Inactive && (o.State == Enabled || o.State == Altered):
		return Disable, "is still enabled in the keystore"
	case want == keystore.Inactive && o.Unsure:
		return Disable, "may still be enabled in the keystore"
	case want == keystore.Active && o.State == Empty:
		return fill, "has no material in the keystore"
	case o.Loose:
		return Attach, "has lost its alias in the keystore"
	case want == keystore.Active && o.State != Enabled:
		return Enable, "is disabled in the keystore, or allows other uses"
	}
	return none, ""
}

// wanted returns the state that a version must have. No version is more usable than the whole key.
func wanted(key keystore.Key, version uint32) keystore.State {
	return min(key.Versions[version-1].State, key.Current().State)
}

// tasks returns what the objects need, without the name.
func (c Copy) tasks(key keystore.Key) (all []task) {
	if c.Wait != nil {
		return c.urgentTasks(key)
	}
	for _, o := range c.Objects {
		if change, why := need(o, wanted(key, o.Version)); change != none {
			all = append(all, task{o, change, why})
		}
	}
	for _, v := range key.Versions {
		if wanted(key, v.Number) == keystore.Active && c.object(v.Number).ID == "" {
			all = append(all, task{Object{Version: v.Number}, fill, "is not in the keystore"})
		}
	}
	return all
}

// urgentTasks returns what cannot wait until the keystore's answers are current.
func (c Copy) urgentTasks(key keystore.Key) (all []task) {
	for _, o := range c.Objects {
		if change, why := need(o, wanted(key, o.Version)); change == Disable && o.Unsure {
			all = append(all, task{o, change, why})
		}
	}
	return all
}

// object returns the first object of a version, or the zero value.
func (c Copy) object(version uint32) Object {
	if i := slices.IndexFunc(c.Objects, func(o Object) bool { return o.Version == version && !o.Spare }); i >= 0 {
		return c.Objects[i]
	}
	return Object{}
}

// naming returns the objects that have the name and must not, and the object that must get it. It
// returns neither if the name is right.
func (c Copy) naming(key keystore.Key) (from []Object, to Object) {
	to = c.object(key.InUse)
	if key.Current().State == keystore.Absent || c.Foreign != "" || to.State == Doomed && !to.Named {
		to = Object{}
	}
	for _, o := range c.Objects {
		if o.Named && o != to && (c.Foreign == "" || o.Version != key.InUse || key.Current().State == keystore.Absent) {
			from = append(from, o)
		}
	}
	if to.Named {
		to = Object{}
	}
	return from, to
}

func (c Copy) holding(key keystore.Key) keystore.Holding {
	h := keystore.Holding{Status: keystore.StatusNotPresent, Memo: c.Memo}
	for _, o := range c.Objects {
		if o.State == Empty || o.State == Doomed {
			continue
		}
		if h.Version = max(h.Version, o.Version); o.Named && o.State == Disabled {
			h.Status, h.ID = keystore.StatusNotActive, o.ID
		} else if o.Named {
			h.Status, h.ID = keystore.StatusActive, o.ID
		}
	}
	if c.Foreign != "" && key.Current().State != keystore.Absent {
		h.Status = keystore.StatusWrongKey
	}
	tasks := c.tasks(key)
	switch from, to := c.naming(key); {
	case c.Foreign != "" && key.Current().State == keystore.Active:
		h.Detail = c.Foreign
	case len(tasks) > 0:
		h.Detail = fmt.Sprintf("version %d %s", tasks[0].object.Version, tasks[0].why)
	case len(from) > 0:
		h.Detail = fmt.Sprintf("the name leads to version %d in the keystore", from[0].Version)
	case to.ID != "":
		h.Detail = "the key has lost its name in the keystore"
	}
	h.InSync = h.Detail == ""
	return h
}

// Inspect implements keystore.Keystore.Inspect.
func Inspect(ctx context.Context, s Store, key keystore.Key) (keystore.Holding, error) {
	c, err := s.Read(ctx, key)
	if err != nil {
		return keystore.Holding{}, err
	}
	if c.Wait != nil && len(c.urgentTasks(key)) == 0 {
		return keystore.Holding{}, c.Wait
	}
	return c.holding(key), nil
}

// maxRounds is enough for an object that needs Rescue, Attach, Enable and the name, and for
// disabling the object that had the name.
const maxRounds = 5

// Apply implements keystore.Keystore.Apply. What it returns is what it has read after its last
// change.
func Apply(ctx context.Context, s Store, key keystore.Key) (keystore.Holding, error) {
	for round := 0; ; round++ {
		c, err := s.Read(ctx, key)
		if err != nil {
			return keystore.Holding{}, err
		}
		key.Memo = c.Memo
		changed := false
		if round < maxRounds {
			if changed, err = c.change(ctx, s, key); err != nil {
				return keystore.Holding{}, err
			}
		}
		if c.Wait != nil {
			return keystore.Holding{}, c.Wait
		}
		if !changed {
			return c.holding(key), nil
		}
	}
}

// change makes the next change to each object, and then moves the name. A version that fails does
// not keep another one from being disabled. But while the key is active, the name never leads to a
// disabled object: an old version is disabled only after a Read has shown that it has lost the
// name.
func (c Copy) change(ctx context.Context, s Store, key keystore.Key) (changed bool, failed error) {
	ready := c.Wait == nil // c still shows correctly who has the name, and the version in use is fit to get it
	for _, t := range c.tasks(key) {
		var err error
		switch {
		case t.change == Disable && t.object.Named && key.Current().State == keystore.Active:
			continue
		case t.change != fill:
			err = s.Change(ctx, key, t.object, t.change)
		case c.Foreign != "":
			continue
		default:
			var o Object
			if o, err = s.Import(ctx, key, t.object); err == nil && t.object.ID == "" {
				c.Objects = append(c.Objects, o)
			}
			ready = ready && !(o.Unsure && o.Version == key.InUse)
		}
		changed = true
		if t.change == Delete && t.object.Named || t.object.Version == key.InUse && (t.change != fill || err != nil) {
			ready = false
		}
		if err != nil {
			err = fmt.Errorf("version %d: %w", t.object.Version, err)
		}
		if errors.Is(err, keystore.ErrUnreachable) || errors.Is(err, keystore.ErrConfiguration) {
			return true, err
		}
		if failed == nil {
			failed = err
		}
	}
	if from, to := c.naming(key); ready && (len(from) > 0 || to.ID != "") {
		return true, errors.Join(failed, s.Name(ctx, key, from, to))
	}
	return changed, failed
}
