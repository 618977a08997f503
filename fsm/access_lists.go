package fsm

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"tumbler/internal/format/listcursor"
)

// Limits of View.AccessPage.
const (
	maxAccessPage  = 1000   // items with a cursor
	maxAccessReads = 10_000 // items without a cursor, and those that a search looks at in one call
	maxAccessText  = 1024   // bytes of a cursor, and of AccessQuery.Find
)

// AccessQueryError says what is wrong with an AccessQuery, and what to do.
type AccessQueryError string

func (e AccessQueryError) Error() string { return string(e) }

// AccessScope says whose API keys, rules and sessions a caller sees.
type AccessScope struct {
	All      bool
	KeyRings []string // those of the API keys whose roles are all in these key rings
	APIKey   ID       // and those of this one
	Now      Time     // a list leaves out the sessions and the Managers that have ended by then
}

// hasTeam reports whether KeyRings has all key rings of a result of teamOf.
func (s AccessScope) hasTeam(team string) bool {
	isForeign := func(ring string) bool { return !slices.Contains(s.KeyRings, ring) }
	return !slices.ContainsFunc(strings.Split(strings.TrimSuffix(team, ","), ","), isForeign)
}

// AccessQuery asks for API keys, rules or issuers by name, or for the newest sessions.
type AccessQuery struct {
	Kind AccessKind
	// Cursor is "start", or the Next of the page before. "" asks for the whole list, which fails if
	// it has more than 10,000 items. A whole list of API keys is sorted by id.
	Cursor string
	Limit  int // 1 to 1,000 items, only with a cursor; 0: 1,000
	// Find asks only for the API keys with this name, or whose id begins with these 8 or more
	// characters.
	Find string
	// Managers asks only for the API keys that are Managers of the instance, by the end of that
	// role.
	Managers bool
	// Keep, if set, is a search. A page ends after 10,000 items, however few of them Keep accepts.
	Keep func(AccessItem) bool
	// Yield, if set, is called before each item is read. Its error ends the call.
	Yield func() error
}

// AccessPage is the answer to an AccessQuery. Its API keys have no hash.
type AccessPage struct {
	Items []AccessItem
	Next  string // "": this is the last page
	Total int    // of this kind in the scope, whatever else the query says; 0 for sessions
}

// parse returns the lowest position of the page, and how many items it may have.
func (q AccessQuery) parse() (from string, limit int, _ error) {
	after, isValid := listcursor.Decode(q.listName(), q.Cursor, 1)
	switch limit = cmp.Or(q.Limit, maxAccessPage); {
	case limit < 0 || limit > maxAccessPage || q.Limit != 0 && q.Cursor == "":
		return "", 0, AccessQueryError(fmt.Sprintf("limit must be 1 to %d, and needs a cursor, such as cursor=start", maxAccessPage))
	case len(q.Find) > maxAccessText || q.Find != "" && q.Managers:
		return "", 0, AccessQueryError(fmt.Sprintf("find can have at most %d bytes, and does not go with managers", maxAccessText))
	case q.Cursor == "":
		return "", maxAccessReads, nil
	case q.Cursor == listcursor.Start:
		return "", limit, nil
	case !isValid || len(q.Cursor) > maxAccessText:
		return "", 0, AccessQueryError("cursor must be start, or the nextCursor of an earlier page of this list")
	}
	return after[0] + "\x00", limit, nil
}

// listName tells the cursors of lists with different positions apart.
func (q AccessQuery) listName() string {
	return fmt.Sprintf("access %d %t", q.Kind, q.Managers)
}

// HasAccessIndex reports whether the index of API keys, rules, issuers and sessions is complete.
func (v *View) HasAccessIndex() bool {
	return v.hasIndex(indexOfAPIKeys) && v.hasIndex(indexOfSignIns) && v.hasIndex(indexOfSessions)
}

// accessReader reads the lists and counters of one kind. It keeps its first error.
type accessReader struct {
	from reader
	kind AccessKind
	// computed replaces a stored index that is not complete. The limits are low until then.
	computed map[string][]byte
	err      error
}

func (v *View) accessReader(kind AccessKind, s AccessScope) *accessReader {
	r := &accessReader{from: v.snap.get(), kind: kind}
	if v.HasAccessIndex() {
		return r
	}
	r.computed = map[string][]byte{}
	if kind == AccessIssuers {
		r.eachItem([]byte{prefixSignIn, issuerMark}, r.compute)
		return r
	}
	if kind == AccessRules {
		r.eachItem([]byte{prefixSignIn, ruleMark}, r.compute)
	}
	var visible []APIKeyRecord
	r.eachItem(dbKey(prefixAPIKey), func(key []byte, i AccessItem) { // their counters name the teams
		if r.compute(key, i); kind == AccessSessions && (s.All || i.APIKey.ID == s.APIKey || s.hasTeam(teamOf(&i.APIKey))) {
			visible = append(visible, i.APIKey)
		}
	})
	for _, k := range visible {
		tokens, err := v.KnownTokens(k.ID)
		r.err = cmp.Or(r.err, err)
		for _, token := range tokens {
			if token.Expires > s.Now {
				r.compute(knownTokenKey(k.ID, token.ID), AccessItem{APIKey: k, Session: token})
			}
		}
	}
	return r
}

func (r *accessReader) compute(key []byte, i AccessItem) {
	entries, counted := i.entries()
	for _, e := range entries {
		r.computed[string(e.key())] = key
	}
	for _, list := range counted {
		counter := string(accessCountKey(list))
		r.computed[counter] = binary.AppendUvarint(nil, uint64(countIn(r.computed[counter])+1))
	}
}

// eachItem visits the records whose keys have a prefix, without the index.
func (r *accessReader) eachItem(prefix []byte, visit func(key []byte, i AccessItem)) {
	r.err = cmp.Or(r.err, scanPrefix(r.from, prefix, func(key, value []byte) (bool, error) {
		i, err := decodeAccess(r.from, key, value)
		if err == nil {
			visit(slices.Clone(key), i)
		} else if !errors.Is(err, ErrNotFound) {
			return false, err
		}
		return true, nil
	}))
}

// scan visits the entries or counters from lower up to but not including upper, in order.
func (r *accessReader) scan(lower, upper []byte, visit func(key, value []byte) bool) {
	if r.computed == nil && bytes.Compare(lower, upper) < 0 {
		r.err = cmp.Or(r.err, scanRange(r.from, lower, upper, func(key, value []byte) (bool, error) { return visit(key, value), nil }))
		return
	}
	var keys []string
	for key := range r.computed {
		if key >= string(lower) && key < string(upper) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	for _, key := range keys {
		if !visit([]byte(key), r.computed[key]) {
			return
		}
	}
}

// count returns the number of items in some lists.
func (r *accessReader) count(lists ...string) (n int) {
	for _, list := range lists {
		switch {
		case accessGroup(list[1]) == groupAPIKey: // it has no counter
			first := accessEntry{list, ""}.key()
			r.scan(first, prefixEnd(first), func(_, _ []byte) bool { n++; return true })
		case r.computed != nil:
			n += countIn(r.computed[string(accessCountKey(list))])
		default:
			stored, err := readCount(r.from, accessCountKey(list))
			n, r.err = n+stored, cmp.Or(r.err, err)
		}
	}
	return n
}

// lists returns the lists that together have each item in a scope once, and no other.
func (r *accessReader) lists(s AccessScope) (lists []string) {
	if s.All || r.kind == AccessIssuers {
		return []string{r.kind.list(groupAll, "")}
	}
	teams := dbKey(prefixAccessCount, []byte{byte(AccessAPIKeys), byte(groupTeam)})
	for _, ring := range slices.Compact(slices.Sorted(slices.Values(s.KeyRings))) {
		first := slices.Concat(teams, []byte(ring+","))
		r.scan(first, prefixEnd(first), func(key, _ []byte) bool {
			if team := string(key[len(teams) : len(key)-1]); s.hasTeam(team) {
				lists = append(lists, r.kind.list(groupTeam, team))
			}
			return true
		})
	}
	own, err := apiKeyOrID(r.from, s.APIKey)
	if r.err = cmp.Or(r.err, err); !slices.Contains(lists, r.kind.list(groupTeam, teamOf(&own))) {
		lists = append(lists, r.kind.list(groupAPIKey, string(s.APIKey[:])))
	}
	return lists
}

// accessCandidate is an entry with the key of its record.
type accessCandidate struct {
	accessEntry
	record []byte
}

// candidates returns the first n entries of some lists that a query asks for, from a position on.
func (r *accessReader) candidates(lists []string, q AccessQuery, now Time, from string, n int) (found []accessCandidate) {
	until := ""
	if q.Managers || q.Kind == AccessSessions {
		until = descending(uint64(now))
	} else if q.Find != "" {
		found = r.withIDPrefix(lists, q.Find, from)
		from, until = max(from, q.Find+"\x00"), q.Find+"\x01"
	}
	for _, list := range lists {
		upper, left := accessEntry{list, until}.key(), n
		if until == "" {
			upper = prefixEnd(upper)
		}
		r.scan(accessEntry{list, from}.key(), upper, func(key, value []byte) bool {
			found = append(found, accessCandidate{accessEntry{list, string(key[1+len(list):])}, slices.Clone(value)})
			left--
			return left > 0
		})
	}
	slices.SortFunc(found, func(a, b accessCandidate) int { return cmp.Compare(a.position, b.position) })
	return found[:min(len(found), n)]
}

// withIDPrefix returns the entries of the API keys whose id begins with word, unless that is also
// their name.
func (r *accessReader) withIDPrefix(lists []string, word, from string) (found []accessCandidate) {
	const digits = 8
	start, _ := hex.DecodeString(word[:min(len(word), digits)]) // it stops at the first wrong digit
	if len(start) < digits/2 {
		return nil
	}
	prefix := strings.ToLower(strings.TrimSuffix(word, "...")) // as tables show an id
	r.eachItem(dbKey(prefixAPIKey, start), func(key []byte, i AccessItem) {
		entries, _ := i.entries()
		at := slices.IndexFunc(entries, func(e accessEntry) bool { return e.position >= from && slices.Contains(lists, e.list) })
		if at >= 0 && i.APIKey.Name != word && strings.HasPrefix(i.APIKey.ID.String(), prefix) {
			found = append(found, accessCandidate{entries[at], key})
		}
	})
	return found
}

// AccessPage returns a page of the items in a scope, or an AccessQueryError. A cursor says nothing
// about an item outside the scope.
func (v *View) AccessPage(s AccessScope, q AccessQuery) (page AccessPage, _ error) {
	from, limit, err := q.parse()
	if err != nil {
		return page, err
	}
	r, reads := v.accessReader(q.Kind, s), limit
	lists := r.lists(s)
	if q.Kind != AccessSessions {
		page.Total = r.count(lists...)
	}
	if q.Managers {
		if lists = nil; s.All {
			lists = []string{q.Kind.list(groupManagers, "")}
		}
	}
	if q.Keep != nil {
		reads = maxAccessReads
	}
	found := r.candidates(lists, q, s.Now, from, reads+1)
	if q.Cursor == "" && len(found) > reads {
		return page, AccessQueryError(fmt.Sprintf("the list has more than %d entries: read it in pages with cursor=start, or upgrade the client", reads))
	}
	for n, c := range found {
		if n == reads || len(page.Items) == limit {
			page.Next = listcursor.Encode(q.listName(), found[n-1].position)
			break
		}
		if i, ok := v.itemOfPage(r, q, c); ok {
			page.Items = append(page.Items, i)
		}
	}
	if q.Cursor == "" && q.Kind == AccessAPIKeys {
		slices.SortFunc(page.Items, func(a, b AccessItem) int { return bytes.Compare(a.APIKey.ID[:], b.APIKey.ID[:]) })
	}
	return page, r.err
}

// itemOfPage reads a candidate, and reports whether it belongs on the page.
func (v *View) itemOfPage(r *accessReader, q AccessQuery, c accessCandidate) (AccessItem, bool) {
	if q.Yield != nil && r.err == nil {
		r.err = q.Yield()
	}
	if r.err != nil {
		return AccessItem{}, false
	}
	i, isListed, err := readListed(r.from, c.accessEntry, c.record)
	r.err, i.APIKey.Hash = cmp.Or(r.err, err), [32]byte{}
	if !isListed || q.Kind == AccessSessions && i.Session.Index < v.control.retirement.BreakIn.Index || q.Keep != nil && !q.Keep(i) {
		return i, false
	}
	if q.Kind == AccessAPIKeys {
		var state APIKeyState // not through the cache, from which a long list would push all else
		if err := getRecord(r.from, dbKey(prefixAPIKeyState, i.APIKey.ID[:]), &state); !errors.Is(err, ErrNotFound) {
			r.err, i.LastUsed = cmp.Or(r.err, err), state.LastUsed
		}
	}
	return i, true
}

// AccessCounts says how many API keys, rules or issuers there are.
type AccessCounts struct {
	All, InScope int
	// Sponsored counts the API keys with one Sponsor, or their rules and those of the sponsor.
	Sponsored int
}

// AccessCounts returns the counts of one kind.
func (v *View) AccessCounts(kind AccessKind, s AccessScope, sponsor ID) (AccessCounts, error) {
	r := v.accessReader(kind, s)
	n := AccessCounts{r.count(kind.list(groupAll, "")), r.count(r.lists(s)...), r.count(kind.list(groupSponsor, string(sponsor[:])))}
	return n, r.err
}
