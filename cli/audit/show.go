package audit

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cli/command"
	"tumbler/internal/operation/auditsearch"
	"tumbler/internal/spelling"
)

const timeLayout = "2006-01-02T15:04:05Z"

// keyNames returns key, which is an ID or an alias, and the IDs of the keys that have it as an
// alias in some entry of these logs, or whose IDs begin with it. Most entries name a key only by
// its ID.
func keyNames(key string, sources []source) ([]string, error) {
	if key == "" {
		return nil, nil
	}
	names := []string{key}
	for line, err := range entriesByTime(sources) {
		if err != nil {
			return nil, err
		}
		c := line.Call
		if c == nil {
			continue
		}
		isAlias := slices.Contains(strings.Split(c.Alias, ","), key)
		for _, id := range append(c.Keys, auditsearch.NormalizeID(c.Key)) {
			if (isAlias || auditsearch.ShortID(id) != "" && command.HasIDPrefix(id, key)) && !slices.Contains(names, id) {
				names = append(names, id)
			}
		}
	}
	slices.Sort(names)
	return slices.DeleteFunc(names, func(name string) bool { return name == "" }), nil
}

func show(ctx context.Context, i *command.Invocation) error {
	q := client.AuditQuery{
		Key: i.String("key", ""), Caller: i.String("caller", ""), Action: i.String("action", ""), Outcome: i.String("outcome", ""), Follow: i.Bool("follow"),
	}
	var err error
	if q.Since, _, err = timeFlag(i, "since"); err != nil {
		return err
	}
	if _, q.Until, err = timeFlag(i, "until"); err != nil {
		return err
	}
	if !q.Until.IsZero() && !q.Since.Before(q.Until) {
		return i.UsageErrorf("--since %s is not before --until %s", command.FormatTime(q.Since), command.FormatTime(q.Until))
	}
	if err := i.CheckExclusive("follow", "until"); err != nil {
		return err
	}
	if auditsearch.Check(client.AuditQuery{Outcome: q.Outcome}) != nil {
		return i.UsageErrorf("--outcome %q is not started, done, rejected or failed", q.Outcome)
	}
	// Neither TUMBLER_ADDRESS nor an address before the name of the command selects the cluster:
	// with these, scripts have always read files.
	if !i.Bool("cluster") && !q.Follow && !slices.Contains(i.Context.LocalFlagNames(), "address") {
		return showFromFiles(i, q)
	}
	if len(i.Args) > 0 {
		return i.UsageErrorf("--cluster, --address and --follow ask the nodes: give no file or directory")
	}
	return showFromCluster(ctx, i, q)
}

func showFromFiles(i *command.Invocation, q client.AuditQuery) error {
	paths := i.Args
	if len(paths) == 0 {
		paths = []string{"."}
	}
	files, err := audit.Files(paths...)
	if err != nil && len(i.Args) == 0 {
		return fmt.Errorf("%w. To ask the nodes instead, give --cluster", err)
	} else if err != nil {
		return err
	}
	sources, err := openSources(i, files)
	if err != nil {
		return err
	}
	f := auditsearch.Filter{Caller: q.Caller, Action: q.Action, Outcome: q.Outcome, Since: q.Since, Until: q.Until}
	if f.Keys, err = keyNames(auditsearch.NormalizeID(q.Key), sources); err != nil {
		return err
	}
	if err := checkOneKey(i, f.Keys); err != nil {
		return err
	}
	shown, total, reachedKey := 0, 0, false
	for line, err := range entriesByTime(sources) {
		if err != nil {
			return err
		}
		if (auditsearch.Filter{}).Matches(line.Line) {
			total++
		}
		if f.Matches(line.Line) {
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
	return c != nil && c.Outcome != audit.Done && c.Key != "" && auditsearch.ShortID(c.Key) == ""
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
