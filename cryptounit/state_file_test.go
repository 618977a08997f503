package cryptounit

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/cryptounit/order"
)

func (c *testInstance) stateFilePath(n uint32) string {
	return filepath.Join(c.configs[n-1].Dir, stateFileName)
}

func mustReadFile(t testing.TB, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// brokenDirFS is a directory in which one method returns errBroken.
type brokenDirFS struct {
	DirFS
	method string // name of that method
}

var errBroken = errors.New("the disk is broken")

func (d brokenDirFS) Write(name string, content []byte) error {
	if d.method == "Write" {
		return errBroken
	}
	return d.DirFS.Write(name, content)
}

func (d brokenDirFS) Rename(from, to string) error {
	if d.method == "Rename" {
		return errBroken
	}
	return d.DirFS.Rename(from, to)
}

func (d brokenDirFS) SyncNames() error {
	if d.method == "SyncNames" {
		return errBroken
	}
	return d.DirFS.SyncNames()
}

// TestStepCanBeRepeatedAfterAFailedWrite lets the disk fail at each step of an order of kind Init,
// and then repeats the step.
func TestStepCanBeRepeatedAfterAFailedWrite(t *testing.T) {
	for _, method := range []string{"Write", "Rename", "SyncNames"} {
		t.Run(method, func(t *testing.T) {
			c := newTestInstance(t, 1, 1)
			tryBroken := func(step func(*Unit) error) {
				t.Helper()
				u := c.unit(1)
				before, dir := u.Status(), u.file.dir
				u.file.dir = brokenDirFS{dir, method}
				if err := step(u); !errors.Is(err, errBroken) {
					t.Fatalf("got error %v, want %v", err, errBroken)
				}
				u.file.dir = dir
				if after := u.Status(); after.Generation != before.Generation || after.Registers != before.Registers {
					t.Errorf("a failed step changed the unit from %+v to %+v", before, after)
				}
				if method == "Write" { // the old file is still there, and the unit continues
					return
				}
				if _, err := u.Report(); !errors.Is(err, ErrClosed) {
					t.Errorf("after a write that failed halfway, the unit should be stopped, but Report returns %v", err)
				}
				c.crash(1)
				if replaced := c.unit(1).Status().Generation == before.Generation+1; replaced != (method == "SyncNames") {
					t.Errorf("the unit had generation %d, and has %d after a restart", before.Generation, c.unit(1).Status().Generation)
				}
			}
			s := c.startOrder(order.Init, nil)
			tryBroken(acceptWith(s.evidence.Order))
			s.accept().generate()
			tryBroken(func(u *Unit) error { _, err := u.Load(&s.evidence, s.envelopes[1]); return err })
			s.load()
			tryBroken(commitWith(&s.evidence))
			s.commit()
			tryBroken(activateWith(&s.evidence))
			s.activate()
			if c.currentPattern(1) != c.currentPattern(2) || c.currentPattern(1).IsZero() {
				t.Errorf("the units have the master keys %v and %v", c.currentPattern(1), c.currentPattern(2))
			}
		})
	}
}

func TestASealerThatFailsChangesNothing(t *testing.T) {
	c := newTestInstance(t, 1, 1)
	s := c.startOrder(order.Init, nil)
	down := errors.New("the sealing service is down")
	c.sealer.err = down
	c.expectRejected(1, down, acceptWith(s.evidence.Order))
	c.sealer.err = nil
	s.accept()
}

// TestOnlyAFileKeyGoesToTheSealer checks that the sealer gets a new file key for each write, and no
// other secret.
func TestOnlyAFileKeyGoesToTheSealer(t *testing.T) {
	c := newTestInstance(t, 1, 1)
	seen := map[string]bool{}
	c.sealer.onSeal = func(b []byte) {
		if len(b) != xaesKeySize || seen[string(b)] {
			t.Errorf("the sealer gets %d bytes, want a new file key of 32 (used before: %v)", len(b), seen[string(b)])
		}
		seen[string(b)] = true
	}
	c.startOrder(order.Init, nil).accept().generate().load().commit().activate()
	for _, u := range c.units {
		if key := u.content.currentKey.bytes; seen[string(key)] || seen[string(u.content.identitySeed.bytes)] {
			t.Errorf("unit %d gave its master key or identity to the sealer", u.Status().Number)
		}
	}
	if len(seen) == 0 {
		t.Error("the sealer was not called")
	}
}

func TestOpenRejectsDamagedFilesAndKeepsThem(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	c.unit(1).Close()
	good := mustReadFile(t, c.stateFilePath(1))
	for name, change := range map[string]struct {
		file []byte
		says string
	}{
		"an empty file":               {nil, "not the file of a crypto unit"},
		"another file":                {[]byte("no such file at all, really"), "not the file of a crypto unit"},
		"a newer format":              {append([]byte(stateFileMagic+"\x02"), good[len(stateFileMagic)+1:]...), "format 2"},
		"cut in the header":           {good[:len(stateFileMagic)+7], "is missing"},
		"one byte missing at the end": {good[:len(good)-1], "changed or damaged"},
		"one more byte":               {append(bytes.Clone(good), 0), "changed or damaged"},
		"the file of another unit":    {mustReadFile(t, c.stateFilePath(2)), "belongs to crypto unit 2"},
		"another file key":            {withOtherFileKey(t, good), "changed or damaged"},
	} {
		t.Run(name, func(t *testing.T) { c.expectUnusable(1, change.file, change.says) })
	}
	t.Run("with a flipped bit", func(t *testing.T) {
		for i := 0; i < len(good); i += 1 + len(good)/97 {
			bad := bytes.Clone(good)
			bad[i] ^= 4
			c.expectUnusable(1, bad, "")
		}
	})
	if err := os.WriteFile(c.stateFilePath(1), good, 0o600); err != nil {
		t.Fatal(err)
	}
	c.open(1)
	if c.currentPattern(1) != c.currentPattern(2) {
		t.Error("after the valid file was put back, the unit does not have its master key")
	}
}

// withOtherFileKey replaces the encrypted file key.
func withOtherFileKey(t *testing.T, good []byte) []byte {
	t.Helper()
	bad := bytes.Clone(good)
	copy(bad[len(stateFileMagic)+5:], make([]byte, 32))
	return bad
}

// expectUnusable fails the test unless Open rejects the file with a text that contains says, and
// does not change the file.
func (c *testInstance) expectUnusable(n uint32, file []byte, says string) {
	c.t.Helper()
	if err := os.WriteFile(c.stateFilePath(n), file, 0o600); err != nil {
		c.t.Fatal(err)
	}
	u, err := Open(c.configs[n-1])
	if err == nil {
		u.Close()
	}
	if !errors.Is(err, ErrStateFile) || !strings.Contains(fmt.Sprint(err), says) || !strings.Contains(fmt.Sprint(err), c.stateFilePath(n)) {
		c.t.Errorf("got error %v, want ErrStateFile with %q and the path of the file", err, says)
	}
	if got := mustReadFile(c.t, c.stateFilePath(n)); !bytes.Equal(got, file) {
		c.t.Error("Open changed the file")
	}
}

func TestOpenIgnoresTemporaryFile(t *testing.T) {
	c := newTestInstance(t, 1, 0)
	if err := os.WriteFile(c.stateFilePath(1)+".tmp", []byte("half"), 0o600); err != nil {
		t.Fatal(err)
	}
	c.crash(1)
	if len(c.unit(1).Status().Administrators.List) == 0 {
		t.Error("the unit does not have its administrators after a restart")
	}
}

func TestOpenRejectsAnotherNumberOrRole(t *testing.T) {
	c := newTestInstance(t, 1, 0)
	c.unit(1).Close()
	for _, change := range []func(*Config){
		func(f *Config) { f.Number = 2 },
		func(f *Config) { f.Role = order.Recovery },
	} {
		config := c.configs[0]
		change(&config)
		if _, err := Open(config); !errors.Is(err, ErrStateFile) {
			t.Errorf("got error %v, want ErrStateFile", err)
		}
	}
	for _, bad := range []Config{
		{}, {Number: 1, Role: order.Operational}, {Number: 1, Role: 9, Sealer: c.sealer}, {Role: order.Operational, Sealer: c.sealer},
	} {
		bad.Dir = t.TempDir()
		if u, err := Open(bad); err == nil {
			u.Close()
			t.Errorf("Open accepts the invalid configuration %+v", bad)
		}
	}
}

// FuzzStateFile checks that each content which can be decoded is encoded to the same bytes.
func FuzzStateFile(f *testing.F) {
	c := newInitializedInstance(f, 1, 1)
	c.rotateUntilCommitted()
	replaced, retired := newReplacedInstance(f)
	replaced.startRecovery(retired, 3).accept().generate().load()
	sealer := &testSealer{}
	for _, u := range append(c.units, replaced.unit(3)) {
		plain, err := u.content.marshal()
		if err != nil {
			f.Fatal(err)
		}
		f.Add(plain)
		f.Add(plain[:len(plain)-3])
		file := stateFile{sealer: sealer}
		sealed, err := file.seal(plain)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(sealed)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		file := stateFile{sealer: sealer}
		if _, err := file.open(b); err != nil && !errors.Is(err, ErrStateFile) {
			t.Fatalf("got error %v, want ErrStateFile", err)
		}
		content, err := unmarshalContent(bytes.Clone(b)) // a copy, since unmarshalContent erases the secrets in it
		if err != nil {
			return
		}
		again, err := content.marshal()
		if err != nil || !bytes.Equal(again, b) {
			t.Fatalf("%x is encoded as %x (%v)", b, again, err)
		}
		for _, s := range content.secrets() {
			s.free()
		}
	})
}
