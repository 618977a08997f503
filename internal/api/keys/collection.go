package keys

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"

	"tumbler/internal/service/core"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// collection is the form of most answers: resources of one type.
type collection[T any] struct {
	Metadata  responseMetadata `json:"metadata"`
	Resources []T              `json:"resources"`
}

type responseMetadata struct {
	CollectionType  string `json:"collectionType"`
	CollectionTotal int    `json:"collectionTotal"`
	TotalCount      *int   `json:"totalCount,omitempty"` // the number of resources on all pages
	// HasCursors is set in every answer to a request with a cursor. NextCursor is missing on the
	// last page.
	HasCursors bool   `json:"cursors,omitempty"`
	NextCursor string `json:"nextCursor,omitempty"`
}

func newCollection[T any](mediaType string, resources ...T) collection[T] {
	if resources == nil {
		resources = []T{} // clients do not expect null
	}
	return collection[T]{responseMetadata{CollectionType: mediaType, CollectionTotal: len(resources)}, resources}
}

// withTotal returns the collection with the number of resources on all pages, if the caller has
// asked for it.
func (c collection[T]) withTotal(isWanted bool, total int) collection[T] {
	if isWanted {
		c.Metadata.TotalCount = &total
	}
	return c
}

// maxCursorSize is the size of the longest cursor, in bytes.
const maxCursorSize = 4096

// parseCursor returns the parameter cursor: core.FirstCursor, the nextCursor of an earlier answer,
// or "" if the query has none.
func parseCursor(q *route.Query) string {
	cursor := q.Values.Get("cursor")
	switch {
	case !q.Values.Has("cursor"):
	case cursor == "" || len(cursor) > maxCursorSize:
		q.SetError("cursor", core.FirstCursor+" for the first page, or metadata.nextCursor of the page before")
	case q.Offset() != 0 && !q.Flag("skim"):
		q.SetError("offset", "left out if the query has a cursor")
	}
	return cursor
}

// withCursor returns the collection as the answer to a request with a result of parseCursor. next
// is "" for the last page.
func (c collection[T]) withCursor(asked, next string) collection[T] {
	if asked != "" {
		c.Metadata.HasCursors, c.Metadata.NextCursor = true, next
	}
	return c
}

// collectionRequest is the form of most bodies of requests. Its metadata says of which type the
// resources are, and may say how many there are.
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

// pageChunkSize is the size of the parts in which keyPage.Send sends a page, in bytes. A part may
// be larger by one key.
const pageChunkSize = 32 << 10

// keyPage is the collection in the answer to a list of keys. It is a route.Stream.
type keyPage struct {
	*kms.Page
	cursor string // of the request
	yield  func() // waits for the next turn, if this one is over
}

// Send writes a page of keys. A page can have 5,000 keys of 20 KiB, so Send reads and sends one
// part after the other, and never has all keys in memory.
func (page keyPage) Send(w http.ResponseWriter, status int) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	var part bytes.Buffer
	send := func() error {
		_, err := part.WriteTo(w)
		return err
	}
	fmt.Fprintf(&part, `{"metadata":{"collectionType":%q,"collectionTotal":%d`, keyMediaType, page.Len())
	if page.Total != nil {
		fmt.Fprintf(&part, `,"totalCount":%d`, *page.Total)
	}
	if page.cursor != "" {
		part.WriteString(`,"cursors":true`)
	}
	if page.Next != "" {
		fmt.Fprintf(&part, `,"nextCursor":%q`, page.Next) // an id or base64, so it needs no escapes
	}
	part.WriteString(`},"resources":[`)
	separator := ""
	err := page.Each(func(k kms.Key) error {
		page.yield()
		raw, err := json.Marshal(toKeyResource(k))
		if err != nil {
			return err
		}
		part.WriteString(separator)
		separator = ","
		if part.Write(raw); part.Len() < pageChunkSize {
			return nil
		}
		return send()
	})
	if err == nil {
		part.WriteString("]}")
		err = send()
	}
	if err != nil {
		panic(http.ErrAbortHandler) // the status has been sent already, so only a broken connection can tell the client that keys are missing
	}
}
