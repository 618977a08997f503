package cryptounit

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// content is everything that a unit stores in its file. Unit.update changes it.
type content struct {
	publicFields
	identitySeed   *secret        // Ed25519 seed
	publicIdentity order.Identity // public key of identitySeed
	currentKey     *secret        // nil if the current register is empty
	newKey         *secret        // nil if the new register is empty
	importerSecret *secret        // secret from newImporterKey; nil if the unit waits for no master key
	keyParts       []*secret      // key parts that the unit has so far, in the order of openOrder.PartNumbers
	retiredKeys    []*secret      // replaced master keys, in the order of publicFields.Retired
	setAsideKey    *secret        // master key of publicFields.SetAside, or nil
}

// publicFields is the part of the content that is not secret. The file contains it as JSON.
type publicFields struct {
	Number         uint32
	Role           order.Role
	Cluster        order.ID
	Instance       order.ID
	Incarnation    uint64
	Generation     uint64 // see Status
	Registers      masterkey.Registers
	Administrators []byte     // an encoded order.Administrators
	LastOrder      uint64     // number of the last order that the unit accepted
	OpenOrder      *openOrder // nil before the first order with several steps
	Retired        []retiredKeyInfo
	AuditHead      order.AuditHead `json:",omitzero"` // see KeepAuditHead
	Standing       standingOrder   `json:",omitzero"`
	SetAside       *openOrder      `json:",omitzero"` // see setNewKeyAside
}

// openOrder is the last order with several steps that the unit accepted or cancelled. It is open
// until the unit has completed it, see content.openDigest.
type openOrder struct {
	Digest           order.Digest
	Order            []byte            // an encoded order.SignedOrder
	ImporterKey      []byte            // public importer key; empty after the importer key was erased
	SealedPrivateKey []byte            `json:",omitempty"` // for order.SuiteRSA: the private key, encrypted under content.importerSecret
	Pattern          masterkey.Pattern // pattern of the order's master key; zero until the unit has the key
	Envelopes        [][]byte          // encoded envelopes that this unit made as the generator, to return them again after a crash
	PartNumbers      []uint32          // numbers of the key parts that the unit has so far
	PartSources      []order.SKI       `json:",omitempty"` // administrators who brought the parts, in the same order
	Rewrapped        []partitionPass   // partitions that this unit rewrapped
	Activated        bool              // the unit has activated the master key
	Cleared          bool              // the order was cancelled, and the unit has cleared the new register
	SourceDone       bool              // the unit has sent the master key of a recover, and has nothing more to do

	// Retired names the retired keys that the unit has loaded with the master key of a recover,
	// until it activates. retiredKeys has them.
	Retired     []masterkey.Pattern `json:",omitempty"`
	retiredKeys []*secret
}

// partitionPass is an attempt to rewrap a partition, which is a range of blobs.
type partitionPass struct{ Partition, Pass uint32 }

// retiredKeyInfo describes a replaced master key that a recovery unit keeps.
type retiredKeyInfo struct {
	Pattern masterkey.Pattern
	Since   int64 // Unix time in seconds
}

// openDigest returns the digest of the open order, or zero if the unit has nothing more to do for
// its last order.
func (c *content) openDigest() order.Digest {
	if c.OpenOrder == nil || c.OpenOrder.Activated || c.OpenOrder.Cleared || c.OpenOrder.SourceDone {
		return order.Digest{}
	}
	return c.OpenOrder.Digest
}

// clone returns a copy of the content. Both share the secrets, which never change.
func (c *content) clone() *content {
	d := *c
	if c.OpenOrder != nil {
		open := *c.OpenOrder
		open.Rewrapped = slices.Clone(open.Rewrapped)
		open.PartNumbers = slices.Clone(open.PartNumbers)
		open.PartSources = slices.Clone(open.PartSources)
		d.OpenOrder = &open
	}
	d.Retired = slices.Clone(c.Retired)
	d.retiredKeys = slices.Clone(c.retiredKeys)
	d.keyParts = slices.Clone(c.keyParts)
	return &d
}

// secrets returns all secrets in the order in which the file has them. Some may be nil.
func (c *content) secrets() []*secret {
	all := slices.Concat([]*secret{c.identitySeed, c.currentKey, c.newKey, c.importerSecret}, c.keyParts, c.retiredKeys)
	if c.OpenOrder != nil {
		all = append(all, c.OpenOrder.retiredKeys...)
	}
	if c.SetAside != nil {
		all = append(all, c.setAsideKey)
	}
	return all
}

// check returns an error if the public fields do not agree with the secrets or with each other.
func (c *content) check() error {
	if err := c.Registers.Check(); err != nil {
		return err
	}
	switch {
	case c.identitySeed == nil:
		return errors.New("it has no identity")
	case c.Generation == 0 || c.Generation > math.MaxInt64 || c.Number == 0 || c.Role != order.Operational && c.Role != order.Recovery:
		return errors.New("it has no valid generation, number or role")
	case !c.currentKey.hasPattern(c.Registers.CurrentPattern) || !c.newKey.hasPattern(c.Registers.NewPattern):
		return errors.New("the master key in a register does not have the pattern of the register")
	case c.SetAside != nil && (c.setAsideKey == nil || !c.setAsideKey.hasPattern(c.SetAside.Pattern)):
		return errors.New("the master key that it has set aside is missing, or has another pattern")
	case len(c.retiredKeys) != len(c.Retired):
		return fmt.Errorf("it lists %d retired keys, but has %d", len(c.Retired), len(c.retiredKeys))
	case len(c.Retired) > 0 && c.Role != order.Recovery:
		return errors.New("it has retired keys, but belongs to an operational unit")
	}
	for i, r := range c.Retired {
		if c.retiredKeys[i] == nil || !c.retiredKeys[i].hasPattern(r.Pattern) {
			return errors.New("a retired key does not have the pattern that is listed for it")
		}
	}
	if _, err := order.DecodeAdministrators(c.Administrators); err != nil {
		return err
	}
	return c.checkOpenOrder()
}

// checkOpenOrder returns an error if the open order does not agree with the secrets.
func (c *content) checkOpenOrder() error {
	open := c.OpenOrder
	if open == nil {
		open = new(openOrder)
	}
	isOpen := c.openDigest() != (order.Digest{})
	switch {
	case (c.importerSecret != nil) != (len(open.ImporterKey) > 0) || c.importerSecret == nil && len(open.SealedPrivateKey) > 0:
		return errors.New("a part of its importer key is missing")
	case len(c.keyParts) != len(open.PartNumbers) || len(c.keyParts) != len(open.PartSources) || slices.Contains(c.keyParts, nil):
		return errors.New("a key part, or the number or the custodian of a key part, is missing")
	case !isOpen && (c.importerSecret != nil || c.newKey != nil || len(c.keyParts) > 0):
		return errors.New("it has secrets of an order that is not open")
	case !open.hasNamedRetiredKeys():
		return errors.New("a retired key of its open order does not have the pattern that is listed for it")
	case len(open.Retired) > 0 && (c.newKey == nil || c.Role != order.Recovery):
		return errors.New("its open order has retired keys, but it is no recovery unit that has loaded a master key")
	case c.newKey != nil && open.Pattern != c.Registers.NewPattern:
		return errors.New("the master key in its new register is not that of its open order")
	case c.OpenOrder == nil || open.Cleared:
		return nil
	}
	signed, err := order.DecodeSignedOrder(open.Order)
	if err != nil {
		return err
	}
	if signed.Digest() != open.Digest {
		return errors.New("its open order does not have the digest that it should have")
	}
	return nil
}

// marshal returns the content as the file contains it: the length of the JSON, the JSON, and for
// each secret the byte 1 and its 32 bytes, or 33 zeros if the secret is nil. The caller must erase
// the result.
func (c *content) marshal() ([]byte, error) {
	publicJSON, err := json.Marshal(c.publicFields)
	if err != nil {
		return nil, err
	}
	secrets := c.secrets()
	b := make([]byte, 0, 4+len(publicJSON)+(1+secretSize)*len(secrets)) // large enough, so that append does not leave secrets in a smaller array
	b = binary.BigEndian.AppendUint32(b, uint32(len(publicJSON)))
	b = append(b, publicJSON...)
	for _, s := range secrets {
		if s == nil {
			b = append(b, make([]byte, 1+secretSize)...)
			continue
		}
		b = append(b, 1)
		b = append(b, s.bytes...)
	}
	return b, nil
}

// unmarshalContent decodes the content b. It accepts only what marshal returns, and erases the
// secrets in b.
func unmarshalContent(b []byte) (*content, error) {
	if len(b) < 4 || uint64(binary.BigEndian.Uint32(b)) > uint64(len(b)-4) {
		return nil, errors.New("its end is missing")
	}
	n := 4 + int(binary.BigEndian.Uint32(b))
	publicJSON, b := b[4:n], b[n:]
	c := new(content)
	decoder := json.NewDecoder(bytes.NewReader(publicJSON))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&c.publicFields); err != nil { // the content was authenticated, so this is no damage
		return nil, fmt.Errorf("another release wrote it: run that release (%w)", err)
	}
	if again, err := json.Marshal(c.publicFields); err != nil || !bytes.Equal(again, publicJSON) {
		return nil, errors.New("its JSON does not have the form that this release writes")
	}
	parts, loaded := 0, 0
	if c.OpenOrder != nil {
		parts, loaded = len(c.OpenOrder.PartNumbers), len(c.OpenOrder.Retired)
	}
	count := 4 + parts + len(c.Retired) + loaded
	if c.SetAside != nil {
		count++
	}
	if len(b) != (1+secretSize)*count {
		return nil, fmt.Errorf("its secrets have %d bytes, which does not match the JSON", len(b))
	}
	all, err := unmarshalSecrets(b)
	if err != nil {
		return nil, err
	}
	c.identitySeed, c.currentKey, c.newKey, c.importerSecret = all[0], all[1], all[2], all[3]
	c.keyParts, c.retiredKeys = all[4:4+parts:4+parts], slices.Clip(all[4+parts:][:len(c.Retired)])
	if loaded > 0 {
		c.OpenOrder.retiredKeys = slices.Clip(all[4+parts+len(c.Retired):][:loaded])
	}
	if c.SetAside != nil {
		c.setAsideKey = all[count-1]
	}
	if err := c.check(); err != nil {
		freeAll(all)
		return nil, err
	}
	c.publicIdentity = identityOf(c.identitySeed)
	return c, nil
}

// unmarshalSecrets returns the secrets in b, and erases them in b.
func unmarshalSecrets(b []byte) (all []*secret, err error) {
	for ; len(b) > 0; b = b[1+secretSize:] {
		var s *secret
		switch {
		case bytes.Equal(b[:1+secretSize], make([]byte, 1+secretSize)):
		case b[0] != 1:
			err = errors.New("the mark before a secret is neither 0 nor 1")
		default:
			s, err = secretOf(b[1 : 1+secretSize])
		}
		if err != nil {
			freeAll(all)
			return nil, err
		}
		all = append(all, s)
	}
	return all, nil
}

// freeAll erases secrets.
func freeAll(secrets []*secret) {
	for _, s := range secrets {
		s.free()
	}
}
