package managedkeys

import (
	"slices"
	"strings"

	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/listing"
	"tumbler/kms"
)

// This file ties columns to the lists that the state keeps. A subset must have exactly the rows
// that the column's filter accepts, since its length becomes total_count.

// sortedBy returns the column, whose order the state has as a list.
func (c column[T]) sortedBy(by recordlist.By) column[T] {
	c.order = listing.Order{IsSorted: true, By: by}
	return c
}

// foundBy returns the column, with the function that returns the lists for the values of a filter.
func (c column[T]) foundBy(subset func(wanted []string) *listing.Subset) column[T] {
	c.subset = subset
	return c
}

// constantColumn returns a column that has the same text in every row.
func constantColumn[T any](name, text string, allowed ...string) column[T] {
	c := textColumn(name, isAnyOf, func(T) string { return text }, allowed...)
	c.constant = text
	return c.foundBy(func([]string) *listing.Subset { return noRows })
}

var noRows = new(listing.Subset)

func withName(wanted []string) *listing.Subset {
	return listing.Between(recordlist.Name, wanted[0], wanted[0]+"\x00")
}

func withNamePrefix(wanted []string) *listing.Subset {
	return listing.Between(recordlist.Name, wanted[0], wanted[0]+recordlist.End)
}

func withIDPrefix(wanted []string) *listing.Subset {
	const lowest, highest = "00000000-0000-0000-0000-000000000000", "ffffffff-ffff-ffff-ffff-ffffffffffff"
	text, size := wanted[0], min(len(wanted[0]), len(lowest))
	first, isID := kms.ParseID(text + lowest[size:])
	last, _ := kms.ParseID(text + highest[size:])
	if !isID || !strings.HasPrefix(kms.FormatID(first), text) {
		return noRows
	}
	return listing.Between(recordlist.ID, string(first[:]), string(last[:])+"\x00")
}

func distinct(texts []string) []string { return slices.Compact(slices.Sorted(slices.Values(texts))) }

func withStates(wanted []string) *listing.Subset {
	return &listing.Subset{By: recordlist.State, Values: mapSlice(distinct(wanted), recordlist.Digest)}
}

func withTemplates(wanted []string) *listing.Subset {
	subset := &listing.Subset{By: recordlist.Template}
	for _, text := range distinct(wanted) {
		if id, _ := kms.ParseID(text); kms.FormatID(id) == text {
			subset.Values = append(subset.Values, recordlist.Value(id))
		}
	}
	return subset
}

func withSyncFlag(wanted []string) *listing.Subset {
	if wanted[0] == flagOK {
		return listing.Whole(recordlist.InSync)
	}
	return listing.Whole(recordlist.OutOfSync)
}

func withPending(wanted []string) *listing.Subset {
	if wanted[0] != "true" {
		return nil
	}
	return listing.Whole(recordlist.Pending)
}
