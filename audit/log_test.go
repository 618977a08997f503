package audit

import (
	"bytes"
	"crypto/ed25519"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

// testUnit implements Unit with a key and a head in memory. audittest.Unit cannot be used here,
// since that package imports this one.
type testUnit struct {
	key  ed25519.PrivateKey
	head order.AuditHead
}

func newTestUnit(seed byte) *testUnit {
	return &testUnit{key: ed25519.NewKeyFromSeed(bytes.Repeat([]byte{seed}, ed25519.SeedSize))}
}

func (u *testUnit) AuditHead() order.AuditHead { return u.head }

func (u *testUnit) KeepAuditHead(head order.AuditHead) error {
	u.head = head
	return nil
}

func (u *testUnit) Identity() order.Identity {
	return order.Identity(u.key.Public().(ed25519.PublicKey))
}

func (u *testUnit) SignAuditHead(head order.AuditHead) (order.Identity, []byte, error) {
	return u.Identity(), head.Sign(func(message []byte) []byte { return ed25519.Sign(u.key, message) }), nil
}

// openLog opens a log that does not call tick by itself, so that tests decide when it ticks.
func openLog(t testing.TB, dir string, change func(*Config)) *Log {
	t.Helper()
	config := Config{Dir: dir, Unit: newTestUnit(1), Node: 1, Instance: "i", Version: "v", MaxFileSize: 1 << 20, MaxFileAge: time.Hour}
	if change != nil {
		change(&config)
	}
	l := Open(config)
	close(l.closing)
	<-l.done
	l.closing = make(chan struct{})
	return l
}

func closeLog(t testing.TB, l *Log) {
	t.Helper()
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
}

// logCall writes the entries of a successful call that uses the key, or changes it.
func logCall(l *Log, key string, change bool) error {
	c := l.Begin("keys.wrap", "cid", "127.0.0.1:1000")
	c.Caller, c.Name, c.Key = "0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10", "billing", key
	if change {
		if err := c.Start(); err != nil {
			return err
		}
	}
	return c.End(Done, "")
}

func mustLogCall(t testing.TB, l *Log, key string) {
	t.Helper()
	if err := logCall(l, key, false); err != nil {
		t.Fatal(err)
	}
}

func verifyDir(t testing.TB, dir string) ([]VerifiedFile, error) {
	t.Helper()
	files, err := Files(dir)
	if err != nil {
		t.Fatal(err)
	}
	return Verify(files, []order.Identity{newTestUnit(1).Identity()}, false)
}

func mustVerifyDir(t testing.TB, dir string) []VerifiedFile {
	t.Helper()
	files, err := verifyDir(t, dir)
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// keysIn returns the keys in all call entries in the files of a directory.
func keysIn(t testing.TB, dir string) (keys []string) {
	t.Helper()
	files, err := Files(dir)
	for _, file := range files {
		if err == nil {
			err = Read(file, func(line *Line) error {
				if line.Call != nil {
					keys = append(keys, line.Call.Key)
				}
				return nil
			})
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	return keys
}

func TestCallersShareWritesAndEveryEntryIsThere(t *testing.T) {
	dir := t.TempDir()
	l := openLog(t, dir, nil)
	var all sync.WaitGroup
	for caller := range 16 {
		all.Go(func() {
			for n := range 20 {
				if err := logCall(l, fmt.Sprintf("%d-%d", caller, n), n%5 == 0); err != nil {
					t.Error(err)
				}
			}
		})
	}
	all.Wait()
	closeLog(t, l)
	seen := map[string]int{}
	for _, key := range keysIn(t, dir) {
		seen[key]++
	}
	for caller := range 16 {
		for n := range 20 {
			want := 1
			if n%5 == 0 {
				want = 2 // started and done
			}
			if key := fmt.Sprintf("%d-%d", caller, n); seen[key] != want {
				t.Errorf("the log has %d entries for key %s, want %d", seen[key], key, want)
			}
		}
	}
	if files := mustVerifyDir(t, dir); len(files) != 1 || files[0].Covered != files[0].Lines || !files[0].Closed {
		t.Errorf("want one closed file with signatures for all lines: %+v", files)
	}
}

// TestAChangeIsSynced checks that each entry of a change is on the disk when Start or End returns,
// and that a read does not wait for the disk.
func TestAChangeIsSynced(t *testing.T) {
	l := openLog(t, t.TempDir(), nil)
	mustLogCall(t, l, "read")
	if l.written != 1 || l.synced != 0 {
		t.Errorf("after a read %d entries are written and %d synced", l.written, l.synced)
	}
	c := l.Begin("keys.delete", "cid", "127.0.0.1:1000")
	c.Caller = "caller"
	for entry, write := range []func() error{func() error { return c.Start("key") }, func() error { return c.End(Done, "") }} {
		if err := write(); err != nil || l.synced != uint64(entry+2) {
			t.Errorf("entry %d of a change: %v, %d entries are synced in all", entry+1, err, l.synced)
		}
	}
	closeLog(t, l)
}

func TestHostileTextStaysInItsField(t *testing.T) {
	dir := t.TempDir()
	l := openLog(t, dir, nil)
	hostile := "a\nb\x1b[31m\xff\u2028\u202e\"},{<&>" + strings.Repeat("x", 1000)
	mustLogCall(t, l, hostile)
	closeLog(t, l)
	mustVerifyDir(t, dir)
	if keys := keysIn(t, dir); len(keys) != 1 || !strings.HasPrefix(keys[0], "a\nb\x1b[31m?\u2028\u202e\"},{<&>xx") || len(keys[0]) > 512 {
		t.Errorf("the key in the log is %q", keys)
	}
}

func TestUnauthenticatedCallsShareALineForEachAddressAndMinute(t *testing.T) {
	dir := t.TempDir()
	l := openLog(t, dir, nil)
	flood := func(calls int, address string) {
		for range calls {
			if err := l.Begin("keys.wrap", "x", address).End(Rejected, "UNAUTHORIZED_ERR"); err != nil {
				t.Fatal(err)
			}
		}
	}
	flood(5000, "192.0.2.7:1000")
	flood(5, "[2001:db8::1]:1000")
	flood(6, "[2001:db8::ffff:2]:1000")
	for n := range 500 {
		flood(1, fmt.Sprintf("198.51.%d.%d:1", n/200, n%200))
	}
	mustLogCall(t, l, "k")
	start := time.Now()
	l.tick(start.Add(summaryInterval / 2))
	if l.file.lines != 3 { // the file header, the call, and a signature
		t.Errorf("the file has %d lines before the minute is over, want 3", l.file.lines)
	}
	l.tick(start.Add(summaryInterval + time.Second))
	flood(1, "192.0.2.7:1000")
	closeLog(t, l)
	mustVerifyDir(t, dir)
	sums, calls := map[string][]int{}, 0
	if err := Read(filepath.Join(dir, logFileName(newTestUnit(1).Identity(), 1)), func(line *Line) error {
		if s := line.Unauthenticated; s != nil {
			sums[s.Address] = append(sums[s.Address], s.Actions["keys.wrap"])
			calls += s.Calls
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	if fmt.Sprint(sums["192.0.2.7"], sums["2001:db8::/64"]) != "[5000 1] [11]" || calls != 5512 ||
		len(sums) != maxAddresses+1 || len(sums[otherAddresses]) != 1 {
		t.Errorf("the summaries count %d calls, want 5512: %v", calls, sums)
	}
}

func BenchmarkCall(b *testing.B) {
	l := openLog(b, b.TempDir(), nil)
	b.ReportAllocs()
	b.RunParallel(func(p *testing.PB) {
		for p.Next() {
			if err := logCall(l, "5bbe3e9b-83c1-4e6f-bd0c-2fa0f1473816", false); err != nil {
				b.Error(err)
				return
			}
		}
	})
	closeLog(b, l)
}
