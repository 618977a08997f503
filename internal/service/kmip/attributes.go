package kmip

import (
	"bytes"
	"crypto/sha256"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	"tumbler/kms"
)

// The names of the attributes that the code uses.
const (
	nameID               = "Unique Identifier"
	nameName             = "Name"
	nameObjectType       = "Object Type"
	nameAlgorithm        = "Cryptographic Algorithm"
	nameLength           = "Cryptographic Length"
	nameParameters       = "Cryptographic Parameters"
	nameDomain           = "Cryptographic Domain Parameters"
	nameCertificateType  = "Certificate Type"
	nameCertificateSize  = "Certificate Length"
	nameDigest           = "Digest"
	nameUsageMask        = "Cryptographic Usage Mask"
	nameLeaseTime        = "Lease Time"
	nameState            = "State"
	nameInitialDate      = "Initial Date"
	nameActivationDate   = "Activation Date"
	nameProcessStartDate = "Process Start Date"
	nameProtectStopDate  = "Protect Stop Date"
	nameDeactivationDate = "Deactivation Date"
	nameDestroyDate      = "Destroy Date"
	nameOccurrenceDate   = "Compromise Occurrence Date"
	nameCompromiseDate   = "Compromise Date"
	nameRevocationReason = "Revocation Reason"
	nameFresh            = "Fresh"
	nameLink             = "Link"
	nameLastChangeDate   = "Last Change Date"
	nameOriginalDate     = "Original Creation Date"
	nameGenerator        = "Random Number Generator"
	nameSensitive        = "Sensitive"
	nameAlwaysSensitive  = "Always Sensitive"
	nameExtractable      = "Extractable"
	nameNeverExtractable = "Never Extractable"
)

// access says what a client can do with an attribute. Each value includes those before it.
type access uint8

const (
	readOnly   access = iota
	atCreation        // it can give the attribute to a new object
	changeable        // it can add and modify it, if checkChange allows that
	deletable
)

// definition describes an attribute (section 3).
type definition struct {
	holds     ttlv.Type // 0: any
	access    access
	since     int // minor version of KMIP
	mayRepeat bool
	fields    []ttlv.Rule // of a structure that clients can give
	searchBy  ttlv.Tag    // the field of a structure that the index has
}

var cryptographicParameters = optional(ttlv.BlockCipherMode, ttlv.PaddingMethod, ttlv.HashingAlgorithm, ttlv.KeyRoleType,
	ttlv.DigitalSignatureAlgorithm, ttlv.CryptographicAlgorithm, ttlv.RandomIV, ttlv.IVLength, ttlv.TagLength, ttlv.FixedFieldLength,
	ttlv.InvocationFieldLength, ttlv.CounterLength, ttlv.InitialCounterValue, ttlv.SaltLength, ttlv.MaskGenerator,
	ttlv.MaskGeneratorHashingAlgorithm, ttlv.PSource, ttlv.TrailerField)

func optional(tags ...ttlv.Tag) (rules []ttlv.Rule) {
	for _, tag := range tags {
		rules = append(rules, ttlv.Optional(tag))
	}
	return rules
}

// pairOf defines an attribute that clients may repeat, with a text and one other field.
func pairOf(text, other ttlv.Tag, since int) definition {
	return definition{ttlv.TypeStructure, deletable, since, true, []ttlv.Rule{ttlv.One(text), ttlv.One(other)}, text}
}

var definitions = map[string]definition{
	nameID: {holds: ttlv.TypeText}, nameObjectType: {holds: ttlv.TypeEnumeration}, nameState: {holds: ttlv.TypeEnumeration},
	nameDigest: {holds: ttlv.TypeStructure}, nameLeaseTime: {holds: ttlv.TypeInterval}, nameRevocationReason: {holds: ttlv.TypeStructure},
	nameInitialDate: {holds: ttlv.TypeDate}, nameLastChangeDate: {holds: ttlv.TypeDate}, nameDestroyDate: {holds: ttlv.TypeDate},
	nameOccurrenceDate: {holds: ttlv.TypeDate}, nameCompromiseDate: {holds: ttlv.TypeDate},
	nameCertificateSize: {holds: ttlv.TypeInteger, since: 1}, nameGenerator: {holds: ttlv.TypeStructure, since: 3},
	nameAlwaysSensitive: {holds: ttlv.TypeBoolean, since: 4}, nameNeverExtractable: {holds: ttlv.TypeBoolean, since: 4},

	nameAlgorithm:       {holds: ttlv.TypeEnumeration, access: atCreation},
	nameLength:          {holds: ttlv.TypeInteger, access: atCreation},
	nameUsageMask:       {holds: ttlv.TypeInteger, access: atCreation},
	nameCertificateType: {holds: ttlv.TypeEnumeration, access: atCreation},
	nameDomain:          {holds: ttlv.TypeStructure, access: atCreation, fields: optional(ttlv.Qlength, ttlv.RecommendedCurve)},
	nameFresh:           {holds: ttlv.TypeBoolean, access: atCreation, since: 1},
	nameOriginalDate:    {holds: ttlv.TypeDate, access: atCreation, since: 2},

	nameActivationDate:      {holds: ttlv.TypeDate, access: changeable},
	nameProcessStartDate:    {holds: ttlv.TypeDate, access: changeable},
	nameProtectStopDate:     {holds: ttlv.TypeDate, access: changeable},
	nameDeactivationDate:    {holds: ttlv.TypeDate, access: changeable},
	"Operation Policy Name": {holds: ttlv.TypeText, access: changeable},
	nameSensitive:           {holds: ttlv.TypeBoolean, access: changeable, since: 4},
	nameExtractable:         {holds: ttlv.TypeBoolean, access: changeable, since: 4},

	nameName:                           pairOf(ttlv.NameValue, ttlv.NameType, 0),
	nameLink:                           pairOf(ttlv.LinkedObjectIdentifier, ttlv.LinkType, 0),
	"Application Specific Information": pairOf(ttlv.ApplicationData, ttlv.ApplicationNamespace, 0),
	"Alternative Name":                 pairOf(ttlv.AlternativeNameValue, ttlv.AlternativeNameType, 2),
	nameParameters:                     {holds: ttlv.TypeStructure, access: deletable, mayRepeat: true, fields: cryptographicParameters},
	"Object Group":                     {holds: ttlv.TypeText, access: deletable, mayRepeat: true},
	"Contact Information":              {holds: ttlv.TypeText, access: deletable},
	"Description":                      {holds: ttlv.TypeText, access: deletable, since: 4},
	"Comment":                          {holds: ttlv.TypeText, access: deletable, since: 4},
	"PKCS#12 Friendly Name":            {holds: ttlv.TypeText, access: deletable, since: 4},
}

func isCustom(name string) bool { return strings.HasPrefix(name, "x-") }

func definitionOf(name string) (definition, error) {
	if isCustom(name) {
		return definition{access: deletable, mayRepeat: true}, nil
	}
	d, ok := definitions[name]
	if !ok {
		return d, kms.ErrInvalidField.WithDetail("the attribute %.64q is not supported. The names of a client's own attributes begin with x-", name)
	}
	return d, nil
}

// Limits of the attributes of one object. With the 20 that Tumbler may add, they stay below
// fsm.MaxTerms.
const (
	maxAttributes     = 128
	maxAttributesSize = 28 << 10 // with maxValueSize, a record has room for it
	// maxAttributeDepth keeps an attribute within ttlv.MaxDepth in every message.
	maxAttributeDepth = 8
)

type attribute struct {
	name  string
	index int
	value ttlv.Item
}

func attributeOf(item ttlv.Item) attribute {
	return attribute{item.Field(ttlv.AttributeName).Text(), int(item.Field(ttlv.AttributeIndex).Int()), item.Field(ttlv.AttributeValue)}
}

// parseAttribute returns an attribute of a request, if it has a known name and the type for that.
func parseAttribute(item ttlv.Item) (attribute, definition, error) {
	a := attributeOf(item)
	if err := check(item, ttlv.One(ttlv.AttributeName), ttlv.Optional(ttlv.AttributeIndex), ttlv.One(ttlv.AttributeValue)); err != nil {
		return a, definition{}, err
	}
	d, err := definitionOf(a.name)
	if err == nil && d.holds != 0 && a.value.Type != d.holds {
		err = kms.ErrInvalidField.WithDetail("the attribute %s has the type %v; want %v", a.name, a.value.Type, d.holds)
	}
	return a, d, err
}

// parseSetting is like parseAttribute, for a value that a client wants to store with this access.
func parseSetting(item ttlv.Item, needs access) (attribute, definition, error) {
	a, d, err := parseAttribute(item)
	switch {
	case err != nil:
	case d.access < needs:
		err = ErrDenied.WithDetail("a client cannot set the attribute %s with this operation", a.name)
	case d.fields != nil:
		err = check(a.value, d.fields...)
	case depthOf(a.value) > maxAttributeDepth:
		err = kms.ErrInvalidField.WithDetail("the attribute %.64q has more than %d structures inside each other", a.name, maxAttributeDepth)
	}
	return a, d, err
}

func depthOf(item ttlv.Item) (depth int) {
	for _, field := range item.Items {
		depth = max(depth, depthOf(field))
	}
	if item.Type == ttlv.TypeStructure {
		depth++
	}
	return depth
}

func (a attribute) item() ttlv.Item {
	return ttlv.Structure(ttlv.Attribute, ttlv.Text(ttlv.AttributeName, a.name), ttlv.Integer(ttlv.AttributeIndex, a.index).If(a.index != 0), a.value)
}

// in returns the attribute without the fields that KMIP 1.minor lacks.
func (a attribute) in(minor int) attribute {
	if !isCustom(a.name) {
		a.value.Items = slices.DeleteFunc(slices.Clone(a.value.Items), func(field ttlv.Item) bool { return !field.Tag.IsIn(minor) })
	}
	return a
}

// term returns the entry of an attribute in the index, and whether it can have one. Attributes that
// Locate does not compare for equality have none. Nor have those that the record lacks, and
// booleans, which would select too many objects.
func (a attribute) term() (fsm.Term, bool) {
	value := a.value
	if d := definitions[a.name]; d.searchBy != 0 {
		value = value.Field(d.searchBy)
	} else if d.holds == ttlv.TypeDate || d.holds == ttlv.TypeBoolean || a.name == nameUsageMask || slices.Contains(computedNames, a.name) {
		return fsm.Term{}, false
	}
	if value.IsAbsent() || value.Type == ttlv.TypeStructure {
		return fsm.Term{}, false
	}
	sum := sha256.Sum256(attribute{name: a.name, value: value}.item().Encode())
	return fsm.Term(sum[:len(fsm.Term{})]), true
}

// computedNames are the attributes that no record has. The digest of a password would let somebody
// with a node's disk guess it.
var computedNames = []string{nameID, nameState, nameLeaseTime, nameDigest}

// attributes has the attributes of an object, in the order in which they were added.
type attributes []attribute

func (all attributes) find(name string, index int) int {
	return slices.IndexFunc(all, func(a attribute) bool { return a.name == name && a.index == index })
}

// value returns the first value with this name, or an absent item.
func (all attributes) value(name string) ttlv.Item {
	if at := slices.IndexFunc(all, func(a attribute) bool { return a.name == name }); at >= 0 {
		return all[at].value
	}
	return ttlv.Item{}
}

func (all attributes) has(name string) bool { return !all.value(name).IsAbsent() }

// add adds a value with the next index, and returns the attribute.
func (all *attributes) add(name string, value ttlv.Item) attribute {
	added := attribute{name: name, value: value.As(ttlv.AttributeValue)}
	for _, a := range *all {
		if a.name == name {
			added.index = max(added.index, a.index+1)
		}
	}
	*all = append(*all, added)
	return added
}

// set gives an attribute that cannot repeat its value.
func (all *attributes) set(name string, value ttlv.Item) {
	if at := all.find(name, 0); at >= 0 {
		(*all)[at].value = value.As(ttlv.AttributeValue)
	} else {
		all.add(name, value)
	}
}

func (all *attributes) setDefault(name string, value ttlv.Item) {
	if !all.has(name) {
		all.add(name, value)
	}
}

func (all attributes) items() []ttlv.Item {
	items := make([]ttlv.Item, len(all))
	for i, a := range all {
		items[i] = a.item()
	}
	return items
}

// terms returns the different terms of the attributes. Every object has that of its type.
func (all attributes) terms() (terms []fsm.Term) {
	for _, a := range all {
		if term, ok := a.term(); ok {
			terms = append(terms, term)
		}
	}
	slices.SortFunc(terms, func(a, b fsm.Term) int { return bytes.Compare(a[:], b[:]) })
	return slices.Compact(terms)
}

// checkLimits counts what clients can set, so that Tumbler can always add its own attributes.
func (all attributes) checkLimits() error {
	count, size := 0, 0
	for _, a := range all {
		if d, _ := definitionOf(a.name); d.access != readOnly {
			count, size = count+1, size+a.item().Size()
		}
	}
	if count > maxAttributes || size > maxAttributesSize {
		return ErrTooMany.WithDetail("the object would have %d attributes of %d bytes; at most %d of %d bytes are allowed", count, size, maxAttributes, maxAttributesSize)
	}
	return nil
}
