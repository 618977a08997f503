package audit

import (
	"bytes"
	"path/filepath"
	"slices"
	"time"
)

// RecentCall is a call that has ended, with the time of its entry.
type RecentCall struct {
	Time time.Time
	Event
}

// RecentCalls reads at most this much of the log, so that it never takes more than some
// milliseconds.
const (
	maxRecentBytes = 1 << 20
	maxRecentFiles = 3
)

// RecentCalls returns up to limit calls that used a key, the newest first. It leaves out the
// actions in ignore. It looks only at the newest entries of the log, so there may be older calls.
func (l *Log) RecentCalls(key string, limit int, ignore ...string) (calls []RecentCall, err error) {
	l.mu.Lock()
	file := l.file
	l.mu.Unlock()
	if file == nil {
		return nil, nil
	}
	codec, quoted, left := newCodec(), []byte(`"`+key+`"`), int64(maxRecentBytes)
	for number := file.number; number > 0 && file.number-number < maxRecentFiles && left > 0; number-- {
		text, err := readTail(filepath.Join(l.config.Dir, logFileName(file.unit, number)), left)
		if err != nil {
			return calls, err
		}
		left -= int64(len(text)) + 1
		for len(text) > 0 {
			start := bytes.LastIndexByte(text, '\n') + 1
			if raw := text[start:]; bytes.Contains(raw, quoted) {
				line, err := codec.decode(raw) // fails for the first line if text begins in the middle of it
				if err == nil && line.Call != nil && line.Call.Outcome != Started && !slices.Contains(ignore, line.Call.Action) &&
					(line.Call.Key == key || slices.Contains(line.Call.Keys, key)) {
					calls = append(calls, RecentCall{line.Time, *line.Call})
				}
			}
			if len(calls) == limit {
				return calls, nil
			}
			text = text[:max(0, start-1)]
		}
	}
	return calls, nil
}
