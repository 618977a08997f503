package kms

import (
	"tumbler/internal/service/core"
	"tumbler/internal/service/transit"
)

// Mount is a path of the transit interface. It belongs to a key ring, and has its own names of
// keys.
type Mount = core.Mount

// MountChanges are settings of a mount. A nil field changes nothing.
type MountChanges = core.MountChanges

// Task is an item of a Batch, with its options.
type Task = transit.Task

// TaskResult is the outcome of a Task.
type TaskResult = transit.TaskResult

// Batch is an authorized call that does one action with one key, for several tasks. It is not safe
// for concurrent use.
type Batch = transit.Batch

// SignatureOptions say how data is signed. Ed25519 needs none of them.
type SignatureOptions = transit.SignatureOptions

// NewTransitKey describes a key that the transit interface creates or imports.
type NewTransitKey = transit.NewTransitKey

// ExportRequest says what Service.ExportTransitKey returns.
type ExportRequest = transit.ExportRequest

// ImportedMaterial is a version of a transit key that a program brings.
type ImportedMaterial = transit.ImportedMaterial

// TransitBackup is the JSON of a backup, which Vault or BackUpTransitKey has made.
type TransitBackup = transit.TransitBackup

// MaxItems is the largest number of items in one call of Encrypt and the like.
const MaxItems = transit.MaxItems

// MaxItemSize is the most bytes of data and additional data in an item of Encrypt, Sign or HMAC.
const MaxItemSize = transit.MaxItemSize

// Item is one piece of data in a call, or in its result. Unlike Wrap and Unwrap, these calls name
// versions by their numbers.
type Item = transit.Item

// TransitKey is a key as the transit interface shows it. Key.Metadata.Transit has its settings.
type TransitKey = transit.TransitKey

// NumberedVersion is a version of a key, as the transit interface shows it.
type NumberedVersion = transit.NumberedVersion

// TransitChanges change the settings of a key. A nil field, and false, change nothing.
type TransitChanges = transit.TransitChanges

// SigningAlgorithms returns the values of NewKey.Algorithm for signing keys.
func SigningAlgorithms() []string { return core.SigningAlgorithms() }

// TransitAlias returns the alias of the key with a name in a mount. "" is the default mount. ok is
// false if no key can have the name.
func TransitAlias(mount, name string) (alias string, ok bool) { return core.TransitAlias(mount, name) }

// MaxTransitNames is how many names one call of TransitNames returns at most.
const MaxTransitNames = core.MaxTransitNames
