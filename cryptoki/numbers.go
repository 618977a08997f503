package cryptoki

// Code is a return code (CK_RV). It is also an error.
type Code uint64

// Values of Code.
const (
	CKR_OK                             Code = 0x00
	CKR_SLOT_ID_INVALID                Code = 0x03
	CKR_GENERAL_ERROR                  Code = 0x05
	CKR_FUNCTION_FAILED                Code = 0x06
	CKR_ARGUMENTS_BAD                  Code = 0x07
	CKR_NEED_TO_CREATE_THREADS         Code = 0x09
	CKR_CANT_LOCK                      Code = 0x0a
	CKR_ATTRIBUTE_READ_ONLY            Code = 0x10
	CKR_ATTRIBUTE_SENSITIVE            Code = 0x11
	CKR_ATTRIBUTE_TYPE_INVALID         Code = 0x12
	CKR_ATTRIBUTE_VALUE_INVALID        Code = 0x13
	CKR_ACTION_PROHIBITED              Code = 0x1b
	CKR_DATA_INVALID                   Code = 0x20
	CKR_DATA_LEN_RANGE                 Code = 0x21
	CKR_DEVICE_ERROR                   Code = 0x30
	CKR_DEVICE_MEMORY                  Code = 0x31
	CKR_ENCRYPTED_DATA_INVALID         Code = 0x40
	CKR_ENCRYPTED_DATA_LEN_RANGE       Code = 0x41
	CKR_FUNCTION_NOT_SUPPORTED         Code = 0x54
	CKR_KEY_HANDLE_INVALID             Code = 0x60
	CKR_KEY_SIZE_RANGE                 Code = 0x62
	CKR_KEY_TYPE_INCONSISTENT          Code = 0x63
	CKR_KEY_INDIGESTIBLE               Code = 0x67
	CKR_KEY_FUNCTION_NOT_PERMITTED     Code = 0x68
	CKR_KEY_NOT_WRAPPABLE              Code = 0x69
	CKR_KEY_UNEXTRACTABLE              Code = 0x6a
	CKR_MECHANISM_INVALID              Code = 0x70
	CKR_MECHANISM_PARAM_INVALID        Code = 0x71
	CKR_OBJECT_HANDLE_INVALID          Code = 0x82
	CKR_OPERATION_ACTIVE               Code = 0x90
	CKR_OPERATION_NOT_INITIALIZED      Code = 0x91
	CKR_PIN_INCORRECT                  Code = 0xa0
	CKR_PIN_LEN_RANGE                  Code = 0xa2
	CKR_PIN_LOCKED                     Code = 0xa4
	CKR_SESSION_HANDLE_INVALID         Code = 0xb3
	CKR_SESSION_PARALLEL_NOT_SUPPORTED Code = 0xb4
	CKR_SESSION_READ_ONLY              Code = 0xb5
	CKR_SESSION_EXISTS                 Code = 0xb6
	CKR_SESSION_READ_ONLY_EXISTS       Code = 0xb7
	CKR_SESSION_READ_WRITE_SO_EXISTS   Code = 0xb8
	CKR_SIGNATURE_INVALID              Code = 0xc0
	CKR_SIGNATURE_LEN_RANGE            Code = 0xc1
	CKR_TEMPLATE_INCOMPLETE            Code = 0xd0
	CKR_TEMPLATE_INCONSISTENT          Code = 0xd1
	CKR_TOKEN_NOT_PRESENT              Code = 0xe0
	CKR_TOKEN_NOT_RECOGNIZED           Code = 0xe1
	CKR_UNWRAPPING_KEY_HANDLE_INVALID  Code = 0xf0
	CKR_USER_ALREADY_LOGGED_IN         Code = 0x100
	CKR_USER_NOT_LOGGED_IN             Code = 0x101
	CKR_USER_PIN_NOT_INITIALIZED       Code = 0x102
	CKR_USER_TYPE_INVALID              Code = 0x103
	CKR_USER_ANOTHER_ALREADY_LOGGED_IN Code = 0x104
	CKR_WRAPPED_KEY_INVALID            Code = 0x110
	CKR_WRAPPING_KEY_HANDLE_INVALID    Code = 0x113
	CKR_DOMAIN_PARAMS_INVALID          Code = 0x130
	CKR_CURVE_NOT_SUPPORTED            Code = 0x140
	CKR_BUFFER_TOO_SMALL               Code = 0x150
	CKR_SAVED_STATE_INVALID            Code = 0x160
	CKR_CRYPTOKI_NOT_INITIALIZED       Code = 0x190
	CKR_CRYPTOKI_ALREADY_INITIALIZED   Code = 0x191
	CKR_FUNCTION_REJECTED              Code = 0x200

	CKR_IBM_WKID_MISMATCH            Code = 0x80010001 // the blob is sealed under a master key that was replaced
	CKR_IBM_BLOB_ERROR               Code = 0x80010004 // the blob is damaged or forged
	CKR_IBM_WK_NOT_INITIALIZED       Code = 0x80010009 // there is no master key yet; for RewrapKeyBlob: no new one
	CKR_IBM_READONLY                 Code = 0x8001000c // a rotation with the policy restricted is running
	CKR_IBM_GREP11_NOT_AUTHENTICATED Code = 0x80040001
	CKR_IBM_GREP11_CANNOT_UNMARSHAL  Code = 0x80040002
	CKR_IBM_GREP11_CONFLICT          Code = 0x80040004
)

// Attribute is the type of an attribute of an object (CK_ATTRIBUTE_TYPE).
type Attribute uint64

// Values of Attribute.
const (
	CKA_CLASS                      Attribute = 0x000
	CKA_TOKEN                      Attribute = 0x001
	CKA_PRIVATE                    Attribute = 0x002
	CKA_LABEL                      Attribute = 0x003
	CKA_UNIQUE_ID                  Attribute = 0x004
	CKA_APPLICATION                Attribute = 0x010
	CKA_VALUE                      Attribute = 0x011
	CKA_OBJECT_ID                  Attribute = 0x012
	CKA_CERTIFICATE_TYPE           Attribute = 0x080
	CKA_ISSUER                     Attribute = 0x081
	CKA_SERIAL_NUMBER              Attribute = 0x082
	CKA_TRUSTED                    Attribute = 0x086
	CKA_CERTIFICATE_CATEGORY       Attribute = 0x087
	CKA_JAVA_MIDP_SECURITY_DOMAIN  Attribute = 0x088
	CKA_URL                        Attribute = 0x089
	CKA_HASH_OF_SUBJECT_PUBLIC_KEY Attribute = 0x08a
	CKA_HASH_OF_ISSUER_PUBLIC_KEY  Attribute = 0x08b
	CKA_NAME_HASH_ALGORITHM        Attribute = 0x08c
	CKA_CHECK_VALUE                Attribute = 0x090
	CKA_KEY_TYPE                   Attribute = 0x100
	CKA_SUBJECT                    Attribute = 0x101
	CKA_ID                         Attribute = 0x102
	CKA_SENSITIVE                  Attribute = 0x103
	CKA_ENCRYPT                    Attribute = 0x104
	CKA_DECRYPT                    Attribute = 0x105
	CKA_WRAP                       Attribute = 0x106
	CKA_UNWRAP                     Attribute = 0x107
	CKA_SIGN                       Attribute = 0x108
	CKA_SIGN_RECOVER               Attribute = 0x109
	CKA_VERIFY                     Attribute = 0x10a
	CKA_VERIFY_RECOVER             Attribute = 0x10b
	CKA_DERIVE                     Attribute = 0x10c
	CKA_START_DATE                 Attribute = 0x110
	CKA_END_DATE                   Attribute = 0x111
	CKA_MODULUS                    Attribute = 0x120
	CKA_MODULUS_BITS               Attribute = 0x121
	CKA_PUBLIC_EXPONENT            Attribute = 0x122
	CKA_PRIVATE_EXPONENT           Attribute = 0x123
	CKA_PRIME_1                    Attribute = 0x124
	CKA_PRIME_2                    Attribute = 0x125
	CKA_EXPONENT_1                 Attribute = 0x126
	CKA_EXPONENT_2                 Attribute = 0x127
	CKA_COEFFICIENT                Attribute = 0x128
	CKA_PUBLIC_KEY_INFO            Attribute = 0x129
	CKA_PRIME                      Attribute = 0x130
	CKA_SUBPRIME                   Attribute = 0x131
	CKA_BASE                       Attribute = 0x132
	CKA_PRIME_BITS                 Attribute = 0x133
	CKA_SUBPRIME_BITS              Attribute = 0x134
	CKA_VALUE_BITS                 Attribute = 0x160
	CKA_VALUE_LEN                  Attribute = 0x161
	CKA_EXTRACTABLE                Attribute = 0x162
	CKA_LOCAL                      Attribute = 0x163
	CKA_NEVER_EXTRACTABLE          Attribute = 0x164
	CKA_ALWAYS_SENSITIVE           Attribute = 0x165
	CKA_KEY_GEN_MECHANISM          Attribute = 0x166
	CKA_MODIFIABLE                 Attribute = 0x170
	CKA_COPYABLE                   Attribute = 0x171
	CKA_DESTROYABLE                Attribute = 0x172
	CKA_EC_PARAMS                  Attribute = 0x180
	CKA_EC_POINT                   Attribute = 0x181
	CKA_ALWAYS_AUTHENTICATE        Attribute = 0x202
	CKA_WRAP_WITH_TRUSTED          Attribute = 0x210
	CKA_PARAMETER_SET              Attribute = 0x61d
	CKA_SEED                       Attribute = 0x637
	CKA_WRAP_TEMPLATE              Attribute = 0x40000211
	CKA_UNWRAP_TEMPLATE            Attribute = 0x40000212
	CKA_ALLOWED_MECHANISMS         Attribute = 0x40000600

	CKA_VENDOR_DEFINED    Attribute = 0x80000000
	CKA_IBM_ATTRBOUND     Attribute = 0x80010004 // the key can be wrapped only together with its attributes
	CKA_IBM_USE_AS_DATA   Attribute = 0x80010008 // DigestKey may use the key
	CKA_IBM_STRUCT_PARAMS Attribute = 0x80010009 // domain parameters of DSA or DH, in DER
)

// Class is the class of an object (CK_OBJECT_CLASS).
type Class uint64

// Values of Class.
const (
	CKO_DATA              Class = 0x0
	CKO_CERTIFICATE       Class = 0x1
	CKO_PUBLIC_KEY        Class = 0x2
	CKO_PRIVATE_KEY       Class = 0x3
	CKO_SECRET_KEY        Class = 0x4
	CKO_DOMAIN_PARAMETERS Class = 0x6
)

// KeyType is the type of a key (CK_KEY_TYPE).
type KeyType uint64

// Values of KeyType.
const (
	CKK_RSA            KeyType = 0x00
	CKK_DSA            KeyType = 0x01
	CKK_DH             KeyType = 0x02
	CKK_EC             KeyType = 0x03
	CKK_GENERIC_SECRET KeyType = 0x10
	CKK_DES3           KeyType = 0x15
	CKK_AES            KeyType = 0x1f
	CKK_SHA_1_HMAC     KeyType = 0x28
	CKK_SHA256_HMAC    KeyType = 0x2b
	CKK_SHA384_HMAC    KeyType = 0x2c
	CKK_SHA512_HMAC    KeyType = 0x2d
	CKK_SHA224_HMAC    KeyType = 0x2e
	CKK_EC_EDWARDS     KeyType = 0x40
	CKK_EC_MONTGOMERY  KeyType = 0x41
	CKK_ML_KEM         KeyType = 0x49
	CKK_ML_DSA         KeyType = 0x4a
)
