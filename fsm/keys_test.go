package fsm

import (
	"errors"
	"testing"

	"tumbler/cryptounit/order"
)

// createKeysCommand returns a command that creates keys with these ids, encrypted as the state
// requires it now.
func (w *testCluster) createKeysCommand(ids ...byte) *CreateKeys {
	v := w.view()
	defer v.Close()
	service := v.ServiceState()
	c := &CreateKeys{Order: service.Order, Patterns: service.Patterns, Class: ClassKMS, By: "b", At: w.clock}
	for _, id := range ids {
		key := BulkKey{Key: ID{id}}
		for _, blob := range w.material(key.Key).Blobs {
			key.Blobs = append(key.Blobs, blob.Blob)
		}
		c.Keys = append(c.Keys, key)
	}
	return c
}

// TestCreateKeys: keys that are created together get consecutive blob numbers, and are rotated like
// other keys.
func TestCreateKeys(t *testing.T) {
	w := newInitializedCluster(t, 1)
	if r := w.mustPropose(w.createKeysCommand(2, 3, 4)); r.BlobNumber != 2 || r.Count != 3 {
		t.Errorf("the result is %+v, not blobs 2 to 4", r)
	}
	v := w.view()
	defer v.Close()
	if keyCounts := v.Cluster().KeyCounts; keyCounts[1] != 4 {
		t.Errorf("%v keys", keyCounts)
	}
	for id := byte(2); id <= 4; id++ {
		k, err := v.Key(ID{id})
		if err != nil || k.State != KeyActive || k.CurrentVersion().BlobNumber != uint64(id) {
			t.Errorf("key %d is %+v, %v", id, k, err)
		}
	}
	w.registerAll()
	w.mustPropose(w.order(order.Rotate, func(o *order.Order) { o.Policy = order.Online }))
	w.advanceTo(StateRewrapping)
	w.mustPropose(w.createKeysCommand(5, 6))
	w.rewrap(1, 2)
	w.advanceTo(StateComplete)
	after := w.view()
	defer after.Close()
	if r, _ := after.Rotation(); r.Rewrap.LastBlob != 4 || after.Cluster().KeyCounts[1] != 6 {
		t.Errorf("the rewrap included blobs 1 to %d, there are %v keys", r.Rewrap.LastBlob, after.Cluster().KeyCounts)
	}
}

// TestCreateKeysIsAllOrNothing: if one key is rejected, none is created.
func TestCreateKeysIsAllOrNothing(t *testing.T) {
	w := newInitializedCluster(t, 0)
	one := ID{1}
	w.mustPropose(&CreateKey{Key: one, Class: ClassKMS, Metadata: KeyMetadata{Aliases: []string{"mine"}}, State: KeyActive, Material: w.material(one)})
	change := func(how func(*CreateKeys)) *CreateKeys {
		c := w.createKeysCommand(7, 8)
		how(c)
		return c
	}
	w.expectRejected(t,
		rejected{"no keys", change(func(c *CreateKeys) { c.Keys = nil }), ErrInvalid},
		rejected{"too many keys", change(func(c *CreateKeys) { c.Keys = make([]BulkKey, MaxBulkKeys+1) }), ErrInvalid},
		rejected{"the last key exists", change(func(c *CreateKeys) { c.Keys[1].Key = one }), ErrKeyExists},
		rejected{"two keys have the same id", change(func(c *CreateKeys) { c.Keys[1].Key = c.Keys[0].Key }), ErrKeyExists},
		rejected{"an alias is taken", change(func(c *CreateKeys) { c.Keys[1].Metadata.Aliases = []string{"mine"} }), ErrAliasTaken},
		rejected{"two keys have the same alias", change(func(c *CreateKeys) {
			c.Keys[0].Metadata.Aliases, c.Keys[1].Metadata.Aliases = []string{"a"}, []string{"a"}
		}), ErrAliasTaken},
		rejected{"unknown class", change(func(c *CreateKeys) { c.Class = 9 }), ErrInvalid},
		rejected{"the last key has too many blobs", change(func(c *CreateKeys) { c.Keys[1].Blobs = append(c.Keys[1].Blobs, []byte{1}) }), ErrMasterKeyChanged},
		rejected{"another master key", change(func(c *CreateKeys) { c.Patterns = []Pattern{{1}} }), ErrMasterKeyChanged},
		rejected{"no order is open", change(func(c *CreateKeys) { c.Order = Digest{1} }), ErrMasterKeyChanged},
		rejected{"the last blob is empty", change(func(c *CreateKeys) { c.Keys[1].Blobs = [][]byte{{}} }), ErrInvalid},
	)
	v := w.view()
	defer v.Close()
	if _, err := v.Key(ID{7}); !errors.Is(err, ErrNotFound) {
		t.Errorf("the first key of a rejected command exists: %v", err)
	}
	w.registerAll()
	early := w.createKeysCommand(7, 8)
	w.mustPropose(w.order(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted }))
	w.advanceTo(StateRewrapping)
	w.expectRejected(t, rejected{"the policy restricted", early, ErrMasterKeyRotationInProgress})
}

// TestRepeatedRequestCreatesKeysOnce: two nodes can get the same request at different times, and
// then give the keys different ids. Only the first command is accepted.
func TestRepeatedRequestCreatesKeysOnce(t *testing.T) {
	w := newInitializedCluster(t, 0)
	one := func(id byte, at, request uint64, others ...ID) *CreateKey {
		return &CreateKey{Key: ID{id}, Class: ClassKMS, Metadata: KeyMetadata{Aliases: []string{"one"}}, State: KeyActive, Material: w.material(ID{id}),
			At: Time(at), By: "b", Request: request, OtherIDs: others}
	}
	many := func(id byte, at, request uint64, others ...ID) *CreateKeys {
		c := w.createKeysCommand(id, id+1)
		c.Keys[1].Metadata.Aliases = []string{"many"}
		c.At, c.Request, c.OtherIDs = Time(at), request, others
		return c
	}
	const late = 1 + uint64(RepeatTime)
	w.mustPropose(one(10, 1, 7, ID{20}))
	w.mustPropose(many(30, 1, 8, ID{40}))
	w.expectRejected(t,
		rejected{"the same request", one(20, 2, 7, ID{1}, ID{10}), ErrKeyExists},
		rejected{"another request", one(20, 2, 9, ID{1}, ID{10}), ErrAliasTaken},
		rejected{"the same request, too late", one(20, late, 7, ID{1}, ID{10}), ErrAliasTaken},
		rejected{"the same request for many", many(40, 2, 8, ID{1}, ID{30}), ErrKeyExists},
		rejected{"another request for many", many(40, 2, 9, ID{1}, ID{30}), ErrAliasTaken},
	)
}
