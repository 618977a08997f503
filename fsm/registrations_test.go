package fsm

import (
	"fmt"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/internal/format/salvage"
)

// registering returns the command that registers a resource with key 1.
func (w *testCluster) registering(resource string) *UpdateKey {
	v := w.view()
	defer v.Close()
	k := must(v.Key(ID{1}))
	r := k.RegistrationRecord(Registration{Resource: resource, PreventKeyDeletion: true})
	return &UpdateKey{Key: k.ID, ExpectedRevision: k.Revision, Registered: &RegistrationChange{Totals: k.Registered.Replace(&VaultRecord{}, &r), New: &r}}
}

// missedRegistration returns a record that key 1 counts, and that the state lacks.
func (w *testCluster) missedRegistration() (r VaultRecord) {
	for _, resource := range []string{"a", "b"} { // the last missing record would have to fit the sum
		c := w.registering(resource)
		r = *c.Registered.New
		w.mustPropose(c)
		w.mustPropose(&ChangeVaults{Delete: []RecordRevision{{r.ID, r.Revision}}})
	}
	r.Revision = 1
	return r
}

func TestEachNodeChecksTheTotalsOfRegistrations(t *testing.T) {
	w := newInitializedCluster(t, 2)
	first := w.registering("a")
	require.ErrorIs(t, checkFeatureLevel(first, IndexLevel-1), ErrFeatureLevel)
	w.mustPropose(first)
	r, wrong := first.Registered.New, w.registering("b")
	wrong.Registered.Totals.Preventing = RegistrationTally{}
	w.expectRejected(t,
		rejected{"wrong totals", wrong, ErrRecordsDiffer},
		rejected{"nothing is lost", &UpdateKey{Key: ID{1}, Registered: &RegistrationChange{}}, ErrRecordsDiffer},
		rejected{"twice", w.registering("a"), ErrRecordChanged},
		rejected{"to another key", &UpdateKey{Key: ID{2}, Registered: wrong.Registered}, ErrInvalid},
		rejected{"from another key", &UpdateKey{Key: ID{2}, Registered: &RegistrationChange{Old: RecordRevision{r.ID, r.Revision}}}, ErrInvalid})
	for _, c := range []Command{&DeleteKey{Key: ID{1}}, &PurgeKey{Key: ID{1}}, &SweepPurged{Limit: 1}} {
		requireRecord(t, w.store, *r)
		w.mustPropose(c)
	}
	require.Empty(t, must(viewOf(t, w.store).VaultRecords(KindRegistration, ID{})))
}

func TestASalvageKeepsTheGuardOfRegistrations(t *testing.T) {
	w := newInitializedCluster(t, 1)
	older, c := viewOf(t, w.store), w.registering("a")
	w.mustPropose(c)
	record := dbKey(prefixVaultRecord, c.Registered.New.ID[:])
	for name, test := range map[string]struct {
		lost   []byte
		with   Mending
		isLost bool
	}{
		"the registration is in the log": {record, Mending{Committed: []Command{c}}, false},
		"the registration is lost":       {record, Mending{}, true},
		"the key is an older copy":       {dbKey(prefixKey, c.Key[:]), Mending{Others: []*View{older}}, false},
	} {
		test.with.Header = func([]byte) salvage.Blob { return salvage.Blob{} }
		test.with.Retag = func(_ [][]byte, _ []byte, tag AuthTag, _ []byte) (AuthTag, error) { return tag, nil }
		damaged := copyOfStore(t, w.store)
		require.NoError(t, damaged.db.Delete(test.lost, pebble.NoSync))
		findings := must(damaged.MendSalvaged(test.with))
		require.Equal(t, c.Registered.Totals, must(viewOf(t, damaged).Key(c.Key)).Registered, name)
		if test.isLost {
			require.Contains(t, fmt.Sprint(findings), "still guard it")
		} else {
			requireRecord(t, damaged, *c.Registered.New)
		}
	}
}

func TestADeletedRegistrationDoesNotReplaceALostOne(t *testing.T) {
	w := newInitializedCluster(t, 1)
	first := w.registering("deleted")
	w.mustPropose(first)
	deleted := first.Registered.New
	w.mustPropose(&UpdateKey{Key: first.Key, Registered: &RegistrationChange{Old: RecordRevision{deleted.ID, deleted.Revision}}})
	second := w.registering("lost")
	w.mustPropose(second)
	lost := second.Registered.New
	w.mustPropose(&ChangeVaults{Delete: []RecordRevision{{lost.ID, lost.Revision}}})
	for _, r := range []*VaultRecord{deleted, lost} {
		require.Equal(t, r == lost, must(viewOf(t, w.store).Lacks(FoundKey{ID: r.ID, record: r}, nil)))
	}
	damaged := copyOfStore(t, w.store)
	findings := must(damaged.MendSalvaged(Mending{
		Committed: []Command{first}, Header: func([]byte) salvage.Blob { return salvage.Blob{} },
		Retag: func(_ [][]byte, _ []byte, tag AuthTag, _ []byte) (AuthTag, error) { return tag, nil },
	}))
	require.Contains(t, fmt.Sprint(findings), "still guard it")
	require.Equal(t, second.Registered.Totals, must(viewOf(t, damaged).Key(first.Key)).Registered)
}
