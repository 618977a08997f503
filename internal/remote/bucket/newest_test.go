package bucket

import (
	"crypto/sha256"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/backup"
	"tumbler/internal/format/increment"
)

func TestTheChoiceOfABackupIncludesItsIncrements(t *testing.T) {
	dir := t.TempDir()
	// Each point is an index and a second. The first is that of the backup.
	saved := func(name, unit string, points ...[2]int64) Backup {
		b := Backup{Object: Object{Key: filepath.Join(dir, name+backup.Suffix)}, Digest: sha256.Sum256([]byte(name))}
		b.Manifest = backup.Manifest{Index: uint64(points[0][0]), CreatedAt: points[0][1], Unit: &backup.Unit{Identity: unit}}
		h := increment.Header{Backup: b.Digest, Previous: b.Digest}
		for _, p := range points[1:] {
			h.Number, h.Index, h.Changed, h.CreatedAt = h.Number+1, uint64(p[0]), uint64(p[0]), p[1]
			file, _ := increment.Encode(h, nil, func(sum [sha256.Size]byte) ([]byte, error) { return sum[:], nil })
			require.NoError(t, increment.Files{}.Write(t.Context(), increment.Beside(b.Key).Path(h.Number), file))
			h.Previous = backup.Digest(file[len(file)-sha256.Size:])
		}
		return b
	}
	mustChoose := func(why string, before time.Time, want Backup, others ...Backup) {
		got, _, err := NewestOf(t.Context(), increment.Files{}, append(others, want), before)
		require.NoError(t, err, why)
		require.Equal(t, want.Key, got.Key, why)
	}
	type at = [2]int64
	old, next := saved("old", "a", at{1, 10}, at{5, 20}, at{9, 40}), saved("next", "a", at{6, 30}, at{9, 50})
	late := saved("late", "b", at{2, 11}, at{9, 9000})
	mustChoose("the same state with a later backup", time.Time{}, next, old, late)
	mustChoose("the old chain has gone on during the upload", time.Unix(45, 0), old, next, late)
	mustChoose("damaged keys", time.Time{}, next, saved("x-damaged", "a", at{10, 60}))

	_, _, err := NewestOf(t.Context(), increment.Files{}, []Backup{old, saved("set back", "a", at{3, 41}, at{20, 42})}, time.Time{})
	require.ErrorContains(t, err, "several histories")

	require.NoError(t, os.Truncate(increment.Beside(old.Key).Path(1), 9))
	mustChoose("a broken chain", time.Time{}, saved("whole", "b", at{1, 10}, at{8, 39}), old)
	mustChoose("only a broken chain", time.Time{}, old)

	dir = t.TempDir()
	stopped, gap, orphan := saved("stopped", "a", at{1, 10}, at{5, 20}), saved("gap", "b", at{1, 10}, at{4, 19}, at{9, 30}), saved("orphan", "c", at{1, 10}, at{9, 30})
	require.NoError(t, os.Remove(increment.Beside(gap.Key).Path(1)))
	_, skipped, err := NewestOf(t.Context(), increment.Files{}, []Backup{stopped, gap}, time.Time{})
	require.NoError(t, err)
	require.Len(t, skipped, 2)
	require.Equal(t, []string{increment.FolderOf(gap.Key), increment.FolderOf(orphan.Key)}, []string{skipped[0].Key, skipped[1].Key})
}
