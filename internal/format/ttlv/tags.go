package ttlv

import "fmt"

// Tag says what an item means.
type Tag uint32

// anyType is the type of a tag whose type depends on other fields.
const anyType Type = 0

type tagInfo struct {
	name  string
	holds Type
}

var tags = map[Tag]tagInfo{}

const standardTags Tag = 0x420000

func define(number Tag, name string, holds Type) Tag {
	tags[standardTags+number] = tagInfo{name, holds}
	return standardTags + number
}

// isValid reports whether a tag is in the range of the standard, or in that of extensions.
func (t Tag) isValid() bool { return t>>16 == 0x42 || t>>16 == 0x54 }

// IsIn reports whether KMIP 1.minor has a tag. Each version has added the next numbers.
func (t Tag) IsIn(minor int) bool {
	return t <= standardTags+[...]Tag{0x0A1, 0x0B7, 0x0D3, 0x0F7, 0x124}[minor]
}

func (t Tag) String() string {
	if info, ok := tags[t]; ok {
		return info.name
	}
	return fmt.Sprintf("0x%06X", uint32(t))
}

// The tags that Tumbler reads or writes (KMIP 1.4, section 9.1.3.1).
var (
	ApplicationData                       = define(0x002, "Application Data", TypeText)
	ApplicationNamespace                  = define(0x003, "Application Namespace", TypeText)
	AsynchronousIndicator                 = define(0x007, "Asynchronous Indicator", TypeBoolean)
	Attribute                             = define(0x008, "Attribute", TypeStructure)
	AttributeIndex                        = define(0x009, "Attribute Index", TypeInteger)
	AttributeName                         = define(0x00A, "Attribute Name", TypeText)
	AttributeValue                        = define(0x00B, "Attribute Value", anyType)
	Authentication                        = define(0x00C, "Authentication", TypeStructure)
	BatchCount                            = define(0x00D, "Batch Count", TypeInteger)
	BatchErrorContinuationOption          = define(0x00E, "Batch Error Continuation Option", TypeEnumeration)
	BatchItem                             = define(0x00F, "Batch Item", TypeStructure)
	BatchOrderOption                      = define(0x010, "Batch Order Option", TypeBoolean)
	BlockCipherMode                       = define(0x011, "Block Cipher Mode", TypeEnumeration)
	Certificate                           = define(0x013, "Certificate", TypeStructure)
	CertificateType                       = define(0x01D, "Certificate Type", TypeEnumeration)
	CertificateValue                      = define(0x01E, "Certificate Value", TypeBytes)
	CommonTemplateAttribute               = define(0x01F, "Common Template-Attribute", TypeStructure)
	CompromiseOccurrenceDate              = define(0x021, "Compromise Occurrence Date", TypeDate)
	CriticalityIndicator                  = define(0x026, "Criticality Indicator", TypeBoolean)
	CRTCoefficient                        = define(0x027, "CRT Coefficient", TypeBigInteger)
	CryptographicAlgorithm                = define(0x028, "Cryptographic Algorithm", TypeEnumeration)
	CryptographicLength                   = define(0x02A, "Cryptographic Length", TypeInteger)
	CryptographicParameters               = define(0x02B, "Cryptographic Parameters", TypeStructure)
	DigestValue                           = define(0x035, "Digest Value", TypeBytes)
	HashingAlgorithm                      = define(0x038, "Hashing Algorithm", TypeEnumeration)
	IVCounterNonce                        = define(0x03D, "IV/Counter/Nonce", TypeBytes)
	Key                                   = define(0x03F, "Key", TypeBytes)
	KeyBlock                              = define(0x040, "Key Block", TypeStructure)
	KeyCompressionType                    = define(0x041, "Key Compression Type", TypeEnumeration)
	KeyFormatType                         = define(0x042, "Key Format Type", TypeEnumeration)
	KeyMaterial                           = define(0x043, "Key Material", anyType)
	KeyValue                              = define(0x045, "Key Value", anyType)
	KeyWrappingData                       = define(0x046, "Key Wrapping Data", TypeStructure)
	KeyWrappingSpecification              = define(0x047, "Key Wrapping Specification", TypeStructure)
	LinkType                              = define(0x04B, "Link Type", TypeEnumeration)
	LinkedObjectIdentifier                = define(0x04C, "Linked Object Identifier", TypeText)
	MaximumItems                          = define(0x04F, "Maximum Items", TypeInteger)
	MaximumResponseSize                   = define(0x050, "Maximum Response Size", TypeInteger)
	MessageExtension                      = define(0x051, "Message Extension", TypeStructure)
	Modulus                               = define(0x052, "Modulus", TypeBigInteger)
	Name                                  = define(0x053, "Name", TypeStructure)
	NameType                              = define(0x054, "Name Type", TypeEnumeration)
	NameValue                             = define(0x055, "Name Value", TypeText)
	ObjectType                            = define(0x057, "Object Type", TypeEnumeration)
	OpaqueDataType                        = define(0x059, "Opaque Data Type", TypeEnumeration)
	OpaqueDataValue                       = define(0x05A, "Opaque Data Value", TypeBytes)
	OpaqueObject                          = define(0x05B, "Opaque Object", TypeStructure)
	Operation                             = define(0x05C, "Operation", TypeEnumeration)
	P                                     = define(0x05E, "P", TypeBigInteger)
	PaddingMethod                         = define(0x05F, "Padding Method", TypeEnumeration)
	PrimeExponentP                        = define(0x060, "Prime Exponent P", TypeBigInteger)
	PrimeExponentQ                        = define(0x061, "Prime Exponent Q", TypeBigInteger)
	PrivateExponent                       = define(0x063, "Private Exponent", TypeBigInteger)
	PrivateKey                            = define(0x064, "Private Key", TypeStructure)
	PrivateKeyTemplateAttribute           = define(0x065, "Private Key Template-Attribute", TypeStructure)
	PrivateKeyUniqueIdentifier            = define(0x066, "Private Key Unique Identifier", TypeText)
	ProtocolVersion                       = define(0x069, "Protocol Version", TypeStructure)
	ProtocolVersionMajor                  = define(0x06A, "Protocol Version Major", TypeInteger)
	ProtocolVersionMinor                  = define(0x06B, "Protocol Version Minor", TypeInteger)
	PublicExponent                        = define(0x06C, "Public Exponent", TypeBigInteger)
	PublicKey                             = define(0x06D, "Public Key", TypeStructure)
	PublicKeyTemplateAttribute            = define(0x06E, "Public Key Template-Attribute", TypeStructure)
	PublicKeyUniqueIdentifier             = define(0x06F, "Public Key Unique Identifier", TypeText)
	Q                                     = define(0x071, "Q", TypeBigInteger)
	Qlength                               = define(0x073, "Qlength", TypeInteger)
	QueryFunction                         = define(0x074, "Query Function", TypeEnumeration)
	RecommendedCurve                      = define(0x075, "Recommended Curve", TypeEnumeration)
	RequestHeader                         = define(0x077, "Request Header", TypeStructure)
	RequestMessage                        = define(0x078, "Request Message", TypeStructure)
	RequestPayload                        = define(0x079, "Request Payload", TypeStructure)
	ResponseHeader                        = define(0x07A, "Response Header", TypeStructure)
	ResponseMessage                       = define(0x07B, "Response Message", TypeStructure)
	ResponsePayload                       = define(0x07C, "Response Payload", TypeStructure)
	ResultMessage                         = define(0x07D, "Result Message", TypeText)
	ResultReason                          = define(0x07E, "Result Reason", TypeEnumeration)
	ResultStatus                          = define(0x07F, "Result Status", TypeEnumeration)
	RevocationMessage                     = define(0x080, "Revocation Message", TypeText)
	RevocationReason                      = define(0x081, "Revocation Reason", TypeStructure)
	RevocationReasonCode                  = define(0x082, "Revocation Reason Code", TypeEnumeration)
	KeyRoleType                           = define(0x083, "Key Role Type", TypeEnumeration)
	SecretData                            = define(0x085, "Secret Data", TypeStructure)
	SecretDataType                        = define(0x086, "Secret Data Type", TypeEnumeration)
	ServerInformation                     = define(0x088, "Server Information", TypeStructure)
	StorageStatusMask                     = define(0x08E, "Storage Status Mask", TypeInteger)
	SymmetricKey                          = define(0x08F, "Symmetric Key", TypeStructure)
	TemplateAttribute                     = define(0x091, "Template-Attribute", TypeStructure)
	TimeStamp                             = define(0x092, "Time Stamp", TypeDate)
	UniqueBatchItemID                     = define(0x093, "Unique Batch Item ID", TypeBytes)
	UniqueIdentifier                      = define(0x094, "Unique Identifier", TypeText)
	VendorIdentification                  = define(0x09D, "Vendor Identification", TypeText)
	ObjectGroupMember                     = define(0x0AC, "Object Group Member", TypeEnumeration)
	DigitalSignatureAlgorithm             = define(0x0AE, "Digital Signature Algorithm", TypeEnumeration)
	AlternativeNameValue                  = define(0x0C0, "Alternative Name Value", TypeText)
	AlternativeNameType                   = define(0x0C1, "Alternative Name Type", TypeEnumeration)
	Data                                  = define(0x0C2, "Data", TypeBytes)
	RandomIV                              = define(0x0C5, "Random IV", TypeBoolean)
	AttestationType                       = define(0x0C7, "Attestation Type", TypeEnumeration)
	IVLength                              = define(0x0CD, "IV Length", TypeInteger)
	TagLength                             = define(0x0CE, "Tag Length", TypeInteger)
	FixedFieldLength                      = define(0x0CF, "Fixed Field Length", TypeInteger)
	CounterLength                         = define(0x0D0, "Counter Length", TypeInteger)
	InitialCounterValue                   = define(0x0D1, "Initial Counter Value", TypeInteger)
	InvocationFieldLength                 = define(0x0D2, "Invocation Field Length", TypeInteger)
	AttestationCapableIndicator           = define(0x0D3, "Attestation Capable Indicator", TypeBoolean)
	OffsetItems                           = define(0x0D4, "Offset Items", TypeInteger)
	InitIndicator                         = define(0x0D7, "Init Indicator", TypeBoolean)
	FinalIndicator                        = define(0x0D8, "Final Indicator", TypeBoolean)
	RNGAlgorithm                          = define(0x0DA, "RNG Algorithm", TypeEnumeration)
	KeyWrapType                           = define(0x0F8, "Key Wrap Type", TypeEnumeration)
	AuthenticatedEncryptionAdditionalData = define(0x0FE, "Authenticated Encryption Additional Data", TypeBytes)
	AuthenticatedEncryptionTag            = define(0x0FF, "Authenticated Encryption Tag", TypeBytes)
	SaltLength                            = define(0x100, "Salt Length", TypeInteger)
	MaskGenerator                         = define(0x101, "Mask Generator", TypeEnumeration)
	MaskGeneratorHashingAlgorithm         = define(0x102, "Mask Generator Hashing Algorithm", TypeEnumeration)
	PSource                               = define(0x103, "P Source", TypeBytes)
	TrailerField                          = define(0x104, "Trailer Field", TypeInteger)
	ClientCorrelationValue                = define(0x105, "Client Correlation Value", TypeText)
	ServerCorrelationValue                = define(0x106, "Server Correlation Value", TypeText)
)
