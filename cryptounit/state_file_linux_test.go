package cryptounit

import (
	"bytes"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"tumbler/cryptounit/order"
)

// TestLocalDirFSSyncsFilesAndNames uses files that Linux cannot sync: /dev/null and directories in
// /proc. So an error shows that the code has tried to sync them.
func TestLocalDirFSSyncsFilesAndNames(t *testing.T) {
	dir := localDirFS(t.TempDir())
	if err := os.Symlink(os.DevNull, filepath.Join(string(dir), "nowhere")); err != nil {
		t.Fatal(err)
	}
	if err := dir.Write("nowhere", []byte("content")); !errors.Is(err, syscall.EINVAL) {
		t.Errorf("Write did not sync the file: got error %v, want EINVAL", err)
	}
	if err := localDirFS("/proc").SyncNames(); !errors.Is(err, syscall.EINVAL) {
		t.Errorf("SyncNames did not sync the directory: got error %v, want EINVAL", err)
	}
	if err := errors.Join(dir.Write("file", []byte("content")), dir.SyncNames()); err != nil {
		t.Error(err)
	}
}

// powerLossDirFS is a directory in memory that loses power before each Read: Read finds only what
// SyncNames has made durable.
type powerLossDirFS struct{ names, durable map[string][]byte }

func (l *powerLossDirFS) Read(name string, _ int) ([]byte, error) {
	l.names = maps.Clone(l.durable)
	content, there := l.names[name]
	if !there {
		return nil, fs.ErrNotExist
	}
	return bytes.Clone(content), nil
}

func (l *powerLossDirFS) Write(name string, content []byte) error {
	if l.names == nil {
		l.names = map[string][]byte{}
	}
	l.names[name] = bytes.Clone(content)
	return nil
}

func (l *powerLossDirFS) Rename(from, to string) error {
	l.names[to] = l.names[from]
	delete(l.names, from)
	return nil
}

func (l *powerLossDirFS) SyncNames() error {
	l.durable = maps.Clone(l.names)
	return nil
}

// TestUnitSurvivesPowerLoss checks that a unit never loses a step about which it has signed a
// statement.
func TestUnitSurvivesPowerLoss(t *testing.T) {
	c := newUnopenedInstance(t, 1, 1)
	for n := range c.configs {
		c.configs[n].DirFS = new(powerLossDirFS)
		c.open(uint32(n + 1))
		if err := c.units[n].SetAdministrators(c.administrators, c.signAdministrators(c.units[n], 2)); err != nil {
			t.Fatal(err)
		}
	}
	s := c.startOrder(order.Init, nil)
	s.crashAfterSteps = true
	s.accept().generate().load().commit().activate()
	if c.currentPattern(1) != c.currentPattern(2) || c.currentPattern(1).IsZero() {
		t.Errorf("the units have the master keys %v and %v", c.currentPattern(1), c.currentPattern(2))
	}
}
