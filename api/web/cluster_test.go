package web_test

import (
	"context"
	"regexp"
	"slices"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/api/web"
	"tumbler/api/web/theme"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

// report changes what node 2 reports about itself.
func (s *testServer) report(check client.SelfCheck) {
	members := slices.Clone(s.members.Get())
	members[1].SelfCheck = check
	s.members.Set(members)
}

func TestBackups(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleReader)
	b.follow(b.get("/ui/"), "Backups").want(t, "No node makes scheduled backups", "tumbler cluster backup save", "--unit 3 ")
	last := s.Now().Add(-2 * time.Hour)
	good := client.BackupSchedule{EverySeconds: 6 * 3600, Last: last, Due: last.Add(6 * time.Hour), File: "/backups/<b>", Keys: 1200}
	s.report(client.SelfCheck{Backups: &good})
	p := b.get("/ui/backups")
	p.want(t, "Last backup: 2 h ago", "Every 6 hours", "with 1,200 keys", "/backups/&lt;b&gt;")
	p.wantNot(t, `class="tag`)
	for want, change := range map[string]func(*client.BackupSchedule){
		"Overdue</span>":          func(b *client.BackupSchedule) { b.Due = last },
		"Failed</span> full":      func(b *client.BackupSchedule) { b.Error = "full" },
		"Failed</span> away":      func(b *client.BackupSchedule) { b.Bucket = &client.BackupBucket{Error: "away"} },
		"Not deleted</span> lock": func(b *client.BackupSchedule) { b.Bucket = &client.BackupBucket{DeleteError: "lock"} },
	} {
		bad := good
		change(&bad)
		s.report(client.SelfCheck{Backups: &bad})
		b.get("/ui/backups").want(t, "The backups of node 2 need attention", want)
	}
}

func TestCertificates(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleReader)
	b.follow(b.get("/ui/"), "Certificates").want(t, "No node has reported its certificate yet", "There are none.")
	past, soon, late, later := s.Now().Add(-time.Hour), s.Now().AddDate(0, 0, 20), s.Now().AddDate(1, 0, 0), s.Now().AddDate(2, 0, 0)
	for _, test := range []struct {
		client.Certificate
		headline, text string
	}{
		{client.Certificate{Expires: late, CAExpires: later}, "The certificates of the nodes are valid until " + theme.Date(late), theme.Date(later)},
		{client.Certificate{Expires: soon, CAExpires: late}, "The certificate of node 2 expires on " + theme.Date(soon), ">Soon<"},
		{client.Certificate{Expires: late, CAExpires: past}, "The certificate of the CA has expired", ">Expired<"},
		{client.Certificate{Expires: soon, CAExpires: late, Rejected: "<b>"}, "The new certificate of node 2 cannot be used", "&lt;b&gt;"},
	} {
		s.report(client.SelfCheck{Certificate: &test.Certificate})
		b.get("/ui/certificates").want(t, test.headline, test.text)
	}
}

func TestRevokedCertificates(t *testing.T) {
	late := time.Now().AddDate(1, 0, 0)
	list := client.Certificates{
		Nodes:   []client.NodeCertificate{{Node: 3, Revoked: true, Certificate: client.Certificate{Expires: late, CAExpires: late}}},
		Revoked: slices.Repeat([]client.RevokedCertificate{{Owner: "<b>", RevokedBy: "<b>", Authority: "ca"}}, 52),
	}
	s := newTestServer(t, testcluster.Options{}, func(c *web.Config) {
		c.Certificates = func(context.Context) (client.Certificates, error) { return list, nil }
	})
	s.signInAs(kms.RoleReader).get("/ui/certificates").wantNot(t, "&lt;b&gt;")
	s.signInAs(kms.RoleManager).get("/ui/certificates").want(t, "The certificate of node 3 is revoked", "&lt;b&gt;", "The CA’s key", "the older ones: 2")
}

// TestDismissAll dismisses more notifications than the overview shows, but not one that came later.
func TestDismissAll(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleWriter)
	for range 6 {
		s.Submit(order.Rotate, nil)
		s.MustPropose(s.CancelOrder())
		s.AdvanceTo(fsm.StateCancelled)
	}
	before := b.get("/ui/")
	before.want(t, "All three crypto units hold the same master key", "Dismiss all", "Warning</span> The master key rotation was cancelled")
	s.Submit(order.Rotate, nil)
	after := b.send(before, "/dismiss")
	if left := notificationItem.FindAllString(after.text, -1); len(left) != 1 {
		t.Errorf("these notifications are left: %q", left)
	}
	after.wantNot(t, "Dismiss all", "was cancelled")
}

var notificationItem = regexp.MustCompile(`id="notification-\d+"`)

func TestDismissAllWithOnlyTheRequiredConfiguration(t *testing.T) {
	s := newTestServer(t, testcluster.Options{}, func(c *web.Config) { c.DismissThrough = nil })
	b := s.signInAs(kms.RoleWriter)
	s.Submit(order.Rotate, nil)
	b.send(b.get("/ui/"), "/dismiss", "older", "on").wantNot(t, `id="notification-`)
}

// TestPagesSayWhoIsSignedIn also listens to the live updates, which all people share.
func TestPagesSayWhoIsSignedIn(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	for _, role := range []string{"Reader", "Writer"} {
		record, secret := s.NewAPIKey(fsm.Grant{Role: role})
		b := s.browser()
		b.post("/ui/signin", "key", secret)
		for _, p := range []page{b.get("/ui/"), b.get("/ui/keys"), b.get("/ui/rotations"), {status: 200, text: event(t, b.listen())}} {
			p.want(t, p.title(), "<strong>"+record.Name+"</strong><br><small>"+role+"</small>", "Sign out")
		}
	}
}
