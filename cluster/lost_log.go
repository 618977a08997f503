package cluster

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"golang.org/x/sys/unix"

	"tumbler/cluster/storage"
	"tumbler/failpoint"
)

// A node must never continue with an older copy of its log, because the copy lacks votes and
// entries that the node has confirmed to others. The copy itself does not show that it is old. So a
// node marks its log: at each start, when it closes, and about every second if the log has changed.
//
//   - A mark is a small file beside the log, and each mark is a new file. The log stores the inodes
//     of the mark and of itself. So the next start detects that the log was copied, or overwritten
//     with an older copy.
//   - Marks are numbered and signed, and the members remember each other's newest mark. So a node
//     also detects that its whole disk or virtual machine was rolled back, if one member that
//     answers has seen a mark that is newer than the copy. It finds out before it votes or accepts
//     an entry.
//
// The number alone is not enough: the older copy continues to count, and soon passes the number
// that the members remember. So each mark also belongs to a period with a random name. A new period
// begins at each start, unless the last one was not confirmed, and again when more than half of the
// voters have confirmed that they know no newer mark. Example: A copy was made at mark 100, and the
// log continued to mark 150. Then the copy is restored, and begins a period at mark 101. A member
// remembers mark 150 of another period, so the copy is old.

const logMarkName = "start"

// Keys in Bolt: the logMarkRecord, and the newest marks of the other members, both as JSON.
var (
	logMarkKey   = []byte("tumbler/start-mark")
	seenMarksKey = []byte("tumbler/seen-marks")
)

// logMarkRecord is what the log stores about its newest mark.
type logMarkRecord struct {
	Log         string   `json:"log"`    // fingerprint of the log file, see fileFingerprint
	Files       []string `json:"files"`  // fingerprints of the mark, and of the previous one: a crash can leave either
	Number      uint64   `json:"number"` // from 1
	Period      string   `json:"period"`
	PeriodStart uint64   `json:"first"`     // number of the first mark in the period
	Confirmed   bool     `json:"confirmed"` // more than half of the voters knew no newer mark in this period
}

// beginPeriod lets the next mark begin a new period.
func (r *logMarkRecord) beginPeriod() {
	r.Period, r.PeriodStart, r.Confirmed = rand.Text(), r.Number+1, false
}

// logMark is a mark as other members get it.
type logMark struct {
	Number      uint64    `json:"number"`
	Period      string    `json:"period"`
	PeriodStart uint64    `json:"first"` // number of the first mark in the period
	Signature   signature `json:"signature"`
}

func (m logMark) signingInput(id raft.ServerID) []byte {
	return fmt.Appendf(nil, "tumbler mark %s %d %s %d", id, m.Number, m.Period, m.PeriodStart)
}

// logMarks makes the marks of this node's log, and remembers those of the other members. Its
// methods are safe for concurrent use.
type logMarks struct {
	log    *storage.Log
	signer signer

	writeMu       sync.Mutex // held during a write to disk; guards the next two fields
	fingerprint   string     // fingerprint of the newest mark, or ""
	markedChanges uint64     // Log.ChangeCount when the newest mark was made

	mu          sync.Mutex // never held during a write to disk
	record      logMarkRecord
	seen        map[raft.ServerID]logMark // the newest marks of the other members
	seenChanged bool                      // since seen was written to Bolt
}

// openLogMarks makes a new mark of the log. If the log is a copy, it returns ErrLogCopied instead,
// unless acceptCopy is true.
func openLogMarks(log *storage.Log, signer signer, acceptCopy bool) (*logMarks, error) {
	m := &logMarks{log: log, signer: signer, seen: map[raft.ServerID]logMark{}}
	for key, value := range map[string]any{string(logMarkKey): &m.record, string(seenMarksKey): &m.seen} {
		stored, err := log.Bolt.Get([]byte(key))
		if err == nil {
			err = json.Unmarshal(stored, value)
		}
		if err != nil && !errors.Is(err, raftboltdb.ErrKeyNotFound) {
			return nil, fmt.Errorf("reading the marks of the log in %s: %w", log.Dir, err)
		}
	}
	var err error
	if m.fingerprint, err = fileFingerprint(m.path(), os.ReadFile); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	logFile, err := m.logFingerprint()
	if err != nil {
		return nil, err
	}
	if m.record.Number > 0 && !acceptCopy && (m.record.Log != logFile || !slices.Contains(m.record.Files, m.fingerprint)) {
		return nil, fmt.Errorf("%s: %w", log.Dir, ErrLogCopied)
	}
	record := m.record
	if record.Confirmed || record.Period == "" {
		record.beginPeriod()
	}
	return m, m.writeNext(record)
}

func (m *logMarks) path() string { return filepath.Join(m.log.Dir, logMarkName) }

// fileFingerprint returns a hash of a file's inode, its time of creation, and the result of read.
func fileFingerprint(path string, read func(string) ([]byte, error)) (string, error) {
	inode, created, err := fileID(path)
	if err != nil {
		return "", err
	}
	content, err := read(path)
	if err != nil {
		return "", err
	}
	hash := sha256.Sum256(fmt.Appendf(nil, "%d %d %s", inode, created, content))
	return hex.EncodeToString(hash[:16]), nil
}

func (m *logMarks) logFingerprint() (string, error) {
	return fileFingerprint(filepath.Join(m.log.Dir, storage.LogFileName), func(string) ([]byte, error) { return nil, nil })
}

// writeNext makes the next mark, and stores the record of it in the log. A crash between the two
// steps leaves a mark that the log knows. The caller holds writeMu, or is the only user.
func (m *logMarks) writeNext(record logMarkRecord) error {
	next := m.path() + ".next"
	if err := os.Remove(next); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if err := storage.WriteNewFile(next, []byte("The log in this directory has stored the identity of this file. "+
		"Do not copy or replace it.\n"+rand.Text()+"\n")); err != nil {
		return err
	}
	file, err := fileFingerprint(next, os.ReadFile)
	if err != nil {
		return err
	}
	if record.Log, err = m.logFingerprint(); err != nil {
		return err
	}
	record.Files, record.Number = []string{file}, record.Number+1
	if m.fingerprint != "" {
		record.Files = append(record.Files, m.fingerprint)
	}
	encoded, err := json.Marshal(record)
	if err != nil {
		return err
	}
	steps := []func() error{
		func() error {
			return failpoint.Step("start-mark-note", func() error { return m.log.Bolt.Set(logMarkKey, encoded) })
		},
		func() error {
			return failpoint.Step("start-mark", func() error { return errors.Join(os.Rename(next, m.path()), storage.SyncNames(m.log.Dir)) })
		},
	}
	if m.fingerprint == "" { // with the usual order, a crash would leave a record and no mark
		slices.Reverse(steps)
	}
	for _, step := range steps {
		if err := step(); err != nil {
			return fmt.Errorf("writing the mark of the log in %s: %w", m.log.Dir, err)
		}
	}
	m.fingerprint = file
	m.mu.Lock()
	defer m.mu.Unlock()
	m.record = record
	return nil
}

// current returns the record of the newest mark.
func (m *logMarks) current() logMarkRecord {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.record
}

// refresh makes a new mark if the log has changed, and stores new marks of other members. changes
// is Log.ChangeCount.
func (m *logMarks) refresh(changes uint64) error {
	m.writeMu.Lock()
	defer m.writeMu.Unlock()
	if err := m.storeSeen(); err != nil {
		return err
	}
	if changes == m.markedChanges {
		return nil
	}
	err := errors.Join(m.log.SyncCommitted(), m.writeNext(m.current()))
	if err == nil {
		m.markedChanges = changes
	}
	return err
}

func (m *logMarks) storeSeen() error {
	m.mu.Lock()
	changed := m.seenChanged
	seen, err := json.Marshal(m.seen)
	m.seenChanged = false
	m.mu.Unlock()
	if err != nil || !changed {
		return err
	}
	err = failpoint.Step("seen-marks", func() error { return m.log.Bolt.Set(seenMarksKey, seen) })
	if err != nil {
		m.mu.Lock()
		m.seenChanged = true
		m.mu.Unlock()
	}
	return err
}

// confirm stores that more than half of the voters know no newer mark. The first confirmation after
// a start begins a new period.
func (m *logMarks) confirm() error {
	m.writeMu.Lock()
	defer m.writeMu.Unlock()
	record := m.current()
	if record.Confirmed {
		return nil
	}
	record.beginPeriod()
	record.Confirmed = true
	return m.writeNext(record)
}

// ownMark returns the newest mark of this node's log, with this node's signature.
func (m *logMarks) ownMark() logMark {
	record := m.current()
	own := logMark{Number: record.Number, Period: record.Period, PeriodStart: record.PeriodStart}
	own.Signature = m.signer.sign(own.signingInput(m.signer.id))
	return own
}

// recordSeen remembers the mark of another member, unless it comes from an older copy of that
// member's log. It returns the newest mark of the member.
func (m *logMarks) recordSeen(id raft.ServerID, theirs logMark) logMark {
	m.mu.Lock()
	defer m.mu.Unlock()
	seen := m.seen[id]
	follows := theirs.Period == seen.Period || theirs.PeriodStart > seen.Number
	if follows && theirs.Number > seen.Number && theirs.Signature.verify(id, theirs.signingInput(id)) {
		m.seen[id], m.seenChanged = theirs, true
	}
	return m.seen[id]
}

// removeNonMembers removes the marks of nodes that are not members.
func (m *logMarks) removeNonMembers(isMember func(raft.ServerID) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id := range m.seen {
		if !isMember(id) {
			delete(m.seen, id)
			m.seenChanged = true
		}
	}
}

// isOlderThan reports whether this log is older than a mark of it that another member has seen.
func (m *logMarks) isOlderThan(seen logMark) bool {
	record := m.current()
	newer := seen.Number > record.Number || seen.Number >= record.PeriodStart && seen.Period != record.Period
	return newer && seen.Signature.verify(m.signer.id, seen.signingInput(m.signer.id))
}

// checkRollback stops this node if its log is older than a mark that another member has seen. One
// member is enough, because this node has signed the mark itself.
func (c *Cluster) checkRollback(seen logMark) error {
	if !c.marks.isOlderThan(seen) {
		return nil
	}
	err := fmt.Errorf("%s: %w", c.cfg.Dir, ErrOldLogCopy)
	c.fail(err)
	return err
}

// recordExpectedID is called when another node expects this node's number with another log. If this
// node is not a member itself, it has lost its log.
func (c *Cluster) recordExpectedID(by uint32, id raft.ServerID) {
	// before Raft runs, a node does not know whether it is a member
	if !hasNumber(id, c.cfg.Number) || id == c.id || c.atomicRaft.Load() == nil || c.Bootstrapped() {
		return
	}
	if !c.LostLog() {
		c.logger.Error("this node does not have the log with which it became a member", "expected_id", id, "id", c.id, "reported_by", by, "error", ErrLostLog)
	}
	c.lostLogReporter.Store(by)
	c.lostLogReportedAt.set(time.Now())
}

// lostLogTTL is how long a report of a lost log counts. Members repeat it every second. A node
// without a log cannot verify the report, so one report must not count forever.
const lostLogTTL = 10 * time.Second

// LostLog reports whether this node does not have the log with which it became a member, according
// to other nodes.
func (c *Cluster) LostLog() bool { return c.lostLogReportedAt.within(lostLogTTL) && !c.Bootstrapped() }

// HasLostLog reports whether the node of a member runs without the log with which the member
// joined. The leader connects to the address of the member, and to the address from which a node
// with its number last tried to join. HasLostLog returns false if no node answers, or if the member
// answers with its log.
func (c *Cluster) HasLostLog(ctx context.Context, number uint32) bool {
	member, known := c.server(number)
	if !known {
		return false
	}
	_, err := c.callLeader(ctx, methodLostLog, []byte(member.ID), c.handleLostLog)
	return err == nil
}

// handleLostLog returns an error unless the member has lost its log. The caller sends the whole id
// and not only the number, because the state on the leader's disk may have been changed.
func (c *Cluster) handleLostLog(ctx context.Context, body []byte) ([]byte, error) {
	id := raft.ServerID(body)
	if c.raft.State() != raft.Leader {
		return nil, errNotLeader
	}
	if !c.isMember(id) {
		return nil, fmt.Errorf("%s is %w", nodeName(id), ErrNotMember)
	}
	addresses := c.addressesOf(id)
	if joining, asked := c.lostLogAddresses.get(id); asked {
		addresses = append(addresses, joining)
	}
	ctx, cancel := context.WithTimeout(ctx, removalTimeout/2) // all voters make this call before they agree to a removal, see checkVotersAgree
	defer cancel()
	answers := inParallel(addresses, func(address string) error { return c.checkLogAt(ctx, address, id) })
	lost := false
	for range addresses {
		err := <-answers
		if err == nil {
			return nil, fmt.Errorf("%s still has its log", nodeName(id))
		}
		lost = lost || errors.Is(err, ErrLostLog)
	}
	if !lost {
		return nil, fmt.Errorf("%w: %s", ErrUnreachable, nodeName(id))
	}
	return nil, nil
}

// checkLogAt returns nil if the node at an address has the log of the member. It returns ErrLostLog
// if the node has another log, or a copy of the member's disk from before it joined: that copy has
// the key of the member's log, but does not belong to this cluster.
func (c *Cluster) checkLogAt(ctx context.Context, address string, id raft.ServerID) error {
	if err := c.checkMemberAt(ctx, address, id); err != nil {
		return err
	}
	hello, _, err := c.hello(ctx, address)
	if _, votes := c.electorate()[id]; err == nil && votes && hello.Cluster != c.clusterID() {
		return ErrLostLog
	}
	return nil // also if hello failed: the node has proven its id
}

// fileID returns the inode of a file, and the time of its creation in nanoseconds, or 0 if the file
// system does not store that time.
func fileID(path string) (inode uint64, created int64, err error) {
	var stat unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, path, unix.AT_SYMLINK_NOFOLLOW, unix.STATX_INO|unix.STATX_BTIME, &stat); err != nil {
		return 0, 0, &os.PathError{Op: "statx", Path: path, Err: err}
	}
	return stat.Ino, stat.Btime.Sec*1e9 + int64(stat.Btime.Nsec), nil
}
