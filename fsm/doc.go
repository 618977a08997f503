// Package fsm is the replicated state of a cluster. It applies the commands in Raft's log, and
// keeps the result in a Pebble store.
//
// Every node applies the same log entries (Store.ApplyBatch), and so has the same state.
// Two tables describe it. command_types.go has a row for each command: a struct whose method apply
// checks the command and changes the state. kinds.go has a row for each kind of record that a
// service stores with ChangeVaults. A new service usually adds one row there, and nothing else.
//
// The files form these groups. Begin with the first file that is named.
//
//   - The store: apply.go applies an entry in a transaction (tx.go). records_io.go has the layout
//     in Pebble, and view.go, snapshot.go and digest.go read it.
//   - Keys: keys.go and key_*.go, with the policies of the instance in instance.go, and its
//     key rings in key_rings.go. transit.go,
//     migration.go and data_keys.go have what transit keys and copied keys add.
//   - Indexes: indexes.go builds them after an upgrade. key_list_index.go has the one for lists of
//     keys, and key_list.go reads it.
//   - Records of services: records.go and record_*.go serve all kinds. What is special to one
//     service is in vaults.go, ep11.go, kmip.go, key_rings.go or registrations.go.
//     No other file names a kind.
//   - Access: api_keys.go, bearer_tokens.go, sign_in.go and revocations.go. access_*.go has their
//     index and lists.
//   - The cluster: cluster.go with the feature levels, units.go and notifications.go.
//   - Orders: order.go accepts one, statement.go collects its evidence, and rotation.go takes its
//     steps. rewrap.go and table.go store the keys under the new master key.
//   - After a cutover: retirement.go. own_keys.go replaces Tumbler's own keys, retag.go the tags,
//     and cleanup*.go removes old secrets from the files.
//   - Backups: changes.go makes increments, and restore.go a new cluster from a backup.
//   - Rescues: found_keys.go finds key material elsewhere, which take_key.go and intake.go add.
//     successor.go compares two histories, and salvage*.go mends a damaged store.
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
