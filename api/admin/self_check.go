package admin

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/fsm"
)

// addSelfCheck adds the certificates and the scheduled backups of all members to a status, with the
// warnings about them, about damaged keys, and about nodes that could not start again.
func (s *Server) addSelfCheck(out *client.Status, v *fsm.View) {
	now := s.now()
	if now.IsZero() { // the node does not know the cluster's time yet
		now = time.Now()
	}
	var warnings []string
	if v.Cluster().Practice {
		warnings = append(warnings, "this cluster was restored for practice: it writes no scheduled backups and calls no webhooks. It has real keys, so wipe its nodes when you are done")
	}
	out.Certificates = s.nodeCertificates(v)
	for _, c := range out.Certificates {
		warnings = append(warnings, certificateWarnings(c.Node, c.Certificate, now)...)
		if c.Revoked {
			warnings = append(warnings, certificate.DescribeRevoked(c.Node))
		}
	}
	for _, m := range s.backend.Cluster.Members() {
		warnings = append(warnings, startWarnings(m)...)
		warnings = append(warnings, sealingTokenWarnings(m, now)...)
		// The cluster stays healthy, since another program may renew or replace such a token.
		if m.SealingTokenProblem != "" && !strings.HasPrefix(m.StartProblem, "sealing.transit") {
			out.Advisories = append(out.Advisories, fmt.Sprintf("the token of node %d for its transit engine may end "+
				"without notice, because %s: see docs/operate/sealing.md", m.Number, m.SealingTokenProblem))
		}
		out.Advisories = append(out.Advisories, sealingAdvisories(m)...)
		addKeptByTakeover(out, v, m)
		if m.KeysSetAside > 0 {
			out.Advisories = append(out.Advisories, fmt.Sprintf("node %d has set aside keys that the cluster lacks (%d). "+
				"Programs may use them if a machine was set back to a snapshot. `tumbler cluster backup take-keys` gets them back from a rescue: "+
				"see \"Keys were set aside\" in docs/operate/disasters.md", m.Number, m.KeysSetAside))
		}
		if m.Undecryptable > 0 {
			warnings = append(warnings, fmt.Sprintf("node %d cannot decrypt some keys (%d): `tumbler cluster digest` shows whether only this node has the damage", m.Number, m.Undecryptable))
		}
		if m.Backups != nil {
			b := backupStatus(m.Number, *m.Backups, now)
			out.Backups, warnings = append(out.Backups, b), append(warnings, backupWarnings(b)...)
		}
	}
	for _, w := range warnings {
		if !slices.Contains(out.Warnings, w) { // members have the same CA
			out.Warnings = append(out.Warnings, w)
		}
	}
}

// sealingAdvisories returns what is left to do about the sealing of a member.
func sealingAdvisories(m client.Member) (list []string) {
	device := map[string]string{"tpm": "TPM", "pkcs11": "token"}[m.Sealing.Type]
	if device != "" && m.Sealing.SpareKey == "" {
		list = append(list, fmt.Sprintf("node %d has no second way to unseal, so its disk and its backups are lost with its %s: "+
			"give it a spare key (docs/operate/sealing.md)", m.Number, device))
	}
	if m.Sealing.HasSpareSecret {
		list = append(list, fmt.Sprintf("node %d has the secret half of a spare key in sealing.key_file, which opens the disks and backups of all nodes with that spare key: "+
			"remove it from the machine, and restart the node (docs/operate/sealing.md)", m.Number))
	}
	if m.Sealing.NeedlessKeyFile {
		list = append(list, fmt.Sprintf("node %d no longer needs sealing.key_file, which may open its disk or its backups without its %s: "+
			"move the file off the machine, remove the setting, and restart the node", m.Number, device))
	}
	return list
}

// sealingTokenWarnings returns a warning if somebody should replace the token of a member for its
// transit engine.
func sealingTokenWarnings(m client.Member, now time.Time) []string {
	var problem string
	switch end := m.SealingTokenEnds; {
	case end.After(now):
		problem = "ends at " + end.Format(time.RFC3339) + ", and then the node cannot start"
	case !end.IsZero():
		problem = "ended at " + end.Format(time.RFC3339) + ", so the node cannot start"
	default:
		return nil
	}
	return []string{fmt.Sprintf("the token of node %d for its transit engine %s: "+
		"put a new one into its sealing.transit.token_file (docs/operate/sealing.md)", m.Number, problem)}
}

// startWarnings returns a warning if a member that runs could not start again.
func startWarnings(m client.Member) []string {
	// certificateWarnings has that one.
	isRejected := m.Certificate != nil && m.Certificate.Rejected != "" && strings.HasPrefix(m.StartProblem, "tls.")
	if m.StartProblem == "" || !m.Alive || isRejected {
		return nil
	}
	return []string{fmt.Sprintf("node %d could not start again, so do not stop it: %s. "+
		"See \"A node could not start again\" in docs/operate/troubleshooting.md", m.Number, m.StartProblem)}
}

func certificateWarnings(node uint32, c client.Certificate, now time.Time) (list []string) {
	for _, end := range (certificate.Expiry{Node: c.Expires, CA: c.CAExpires}).Due(node, now) {
		list = append(list, end.Describe(now))
	}
	if c.Rejected != "" {
		list = append(list, fmt.Sprintf("node %d cannot use its changed certificate files, and will not start again with them: %s", node, c.Rejected))
	}
	return list
}

// minBackupGrace is the shortest delay after which a backup is overdue. Usually that is a quarter
// of the interval.
const minBackupGrace = 10 * time.Second

func backupStatus(node uint32, schedule client.BackupSchedule, now time.Time) client.NodeBackups {
	b := client.NodeBackups{Node: node, BackupSchedule: schedule}
	if !b.Last.IsZero() {
		b.AgeSeconds = new(max(0, int64(now.Sub(b.Last).Seconds())))
	}
	b.Overdue = !b.Due.IsZero() && now.Sub(b.Due) > max(time.Duration(b.EverySeconds)*time.Second/4, minBackupGrace)
	return b
}

func backupWarnings(b client.NodeBackups) (list []string) {
	if b.Overdue {
		last := "it has made none yet"
		if !b.Last.IsZero() {
			last = "its last good one was made at " + b.Last.Format(time.RFC3339)
		}
		list = append(list, fmt.Sprintf("the backup of node %d is overdue: %s. Check the node, its log and the disk of backup.to", b.Node, last))
	}
	if b.Error != "" {
		list = append(list, fmt.Sprintf("the last scheduled backup of node %d failed, and the node will try again: %s", b.Node, b.Error))
	}
	return list
}
