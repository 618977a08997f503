package harness

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// PauseAfterGC makes nodes run the garbage collector and then pause until Resume. Only the test
// builds of the program that tests/leak makes can do that.
func (c *Cluster) PauseAfterGC(numbers ...uint32) {
	c.t.Helper()
	for _, number := range numbers {
		c.signal(number, syscall.SIGUSR1)
	}
	for _, number := range numbers {
		n := c.Node(number)
		c.WaitFor(fmt.Sprintf("node %d to pause", number), func() (bool, string) {
			return ProcessIsStopped(n.PID()), "it is running"
		})
		n.paused.Store(true)
	}
}

// ProcessIsStopped reports whether a signal has paused a process.
func ProcessIsStopped(pid int) bool {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, state, found := strings.Cut(string(stat), ") ")
	return err == nil && found && strings.HasPrefix(state, "T")
}

const mebibyte = 1 << 20

// SmallDisk is an option of NewCluster. It mounts a disk of size MiB as the data directory of a
// node, and configures min_free_mib and reserve_mib. Only root can mount disks: for other users it
// skips the test.
func SmallDisk(number uint32, size, minFree, reserve int) func(*Cluster) {
	return func(c *Cluster) {
		c.t.Helper()
		n := c.Node(number)
		if err := os.Mkdir(n.DataDir(), 0o700); err != nil {
			c.t.Fatal(err)
		}
		if err := syscall.Mount("tumbler-test", n.DataDir(), "tmpfs", 0, fmt.Sprintf("size=%dm,mode=700", size)); err != nil {
			c.t.Skipf("cannot mount a small disk: %v. Run this test as root", err)
		}
		t := c.t
		t.Cleanup(func() { // MNT_DETACH, because the node may still run
			if err := syscall.Unmount(n.DataDir(), syscall.MNT_DETACH); err != nil {
				t.Error(err)
			}
		})
		c.configure(n, defaultDisk, fmt.Sprintf("min_free_mib: %d, reserve_mib: %d", minFree, reserve))
	}
}

// FillDisk fills the small disk of a node until at most leave MiB are free.
func (c *Cluster) FillDisk(number uint32, leave int) {
	c.t.Helper()
	dir := c.Node(number).DataDir()
	ballast, err := os.OpenFile(filepath.Join(dir, "ballast"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		c.t.Fatal(err)
	}
	defer ballast.Close()
	for {
		info, err := ballast.Stat()
		if err != nil {
			c.t.Fatal(err)
		}
		more := int64(c.DiskFree(number)) - int64(leave)*mebibyte
		if more <= 0 {
			return
		}
		err = syscall.Fallocate(int(ballast.Fd()), 0, info.Size(), more)
		if err == nil {
			return
		}
		if !errors.Is(err, syscall.ENOSPC) { // ENOSPC: the node has used some of the space meanwhile, so try again
			c.t.Fatalf("filling the disk of node %d: %v", number, err)
		}
	}
}

// UndoFillDisk frees the space that FillDisk took.
func (c *Cluster) UndoFillDisk(number uint32) {
	c.t.Helper()
	if err := os.Remove(filepath.Join(c.Node(number).DataDir(), "ballast")); err != nil {
		c.t.Fatal(err)
	}
}

// DiskFree returns the free space on the disk of a node, in bytes.
func (c *Cluster) DiskFree(number uint32) uint64 {
	c.t.Helper()
	var stat syscall.Statfs_t
	if err := syscall.Statfs(c.Node(number).DataDir(), &stat); err != nil {
		c.t.Fatal(err)
	}
	return stat.Bavail * uint64(stat.Bsize)
}
