package fsm

import "testing"

func TestTheLedgerOfNewKeysStaysSmallAndNearlyExact(t *testing.T) {
	const from, last = 10, 500_000
	l := &newKeyLedger{from: from}
	for index := uint64(from + 1); index <= last; index++ {
		l.add(index, 1, Time(index))
	}
	if len(l.spans) > 30_000 {
		t.Errorf("the ledger has %d spans", len(l.spans))
	}
	for _, index := range []uint64{from, 1234, last / 2, last - 999, last - 1, last} {
		got, want := l.after(index), last-index
		if got.Partial || got.Count < want || got.Count > want+want/1000 || want > 0 && uint64(got.Since) != last+1-got.Count {
			t.Errorf("after %d there are %d keys, and the ledger says %+v", index, want, got)
		}
	}
	if !l.after(from - 1).Partial {
		t.Error("the ledger cannot know the entries before its start")
	}
}

func TestKeysAndObjectsWithoutABlobAreNewKeys(t *testing.T) {
	w := newInitializedCluster(t, 0)
	token := VaultRecord{ID: ID{1}, Kind: KindToken, Name: "token", Revision: 1}
	object := VaultRecord{ID: ID{2}, Kind: KindObject, Vault: token.ID, Name: ID{2}.String(), Revision: 1}
	start := w.mustPropose(&ChangeVaults{Put: []VaultRecord{token}, At: 1}).Index
	w.mustPropose(&ChangeVaults{Put: []VaultRecord{object}, At: 2})
	if _, err := w.propose(&ChangeVaults{Put: []VaultRecord{object}, At: 3}, nil); err == nil {
		t.Fatal("the same revision was stored twice")
	}
	w.createKey(7)
	view := w.view()
	defer view.Close()
	if got := view.NewKeys(start - 1); got != (NewKeys{Count: 2, Since: 2}) {
		t.Errorf("the object and the key should count, but the view says %+v", got)
	}
}
