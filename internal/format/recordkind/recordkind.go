// Package recordkind has what the table in fsm/kinds.go tells other packages about a kind of
// record. It is internal, so that the columns of that table are no promise.
package recordkind

// Traits describes a kind of record. An unknown kind has none.
type Traits struct {
	Parent uint8 // the kind of the record that contains these, or 0

	HasKey  bool // a key with the record's id can belong to it
	OwnsKEK bool // that key is a key-encryption key, which a rotation retires

	IsSealedByParent bool // the body can have values under the KEK of the parent
	NeedsRecordKey   bool // the body has values that were made with the record key

	HasMaterial   bool // any revision of the body may have key material
	IsKnownByName bool // each history gives the same record another id
	IsReadOften   bool // the check of its tag is worth a place in the cache
	IsCounted     bool // the record of a key counts these, so a deletion leaves a trace
}
