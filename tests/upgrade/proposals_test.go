package upgrade_test

import (
	"fmt"
	"strings"
)

// writeWithdrawnProposal also leaves both notifications about proposals.
func writeWithdrawnProposal(s *site) {
	id := s.field(s.runDegraded("tke apikey-add --name withdrawn --keynum 1 --secret-out", s.Path("withdrawn.key")), "id")
	s.run("tke order withdraw " + id)
	delete(s.record(call{Request: "GET " + admin + "proposals/" + id}).(object), "progress") // a sentence for people
}

// acceptOneDisk waits for the warning that backups share a disk with their sealing key, and ends
// it.
func (s *site) acceptOneDisk() {
	s.WaitFor("the warning one-disk", func() (bool, string) {
		answer := fmt.Sprint(s.run("cluster accept one-disk"))
		return !strings.Contains(answer, "unchanged:true"), answer
	})
}

// writeSettings keeps what the cluster remembers of the webhook, the audit sink and the backups of
// earlier kinds.
func writeSettings(s *site) {
	s.acceptOneDisk()
	s.keep(s.get(admin + "status").(object)["settings"])
}

// readSettings reads the backup, since running nodes would report lost settings again.
func readSettings(s *site) {
	view := s.viewOfBackup()
	setup, err := view.Setup()
	s.must(err)
	var settings []object
	for _, one := range setup.Settings {
		settings = append(settings, object{"node": one.ID.Node, "name": one.ID.Name, "values": one.Values})
	}
	s.equal("the settings", settings, kept[[]object](s))
	s.equal("their number", len(settings), 4)
	unit, _ := view.Unit(2)
	s.equal("the crypto unit whose warning is accepted", setup.OneDisk, unit.Identity)
}
