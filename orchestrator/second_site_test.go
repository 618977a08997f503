package orchestrator_test

import (
	"context"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
	o "tumbler/orchestrator"
)

func TestWithoutTheSecondSiteNoKeyIsDistributed(t *testing.T) {
	t.Parallel()
	f := newSyncFixture(t, 1)
	f.stop()
	f.cluster.SetSecondSite(fsm.SecondSiteRequired)
	rotate := on(kms.ActionRotateManagedKey, f.keys[0].ID)
	rotate.NoWait = true
	f.cluster.LoseLink(func() { f.must(rotate) })
	wantError(t, f.try(f.manager, rotate), kms.ErrSecondSite)
	f.onLook(func(name string) { t.Errorf("the keystore was asked for %s", name) })
	brief, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	f.service.Run(brief, func() bool { return true })
	f.onLook(func(string) {})
	f.cluster.RegainLink()
	f.run(f.service)
	f.waitForKey(f.keys[0].ID, "the new version", func(k *o.Key) bool { return k.InUse == 2 && k.InSync() })
}
