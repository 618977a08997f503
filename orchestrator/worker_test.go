package orchestrator_test

import (
	"testing"
	"time"

	"tumbler/kms"
	o "tumbler/orchestrator"
)

func TestAnIdleNodeNoticesWhatBecomesDue(t *testing.T) {
	t.Parallel()
	for name, makeDue := range map[string]func(*fixture, *o.Key){
		"time passes": func(f *fixture, _ *o.Key) { f.advance(7 * time.Hour) },
		"the state changes": func(f *fixture, key *o.Key) {
			rotate := on(kms.ActionRotateManagedKey, key.ID)
			rotate.NoWait = true
			f.must(rotate)
		},
	} {
		f := newFixture(t)
		f.addKeystore("internal", internal)
		key := f.keyIn("internal", o.Active)
		f.stop()
		isQuiet := f.service.QuietCheck()
		if !isQuiet(t.Context()) {
			t.Fatalf("%s: a key that is in sync is due", name)
		}
		if makeDue(f, key); isQuiet(t.Context()) {
			t.Errorf("%s, and the node does not look for work", name)
		}
	}
}
