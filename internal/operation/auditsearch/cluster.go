package auditsearch

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/internal/retry"
)

const (
	askTimeout     = 5 * time.Second        // for the answer of a node
	followInterval = 500 * time.Millisecond // between two questions while a request waits for entries
	followWait     = 20 * time.Second       // how long it waits

	maxText   = 512 // bytes of a text in a query, as of a field of an entry
	maxCursor = 8 << 10
)

// Cluster searches the logs of all members.
type Cluster struct {
	Members func() []uint32
	// Ask calls Directory.Ask on a member.
	Ask func(ctx context.Context, node uint32, body []byte) ([]byte, error)
	// KeyOfAlias returns the id of the key that has an alias now, or "". It may be nil.
	KeyOfAlias func(alias string) string
	// Now returns the cluster's time. If it is nil, Search uses time.Now.
	Now func() time.Time
}

// cursor is the content of client.AuditPage.Cursor.
type cursor struct {
	Nodes   map[uint32]position `json:"nodes"`
	Since   time.Time           `json:"since,omitzero"`    // when somebody began to follow
	Missing []uint32            `json:"missing,omitempty"` // the nodes that did not answer
}

func invalid(format string, args ...any) error {
	return &client.Error{Code: client.CodeInvalidRequest, Message: fmt.Sprintf(format, args...)}
}

func decodeCursor(text string) (c cursor, _ error) {
	data, err := base64.RawURLEncoding.DecodeString(text)
	if len(text) > maxCursor || text != "" && (err != nil || json.Unmarshal(data, &c) != nil) {
		return c, invalid("the cursor is not from an earlier answer: begin the search again")
	}
	if c.Nodes == nil {
		c.Nodes = map[uint32]position{}
	}
	return c, nil
}

func (c cursor) encode() (string, error) {
	data, err := json.Marshal(c)
	return base64.RawURLEncoding.EncodeToString(data), err
}

// Check returns a *client.Error if a query is invalid.
func Check(q client.AuditQuery) error {
	switch {
	case max(len(q.Key), len(q.Caller), len(q.Action)) > maxText:
		return invalid("the key, the caller and the action can have at most %d bytes", maxText)
	case !slices.Contains([]audit.Outcome{"", audit.Started, audit.Done, audit.Rejected, audit.Failed}, audit.Outcome(q.Outcome)):
		return invalid("the outcome %.40q is not started, done, rejected or failed", q.Outcome)
	case q.Limit < 0 || q.Limit > maxEntries:
		return invalid("the limit is not between 1 and %d", maxEntries)
	case !q.Until.IsZero() && !q.Since.Before(q.Until):
		return invalid("the beginning of the time is not before its end")
	case q.Follow && (q.NewestFirst || !q.Until.IsZero()):
		return invalid("following the log goes from old entries to new ones, and has no end")
	}
	return nil
}

// Search returns the next page of a search.
func (c Cluster) Search(ctx context.Context, q client.AuditQuery) (client.AuditPage, error) {
	at, err := decodeCursor(q.Cursor)
	if err = cmp.Or(Check(q), err); err != nil {
		return client.AuditPage{}, err
	}
	if q.Follow && q.Since.IsZero() && at.Since.IsZero() {
		if at.Since = time.Now().UTC(); c.Now != nil {
			at.Since = c.Now().UTC()
		}
	}
	asked := question{NewestFirst: q.NewestFirst, Limit: cmp.Or(q.Limit, maxEntries), Filter: Filter{
		Keys: c.keys(q.Key), Caller: q.Caller, Action: q.Action, Outcome: q.Outcome,
		Since: cmp.Or(q.Since, at.Since), Until: q.Until, WithoutSearches: q.Follow,
	}}
	for began := time.Now(); ; {
		missing := at.Missing
		page := c.nextPage(ctx, asked, &at)
		hasNews := len(page.Entries)+len(page.Notes) > 0 || page.More || !slices.Equal(missing, at.Missing)
		if !q.Follow || q.Cursor == "" || hasNews || time.Since(began) > followWait {
			page.Cursor, err = at.encode()
			return page, cmp.Or(ctx.Err(), err)
		}
		if !retry.Sleep(ctx, followInterval) {
			return client.AuditPage{}, ctx.Err()
		}
	}
}

// keys returns the value of Filter.Keys for a word. Most entries name a key only by its id.
func (c Cluster) keys(word string) []string {
	if word == "" {
		return nil
	}
	if c.KeyOfAlias != nil {
		if id := c.KeyOfAlias(word); id != "" {
			return []string{word, id}
		}
	}
	return []string{NormalizeID(word)}
}

// nodeAnswer is an answer without the hits that are in the page already.
type nodeAnswer struct {
	answer
	node uint32
	err  error
}

func (c Cluster) ask(ctx context.Context, node uint32, q question) (a answer, _ error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	body, err := json.Marshal(q)
	if err == nil {
		body, err = c.Ask(ctx, node, body)
	}
	if err == nil {
		err = json.Unmarshal(body, &a)
	}
	return a, err
}

// nextPage asks each member once, and moves the cursor behind the entries that it returns.
func (c Cluster) nextPage(ctx context.Context, q question, at *cursor) client.AuditPage {
	members := c.Members()
	answers := make([]*nodeAnswer, len(members))
	var calls sync.WaitGroup
	for i, node := range members {
		own := q
		own.From = at.Nodes[node]
		calls.Go(func() {
			a, err := c.ask(ctx, node, own)
			answers[i] = &nodeAnswer{a, node, err}
		})
	}
	calls.Wait()
	var page client.AuditPage
	at.Missing = nil
	answers = slices.DeleteFunc(answers, func(a *nodeAnswer) bool {
		if a.err != nil {
			page.Missing, at.Missing = append(page.Missing, client.AuditNodeNote{Node: a.node, Text: a.err.Error()}), append(at.Missing, a.node)
		}
		return a.err != nil
	})
	page.Entries = merge(slices.Clone(answers), q)
	for _, a := range answers {
		if at.Nodes[a.node] = a.Next; len(a.Hits) > 0 {
			at.Nodes[a.node] = a.Hits[0].At
		}
		page.More = page.More || !a.Done || len(a.Hits) > 0
		for _, text := range a.Notes {
			page.Notes = append(page.Notes, client.AuditNodeNote{Node: a.node, Text: text})
		}
	}
	return page
}

// merge takes hits from the answers in the order of their times. It stops at the time up to which
// some node has read, since that node may have the next entry.
func merge(answers []*nodeAnswer, q question) []client.AuditEntry {
	head := func(a *nodeAnswer) time.Time {
		if len(a.Hits) > 0 {
			return a.Hits[0].Time
		}
		return a.Reached
	}
	entries := []client.AuditEntry{}
	for size := 0; len(entries) < q.Limit && size < maxAnswerBytes; {
		if answers = slices.DeleteFunc(answers, func(a *nodeAnswer) bool { return a.Done && len(a.Hits) == 0 }); len(answers) == 0 {
			break
		}
		first := slices.MinFunc(answers, func(a, b *nodeAnswer) int {
			if q.NewestFirst {
				return head(b).Compare(head(a))
			}
			return head(a).Compare(head(b))
		})
		if len(first.Hits) == 0 {
			break
		}
		entries, size = append(entries, client.AuditEntry{Node: first.node, Entry: first.Hits[0].Line}), size+len(first.Hits[0].Line)
		first.Hits = first.Hits[1:]
	}
	return entries
}
