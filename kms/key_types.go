package kms

import (
	"net/netip"

	"tumbler/internal/service/core"
)

// State is the state of a key, with the number that IBM's interface gives it.
type State = core.State

// Change says who has changed something, and when.
type Change = core.Change

// States that calls of this package can lead to.
const (
	Active      = core.Active
	Suspended   = core.Suspended
	Deactivated = core.Deactivated
	Destroyed   = core.Destroyed
)

// Key is a key as callers see it.
type Key = core.Key

// Version is a version of a key. Each version has its own material.
type Version = core.Version

// NewKey describes a key to create or, if it has a payload, to import.
type NewKey = core.NewKey

// Limits of CreateMany. All its keys are in one log entry, with two blobs for each key during a
// rotation, and nodes keep the newest log entries in memory.
const (
	MaxBulkKeys = core.MaxBulkKeys // keys
)

// BulkKey is one key of CreateMany.
type BulkKey = core.BulkKey

// Wrapped is the result of Wrap, Unwrap and Rewrap.
type Wrapped = core.Wrapped

// Deletion describes when and by whom a key was deleted, and when it can be restored or purged.
type Deletion = core.Deletion

// AuthorizationLifetime is how long after SetKeyForDeletion another user can delete the key.
const AuthorizationLifetime = core.AuthorizationLifetime

// DatePrecision is the precision with which callers see the dates that the cluster has chosen.
const DatePrecision = core.DatePrecision

// ParseStates parses the numbers of states, separated by commas.
func ParseStates(text string) (states []State, ok bool) { return core.ParseStates(text) }

// FindOptions select keys for Find. The zero value selects all keys that are not deleted.
type FindOptions = core.FindOptions

// ImportToken is the import token of the instance.
type ImportToken = core.ImportToken

// Algorithms with which a payload can be encrypted for the import token.
const (
	AlgorithmSHA256 = core.AlgorithmSHA256
	AlgorithmSHA1   = core.AlgorithmSHA1
)

// Encryption says that the payload of a root key is encrypted for the import token, and how.
type Encryption = core.Encryption

// DefaultPrivateNetworks returns the networks that count as private unless Config.PrivateNetworks
// names others: loopback, and those of RFC 1918 and RFC 4193.
func DefaultPrivateNetworks() (networks []netip.Prefix) { return core.DefaultPrivateNetworks() }

// ByOrchestrator is the author of the changes that the orchestrator makes.
const ByOrchestrator = core.ByOrchestrator

// The largest number of key rings besides the default one.
const (
	MaxKeyRings        = core.MaxKeyRings // below feature level 13
	MaxIndexedKeyRings = core.MaxIndexedKeyRings
)

// KeyRingLimits limit the rate of calls on each node, and the number of keys.
type KeyRingLimits = core.KeyRingLimits

// The highest values of KeyRingLimits.
const (
	MaxKeyRingRate = core.MaxKeyRingRate
	MaxKeyRingKeys = core.MaxKeyRingKeys
)

// KeyRingLimitChanges change the KeyRingLimits. A nil field changes nothing, and 0 removes a limit.
type KeyRingLimitChanges = core.KeyRingLimitChanges

// KeyRingQuery selects a page of key rings. The zero value selects all.
type KeyRingQuery = core.KeyRingQuery

// KeyRingPage is a page of key rings.
type KeyRingPage = core.KeyRingPage

// KeyRingStatus is a key ring with its limits.
type KeyRingStatus = core.KeyRingStatus

// DefaultKeyRing is the key ring of a new key if its caller names no other. It cannot be deleted.
const DefaultKeyRing = core.DefaultKeyRing

// KeyRing is a group of keys. The default key ring has no time of creation.
type KeyRing = core.KeyRing

// CheckKeyRingName returns an error unless a key ring can have this name.
func CheckKeyRingName(name string) error { return core.CheckKeyRingName(name) }

// ListOptions select keys. The zero value selects the first 200 keys that are not deleted.
type ListOptions = core.ListOptions

// Page is a part of a list of keys. Only the ids of the keys are in memory. The caller must close
// the page.
type Page = core.Page

// MechanismChoice is a policy of mechanisms, as a Manager gives it. It applies to GREP11 and PKCS
// #11.
type MechanismChoice = core.MechanismChoice

// MechanismsOf returns the policy of mechanisms among the policies of an instance.
func MechanismsOf(all InstancePolicies) MechanismChoice { return core.MechanismsOf(all) }

// Names of the policies in IBM's interface. A key can have only the first two.
const (
	PolicyRotation              = core.PolicyRotation
	PolicyDualAuthDelete        = core.PolicyDualAuthDelete
	PolicyAllowedNetwork        = core.PolicyAllowedNetwork
	PolicyAllowedIP             = core.PolicyAllowedIP
	PolicyKeyCreateImportAccess = core.PolicyKeyCreateImportAccess
	PolicyMetrics               = core.PolicyMetrics
)

// Limits of policies.
const (
	MaxRotationMonths = core.MaxRotationMonths
	MaxAllowedIPs     = core.MaxAllowedIPs // networks in the policy allowedIP
)

// Policies as the state stores them.
type (
	Policy           = core.Policy
	KeyPolicies      = core.KeyPolicies
	InstancePolicies = core.InstancePolicies
	KeyAccess        = core.KeyAccess
)

// PolicyChange switches a policy on or off. If Value is nil, the policy keeps its attributes.
type PolicyChange[T any] = core.PolicyChange[T]

// KeyPolicyChanges change the policies of a key. A nil field changes nothing.
type KeyPolicyChanges = core.KeyPolicyChanges

// InstancePolicyChanges change the policies of the instance. A nil field changes nothing.
type InstancePolicyChanges = core.InstancePolicyChanges

// AllowAllKeys returns the attributes with which the policy keyCreateImportAccess forbids nothing.
func AllowAllKeys() KeyAccess { return core.AllowAllKeys() }

// RestoredMaterial is the material that a version of a key had before it was quarantined.
// Administrators can quarantine material that no running crypto unit can decrypt any more.
type RestoredMaterial = core.RestoredMaterial

// MaxRegistrations is the largest number of registrations in the record of a key. It is the limit
// below fsm.IndexLevel, and for CopyKey.
const MaxRegistrations = core.MaxRegistrations

// RegistrationLimit is the largest number of registrations of a key from fsm.IndexLevel on.
const RegistrationLimit = core.RegistrationLimit

// RegistrationPage is a part of a list of registrations.
type RegistrationPage = core.RegistrationPage

// Registration says that a root key protects a resource. A key with registrations is not deleted
// by mistake: see Service.Delete.
type Registration = core.Registration

// NewRegistration describes a registration to create or replace.
type NewRegistration = core.NewRegistration

// RegistrationOptions select registrations. The zero value selects the first 200.
type RegistrationOptions = core.RegistrationOptions

// Limits of IBM's interface, except MaxVersions, which is ours.
const (
	MaxStandardPayload = core.MaxStandardPayload // bytes of a standard key, and of a plaintext to wrap
	MaxAliases         = core.MaxAliases         // aliases of a key
	MaxTags            = core.MaxTags            // tags of a key
	MaxVersions        = core.MaxVersions        // versions of a key, without trimmed ones
	MaxAAD             = core.MaxAAD             // strings of additional authenticated data for one wrap
	MaxAADLength       = core.MaxAADLength       // characters in each of these strings
	DefaultPageSize    = core.DefaultPageSize
	MaxPageSize        = core.MaxPageSize
)
