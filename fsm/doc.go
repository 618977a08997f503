// Package fsm is the replicated state of a cluster. It applies the commands in Raft's log, and
// keeps the result in a Pebble store.
//
// Every node applies the same log entries (Store.ApplyBatch), and so has the same state.
// command_types.go lists all commands. Each has a struct, and a method apply that checks the
// command and changes the state:
//
//	keys.go, key_deletion.go       new keys and versions; deleting, restoring and purging keys
//	migration.go, data_keys.go     keys of an old service, the bridge to it, and what that remembers
//	api_keys.go                    API keys and join tokens
//	key_records.go, key_index.go   the records of keys, and the index that finds them by name
//	cluster.go, units.go           the cluster, and what is known of its crypto units
//	order.go, unit_orders.go       orders that administrators have signed
//	statement.go, rotation.go      the evidence of an order, and the steps of a rotation
//	rewrap.go, table.go            keys that are encrypted again under a new master key
//	notifications.go               notifications for people, and how far webhooks have got with them
//
// Readers get the state at one log index with Store.View. Snapshots are hard links to the files of
// the store.
//
// The result of a command depends only on the state and the command: apply uses no clock, no random
// numbers, no network, and no order of a Go map. It checks no signature either. The leader does
// that before a command enters the log (reconcile.ProposalVerifier). Results do not depend on how
// Raft groups entries into batches. If a command is rejected, at most its result is stored. The
// applied index is written together with the changes. If the store fails, or the log has a command
// that this release does not know, the node stops (Config.OnFatal).
//
// The state decides when a rotation enters its next step. It cannot force a crypto unit to take
// that step: each unit checks the signatures in the evidence itself.
//
// These words have a special meaning here. ARCHITECTURE.md and package rewrap explain more of them.
//
//   - pattern: the verification pattern, a hash that identifies a master key.
//   - blob: one version of a key, encrypted under a master key. Each blob has a number.
//   - epoch: all blobs under one master key. During a rewrap there are two, the current and the
//     next one.
//   - rotation: an order that replaces the master key. The type Rotation is also for the other
//     orders with several steps: an init (units get the first master key) and a recovery (units get
//     the existing one).
//   - evidence: an order with the statements of units and the approvals of administrators that
//     belong to it.
//   - report: a statement in which a unit describes itself: its registers, its administrators, and
//     the last order that it applied.
//   - generation: how often a unit has written its file. If it decreases, somebody has restored an
//     older copy of the file.
//   - incarnation: 1 for a new cluster. It grows when the cluster is restored from a backup.
//   - envelope: the new master key, encrypted for one unit.
//   - retired key: a replaced master key that recovery units keep, to open old backups.
//   - suspect blob: a blob that at least one unit failed to decrypt. If no unit can decrypt it,
//     administrators can quarantine it: the rotation then leaves it out.
package fsm
