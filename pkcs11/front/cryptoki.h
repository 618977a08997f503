// The types of PKCS #11 (OASIS, version 3.0) that the module needs, as they are on Linux.
#ifndef TUMBLER_CRYPTOKI_H
#define TUMBLER_CRYPTOKI_H

typedef unsigned char CK_BYTE;
typedef unsigned long CK_ULONG; // also return codes, flags, handles and the ids of slots

typedef struct { CK_BYTE major, minor; } CK_VERSION;

typedef struct {
	CK_VERSION cryptoki_version;
	CK_BYTE manufacturer[32];
	CK_ULONG flags;
	CK_BYTE description[32];
	CK_VERSION library_version;
} CK_INFO;

typedef struct {
	CK_BYTE description[64], manufacturer[32];
	CK_ULONG flags;
	CK_VERSION hardware_version, firmware_version;
} CK_SLOT_INFO;

typedef struct {
	CK_BYTE label[32], manufacturer[32], model[16], serial_number[16];
	CK_ULONG flags, max_sessions, sessions, max_rw_sessions, rw_sessions, max_pin_size, min_pin_size;
	CK_ULONG memory[4]; // total and free, for public and for private objects
	CK_VERSION hardware_version, firmware_version;
	CK_BYTE utc_time[16];
} CK_TOKEN_INFO;

typedef struct { CK_ULONG slot, state, flags, device_error; } CK_SESSION_INFO;
typedef struct { CK_ULONG min_key_size, max_key_size, flags; } CK_MECHANISM_INFO;
typedef struct { CK_ULONG number; CK_BYTE *value; CK_ULONG size; } CK_ATTRIBUTE;
typedef struct { CK_ULONG number; CK_BYTE *parameter; CK_ULONG size; } CK_MECHANISM;
typedef struct { const char *name; const void *functions; CK_ULONG flags; } CK_INTERFACE;

// The parameters of mechanisms.
typedef struct { CK_BYTE *iv; CK_ULONG iv_size, iv_bits; CK_BYTE *aad; CK_ULONG aad_size, tag_bits; } CK_GCM_PARAMS;
typedef struct { CK_BYTE *iv; CK_ULONG iv_size; CK_BYTE *aad; CK_ULONG aad_size, tag_bits; } CK_GCM_PARAMS_SHORT; // as the text of version 2.40 has it
typedef struct { CK_ULONG counter_bits; CK_BYTE block[16]; } CK_AES_CTR_PARAMS;
typedef struct { CK_ULONG hash, mgf, source; CK_BYTE *label; CK_ULONG label_size; } CK_RSA_PKCS_OAEP_PARAMS;
typedef struct { CK_ULONG hash, mgf, salt_size; } CK_RSA_PKCS_PSS_PARAMS;
typedef struct { CK_ULONG kdf, shared_size; CK_BYTE *shared; CK_ULONG public_size; CK_BYTE *public_key; } CK_ECDH1_DERIVE_PARAMS;
typedef struct { CK_BYTE prehash; CK_ULONG context_size; CK_BYTE *context; } CK_EDDSA_PARAMS;
typedef struct { CK_ULONG hedge; CK_BYTE *context; CK_ULONG context_size; } CK_SIGN_ADDITIONAL_CONTEXT;

#endif
