package fsm

import (
	"cmp"
	"errors"
	"slices"
	"strings"
)

// Setup is what the cluster remembers of the configurations of its nodes. It outlasts the removal
// of a node, and a restore. Only people read it: no node acts on it.
type Setup struct {
	Settings []NodeSetting `cbor:"1,keyasint,omitempty"`
	// StandingOrder is the standing order whose end an operator has accepted.
	StandingOrder Digest `cbor:"2,keyasint,omitzero"`
	// OneDisk is the crypto unit whose backups may share a disk with their sealing key.
	OneDisk Identity `cbor:"3,keyasint,omitzero"`
}

// SettingID names a setting of a node.
type SettingID struct {
	Node uint32 `cbor:"1,keyasint"`
	Name string `cbor:"2,keyasint"`
}

// NodeSetting is a setting that a node has reported, such as its bucket. It has no credential.
type NodeSetting struct {
	ID       SettingID `cbor:"1,keyasint"`
	Role     Role      `cbor:"2,keyasint"`
	Enrolled uint64    `cbor:"3,keyasint"`           // number of the order that enrolled the node's unit
	Values   []string  `cbor:"4,keyasint,omitempty"` // each is KEY=VALUE
}

// MaxNodeSettings is how many settings the state keeps for one node.
const MaxNodeSettings = 32

// maxSettingSize is the maximum length of the name and the values of a setting, in bytes.
const maxSettingSize = 4096

// NoteSetting adds a setting of an enrolled node to Setup, or updates it. Only the leader may
// propose the command, so that no follower speaks for another node.
type NoteSetting struct {
	Setting NodeSetting `cbor:"1,keyasint"`
	// Replaces is a removed node whose setting of this name the state forgets. 0: none.
	Replaces uint32 `cbor:"2,keyasint,omitempty"`
}

func (c *NoteSetting) apply(t *tx) error {
	id := c.Setting.ID
	if u := t.control.unit(id.Node); u == nil || !u.IsEnrolled() {
		return ErrInvalid.with("crypto unit %d is not enrolled", id.Node)
	}
	s, err := readSetup(t.from)
	if err != nil {
		return err
	}
	s.forget(id, SettingID{c.Replaces, id.Name})
	if s.Count(id.Node) >= MaxNodeSettings || len(id.Name)+len(strings.Join(c.Setting.Values, " ")) > maxSettingSize {
		return ErrInvalid.with("node %d has too many settings, or this one is too long", id.Node)
	}
	s.Settings = append(s.Settings, c.Setting)
	t.put(dbKey(prefixSetup), s)
	return nil
}

// AcceptGaps notes that an operator intends what the status warns of. A zero field changes nothing.
type AcceptGaps struct {
	Forget        []SettingID `cbor:"1,keyasint,omitempty"`
	StandingOrder Digest      `cbor:"2,keyasint,omitzero"` // see Setup
	OneDisk       Identity    `cbor:"3,keyasint,omitzero"`
}

func (c *AcceptGaps) apply(t *tx) error {
	if o := t.control.standing; !c.StandingOrder.IsZero() && (o.InForce() || o.Order != c.StandingOrder) {
		return ErrStandingOrder.with("%v has not ended, or is not the last one", c.StandingOrder)
	}
	s, err := readSetup(t.from)
	if err != nil {
		return err
	}
	s.forget(c.Forget...)
	s.StandingOrder, s.OneDisk = cmp.Or(c.StandingOrder, s.StandingOrder), cmp.Or(c.OneDisk, s.OneDisk)
	t.put(dbKey(prefixSetup), s)
	t.notifyWatchers()
	return nil
}

func (s *Setup) forget(ids ...SettingID) {
	s.Settings = slices.DeleteFunc(s.Settings, func(one NodeSetting) bool { return slices.Contains(ids, one.ID) })
}

// Count returns how many settings a node has.
func (s *Setup) Count(node uint32) (count int) {
	for _, one := range s.Settings {
		if one.ID.Node == node {
			count++
		}
	}
	return count
}

// Setup returns what the cluster remembers. It is empty below ProposalLevel.
func (v *View) Setup() (Setup, error) { return readSetup(v.snap.get()) }

func readSetup(from reader) (s Setup, err error) {
	if err = getRecord(from, dbKey(prefixSetup), &s); errors.Is(err, ErrNotFound) {
		return s, nil
	}
	return s, err
}
