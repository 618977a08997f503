// Package cryptounit is the only code that sees a master key in the clear. It also encrypts and
// decrypts the keys of programs, and has the key with which the unit signs. All other packages
// store keys only as blobs, which are keys encrypted under a master key.
//
// A few values also pass through other packages in the clear, because a program or a custodian
// brings or gets them:
//
//   - a key that a program imports, and the payload of a standard key that it reads, pass through
//     packages api/rest and kms ([Unit.ImportKey], [Unit.Export]);
//   - so does the data that a root key encrypts and decrypts ([Unit.Wrap], [Unit.Unwrap]);
//   - the same applies to GREP11 and PKCS #11, in packages api/grep11 and ep11 ([EP11]);
//   - a part of a master key is in the clear on the workstation of its custodian, who brings it
//     (package cli/workstation);
//   - the key that encrypts the unit's file goes to the [Sealer], which package node provides.
//
// Inside this package, a key that is kept is a secret, which is memory that is locked and not part
// of core dumps. Code that uses a key runs in inSecret, which erases what the code leaves on the
// stack and the heap. On disk the keys are in one encrypted file, unit.sealed.
//
// A [Unit] replaces its master key only by an order that a quorum of its own administrators signed.
// The steps are Accept, Generate (on one unit), Load, Commit, Rewrap, and Activate. Before each
// step the unit verifies the evidence for the step: the order, and the signed statements of all
// units about earlier steps. After the step is on disk, the unit signs a statement itself. So an
// attacker who controls the node, or all nodes, cannot make a unit change its master key.
//
//   - If a method returns an error, the unit has not changed. Only if the disk fails in the middle
//     of a write, this is not certain: then the unit stops until the node restarts.
//   - Every step can be repeated, for example after a crash.
//   - The package imports only the standard library, the packages below it, cryptoki, and
//     failpoint, which does nothing in a release. Only package mechanism imports other modules, and
//     it never sees a master key.
package cryptounit

import (
	"cmp"
	"crypto/ed25519"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Config configures a Unit.
type Config struct {
	// Dir is the directory of the unit's file, and contains nothing else. Open creates it.
	Dir string
	// DirFS, if set, is used instead of the directory Dir. It is for tests.
	DirFS DirFS
	// Number is the number of the unit, from 1. Number and Role never change.
	Number uint32
	Role   order.Role
	// Sealer encrypts the key of the unit's file.
	Sealer Sealer
	// AllowSingleCustodian allows one administrator to bring several key parts, also if two or more
	// administrators must sign orders.
	AllowSingleCustodian bool
	// Now returns the time with which the unit decides whether an order has expired. If it is nil,
	// the unit uses time.Now.
	Now func() time.Time
	// OwnClock returns the time by which the unit waits between the rotations of a standing order.
	// No other node may have an influence on it. If it is nil, the unit uses Now.
	OwnClock func() time.Time
}

// Unit is a crypto unit. Its methods are safe for concurrent use.
type Unit struct {
	now, ownClock        func() time.Time
	allowSingleCustodian bool // see Config

	// updateMu is held during each change of the unit, including the write to disk. It guards file.
	updateMu sync.Mutex
	file     stateFile

	// mu guards the fields below. Only a goroutine that holds updateMu changes them. Methods that
	// use keys hold the read lock, so they do not wait for the disk.
	mu      sync.RWMutex
	content *content // replaced as a whole, never modified
	stopped error    // why the unit does nothing more: it was closed, or a write failed halfway
}

// Open opens the unit whose file is in config.Dir. In an empty directory it creates a unit in
// imprint mode (without administrators) and with a new identity. It returns ErrStateFile if the
// file is damaged or belongs to another unit.
func Open(config Config) (*Unit, error) {
	u, err := newUnit(config)
	if err != nil {
		return nil, err
	}
	c, err := u.file.read()
	if err != nil {
		return nil, err
	}
	if c == nil {
		if c, err = newImprintContent(config.Number, config.Role); err != nil {
			return nil, err
		}
		c.Generation = 1
		if err := u.file.write(c); err != nil {
			return nil, err
		}
	}
	if c.Number != config.Number || c.Role != config.Role {
		freeAll(c.secrets())
		return nil, errorf(ErrStateFile, "%s belongs to crypto unit %d (%v), not to crypto unit %d (%v): use another directory",
			u.file.path, c.Number, c.Role, config.Number, config.Role)
	}
	u.content = c
	return u, nil
}

// newUnit returns a unit without content.
func newUnit(config Config) (*Unit, error) {
	if config.Number == 0 || config.Role != order.Operational && config.Role != order.Recovery || config.Sealer == nil {
		return nil, errors.New("a crypto unit needs a number from 1, a role and a sealer")
	}
	if err := protectProcess(); err != nil {
		return nil, err
	}
	u := &Unit{file: newStateFile(config), now: config.Now, allowSingleCustodian: config.AllowSingleCustodian}
	if u.now == nil {
		u.now = time.Now
	}
	if u.ownClock = config.OwnClock; u.ownClock == nil {
		u.ownClock = u.now
	}
	return u, nil
}

// newImprintContent returns the content of a unit in imprint mode with a new identity.
func newImprintContent(number uint32, role order.Role) (*content, error) {
	var identity *secret
	var err error
	inSecret(func() {
		seed := make([]byte, ed25519.SeedSize)
		random(kindIdentity, seed)
		identity, err = secretOf(seed)
	})
	if err != nil {
		return nil, err
	}
	list, err := (&order.Administrators{}).Encode()
	if err != nil {
		return nil, err
	}
	return &content{identitySeed: identity, publicIdentity: identityOf(identity), publicFields: publicFields{
		Number: number, Role: role, Registers: masterkey.Empty(), Administrators: list,
	}}, nil
}

// Close erases the keys from memory. The file stays.
func (u *Unit) Close() error {
	u.updateMu.Lock()
	defer u.updateMu.Unlock()
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.content != nil {
		freeAll(u.content.secrets())
	}
	u.content, u.stopped = nil, ErrClosed
	return nil
}

// Status is the public state of a unit.
type Status struct {
	Number         uint32
	Role           order.Role
	Identity       order.Identity
	Cluster        order.ID
	Instance       order.ID
	Incarnation    uint64 // grows each time the instance is restored from a backup
	Generation     uint64 // grows with each change of the unit, see KeepAuditHead for the exception
	Registers      masterkey.Registers
	Administrators order.Administrators
	LastOrder      uint64              // number of the last order that the unit accepted
	OpenOrder      order.Digest        // order that the unit has not completed, or zero
	Retired        []masterkey.Pattern // patterns of the retired keys, which a recovery unit keeps
	KeyParts       []ReceivedPart      // parts of the new master key, by number, until the unit has all of them
	StandingOrder  order.Digest        // standing order that has not ended in this unit, or zero
	SetAside       masterkey.Pattern   // committed key of a rotation that cancelled itself, or zero
}

// ReceivedPart is a key part that a unit keeps until it has all parts of the order.
type ReceivedPart struct {
	Number    uint32
	Custodian string // name of the administrator who brought it
}

// Status returns the state of the unit. After Close it returns an empty one.
func (u *Unit) Status() Status {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.content == nil {
		return Status{}
	}
	return u.content.status()
}

func (c *content) status() Status {
	s := Status{
		Number: c.Number, Role: c.Role, Identity: c.publicIdentity, Cluster: c.Cluster, Instance: c.Instance,
		Incarnation: c.Incarnation, Generation: c.Generation, Registers: c.Registers, LastOrder: c.LastOrder,
		OpenOrder: c.openDigest(), StandingOrder: c.standingDigest(),
	}
	if c.SetAside != nil {
		s.SetAside = c.SetAside.Pattern
	}
	if list, err := order.DecodeAdministrators(c.Administrators); err == nil {
		s.Administrators = *list
	}
	for _, r := range c.Retired {
		s.Retired = append(s.Retired, r.Pattern)
	}
	if c.OpenOrder == nil {
		return s
	}
	for i, number := range c.OpenOrder.PartNumbers {
		custodian, _ := s.Administrators.Find(c.OpenOrder.PartSources[i]) // empty if somebody has removed this administrator since
		s.KeyParts = append(s.KeyParts, ReceivedPart{number, custodian.Name})
	}
	slices.SortFunc(s.KeyParts, func(a, b ReceivedPart) int { return cmp.Compare(a.Number, b.Number) })
	return s
}

// Report returns the state of the unit as a signed statement.
func (u *Unit) Report() (order.SignedStatement, error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return order.SignedStatement{}, u.stopped
	}
	return u.content.signStatement(&order.Statement{Kind: order.ReportOnly, Report: u.content.report()})
}

func (c *content) report() *order.Report {
	return &order.Report{
		Role: c.Role, Instance: c.Instance, Registers: c.Registers, Administrators: c.Administrators,
		LastOrder: c.LastOrder, OpenOrder: c.openDigest(), Retired: uint32(len(c.Retired)),
	}
}

// Reseal writes the unit's file again, so that the Sealer encrypts the file key with its newest
// sealing key. If the Sealer cannot decrypt the present file, Reseal returns ErrStateFile and does
// not replace the file: with a Sealer that loses its keys, the unit could not start again.
func (u *Unit) Reseal() error {
	return u.update(func(*content) error { return u.file.checkReadable() })
}

// identityOf returns the public key of an Ed25519 seed.
func identityOf(seed *secret) (identity order.Identity) {
	inSecret(func() { identity = order.Identity(ed25519.NewKeyFromSeed(seed.bytes).Public().(ed25519.PublicKey)) })
	return identity
}

// signMessage returns the signature of a message with the key of the unit's identity.
func (c *content) signMessage(message []byte) (sig []byte) {
	inSecret(func() { sig = ed25519.Sign(ed25519.NewKeyFromSeed(c.identitySeed.bytes), message) })
	return sig
}

// signStatement signs a statement, after it has added the cluster, the unit and its generation. The
// content must be on disk.
func (c *content) signStatement(s *order.Statement) (order.SignedStatement, error) {
	s.Cluster, s.Incarnation, s.Unit, s.Generation = c.Cluster, c.Incarnation, c.Number, c.Generation
	signed, err := order.SignStatement(s, c.publicIdentity, c.signMessage)
	if err != nil {
		return order.SignedStatement{}, err
	}
	return *signed, nil
}

// errUnchanged is returned by the function change of an update if there is nothing to change.
var errUnchanged = errors.New("nothing to change")

// update calls change with a copy of the unit's content, writes the changed copy to disk, and then
// uses it. If change returns an error, the unit does not change. If that error is errUnchanged,
// update returns nil.
func (u *Unit) update(change func(*content) error) error {
	u.updateMu.Lock()
	defer u.updateMu.Unlock()
	if err := u.updateLocked(change); !errors.Is(err, errUnchanged) {
		return err
	}
	return nil
}

// updateAndSign changes the unit like update. When the change is on disk, it signs and returns the
// statement that change returned.
func (u *Unit) updateAndSign(change func(*content) (*order.Statement, error)) (order.SignedStatement, error) {
	u.updateMu.Lock()
	defer u.updateMu.Unlock()
	var statement *order.Statement
	if err := u.updateLocked(func(c *content) (err error) { statement, err = change(c); return err }); err != nil {
		return order.SignedStatement{}, err
	}
	return u.content.signStatement(statement)
}

// updateLocked changes the unit like update, but also returns errUnchanged. The caller holds
// updateMu. If a write fails halfway, nobody knows which content is on disk until the unit reads
// the file again. So the unit stops.
func (u *Unit) updateLocked(change func(*content) error) error {
	if u.stopped != nil {
		return u.stopped
	}
	next := u.content.clone()
	if err := change(next); err != nil {
		freeUnused(next, u.content)
		return err
	}
	next.Generation++
	if err := u.file.write(next); err != nil {
		if errors.Is(err, errHalfWritten) {
			u.mu.Lock()
			u.stopped = fmt.Errorf("%w since a write failed: restart the node: %w", ErrClosed, err)
			u.mu.Unlock()
			return err
		}
		freeUnused(next, u.content)
		return err
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	freeUnused(u.content, next)
	// The subkeys of all retired keys would use up the memory that the process may lock.
	if old := u.content.currentKey; old != next.currentKey && slices.Contains(next.retiredKeys, old) {
		old.subkeys.free()
		old.subkeys = new(subkeys)
	}
	u.content = next
	return nil
}

// freeUnused erases the secrets of old that are not in kept.
func freeUnused(old, kept *content) {
	used := map[*secret]bool{}
	for _, s := range kept.secrets() {
		used[s] = true
	}
	for _, s := range old.secrets() {
		if !used[s] {
			s.free()
		}
	}
}

// SignAuditHead signs the head of the node's audit log, which identifies its newest line. It also
// returns the identity that signed, since a zeroized unit has a new identity.
func (u *Unit) SignAuditHead(head order.AuditHead) (order.Identity, []byte, error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return order.Identity{}, nil, u.stopped
	}
	return u.content.publicIdentity, head.Sign(u.content.signMessage), nil
}

// KeepAuditHead stores the head of the node's audit log in the unit's encrypted file. So somebody
// who can only write to the disk cannot replace the log while the node is stopped.
func (u *Unit) KeepAuditHead(head order.AuditHead) error {
	return u.update(func(c *content) error {
		c.AuditHead = head
		c.Generation-- // do not change the generation, since approvals name it and the audit log changes all the time
		return nil
	})
}

// AuditHead returns the head that KeepAuditHead stored last.
func (u *Unit) AuditHead() order.AuditHead {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.content == nil {
		return order.AuditHead{}
	}
	return u.content.AuditHead
}

// Errors of crypto units. Packages masterkey and order have those about registers, evidence and
// signatures.
var (
	// ErrImprint: the unit has no administrators yet, so it cannot verify an order.
	ErrImprint = errors.New("the crypto unit is in imprint mode: set its administrators and thresholds first")
	// ErrNotImprint: the unit already has administrators, and the change has no signatures of them.
	ErrNotImprint = errors.New("the crypto unit already has administrators, who must sign this change")
	// ErrOrderNumber: the number is not higher than that of the last order, so the order may be a
	// replay.
	ErrOrderNumber = errors.New("the order's number is not higher than the last one that this crypto unit knows")
	// ErrOrderForeign: the order or approval has another kind or step, or names another cluster,
	// instance, incarnation, unit, generation or master key.
	ErrOrderForeign = errors.New("the order or approval is not for this crypto unit in its present state")
	// ErrOrderExpired: the unit did not get the order before the end of its validity,
	// Order.NotAfter.
	ErrOrderExpired = errors.New("the order has expired")
	// ErrNotDue: the standing order has ended, or its interval has not passed.
	ErrNotDue = errors.New("the standing order allows no rotation at this crypto unit now")
	// ErrOtherOrderOpen: the unit can have only one open order.
	ErrOtherOrderOpen = errors.New("another order is open at this crypto unit: complete or cancel it first")
	// ErrOrderNotOpen: the step belongs to an order that is not open.
	ErrOrderNotOpen = errors.New("the order is not open at this crypto unit")
	// ErrImporterKey: an importer key was erased or is invalid, or a statement names another one
	// than the unit has.
	ErrImporterKey = errors.New("the importer key for the order cannot be used")
	// ErrPeerAdministrators: a unit that would get the master key has other administrators or
	// thresholds than this unit.
	ErrPeerAdministrators = errors.New("another crypto unit of the order has other administrators or thresholds than this crypto unit " +
		"(`tumbler tke cryptounit-compare` shows them)")
	// ErrInvalidEnvelope: the envelope is not for this unit and order, or cannot be decrypted.
	ErrInvalidEnvelope = errors.New("the envelope is invalid")
	// ErrInvalidPart: a key part is all zero or equal to another part, or all parts together are
	// zero.
	ErrInvalidPart = errors.New("the key part cannot be used")
	// ErrPartNumberTaken: the unit already has another key part with that number.
	ErrPartNumberTaken = errors.New("the crypto unit already has another key part with that number")
	// ErrPartsMismatch: on another unit, the key parts gave another master key.
	ErrPartsMismatch = errors.New("the key parts give another master key than on the other crypto units")
	// ErrSameCustodian: if two or more administrators must sign orders, each key part must come
	// from another administrator.
	ErrSameCustodian = errors.New("this administrator already brought another key part, and each part must come from another administrator")
	// ErrAlreadyActivated: the unit has activated the master key, so the order cannot be cancelled
	// any more.
	ErrAlreadyActivated = errors.New("the crypto unit has already activated the order's master key")
	// ErrPatternUnknown: the unit does not have the master key that a blob or a caller names. This
	// happens after a rotation: read the blob again, which is now encrypted under the new master
	// key.
	ErrPatternUnknown = errors.New("neither register of this crypto unit has that master key")
	// ErrInvalidBlob: the blob is malformed, damaged or forged.
	ErrInvalidBlob = errors.New("the blob is not valid")
	// ErrBlobMismatch: the blob belongs to another key, version or material than the caller says.
	// Perhaps somebody exchanged two blobs.
	ErrBlobMismatch = errors.New("the blob belongs to another key")
	// ErrWrongUse: the key in the blob is for another use.
	ErrWrongUse = errors.New("the key is not for this use")
	// ErrNotAuthentic: the ciphertext was not made with this key and this additional data, or was
	// changed.
	ErrNotAuthentic = errors.New("the ciphertext is not authentic")
	// ErrPartitionNotAllowed: the unit rewraps only partitions for which BeginPartition was called,
	// and verifies only the others.
	ErrPartitionNotAllowed = errors.New("this crypto unit may not rewrap or verify the partition")
	// ErrContentMismatch: a new blob does not contain the key that was encrypted, or a rewrapped
	// one differs from the original.
	ErrContentMismatch = errors.New("the new blob does not have the expected content")
	// ErrCanDecrypt: the unit does not sign that it cannot decrypt a blob, since it can.
	ErrCanDecrypt = errors.New("the crypto unit can decrypt the blob")
	// ErrNoRetiredKey: the unit needs a master key that is neither its current one nor a retired
	// one.
	ErrNoRetiredKey = errors.New("the crypto unit does not have the master key, neither as its current one nor as a retired one")
	// ErrStateFile: the unit's file is damaged or belongs to another unit. The file was not
	// changed.
	ErrStateFile = errors.New("the crypto unit's file cannot be used")
	// ErrClosed: the unit is closed, or stopped after a failed write.
	ErrClosed = errors.New("the crypto unit is closed")
)

// errorf returns err with details.
func errorf(err error, format string, args ...any) error {
	return fmt.Errorf("%w: %s", err, fmt.Sprintf(format, args...))
}
