package client

import "time"

// SelfCheck is what a node reports about its program, its certificate, its scheduled backups and
// damaged keys. For a node that is down, it is the last report that the answering node got.
type SelfCheck struct {
	Certificate   *Certificate    `json:"certificate,omitempty"`   // nil: unknown
	Backups       *BackupSchedule `json:"backups,omitempty"`       // nil: the node has no schedule, or it is unknown
	Undecryptable int             `json:"undecryptable,omitempty"` // keys that the node has tried to decrypt since it started, and still cannot
	ErasesKeys    *bool           `json:"erases_keys,omitempty"`   // its program erases keys from memory after use; nil: unknown
	Cleanup       NodeCleanup     `json:"cleanup,omitzero"`
	Sealing       NodeSealing     `json:"sealing,omitzero"` // zero: unknown

	// StartProblem says why the node could not start again. It is empty if the node could, or if
	// its release does not check that.
	StartProblem string `json:"start_problem,omitempty"`
	// SealingTokenEnds is when the node's token for its transit engine ends. It is zero unless
	// somebody should replace the token now.
	SealingTokenEnds time.Time `json:"sealing_token_ends,omitzero"`
	// SealingTokenProblem says why that token may end without notice, or is empty.
	SealingTokenProblem string `json:"sealing_token_problem,omitempty"`
	// OutOfSync is the number of managed keys that stay out of sync. Nodes that serve keys count.
	OutOfSync int `json:"managed_keys_out_of_sync,omitempty"`
	// KeysSetAside is the number of keys and versions that the cluster lacks, in log entries that
	// the node has set aside when a new leader replaced them.
	KeysSetAside int `json:"keys_set_aside,omitempty"`
	// SetAside names the master keys that those keys need. It is nil from release 0.8.0 and
	// earlier.
	SetAside *SetAside `json:"set_aside,omitempty"`
	// KeptByTakeover is the path of a directory with the node's files from before a takeover.
	KeptByTakeover string `json:"kept_by_takeover,omitempty"`

	Setup *NodeSetup `json:"setup,omitempty"` // nil: unknown

	FIPS FIPS `json:"fips,omitzero"` // zero: unknown
}

// SetAside describes the keys that a node has set aside.
type SetAside struct {
	// Epoch is that of the node's state when it counted. It is 0 if the node has not counted since
	// its start, or cannot read all files.
	Epoch uint64         `json:"epoch"`
	Needs []SetAsideNeed `json:"needs,omitempty"`
}

// SetAsideNeed says how many keys and versions need one master key.
type SetAsideNeed struct {
	Pattern string `json:"pattern,omitempty"` // empty: the node cannot tell which master key
	Keys    int    `json:"keys"`
}

// SetAsideUnder returns how many of the keys that the node has set aside need the master key with
// this verification pattern. It includes keys whose master key is unknown: then certain is false.
func (c SelfCheck) SetAsideUnder(pattern string) (keys int, certain bool) {
	if c.SetAside == nil {
		return c.KeysSetAside, false
	}
	certain = true
	for _, need := range c.SetAside.Needs {
		if need.Pattern == pattern || need.Pattern == "" {
			keys, certain = keys+need.Keys, certain && need.Pattern != ""
		}
	}
	return keys, certain
}

// FIPS says how a process uses the Go Cryptographic Module.
type FIPS struct {
	Mode      string `json:"mode"`             // off, on or strict
	Module    string `json:"module,omitempty"` // version of the frozen module; empty in the ordinary build
	Validated bool   `json:"validated"`        // that version has a certificate, and the mode is not off
}

// String returns the mode and the module in words.
func (f FIPS) String() string {
	switch {
	case f.Mode == "":
		return "unknown"
	case f.Validated:
		return f.Mode + ", with the Go Cryptographic Module " + f.Module
	case f.Mode == "off":
		return f.Mode
	}
	return f.Mode + ", but without the validated module"
}

// NodeSealing says how the file of a node's crypto unit is sealed.
type NodeSealing struct {
	Type     string `json:"type"`                // keyfile, transit, tpm or pkcs11
	SpareKey string `json:"spare_key,omitempty"` // id of the spare key that also opens the file
	// NeedlessKeyFile is set if hardware seals the node, and it was started with a key file too.
	NeedlessKeyFile bool `json:"needless_key_file,omitempty"`
	// HasSpareSecret is set if the node's key file has the secret half of a spare key.
	HasSpareSecret bool `json:"has_spare_secret,omitempty"`
}

// HeaderSealingProblem is the header of a backup that has Backup.SealingProblem.
const HeaderSealingProblem = "Tumbler-Sealing-Problem"

// Certificate describes the certificate that a node uses.
type Certificate struct {
	Expires   time.Time `json:"expires"`
	CAExpires time.Time `json:"ca_expires"`         // when the CA that signed it expires
	Rejected  string    `json:"rejected,omitempty"` // why the node does not use the files that are on its disk now

	Fingerprint string `json:"fingerprint,omitempty"` // SHA-256 of its public key; empty from release 0.4.0 and earlier
}

// BackupSchedule describes the backups that a node writes by itself.
type BackupSchedule struct {
	EverySeconds int64     `json:"every_seconds"`
	Last         time.Time `json:"last,omitzero"`   // when the last good backup was made; zero: there is none
	File         string    `json:"file,omitempty"`  // its path on the node
	Due          time.Time `json:"due,omitzero"`    // when the next one is or was due; zero: there is nothing to back up yet
	Error        string    `json:"error,omitempty"` // why the last attempt failed

	Index uint64 `json:"index,omitempty"` // log index of the last good backup, with its increments; 0 until it is checked, and from release 0.2.0
	Keys  uint64 `json:"keys,omitempty"`  // how many blobs it has
	// NewKeysWithinSeconds is backup.new_keys_within, or the longer time that a large store needs.
	NewKeysWithinSeconds int64         `json:"new_keys_within_seconds,omitempty"`
	Bucket               *BackupBucket `json:"bucket,omitempty"` // nil: the node has none

	Increments  BackupIncrements `json:"increments,omitzero"`
	Unconfirmed bool             `json:"unconfirmed,omitempty"` // the node has yet to compare Last with the cluster

	// The node neither counts nor deletes these backups.
	OtherHistory BackupFinding `json:"other_history,omitzero"` // they have changes that the cluster lacks
	Damaged      BackupFinding `json:"damaged,omitzero"`
	Unchecked    BackupFinding `json:"unchecked,omitzero"` // the comparison with the cluster has failed
}

// NodeCertificate is the certificate of one member in a Status.
type NodeCertificate struct {
	Node uint32 `json:"node"`
	Certificate
	Revoked bool `json:"revoked,omitempty"`
}

// NodeBackups is the schedule of one member in a Status.
type NodeBackups struct {
	Node uint32 `json:"node"`
	BackupSchedule
	AgeSeconds *int64 `json:"age_seconds,omitempty"` // of the last good backup
	Overdue    bool   `json:"overdue"`
}
