package auditsearch

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/internal/format/auditcopy"
)

// Limits of one request on one node.
const (
	maxScanBytes   = 16 << 20 // of the log
	maxAnswerBytes = 1 << 20  // of entries; the last one can exceed it
	maxEntries     = 1000
	maxScans       = 2 // at the same time. Others wait
	maxNotes       = 8
)

// clockSlack is how far the cluster's time may go back within a log without hiding entries from a
// search by time.
const clockSlack = time.Minute

// question is what one node is asked.
type question struct {
	Filter      Filter   `json:"filter"`
	NewestFirst bool     `json:"newest_first,omitempty"`
	Limit       int      `json:"limit"`
	From        position `json:"from,omitzero"` // zero: where the times of the filter begin
}

// answer is what one node has found.
type answer struct {
	Hits    []hit     `json:"hits"`
	Next    position  `json:"next"`    // where the node has stopped
	Reached time.Time `json:"reached"` // time of the last line that it has read
	Done    bool      `json:"done"`    // no line is left that the filter could select
	Notes   []string  `json:"notes,omitempty"`
}

type hit struct {
	Time time.Time       `json:"time"`
	At   position        `json:"at"` // a search from here finds this line first
	Line json.RawMessage `json:"line"`
}

func (a *answer) note(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); len(a.Notes) < maxNotes && !slices.Contains(a.Notes, text) {
		a.Notes = append(a.Notes, text)
	}
}

// Directory searches the log files of one node. It is safe for concurrent use.
type Directory struct {
	path    string
	scans   chan struct{} // has an element for each running scan
	maxScan int           // maxScanBytes, except in tests
}

// NewDirectory returns the Directory with a path.
func NewDirectory(path string) *Directory {
	return &Directory{path: path, scans: make(chan struct{}, maxScans), maxScan: maxScanBytes}
}

// Ask answers a call of Cluster.Ask that is for this node.
func (d *Directory) Ask(ctx context.Context, _ uint32, body []byte) ([]byte, error) {
	var q question
	if err := json.Unmarshal(body, &q); err != nil {
		return nil, err
	}
	if q.Limit < 1 || q.Limit > maxEntries || len(q.Filter.Keys) > 2 || q.From.Offset < 0 {
		return nil, fmt.Errorf("the search exceeds a limit: 1 to %d entries, 2 keys, and no negative offset", maxEntries)
	}
	select {
	case d.scans <- struct{}{}:
		defer func() { <-d.scans }()
	case <-ctx.Done():
		return nil, errors.New("it is busy with other searches")
	}
	a, err := d.scan(q)
	if err != nil {
		return nil, err
	}
	return json.Marshal(a)
}

func (d *Directory) scan(q question) (a answer, _ error) {
	w, err := newWalker(d.path, q, a.note)
	if err != nil {
		return a, err
	}
	sieve, scanned, size := newSieve(q.Filter), 0, 0
	for a.Next = w.position(); scanned < d.maxScan && size < maxAnswerBytes && len(a.Hits) < q.Limit; a.Next = w.position() {
		text, at, err := w.next()
		if err != nil {
			return a, err
		}
		written, isClusterTime := auditcopy.Time(text)
		if a.Done = text == nil || isClusterTime && q.isPast(written); a.Done {
			break
		}
		if scanned += len(text) + 1; !written.IsZero() {
			a.Reached = written
		}
		if first := w.files[0]; first.Number > 1 && auditcopy.LineNumber(text) == 1 && at.name() == first && written.After(q.Filter.Since) {
			a.note("its entries before %s were not searched: their files were removed, renamed or compressed", written.Format(time.RFC3339))
		}
		if !written.IsZero() && (!q.Filter.hasTime(written) || !sieve.passes(text)) {
			continue
		}
		switch line := DecodeLine(text); {
		case line == nil:
			a.note("%s has damaged lines: check it with `tumbler audit verify`", at.name().FileName())
		case q.Filter.Matches(line):
			a.Hits, size = append(a.Hits, hit{line.Time, at, slices.Clone(text)}), size+len(text)
		}
	}
	return a, nil
}

// isPast reports whether the lines that follow one with this time are outside of the filter.
func (q question) isPast(at time.Time) bool {
	if q.NewestFirst {
		return !q.Filter.Since.IsZero() && at.Before(q.Filter.Since.Add(-clockSlack))
	}
	return !q.Filter.Until.IsZero() && at.After(q.Filter.Until.Add(clockSlack))
}
