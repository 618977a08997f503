package kmip

import (
	"cmp"
	"crypto/elliptic"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	"tumbler/kms"
)

// Values of Cryptographic Algorithm.
const (
	algorithmAES      uint32 = 0x03
	algorithmRSA      uint32 = 0x04
	algorithmECDSA    uint32 = 0x06
	algorithmHMACSHA1 uint32 = 0x07 // those with SHA-2 follow
	algorithmHMAC512  uint32 = 0x0B
	algorithmECDH     uint32 = 0x0E
	algorithmEC       uint32 = 0x1A
	algorithmChaCha20 uint32 = 0x1C
)

// Bits of Cryptographic Usage Mask.
const (
	usageSign = 1 << iota
	usageVerify
	usageEncrypt
	usageDecrypt
)

// Values of Link Type.
const (
	linkPublicKey  uint32 = 0x102
	linkPrivateKey uint32 = 0x103
)

// parseTemplates returns the attributes in templates. If an attribute cannot repeat, a later
// template replaces the value of an earlier one.
func parseTemplates(templates ...ttlv.Item) (all attributes, err error) {
	for _, template := range templates {
		if template.Has(ttlv.Name) {
			return nil, ErrUnsupported.WithDetail("Template objects are not supported: give the attributes in the request, and the name as the attribute Name")
		}
		if err := check(template, ttlv.Many(ttlv.Attribute)); err != nil {
			return nil, err
		}
		if n := len(template.Items); n > maxAttributes {
			return nil, ErrTooMany.WithDetail("%v has %d attributes; at most %d are allowed", template.Tag, n, maxAttributes)
		}
		var own attributes
		for _, item := range template.Items {
			a, d, err := parseSetting(item, atCreation)
			if err == nil && !d.mayRepeat {
				err = own.agree(a.name, a.value)
			}
			switch {
			case err != nil:
				return nil, err
			case d.mayRepeat:
				all.add(a.name, a.value)
			default:
				all.set(a.name, a.value)
			}
		}
	}
	return all, nil
}

// agree sets an attribute, unless value is absent. It returns an error if the attribute has another
// value.
func (all *attributes) agree(name string, value ttlv.Item) error {
	if value.IsAbsent() {
		return nil
	}
	if all.setDefault(name, value); !all.value(name).Equal(value.As(ttlv.AttributeValue)) {
		return kms.ErrInvalidField.WithDetail("the request has two different values for %s", name)
	}
	return nil
}

// newObject returns an object without its value. shape is its structure, see objectBody.
func (c *call) newObject(t ObjectType, all attributes, shape ttlv.Item, isRegistered bool) *object {
	created, flag := c.change(), func(value bool) ttlv.Item { return ttlv.Boolean(ttlv.AttributeValue, value) }
	all.set(nameObjectType, ttlv.Enum(ttlv.AttributeValue, t))
	all.set(nameInitialDate, dateOf(created.At))
	all.setDefault(nameFresh, flag(true))
	all.setDefault(nameSensitive, flag(false))
	all.setDefault(nameExtractable, flag(true))
	all.set(nameAlwaysSensitive, all.value(nameSensitive))
	all.set(nameNeverExtractable, flag(!all.value(nameExtractable).Bool()))
	if t.isKey() {
		usual := map[ObjectType]int{TypeSymmetric: usageEncrypt | usageDecrypt, TypePrivate: usageSign | usageDecrypt, TypePublic: usageVerify | usageEncrypt}
		all.setDefault(nameUsageMask, ttlv.Integer(ttlv.AttributeValue, usual[t]))
	}
	if !isRegistered && c.Minor == LatestMinor { // they are optional, and PyKMIP, which speaks 1.2, cannot decode them
		const unspecified uint32 = 1
		all.setDefault(nameOriginalDate, dateOf(created.At))
		all.set(nameGenerator, ttlv.Structure(ttlv.AttributeValue, ttlv.Enum(ttlv.RNGAlgorithm, unspecified)))
	}
	r := objectKind.New(kms.NewID(), c.adapter.ID, "", objectBody{Shape: shape.Encode(), Created: created})
	r.RootKey = c.adapter.RootKey
	return &object{r, all}
}

// add encrypts the values of new objects, stores the objects, and responds with fields. The first
// object becomes the ID Placeholder.
func (c *call) add(objects []*object, values []cryptounit.ObjectValue, fields ...ttlv.Item) error {
	counts, err := c.View().ObjectCounts(c.adapter.ID)
	if err == nil && counts.Live+counts.Destroyed+uint64(len(objects)) > MaxObjects {
		err = ErrTooMany.WithDetail("the adapter has %d objects and %d destroyed ones, and can have %d in all", counts.Live, counts.Destroyed, MaxObjects)
	}
	if err != nil {
		return err
	}
	key, err := rootKeyOf(c.Call, c.adapter.RootKey, fsm.KeyActive)
	if err != nil {
		return err
	}
	stamp, err := stampOfNewObjects(c.View(), c.adapter.ID, key.CurrentVersion())
	for i := 0; i < len(objects) && err == nil; i++ {
		o := objects[i]
		o.KeyVersion, o.RootVersion, o.Content.Stamp = key.CurrentVersion().Number, key.CurrentVersion().ID, stamp
		err = cmp.Or(o.attributes.checkLimits(), c.WithRootKey(key, o.KeyVersion, func(unit *cryptounit.Unit, root cryptounit.KeyBlob) (err error) {
			o.Content.Sealed, err = unit.SealObject(root, o.ID, values[i])
			return err
		}))
	}
	if err != nil {
		return err
	}
	detail := objects[0].describe()
	if len(objects) > 1 {
		detail += ", with the public key " + objects[1].id()
	}
	if err := c.Audit(objects[0].ID, detail); err != nil {
		return err
	}
	if err = c.commit(objects, fields...); err == nil {
		*c.Placeholder = objects[0].id()
	}
	return err
}

// describe returns the type and the name of an object, for people.
func (o *object) describe() string {
	if name := o.attributes.value(nameName).Field(ttlv.NameValue); !name.IsAbsent() {
		return fmt.Sprintf("%v %.200q", o.objectType(), name.Text())
	}
	return o.objectType().String()
}

// keyShape returns the structure of a generated key, with an empty value.
func keyShape(t ObjectType, format uint32, all attributes) ttlv.Item {
	return ttlv.Structure(objectTags[t], ttlv.Structure(ttlv.KeyBlock, ttlv.Enum(ttlv.KeyFormatType, format),
		ttlv.Structure(ttlv.KeyValue, ttlv.Bytes(ttlv.KeyMaterial, nil)),
		all.value(nameAlgorithm).As(ttlv.CryptographicAlgorithm), all.value(nameLength).As(ttlv.CryptographicLength)))
}

// create generates a symmetric key (section 4.1).
func (c *call) create() error {
	all, err := parseTemplates(c.Payload.Field(ttlv.TemplateAttribute))
	if err != nil {
		return err
	}
	algorithm, bits := all.value(nameAlgorithm).Enum(), int(all.value(nameLength).Int())
	switch {
	case ObjectType(c.Payload.Field(ttlv.ObjectType).Enum()) != TypeSymmetric:
		return kms.ErrInvalidField.WithDetail("Create makes only symmetric keys: use Create Key Pair or Register")
	case !all.has(nameAlgorithm) || !all.has(nameLength):
		return kms.ErrInvalidField.WithDetail("give the attributes %s and %s", nameAlgorithm, nameLength)
	case algorithm == algorithmAES && slices.Contains([]int{128, 192, 256, 512}, bits): // 512 is for XTS
	case algorithm == algorithmChaCha20 && bits == 256:
	case algorithm >= algorithmHMACSHA1 && algorithm <= algorithmHMAC512 && bits%8 == 0 && bits >= 128 && bits <= 1024:
	default:
		return kms.ErrInvalidField.WithDetail("cannot create a key of %d bits for algorithm 0x%02X; want AES with 128, 192, 256 or 512 bits, "+
			"ChaCha20 with 256, or HMAC with SHA-1 or SHA-2 and 128 to 1024", bits, algorithm)
	}
	return c.generate(c.newObject(TypeSymmetric, all, keyShape(TypeSymmetric, formatRaw, all), false))
}

func (c *call) generate(o *object) error {
	value := cryptounit.GenerateObject(int(o.attributes.value(nameLength).Int()) / 8)
	defer value.Erase()
	return c.add([]*object{o}, []cryptounit.ObjectValue{value}, ttlv.Enum(ttlv.ObjectType, TypeSymmetric), idField(o))
}

// curves has the values of Recommended Curve.
var curves = map[uint32]elliptic.Curve{0x07: elliptic.P256(), 0x0A: elliptic.P384(), 0x0D: elliptic.P521()}

// kindOfPair returns the curve of a key, or nil for RSA. It sets the attribute for the length.
func kindOfPair(all *attributes) (elliptic.Curve, error) {
	bits, named := int(all.value(nameLength).Int()), all.value(nameDomain).Field(ttlv.RecommendedCurve)
	switch all.value(nameAlgorithm).Enum() {
	case algorithmRSA:
		if slices.Contains([]int{2048, 3072, 4096}, bits) {
			return nil, nil
		}
	case algorithmEC, algorithmECDSA, algorithmECDH:
		for number, curve := range curves {
			if size := curve.Params().BitSize; named.Enum() == number || named.IsAbsent() && bits == size {
				return curve, all.agree(nameLength, ttlv.Integer(ttlv.AttributeValue, size))
			}
		}
	}
	return nil, kms.ErrInvalidField.WithDetail("%s and %s must say RSA with 2048, 3072 or 4096 bits, or a key on P-256, P-384 or P-521", nameAlgorithm, nameLength)
}

// createKeyPair generates a private and a public key, which link to each other (section 4.2).
func (c *call) createKeyPair() error {
	var halves [2]attributes
	var curve elliptic.Curve
	for i, tag := range []ttlv.Tag{ttlv.PrivateKeyTemplateAttribute, ttlv.PublicKeyTemplateAttribute} {
		var err error
		if halves[i], err = parseTemplates(c.Payload.Field(ttlv.CommonTemplateAttribute), c.Payload.Field(tag)); err == nil {
			curve, err = kindOfPair(&halves[i])
		}
		if err != nil {
			return err
		}
	}
	if err := cmp.Or(halves[0].agree(nameAlgorithm, halves[1].value(nameAlgorithm)), halves[0].agree(nameLength, halves[1].value(nameLength))); err != nil {
		return err
	}
	release, err := c.AwaitProcessor(curve == nil)
	if err != nil {
		return err
	}
	privateValue, publicValue, err := cryptounit.GenerateObjectPair(curve, int(halves[0].value(nameLength).Int()))
	release()
	defer privateValue.Erase()
	if err != nil {
		return err
	}
	privateFormat, publicFormat := formatPKCS1, formatPKCS1
	if curve != nil {
		privateFormat, publicFormat = formatPKCS8, formatX509
	}
	private := c.newObject(TypePrivate, halves[0], keyShape(TypePrivate, privateFormat, halves[0]), false)
	public := c.newObject(TypePublic, halves[1], keyShape(TypePublic, publicFormat, halves[1]), false)
	link := func(from, to *object, kind uint32) {
		from.attributes.add(nameLink, ttlv.Structure(ttlv.AttributeValue, ttlv.Enum(ttlv.LinkType, kind), ttlv.Text(ttlv.LinkedObjectIdentifier, to.id())))
	}
	link(private, public, linkPublicKey)
	link(public, private, linkPrivateKey)
	return c.add([]*object{private, public}, []cryptounit.ObjectValue{privateValue, publicValue},
		idField(private).As(ttlv.PrivateKeyUniqueIdentifier), idField(public).As(ttlv.PublicKeyUniqueIdentifier))
}
