package mechanism

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/hmac"
	"crypto/subtle"
	"encoding"
	"hash"
	"slices"

	_ "crypto/sha1" // each registers its functions with package crypto
	_ "crypto/sha256"
	_ "crypto/sha3"
	_ "crypto/sha512"

	ck "tumbler/cryptoki"
)

// MaxData is the most bytes that one call may bring. It is also the limit for all parts together,
// if a mechanism needs the whole message at once, as GCM does.
const MaxData = 1 << 20

// Operation is an encryption, decryption, digest, signature or verification, which can have many
// parts. It may contain secrets.
type Operation struct {
	Function  ck.Function
	Mechanism ck.Mechanism // block modes keep their next iv or counter in Value
	Room      []byte       // no mechanism uses it: each allocates its output

	progress  []byte // state of the hash function, or of CMAC
	pending   []byte // data that is not processed yet
	signature []byte // that the last part of a verification compares
}

// Update processes a part of the data, and returns the output so far. k is nil for a digest.
func (o *Operation) Update(k *Key, data []byte) ([]byte, error) { return o.run(k, data, false) }

// Finish processes the last part of the data, and returns the rest of the output. Only a
// verification has a signature. It has no output, and returns CKR_SIGNATURE_INVALID or
// CKR_SIGNATURE_LEN_RANGE if the signature is wrong.
func (o *Operation) Finish(k *Key, data, signature []byte) ([]byte, error) {
	o.signature = signature
	return o.run(k, data, true)
}

// DigestKey adds the value of a secret key to a digest.
func (o *Operation) DigestKey(k *Key) error {
	if !k.attributes.Is(ck.CKA_IBM_USE_AS_DATA) {
		return ck.CKR_KEY_INDIGESTIBLE.With("only a secret key with CKA_IBM_USE_AS_DATA can be digested")
	}
	if o.Function != ck.Digest {
		return ck.CKR_OPERATION_NOT_INITIALIZED.With("the operation is no digest")
	}
	if !allowsMechanism(k.attributes, o.Mechanism.Type) {
		return errNotAllowed
	}
	row, err := Check(o.Function, o.Mechanism, nil)
	if err != nil {
		return err
	}
	value := k.attributes[ck.CKA_VALUE]
	if len(value) > row.blockSize { // HMAC replaces such a key with its digest
		return ck.CKR_KEY_INDIGESTIBLE.With("the digest of a key of more than %d bytes could be used as that key", row.blockSize)
	}
	_, err = o.Update(nil, value)
	return err
}

// run processes a part for a caller, who sees the output. So it must not unwrap.
func (o *Operation) run(k *Key, data []byte, last bool) ([]byte, error) {
	if o.Function&^(encrypts|signs|ck.Digest) != 0 {
		return nil, ck.CKR_ARGUMENTS_BAD.With("an operation encrypts, decrypts, digests, signs or verifies")
	}
	return o.process(k, data, last)
}

func (o *Operation) process(k *Key, data []byte, last bool) ([]byte, error) {
	var attributes ck.Template
	if k != nil {
		attributes = k.attributes
	}
	row, err := Check(o.Function, o.Mechanism, attributes)
	if err != nil {
		return nil, err
	}
	if len(data) > o.maxData() {
		return nil, o.badLength("a call can have at most %d bytes of data", MaxData)
	}
	return row.run(o, k, data, last)
}

// maxData returns MaxData, and more for a decryption, since a ciphertext is longer than its
// plaintext.
func (o *Operation) maxData() int {
	if o.decrypts() {
		return MaxData + 32
	}
	return MaxData
}

// OutputSize returns the most bytes that the rest of an operation gives for n bytes of data. key
// has the public attributes of its key. Check must have accepted the operation.
func (o *Operation) OutputSize(key ck.Template, n int) int {
	return byNumber[o.Mechanism.Type].size(o, key, n)
}

func (o *Operation) decrypts() bool { return o.Function == ck.Decrypt || o.Function == ck.Unwrap }

func (o *Operation) badLength(format string, args ...any) error {
	if o.decrypts() {
		return ck.CKR_ENCRYPTED_DATA_LEN_RANGE.With(format, args...)
	}
	return ck.CKR_DATA_LEN_RANGE.With(format, args...)
}

var errCannotDecrypt = ck.CKR_ENCRYPTED_DATA_INVALID.With("the ciphertext was changed, or made with another key or parameter")

// verified returns the result of a verification. size is that of a valid signature. isValid is
// called only if the signature has that size.
func (o *Operation) verified(size int, isValid func() bool) ([]byte, error) {
	if len(o.signature) != size {
		return nil, ck.CKR_SIGNATURE_LEN_RANGE.With("the signature has %d bytes, not %d", len(o.signature), size)
	}
	if !isValid() {
		return nil, ck.CKR_SIGNATURE_INVALID.With("the signature does not belong to this data and key")
	}
	return nil, nil
}

// signOrVerifyMAC returns a MAC, or compares it with the signature.
func (o *Operation) signOrVerifyMAC(mac []byte) ([]byte, error) {
	if o.Function == ck.Sign {
		return mac, nil
	}
	return o.verified(len(mac), func() bool { return subtle.ConstantTimeCompare(mac, o.signature) == 1 })
}

// Encode returns the operation, in the clear, as a template whose attributes are the positions of
// its fields.
func (o *Operation) Encode() []byte {
	m := o.Mechanism
	return ck.Template{
		1: ck.Number(o.Function), 2: ck.Number(m.Type), 3: m.Value, 4: m.Data, 5: ck.Number(m.Size), 6: ck.Number(m.Hash), 7: ck.Number(m.MGF), 8: o.progress, 9: o.pending,
	}.Encode()
}

// DecodeOperation returns the operation that Operation.Encode has encoded. b must be authentic.
func DecodeOperation(b []byte) (*Operation, error) {
	t, err := ck.DecodeTemplate(b)
	m := ck.Mechanism{Type: t.Number(2), Value: t[3], Data: t[4], Size: t.Number(5), Hash: t.Number(6), MGF: t.Number(7)}
	return &Operation{Function: ck.Function(t.Number(1)), Mechanism: m, progress: t[8], pending: t[9]}, err
}

type (
	runFunc    = func(o *Operation, k *Key, data []byte, last bool) ([]byte, error)
	finishFunc = func(o *Operation, k *Key, message []byte) ([]byte, error)
)

// whole returns an Algorithm.run that collects all parts, and then calls finish.
func whole(finish finishFunc) runFunc {
	return func(o *Operation, k *Key, data []byte, last bool) ([]byte, error) {
		if len(o.pending)+len(data) > o.maxData() {
			return nil, o.badLength("this mechanism takes at most %d bytes in all", MaxData)
		}
		if data = o.withPending(data); last {
			return finish(o, k, data)
		}
		o.pending = bytes.Clone(data)
		return nil, nil
	}
}

// withPending returns data after the bytes that earlier parts have left.
func (o *Operation) withPending(data []byte) []byte {
	if len(o.pending) == 0 {
		return data
	}
	return slices.Concat(o.pending, data)
}

// hashed returns an Algorithm.run that hashes all parts, and calls finish with the digest. If h is
// 0, the caller has hashed the message.
func hashed(h crypto.Hash, finish finishFunc) runFunc {
	if h == 0 {
		return whole(finish)
	}
	return func(o *Operation, k *Key, data []byte, last bool) ([]byte, error) {
		if err := refuseSHA1(ck.CKR_MECHANISM_INVALID, h); err != nil {
			return nil, err
		}
		digest, err := o.hash(h.New(), data, last)
		if err != nil || !last {
			return nil, err
		}
		return finish(o, k, digest)
	}
}

// hash adds data to what the operation has hashed so far. After the last part it returns the
// digest.
func (o *Operation) hash(state hash.Hash, data []byte, last bool) (digest []byte, err error) {
	if len(o.progress) > 0 {
		if err := state.(encoding.BinaryUnmarshaler).UnmarshalBinary(o.progress); err != nil {
			return nil, ck.CKR_SAVED_STATE_INVALID.With("%v", err)
		}
	}
	state.Write(data)
	if last {
		return state.Sum(nil), nil
	}
	o.progress, err = state.(encoding.BinaryMarshaler).MarshalBinary()
	return nil, err
}

func fixedSize(n int) func(*Operation, ck.Template, int) int {
	return func(*Operation, ck.Template, int) int { return n }
}

func digestWith(h crypto.Hash) Algorithm {
	finish := func(_ *Operation, _ *Key, digest []byte) ([]byte, error) { return digest, nil }
	return Algorithm{size: fixedSize(h.Size()), blockSize: h.New().BlockSize(), run: hashed(h, finish)}
}

// hmacWith returns HMAC (RFC 2104).
func hmacWith(h crypto.Hash) Algorithm {
	return Algorithm{size: fixedSize(h.Size()), run: func(o *Operation, k *Key, data []byte, last bool) ([]byte, error) {
		key := k.attributes[ck.CKA_VALUE]
		err := cmp.Or(refuseSHA1(ck.CKR_MECHANISM_INVALID, h),
			refuseInStrictMode(len(key) < 14, ck.CKR_KEY_SIZE_RANGE, "HMAC with a key of less than 14 bytes"))
		if err != nil {
			return nil, err
		}
		mac, err := o.hmac(h, key, data, last)
		if err != nil || !last {
			return nil, err
		}
		if o.Mechanism.Size != 0 {
			mac = mac[:o.Mechanism.Size]
		}
		return o.signOrVerifyMAC(mac)
	}}
}

// hmac adds data to an HMAC, and returns the HMAC after the last part. Package hmac cannot save its
// state, so it serves only a message of one part. For others the state is that of the inner hash.
func (o *Operation) hmac(h crypto.Hash, key, data []byte, last bool) ([]byte, error) {
	if last && len(o.progress) == 0 {
		state := hmac.New(h.New, key)
		state.Write(data)
		return state.Sum(nil), nil
	}
	begin := func(pad byte) hash.Hash {
		state := h.New()
		if len(key) > state.BlockSize() {
			state.Write(key)
			key = state.Sum(nil)
			state.Reset()
		}
		block := bytes.Repeat([]byte{pad}, state.BlockSize())
		subtle.XORBytes(block, block, key)
		state.Write(block)
		return state
	}
	inner, err := o.hash(begin(0x36), data, last)
	if err != nil || !last {
		return nil, err
	}
	outer := begin(0x5c)
	outer.Write(inner)
	return outer.Sum(nil), nil
}

// shortHMACWith returns an HMAC whose parameter says how many of its bytes count.
func shortHMACWith(h crypto.Hash) Algorithm {
	const shortest = 4 // NIST SP 800-107, section 5.3.3
	a := hmacWith(h)
	a.Parameter, a.size = SizeParameter, func(o *Operation, _ ck.Template, _ int) int { return int(o.Mechanism.Size) }
	a.check = func(m ck.Mechanism) error {
		if m.Size < shortest || m.Size > uint64(h.Size()) {
			return badParameter("the MAC must have %d to %d bytes", shortest, h.Size())
		}
		return nil
	}
	return a
}
