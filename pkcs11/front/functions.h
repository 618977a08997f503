// The functions of PKCS #11, in the order of its function lists. Who includes this file defines three macros:
//
//   GO(name, parameters, arguments)  the backend has the function
//   FRONT(name)                      front.c has it
//   NONE(name)                       it returns CKR_FUNCTION_NOT_SUPPORTED
//
// Parameters: s is a session, and each array has its size after it.

#define INIT(name) GO(name, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG key), (s, m, key))
#define IN(name) GO(name, (CK_ULONG s, CK_BYTE *in, CK_ULONG n), (s, in, n))
#define IN_IN(name) GO(name, (CK_ULONG s, CK_BYTE *in, CK_ULONG n, CK_BYTE *other, CK_ULONG k), (s, in, n, other, k))
#define IN_OUT(name) GO(name, (CK_ULONG s, CK_BYTE *in, CK_ULONG n, CK_BYTE *out, CK_ULONG *size), (s, in, n, out, size))
#define OUT(name) GO(name, (CK_ULONG s, CK_BYTE *out, CK_ULONG *size), (s, out, size))
#define HANDLE(name) GO(name, (CK_ULONG handle), (handle))
#define TEMPLATE(name) GO(name, (CK_ULONG s, CK_ULONG object, CK_ATTRIBUTE *t, CK_ULONG n), (s, object, t, n))

FRONT(Initialize)
FRONT(Finalize)
FRONT(GetInfo)
FRONT(GetFunctionList)
GO(GetSlotList, (CK_BYTE with_token, CK_ULONG *slots, CK_ULONG *n), (with_token, slots, n))
GO(GetSlotInfo, (CK_ULONG slot, CK_SLOT_INFO *info), (slot, info))
GO(GetTokenInfo, (CK_ULONG slot, CK_TOKEN_INFO *info), (slot, info))
GO(GetMechanismList, (CK_ULONG slot, CK_ULONG *mechanisms, CK_ULONG *n), (slot, mechanisms, n))
GO(GetMechanismInfo, (CK_ULONG slot, CK_ULONG mechanism, CK_MECHANISM_INFO *info), (slot, mechanism, info))
GO(InitToken, (CK_ULONG slot, CK_BYTE *pin, CK_ULONG n, CK_BYTE *label), (slot, pin, n, label))
IN(InitPIN)
IN_IN(SetPIN)
GO(OpenSession, (CK_ULONG slot, CK_ULONG flags, void *application, void *notify, CK_ULONG *s), (slot, flags, application, notify, s))
HANDLE(CloseSession)
HANDLE(CloseAllSessions)
GO(GetSessionInfo, (CK_ULONG s, CK_SESSION_INFO *info), (s, info))
NONE(GetOperationState)
NONE(SetOperationState)
GO(Login, (CK_ULONG s, CK_ULONG user, CK_BYTE *pin, CK_ULONG n), (s, user, pin, n))
HANDLE(Logout)
GO(CreateObject, (CK_ULONG s, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *made), (s, t, n, made))
GO(CopyObject, (CK_ULONG s, CK_ULONG object, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *made), (s, object, t, n, made))
GO(DestroyObject, (CK_ULONG s, CK_ULONG object), (s, object))
GO(GetObjectSize, (CK_ULONG s, CK_ULONG object, CK_ULONG *size), (s, object, size))
TEMPLATE(GetAttributeValue)
TEMPLATE(SetAttributeValue)
GO(FindObjectsInit, (CK_ULONG s, CK_ATTRIBUTE *t, CK_ULONG n), (s, t, n))
GO(FindObjects, (CK_ULONG s, CK_ULONG *objects, CK_ULONG n, CK_ULONG *found), (s, objects, n, found))
HANDLE(FindObjectsFinal)
INIT(EncryptInit) IN_OUT(Encrypt) IN_OUT(EncryptUpdate) OUT(EncryptFinal)
INIT(DecryptInit) IN_OUT(Decrypt) IN_OUT(DecryptUpdate) OUT(DecryptFinal)
GO(DigestInit, (CK_ULONG s, CK_MECHANISM *m), (s, m))
IN_OUT(Digest) IN(DigestUpdate)
GO(DigestKey, (CK_ULONG s, CK_ULONG key), (s, key))
OUT(DigestFinal)
INIT(SignInit) IN_OUT(Sign) IN(SignUpdate) OUT(SignFinal) NONE(SignRecoverInit) NONE(SignRecover)
INIT(VerifyInit) IN_IN(Verify) IN(VerifyUpdate) IN(VerifyFinal) NONE(VerifyRecoverInit) NONE(VerifyRecover)
NONE(DigestEncryptUpdate) NONE(DecryptDigestUpdate) NONE(SignEncryptUpdate) NONE(DecryptVerifyUpdate)
GO(GenerateKey, (CK_ULONG s, CK_MECHANISM *m, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *made), (s, m, t, n, made))
GO(GenerateKeyPair,
	(CK_ULONG s, CK_MECHANISM *m, CK_ATTRIBUTE *t, CK_ULONG n, CK_ATTRIBUTE *private_t, CK_ULONG k, CK_ULONG *made, CK_ULONG *private_made),
	(s, m, t, n, private_t, k, made, private_made))
GO(WrapKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG kek, CK_ULONG key, CK_BYTE *out, CK_ULONG *size), (s, m, kek, key, out, size))
GO(UnwrapKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG kek, CK_BYTE *in, CK_ULONG k, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *made), (s, m, kek, in, k, t, n, made))
GO(DeriveKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG base, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *made), (s, m, base, t, n, made))
FRONT(SeedRandom)
IN(GenerateRandom)
FRONT(GetFunctionStatus)
FRONT(CancelFunction)
NONE(WaitForSlotEvent)

// Version 3.0 has added the rest.
FRONT(GetInterfaceList)
FRONT(GetInterface)
FRONT(LoginUser)
GO(SessionCancel, (CK_ULONG s, CK_ULONG flags), (s, flags))
NONE(MessageEncryptInit) NONE(EncryptMessage) NONE(EncryptMessageBegin) NONE(EncryptMessageNext) NONE(MessageEncryptFinal)
NONE(MessageDecryptInit) NONE(DecryptMessage) NONE(DecryptMessageBegin) NONE(DecryptMessageNext) NONE(MessageDecryptFinal)
NONE(MessageSignInit) NONE(SignMessage) NONE(SignMessageBegin) NONE(SignMessageNext) NONE(MessageSignFinal)
NONE(MessageVerifyInit) NONE(VerifyMessage) NONE(VerifyMessageBegin) NONE(VerifyMessageNext) NONE(MessageVerifyFinal)

#undef GO
#undef FRONT
#undef NONE
