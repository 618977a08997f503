package leak

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"tumbler/tests/harness"
)

// TestMemoryIsSearchedAsADumpWouldShowIt checks that searchMemory tells memory that core dumps
// contain from other memory. The test writes one value to the heap, and another to a page that core
// dumps do not contain.
func TestMemoryIsSearchedAsADumpWouldShowIt(t *testing.T) {
	const seed = "a seed of this test alone"
	heap := plantedValue(plantedKinds()[1], seed)
	page, err := syscall.Mmap(-1, 0, 3*os.Getpagesize(), syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = syscall.Munmap(page) }()
	middle := page[os.Getpagesize() : 2*os.Getpagesize()]
	const dontDump = 16 // MADV_DONTDUMP
	if err := syscall.Madvise(middle, dontDump); err != nil {
		t.Fatal(err)
	}
	copy(middle[len(middle)-32:], plantedValue(plantedKinds()[0], seed))

	var dump, excluded searchResult
	s := newSearcher([]needle{{heap[:16], "on the heap"}, {middle[len(middle)-32 : len(middle)-16], "excluded"}})
	if err := s.searchMemory(&dump, &excluded, "this process", os.Getpid()); err != nil {
		t.Skipf("a process cannot read its own memory on this machine: %v", err)
	}
	runtime.KeepAlive(heap)
	if !strings.Contains(fmt.Sprint(dump.findings), "on the heap") {
		t.Errorf("the search of %d bytes did not find the value on the heap", dump.bytes)
	}
	if excluded.found != 1 || excluded.findings[0].what != "excluded" {
		t.Errorf("the search found %d values in memory that core dumps do not contain, want 1", excluded.found)
	}
}

// TestRegistersAreSearched writes a value to the registers of a paused process. The search must
// find the value, and must not resume the process.
func TestRegistersAreSearched(t *testing.T) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	child := exec.Command("sleep", "60")
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}
	pid := child.Process.Pid
	defer func() {
		_ = child.Process.Kill()
		_ = child.Wait() // it was killed
	}()
	v := plantedValue(plantedKinds()[0], "seed")
	if err := setRegisters(pid, v); err != nil {
		t.Skipf("this machine does not allow ptrace: %v", err)
	}
	waitStopped(t, pid)
	var p searchResult
	if err := newSearcher(needles("seed", plantedKinds())).searchRegisters(&p, "a process", pid); err != nil {
		if strings.Contains(err.Error(), syscall.EPERM.Error()) {
			t.Skip(err)
		}
		t.Fatal(err)
	}
	if p.found != 2 {
		t.Errorf("found %d of 2 halves in %d bytes: %+v", p.found, p.bytes, p.findings)
	}
	waitStopped(t, pid)
}

func waitStopped(t *testing.T, pid int) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !harness.ProcessIsStopped(pid); {
		if time.Now().After(deadline) {
			t.Fatalf("process %d is not paused after a minute", pid)
		}
	}
}

// setRegisters pauses a process, and writes a value to its first registers.
func setRegisters(pid int, value []byte) error {
	if err := syscall.PtraceAttach(pid); err != nil {
		return err
	}
	var status syscall.WaitStatus
	if _, err := syscall.Wait4(pid, &status, waitAnyThread, nil); err != nil {
		return err
	}
	var registers syscall.PtraceRegs
	if err := syscall.PtraceGetRegs(pid, &registers); err != nil {
		return err
	}
	copy((*[32]byte)(unsafe.Pointer(&registers))[:], value)
	if err := syscall.PtraceSetRegs(pid, &registers); err != nil {
		return err
	}
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		return err
	}
	return syscall.PtraceDetach(pid)
}

// registersEnv is an environment variable. If it has a process ID, this program prints the
// registers of that process instead of running tests. The search needs a separate program because a
// parent cannot trace its child while it also waits for the child to end.
const registersEnv = "TUMBLER_TEST_REGISTERS"

func TestMain(m *testing.M) {
	pid, err := strconv.Atoi(os.Getenv(registersEnv))
	if err != nil {
		os.Exit(m.Run())
	}
	if err := writeRegisters(os.Stdout, pid); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// searchProcess searches the memory and the registers of a paused process. It adds findings that a
// core dump would contain to dump, and all others to excluded. source names the process.
func (s *searcher) searchProcess(dump, excluded *searchResult, source string, pid int) error {
	if err := s.searchMemory(dump, excluded, source, pid); err != nil {
		return err
	}
	return s.searchRegisters(dump, source, pid)
}

// searchRegisters searches the registers of all threads of a paused process. The process stays
// paused.
func (s *searcher) searchRegisters(p *searchResult, source string, pid int) error {
	helper := exec.Command(os.Args[0])
	helper.Env = append(os.Environ(), fmt.Sprintf("%s=%d", registersEnv, pid))
	out, err := helper.Output()
	var failed *exec.ExitError
	if errors.As(err, &failed) {
		return fmt.Errorf("reading the registers of %s: %s", source, failed.Stderr)
	}
	if err != nil {
		return err
	}
	s.searchBytes(p, source+", registers", out)
	return nil
}

// Constants of ptrace(2) and wait4(2) that package syscall does not have.
const (
	ptraceGetRegset = 0x4204
	ptraceSeize     = 0x4206
	ptraceInterrupt = 0x4207
	waitAnyThread   = 0x40000000 // __WALL
)

// registerSets returns the numbers of the register sets that a core dump contains (elf.h): general
// registers, floating-point registers, and the extended state of x86 with the vector registers.
func registerSets() []uintptr { return []uintptr{1, 2, 0x202} }

// writeRegisters writes the registers of all threads of a process.
func writeRegisters(w io.Writer, pid int) error {
	runtime.LockOSThread() // the kernel accepts ptrace calls only from the thread that attached
	defer runtime.UnlockOSThread()
	threads, err := os.ReadDir(filepath.Join("/proc", strconv.Itoa(pid), "task"))
	if err != nil {
		return err
	}
	for _, entry := range threads {
		tid, err := strconv.Atoi(entry.Name())
		if err != nil {
			return err
		}
		if err := writeThread(w, tid); err != nil {
			return fmt.Errorf("reading the registers of thread %d: %w", tid, err)
		}
	}
	return nil
}

func writeThread(w io.Writer, tid int) error {
	if err := ptrace(ptraceSeize, tid); err != nil {
		return err
	}
	defer func() { _ = syscall.PtraceDetach(tid) }() // if this fails, the kernel detaches when this program ends
	if err := ptrace(ptraceInterrupt, tid); err != nil {
		return err
	}
	var status syscall.WaitStatus
	if _, err := syscall.Wait4(tid, &status, waitAnyThread, nil); err != nil {
		return err
	}
	found := false
	for _, set := range registerSets() {
		buffer := make([]byte, 16<<10)
		vector := syscall.Iovec{Base: &buffer[0], Len: uint64(len(buffer))}
		_, _, errno := syscall.Syscall6(syscall.SYS_PTRACE, ptraceGetRegset, uintptr(tid), set, uintptr(unsafe.Pointer(&vector)), 0, 0)
		if errno == syscall.EINVAL || errno == syscall.ENODEV {
			continue // this processor does not have the set
		}
		if errno != 0 {
			return errno
		}
		found = true
		if _, err := w.Write(buffer[:vector.Len]); err != nil {
			return err
		}
	}
	if !found {
		return errors.New("the kernel supports none of the register sets")
	}
	return nil
}

func ptrace(request, tid int) error {
	if _, _, errno := syscall.Syscall6(syscall.SYS_PTRACE, uintptr(request), uintptr(tid), 0, 0, 0, 0); errno != 0 {
		return errno
	}
	return nil
}
