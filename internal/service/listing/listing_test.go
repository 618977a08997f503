package listing

import (
	"cmp"
	"context"
	"encoding/binary"
	"sort"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/kms"
	"tumbler/tests/fixtures/latescan"
)

// Package internal/api/managedkeys compares queries on a real state with a scan. These tests need
// more records than a test can store.

// numbers is a state in which each parent has the records from 0 to size-1.
type numbers struct {
	size, seeks, reads int
	ctx                context.Context // nil: that of the test
}

func nameOf(n int) string { return strconv.Itoa(100_000_000 + n) }

func (*numbers) HasRecordLists() bool                                  { return true }
func (s *numbers) CountRecords(recordlist.List, int) (int, error)      { return s.size, nil }
func (s *numbers) SeekRecords(use func(recordlist.Seeker) error) error { return use(s) }

func (s *numbers) From(_ recordlist.List, at string) (recordlist.Entry, error) {
	return s.near(at, 0), nil
}

func (s *numbers) Before(_ recordlist.List, at string) (recordlist.Entry, error) {
	return s.near(at, -1), nil
}

func (s *numbers) near(position string, step int) (e recordlist.Entry) {
	s.seeks++
	if n := sort.Search(s.size, func(n int) bool { return nameOf(n) >= position }) + step; n >= 0 && n < s.size {
		e.Position = nameOf(n)
		binary.BigEndian.PutUint32(e.ID[:], uint32(n))
	}
	return e
}

func (s *numbers) page(t *testing.T, q Query[int]) (Page[int], error) {
	s.seeks, s.reads = 0, 0
	load := func(_ fsm.ID, ids []fsm.ID) (map[fsm.ID]int, error) {
		rows := map[fsm.ID]int{}
		for _, id := range ids {
			rows[id], s.reads = int(binary.BigEndian.Uint32(id[:])), s.reads+1
		}
		return rows, nil
	}
	return Table[int]{State: s, Parents: []Parent{{fsm.ID{1}, "a"}, {fsm.ID{2}, "b"}}, Load: load, Name: nameOf}.Page(cmp.Or(s.ctx, t.Context()), q)
}

func TestAPageOfTenMillionRecordsReadsFewOthers(t *testing.T) {
	const last = 4_999_999
	s, down := &numbers{size: last + 1}, Order{IsSorted: true, IsDescending: true}
	for _, c := range []struct {
		Query[int]
		want []int
	}{
		{Query[int]{}, []int{0, 1, 2}},
		{Query[int]{Offset: last + 2}, []int{1, 2, 3}},
		{Query[int]{Order: ByName, Cursor: FromName(nameOf(70_000))}, []int{70_000, 70_000, 70_001}},
		{Query[int]{Order: down, Compare: func(a, b int) int { return b - a }, SortsTies: true}, []int{last, last, last - 1}},
	} {
		c.Limit = 3
		page, err := s.page(t, c.Query)
		require.NoError(t, err)
		require.Equal(t, c.want, page.Rows)
		require.Equal(t, 10_000_000, page.Total)
		require.LessOrEqual(t, s.reads, 8)
		require.LessOrEqual(t, s.seeks, 20)
	}
}

func TestASearchWithoutAnIndexFailsOrGoesOnInPages(t *testing.T) {
	s := &numbers{size: MaxReads/2 + 1}
	q := Query[int]{Limit: 1, Filters: []Filter[int]{{Matches: func(n int) bool { return n == ReadsInPage-1 || n == ReadsInPage || n == s.size-1 }}}}
	_, err := s.page(t, q)
	require.ErrorIs(t, err, kms.ErrBadQuery)
	require.ErrorContains(t, err, "cursor=start")
	require.Zero(t, s.reads)

	var found []int
	for q.Cursor = Start; q.Cursor != ""; {
		page, err := s.page(t, q)
		require.NoError(t, err)
		require.False(t, page.HasTotal)
		require.LessOrEqual(t, s.reads, ReadsInPage)
		found, q.Cursor = append(found, page.Rows...), page.Next
	}
	require.Equal(t, []int{1999, 2000, 25_000, 1999, 2000, 25_000}, found)
}

func TestALateSearchEndsItsPageOnlyIfItHasACursor(t *testing.T) {
	s := &numbers{size: 20, ctx: latescan.Context(t)}
	q := Query[int]{Limit: 4, Filters: []Filter[int]{{Matches: func(n int) bool { return n%10 == 9 }}}}
	whole, err := s.page(t, q)
	require.NoError(t, err)
	require.Equal(t, []int{9, 19, 9, 19}, whole.Rows)
	var found []int
	for q.Cursor = Start; q.Cursor != ""; {
		page, err := s.page(t, q)
		require.NoError(t, err)
		require.LessOrEqual(t, s.reads, q.Limit+1)
		found, q.Cursor = append(found, page.Rows...), page.Next
	}
	require.Equal(t, whole.Rows, found)
}
