package core

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"tumbler/fsm"
	"tumbler/internal/fair"
)

// A team is a key ring with its Managers. They manage the API keys, sign-in rules and tokens of
// their key ring, and can never give or take more than they have themselves.

// These limits apply to API keys, and in the same way to sign-in rules.
const (
	maxIndexedAPIKeys = 50_000 // replaces MaxAPIKeys once the index is complete
	maxPerTeam        = 5000   // if its Managers see that many, they cannot make more
	maxPerSponsor     = 200    // that one Manager of a key ring can have made
	instanceReserve   = 200    // the last ones, which only a Manager of the instance can make
)

// accessLimit returns one of two limits. The lower one comes with advice for an error.
func (c *call) accessLimit(withoutIndex, withIndex int) (limit int, advice string) {
	if c.view.HasAccessIndex() {
		return withIndex, ""
	}
	return withoutIndex, fmt.Sprintf(". The limit rises to %d when the upgrade is final and the indexes are built", withIndex)
}

func (c *call) hasAccessLevel() bool { return c.view.Cluster().FeatureLevel >= fsm.AccessLevel }

func (c *call) managesInstance() bool {
	return c.isAllowed(ActionCreateAPIKey, ScopeInstance.satisfiedBy)
}

// sponsorOf returns the API key whose user k counts as in a dual authorization.
func sponsorOf(k fsm.APIKeyRecord) fsm.ID { return cmp.Or(k.Sponsor, k.ID) }

// teamOf returns whose share of a node's processors an API key uses: that of the first key ring,
// vault, PKCS #11 token or key that its roles name. Every role that a team can give names its key
// ring.
func teamOf(k fsm.APIKeyRecord) fair.Team {
	for _, g := range k.Grants {
		if g.KeyRing != "" {
			return fair.Team{KeyRing: g.KeyRing}
		}
		if id := cmp.Or(g.Vault, g.Token, g.Key); id != (fsm.ID{}) {
			return fair.Team{Other: string(id[:])}
		}
	}
	return fair.Team{}
}

// sponsor returns APIKeyRecord.Sponsor for an API key that the caller makes. Without it, the
// Manager of a key ring could be both users of a dual authorization.
func (c *call) sponsor() fsm.ID {
	if c.managesInstance() {
		return fsm.ID{}
	}
	return sponsorOf(c.apiKey)
}

// manages reports whether the Manager's role m is for the instance, or for the key ring of g.
func manages(m, g fsm.Grant) bool {
	return ScopeKeyRing.satisfiedBy(m) && (m.KeyRing == "" || m.KeyRing == g.KeyRing)
}

func outlasts(g, m fsm.Grant) bool {
	return m.Expires != 0 && (g.Expires == 0 || g.Expires > m.Expires)
}

// mayGive reports whether the caller may give, and take back, the role g. Only a Manager of the
// instance may give a role that is not part of its own.
func (c *call) mayGive(g fsm.Grant) bool {
	covers := func(m fsm.Grant) bool { return manages(m, g) && !outlasts(g, m) }
	if c.isAllowed(ActionCreateAPIKey, func(m fsm.Grant) bool { return m.KeyRing == "" && covers(m) }) {
		return true
	}
	isOwn := Role(g.Role).Allows(ActionList) || Role(g.Role) == RoleKeyPurge && c.isAllowed(ActionPurge, covers)
	return isOwn && c.isAllowed(ActionCreateAPIKey, covers)
}

// checkMayGive returns ErrForbidden with the reason, unless mayGive reports true.
func (c *call) checkMayGive(g fsm.Grant) error {
	if c.mayGive(g) {
		return nil
	}
	if g.Expires = fsm.TimeOf(c.now()); !c.mayGive(g) {
		return c.beyondOwnKeyRings()
	}
	return ErrForbidden.WithDetail("expires: the caller's own role ends at %s, and no new role may end later", c.managerRoleEnd(g))
}

func (c *call) beyondOwnKeyRings() error {
	return ErrForbidden.WithDetail("the Manager of a key ring can give only Manager, Writer, ReaderPlus, Reader and its own roles, "+
		"and each must name that key ring or one of its keys (--only-key-ring, --only-key). This API key has %s", FormatGrants(c.apiKey.Grants))
}

// managerRoleEnd returns when the caller stops managing what the role g is for.
func (c *call) managerRoleEnd(g fsm.Grant) string {
	var end fsm.Time
	for _, m := range c.apiKey.Grants {
		if Role(m.Role).Allows(ActionCreateAPIKey) && manages(m, g) {
			end = max(end, m.Expires)
		}
	}
	return end.Time().UTC().Format(time.RFC3339)
}

// sees reports whether an API key is the caller's own, or has roles only where the caller is a
// Manager.
func (c *call) sees(k fsm.APIKeyRecord) bool {
	return k.ID == c.apiKey.ID || !slices.ContainsFunc(k.Grants, func(g fsm.Grant) bool {
		return !c.isAllowed(ActionListAPIKeys, func(m fsm.Grant) bool { return manages(m, g) })
	})
}

// checkManages returns ErrForbidden unless an API key is the caller's own, or the caller could give
// all its roles. verb is what the caller wants to do with it.
func (c *call) checkManages(k fsm.APIKeyRecord, verb string) error {
	i := slices.IndexFunc(k.Grants, func(g fsm.Grant) bool { return !c.mayGive(g) })
	if i < 0 || k.ID == c.apiKey.ID {
		return nil
	}
	if !c.sees(k) {
		return ErrForbidden.WithDetail("cannot %s API key %s: it has roles outside the caller's key rings", verb, FormatID(k.ID))
	}
	reason := "the caller does not have all of them"
	if g := k.Grants[i]; c.mayGive(fsm.Grant{Role: g.Role, KeyRing: g.KeyRing, Expires: fsm.TimeOf(c.now())}) {
		reason = "the caller's own role ends earlier, at " + c.managerRoleEnd(g)
	}
	return ErrForbidden.WithDetail("cannot %s API key %s: it has the roles %s, and %s", verb, FormatID(k.ID), FormatGrants(k.Grants), reason)
}

// managedAPIKey returns the API key with this id, if checkManages allows that.
func (c *call) managedAPIKey(id fsm.ID, verb string) (fsm.APIKeyRecord, error) {
	record, err := c.authenticAPIKey(id)
	if IsNotFound(err) {
		return record, ErrAPIKeyNotFound.WithDetail("there is no API key %s", FormatID(id))
	}
	if err != nil {
		return record, TranslateError(err)
	}
	return record, c.checkManages(record, verb)
}

// checkQuota returns full unless the caller may make one more API key or rule. No team can use up
// what others need.
func (c *call) checkQuota(full *Error, what string, kind fsm.AccessKind) error {
	limit, advice := c.accessLimit(MaxAPIKeys, maxIndexedAPIKeys)
	sponsor := c.sponsor()
	switch n, err := c.view.AccessCounts(kind, c.accessScope(), sponsor); {
	case err != nil:
		return err
	case sponsor == fsm.ID{} && n.All >= limit:
		return full.WithDetail("the instance has %d %s, and cannot have more%s", n.All, what, advice)
	case sponsor == fsm.ID{}:
		return nil
	case n.All >= limit-instanceReserve:
		return full.WithDetail("the instance is near its limit of %d %s, and only its Manager can make more%s", limit, what, advice)
	case n.Sponsored >= maxPerSponsor:
		return full.WithDetail("this Manager of a key ring has %d %s, and cannot have more", n.Sponsored, what)
	case n.InScope >= maxPerTeam:
		return full.WithDetail("the caller's key rings have %d %s, and only a Manager of the instance can make more", n.InScope, what)
	}
	return nil
}
