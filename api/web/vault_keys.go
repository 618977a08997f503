package web

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/web/theme"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/listing"
	"tumbler/kms"
	"tumbler/orchestrator"
)

type (
	managedQuery  = listing.Query[*orchestrator.Key]
	managedFilter = listing.Filter[*orchestrator.Key]
)

var onlyOutOfSync = managedFilter{
	Matches: func(k *orchestrator.Key) bool { return slices.ContainsFunc(k.Copies, isOutOfSync) },
	Subset:  listing.Whole(recordlist.OutOfSync),
}

// managedKeys returns the keys for one page, and one more if a next page follows.
func (s *Server) managedKeys(r *request, q managedQuery, vaults ...string) (keys []*orchestrator.Key, _ error) {
	for q.Cursor != "" && len(keys) <= keysPerPage { // a page may be short
		q.Limit = keysPerPage + 1 - len(keys)
		page, err := s.Orchestrator.KeyPage(r.Context(), r.caller, q, vaults...)
		if err != nil {
			return nil, err
		}
		keys, q.Cursor = append(keys, page.Rows...), page.Next
	}
	return keys, nil
}

// describeVault writes the headline. wrong begins the list of the keys that are out of sync.
func (p *vaultPage) describeVault(wrong listing.Page[*orchestrator.Key]) {
	name, all := p.Vault.Name, max(p.Vault.Keys, wrong.Total) // they were counted one after the other
	some := func(n int, state string) string {
		if n == all {
			return fmt.Sprintf("%s in %s %s %s", theme.Sentence(theme.All(uint64(n), "key")), name, byNumber(n, "is", "are"), state)
		}
		return fmt.Sprintf("%s of %s in %s %s %s", theme.Sentence(strings.Fields(words(n, "key"))[0]), words(all, "key"), name, byNumber(n, "is", "are"), state)
	}
	switch {
	case all == 0:
		p.Headline, p.Text = name+" has no keys yet", "A key needs a keystore, and a template that selects the keystore."
	case len(wrong.Rows) > 0:
		first := wrong.Rows[0]
		p.Headline = some(wrong.Total, "out of sync")
		p.Text = byNumber(wrong.Total, "It is ", "The first is ") + first.Name + " in " + p.Problems(first)[0] +
			when(wrong.Total < all, " Every other key is in sync in all its keystores.")
	default:
		p.Headline, p.Text = some(all, "in sync"), "Every key was in sync in all its keystores at its last check."
	}
}

// chooseKeys selects the keys that the address asks for, and the keystores that have any of them.
// wrong is how many keys of the vault are out of sync.
func (p *vaultPage) chooseKeys(wrong int) error {
	query := p.r.URL.Query()
	p.Search, p.OutOfSync = strings.TrimSpace(query.Get("q")), query.Get("show") == "out-of-sync"
	link := func(outOfSync bool, more ...string) string {
		return address(recordURL("vaults", p.Vault.ID), append(more, "q", p.Search, "show", when(outOfSync, "out-of-sync"))...)
	}
	p.Filters = []filter{{"All", link(false), !p.OutOfSync}, {"Out of sync", link(true), p.OutOfSync}}
	search, after, total := strings.ToLower(p.Search), query.Get("after"), p.Vault.Keys
	q := managedQuery{Order: listing.ByName, Cursor: listing.FromName(after + "\x00")}
	if p.OutOfSync {
		q.Filters, total = append(q.Filters, onlyOutOfSync), wrong
	}
	if search != "" {
		q.HasName = func(name string) bool { return strings.Contains(strings.ToLower(name), search) }
		q.Filters, total = append(q.Filters, managedFilter{Matches: func(k *orchestrator.Key) bool { return q.HasName(k.Name) }}), 0
	}
	keys, err := p.s.managedKeys(p.r, q, kms.FormatID(p.Vault.ID))
	p.Keys, p.First = keys[:min(len(keys), keysPerPage)], when(after != "", link(p.OutOfSync))
	p.Keystores = keystoresOf(p.Keys)

	seen, _ := strconv.ParseUint(query.Get("seen"), 10, 30) // the keys on earlier pages
	end := int(seen) + len(p.Keys)
	if len(keys) > keysPerPage {
		p.Next = link(p.OutOfSync, "after", p.Keys[keysPerPage-1].Name, "seen", strconv.Itoa(end))
	} else {
		total = end
	}
	p.Found = when(len(keys) > 0, p.Count(int(seen)+1)+" to "+p.Count(end)+when(total >= end, " of "+p.Count(total)))
	return err
}

// keystoresOf returns the keystores that have any of these keys, by name.
func keystoresOf(keys []*orchestrator.Key) (stores []*orchestrator.Keystore) {
	for _, k := range keys {
		for _, held := range k.Copies {
			if !slices.ContainsFunc(stores, func(store *orchestrator.Keystore) bool { return store.ID == held.Keystore }) {
				stores = append(stores, held.Store)
			}
		}
	}
	slices.SortFunc(stores, func(a, b *orchestrator.Keystore) int { return strings.Compare(a.Name, b.Name) })
	return stores
}
