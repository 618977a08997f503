package fsm

import "errors"

// Import has records of a state that was converted from another format. It is no command: no
// cluster that runs can import records.
type Import struct {
	Index uint64 // the applied index of the state
	// Cluster, Units and APIKeys are set in the first Import of a store, and in no other. The state
	// sets the fields of Cluster that count keys.
	Cluster *Cluster
	Units   []Unit
	APIKeys []APIKeyRecord
	Keys    []ImportedKey
}

// ImportedKey is the record of a key, with a blob for each version. The state numbers the blobs.
type ImportedKey struct {
	Key   Key
	Blobs []ImportedBlob
}

// ImportedBlob is the blob of one version of a key.
type ImportedBlob struct {
	Blob        []byte // empty if it is lost
	Quarantined bool
}

// ApplyImport adds records to a store that Raft does not use. The caller has made their tags. After
// an error the store must be thrown away.
func (s *Store) ApplyImport(c Import) error {
	if err := s.checkStopped(); err != nil {
		return err
	}
	if (c.Cluster != nil) != (s.control.cluster.ID == ID{}) {
		return ErrInvalid.with("only the first import into an empty store has the record of the cluster")
	}
	b := s.db.NewIndexedBatch()
	apply := func(change func(*tx) error) error { // each change must see those before it
		t := &tx{from: b, store: s, control: s.control, index: c.Index}
		err := errors.Join(change(t), t.close(), t.write(b))
		s.control = t.control
		return err
	}
	if c.Cluster != nil {
		if err := apply(c.importCluster); err != nil {
			return errors.Join(err, b.Close())
		}
	}
	for _, k := range c.Keys {
		if err := apply(k.importKey); err != nil {
			return errors.Join(err, b.Close())
		}
	}
	s.applied, s.visible = c.Index, c.Index
	return s.commit(b)
}

func (c *Import) importCluster(t *tx) error {
	cluster := t.mutableCluster()
	*cluster = *c.Cluster
	cluster.NextBlob, cluster.KeyCounts, cluster.KeyStates = 1, Counts{}, KeyStates{}
	for _, u := range c.Units {
		t.addUnit(u)
		t.mutableUnit(u.Number)
	}
	for _, k := range c.APIKeys {
		if err := k.validate(); err != nil {
			return err
		}
		t.putAccess(AccessItem{APIKey: k}, k)
	}
	t.notifyWatchers()
	return nil
}

func (c ImportedKey) importKey(t *tx) error {
	k := c.Key
	found, err := t.exists(dbKey(prefixKey, k.ID[:]))
	switch {
	case err != nil:
		return err
	case found:
		return ErrKeyExists.with("%v", k.ID)
	case len(k.Versions) == 0 || len(k.Versions) != len(c.Blobs) || k.Revision == 0 || k.Purged,
		k.Class < ClassSystem || k.Class > ClassEP11 || k.State > KeyDestroyed:
		return ErrInvalid.with("key %v has impossible values", k.ID)
	}
	cluster := t.mutableCluster()
	for i, blob := range c.Blobs {
		n := cluster.NextBlob
		cluster.NextBlob++
		k.Versions[i].BlobNumber = n
		if blob.Quarantined {
			t.putBytes(dbKey(prefixQuarantine, u64(n)), blob.Blob)
			continue
		}
		cluster.KeyCounts[k.Class-1]++
		if len(blob.Blob) > 0 {
			t.putBytes(blobKey(cluster.Epochs.Current, n), blob.Blob)
		}
	}
	t.storeKey(&Key{}, &k)
	return t.updateAliases(&Key{}, &k)
}
