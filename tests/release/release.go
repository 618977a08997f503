// Package release lists the releases of Tumbler, and builds them from the Git history. Tests use it
// to check that this source tree keeps what those releases promised.
package release

import (
	"bytes"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// A Release is a commit whose interface and stored data every later commit must support.
type Release struct {
	Version      string
	Commit       string
	FeatureLevel uint32 // the highest one that the release supports
}

// All has the releases that can be upgraded in place, the oldest first. Never change or remove a
// row. A pre-release version freezes a feature level between two numbered releases.
var All = []Release{
	{Version: "0.1.0", Commit: "9ec2e77b480c7c420044479031216e8a9a8cb2a0", FeatureLevel: 1},
	{Version: "0.2.0", Commit: "32a7f8037aeaea1e1863fa62a9b70a4707289470", FeatureLevel: 2},
	{Version: "0.3.0", Commit: "cbc88b9d63179714878fb8b411b1b4e65f316e26", FeatureLevel: 3},
	{Version: "0.4.0", Commit: "10567baac7e8a6a10614874d371d4ce8ed06472d", FeatureLevel: 4},
	{Version: "0.5.0", Commit: "a3cddd11276fea95c2d9ed46c5bcd4dba0b86cb8", FeatureLevel: 5},
	{Version: "0.6.0", Commit: "280d4fd62972a0022040d877cec03d63b3c8398f", FeatureLevel: 6},
	{Version: "0.7.0", Commit: "4553152c85321de99dde2740eef1b522139b8c77", FeatureLevel: 7},
	{Version: "0.8.0", Commit: "441be26f1ba04396e25e3106b986fad4335849e7", FeatureLevel: 8},
	{Version: "0.9.0-alpha.1", Commit: "9089100db90b3d49a737cb2d939ea32ec7e46c48", FeatureLevel: 9},
	{Version: "0.9.0-alpha.2", Commit: "15e6c00fdbe8f071380a20f164407c1e37dc8bc9", FeatureLevel: 10},
	{Version: "0.9.0-alpha.3", Commit: "ec44e3e0e3e5cfb397354c9e88e9c628e9a9d59f", FeatureLevel: 11},
	{Version: "0.9.0-alpha.4", Commit: "bf8f95ce995ba1c90c27f0735f009ee703f0cd38", FeatureLevel: 12},
}

// Newest returns the last release of All.
func Newest() Release { return All[len(All)-1] }

// NewestNumbered returns the last release of All that has no pre-release version.
func NewestNumbered() (newest Release) {
	for _, r := range All {
		if !strings.Contains(r.Version, "-") {
			newest = r
		}
	}
	return newest
}

// Format0 is the release before All. Its data must be converted, and its nodes cannot be members of
// one cluster with later ones.
var Format0 = Release{Version: "0.0.0", Commit: "73211af5cdb4c7bc4740abd4bfb6432d92262702"}

// Source writes the files of the release to a temporary directory, and returns its path.
func (r Release) Source(t testing.TB) string {
	t.Helper()
	dir := t.TempDir()
	archive := filepath.Join(t.TempDir(), "source.tar")
	root, err := exec.CommandContext(t.Context(), "git", "rev-parse", "--show-toplevel").Output()
	if err != nil {
		t.Fatalf("release %s is built from the Git history: run this test in a clone (%v)", r.Version, err)
	}
	git := exec.CommandContext(t.Context(), "git", "archive", "--output", archive, r.Commit)
	git.Dir = string(bytes.TrimSpace(root))
	if out, err := git.CombinedOutput(); err != nil {
		t.Fatalf("reading release %s from Git: %v\n%sIn a shallow clone, run `git fetch --unshallow`.", r.Version, err, out)
	}
	if out, err := exec.CommandContext(t.Context(), "tar", "-xf", archive, "-C", dir).CombinedOutput(); err != nil {
		t.Fatalf("unpacking release %s: %v\n%s", r.Version, err, out)
	}
	return dir
}

// Build runs targets of the release's own Makefile, such as build, cards and module. It returns the
// temporary directory that has the programs.
func (r Release) Build(t testing.TB, targets ...string) string {
	t.Helper()
	dir := r.Source(t)
	build := exec.CommandContext(t.Context(), "make", append([]string{"VERSION=" + r.Version}, targets...)...)
	build.Dir = dir
	build.Env = append(build.Environ(), "MAKEFLAGS=") // the variables of the make that runs this test are not for that Makefile
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("building release %s: %v\n%s", r.Version, err, out)
	}
	return filepath.Join(dir, "bin")
}
