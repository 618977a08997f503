// Package upgrade_test checks that this source tree can use the data of every release.
//
// testdata has one archive for each release in release.All. The program of that release wrote it,
// once (`make keep`), and nobody writes it again. It has a cluster that was stopped during a
// rotation, the files of its workstation, and the answers that the release gave to calls.
// kinds_test.go lists the kinds of data, and says how to add one.
package upgrade_test

import (
	"crypto/sha256"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
	"tumbler/tests/release"
)

// checksums has the SHA-256 of each file in testdata. Never change or remove a row: if a test fails
// with an archive, users of that release fail too.
var checksums = map[string]string{
	"0.1.0.tar.gz":          "7d73cbf484265e32db7b70ca54d614a4e96850b80b3e6eac57c8e4a2c24ef272",
	"0.1.0-9ec2e77b.tar.gz": "589ff884f55af3a3d36176029a5789edae2b6338fb5fd2b48862c5c231392229",
	"0.2.0-32a7f803.tar.gz": "82199d421f1ef1cf53daccd470080382dae9ad9cb5c4bd47e850f755c07518e4",
	"0.3.0-cbc88b9d.tar.gz": "0d6f0784582dcd44dda92942cd59c4775c986328ad508e7b1829ca320924022c",
	"0.4.0-10567baa.tar.gz": "14c04d22654420a10729faff1f820e74e71a81faec8128e1386274ece311b939",
	"0.5.0-a3cddd11.tar.gz": "776f467a191daefc0fc97f6ee2f92acbeb6afe00a0cb3b6f0a55d07bd993bd39",
	"0.6.0-280d4fd6.tar.gz": "5d20c7ad68111a2b2bc88f298131f671ddf8bb85635fd7c0ba33aae6b54f5379",
	"0.7.0-4553152c.tar.gz": "867f04320e3fb4d288d8f544d966a4307c06e0af5b51a5593a4e2427015c6a85",
	"0.8.0-441be26f.tar.gz": "d6498b31aca8b64efb87af5258de3cba4eb2609b46c09329837375bededbfbba",

	"0.9.0-alpha.1-9089100d.tar.gz": "937e29f2a31fb96b4d969f1981fb1065e88032b02569e03aca86e5055c2db44c",
	"0.9.0-alpha.2-15e6c00f.tar.gz": "664ac85dcd027c7a3b4be33d8fa6ecc49aa4d88647bba5f2f8279bbd3eb862f1",
	"0.9.0-alpha.3-ec44e3e0.tar.gz": "d5e14a97f8844dcb5344a02ea95bd7d99bd5e5401480ee1d096fb1a4b6d622a9",
	"0.9.0-alpha.4-bf8f95ce.tar.gz": "a2c6cc5d919539b441a4c050b601bc44734754c1014d6c2158cecc4d994c4c3a",
}

var keep = flag.Bool("keep", false, "write the archive of the newest release, which must have none yet")

var releases = flag.Bool("releases", false, "use the data of all releases, as with TUMBLER_LONG=1")

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

func archiveOf(r release.Release) string {
	return filepath.Join("testdata", fmt.Sprintf("%s-%.8s.tar.gz", r.Version, r.Commit))
}

func checksumOf(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("%x", sha256.Sum256(content))
}

func TestNoArchiveWasWrittenAgain(t *testing.T) {
	for name, want := range checksums {
		if got := checksumOf(t, filepath.Join("testdata", name)); got != want {
			t.Errorf("testdata/%s has the SHA-256 %s, want %s. The data of a release is never written again: restore the file from Git", name, got, want)
		}
	}
	files, err := os.ReadDir("testdata")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		if checksums[file.Name()] == "" {
			t.Errorf("testdata/%s has no row in checksums: add the one that `make keep` printed", file.Name())
		}
	}
}

func TestEveryReleaseAndFeatureLevelIsFrozen(t *testing.T) {
	var frozen uint32
	for _, r := range release.All {
		if checksums[filepath.Base(archiveOf(r))] == "" {
			t.Fatalf("release %s has no archive with a checksum: run `make keep`", r.Version)
		}
		if r.FeatureLevel > frozen+1 {
			t.Errorf("feature level %d has no release in release.All, and so no archive", frozen+1)
		}
		frozen = max(frozen, r.FeatureLevel)
	}
	if fsm.FeatureLevel > frozen+1 {
		t.Errorf("fsm.FeatureLevel is %d, but the newest frozen level is %d. Freeze level %d first: add its commit to release.All, and run `make keep`",
			fsm.FeatureLevel, frozen, frozen+1)
	}
}

// TestFreezeTheNewestRelease builds the newest release from Git, and has it write every kind of
// data.
func TestFreezeTheNewestRelease(t *testing.T) {
	level.OnRequest(t, *keep)
	r := release.Newest()
	path := archiveOf(r)
	if _, err := os.Lstat(path); err == nil || checksums[filepath.Base(path)] != "" {
		t.Fatalf("release %s is frozen already, and %s is never written again. For a new release, add a row to release.All", r.Version, path)
	}
	need.Programs(t, "git", "make", "gcc", "pkcs11-tool", "softhsm2-util")
	s := newSite(t, r.Build(t, "cards", "module"))
	all := kindsOf(t, r)
	s.serve(all)
	for _, k := range all {
		s.archive.Kinds = append(s.archive.Kinds, k.name)
		s.in(k.name, k, k.write)
		if k.use == nil && k.consume == nil && len(s.archive.Calls[k.name]) == 0 {
			t.Fatalf("nothing would check the kind %q: record calls, or give it use or consume", k.name)
		}
	}
	s.freeze(path)
	t.Logf("Add this row to checksums, and run the other tests before you commit it:\n%q: %q,", filepath.Base(path), checksumOf(t, path))
}

// TestTheDataOfEveryReleaseWorks uses every kind of data in the open rotation, after it, and after
// two more rotations. Then it does what can be done only once, such as restoring the backup.
// At last it finalizes the upgrade, rotates as after a break-in, and restores a rescue of the
// release's own disks. With -short it has only the newest release, and ends after the open
// rotation.
func TestTheDataOfEveryReleaseWorks(t *testing.T) {
	t.Parallel()
	harness.WithoutRaceDetector(t)
	for i, r := range release.All {
		t.Run(r.Version, func(t *testing.T) {
			if r != release.Newest() {
				level.CI(t)
			}
			if !*releases && i > 0 && i < len(release.All)-2 && r != release.NewestNumbered() {
				level.Long(t)
			}
			s := openSite(t, archiveOf(r))
			s.kinds = kindsOf(t, r)
			if !slices.EqualFunc(s.kinds, s.archive.Kinds, func(k kind, name string) bool { return k.name == name }) {
				t.Fatalf("the archive has the kinds %q, and the list kinds has others for its release. Never remove, rename or move a kind, "+
					"and give a new one the next release as since", s.archive.Kinds)
			}
			s.serve(s.kinds)
			if !testing.Short() {
				s.rescueStoppedNodes()
			}
			s.startCopy()
			s.MustHaveEqualDigests() // one node has replayed the log, and the other has opened the store
			s.useAll("in the open rotation")
			completeOpenRotation(s)
			s.useAll("after the open rotation")
			if testing.Short() {
				return
			}
			s.rotateFromKeyParts("3 4")
			s.MustRun("tke", "auto-mk-rotate", "--policy", "online")
			s.useAll("after new rotations")
			for _, k := range s.kinds {
				s.in("once/"+k.name, k, k.consume)
			}
			s.retireEverything(r.FeatureLevel)
			s.restoreStoppedNodes()
		})
	}
}

// TestTheRootKeysOfAnEarlierCommitWork opens an archive from before commit 9ec2e77b. It has the
// formats of 0.1.0, root keys, a backup and an open rotation.
func TestTheRootKeysOfAnEarlierCommitWork(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c, keys := harness.OpenSavedData(t, "testdata/0.1.0.tar.gz")
	keys.MustUnwrapAll()
	c.MustRun("cluster", "backup", "show", c.Path("archive"))
	c.MustCompleteRotation(keys)
	if err := keys.Add("made by this release"); err != nil {
		t.Fatal(err)
	}
	c.MustRun("tke", "auto-mk-rotate")
	keys.MustUnwrapAll()
}
