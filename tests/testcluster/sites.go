package testcluster

import "tumbler/fsm"

// SetSecondSite sets the site policy.
func (c *Cluster) SetSecondSite(s fsm.SecondSite) {
	c.t.Helper()
	c.MustPropose(&fsm.SetSitePolicy{Policy: fsm.SitePolicy{SecondSite: s}, At: fsm.TimeOf(c.Now())})
}

// LoseLink calls unconfirmed, and then records that the link to the second site is down. That site
// has confirmed only what came before.
func (c *Cluster) LoseLink(unconfirmed func()) {
	c.t.Helper()
	view := c.View()
	confirmed, err := view.SitePosition()
	if view.Close(); err != nil {
		c.t.Fatal(err)
	}
	unconfirmed()
	c.MustPropose(&fsm.NoteSiteLink{Down: true, Confirmed: confirmed, At: fsm.TimeOf(c.Now())})
}

// RegainLink records that the link to the second site is up.
func (c *Cluster) RegainLink() { c.MustPropose(&fsm.NoteSiteLink{At: fsm.TimeOf(c.Now())}) }
