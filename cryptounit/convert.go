package cryptounit

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Converter brings the file of a crypto unit and its blobs to the present format, if they are from
// a time when blobs had no attributes and records no tags. It works on a copy of the file, never on
// a unit that runs. It shows no key, and changes neither the administrators nor the current master
// key. So what it returns is of no use until a quorum signs a restore.
type Converter struct {
	unit     *Unit // what the file has, without its open order
	sealer   Sealer
	secrets  []*secret
	decrypts map[[masterkey.ShortPatternSize]byte]*Unit // one for each master key in the file
	tagKey   KeyBlob
}

// OpenConverter decrypts the file of a unit. The caller must close the Converter.
func OpenConverter(sealer Sealer, sealedFile []byte) (_ *Converter, err error) {
	if err := protectProcess(); err != nil {
		return nil, err
	}
	c := &Converter{sealer: sealer, decrypts: map[[masterkey.ShortPatternSize]byte]*Unit{}}
	source := stateFile{path: "it", sealer: sealer}
	inSecret(func() {
		var plain []byte
		if plain, err = source.open(sealedFile); err == nil {
			defer erase(plain)
			err = c.takeContent(plain)
		}
	})
	if err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// takeContent decodes the content of a file. It leaves out fields that this release does not know.
func (c *Converter) takeContent(b []byte) (err error) {
	if len(b) < 4 || uint64(binary.BigEndian.Uint32(b)) > uint64(len(b)-4) {
		return errorf(ErrStateFile, "its end is missing")
	}
	n := 4 + int(binary.BigEndian.Uint32(b))
	kept := new(content)
	if err := json.Unmarshal(b[4:n], &kept.publicFields); err != nil {
		return errorf(ErrStateFile, "%v", err)
	}
	if b = b[n:]; len(b)%(1+secretSize) != 0 || len(b)/(1+secretSize) < 4+len(kept.Retired) {
		return errorf(ErrStateFile, "its secrets have %d bytes, which does not match the JSON", len(b))
	}
	if c.secrets, err = unmarshalSecrets(b); err != nil {
		return errorf(ErrStateFile, "%v", err)
	}
	registers := kept.Registers
	kept.identitySeed, kept.currentKey = c.secrets[0], c.secrets[1]
	kept.retiredKeys = c.secrets[len(c.secrets)-len(kept.Retired):]
	kept.Registers, kept.OpenOrder = registers.ClearNew(), nil
	if err := kept.check(); err != nil {
		return errorf(ErrStateFile, "%v", err)
	}
	if kept.currentKey == nil {
		return errorf(ErrPatternUnknown, "crypto unit %d has no current master key", kept.Number)
	}
	kept.publicIdentity, c.unit = identityOf(kept.identitySeed), &Unit{content: kept}

	add := func(key *secret, pattern masterkey.Pattern) {
		only := &content{currentKey: key}
		only.Instance, only.Registers.CurrentPattern = kept.Instance, pattern
		c.decrypts[pattern.Short()] = &Unit{content: only}
	}
	add(kept.currentKey, registers.CurrentPattern)
	if registers.New == masterkey.NewRegisterFullCommitted {
		add(c.secrets[2], registers.NewPattern)
	}
	for i, retired := range kept.Retired {
		add(kept.retiredKeys[i], retired.Pattern)
	}
	return nil
}

// Status returns the state of the unit in the file that SealedFile returns.
func (c *Converter) Status() Status { return c.unit.Status() }

// RetiredSince returns when the unit retired a master key, or the zero time.
func (c *Converter) RetiredSince(p masterkey.Pattern) (since time.Time) {
	for _, retired := range c.unit.content.Retired {
		if retired.Pattern == p {
			since = time.Unix(retired.Since, 0)
		}
	}
	return since
}

// Decrypts reports whether the file has a master key: as the current one, as a retired one, or
// committed in its new register.
func (c *Converter) Decrypts(p masterkey.Pattern) bool { return c.decrypts[p.Short()] != nil }

// Bind returns a blob with the same key and header, but with attributes, and encrypted under the
// current master key. It rejects a blob that has attributes: those bind it to a record already.
func (c *Converter) Bind(blob, attributes []byte) (bound []byte, err error) {
	h, err := ParseHeader(blob)
	if err != nil {
		return nil, err
	}
	from := c.decrypts[h.Pattern]
	switch {
	case len(h.Attributes) > 0:
		return nil, errorf(ErrBlobMismatch, "it has attributes")
	case from == nil:
		return nil, errorf(ErrPatternUnknown, "%x", h.Pattern)
	}
	h.Attributes = attributes
	err = from.withMaterial(blob, func(material []byte) error {
		blobs, err := c.unit.ImportKey(h, material, c.unit.content.Registers.CurrentPattern)
		if err == nil {
			bound = blobs[0]
		}
		return err
	})
	return bound, err
}

// NewTagKey generates the key that Tag uses, and returns its blob. Since the key is always a new
// one, a Converter cannot make a tag that an existing cluster accepts.
func (c *Converter) NewTagKey(id order.ID, owner string, attributes []byte) ([]byte, error) {
	kept := c.unit.content
	h := Header{
		Use: UseMAC, Class: order.SystemInternal, Instance: kept.Instance,
		Key: id, Version: 1, Owner: owner, Attributes: attributes,
	}
	blobs, err := c.unit.GenerateKey(h, secretSize, kept.Registers.CurrentPattern)
	if err != nil {
		return nil, err
	}
	c.tagKey = KeyBlob{Blob: slices.Clone(blobs[0]), Key: id, Version: 1, Attributes: attributes}
	return blobs[0], nil
}

// Tag returns the HMAC-SHA-256 of a record.
func (c *Converter) Tag(record []byte) ([]byte, error) {
	if c.tagKey.Blob == nil {
		return nil, errors.New("there is no key for tags yet")
	}
	macs, err := c.unit.MAC(c.tagKey, record)
	if err != nil {
		return nil, err
	}
	return macs[0], nil
}

// SealedFile returns the unit's file in the present format. It has no open order, and its new
// register is empty.
func (c *Converter) SealedFile() (file []byte, err error) {
	inSecret(func() {
		var plain []byte
		if plain, err = c.unit.content.marshal(); err == nil {
			defer erase(plain)
			file, err = (&stateFile{sealer: c.sealer}).seal(plain)
		}
	})
	return file, err
}

// Close erases the keys.
func (c *Converter) Close() { freeAll(c.secrets) }
