package fsm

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
		p := new(pacer)
		file := must(pacedFS{vfs.NewMem(), p}.Create("table", pacedCategories[0]))
		check := func(when string, want time.Duration) {
			time.Sleep(pacedWork) // in simulated time
			start := time.Now()
			if must(file.Write([]byte{1})); time.Since(start) != want {
				t.Errorf("%s, a write has paused for %v", when, time.Since(start))
			}
		}
		check("before pacing is asked for", 0)
		p.asked.Store(new(time.Now()))
		check("after that", pacedPause)
		end := p.hurry()
		check("while a call waits", 0)
		end()
		check("after that call", pacedPause)
		time.Sleep(pacingTime)
		check("much later", 0)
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
	store := must(Open(Config{Dir: "state", FS: files}))
	defer store.Close()
	if store.PaceBackgroundWork(); !store.pacer.isPacing() {
		t.Error("an empty store is not paced")
	}
	for range 2 {
		if store.db.Set([]byte("a"), nil, pebble.NoSync) != nil || store.db.Compact(t.Context(), []byte("a"), []byte("b"), false) != nil {
			t.Fatal("cannot write or compact")
		}
	}
	for _, category := range pacedCategories {
		if _, ok := files.seen.Load(category); !ok {
			t.Errorf("Pebble has created no file under %q", category)
		}
	}
}
