package pacing

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

func TestBackgroundWorkPausesOnlyWhileThatIsAskedForAndNobodyWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := new(Pacer)
		file, err := p.FS(vfs.NewMem()).Create("table", pacedCategories[0])
		if err != nil {
			t.Fatal(err)
		}
		check := func(when string, want time.Duration) {
			time.Sleep(work) // in simulated time
			start := time.Now()
			if _, err := file.Write([]byte{1}); err != nil || time.Since(start) != want {
				t.Errorf("%s, a write has paused for %v", when, time.Since(start))
			}
		}
		check("before pacing is asked for", 0)
		p.Renew(func() bool { return false })
		check("after that", pause)
		p.Suspend()
		check("while a call waits", 0)
		p.Resume()
		check("after that call", pause)
		time.Sleep(duration)
		check("much later", 0)
		p.Renew(func() bool { return true })
		check("when the store is behind", 0)
	})
}

// categoryRecorder notes under which categories files are created.
type categoryRecorder struct {
	vfs.FS
	seen *sync.Map
}

func (r categoryRecorder) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	r.seen.Store(category, true)
	return r.FS.Create(name, category)
}

// TestPebbleUsesThePacedCategories fails if another version of Pebble has other names for them.
func TestPebbleUsesThePacedCategories(t *testing.T) {
	t.Parallel()
	files := categoryRecorder{vfs.NewMem(), new(sync.Map)}
	db, err := pebble.Open("state", &pebble.Options{FS: files})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	for range 2 {
		if db.Set([]byte("a"), nil, pebble.NoSync) != nil || db.Compact(t.Context(), []byte("a"), []byte("b"), false) != nil {
			t.Fatal("cannot write or compact")
		}
	}
	for _, category := range pacedCategories {
		if _, ok := files.seen.Load(category); !ok {
			t.Errorf("Pebble has created no file under %q", category)
		}
	}
}
