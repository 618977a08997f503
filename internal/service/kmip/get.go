package kmip

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/x509"
	"math/big"
	"slices"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
)

// Values of Key Format Type.
const (
	formatRaw                  uint32 = 0x01
	formatOpaque               uint32 = 0x02
	formatPKCS1                uint32 = 0x03
	formatPKCS8                uint32 = 0x04
	formatX509                 uint32 = 0x05
	formatECPrivateKey         uint32 = 0x06
	formatTransparentSymmetric uint32 = 0x07
	formatTransparentRSA       uint32 = 0x0A // a private key
	formatTransparentRSAPublic uint32 = 0x0B
)

// get returns an object with its value (section 4.11), in every state but the destroyed ones.
func (c *call) get() error {
	o, err := c.object("")
	switch {
	case err != nil:
		return err
	case c.Payload.Has(ttlv.KeyWrappingSpecification):
		return ErrUnsupported.WithDetail("Get does not wrap keys: leave out %v", ttlv.KeyWrappingSpecification)
	}
	if err := o.checkMayLeave(); err != nil {
		return err
	}
	whole, err := o.open(c)
	if err != nil {
		return err
	}
	if whole.Has(ttlv.KeyBlock) {
		err = c.shapeBlock(o.objectType(), &whole.Items[len(whole.Items)-1])
	}
	if err != nil {
		whole.Erase()
		return err
	}
	if err = c.respond(ttlv.Enum(ttlv.ObjectType, o.objectType()), idField(o), whole); err == nil && o.attributes.value(nameFresh).Bool() {
		c.noteServed(o)
	}
	return err
}

// checkMayLeave returns an error if the attributes of an object hide its value from clients.
func (o *object) checkMayLeave() error {
	switch {
	case !o.attributes.value(nameExtractable).Bool():
		return ErrNotExtractable.WithDetail("object %s is not extractable", o.id())
	case o.attributes.value(nameSensitive).Bool():
		return ErrSensitive.WithDetail("object %s is sensitive", o.id())
	}
	return nil
}

// hasDigest reports whether clients may see the digest of an object. With it they could guess a
// hidden value that is not random, such as a password.
func (o *object) hasDigest() bool {
	t := o.objectType()
	mayBeText := t == TypeSecretData || t == TypeOpaque || t == TypeSymmetric && o.attributes.value(nameAlgorithm).Enum() != algorithmAES
	return !mayBeText || o.checkMayLeave() == nil
}

// open returns the structure of an object with its value.
func (o *object) open(c *call) (whole ttlv.Item, err error) {
	if whole, err = ttlv.Decode(slices.Clone(o.Content.Shape)); err != nil {
		return whole, err
	}
	value, err := o.withValue(c.Call, (*cryptounit.Unit).OpenObject)
	if secret := valueIn(&whole); err == nil && secret.Type == ttlv.TypeStructure {
		*secret, err = ttlv.Decode(value)
	} else {
		secret.Value = value
	}
	return whole, err
}

// noteTimeout is how long the first Get of an object waits for the cluster to note it.
const noteTimeout = 2 * time.Second

// noteServed sets the attribute Fresh to false. A database must get its key even if the cluster
// cannot write, so a failure is left to the next Get.
func (c *call) noteServed(o *object) {
	ctx, cancel := context.WithTimeout(c.ctx, noteTimeout)
	defer cancel()
	own, err := c.service.kms.BeginOwn(ctx, false)
	if err != nil {
		return
	}
	defer own.End()
	o.attributes.set(nameFresh, ttlv.Boolean(ttlv.AttributeValue, false))
	command := c.change().command()
	command.Put = []fsm.VaultRecord{o.Next()}
	_ = own.Propose(command)
}

// shapeBlock makes a Key Block what the request asks for.
func (c *call) shapeBlock(t ObjectType, block *ttlv.Item) error {
	const notWrapped, uncompressed = 1, 1
	format, compression := c.Payload.Field(ttlv.KeyFormatType), c.Payload.Field(ttlv.KeyCompressionType)
	switch {
	case c.Payload.Field(ttlv.KeyWrapType).Enum() == notWrapped && block.Has(ttlv.KeyWrappingData):
		return ErrUnsupported.WithDetail("the object was registered wrapped, and Get does not unwrap it")
	case t == TypePublic && !compression.IsAbsent() && compression.Enum() != cmp.Or(block.Field(ttlv.KeyCompressionType).Enum(), uncompressed):
		return ErrUnsupported.WithDetail("Get does not change the %v of a key", compression.Tag)
	case format.IsAbsent() || format.Equal(block.Field(ttlv.KeyFormatType)):
		return nil
	case t == TypePrivate: // parsing checks an RSA key
		release, err := c.AwaitProcessor(false)
		if err != nil {
			return err
		}
		defer release()
	}
	return convert(t, block, format.Enum())
}

// convert changes a Key Block to another format.
func convert(t ObjectType, block *ttlv.Item, wanted uint32) error {
	stored, secret := block.Field(ttlv.KeyFormatType).Enum(), valueIn(block)
	var material ttlv.Item
	switch {
	case block.Has(ttlv.KeyWrappingData) || secret.Tag == ttlv.KeyValue || secret.Type != ttlv.TypeBytes:
	case t == TypePrivate || t == TypePublic:
		material = encodeKey(cryptounit.ParseObjectKey(secret.Value), wanted)
		clear(secret.Value)
	case wanted == formatRaw || wanted == formatOpaque:
		material = secret.As(ttlv.KeyMaterial)
	case wanted == formatTransparentSymmetric && t == TypeSymmetric:
		material = ttlv.Structure(ttlv.KeyMaterial, secret.As(ttlv.Key))
	}
	if material.IsAbsent() {
		return ErrFormat.WithDetail("the object has the format 0x%02X, and cannot be converted to 0x%02X", stored, wanted)
	}
	block.Items = slices.DeleteFunc(block.Items, func(field ttlv.Item) bool { return field.Tag == ttlv.KeyCompressionType })
	block.Items[0], block.Items[1] = ttlv.Enum(ttlv.KeyFormatType, wanted), ttlv.Structure(ttlv.KeyValue, material)
	return nil
}

// encodeKey returns the Key Material of a private or public key, or an absent item if the format is
// not for such a key.
func encodeKey(key any, format uint32) ttlv.Item {
	private, isPrivate := key.(*rsa.PrivateKey)
	public, isPublic := key.(*rsa.PublicKey)
	onCurve, isOnCurve := key.(*ecdsa.PrivateKey)
	var der []byte // it stays nil if package x509 has no such encoding for the key
	switch {
	case format == formatPKCS1 && isPrivate:
		der = x509.MarshalPKCS1PrivateKey(private)
	case format == formatPKCS1 && isPublic:
		der = x509.MarshalPKCS1PublicKey(public)
	case format == formatPKCS8:
		der, _ = x509.MarshalPKCS8PrivateKey(key)
	case format == formatX509:
		der, _ = x509.MarshalPKIXPublicKey(key)
	case format == formatECPrivateKey && isOnCurve:
		der, _ = x509.MarshalECPrivateKey(onCurve)
	case format == formatTransparentRSAPublic && isPublic:
		return ttlv.Structure(ttlv.KeyMaterial, ttlv.BigInteger(ttlv.Modulus, public.N), ttlv.BigInteger(ttlv.PublicExponent, big.NewInt(int64(public.E))))
	case format == formatTransparentRSA && isPrivate && len(private.Primes) == 2:
		return ttlv.Structure(ttlv.KeyMaterial, ttlv.BigInteger(ttlv.Modulus, private.N), ttlv.BigInteger(ttlv.PrivateExponent, private.D),
			ttlv.BigInteger(ttlv.PublicExponent, big.NewInt(int64(private.E))), ttlv.BigInteger(ttlv.P, private.Primes[0]), ttlv.BigInteger(ttlv.Q, private.Primes[1]),
			ttlv.BigInteger(ttlv.PrimeExponentP, private.Precomputed.Dp), ttlv.BigInteger(ttlv.PrimeExponentQ, private.Precomputed.Dq),
			ttlv.BigInteger(ttlv.CRTCoefficient, private.Precomputed.Qinv))
	}
	return ttlv.Bytes(ttlv.KeyMaterial, der).If(der != nil)
}
