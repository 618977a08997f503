package rest

import "tumbler/kms"

// collection is the form of most answers: resources of one type.
type collection[T any] struct {
	Metadata  responseMetadata `json:"metadata"`
	Resources []T              `json:"resources"`
}

type responseMetadata struct {
	CollectionType  string `json:"collectionType"`
	CollectionTotal int    `json:"collectionTotal"`
	TotalCount      *int   `json:"totalCount,omitempty"` // the number of resources on all pages
}

func newCollection[T any](mediaType string, resources ...T) collection[T] {
	if resources == nil {
		resources = []T{} // clients do not expect null
	}
	return collection[T]{responseMetadata{CollectionType: mediaType, CollectionTotal: len(resources)}, resources}
}

// withTotal returns the collection with the number of resources on all pages, if the caller has asked for it.
func (c collection[T]) withTotal(isWanted bool, total int) collection[T] {
	if isWanted {
		c.Metadata.TotalCount = &total
	}
	return c
}

// collectionRequest is the form of most bodies of requests. Its metadata says of which type the resources are, and may say how many there are.
type collectionRequest[T any] struct {
	Metadata struct {
		CollectionType  string `json:"collectionType"`
		CollectionTotal *int   `json:"collectionTotal,omitempty"`
	} `json:"metadata"`
	Resources []T `json:"resources"`
}

// check returns an error unless the metadata has this type, and fits the resources.
func (c collectionRequest[T]) check(mediaType string) error {
	switch m := c.Metadata; {
	case m.CollectionType != mediaType:
		return kms.ErrBadBody.WithDetail("metadata.collectionType must be %s", mediaType)
	case m.CollectionTotal != nil && *m.CollectionTotal != len(c.Resources):
		return kms.ErrBadBody.WithDetail("metadata.collectionTotal is %d, but resources has %d elements", *m.CollectionTotal, len(c.Resources))
	}
	return nil
}

// one returns the only resource, after check.
func (c collectionRequest[T]) one(mediaType string) (none T, err error) {
	if len(c.Resources) != 1 {
		return none, kms.ErrBadBody.WithDetail("resources must have exactly one element")
	}
	return c.Resources[0], c.check(mediaType)
}
