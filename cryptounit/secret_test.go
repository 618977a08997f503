package cryptounit

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"unsafe"

	"tumbler/cryptounit/order"
)

func TestASecretPrintsNothing(t *testing.T) {
	s, err := secretOf(sequentialBytes())
	if err != nil {
		t.Fatal(err)
	}
	defer s.free()
	for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q", "%x", "%X", "%d", "%t"} {
		if got := fmt.Sprintf(verb, s); got != redacted {
			t.Errorf("%s prints %s, want [redacted]", verb, got)
		}
	}
	text, err := json.Marshal(map[string]any{"key": s})
	if err != nil || string(text) != `{"key":"[redacted]"}` {
		t.Errorf("the secret is encoded in JSON as %s (%v)", text, err)
	}
	c := content{identitySeed: s, retiredKeys: []*secret{s}}
	printed := fmt.Sprintf("%v %+v %#v", c, c, &c)
	if strings.Contains(printed, "0x1, 0x2, 0x3") || strings.Contains(printed, "1 2 3 4") || strings.Contains(printed, hex.EncodeToString(sequentialBytes())) {
		t.Errorf("printing the content shows the secret: %s", printed)
	}
}

func TestSecretOfErasesItsSource(t *testing.T) {
	source := sequentialBytes()
	s, err := secretOf(source)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(source, make([]byte, secretSize)) || !bytes.Equal(s.bytes, sequentialBytes()) {
		t.Error("secretOf did not copy the source, or did not erase it")
	}
	s.free()
	if s.bytes != nil {
		t.Error("after free the secret still has its bytes")
	}
	s.free() // a second call does nothing
	if _, err := secretOf(make([]byte, 31)); err == nil {
		t.Error("secretOf accepts 31 bytes")
	}
}

// TestSecretsAreLockedAndNotDumped reads from the kernel that the page of a secret is locked, and
// not part of core dumps.
func TestSecretsAreLockedAndNotDumped(t *testing.T) {
	s, err := secretOf(sequentialBytes())
	if err != nil {
		t.Fatal(err)
	}
	defer s.free()
	maps, err := os.ReadFile("/proc/self/smaps")
	if err != nil {
		t.Skipf("the kernel shows no mappings: %v", err)
	}
	page := fmt.Sprintf("%x-", addressOf(s.bytes)&^uintptr(os.Getpagesize()-1))
	_, rest, found := strings.Cut("\n"+string(maps), "\n"+page)
	if !found {
		t.Fatalf("the kernel shows no mapping that begins at %s", page)
	}
	_, flags, _ := strings.Cut(rest, "VmFlags:")
	flags, _, _ = strings.Cut(flags, "\n")
	for _, want := range []string{" lo", " dd"} { // lo: locked; dd: do not dump
		if !strings.Contains(flags, want) {
			t.Errorf("the page has the flags%s, but not%s", flags, want)
		}
	}
	runtime.KeepAlive(s)
}

func TestTheProcessLeavesNoCore(t *testing.T) {
	newTestInstance(t, 1, 0)
	limits, err := os.ReadFile("/proc/self/limits")
	if err != nil {
		t.Skipf("the kernel shows no limits: %v", err)
	}
	for line := range strings.Lines(string(limits)) {
		if fields := strings.Fields(line); strings.HasPrefix(line, "Max core file size") && fields[4] != "0" {
			t.Errorf("the process can leave core dumps: %s", line)
		}
	}
}

// TestNoFileHoldsASecret searches the unit's file for its keys.
func TestNoFileHoldsASecret(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	c.rotateUntilCommitted()
	u := c.unit(1)
	entries, err := os.ReadDir(c.configs[0].Dir)
	if err != nil || len(entries) != 1 {
		t.Fatalf("the directory of the unit has %d files, want 1 (%v)", len(entries), err)
	}
	file, err := os.ReadFile(filepath.Join(c.configs[0].Dir, entries[0].Name()))
	if err != nil {
		t.Fatal(err)
	}
	for i, secret := range u.content.secrets() {
		if secret != nil && (bytes.Contains(file, secret.bytes[:16]) || bytes.Contains(file, invertBits(secret.bytes)[:16])) {
			t.Errorf("the file contains secret %d in the clear, or encrypted only by the test's sealer", i)
		}
	}
}

// TestUnusedSecretsAreErased checks that a secret is erased as soon as the unit does not need it
// any more.
func TestUnusedSecretsAreErased(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	expectErased := func(what string, s *secret, want bool) {
		t.Helper()
		if s == nil {
			t.Fatalf("the unit does not have %s", what)
		}
		if got := s.region == nil; got != want {
			t.Errorf("%s: erased is %v, want %v", what, got, want)
		}
	}
	s := c.startOrder(order.Rotate, nil).accept()
	importer, generator := c.unit(1).content.importerSecret, c.unit(2).content.importerSecret
	s.generate()
	expectErased("the generator's importer key after it has generated the master key", generator, true)
	expectErased("an importer key before the master key is loaded", importer, false)
	s.load()
	expectErased("an importer key after the master key was loaded", importer, true)
	s.commit()
	serving, kept, next := c.unit(1).content.currentKey, c.unit(2).content.currentKey, c.unit(1).content.newKey
	subkey, err := kept.subkey(purposeBlob)
	if err != nil {
		t.Fatal(err)
	}
	s.activate()
	expectErased("a subkey of a retired master key", subkey, true)
	expectErased("the replaced master key of an operational unit", serving, true)
	expectErased("the replaced master key of a recovery unit", kept, false)
	expectErased("the master key that became the current one", next, false)

	s = c.rotateUntilCommitted()
	next = c.unit(1).content.newKey
	cancelled := c.cancelEvidence(s, 1)
	s.takeStep(1, func(u *Unit) (order.SignedStatement, error) { return u.ClearNew(cancelled) })
	s.takeStep(2, func(u *Unit) (order.SignedStatement, error) { return u.ClearNew(cancelled) })
	expectErased("the new key of a cancelled order", next, true)

	destroy := c.draftOrder(order.DestroyRetiredKey)
	destroy.Subject.Pattern = c.unit(2).content.Retired[0].Pattern
	if err := c.unit(2).DestroyRetiredKey(c.signOrder(destroy, 2)); err != nil {
		t.Fatal(err)
	}
	expectErased("a destroyed retired key", kept, true)

	identity, current := c.unit(1).content.identitySeed, c.unit(1).content.currentKey
	status := c.unit(1).Status()
	wipe := c.signApproval(order.Approval{Step: order.StepZeroize, Unit: status.Identity, Generation: status.Generation}, 2)
	if err := c.unit(1).Zeroize(&wipe); err != nil {
		t.Fatal(err)
	}
	expectErased("the identity of a zeroized unit", identity, true)
	expectErased("the master key of a zeroized unit", current, true)
	last := c.unit(2).content.currentKey
	c.unit(2).Close()
	expectErased("the master key of a closed unit", last, true)
}

// TestSubkeysAreErasedWithTheirMasterKey checks that each subkey is derived only once, and is
// erased with its master key.
func TestSubkeysAreErasedWithTheirMasterKey(t *testing.T) {
	s, err := secretOf(sequentialBytes())
	if err != nil {
		t.Fatal(err)
	}
	var subkeys []*secret
	for _, p := range []purpose{purposeBlob, purposeKEK} {
		key, err := s.subkey(p)
		if err != nil {
			t.Fatal(err)
		}
		if again, err := s.subkey(p); again != key || err != nil {
			t.Errorf("a second call of subkey returns another secret for %s (%v)", p, err)
		}
		subkeys = append(subkeys, key)
	}
	s.free()
	for i, key := range subkeys {
		if key.region != nil {
			t.Errorf("subkey %d was not erased with its master key", i)
		}
	}
	if s.subkeys.byPurpose != nil {
		t.Error("the cache still has the subkeys")
	}
}

// TestSecretHasGuardPages checks that the pages before and after a secret cannot be accessed, and
// that the secret ends where the second of them begins.
func TestSecretHasGuardPages(t *testing.T) {
	s, err := secretOf(sequentialBytes())
	if err != nil {
		t.Fatal(err)
	}
	defer s.free()
	maps, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		t.Skipf("the kernel shows no mappings: %v", err)
	}
	page := uintptr(os.Getpagesize())
	begin := addressOf(s.region)
	if end := addressOf(s.bytes) + secretSize; end != begin+2*page {
		t.Errorf("the secret ends %d bytes before the guard page", begin+2*page-end)
	}
	for i, want := range []string{"---p", "rw-p", "---p"} {
		if got := pagePermissions(string(maps), begin+uintptr(i)*page); got != want {
			t.Errorf("page %d has the permissions %q, want %q", i, got, want)
		}
	}
	runtime.KeepAlive(s)
}

// pagePermissions returns the permissions of the mapping that contains an address.
func pagePermissions(maps string, address uintptr) string {
	for line := range strings.Lines(maps) {
		var from, to uintptr
		var permissions string
		if n, _ := fmt.Sscanf(line, "%x-%x %s", &from, &to, &permissions); n == 3 && from <= address && address < to {
			return permissions
		}
	}
	return ""
}

// TestMemoryThatCannotBeLockedIsNamed checks the error of a process that may not lock memory. It
// runs itself in such a process.
func TestMemoryThatCannotBeLockedIsNamed(t *testing.T) {
	const variable = "TUMBLER_TEST_NO_LOCKED_MEMORY"
	if os.Getenv(variable) == "" {
		test := exec.Command(os.Args[0], "-test.run=^TestMemoryThatCannotBeLockedIsNamed$")
		test.Env = append(os.Environ(), variable+"=1")
		if out, err := test.CombinedOutput(); err != nil {
			t.Errorf("%v\n%s", err, out)
		}
		return
	}
	runtime.LockOSThread() // never unlocked, so that the thread ends with this test: it cannot get its rights back
	if err := syscall.Setrlimit(rlimitMemlock, &syscall.Rlimit{}); err != nil {
		t.Fatal(err)
	}
	header := struct {
		version uint32
		thread  int32
	}{version: 0x20080522} // _LINUX_CAPABILITY_VERSION_3
	var none [6]uint32
	if _, _, errno := syscall.RawSyscall(syscall.SYS_CAPSET, uintptr(unsafe.Pointer(&header)), uintptr(unsafe.Pointer(&none)), 0); errno != 0 {
		t.Fatal(errno)
	}
	s, err := newSecret()
	if err == nil {
		s.free()
		t.Fatal("newSecret returns no error, although the process may not lock memory")
	}
	for _, word := range []string{"RLIMIT_MEMLOCK", "ulimit -l", "LimitMEMLOCK"} {
		if !strings.Contains(err.Error(), word) {
			t.Errorf("the error %q does not mention %s", err, word)
		}
	}
}

// rlimitMemlock is the constant RLIMIT_MEMLOCK of Linux.
const rlimitMemlock = 8

// TestCloseDuringCalls checks that Close waits for calls that use a key. If a secret were erased
// too early, the process would crash.
func TestCloseDuringCalls(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, blob, pattern := c.unit(1), c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS)), c.currentPattern(1)
	calls := []func() error{
		func() error { _, _, err := u.Wrap(keyBlobFromHeader(blob), []byte("x"), nil); return err },
		func() error { _, err := u.GenerateKey(c.keyHeader(2, UseMAC, order.KMS), 32, pattern); return err },
		func() error { _, err := u.Report(); return err },
		func() error { return u.Check(blob) },
		func() error {
			if u.Status().Number == 0 {
				return ErrClosed
			}
			return nil
		},
	}
	var once, running sync.WaitGroup
	once.Add(len(calls))
	for _, call := range calls {
		running.Go(func() {
			first := true
			for {
				err := call()
				if first {
					first = false
					once.Done()
				}
				if err == nil {
					continue
				}
				if got := fmt.Sprint(err); got != ErrClosed.Error() {
					t.Errorf("a call ended with error %v, want ErrClosed", err)
				}
				return
			}
		})
	}
	once.Wait()
	if err := u.Close(); err != nil {
		t.Error(err)
	}
	running.Wait()
}

func addressOf(b []byte) uintptr { return uintptr(unsafe.Pointer(unsafe.SliceData(b))) }
