package client

import (
	"context"
	"time"
)

// Sites describes the sites of a cluster. A site is a group of nodes that can be lost together.
type Sites struct {
	Policy SitePolicy `json:"policy"`
	Link   *SiteLink  `json:"link,omitempty"` // nil: the policy asks for no second site
	List   []Site     `json:"list"`           // by name
	// Takeover has the sites that could take over, if there is no leader and a whole site does not
	// answer. That site may only be cut off: a person must find out.
	Takeover []string `json:"takeover,omitempty"`
	// Problems is text for the user. Status.Warnings or Status.Advisories has each text too.
	Problems []string `json:"problems,omitempty"`
}

// SitePolicy says where the leader should be, and whether changes wait for a second site.
type SitePolicy struct {
	Leader     string `json:"leader,omitempty"` // "": any site
	SecondSite string `json:"second_site"`
}

// Values of SitePolicy.SecondSite.
const (
	SecondSiteOff       = "off"
	SecondSiteRequired  = "required"  // changes are refused while the link is down
	SecondSitePreferred = "preferred" // changes go on while the link is down, and are counted
)

// SiteLink says whether a second site confirms the changes.
type SiteLink struct {
	State       string    `json:"state"`
	Since       time.Time `json:"since,omitzero"` // when the link went down
	Unconfirmed uint64    `json:"unconfirmed"`    // changes that may be at one site only
}

// Values of SiteLink.State.
const (
	SiteLinkUp      = "up"
	SiteLinkDown    = "down"
	SiteLinkUnknown = "unknown" // it was up when the answering node last followed a leader
)

// LinkIsDown reports whether the policy asks for a second site, and none confirms. s may be nil.
func (s *Sites) LinkIsDown() bool { return s != nil && s.Link != nil && s.Link.State == SiteLinkDown }

// RefusesChanges reports whether the link is down, and a second site is required. s may be nil.
func (s *Sites) RefusesChanges() bool {
	return s.LinkIsDown() && s.Policy.SecondSite == SecondSiteRequired
}

// String returns text such as "up" or "down since 2026-03-04T05:06:07Z; unconfirmed changes: 3".
func (l *SiteLink) String() string {
	if l.State != SiteLinkDown {
		return l.State
	}
	return "down since " + l.Since.UTC().Format(time.RFC3339) + "; unconfirmed changes: " + FormatCount(l.Unconfirmed)
}

// Site is one site, with what its loss would mean.
type Site struct {
	Name  string   `json:"name"`
	Nodes []uint32 `json:"nodes"`
	// RoundTripSeconds is the longest Member.RoundTripSeconds of its nodes.
	RoundTripSeconds float64  `json:"round_trip_seconds,omitempty"`
	IfLost           SiteLoss `json:"if_lost"`
}

// SiteLoss says what survives if a site is lost now, without a backup. Each answer is "yes", "no",
// or "unknown" if it depends on nodes that are down or behind.
type SiteLoss struct {
	Serves         string `json:"serves"`                    // yes | after_takeover | no
	RefusesChanges bool   `json:"refuses_changes,omitempty"` // it serves, but lacks the required second site
	Keys           string `json:"keys"`                      // every acknowledged key
	MasterKey      string `json:"master_key"`
	RetiredKeys    string `json:"retired_keys"`  // every retired master key; "yes" if there is none
	RecoveryUnit   string `json:"recovery_unit"` // one that has the master key
}

// SetSitePolicyRequest changes a SitePolicy. A field that is nil keeps its value.
type SetSitePolicyRequest struct {
	Leader     *string `json:"leader,omitempty"` // "": any site
	SecondSite *string `json:"second_site,omitempty"`
}

// SitePolicyResult is the policy after a SetSitePolicyRequest.
type SitePolicyResult struct {
	Policy    SitePolicy `json:"policy"`
	Unchanged bool       `json:"unchanged,omitempty"`
	Warnings  []string   `json:"warnings,omitempty"` // text for the user
}

// SetSitePolicy changes the site policy. It needs a leader, but no link to a second site. The
// request is never repeated, since a late copy could undo a newer policy: see [ErrOutcomeUnknown].
func (c *Client) SetSitePolicy(ctx context.Context, r SetSitePolicyRequest) (SitePolicyResult, error) {
	return post[SitePolicyResult](ctx, c, "/cluster/sites", nonIdempotent, r)
}
