package main

import (
	"slices"

	"tumbler/fsm"
)

// firstSiteSeed is the first seed whose cluster has two sites.
const firstSiteSeed = 1_000_000_000

func hasSites(seed uint64) bool { return seed >= firstSiteSeed }

// twoSites models how a leader waits for the second site (rules 124, 125 and 127). What the state
// does with the policy and with the record of the link is the real code.
type twoSites struct {
	positions    map[uint64]fsm.SitePosition // by log index
	requiredFrom uint64                      // index of the entry that last made the second site required
	promised     uint64                      // index of the last entry that no takeover may lose

	// For tests.
	staysDown      bool // the leader does not note that the link is up
	triesEachState bool // each node tries a takeover whenever it applies entries
}

// siteEvents are the events of a cluster with sites. Those that occur more than once are chosen
// more often.
var siteEvents = []string{"cut-link", "mend-link", "mend-link", "note-link-down", "note-link-down", "set-site-policy", "take-over", "take-over"}

// dataLosses are the faults that a cluster with sites does not get. A site can have only one node,
// and Tumbler promises nothing if both sites lose data.
var dataLosses = []string{"lose-disks", "power-cut-and-lose-disks", "roll-back-unit-file", "corrupt-blob"}

// siteOf returns the site of a node. Site b has a minority: the first nodes, or the last ones.
func siteOf(seed uint64, number uint32, nodes int) string {
	position := int(number)
	if seed%2 == 0 {
		position = nodes + 1 - position
	}
	switch {
	case !hasSites(seed):
		return ""
	case 2*position < nodes:
		return "b"
	}
	return "a"
}

// beginSites makes the second site required.
func (c *testCluster) beginSites() error {
	c.sites = &twoSites{positions: map[uint64]fsm.SitePosition{}}
	return c.commitCommand(&fsm.SetSitePolicy{Policy: fsm.SitePolicy{SecondSite: fsm.SecondSiteRequired}, At: c.fsmTime()})
}

func (c *testCluster) commitCommand(command fsm.Command) error {
	data, err := fsm.Encode(command, c.newRequestID(c.lastIndex()))
	if err == nil {
		_, err = c.commit(data, nil, nil)
	}
	return err
}

// newestAt returns the node of a site that knows the most entries as committed.
func (c *testCluster) newestAt(site string) (newest *node) {
	for _, n := range c.nodes {
		if n.site == site && (newest == nil || n.highestIndex > newest.highestIndex) {
			newest = n
		}
	}
	return newest
}

// confirmed returns the index of the last entry that both sites know as committed.
func (c *testCluster) confirmed() uint64 {
	return min(c.newestAt("a").highestIndex, c.newestAt("b").highestIndex)
}

// runSiteEvent runs one of siteEvents, or "note-link-up". It returns false if that is not possible.
func (c *testCluster) runSiteEvent(n *node, e Event) (bool, error) {
	var command fsm.Command
	switch down := c.reference.Sites().Down.Index; {
	case e.Kind == "take-over":
		return true, c.tryTakeover(c.newestAt(n.site))
	case e.Kind == "cut-link" || e.Kind == "mend-link":
		for _, m := range c.nodes {
			m.isolated = m.site == "b" && e.Kind == "cut-link"
		}
		return true, nil
	case e.Kind == "set-site-policy":
		choices := []fsm.SecondSite{fsm.SecondSiteOff, fsm.SecondSitePreferred, fsm.SecondSiteRequired, fsm.SecondSiteRequired, fsm.SecondSiteRequired}
		command = &fsm.SetSitePolicy{Policy: fsm.SitePolicy{SecondSite: choices[e.Arg%uint64(len(choices))]}, At: c.fsmTime()}
	case e.Kind == "note-link-down" && c.confirmed() < c.lastIndex(): // the leader's patience can end at any time
		command = &fsm.NoteSiteLink{Down: true, Confirmed: c.sites.positions[c.confirmed()], At: c.fsmTime()}
	case e.Kind == "note-link-up" && down != 0 && c.confirmed() >= down && !c.sites.staysDown:
		command = &fsm.NoteSiteLink{At: c.fsmTime()}
	}
	if command == nil || c.reachableLeader() == nil {
		return false, nil
	}
	return true, c.commitCommand(command)
}

// awaitSecondSite holds the answer to an accepted command back until the command is settled. It
// returns errNoAnswer if the leader must not acknowledge it.
func (c *testCluster) awaitSecondSite(index uint64) error {
	isSettled := func() bool {
		s := c.reference.Sites()
		return index <= c.confirmed() || s.Down.Index != 0 || s.Policy.SecondSite == fsm.SecondSiteOff
	}
	if !isSettled() {
		c.yieldUntil(isSettled, nil)
	}
	switch s := c.reference.Sites(); {
	case s.Policy.SecondSite != fsm.SecondSiteRequired || !isOfClient(c.entryAt(index).command):
	case index > s.Down.Confirmed.Index && index < s.Down.Index:
		return errNoAnswer
	case index > c.sites.requiredFrom:
		c.sites.promised = max(c.sites.promised, index)
	}
	return nil
}

// isOfClient reports whether a command changes keys. It does not ask fsm.IsChange, which it tests.
func isOfClient(command fsm.Command) bool {
	switch command.(type) {
	case *fsm.CreateKey, *fsm.AddKeyVersion, *fsm.DeleteKey, *fsm.RestoreKey, *fsm.PurgeKey, *fsm.ChangeVaults:
		return true
	}
	return false
}

// checkSites records and checks what a new log entry means for the sites.
func (c *testCluster) checkSites(before, after *fsm.View) (err error) {
	s, index := after.Sites(), after.Index()
	if before.Sites().Policy != s.Policy {
		c.sites.requiredFrom = index
	}
	if s.Down.Index != 0 && after.CurrentEpoch() != before.CurrentEpoch() {
		return violated("a cutover waits for the second site", "entry %d: the link is down since entry %d", index, s.Down.Index)
	}
	for number, v := range c.clientKeys.blobsAt(index) {
		switch isWithheld := s.WithholdsVersion(fsm.KeyVersion{BlobNumber: number}); {
		case isWithheld && v.index <= max(c.sites.requiredFrom, c.sites.promised):
			return violated("an acknowledged key stays usable", "entry %d withholds blob %d of entry %d", index, number, v.index)
		case !isWithheld && s.RefusesChanges() && v.index > c.sites.requiredFrom: // programs may encrypt with it
			c.sites.promised = max(c.sites.promised, v.index)
		}
	}
	c.sites.positions[index], err = after.SitePosition()
	return err
}

func isSiteEvent(kind string) bool {
	return kind == "note-link-up" || slices.Contains(siteEvents, kind)
}
