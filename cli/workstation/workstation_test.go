package workstation

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha512"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"tumbler/cryptounit/order"
)

const password = "correct horse"

func openTestDir(t *testing.T) *Dir {
	t.Helper()
	f, err := Open(filepath.Join(t.TempDir(), "files"), MinWorkFactor)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func mustAddSigKey(t *testing.T, f *Dir, name string) SigKeyInfo {
	t.Helper()
	info, err := f.AddSigKey(name, password)
	if err != nil {
		t.Fatal(err)
	}
	return info
}

func TestASignatureKeySignsAfterItsPasswordIsGiven(t *testing.T) {
	f := openTestDir(t)
	info := mustAddSigKey(t, f, "Alice")
	key, err := f.OpenSigKey(info.KeyNum, password)
	if err != nil {
		t.Fatal(err)
	}
	digest := sha512.Sum512([]byte("order"))
	signature, err := ecdsa.SignASN1(rand.Reader, key.key, digest[:])
	if err != nil {
		t.Fatal(err)
	}
	if !ecdsa.VerifyASN1(&key.key.PublicKey, digest[:], signature) || !bytes.Equal(key.PublicKey, info.PublicKey) {
		t.Error("the opened key is not the one that was added")
	}
}

func TestAFileHoldsNoSecretInTheClear(t *testing.T) {
	f := openTestDir(t)
	info := mustAddSigKey(t, f, "Alice")
	key, err := f.OpenSigKey(info.KeyNum, password)
	if err != nil {
		t.Fatal(err)
	}
	data, err := os.ReadFile(f.filePath(sigKeyFiles, info.KeyNum))
	if err != nil {
		t.Fatal(err)
	}
	scalar, err := key.key.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	var file sigKeyFile
	if err := json.Unmarshal(data, &file); err != nil {
		t.Fatal(err)
	}
	for _, part := range [][]byte{scalar, scalar[20:40], []byte(password)} {
		if bytes.Contains(data, part) || bytes.Contains(file.Sealed, part) {
			t.Error("the file has a part of the secret in the clear")
		}
	}
	if info, err := os.Stat(f.filePath(sigKeyFiles, info.KeyNum)); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the file has mode %v: %v", info.Mode(), err)
	}
}

func TestAnOpenedKeyPrintsAsItsName(t *testing.T) {
	f := openTestDir(t)
	info := mustAddSigKey(t, f, "Alice")
	key, err := f.OpenSigKey(info.KeyNum, password)
	if err != nil {
		t.Fatal(err)
	}
	for _, format := range []string{"%v", "%+v", "%#v", "%s", "%x", "%d"} {
		for _, shown := range []string{fmt.Sprintf(format, key), fmt.Sprintf(format, *key)} {
			if shown != info.String() {
				t.Errorf("%s prints %s", format, shown)
			}
		}
	}
}

// TestPasswordsOfEarlierReleasesStillOpen seals with the bytes of a file, as those releases did.
func TestPasswordsOfEarlierReleasesStillOpen(t *testing.T) {
	f := openTestDir(t)
	for stored, given := range map[string]string{
		password + " ": password + " ", "\ufeff" + password: password, "\ufeff" + password + " ": password + " ", "cafe\u0301 au lait": "caf\u00e9 au lait",
	} {
		sealed, err := f.seal([]byte("secret"), stored)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := unsealWithSpellings(sealed, given); err != nil {
			t.Errorf("%q does not open what %q protects: %v", given, stored, err)
		}
	}
}

func TestWrongPasswordIsReported(t *testing.T) {
	f := openTestDir(t)
	info := mustAddSigKey(t, f, "Alice")
	for _, wrong := range []string{"", "wrong horse", password + "."} {
		if _, err := f.OpenSigKey(info.KeyNum, wrong); !errors.Is(err, ErrWrongPassword) {
			t.Errorf("opening with the wrong password %q: %v", wrong, err)
		}
	}
}

func TestEditedSignatureKeyFileIsRejected(t *testing.T) {
	f := openTestDir(t)
	alice, bob := mustAddSigKey(t, f, "Alice"), mustAddSigKey(t, f, "Bob")
	for name, edit := range map[string]func(*sigKeyFile){
		"name":                   func(s *sigKeyFile) { s.Name = "Mallory" },
		"subject key identifier": func(s *sigKeyFile) { s.SubjectKeyIdentifier = bob.SubjectKeyIdentifier },
		"public key":             func(s *sigKeyFile) { s.PublicKey = bob.PublicKey },
		"secret of another key": func(s *sigKeyFile) {
			var other sigKeyFile
			if err := f.loadFile(sigKeyFiles, bob.KeyNum, &other); err != nil {
				t.Fatal(err)
			}
			s.Sealed = other.Sealed
		},
	} {
		t.Run(name, func(t *testing.T) {
			var good sigKeyFile
			if err := f.loadFile(sigKeyFiles, alice.KeyNum, &good); err != nil {
				t.Fatal(err)
			}
			edited := good
			edit(&edited)
			if err := f.write(sigKeyFiles.fileName(alice.KeyNum), edited); err != nil {
				t.Fatal(err)
			}
			if _, err := f.OpenSigKey(alice.KeyNum, password); !errors.Is(err, ErrTampered) || !strings.Contains(err.Error(), "backup") {
				t.Errorf("opening a file that was changed: %v", err)
			}
			if err := f.write(sigKeyFiles.fileName(alice.KeyNum), good); err != nil {
				t.Fatal(err)
			}
			if _, err := f.OpenSigKey(alice.KeyNum, password); err != nil {
				t.Errorf("opening the original file: %v", err)
			}
		})
	}
}

func TestDamagedFileIsReported(t *testing.T) {
	f := openTestDir(t)
	info := mustAddSigKey(t, f, "Alice")
	var good sigKeyFile
	if err := f.loadFile(sigKeyFiles, info.KeyNum, &good); err != nil {
		t.Fatal(err)
	}
	for i := range good.Sealed {
		damaged := good
		damaged.Sealed = slices.Clone(good.Sealed)
		damaged.Sealed[i] ^= 1
		if i%7 != 0 && i < len(good.Sealed)-40 { // each case derives a key, which is slow
			continue
		}
		if err := f.write(sigKeyFiles.fileName(info.KeyNum), damaged); err != nil {
			t.Fatal(err)
		}
		if _, err := f.OpenSigKey(info.KeyNum, password); err == nil {
			t.Errorf("a changed bit in byte %d was not detected", i)
		}
	}
	if err := os.WriteFile(f.filePath(sigKeyFiles, info.KeyNum), []byte(`{"format":1,"keynum":1,"extra":true}`), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := f.SigKeys(); err == nil || !strings.Contains(err.Error(), "extra") {
		t.Errorf("an unknown field: %v", err)
	}
}

func TestNumbersAreTheLowestFree(t *testing.T) {
	f := openTestDir(t)
	for _, name := range []string{"Alice", "Bob", "Carol"} {
		mustAddSigKey(t, f, name)
	}
	if err := f.RemoveSigKey(2); err != nil {
		t.Fatal(err)
	}
	if info := mustAddSigKey(t, f, "Dora"); info.KeyNum != 2 {
		t.Errorf("KEYNUM %d", info.KeyNum)
	}
	list, err := f.SigKeys()
	if err != nil || len(list) != 3 || list[1].Name != "Dora" {
		t.Errorf("the list of signature keys: %v, %v", list, err)
	}
}

// TestALostFileKeepsItsNumber checks that a new key does not get the KEYNUM of a current signature
// key whose file is lost, and that a copy of the file works under any number.
func TestALostFileKeepsItsNumber(t *testing.T) {
	f := openTestDir(t)
	mustAddSigKey(t, f, "Alice")
	bob := mustAddSigKey(t, f, "Bob")
	if err := os.Rename(f.filePath(sigKeyFiles, 2), f.filePath(sigKeyFiles, 9)); err != nil {
		t.Fatal(err)
	}
	if info := mustAddSigKey(t, f, "Dora"); info.KeyNum != 3 {
		t.Errorf("Dora has KEYNUM %d", info.KeyNum)
	}
	if list, err := f.SigKeys(); err != nil || len(list) != 3 || list[2].KeyNum != 9 {
		t.Errorf("the list of signature keys: %v, %v", list, err)
	}
	if key, err := f.OpenSigKey(9, password); err != nil || key.SubjectKeyIdentifier != bob.SubjectKeyIdentifier || key.KeyNum != 9 {
		t.Errorf("the copied key: %v, %v", key, err)
	}
}

func TestConcurrentCommandsGetDifferentNumbers(t *testing.T) {
	f := openTestDir(t)
	const n = 6
	numbers := make([]int, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() {
			info, err := f.AddSigKey("Alice", password)
			if err != nil {
				t.Error(err)
			}
			numbers[i] = info.KeyNum
		})
	}
	wg.Wait()
	slices.Sort(numbers)
	if !slices.Equal(numbers, []int{1, 2, 3, 4, 5, 6}) {
		t.Errorf("concurrent commands got the KEYNUMs %v", numbers)
	}
	if left, err := filepath.Glob(filepath.Join(f.dir, ".*")); err != nil || len(left) > 0 {
		t.Errorf("temporary files left: %v %v", left, err)
	}
}

func TestNamesAndPasswordsAreChecked(t *testing.T) {
	f := openTestDir(t)
	for _, name := range []string{"", " Alice", "Alice\n", strings.Repeat("a", order.MaxAdministratorName+1)} {
		if _, err := f.AddSigKey(name, password); err == nil {
			t.Errorf("AddSigKey accepted the name %q", name)
		}
	}
	if _, err := f.AddSigKey(strings.Repeat("é", order.MaxAdministratorName), password); err != nil {
		t.Error(err)
	}
	if _, err := f.AddSigKey("Alice", "short"); err == nil || !strings.Contains(err.Error(), "fewer than 8 characters") {
		t.Error(err)
	}
}

func TestWeakPasswordsAreRejected(t *testing.T) {
	for _, weak := range []string{"", "short", "password1", "Passw0rd!", "qwertyuiop", "12345678901234", "2026-11-29", "aaaaaaaaaaaa", "ééééééééé", "Alice Alice Alice", "Alice Alice", "alice Alice ALICE alice", "Thirty thirty thirty", "alicealice1"} {
		var refused *WeakPasswordError
		if err := CheckPassword(weak, "Alice"); !errors.As(err, &refused) || weak != "" && strings.Contains(err.Error(), weak) {
			t.Errorf("the weak password %q: %v", weak, err)
		}
	}
	for _, strong := range []string{password, GeneratePassword(), "3h1d-9kfp", strings.Repeat("a long sentence that nobody would think of ", 100)} {
		if err := CheckPassword(strong, "Alice"); err != nil {
			t.Errorf("the strong password %q: %v", strong, err)
		}
	}
	if a, b := GeneratePassword(), GeneratePassword(); a == b || len(a) != 31 {
		t.Errorf("two generated passwords: %q, %q", a, b)
	}
}

func TestPasswordsThatCannotBeTypedAreRejected(t *testing.T) {
	for _, text := range []string{password + "\n", password + "\x1b[A", "\ufeff" + password, "\xff\xfe" + strings.Join(strings.Split(password, ""), "\x00"), "har\u200bbour-violet-7"} {
		if err := CheckPassword(text); err == nil || !strings.Contains(err.Error(), "could type this password") {
			t.Errorf("the password %q: %v", text, err)
		}
	}
}

func TestRemovingAKeyTakesItOutOfTheSelection(t *testing.T) {
	f := openTestDir(t)
	mustAddSigKey(t, f, "Alice")
	mustAddSigKey(t, f, "Bob")
	if err := f.SelectSigKeys([]int{2, 1, 2}); err != nil {
		t.Fatal(err)
	}
	if err := f.RemoveSigKey(1); err != nil {
		t.Fatal(err)
	}
	if selected, err := f.SelectedSigKeys(); err != nil || !slices.Equal(selected, []int{2}) {
		t.Errorf("the current signature keys: %v, %v", selected, err)
	}
	if err := f.RemoveSigKey(1); err == nil || !strings.Contains(err.Error(), "tumbler tke sigkeys") {
		t.Error(err)
	}
}

func TestUnitsAreSelectedUntilTheyAreTakenOut(t *testing.T) {
	f := openTestDir(t)
	want := func(number uint32, want bool) {
		t.Helper()
		if got, err := f.UnitSelected("i", number); err != nil || got != want {
			t.Errorf("unit %d selected: %v %v", number, got, err)
		}
	}
	want(1, true)
	for _, in := range []bool{false, false, true} {
		if err := f.SelectUnit("i", 1, in); err != nil {
			t.Fatal(err)
		}
		want(1, in)
		want(2, true)
	}
}

// firstIncarnation is a cluster that was never restored.
var firstIncarnation = Incarnation{order.ID{1}, 1}

func TestChangedIdentityIsRejected(t *testing.T) {
	f := openTestDir(t)
	one, two, other := order.Identity{1}, order.Identity{2}, order.Identity{3}
	if err := f.PinIdentities(firstIncarnation, map[uint32]order.Identity{1: one, 2: two}); err != nil {
		t.Fatal(err)
	}
	known, err := f.CheckIdentities(firstIncarnation, map[uint32]order.Identity{1: one, 3: other})
	if err != nil || !known[1] || known[3] {
		t.Errorf("the known crypto units: %v, %v", known, err)
	}
	var changed *IdentityChangedError
	if err := f.PinIdentities(firstIncarnation, map[uint32]order.Identity{2: other, 3: other}); !errors.As(err, &changed) || changed.Number != 2 {
		t.Errorf("storing a changed identity: %v", err)
	} else if !strings.Contains(err.Error(), identitiesFile) {
		t.Errorf("the error does not say what to do: %v", err)
	}
	if known, err := f.CheckIdentities(firstIncarnation, map[uint32]order.Identity{3: one}); err != nil || known[3] {
		t.Errorf("identities were stored although one was rejected: %v, %v", known, err)
	}
	if err := f.PinIdentities(Incarnation{order.ID{2}, 1}, map[uint32]order.Identity{2: other}); err != nil {
		t.Error(err)
	}
}

// TestOnlyARestoreForPracticeKeepsThePreviousClusterInUse checks that the workstation rejects the
// original cluster after a restore, unless that was for practice.
func TestOnlyARestoreForPracticeKeepsThePreviousClusterInUse(t *testing.T) {
	old, made := order.Identity{1}, order.Identity{2}
	restore := &order.Order{Instance: firstIncarnation.Instance, Incarnation: 1, Subject: order.Subject{Incarnation: 2, Units: []order.UnitRef{{Number: 4, Identity: made}}}}
	type lookup struct {
		cluster uint64
		unit    uint32
		shows   order.Identity
	}
	const known, unknown, changed, replaced = "known", "unknown", "changed", "former"
	for name, tc := range map[string]struct {
		met, practice bool
		want          map[lookup]string
	}{
		"for practice": {true, true, map[lookup]string{
			{1, 4, old}: known, {1, 4, made}: changed, {2, 4, made}: known, {2, 4, old}: changed, {2, 1, made}: unknown, // the other units of a restored cluster are new
			{7, 4, made}: changed, {7, 1, made}: changed, // an incarnation that nobody signed does not make units unknown
		}},
		"for practice, of a cluster that nobody has met": {false, true, map[lookup]string{{1, 4, old}: unknown, {2, 4, made}: known}},
		"a lost cluster": {true, false, map[lookup]string{{1, 4, old}: replaced, {1, 1, old}: replaced, {2, 4, made}: known, {2, 1, old}: unknown, {7, 4, old}: changed}},
	} {
		t.Run(name, func(t *testing.T) {
			f := openTestDir(t)
			if tc.met {
				if err := f.PinIdentities(firstIncarnation, map[uint32]order.Identity{1: old, 4: old}); err != nil {
					t.Fatal(err)
				}
			}
			for range 2 { // two administrators sign on this workstation
				if err := f.RememberRestored(restore, tc.practice); err != nil {
					t.Fatal(err)
				}
			}
			for lookup, want := range tc.want {
				units, err := f.CheckIdentities(Incarnation{firstIncarnation.Instance, lookup.cluster}, map[uint32]order.Identity{lookup.unit: lookup.shows})
				got := unknown
				switch {
				case errors.As(err, new(*IdentityChangedError)):
					got = changed
				case errors.As(err, new(*ReplacedClusterError)):
					got = replaced
				case err != nil:
					t.Error(err)
				case units[lookup.unit]:
					got = known
				}
				if got != want {
					t.Errorf("%+v is %s, not %s", lookup, got, want)
				}
			}
			if latest, err := f.LatestIncarnation(firstIncarnation.Instance); err != nil || latest != 2 {
				t.Errorf("the latest incarnation is %d, %v", latest, err)
			}
		})
	}
}

// TestARestoredClusterNeverTakesThePlaceOfAnother checks a restored cluster whose incarnation the
// workstation already knows.
func TestARestoredClusterNeverTakesThePlaceOfAnother(t *testing.T) {
	running, practice := order.Identity{1}, order.Identity{2}
	f := openTestDir(t)
	restore := func(incarnation uint64, made order.Identity) *order.Order {
		return &order.Order{Instance: firstIncarnation.Instance, Incarnation: 1, Subject: order.Subject{Incarnation: incarnation, Units: []order.UnitRef{{Number: 1, Identity: made}}}}
	}
	known := func(incarnation uint64, units map[uint32]order.Identity) {
		t.Helper()
		if all, err := f.CheckIdentities(Incarnation{firstIncarnation.Instance, incarnation}, units); err != nil || len(all) != len(units) {
			t.Errorf("incarnation %d: %v, %v", incarnation, all, err)
		}
	}
	units := map[uint32]order.Identity{1: running, 2: {}}
	if err := f.PinIdentities(Incarnation{firstIncarnation.Instance, 3}, units); err != nil {
		t.Fatal(err)
	}
	for _, incarnation := range []uint64{2, 3} {
		for _, forPractice := range []bool{true, false} {
			err := f.RememberRestored(restore(incarnation, practice), forPractice)
			var taken *IncarnationTakenError
			if !errors.As(err, &taken) || !strings.Contains(err.Error(), "--incarnation 4") || f.CheckRestored(restore(incarnation, practice)) == nil {
				t.Errorf("incarnation %d, for practice %v: %v", incarnation, forPractice, err)
			}
		}
	}
	known(3, units)
	if err := f.RememberRestored(restore(4, practice), true); err != nil {
		t.Fatal(err)
	}
	enrolled := map[uint32]order.Identity{1: practice, 5: running}
	if err := f.PinIdentities(Incarnation{firstIncarnation.Instance, 4}, enrolled); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(f.CheckRestored(restore(4, practice)), f.RememberRestored(restore(4, practice), true)); err != nil { // the next administrator signs on this workstation
		t.Error(err)
	}
	known(4, enrolled)
	known(3, units)
}

// TestPeopleEditIdentities checks that the file may have capital letters, but not two identities of
// one unit.
func TestPeopleEditIdentities(t *testing.T) {
	f := openTestDir(t)
	for line, accepted := range map[string]bool{`"1":"` + strings.Repeat("AB", 32) + `"`: true, `"1":"00","1":"` + strings.Repeat("ab", 32) + `"`: false} {
		if err := os.WriteFile(filepath.Join(f.dir, identitiesFile), []byte(`{"instances":{"`+firstIncarnation.Instance.String()+`":{"1":{`+line+`}}}}`), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := f.CheckIdentities(firstIncarnation, map[uint32]order.Identity{1: order.Identity(bytes.Repeat([]byte{0xab}, 32))}); (err == nil) != accepted {
			t.Errorf("identities.json with %s: %v", line, err)
		}
	}
}

func TestOpenRejectsBadPathsAndWorkFactors(t *testing.T) {
	if _, err := Open("", 0); err == nil || !strings.Contains(err.Error(), EnvDir) {
		t.Error(err)
	}
	for _, path := range []string{" ", "tke ", "tke\n", "\ufefftke", "t\x1bke"} {
		if _, err := Open(filepath.Join(t.TempDir(), path), MinWorkFactor); err == nil {
			t.Errorf("Open accepted the directory %q", path)
		}
	}
	for _, factor := range []int{0, 1, MinWorkFactor - 1, MaxWorkFactor + 1} {
		if _, err := Open(t.TempDir(), factor); err == nil {
			t.Errorf("Open accepted the work factor %d", factor)
		}
	}
}

func FuzzFiles(f *testing.F) {
	f.Add([]byte(`{"format":1,"keynum":1,"name":"A","subject_key_identifier":"00","public_key":"","sealed":"YWdl"}`))
	f.Add([]byte(`{"format":1,"keynum":1,"description":"A","verification_pattern":"00","sealed":"YWdl"}`))
	f.Add([]byte(`{"instances":{"` + firstIncarnation.Instance.String() + `":{"1":{"1":"00"}}}}`))
	f.Add([]byte(`{} {}`))
	f.Add([]byte(`{}}`))
	f.Add([]byte(`{"sigkeys":[1,2],"deselects":{"i":[1,2]}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		dir := openTestDir(t)
		for _, name := range []string{sigKeyFiles.fileName(1), keyPartFiles.fileName(1), selectionFile, identitiesFile} {
			if err := os.WriteFile(filepath.Join(dir.dir, name), data, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		// Each file can be read, or there is an error. A key that was not encrypted with this
		// password cannot be decrypted.
		for name, value := range map[string]any{sigKeyFiles.fileName(1): &sigKeyFile{}, keyPartFiles.fileName(1): &keyPartFile{}, selectionFile: &selection{}, identitiesFile: &identities{}} {
			if err := dir.read(name, value); err == nil && !json.Valid(data) {
				t.Errorf("%q was read as %+v", data, value)
			}
		}
		_, _ = dir.SigKeys()
		_, _ = dir.SelectedSigKeys()
		_, _ = dir.KeyParts()
		_ = dir.PinIdentities(firstIncarnation, map[uint32]order.Identity{1: {0}})
		if _, err := dir.OpenSigKey(1, ""); err == nil {
			t.Error("a file with random content was opened")
		}
		if _, err := dir.OpenKeyPart(1, ""); err == nil {
			t.Error("a file with random content was opened")
		}
	})
}
