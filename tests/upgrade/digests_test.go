package upgrade_test

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
	"tumbler/tests/release"
)

// stateDigests has two hashes for each archive: of the states in the stores of its nodes, and of
// the states to which their logs lead. Never change a row: nodes of two releases that apply the
// same log must get the same state.
var stateDigests = map[string]string{
	"0.1.0-9ec2e77b.tar.gz":         "eae768b5a76ea52296c1b3eb 772f24f44f1ea0e3e270ba1d",
	"0.1.0.tar.gz":                  "05e702250d62f8e7fc3bfddc b672cf6b5850535a7d19216d",
	"0.2.0-32a7f803.tar.gz":         "9f5b3c594ac0ca28b324e220 3e7d66ebf0190b4a1c381e5f",
	"0.3.0-cbc88b9d.tar.gz":         "a8659885ecf97917c0cd0bfc 852ac9c01c7eafcbbf46bc50",
	"0.4.0-10567baa.tar.gz":         "6ec896a8781ede758dbb068c 67c1abc70ed3d919c982d77d",
	"0.5.0-a3cddd11.tar.gz":         "6bb0bb1a946c62fc8b399ad3 bf96f62704836df3e2c2f966",
	"0.6.0-280d4fd6.tar.gz":         "0803bf3517d27bb6b4412be8 6c082ba7235edaa71c8dc312",
	"0.7.0-4553152c.tar.gz":         "27870db02dcc355981e99ea6 bf251719386cbe49d7ca88d4",
	"0.8.0-441be26f.tar.gz":         "3f7d050ba4580e73986ad248 f9bda3fea7c4f11b37e9e6e2",
	"0.9.0-alpha.1-9089100d.tar.gz": "53b076591770eac78c34bd3d 05b2b701e69b8a031b4bbb44",
	"0.9.0-alpha.2-15e6c00f.tar.gz": "c68d3504d4f0c2516b350701 d0ad4d9c2a633d7039df1fe6",
	"0.9.0-alpha.3-ec44e3e0.tar.gz": "5b3d1ee74f9184c8a88a85bb ee7c8f28486584a04b606cea",
	"0.9.0-alpha.4-bf8f95ce.tar.gz": "64beda708fd068ba711c180c b67e1fc61fcbaedcd0ef58df",
}

func TestTheLogsOfEveryReleaseGiveTheSameStates(t *testing.T) {
	for name := range checksums {
		t.Run(name, func(t *testing.T) {
			if name != filepath.Base(archiveOf(release.Newest())) {
				level.CI(t)
			}
			dir, stored, replayed := t.TempDir(), sha256.New(), sha256.New()
			require.NoError(t, harness.Unpack(filepath.Join("testdata", name), dir))
			logs, err := filepath.Glob(filepath.Join(dir, "*", "data", "raft", storage.LogFileName))
			require.NoError(t, err)
			for _, log := range logs {
				raftDir := filepath.Dir(log)
				stored.Write(digestOf(t, openState(t, filepath.Join(raftDir, "..", "state"))))
				replayed.Write(digestOf(t, replay(t, raftDir)))
			}
			got := fmt.Sprintf("%.12x %.12x", stored.Sum(nil), replayed.Sum(nil))
			if want := stateDigests[name]; got != want {
				t.Errorf("the states have changed from %q. Only for a new archive, add this row:\n%q: %q,", want, name, got)
			}
		})
	}
}

func openState(t *testing.T, dir string) *fsm.Store {
	store, err := fsm.Open(fsm.Config{Dir: dir})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.Close()) })
	return store
}

// replay applies the log of a stopped node to a copy of its snapshot, or to an empty state.
func replay(t *testing.T, raftDir string) *fsm.Store {
	snapshot, index, _, err := storage.NewestSnapshot(raftDir, func() string { return "" })
	require.NoError(t, err)
	dir := t.TempDir()
	if snapshot != "" {
		require.NoError(t, os.CopyFS(filepath.Join(dir, fsm.FirstSubdir), os.DirFS(snapshot)))
	}
	log, err := storage.ReadLog(raftDir)
	require.NoError(t, err)
	defer log.Close()
	last, err := log.LastIndex()
	require.NoError(t, err)
	store := openState(t, dir)
	require.NoError(t, log.Replay(store, index, last))
	return store
}

func digestOf(t *testing.T, store *fsm.Store) []byte {
	view, err := store.View()
	require.NoError(t, err)
	defer view.Close()
	digest, err := view.Digest()
	require.NoError(t, err)
	return digest[:]
}
