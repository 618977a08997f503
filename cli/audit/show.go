package audit

import (
	"context"
	"errors"
	"iter"
	"regexp"
	"slices"
	"strings"
	"time"

	"tumbler/audit"
	"tumbler/cli/command"
	"tumbler/cryptounit/order"
	"tumbler/internal/spelling"
)

const timeLayout = "2006-01-02T15:04:05Z"

// filter selects entries. An empty field selects all.
type filter struct {
	keys         []string // the value of --key, and the IDs of keys that have it as an alias
	caller       string   // name or ID of an API key or operator, or the first 8 digits of an API key's ID
	since, until time.Time
}

func (f filter) matches(line *audit.Line) bool {
	if !f.since.IsZero() && line.Time.Before(f.since) || !f.until.IsZero() && !line.Time.Before(f.until) {
		return false
	}
	if line.Call == nil {
		return line.Unauthenticated != nil && len(f.keys) == 0 && f.caller == ""
	}
	return (len(f.keys) == 0 || slices.ContainsFunc(f.keys, func(key string) bool { return concernsKey(line.Call, key) })) &&
		(f.caller == "" || slices.Contains([]string{line.Call.Name, line.Call.Caller, shortID(line.Call.Caller)}, f.caller) || normalizeID(f.caller) == line.Call.Caller)
}

// normalizeID returns a UUID in lower case, as log entries have it, and any other text unchanged.
func normalizeID(text string) string {
	if id, err := order.ParseID(text); err == nil {
		return id.String()
	}
	return text
}

// shortID returns the first 8 digits of an ID, such as that of an API key: several can have the
// same name. It returns "" for any other text.
func shortID(caller string) string {
	if _, err := order.ParseID(caller); err != nil {
		return ""
	}
	return caller[:8]
}

func concernsKey(c *audit.Event, key string) bool {
	return key == normalizeID(c.Key) || slices.Contains(strings.Split(c.Alias, ","), key) || slices.Contains(c.Keys, key) || strings.Contains(c.Detail, "API key "+key)
}

// keyNames returns key, which is an ID or an alias, and the IDs of the keys that have it as an
// alias in some entry of these files, or whose IDs begin with it. Most entries name a key only by
// its ID.
func keyNames(key string, files []string) ([]string, error) {
	if key == "" {
		return nil, nil
	}
	names := []string{key}
	for line, err := range entriesByTime(files) {
		if err != nil {
			return nil, err
		}
		c := line.Call
		if c == nil {
			continue
		}
		isAlias := slices.Contains(strings.Split(c.Alias, ","), key)
		for _, id := range append(c.Keys, normalizeID(c.Key)) {
			if (isAlias || shortID(id) != "" && command.HasIDPrefix(id, key)) && !slices.Contains(names, id) {
				names = append(names, id)
			}
		}
	}
	slices.Sort(names)
	return slices.DeleteFunc(names, func(name string) bool { return name == "" }), nil
}

func show(_ context.Context, i *command.Invocation) error {
	f := filter{caller: i.String("caller", "")}
	var err error
	if f.since, _, err = timeFlag(i, "since"); err != nil {
		return err
	}
	if _, f.until, err = timeFlag(i, "until"); err != nil {
		return err
	}
	if !f.until.IsZero() && !f.since.Before(f.until) {
		return i.UsageErrorf("--since %s is not before --until %s", command.FormatTime(f.since), command.FormatTime(f.until))
	}
	paths := i.Args
	if len(paths) == 0 {
		paths = []string{"."}
	}
	files, err := audit.Files(paths...)
	if err != nil {
		return err
	}
	if f.keys, err = keyNames(normalizeID(i.String("key", "")), files); err != nil {
		return err
	}
	if err := checkOneKey(i, f.keys); err != nil {
		return err
	}
	shown, total, reachedKey := 0, 0, false
	for line, err := range entriesByTime(files) {
		if err != nil {
			return err
		}
		if (filter{}).matches(line.Line) {
			total++
		}
		if f.matches(line.Line) {
			if err := printEntry(i, line, shown == 0); err != nil {
				return err
			}
			shown++
			reachedKey = reachedKey || !isFailedLookup(line.Call)
		}
	}
	printEnd(i, shown, total)
	if i.Has("key") && shown > 0 && !reachedKey {
		command.PrintLine(i.Streams.Err, "Note: %q matches only failed lookups. A command first tries a name as\n"+
			"an alias, and then repeats the call with the key's ID.\n"+hintKeyID, i.String("key", ""))
	}
	return nil
}

const hintKeyID = "Give --key the ID that `tumbler kms key list --all --search NAME` shows."

// isFailedLookup reports whether a call did not succeed, and its entry has the caller's text in
// place of the ID of a key.
func isFailedLookup(c *audit.Event) bool {
	return c != nil && c.Outcome != audit.Done && c.Key != "" && shortID(c.Key) == ""
}

// checkOneKey returns an error if --key is the beginning of the IDs of several keys.
func checkOneKey(i *command.Invocation, keys []string) error {
	word := i.String("key", "")
	var found []command.Candidate
	for _, id := range keys {
		if id != word && command.HasIDPrefix(id, word) {
			found = append(found, command.Candidate{ID: id})
		}
	}
	if len(found) > 1 {
		return i.AmbiguousError(word, "key", found)
	}
	return nil
}

// timeFlag reads a flag with a time, a day, or a duration before now. end differs from start only
// for a day. Without the flag both are zero.
func timeFlag(i *command.Invocation, flag string) (start, end time.Time, _ error) {
	text := i.String(flag, "")
	if span, ok := spelling.Duration(text); ok && span > 0 {
		start = time.Now().Add(-span)
		return start, start, nil
	}
	start, end, ok := spelling.Time(text)
	if !ok && text != "" {
		return start, end, i.UsageErrorf("--%s %q is not a time such as 2026-12-17T21:00:00Z or 2026-12-17, nor a duration such as 24h", flag, text)
	}
	return start, end, nil
}

// entry is a line of a node's log.
type entry struct {
	Node uint32 `json:"node"`
	*audit.Line
}

// entriesByTime returns the lines of several logs, the oldest first. The files of one crypto unit
// are read one after the other.
func entriesByTime(files []string) iter.Seq2[entry, error] {
	type log struct {
		next   func() (entry, error, bool)
		oldest entry // the oldest entry that was not returned yet; its Line is nil at the end of the log
	}
	return func(yield func(entry, error) bool) {
		var logs []*log
		for _, files := range byUnit(files) {
			next, stop := iter.Pull2(readEntries(files))
			defer stop()
			logs = append(logs, &log{next: next})
		}
		for toRead := slices.Clone(logs); ; {
			for _, l := range toRead {
				var err error
				if l.oldest, err, _ = l.next(); err != nil {
					yield(entry{}, err)
					return
				}
			}
			logs = slices.DeleteFunc(logs, func(l *log) bool { return l.oldest.Line == nil })
			if len(logs) == 0 {
				return
			}
			first := slices.MinFunc(logs, func(a, b *log) int { return a.oldest.Time.Compare(b.oldest.Time) })
			if !yield(first.oldest, nil) {
				return
			}
			toRead = append(toRead[:0], first)
		}
	}
}

// fileNumber matches the end of the path of a log file, which may be compressed.
var fileNumber = regexp.MustCompile(`[0-9]*(\.jsonl[^/]*)?$`)

// byUnit groups the files of each crypto unit: their paths differ only in the number of the file.
// Within a group the files keep their order.
func byUnit(files []string) (groups [][]string) {
	withoutNumber := func(path string) string { return fileNumber.ReplaceAllString(path, "") }
	for _, file := range files {
		i := slices.IndexFunc(groups, func(g []string) bool { return withoutNumber(g[0]) == withoutNumber(file) })
		if i < 0 {
			i, groups = len(groups), append(groups, nil)
		}
		groups[i] = append(groups[i], file)
	}
	return groups
}

var errStop = errors.New("no more lines are wanted")

// readEntries returns the lines of files, one file after the other.
func readEntries(files []string) iter.Seq2[entry, error] {
	return func(yield func(entry, error) bool) {
		for _, file := range files {
			node := uint32(0)
			err := audit.Read(file, func(line *audit.Line) error {
				if line.File != nil {
					node = line.File.Node
				}
				if !yield(entry{node, line}, nil) {
					return errStop
				}
				return nil
			})
			if err != nil {
				if !errors.Is(err, errStop) {
					yield(entry{}, err)
				}
				return
			}
		}
	}
}
