package kmip

import (
	"cmp"

	"tumbler/cryptounit"
	"tumbler/internal/format/ttlv"
	"tumbler/kms"
)

// maxShapeSize limits what an object has besides its value, such as its Key Wrapping Data.
const maxShapeSize = 2 << 10

// register stores an object that a client brings (section 4.3). It does not look into the value:
// Rook, for instance, registers 128 bytes as an AES key of 256 bits.
func (c *call) register() error {
	t := ObjectType(c.Payload.Field(ttlv.ObjectType).Enum())
	given := c.Payload.Field(objectTags[t])
	for _, tag := range objectTags {
		if c.Payload.Has(tag) != (tag == given.Tag) || given.IsAbsent() {
			return kms.ErrInvalidField.WithDetail("the request must have exactly one object, of its Object Type %d", uint32(t))
		}
	}
	inValue := ttlv.Structure(ttlv.TemplateAttribute, given.Field(ttlv.KeyBlock).Field(ttlv.KeyValue).Fields(ttlv.Attribute)...)
	all, err := parseTemplates(inValue, c.Payload.Field(ttlv.TemplateAttribute))
	if err != nil {
		return err
	}
	shape, err := normalize(t, given, &all)
	if err != nil {
		return err
	}
	secret := valueIn(&shape)
	bytes := secret.Value
	if secret.Type == ttlv.TypeStructure {
		bytes = secret.Encode()
		defer clear(bytes)
	}
	if len(bytes) == 0 || len(bytes) > maxValueSize {
		return kms.ErrInvalidField.WithDetail("%v has %d bytes; want 1 to %d", secret.Tag, len(bytes), maxValueSize)
	}
	secret.Value, secret.Items = nil, nil
	if shape.Size() > maxShapeSize || depthOf(shape) > maxAttributeDepth {
		return kms.ErrInvalidField.WithDetail("%v is larger than %d bytes, or deeper than %d levels", ttlv.KeyWrappingData, maxShapeSize, maxAttributeDepth)
	}
	value := cryptounit.ImportObject(bytes)
	defer value.Erase()
	o := c.newObject(t, all, shape, true)
	return c.add([]*object{o}, []cryptounit.ObjectValue{value}, idField(o))
}

// normalize checks the structure of an object, and returns a copy in the order of the standard. It
// adds what the structure says to the attributes.
func normalize(t ObjectType, given ttlv.Item, all *attributes) (ttlv.Item, error) {
	tags := map[ObjectType][]ttlv.Tag{
		TypeCertificate: {ttlv.CertificateType, ttlv.CertificateValue},
		TypeSecretData:  {ttlv.SecretDataType, ttlv.KeyBlock},
		TypeOpaque:      {ttlv.OpaqueDataType, ttlv.OpaqueDataValue},
	}[t]
	if t.isKey() {
		tags = []ttlv.Tag{ttlv.KeyBlock}
	}
	rules, fields := make([]ttlv.Rule, len(tags)), make([]ttlv.Item, len(tags))
	for i, tag := range tags {
		rules[i], fields[i] = ttlv.One(tag), given.Field(tag)
	}
	err := check(given, rules...)
	if last := &fields[len(fields)-1]; err == nil && last.Tag == ttlv.KeyBlock {
		*last, err = normalizeBlock(t, *last, all)
	}
	if err == nil && t == TypeCertificate {
		all.set(nameCertificateSize, ttlv.Integer(ttlv.AttributeValue, len(given.Field(ttlv.CertificateValue).Value)))
		err = all.agree(nameCertificateType, given.Field(ttlv.CertificateType))
	}
	return ttlv.Structure(given.Tag, fields...), err
}

func normalizeBlock(t ObjectType, block ttlv.Item, all *attributes) (ttlv.Item, error) {
	err := cmp.Or(
		check(block, append(optional(ttlv.KeyCompressionType, ttlv.CryptographicAlgorithm, ttlv.CryptographicLength, ttlv.KeyWrappingData),
			ttlv.One(ttlv.KeyFormatType), ttlv.One(ttlv.KeyValue))...),
		all.agree(nameAlgorithm, block.Field(ttlv.CryptographicAlgorithm)), all.agree(nameLength, block.Field(ttlv.CryptographicLength)))
	value, failed := normalizeValue(block.Field(ttlv.KeyValue))
	field := func(name string, tag ttlv.Tag) ttlv.Item {
		return all.value(name).As(tag).If(t.isKey() || block.Has(tag))
	}
	return ttlv.Structure(ttlv.KeyBlock, block.Field(ttlv.KeyFormatType),
		block.Field(ttlv.KeyCompressionType).If(t == TypePublic), // pg_tde sends one with an AES key
		value, field(nameAlgorithm, ttlv.CryptographicAlgorithm), field(nameLength, ttlv.CryptographicLength), block.Field(ttlv.KeyWrappingData),
	), cmp.Or(err, failed)
}

// normalizeValue returns a Key Value without its attributes, in which valueIn finds all of the
// secret.
func normalizeValue(value ttlv.Item) (ttlv.Item, error) {
	if value.Type == ttlv.TypeBytes { // a wrapped key
		return value, nil
	}
	material := value.Field(ttlv.KeyMaterial)
	if err := check(value, ttlv.One(ttlv.KeyMaterial), ttlv.Many(ttlv.Attribute)); err != nil {
		return value, err
	}
	switch inner := valueIn(&material); {
	case material.Type == ttlv.TypeBytes:
	case len(material.Items) == 1 && inner.Tag == ttlv.Key && inner.Type == ttlv.TypeBytes && depthOf(material) == 1:
		material = ttlv.Structure(ttlv.KeyMaterial, *inner) // a copy, since register empties it
	case inner != &material || depthOf(material) != 1:
		return value, kms.ErrInvalidField.WithDetail("%v must be a byte string, or the structure of a transparent key", ttlv.KeyMaterial)
	}
	return ttlv.Structure(ttlv.KeyValue, material), nil
}
