package audit

import "time"

// This file has what the log does every second: it signs, begins new files, and removes old ones.

// tick writes summaries, and signs new lines. It begins a new file if the current one is large, old
// or unwritable, or if the disk has free space again. Then it removes old files.
func (l *Log) tick(now time.Time) {
	free := l.config.FreeSpace()
	l.mu.Lock()
	defer l.mu.Unlock()
	wasFull := l.diskFull
	l.freeSpace, l.diskFull = free, free <= 0
	if l.diskFull && !wasFull {
		l.lastErr = errDiskSpace
	}
	if l.diskFull != wasFull && l.err == nil {
		l.config.OnChange(l.unwritable(false))
	}
	if l.err == nil {
		if err := l.signNewLines(now); err != nil {
			l.fail(err)
		}
	}
	if l.err != nil || wasFull && !l.diskFull || l.file.written.size >= l.config.MaxFileSize || !l.file.opened.Add(l.config.MaxFileAge).After(now) {
		l.nextFile(nil)
	}
	if l.err == nil {
		l.finishNewFile()
	}
}

// finishNewFile does the work for a new file that no call has to wait for: it stores the hash of
// the first line in the crypto unit, and removes old files. If a part fails, the next tick tries it
// again. finishNewFile releases l.mu meanwhile.
func (l *Log) finishNewFile() {
	file := l.file
	l.mu.Unlock()
	defer l.mu.Lock()
	if l.config.Unit.AuditHead().File != file.number {
		_ = l.config.Unit.KeepAuditHead(file.firstHead)
	}
	if now := l.config.Now(); l.config.Keep > 0 && !file.cleaned && !now.IsZero() {
		l.config.removeOldFiles(file, now)
		file.cleaned = true
	}
}

// signNewLines writes the summaries of the last minute, and a line with a signature of all new
// lines. It returns when these lines are on the disk.
func (l *Log) signNewLines(now time.Time) error {
	if l.freeSpace > 0 { // callers without credentials must not fill the disk
		if err := l.queueSummaries(now); err != nil {
			return err
		}
	}
	if l.file.signed == l.file.lines {
		l.queued++ // write no bytes: appendLines still checks that nobody moved the file
		return l.waitForLine(l.queued, false)
	}
	if err := l.queueLine(&Line{}, l.config.Unit); err != nil {
		return err
	}
	return l.waitForLine(l.queued, true)
}

// endFile writes the last line of the file, with a signature, and closes the file. The caller has
// set replacingSince, so no other line can follow. endFile releases l.mu meanwhile.
func (l *Log) endFile() error {
	if err := l.queueLine(&Line{End: true}, l.config.Unit); err != nil {
		return err
	}
	if err := l.waitForLine(l.queued, true); err != nil {
		return err
	}
	l.file.closed = true
	l.mu.Unlock()
	defer l.mu.Lock()
	return l.file.Close()
}

// nextFile ends the current file if possible, and begins the next one. If between is not nil,
// nextFile calls it after the end of one file and before the beginning of the next, with the error
// that prevented the end, or nil. It releases l.mu meanwhile.
func (l *Log) nextFile(between func(error)) {
	l.replacingSince = time.Now()
	defer func() {
		l.replacingSince = time.Time{}
		l.changed.Broadcast()
	}()
	closed := false
	if l.err == nil && l.file != nil {
		err := l.endFile()
		if err != nil {
			l.fail(err)
		}
		closed = err == nil
	}
	for !l.writingSince.IsZero() || !l.syncingSince.IsZero() {
		l.changed.Wait()
	}
	if l.file != nil && l.file.synced != l.file.written && !l.file.damaged {
		l.sync()
	}
	first, missing, old := FileHeader{MissingCalls: l.missingCalls - l.reportedMissing}, l.missingCalls, l.file
	if l.lastErr != nil && (first.MissingCalls > 0 || !closed) {
		first.Error = l.lastErr.Error()
	}
	failed := l.err
	l.mu.Unlock()
	if between != nil {
		between(failed)
	}
	next, err := l.config.createFile(first, old, closed)
	if err == nil && old != nil { // not earlier: Verify sees by the lock on the file that it is in use
		_ = old.Close() // it may already be closed
	}
	l.mu.Lock()
	if err != nil {
		l.setError(err)
		return
	}
	if l.lastErr != nil && l.lost == l.queued {
		// All earlier lines were lost. Count the new file's first line. Otherwise
		// waitForLine(l.queued) would return the old error.
		l.queued++
	}
	l.file, l.written, l.synced, l.reportedMissing = next, l.queued, l.queued, missing
	if l.err != nil {
		l.err = nil
		l.config.OnChange(l.unwritable(false))
	}
}
