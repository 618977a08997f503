package client

import (
	"context"
	"time"
)

// BackupBucket describes the copies that a node makes in its bucket.
type BackupBucket struct {
	URL    string    `json:"url"`              // s3://BUCKET/PREFIX
	Last   time.Time `json:"last,omitzero"`    // when the newest backup that the node has read back was made; zero: none since its start
	Object string    `json:"object,omitempty"` // its URL
	Index  uint64    `json:"index,omitempty"`  // its log index, with its increments
	Keys   uint64    `json:"keys,omitempty"`   // how many blobs it has

	WaitingSince time.Time `json:"waiting_since,omitzero"` // since when a backup waits for its copy; zero: none does
	Error        string    `json:"error,omitempty"`        // why the last attempt to copy failed
	DeleteError  string    `json:"delete_error,omitempty"` // why the node cannot delete old copies

	Increments BackupIncrements `json:"increments,omitzero"`
}

// BackupIncrements describes the increments of a backup that were read back.
type BackupIncrements struct {
	Count uint32    `json:"count"`
	Last  time.Time `json:"last"` // when the last one was made
}

// BackupFinding describes the backups of a node that have one kind of problem.
type BackupFinding struct {
	Count    int    `json:"count"`
	Location string `json:"location"` // path or URL of the newest
	Reason   string `json:"reason"`
}

// Unsaved says which keys a total loss would cost. It knows only scheduled backups.
type Unsaved struct {
	InNoBackup UnsavedKeys  `json:"in_no_backup"`
	InNoBucket *UnsavedKeys `json:"in_no_bucket,omitempty"` // nil: there is no bucket, or its node has only just started
}

// UnsavedKeys counts the key material that is newer than a backup: keys, versions of keys and of
// managed keys, and PKCS #11 objects.
type UnsavedKeys struct {
	Count      uint64    `json:"count"`
	Since      time.Time `json:"since,omitzero"` // when the oldest was made, or a time before that; zero if Count is 0
	AgeSeconds int64     `json:"age_seconds"`
	// OrMore is set if the answering node has started after the backup, so that it may not know all
	// newer keys.
	OrMore        bool  `json:"or_more,omitempty"`
	MaxAgeSeconds int64 `json:"max_age_seconds,omitempty"` // see BackupSchedule.NewKeysWithinSeconds; 0: no limit

	// Changes counts the unsaved changes of every kind, such as deletions and revocations. It is 0
	// below feature level 10.
	Changes           uint64 `json:"changes,omitempty"`
	ChangesAgeSeconds int64  `json:"changes_age_seconds,omitempty"` // of the oldest
}

// String returns text such as "none" or "12, since 2026-11-28T09:30:00Z".
func (k UnsavedKeys) String() string {
	switch {
	case k.Count == 0 && k.OrMore:
		return "none known"
	case k.Count == 0:
		return "none"
	}
	count := FormatCount(k.Count)
	if k.OrMore {
		count += " or more"
	}
	return count + ", since " + k.Since.UTC().Format(time.RFC3339)
}

// KeptBackups has the backups of the instance in the directories and buckets of all members.
type KeptBackups struct {
	Backups  []KeptBackup `json:"backups"`            // the oldest first
	Problems []string     `json:"problems,omitempty"` // text for the user: why the list may be incomplete
}

// KeptBackup is a file or an object with a backup.
type KeptBackup struct {
	Node        uint32    `json:"node"`     // the node that has listed it
	Location    string    `json:"location"` // a path on that node, or s3://BUCKET/KEY
	Digest      string    `json:"digest"`
	Created     time.Time `json:"created"`
	Incarnation uint32    `json:"incarnation"`
	Index       uint64    `json:"index"`
	Epoch       uint64    `json:"epoch"`
	Needs       []string  `json:"needs"` // verification patterns of the master keys that encrypt its keys
	Has         []string  `json:"has"`   // those of the current and the retired master keys in its crypto unit's file

	Problem string `json:"problem,omitempty"` // why its node neither counts nor deletes it
}

// KeptBackups lists the backups that the members keep. It works without a leader.
func (c *Client) KeptBackups(ctx context.Context) (KeptBackups, error) {
	return get[KeptBackups](ctx, c, "/cluster/backups")
}
