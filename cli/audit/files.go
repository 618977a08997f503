package audit

import (
	"errors"
	"fmt"
	"iter"
	"regexp"
	"slices"

	"tumbler/audit"
	"tumbler/cli/command"
	"tumbler/internal/format/auditcopy"
	"tumbler/internal/operation/auditsearch"
)

// entry is a line of a node's log.
type entry = auditsearch.Entry

// source returns lines of the log of one crypto unit, in their order. It can be read again.
type source = iter.Seq2[entry, error]

// openSources returns the logs in files of nodes, and in copies of collectors.
func openSources(i *command.Invocation, files []string) (sources []source, _ error) {
	copies, originals, err := auditcopy.Open(files)
	if err != nil {
		return nil, err
	}
	i.AtEnd(func() error { copies.Close(); return nil })
	for _, finding := range copies.Findings {
		command.PrintWarning(i.Streams.Err, "%v", new(audit.Problem(finding)))
	}
	for _, files := range byUnit(originals) {
		sources = append(sources, readEntries(files))
	}
	for rest := copies.Files; len(rest) > 0; {
		count := 1
		for count < len(rest) && rest[count].Unit == rest[0].Unit {
			count++
		}
		sources, rest = append(sources, readCopies(rest[:count])), rest[count:]
	}
	return sources, nil
}

// entriesByTime returns the lines of several logs, the oldest first.
func entriesByTime(sources []source) iter.Seq2[entry, error] {
	type log struct {
		next   func() (entry, error, bool)
		oldest entry // the oldest entry that was not returned yet; its Line is nil at the end of the log
	}
	return func(yield func(entry, error) bool) {
		var logs []*log
		for _, s := range sources {
			next, stop := iter.Pull2(s)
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
				if !yield(entry{Node: node, Line: line}, nil) {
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

// readCopies is readEntries for files in the copies of a collector.
func readCopies(files []*auditcopy.File) source {
	return func(yield func(entry, error) bool) {
		for _, file := range files {
			err := file.Each(func(text []byte) error {
				line := auditsearch.DecodeLine(text)
				if line == nil {
					return fmt.Errorf("%s: line %d is not a line of an audit log", file.Path, auditcopy.LineNumber(text))
				}
				if !yield(entry{Node: file.Node, Line: line}, nil) {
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
