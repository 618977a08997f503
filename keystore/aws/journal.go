package aws

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/objects"
)

const (
	// lagsUntilFailure is how many times Options.Lag a connection waits for AWS to show a change
	// that it has confirmed. Somebody may have undone the change by hand.
	lagsUntilFailure = 25
	// journalLifetime is how long a journal is kept after its last use. By then each key needs a
	// new search anyway.
	journalLifetime = 2 * searchInterval
)

// An effect is what a read must show of a KMS key after a change.
type effect uint8

const (
	isThere effect = iota
	isEnabled
	isDisabled
	isRescued
	isUnusable
	isDoomed
	isAttached
	isNamed
	isUnnamed
)

func (e effect) isShownBy(o objects.Object) bool {
	switch e {
	case isEnabled:
		return o.State == objects.Enabled
	case isDisabled:
		return o.State == objects.Disabled
	case isRescued:
		return o.State != objects.Doomed
	case isUnusable:
		return o.State == objects.Empty || o.State == objects.Doomed
	case isDoomed:
		return o.State == objects.Doomed
	case isAttached:
		return !o.Loose
	case isNamed:
		return o.Named
	case isUnnamed:
		return !o.Named
	case isThere:
	}
	return true
}

// A subject is what a change is about. A later change of a subject replaces the earlier one.
type subject struct {
	id      string // of the KMS key; "": the subject is the key's name
	isAlias bool   // the alias of its version, and not its state
}

func (e effect) subject(o objects.Object) subject {
	if e == isNamed || e == isUnnamed {
		return subject{}
	}
	return subject{o.ID, e == isAttached}
}

// A write is a change that AWS has confirmed.
type write struct {
	object      objects.Object
	effect      effect
	first, last time.Time // it may have been repeated
	wasShown    bool
}

// journal has what a connection has lately done to one managed key. The caller of a Keystore makes
// one call for a key at a time, so it needs no lock.
type journal struct {
	lag  time.Duration
	used time.Time // guarded by journals.mu

	writes      map[subject]*write
	revoked     map[string]objects.Change // Disable or Delete, by the id of the KMS key that has got it
	created     map[string]bool           // the ids of the KMS keys that this connection has created
	doubts      map[string]error          // why the last Read distrusts a KMS key, by its id
	lastWrite   time.Time
	nameMoved   time.Time
	unknown     time.Time // the last change that a read cannot be checked for
	searchAfter time.Time // a search for strays must begin after this; zero: the key needs none
}

// journals has the journals of a connection, by the ids of their managed keys.
type journals struct {
	lag time.Duration

	mu     sync.Mutex
	all    map[string]*journal
	pruned time.Time
}

func (js *journals) of(key keystore.Key) *journal {
	js.mu.Lock()
	defer js.mu.Unlock()
	now := time.Now()
	if js.all == nil {
		js.all = map[string]*journal{}
	}
	if now.Sub(js.pruned) > searchInterval {
		maps.DeleteFunc(js.all, func(_ string, j *journal) bool { return now.Sub(j.used) > journalLifetime })
		js.pruned = now
	}
	j := js.all[key.ID]
	if j == nil {
		j = &journal{lag: js.lag, writes: map[subject]*write{}, revoked: map[string]objects.Change{}, created: map[string]bool{}, doubts: map[string]error{}}
		js.all[key.ID] = j
	}
	j.used = now
	return j
}

// mayHaveHappened reports whether AWS may have made a change although its call has failed.
func mayHaveHappened(err error) bool {
	err = explain(err)
	return errors.Is(err, keystore.ErrUnreachable) || errors.Is(err, errOtherService)
}

// note records the result of a call that should have an effect on a KMS key. It returns the error
// for the caller.
func (j *journal) note(o objects.Object, e effect, err error) error {
	now, about := time.Now(), e.subject(o)
	if err != nil && !mayHaveHappened(err) {
		return j.explain(err)
	}
	earlier := j.writes[about]
	delete(j.writes, about)
	if about.id != "" && !about.isAlias {
		delete(j.revoked, o.ID)
	}
	if j.lastWrite = now; err != nil {
		j.unknown = now
		return explain(err)
	}
	w := &write{object: o, effect: e, first: now, last: now}
	switch {
	case earlier == nil || earlier.wasShown:
	case earlier.effect == e:
		w.first = earlier.first
	case e == isDisabled: // a read could show the key as it was before both changes
		j.unknown = now
	}
	j.writes[about] = w
	return nil
}

// explain is like the function explain. But soon after a change, AWS may refuse the next one only
// because it does not know of the first everywhere.
func (j *journal) explain(err error) error {
	if age := time.Since(j.lastWrite); age < lagsUntilFailure*j.lag && slices.Contains([]string{notFound, badState, exists}, codeOf(err)) {
		return j.notShown(age)
	}
	return explain(err)
}

// expects reports whether the last recent change of a KMS key has this effect.
func (j *journal) expects(o objects.Object, e effect) bool {
	w := j.writes[e.subject(o)]
	return w != nil && w.effect == e
}

// notShown returns the error for a change of this age that AWS does not show.
func (j *journal) notShown(age time.Duration) *keystore.WaitError {
	return &keystore.WaitError{Reason: "AWS has taken the change, but does not show it yet", Pause: max(j.lag/12, age/4)}
}

// waitForUnknown returns an error if a read that began at start may lack a change that the journal
// does not have.
func (j *journal) waitForUnknown(key keystore.Key, start time.Time) *keystore.WaitError {
	until := latest(j.unknown, key.OthersUntil).Add(j.lag)
	if until = latest(until, j.searchAfter); start.Before(until) {
		return &keystore.WaitError{Reason: "AWS may not show an earlier change yet", Pause: time.Until(until)}
	}
	return nil
}

// check sets c.Wait unless a read that began at start shows all recent changes. It also marks the
// objects that a revocation has yet to reach.
func (j *journal) check(key keystore.Key, c *objects.Copy, start time.Time) (err error) {
	read := c.Objects
	for about, w := range j.writes {
		isIt := func(o objects.Object) bool { return o.ID == w.object.ID }
		i := slices.IndexFunc(read, isIt)
		isShown, isRecent := i >= 0 && w.effect.isShownBy(read[i]), start.Sub(w.last) < j.lag
		switch w.wasShown = w.wasShown || isShown; {
		case w.wasShown && !isRecent:
			delete(j.writes, about)
		case isShown: // it stays, since the next answer may come from a server that is further behind
		case !isRecent && start.Sub(w.first) > lagsUntilFailure*j.lag:
			delete(j.writes, about)
			err = fmt.Errorf("version %d: AWS has taken a change, but does not show it: find out who else changes the key there", w.object.Version)
		default:
			c.Wait = cmp.Or(c.Wait, j.notShown(start.Sub(w.last)))
			if !slices.ContainsFunc(c.Objects, isIt) {
				c.Objects = append(c.Objects, w.object)
			}
			if w.effect == isDisabled && !isRecent { // somebody may have enabled it again
				delete(j.revoked, w.object.ID)
			}
		}
	}
	revocation, isRevoked := map[keystore.State]objects.Change{keystore.Inactive: objects.Disable, keystore.Absent: objects.Delete}[key.Current().State]
	if isRevoked = isRevoked && key.IsChanged; !isRevoked {
		clear(j.revoked)
	}
	// Keys that are shown as enabled go first, since the quota may be too small for all.
	isLeft := func(o objects.Object) bool { return isRevoked && j.revoked[o.ID] != revocation }
	isUrgent := func(o objects.Object) bool { return isLeft(o) && o.State == objects.Enabled }
	hasUrgent := slices.ContainsFunc(c.Objects, isUrgent)
	for i, o := range c.Objects {
		c.Objects[i].Unsure = isUrgent(o) || isLeft(o) && !hasUrgent
	}
	return err
}

func latest(times ...time.Time) time.Time { return slices.MaxFunc(times, time.Time.Compare) }
