package kms

import "tumbler/internal/service/migration"

// MaxDataKeyLimit is the highest limit of the data keys that bridges remember.
const MaxDataKeyLimit = migration.MaxDataKeyLimit

// OldService says how nodes call an old service.
type OldService = migration.OldService

// OldKey describes a key of an old service. A standard key has its payload. A root key has none,
// and gets new material.
type OldKey = migration.OldKey

// MigrationStatus says which bridges are on, and how much a page of the copied root keys has needed
// them.
type MigrationStatus = migration.MigrationStatus

// BridgeStatus describes a bridge that is on.
type BridgeStatus = migration.BridgeStatus

// CopiedRootKey is a root key of an old service, with its counts.
type CopiedRootKey = migration.CopiedRootKey
