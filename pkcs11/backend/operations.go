package main

// #include "../front/cryptoki.h"
import "C"

import (
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/module"
)

// This file has the functions that encrypt, decrypt, digest, sign and verify.

// position says which part of its operation a call brings.
type position int

const (
	whole position = iota
	more
	last
)

// begin begins an operation. Without a mechanism it cancels the operation, as PKCS #11 3.0 has it.
func begin(f ck.Function, session C.CK_ULONG, m *C.CK_MECHANISM, key C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		if m == nil {
			return s.Cancel(uint64(f))
		}
		return s.Init(f, mechanismAt(m), uint64(key))
	})
}

// inOperation is inSession for a part of an operation. A malformed argument ends the operation,
// like every error but CKR_BUFFER_TOO_SMALL.
func inOperation(f ck.Function, session C.CK_ULONG, process func(*module.Session) error) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error {
		hasPanicked := true
		defer func() {
			if hasPanicked {
				_ = s.Cancel(uint64(f)) // it cannot fail
			}
		}()
		err := process(s)
		hasPanicked = false
		return err
	})
}

// produce processes a part that has an output.
func produce(f ck.Function, at position, session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return inOperation(f, session, func(s *module.Session) error {
		return withOutput(out, size, func(b *module.Buffer) error {
			return s.Process(f, module.Part{Data: bytesAt(in, n), More: at == more, Whole: at == whole, Output: b})
		})
	})
}

// consume processes a part that has no output. Only the last part of a verification has a
// signature.
func consume(f ck.Function, at position, session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, signature *C.CK_BYTE, k C.CK_ULONG) C.CK_ULONG {
	return inOperation(f, session, func(s *module.Session) error {
		return s.Process(f, module.Part{Data: bytesAt(in, n), Signature: bytesAt(signature, k), More: at == more, Whole: at == whole})
	})
}

//export goEncryptInit
func goEncryptInit(session C.CK_ULONG, m *C.CK_MECHANISM, key C.CK_ULONG) C.CK_ULONG {
	return begin(ck.Encrypt, session, m, key)
}

//export goEncrypt
func goEncrypt(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Encrypt, whole, session, in, n, out, size)
}

//export goEncryptUpdate
func goEncryptUpdate(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Encrypt, more, session, in, n, out, size)
}

//export goEncryptFinal
func goEncryptFinal(session C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Encrypt, last, session, nil, 0, out, size)
}

//export goDecryptInit
func goDecryptInit(session C.CK_ULONG, m *C.CK_MECHANISM, key C.CK_ULONG) C.CK_ULONG {
	return begin(ck.Decrypt, session, m, key)
}

//export goDecrypt
func goDecrypt(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Decrypt, whole, session, in, n, out, size)
}

//export goDecryptUpdate
func goDecryptUpdate(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Decrypt, more, session, in, n, out, size)
}

//export goDecryptFinal
func goDecryptFinal(session C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Decrypt, last, session, nil, 0, out, size)
}

//export goDigestInit
func goDigestInit(session C.CK_ULONG, m *C.CK_MECHANISM) C.CK_ULONG {
	return begin(ck.Digest, session, m, 0)
}

//export goDigest
func goDigest(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Digest, whole, session, in, n, out, size)
}

//export goDigestUpdate
func goDigestUpdate(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG) C.CK_ULONG {
	return consume(ck.Digest, more, session, in, n, nil, 0)
}

//export goDigestKey
func goDigestKey(session, key C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.DigestKey(uint64(key)) })
}

//export goDigestFinal
func goDigestFinal(session C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Digest, last, session, nil, 0, out, size)
}

//export goSignInit
func goSignInit(session C.CK_ULONG, m *C.CK_MECHANISM, key C.CK_ULONG) C.CK_ULONG {
	return begin(ck.Sign, session, m, key)
}

//export goSign
func goSign(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Sign, whole, session, in, n, out, size)
}

//export goSignUpdate
func goSignUpdate(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG) C.CK_ULONG {
	return consume(ck.Sign, more, session, in, n, nil, 0)
}

//export goSignFinal
func goSignFinal(session C.CK_ULONG, out *C.CK_BYTE, size *C.CK_ULONG) C.CK_ULONG {
	return produce(ck.Sign, last, session, nil, 0, out, size)
}

//export goVerifyInit
func goVerifyInit(session C.CK_ULONG, m *C.CK_MECHANISM, key C.CK_ULONG) C.CK_ULONG {
	return begin(ck.Verify, session, m, key)
}

//export goVerify
func goVerify(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG, signature *C.CK_BYTE, k C.CK_ULONG) C.CK_ULONG {
	return consume(ck.Verify, whole, session, in, n, signature, k)
}

//export goVerifyUpdate
func goVerifyUpdate(session C.CK_ULONG, in *C.CK_BYTE, n C.CK_ULONG) C.CK_ULONG {
	return consume(ck.Verify, more, session, in, n, nil, 0)
}

//export goVerifyFinal
func goVerifyFinal(session C.CK_ULONG, signature *C.CK_BYTE, k C.CK_ULONG) C.CK_ULONG {
	return consume(ck.Verify, last, session, nil, 0, signature, k)
}
