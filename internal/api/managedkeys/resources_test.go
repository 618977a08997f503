package managedkeys

import (
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/internal/service/listing"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
)

func TestPagesOfAKeystoresResourcesEndAnywhereInAKey(t *testing.T) {
	f, ctx := newFixture(t, 0, 1), t.Context()
	var running sync.WaitGroup
	running.Go(func() { f.orchestrator.Run(ctx, func() bool { return true }) })
	t.Cleanup(running.Wait)
	create := func(action kms.Action, name string) o.Result {
		return must(f.orchestrator.Change(ctx, f.caller, o.Request{
			Action: action, ID: f.vaults[0].id.String(), Name: &name, Key: o.KeyFields{Template: "here"},
			Keystore: o.KeystoreFields{Type: keystore.TypeKMS, Variant: keystore.VariantInternal},
			Template: o.TemplateFields{Targets: &[]o.Target{{Type: keystore.TypeKMS, Group: o.DefaultGroup}}, State: new(o.Active)},
		}))
	}
	r := f.request("")
	r.SetPathValue("id", create(kms.ActionCreateKeystore, "here").Keystore.ID.String())
	create(kms.ActionCreateTemplate, "here")
	var want []string
	for i, count := range []int{2, 0, 3} {
		label := create(kms.ActionCreateManagedKey, fmt.Sprint("key-", i)).Key.Name
		for range count {
			crn := fmt.Sprint("crn:v1:example:private:postgres:eu:::database:", len(want))
			want = append(want, must(f.kms.CreateRegistration(ctx, f.caller, label, kms.NewRegistration{Resource: crn})).Resource)
		}
	}
	list := func(q listing.Query[o.Resource]) listing.Page[string] {
		return listing.Convert(must(f.listResourcesInKeystore(ctx, r, q)), func(found o.Resource) string { return found.Resource })
	}
	for limit := 1; limit < len(want); limit++ {
		second := listing.Page[string]{Rows: want[limit:min(2*limit, len(want))], Total: len(want), HasTotal: true}
		require.Equal(t, second, list(listing.Query[o.Resource]{Limit: limit, Offset: limit}))
		var got []string
		for cursor := listing.Start; cursor != "" && len(got) <= len(want); {
			page := list(listing.Query[o.Resource]{Limit: limit, Cursor: cursor})
			require.LessOrEqual(t, len(page.Rows), limit)
			got, cursor = append(got, page.Rows...), page.Next
		}
		require.Equal(t, want, got)
	}
}
