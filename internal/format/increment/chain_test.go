package increment

import (
	"crypto/sha256"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/backup"
)

func plainTag(sum [sha256.Size]byte) ([]byte, error) { return sum[:], nil }

// newChain returns 20 increments. Number n is from second 10·n.
func newChain(t *testing.T, changes string) Chain {
	c, end := Beside(filepath.Join(t.TempDir(), "a.tumbler")), End{Digest: backup.Digest{1}}
	require.NoError(t, os.Mkdir(c.Folder, 0o700))
	for n := uint32(1); n <= 20; n++ {
		file, _ := Encode(Header{Backup: backup.Digest{1}, Number: n, Previous: end.Digest, CreatedAt: 10 * int64(n)}, []byte(changes), plainTag)
		i, err := Decode(file)
		require.NoError(t, errors.Join(err, os.WriteFile(c.Path(n), file, 0o600)))
		end = end.Add(i)
	}
	return c
}

func TestAChainEndsBeforeTheChosenSecond(t *testing.T) {
	c := newChain(t, "a\nb")
	for second, want := range map[int64]uint32{10: 0, 11: 1, 90: 8, 91: 9, 200: 19, 999: 20} {
		before := time.Unix(second, 5e8)
		end, err := c.Walk(t.Context(), backup.Digest{1}, before, func(i Increment) error { require.Equal(t, "a\nb", string(i.Changes)); return nil })
		last, lastErr := c.Last(t.Context(), backup.Digest{1}, before)
		require.NoError(t, errors.Join(err, lastErr))
		require.Equal(t, []uint32{want, want}, []uint32{end.Number, last.Number}, second)
	}
}

func TestABrokenChainIsTakenAsFarAsItIsGood(t *testing.T) {
	for name, spoil := range map[string]func(Chain) error{
		"missing":   func(c Chain) error { return os.Remove(c.Path(12)) },
		"cut":       func(c Chain) error { return os.Truncate(c.Path(12), 200) },
		"huge":      func(c Chain) error { return os.Truncate(c.Path(12), 1<<32) },
		"moved up":  func(c Chain) error { return os.Rename(c.Path(13), c.Path(12)) },
		"foreign":   func(c Chain) error { return os.Rename(newChain(t, "other").Path(12), c.Path(12)) },
		"directory": func(c Chain) error { return errors.Join(os.Remove(c.Path(12)), os.Mkdir(c.Path(12), 0o700)) },
	} {
		c := newChain(t, "own")
		require.NoError(t, spoil(c))
		end, err := c.Walk(t.Context(), backup.Digest{1}, time.Time{}, func(Increment) error { return nil })
		require.ErrorIs(t, err, backup.ErrDamaged, name)
		require.ErrorContains(t, err, c.Path(12), name)
		require.EqualValues(t, 11, end.Number, name)
	}
}

func FuzzIncrement(f *testing.F) {
	file, _ := Encode(Header{Number: 1, CreatedAt: 1}, []byte("changes"), plainTag)
	for at := range file {
		file[at] ^= 1
		_, err := Decode(file)
		require.ErrorIs(f, err, backup.ErrDamaged, "a flipped bit in byte %d", at)
		file[at] ^= 1
	}
	f.Add(file[:len(file)-sha256.Size])
	f.Fuzz(func(t *testing.T, content []byte) {
		digest := sha256.Sum256(content)
		if i, err := Decode(append(content[:len(content):len(content)], digest[:]...)); err == nil {
			require.Equal(t, sha256.Sum256(content[:len(content)-len(i.Tag)]), i.Sum, "the tag must cover all before it")
		}
	})
}
