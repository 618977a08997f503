package client

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// AccessMetadata is in a page of API keys, sign-in rules, issuers or sessions.
type AccessMetadata struct {
	HasCursors bool   `json:"cursors"`
	NextCursor string `json:"nextCursor,omitempty"` // "": this is the last page
}

// accessPage is a page of one of these lists.
type accessPage struct {
	APIKeys  []APIKey       `json:"api_keys"`
	Rules    []SignInRule   `json:"sign_in_rules"`
	Issuers  []Issuer       `json:"issuers"`
	Sessions []Session      `json:"sessions"`
	Metadata AccessMetadata `json:"metadata"`
}

type accessPager func(context.Context, request) (accessPage, error)

func (c *Client) accessPage(ctx context.Context, r request) (accessPage, error) {
	return call[accessPage](ctx, c, r, nil)
}

func (k *KMS) accessPage(ctx context.Context, r request) (page accessPage, err error) {
	err = k.call(ctx, r, nil, &page)
	return page, err
}

// readAccessList reads a list page by page, or with a limit in the query only its first page. A
// node of an earlier release rejects the query, and is asked for the whole list.
func readAccessList[T any](ctx context.Context, read accessPager, path string, query url.Values, items func(accessPage) []T) ([]T, error) {
	all := []T{}
	for cursor := "start"; cursor != ""; {
		query.Set("cursor", cursor)
		page, err := read(ctx, request{method: http.MethodGet, path: path, query: query})
		if HasReason(err, "BAD_QUERY_PARAM_ERR") || HasCode(err, CodeInvalidRequest) {
			page, err = read(ctx, request{method: http.MethodGet, path: path})
			return items(page), err
		}
		if err != nil {
			return nil, err
		}
		if all, cursor = append(all, items(page)...), page.Metadata.NextCursor; query.Has("limit") {
			break
		}
	}
	return all, nil
}

// APIKeyQuery chooses API keys. The zero value chooses all.
type APIKeyQuery struct {
	Find     string // only those with this name, or whose id begins with these 8 or more characters
	Managers bool   // only the Managers of the instance whose role has not ended
	Limit    int    // at most this many; 0: all
}

func (q APIKeyQuery) excludes(k APIKey) bool {
	prefix := strings.ToLower(strings.TrimSuffix(q.Find, "..."))
	isFound := q.Find == "" || k.Name == q.Find || k.ID == q.Find || len(prefix) >= 8 && strings.HasPrefix(k.ID, prefix)
	return !isFound || q.Managers && !slices.ContainsFunc(k.Grants, func(g Grant) bool {
		return g == Grant{Role: RoleManager, Expires: g.Expires} && (g.Expires.IsZero() || g.Expires.After(time.Now()))
	})
}

func (q APIKeyQuery) read(ctx context.Context, pager accessPager) (APIKeys, error) {
	const maxPage = 1000
	query := url.Values{}
	if q.Find != "" {
		query.Set("find", q.Find)
	} else if q.Managers {
		query.Set("managers", "true")
	}
	if q.Limit > 0 && q.Limit <= maxPage && q.Find == "" {
		query.Set("limit", strconv.Itoa(q.Limit))
	}
	all, err := readAccessList(ctx, pager, "/apikeys", query, func(p accessPage) []APIKey { return p.APIKeys })
	if all = slices.DeleteFunc(all, q.excludes); q.Limit > 0 { // an earlier release sends all
		all = all[:min(len(all), q.Limit)]
	}
	slices.SortFunc(all, func(a, b APIKey) int { return cmp.Compare(a.ID, b.ID) })
	return APIKeys{APIKeys: all}, err
}

// FindAPIKeys lists the API keys that a query chooses, by id.
func (c *Client) FindAPIKeys(ctx context.Context, q APIKeyQuery) (APIKeys, error) {
	return q.read(ctx, c.accessPage)
}

// FindAPIKeys lists those of the API keys that the caller manages which a query chooses, by id.
func (k *KMS) FindAPIKeys(ctx context.Context, q APIKeyQuery) (APIKeys, error) {
	return q.read(ctx, k.accessPage)
}
