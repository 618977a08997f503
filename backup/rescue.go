package backup

import "time"

// Rescue describes a backup that was made from the files of one node, without a majority. Its state
// may lack the newest changes of the cluster. Releases before 0.3.0 reject a manifest with it,
// since they would ignore the commands.
type Rescue struct {
	Node      uint32 `json:"node"`       // 0: unknown
	LastIndex uint64 `json:"last_index"` // of the node's last log entry
	LastTerm  uint64 `json:"last_term"`  // of that entry; 0: unknown
	// LastEntryAt is when the leader wrote that entry, in seconds since 1970. It is 0 if that is
	// unknown, or if the log is damaged.
	LastEntryAt int64 `json:"last_entry_at"`

	// These count the commands beside the state: those after it in the log, and those set aside.
	Unconfirmed int `json:"unconfirmed"`
	SetAside    int `json:"set_aside"`

	// NoState means that the state is empty, since the store is damaged. Manifest.Index is 1.
	NoState  bool     `json:"no_state,omitempty"`
	Problems []string `json:"problems,omitempty"` // what could not be read

	// HasHoles means that the state has only the readable records of a damaged store, so a restore
	// must mend it. Releases below feature level 10 cannot do that, and reject this field.
	HasHoles bool `json:"has_holes,omitempty"`
}

// StateTime returns the time after which the backup has no changes, in UTC. It is zero if that
// is unknown.
func (m *Manifest) StateTime() time.Time {
	switch {
	case m.Rescue == nil:
		return m.Time()
	case m.Rescue.LastEntryAt == 0:
		return time.Time{}
	}
	return time.Unix(m.Rescue.LastEntryAt, 0).UTC()
}
