package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"slices"
	"strconv"
	"strings"
)

const (
	firstCursor     = "start"
	defaultPageSize = 200
	maxPageSize     = 5000
	pageOverlap     = 10 // see pageByOffset

	reasonBadQuery = "BAD_QUERY_PARAM_ERR"
)

// KeyPage is a part of a list of keys. It may be short or empty although more pages follow.
type KeyPage struct {
	Keys []Key
	Next string // the ListOptions.Cursor that resumes after this page; "": it is the last one
}

// Pages returns all keys that o selects, by id, in pages of at most o.Limit keys. Each key that is
// selected all the time appears exactly once, whatever else changes. o.Offset must be 0. An error
// ends the sequence.
//
// A node begins each page where the last one ended. With nodes of earlier releases Pages uses
// offsets, for which later pages cost more. A cursor works with every node, and does not expire.
func (k *KMS) Pages(ctx context.Context, o ListOptions) iter.Seq2[KeyPage, error] {
	o.Limit = cmp.Or(max(o.Limit, 0), defaultPageSize)
	return func(yield func(KeyPage, error) bool) {
		at, err := o.startPosition()
		for hasMore := true; err == nil && hasMore; {
			var page KeyPage
			if page.Keys, hasMore, err = k.pageAt(ctx, o, &at); err != nil {
				break
			}
			if n := len(page.Keys); n > 0 {
				at.keys, at.lastID = at.keys+n, page.Keys[n-1].ID
			}
			if hasMore {
				page.Next = fmt.Sprintf("%d.%s.%s", at.keys, at.lastID, at.cursor)
			}
			if !yield(page, nil) {
				return
			}
		}
		if err != nil {
			yield(KeyPage{}, err)
		}
	}
}

// listPosition is where a list continues, for nodes of any release.
type listPosition struct {
	keys   int    // about how many keys come before
	lastID string // of the last of those
	cursor string // from the node; "": lastID serves as one
}

func (o ListOptions) startPosition() (listPosition, error) {
	if o.Offset != 0 || o.Limit > maxPageSize {
		return listPosition{}, fmt.Errorf("a list in pages takes no offset, and a limit of at most %d", maxPageSize)
	}
	if o.Cursor == "" || o.Cursor == firstCursor {
		return listPosition{}, nil
	}
	parts := strings.SplitN(o.Cursor, ".", 3)
	keys, err := strconv.ParseUint(parts[0], 10, 31)
	if err != nil || len(parts) != 3 {
		return listPosition{}, errors.New("the cursor is not that of a page of keys: leave it out to start at the first key")
	}
	return listPosition{int(keys), parts[1], parts[2]}, nil
}

func (k *KMS) pageAt(ctx context.Context, o ListOptions, at *listPosition) (keys []Key, hasMore bool, err error) {
	answer, err := k.keysAfter(ctx, o.request(), cmp.Or(at.cursor, at.lastID, firstCursor))
	if err == nil && !answer.Metadata.HasCursors && *at == (listPosition{}) { // the server ignores the cursor
		return answer.Resources, len(answer.Resources) >= o.Limit, nil
	}
	if at.cursor = answer.Metadata.NextCursor; HasReason(err, reasonBadQuery) || err == nil && !answer.Metadata.HasCursors {
		return k.pageByOffset(ctx, o, at)
	}
	return answer.Resources, at.cursor != "", err
}

// pageByOffset is pageAt for a node without cursors. A deletion moves keys to lower offsets. So the
// request starts a little early, and goes further back until its answer begins with a passed key.
func (k *KMS) pageByOffset(ctx context.Context, o ListOptions, at *listPosition) (keys []Key, hasMore bool, err error) {
	limit := o.Limit
	o.Limit = min(limit+pageOverlap, maxPageSize)
	for back := pageOverlap; ; back *= 4 {
		o.Offset = max(0, at.keys-back)
		all, err := k.List(ctx, o)
		if err != nil {
			return nil, false, err
		}
		passed := slices.IndexFunc(all, func(key Key) bool { return key.ID > at.lastID })
		if passed < 0 {
			passed = len(all)
		}
		if passed > 0 || o.Offset == 0 {
			at.keys, keys = o.Offset+passed, all[passed:]
			return keys[:min(len(keys), limit)], len(all) == o.Limit || len(keys) > limit, nil
		}
	}
}

// keysAfter sends the request for a list with a cursor.
func (k *KMS) keysAfter(ctx context.Context, r request, cursor string) (answer collection[Key], err error) {
	r.method = http.MethodGet
	r.query.Set("cursor", cursor)
	if err = k.call(ctx, r, nil, &answer); err == nil && answer.Metadata.NextCursor == cursor {
		err = errors.New("the node has returned the same page of keys again: check for a cache between this program and the node")
	}
	return answer, err
}

// skim is ListAndCount with one call for each part of the keys.
func (k *KMS) skim(ctx context.Context, o ListOptions) (keys []Key, total int, _ error) {
	keys, offset, limit := []Key{}, o.Offset, cmp.Or(max(o.Limit, 0), defaultPageSize)
	for cursor := firstCursor; cursor != ""; {
		o.Offset, o.Limit = offset-total, max(1, limit-len(keys))
		r := o.request()
		r.query.Set("skim", "true")
		r.query.Set("totalCount", "true")
		answer, err := k.keysAfter(ctx, r, cursor)
		if err != nil {
			return nil, 0, err
		}
		keys = append(keys, answer.Resources[:min(len(answer.Resources), limit-len(keys))]...)
		total, cursor = total+answer.Metadata.TotalCount, answer.Metadata.NextCursor
	}
	return keys, total, nil
}
