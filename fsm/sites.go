package fsm

import (
	"errors"
	"fmt"

	"tumbler/internal/sitename"
)

// SecondSite says whether a second site must have a change before it is acknowledged, and what
// happens while the link to that site is down.
type SecondSite uint8

// Values of SecondSite.
const (
	SecondSiteOff       SecondSite = 0
	SecondSiteRequired  SecondSite = 1 // while the link is down, changes are refused
	SecondSitePreferred SecondSite = 2 // while the link is down, changes go on and are counted
)

func (s SecondSite) String() string {
	if s > SecondSitePreferred {
		return fmt.Sprintf("value %d", uint8(s))
	}
	return [...]string{"off", "required", "preferred"}[s]
}

// SitePolicy is what an operator has decided about the sites of the cluster.
type SitePolicy struct {
	Leader     string     `cbor:"1,keyasint,omitempty"` // the site that should have the leader; "": any
	SecondSite SecondSite `cbor:"2,keyasint,omitzero"`
}

// SitePosition describes the state after one entry of the log.
type SitePosition struct {
	Index    uint64 `cbor:"1,keyasint"`
	NextBlob uint64 `cbor:"2,keyasint"` // Cluster.NextBlob
	Changes  uint64 `cbor:"3,keyasint"` // Cluster.SiteChanges
}

// LinkDown says that no second site confirms the leader's log. It is zero while the link is up.
type LinkDown struct {
	Index     uint64       `cbor:"1,keyasint"` // of the log entry that recorded it
	Since     Time         `cbor:"2,keyasint"`
	Confirmed SitePosition `cbor:"3,keyasint"` // the last position that a second site has confirmed
}

// Sites is the record of the site policy and of the link. A cluster without a policy has none.
type Sites struct {
	Policy SitePolicy `cbor:"1,keyasint"`
	Down   LinkDown   `cbor:"2,keyasint,omitzero"`
	// Usable is the position up to which calls may use key material while changes are refused. It
	// is Down.Confirmed, or later if the second site became required later: programs may depend on
	// all that they got before. It is zero unless the second site is required.
	Usable SitePosition `cbor:"3,keyasint,omitzero"`
}

// RefusesChanges reports whether the state rejects changes with ErrSecondSite (rule 126).
func (s Sites) RefusesChanges() bool { return s.Down.Index != 0 && s.isRequired() }

func (s Sites) isRequired() bool { return s.Policy.SecondSite == SecondSiteRequired }

// WithholdsVersion reports whether calls must not use a version of a customer's key, because only
// one site may have it (rule 127).
func (s Sites) WithholdsVersion(v KeyVersion) bool {
	return s.RefusesChanges() && v.BlobNumber >= s.Usable.NextBlob
}

// WithholdsEntry is like WithholdsVersion, for what the log entry at index has stored.
func (s Sites) WithholdsEntry(index uint64) bool { return s.RefusesChanges() && index > s.Usable.Index }

// CheckConfirmed returns ErrSecondSite if calls must not use the key material of a VaultRecord,
// because only one site may have the record (rule 127).
func (v *View) CheckConfirmed(record ID) error {
	if !v.control.sites.RefusesChanges() {
		return nil
	}
	var index uint64
	err := getRecord(v.snap.get(), dbKey(prefixRecordEntry, record[:]), &index)
	switch {
	case errors.Is(err, ErrNotFound): // the record is older than the policy
		return nil
	case v.control.sites.WithholdsEntry(index):
		return ErrSecondSite
	}
	return err
}

// tracksEntryOf reports whether the state remembers which log entry has created a record. Key
// material in a body has no blob number that would tell its age.
func (t *tx) tracksEntryOf(r *VaultRecord) bool {
	return r.Kind.isRescued() && t.control.sites.isRequired()
}

// Sites returns the site policy, and the state of the link.
func (v *View) Sites() Sites { return v.control.sites }

// Sites returns what View.Sites of a new view would return.
func (s *Store) Sites() Sites {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.published.control.sites
}

// SitePosition returns the position of the view.
func (v *View) SitePosition() (SitePosition, error) {
	return v.control.sitePosition(v.appliedIndex), nil
}

func (c *controlState) sitePosition(index uint64) SitePosition {
	return SitePosition{index, c.cluster.NextBlob, c.cluster.SiteChanges}
}

// UnconfirmedChanges returns how many changes only one site may have. It is 0 while the link is up.
func (v *View) UnconfirmedChanges() (uint64, error) {
	down, changes := v.control.sites.Down, v.control.cluster.SiteChanges
	if down.Index == 0 {
		return 0, nil
	}
	return changes - min(changes, down.Confirmed.Changes), nil
}

// admitChange rejects or counts a command that is a change, as the site policy says.
func (t *tx) admitChange(c Command) error {
	_, isGroup := c.(*Group) // each of its commands comes here too
	switch {
	case t.control.sites.Policy.SecondSite == SecondSiteOff || isGroup || !IsChange(c):
	case t.control.sites.RefusesChanges():
		return ErrSecondSite
	default:
		t.mutableCluster().SiteChanges++
	}
	return nil
}

// SetSitePolicy replaces the site policy. The state accepts it also while it refuses changes.
type SetSitePolicy struct {
	Policy SitePolicy `cbor:"1,keyasint"`
	At     Time       `cbor:"2,keyasint"`
}

func (c *SetSitePolicy) proposedAt() Time { return c.At }

func (c *SetSitePolicy) apply(t *tx) error {
	if err := checkSite(c.Policy.Leader); err != nil {
		return err
	}
	before := t.control.sites
	after := Sites{Policy: c.Policy}
	switch c.Policy.SecondSite {
	case SecondSiteOff:
	case SecondSitePreferred:
		after.Down = before.Down
	case SecondSiteRequired:
		after.Down, after.Usable = before.Down, before.Usable
		if !before.isRequired() {
			after.Usable = t.control.sitePosition(t.index)
		}
	default:
		return ErrInvalid.with("the second site is off, required or preferred, not %v", c.Policy.SecondSite)
	}
	if was, is := before.Policy.SecondSite, c.Policy.SecondSite; is != was && (before.isRequired() || is == SecondSiteOff) {
		t.addNotification(Notification{At: c.At, Kind: SitePolicyWeakened, SecondSite: is})
	}
	t.setSites(after, c.At)
	return nil
}

// checkSite returns ErrInvalid unless name is empty or the name of a site.
func checkSite(name string) error {
	if name == "" {
		return nil
	}
	if err := sitename.Check(name); err != nil {
		return ErrInvalid.with("%v", err)
	}
	return nil
}

// NoteSiteLink records that the link to the second site is down, or up again (rule 125). It has no
// effect if the state knows that already, or if the policy asks for no second site. Only the leader
// may propose the command.
type NoteSiteLink struct {
	Down      bool         `cbor:"1,keyasint"`
	Confirmed SitePosition `cbor:"2,keyasint"` // see LinkDown; only with Down
	At        Time         `cbor:"3,keyasint"`
}

func (c *NoteSiteLink) apply(t *tx) error {
	s := t.control.sites
	if s.Policy.SecondSite == SecondSiteOff || c.Down == (s.Down.Index != 0) {
		return nil
	}
	kind := SiteLinkUp
	if s.Down = (LinkDown{}); c.Down {
		kind, s.Down = SiteLinkDown, LinkDown{t.index, c.At, c.Confirmed}
	}
	if s.RefusesChanges() {
		s.Usable = s.Usable.atLeast(c.Confirmed)
	}
	t.addNotification(Notification{At: c.At, Kind: kind, SecondSite: s.Policy.SecondSite})
	t.setSites(s, c.At)
	return nil
}

func (p SitePosition) atLeast(q SitePosition) SitePosition {
	return SitePosition{max(p.Index, q.Index), max(p.NextBlob, q.NextBlob), max(p.Changes, q.Changes)}
}

// setSites stores the record, and makes a cutover that has only waited for that.
func (t *tx) setSites(s Sites, at Time) {
	if s == t.control.sites {
		return
	}
	if t.control.sites.isRequired() && !s.isRequired() {
		t.removePrefix(dbKey(prefixRecordEntry))
	}
	if t.copyControl().sites = s; s == (Sites{}) {
		t.remove(dbKey(prefixSites))
	} else {
		t.put(dbKey(prefixSites), s)
	}
	t.notifyWatchers()
	if r := t.control.openRotation(); r != nil && r.State == StateRewrapped {
		t.advance(at)
	}
}
