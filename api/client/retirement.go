package client

import "time"

// States of a Retirement, in their order.
const (
	RetirementReplacingKeys = "replacing-keys" // Tumbler replaces its own keys
	RetirementCleaning      = "cleaning"       // nodes remove the old blobs from their files
	RetirementDone          = "done"
)

// Retirement describes the steps after the newest cutover, which make the old master key useless.
type Retirement struct {
	State      string    `json:"state"`
	Summary    string    `json:"summary"` // text for the user
	Order      uint64    `json:"order"`   // number of the rotation's order
	CutoverAt  time.Time `json:"cutover_at"`
	FinishedAt time.Time `json:"finished_at,omitzero"`
	LateNodes  []uint32  `json:"late_nodes"` // while cleaning: the members that have not finished

	// These stay under earlier master keys. Only backups in the directories of schedules are known.
	QuarantinedBlobs uint64 `json:"quarantined_blobs"`
	EarlierBackups   int    `json:"earlier_backups"`

	// VaultsLeft is how many vaults had to keep an old KEK, because something in them was damaged.
	VaultsLeft uint32 `json:"vaults_left"`
	// UntaggedRecords is how many records got no new tag after the last break-in, because their old
	// one was wrong. Nobody can use them.
	UntaggedRecords uint64 `json:"untagged_records"`
}

// NodeCleanup is what a node reports about removing deleted and replaced keys from its files.
type NodeCleanup struct {
	Index          uint64 `json:"index"`           // log entry that started its last finished clean-up
	Error          string `json:"error,omitempty"` // why the last attempt failed
	EarlierBackups int    `json:"earlier_backups"` // its backups in backup.to under earlier master keys
}
