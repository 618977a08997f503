package pki

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

const day = 24 * time.Hour

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func states(dir string, now time.Time) string {
	var all []string
	for _, c := range must(List(dir, now)) {
		all = append(all, fmt.Sprint(c.Name, " ", c.State))
	}
	return strings.Join(all, ", ")
}

// TestExpiredCertificatesAreRenewed renews the certificates of a node, a person and the CA. The
// keys stay the same.
func TestExpiredCertificatesAreRenewed(t *testing.T) {
	dir, now := t.TempDir(), time.Now()
	ca := must(Create(dir))
	ca.now = func() time.Time { return now.Add(-LeafValidity - day) }
	node, client := must(ca.IssueNode(dir, 1, "node-1.example.com")), must(ca.IssueClient(dir, "auditor", "carol", 9*day))
	if _, _, err := handshake(t, node, client, "node-1.example.com"); err == nil {
		t.Fatal("expired certificates were accepted")
	}
	if got, want := states(dir, now), "ca valid, client-carol expired, node-1 expired"; got != want {
		t.Fatalf("got %q, want %q", got, want)
	}
	ca.now = time.Now
	list := must(List(dir, now))
	must(ca.Renew(list[1], 0, nil))
	must(ca.Renew(list[2], 0, []string{"balancer.example.com"}))
	must(ca.Renew(list[0], 0, nil)) // the other certificates must stay valid
	for _, name := range []string{"node-1.example.com", "balancer.example.com", "127.0.0.1"} {
		if server, peer, err := handshake(t, node, client, name); err != nil || server != "tumbler://node/1" || peer != "tumbler://auditor/carol" {
			t.Errorf("handshake with %s: %s, %s, %v", name, server, peer, err)
		}
	}
	must(ca.Renew(must(List(dir, now))[2], 40*day, nil))
	for after, want := range map[time.Duration]string{
		0:        "ca valid, client-carol valid, node-1 valid, node-1 replaced",
		7 * day:  "ca valid, client-carol due, node-1 valid, node-1 replaced",
		30 * day: "ca valid, client-carol expired, node-1 due, node-1 replaced",
	} {
		if got := states(dir, now.Add(after)); got != want {
			t.Errorf("after %v: got %q, want %q", after, got, want)
		}
	}
}

// TestForeignCertificateIsNotRenewed checks that somebody who can put a file into the directory
// gets no certificate for it.
func TestForeignCertificateIsNotRenewed(t *testing.T) {
	dir, other := t.TempDir(), t.TempDir()
	ca := must(Create(dir))
	foreign := must(must(Create(other)).IssueClient(other, "operator", "mallory", day))
	if err := os.Rename(foreign.Cert, filepath.Join(dir, "client-mallory.pem")); err != nil {
		t.Fatal(err)
	}
	if _, err := ca.Renew(must(List(dir, time.Now()))[1], 0, nil); err == nil || !strings.Contains(err.Error(), "has not issued") {
		t.Errorf("renewing a certificate of another CA: %v", err)
	}
}
