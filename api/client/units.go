package client

import (
	"context"
	"fmt"
)

// Units lists the crypto units that have registered and were not unenrolled, also those that are
// not part of the instance yet (see Unit.Enrolled).
type Units struct {
	Units []Unit `json:"units"`
}

// Unit describes one crypto unit. Only Report is signed by the unit: all other fields are what the
// answering node says. Before you rely on them, verify Report with the unit's identity, and take
// the identity from a source that you trust.
type Unit struct {
	Number     uint32 `json:"number"`
	Role       string `json:"role"` // operational | recovery
	Location   string `json:"location,omitempty"`
	APIAddress string `json:"api_address,omitempty"` // API address of the unit's node; empty: unknown

	Identity string `json:"identity"` // the unit's Ed25519 public key in hex: the fingerprint that people compare
	Enrolled bool   `json:"enrolled"`
	Alive    bool   `json:"alive"`  // the unit's node answers
	Fenced   bool   `json:"fenced"` // the unit did not confirm the end of a rotation in time. It must install the current master key before it serves
	Stale    bool   `json:"stale"`  // neither register holds the current master key

	Registers      Registers      `json:"registers"`
	Administrators Administrators `json:"administrators"`
	Generation     uint64         `json:"generation"`             // grows each time the unit writes its file
	LastOrder      uint64         `json:"last_order"`             // number of the last order that the unit has accepted
	OpenOrder      string         `json:"open_order,omitempty"`   // digest of the order that the unit works on
	RetiredKeys    int            `json:"retired_keys,omitempty"` // number of retired master keys that the unit keeps

	Report []byte `json:"report,omitempty"` // order.SignedStatement (DER) that the unit has just signed
	Error  string `json:"error,omitempty"`  // why there is no Report. The other fields are then from the unit's last report

	// Replacement is the answer of the unit's node if it is not a valid report of this unit.
	// Usually it is the report of a crypto unit with another identity, because this one was
	// zeroized or replaced.
	Replacement []byte `json:"replacement,omitempty"`
}

// States of a register, as commands print them.
const (
	RegisterEmpty           = "Empty"
	RegisterValid           = "Valid"
	RegisterFullUncommitted = "Full Uncommitted"
	RegisterFullCommitted   = "Full Committed"
)

// Registers are the two master key registers of a unit.
type Registers struct {
	Current Register `json:"current"`
	New     Register `json:"new"`
}

// Register is the state of a register, and the verification pattern of its master key.
type Register struct {
	State   string `json:"state"`
	Pattern string `json:"pattern,omitempty"`
}

// Administrators are the administrators of a unit, and how many of them must sign.
type Administrators struct {
	SignatureThreshold  int             `json:"signature_threshold"` // 0 in imprint mode
	RevocationThreshold int             `json:"revocation_threshold"`
	List                []Administrator `json:"list"`
}

// ImprintMode reports whether the unit is in imprint mode: it has no signature threshold yet, and
// accepts administrators without a signature.
func (a Administrators) ImprintMode() bool { return a.SignatureThreshold == 0 }

// Administrator is one administrator with the public part of the signature key.
type Administrator struct {
	Name                 string `json:"name"`
	SubjectKeyIdentifier string `json:"subject_key_identifier"` // SHA-256 of the public key, in hex
	PublicKey            []byte `json:"public_key"`             // DER, as package order encodes it
}

// Units lists the crypto units, each with a new signed report if it answers.
func (c *Client) Units(ctx context.Context) (Units, error) {
	return get[Units](ctx, c, "/units")
}

// UnitResult is a unit after a change.
type UnitResult struct {
	Unit Unit `json:"unit"`
}

// SetAdministratorsRequest has the first administrators of a unit in imprint mode.
type SetAdministratorsRequest struct {
	Administrators []byte `json:"administrators"` // order.Administrators, DER
	// Signatures has as many signatures over Administrators as its new signature threshold needs
	// (order.SignatureThreshold, DER). It is empty if the unit stays in imprint mode.
	Signatures [][]byte `json:"signatures"`
}

// SetAdministrators installs the first administrators of a unit that is in imprint mode.
func (c *Client) SetAdministrators(ctx context.Context, unit uint32, r SetAdministratorsRequest) (UnitResult, error) {
	return post[UnitResult](ctx, c, unitPath(unit, "administrators"), idempotent, r)
}

// ZeroizeRequest has the permission to erase a unit.
type ZeroizeRequest struct {
	// Approval is an order.SignedApproval (DER) for this unit and its current generation, with as
	// many signatures as the unit's signature threshold needs. A unit in imprint mode needs none.
	Approval []byte `json:"approval,omitempty"`
	// MasterKey is the verification pattern of the unit's master key. It confirms that this key may
	// be lost. It is necessary only if no other unit that answers has the key.
	MasterKey string `json:"master_key,omitempty"`
}

// ZeroizeResult describes the unit after it was erased.
type ZeroizeResult struct {
	Number           uint32 `json:"number"`
	PreviousIdentity string `json:"previous_identity"` // hex
	// Report is signed with the new identity (order.SignedStatement, DER). It shows imprint mode
	// and two empty registers.
	Report []byte `json:"report"`
}

// Zeroize erases everything in a unit: master keys, retired keys, administrators and identity. The
// unit then gets a new identity, and is in imprint mode.
func (c *Client) Zeroize(ctx context.Context, unit uint32, r ZeroizeRequest) (ZeroizeResult, error) {
	return post[ZeroizeResult](ctx, c, unitPath(unit, "zeroize"), nonIdempotent, r)
}

// LoadPartRequest has a key part for a unit.
type LoadPartRequest struct {
	Order    string `json:"order"`    // digest of the open order
	Envelope []byte `json:"envelope"` // order.Envelope (DER), signed by an administrator, and encrypted to the importer key in the unit's `ready` statement
}

// LoadPartResult is the unit's answer.
type LoadPartResult struct {
	// Reply is an order.SignedPartReply (DER): the unit signs the part's verification pattern and
	// the numbers of the parts that it has. It is empty if the unit has already combined all parts,
	// since it no longer keeps the single parts then.
	Reply []byte `json:"reply,omitempty"`
	// Loaded means that the unit has combined all parts, and that its new register is Full
	// Uncommitted.
	Loaded bool `json:"loaded"`
}

// LoadPart gives a unit one key part of the open order. It is safe to repeat.
func (c *Client) LoadPart(ctx context.Context, unit uint32, r LoadPartRequest) (LoadPartResult, error) {
	return post[LoadPartResult](ctx, c, unitPath(unit, "parts"), idempotent, r)
}

// ClearCurrentRequest has the permission to empty a unit's current register.
type ClearCurrentRequest struct {
	Approval []byte `json:"approval"` // as in ZeroizeRequest, but for the step clear-current
}

// ClearCurrent empties a unit's current register. The cluster rejects this if no other unit would
// have the master key. It is safe to repeat: an approval is valid for one generation of the unit.
func (c *Client) ClearCurrent(ctx context.Context, unit uint32, approval []byte) (UnitResult, error) {
	return post[UnitResult](ctx, c, unitPath(unit, "clear-current"), idempotent, ClearCurrentRequest{approval})
}

func unitPath(number uint32, action string) string {
	return fmt.Sprintf("/units/%d/%s", number, action)
}
