package exposure_test

import (
	"reflect"
	"slices"
	"testing"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/exposure"
	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
)

func (f *fixture) createManagedKeys(names ...string) (keys []*o.Key) {
	change := func(action kms.Action, id fsm.ID, name string, r o.Request) o.Result {
		r.Action, r.ID, r.Name, r.ETag, r.NoWait = action, kms.FormatID(id), &name, "*", true
		return must(f.vaults.Change(f.t.Context(), f.caller(), r))
	}
	vault := change(kms.ActionCreateVault, fsm.ID{}, names[0], o.Request{}).Vault.ID
	store := o.KeystoreFields{Type: keystore.TypeAWS, Credentials: &keystore.Credentials{Secret: "a"}}
	change(kms.ActionCreateKeystore, vault, "aws", o.Request{Keystore: store})
	targets := []o.Target{{Type: keystore.TypeAWS, Group: o.DefaultGroup}}
	change(kms.ActionCreateTemplate, vault, "all", o.Request{Template: o.TemplateFields{Targets: &targets}})
	for _, name := range names {
		keys = append(keys, change(kms.ActionCreateManagedKey, vault, name, o.Request{Key: o.KeyFields{Template: "all"}}).Key)
	}
	return keys
}

func TestSmallPagesAddUpToTheList(t *testing.T) {
	f := newFixture(t)
	f.createManagedKeys("one", "two", "three", "four")
	f.CreateKeys(1, 5, 32)
	f.rotate(order.AfterBreakIn)
	f.expect("in one call", "1 api-key, 1 own-keys, 1 keystore, 4 managed-key, 5 key, 1 clean-up, 1 backup")
	view := f.View()
	defer view.Close()
	for _, kind := range []string{"", "key", "managed-key", "fixed-key", "api-key"} {
		for work := 1; work < 5; work++ {
			q := exposure.Query{Kind: kind, WorkPerPage: work}
			page := must(exposure.Page(t.Context(), view, q, "start"))
			sum := page.Groups
			for page.NextCursor != "" && page.Records <= uint64(work) {
				page = must(exposure.Page(t.Context(), view, q, page.NextCursor))
				for n, g := range page.Groups {
					sum[n].Count, sum[n].Items = sum[n].Count+g.Count, append(sum[n].Items, g.Items...)
				}
			}
			sum = slices.DeleteFunc(sum, func(g client.ExposedGroup) bool { return g.Count == 0 })
			if page.Records > uint64(work) || !reflect.DeepEqual(sum, f.list(kind, "").Groups) {
				t.Errorf("kind %q: a page of %d has read %d records, and the sum is %+v", kind, work, page.Records, sum)
			}
		}
	}
	next := func(kind string) string {
		return must(exposure.Page(t.Context(), view, exposure.Query{Kind: kind, WorkPerPage: 1}, "start")).NextCursor
	}
	for _, cursor := range []string{"keys", next("key"), next("")[:len(next(""))-1]} {
		if _, err := exposure.Page(t.Context(), view, exposure.Query{}, cursor); !client.HasCode(err, client.CodeInvalidRequest) {
			t.Errorf("the cursor %q gives %v", cursor, err)
		}
	}
}

func TestStolenMaterialInANewRootKeyIsExposed(t *testing.T) {
	f := newFixture(t)
	stolen := f.createManagedKeys("stolen")[0]
	f.lockOut()
	fresh, deleted := f.createManagedKeys("fresh")[0], &o.Key{Entry: o.Entry{ID: kms.NewID()}, Versions: stolen.Versions}
	for name, of := range map[string][2]*o.Key{ // the material, and the description
		"copy": {stolen, stolen}, "forged": {stolen, fresh}, "hidden": {stolen, deleted},
		"fresh": {fresh, fresh}, "orphan": {deleted, deleted},
	} {
		_, material := of[0].Exposure(fsm.Lockout{})
		c := must(f.kms.BeginOwn(t.Context(), true))
		metadata := fsm.KeyMetadata{Name: name, Description: o.RootKeyDescription + of[1].ID.String()}
		blobs := []fsm.PatternBlob{{Pattern: c.View().Cluster().Pattern, Blob: must(c.View().CurrentBlob(c.View().Cluster().NextBlob - 1))}}
		create := &fsm.CreateKey{Key: kms.NewID(), Class: fsm.ClassKMS, Metadata: metadata, State: fsm.KeyActive,
			Material: fsm.Material{ID: material[0], Blobs: blobs}, By: kms.ByOrchestrator, At: 1}
		create.RecordKey = c.View().Retirement().RecordKey
		c.End()
		f.MustPropose(create)
	}
	var names []string
	for _, item := range f.list("key", "").Groups[0].Items {
		if names = append(names, item.Name); (item.Name == "copy") != (item.Command == "tumbler key rotate "+stolen.ID.String()) {
			t.Errorf("the list has %+v", item)
		}
	}
	if slices.Sort(names); !slices.Equal(names, []string{"copy", "forged", "hidden"}) {
		t.Errorf("the list has the keys %q", names)
	}
}
