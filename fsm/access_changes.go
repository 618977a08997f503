package fsm

import (
	"encoding/binary"
	"sync/atomic"
)

// accessChanges has the indexes of the last commands that changed who has access. It is only in
// memory. As in a recordCache, an index is set before a view can show its command.
type accessChanges struct {
	byID    [1 << 14]atomic.Uint64 // of an API key with its tokens, or of a rule; ids share slots
	issuers atomic.Uint64
	ranges  atomic.Uint64 // of many records at once
}

func (a *accessChanges) slot(id ID) *atomic.Uint64 {
	return &a.byID[int(binary.BigEndian.Uint16(id[14:]))%len(a.byID)]
}

// note notes that the command at index changes a key of the store. A key without an id stands for
// all keys that begin with it.
func (a *accessChanges) note(key []byte, index uint64) {
	switch key[0] {
	case prefixAPIKey, prefixAPIKeyState, prefixKnownToken, prefixRenewal, prefixSignIn:
	default:
		return
	}
	switch {
	case len(key) <= len(ID{}):
		a.ranges.Store(index)
	case key[0] == prefixSignIn && key[1] == issuerMark:
		a.issuers.Store(index)
	default:
		a.slot(ID(key[1:])).Store(index)
	}
}

// AccessStamp identifies the view from which a caller has read API keys, rules or issuers. With it,
// another view can tell that they are still the same, without reading them. The zero value fits no
// view.
type AccessStamp struct {
	changes                        *accessChanges // a snapshot from the leader replaces them
	index                          uint64
	incarnation, level, oldestTags uint32
}

// AccessStamp returns the stamp of the view.
func (v *View) AccessStamp() AccessStamp {
	c := v.control
	return AccessStamp{v.cache.access, v.appliedIndex, c.cluster.Incarnation, c.cluster.FeatureLevel, c.retirement.OldestTagVersion()}
}

func (v *View) isSameAs(s AccessStamp, changed *atomic.Uint64) bool {
	own, older := v.AccessStamp(), min(s.index, v.appliedIndex)
	own.index = s.index
	return own == s && max(changed.Load(), s.changes.ranges.Load()) <= older
}

// HasSameAPIKey reports true only if an API key, its state, its tokens and the sign-in rule with
// this name ("": none) are as in the stamp's view, and the same tags are valid.
func (v *View) HasSameAPIKey(s AccessStamp, id ID, rule string) bool {
	a := v.cache.access
	return v.isSameAs(s, a.slot(id)) && (rule == "" || v.isSameAs(s, a.slot(signInID(ruleMark, rule))))
}

// HasSameIssuers reports true only if all issuers are as in the stamp's view.
func (v *View) HasSameIssuers(s AccessStamp) bool { return v.isSameAs(s, &v.cache.access.issuers) }
