package node

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
)

func TestOnlyTheOwnerWritesToTheData(t *testing.T) {
	level.CI(t)
	if os.Geteuid() != 0 {
		need.Missing(t, "root")
	}
	const root, service, other = 0, 54321, 54322
	for name, c := range map[string]struct {
		owners    map[string]int
		user      int
		isRefused bool
	}{
		"its own data":             {map[string]int{".": service, "unit": service}, service, false},
		"an empty volume":          {map[string]int{lostAndFound: root}, service, false},
		"its data in a volume":     {map[string]int{"unit": service}, service, false},
		"an interrupted restore":   {map[string]int{".": service, restoringDirName: root, "unit": root}, service, false},
		"root before a start":      {map[string]int{".": service}, root, true},
		"root in a volume":         {map[string]int{"unit": service}, root, true},
		"root with only a log":     {map[string]int{"raft": service}, root, true},
		"another user in a volume": {map[string]int{"unit": service}, other, true},
		"the data of root":         {map[string]int{".": service, "unit": root}, service, true},
	} {
		config := Config{DataDir: t.TempDir()}
		for dir, owner := range c.owners {
			path := filepath.Join(config.DataDir, dir)
			require.NoError(t, errors.Join(os.MkdirAll(path, 0o700), os.Chown(path, owner, owner)))
		}
		require.Equal(t, c.isRefused, NeedsOperator(config.CheckOwner(c.user)), name)
		if c.user != root {
			continue
		}
		before, _ := filepath.Glob(config.DataDir + "/*")
		_, err := openNode(t.Context(), config, nil, nil)
		require.ErrorIs(t, err, errWrongUser, name)
		_, err = Restore(t.Context(), config, RestoreOptions{})
		require.ErrorIs(t, err, errWrongUser, name)
		after, _ := filepath.Glob(config.DataDir + "/*")
		require.Equal(t, before, after, name)
	}
}
