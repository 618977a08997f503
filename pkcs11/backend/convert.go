package main

// #include "../front/cryptoki.h"
import "C"

import (
	"bytes"
	"cmp"
	"slices"
	"unsafe"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/pkcs11/module"
)

// unavailable is CK_UNAVAILABLE_INFORMATION.
const unavailable = ^C.CK_ULONG(0)

// needed returns a pointer that must not be NULL.
func needed[T any](p *T) *T {
	if p == nil {
		panic(ck.CKR_ARGUMENTS_BAD)
	}
	return p
}

// array returns the application's memory as a slice. It is valid only during the call.
func array[T any](first *T, n C.CK_ULONG) []T {
	const tooMany = 1 << 31
	if n >= tooMany || first == nil && n > 0 {
		panic(ck.CKR_ARGUMENTS_BAD)
	}
	return unsafe.Slice(first, n)
}

func bytesAt(first *C.CK_BYTE, n C.CK_ULONG) []byte { return array((*byte)(first), n) }

// pad writes text into a field of fixed size, and fills the rest with spaces.
func pad(field []C.CK_BYTE, text string) {
	copy(bytesAt(&field[0], C.CK_ULONG(len(field))), text+string(bytes.Repeat([]byte{' '}, len(field))))
}

// withOutput calls f with the application's room for an output, and tells the application the size
// (PKCS #11, section 5.2).
func withOutput(out *C.CK_BYTE, size *C.CK_ULONG, f func(*module.Buffer) error) error {
	var b module.Buffer
	if needed(size); out != nil {
		b.Room = bytesAt(out, min(*size, 1<<30))
	}
	err := f(&b)
	if err == nil || ck.CodeOf(err) == ck.CKR_BUFFER_TOO_SMALL {
		*size = C.CK_ULONG(b.Size)
	}
	return err
}

// fillList returns numbers in the same way as withOutput returns bytes.
func fillList(numbers []uint64, out, n *C.CK_ULONG) error {
	room := *needed(n)
	if *n = C.CK_ULONG(len(numbers)); out == nil {
		return nil
	}
	if room < *n {
		return ck.CKR_BUFFER_TOO_SMALL
	}
	for i, number := range numbers {
		array(out, *n)[i] = C.CK_ULONG(number)
	}
	return nil
}

const ulongSize = int(C.sizeof_CK_ULONG)

func isNumeric(a ck.Attribute) bool { return a.Kind() == ck.KindNumber || a.Kind() == ck.KindNumbers }

// templateAt returns a copy of a template.
func templateAt(first *C.CK_ATTRIBUTE, n C.CK_ULONG) ck.Template {
	return nestedTemplateAt(first, n, ck.MaxNesting)
}

// innerArray returns the array that is the value of an attribute of the kind KindTemplate.
func innerArray(value *C.CK_BYTE) *C.CK_ATTRIBUTE { return (*C.CK_ATTRIBUTE)(unsafe.Pointer(value)) }

func nestedTemplateAt(first *C.CK_ATTRIBUTE, n C.CK_ULONG, nesting int) ck.Template {
	t := ck.Template{}
	for _, attribute := range array(first, n) {
		a, given := ck.Attribute(attribute.number), bytesAt(attribute.value, attribute.size)
		var value []byte
		switch {
		case isNumeric(a) && len(given)%ulongSize != 0:
			panic(ck.CKR_ATTRIBUTE_VALUE_INVALID)
		case isNumeric(a):
			for number := range slices.Chunk(given, ulongSize) {
				value = append(value, ck.Number(uint64(structIn[C.CK_ULONG](number)))...)
			}
		case a.Kind() == ck.KindTemplate && len(given) > 0:
			if nesting == 0 || attribute.size%C.sizeof_CK_ATTRIBUTE != 0 {
				panic(ck.CKR_ATTRIBUTE_VALUE_INVALID)
			}
			value = nestedTemplateAt(innerArray(attribute.value), attribute.size/C.sizeof_CK_ATTRIBUTE, nesting-1).Encode()
		case a.Kind() == ck.KindBool && len(given) == 1:
			value = ck.Bool(given[0] != 0)
		default:
			value = bytes.Clone(given)
		}
		if t.Has(a) && !bytes.Equal(t[a], value) {
			panic(ck.CKR_TEMPLATE_INCONSISTENT)
		}
		t[a] = value
	}
	return t
}

// fillAttribute gives the application one attribute of an object, or says why not.
func fillAttribute(attribute *C.CK_ATTRIBUTE, object ck.Template) error {
	a, room := ck.Attribute(attribute.number), attribute.size
	value := object[a]
	if attribute.size = unavailable; !object.Has(a) && object.IsSecret(a) {
		return ck.CKR_ATTRIBUTE_SENSITIVE
	} else if !object.Has(a) {
		return ck.CKR_ATTRIBUTE_TYPE_INVALID
	}
	if a.Kind() == ck.KindTemplate {
		return fillTemplate(attribute, room, object.Inner(a))
	}
	if isNumeric(a) {
		var native []byte
		for encoded := range slices.Chunk(value, ck.NumberSize) {
			number := C.CK_ULONG(ck.NumberOf(encoded))
			native = append(native, unsafe.Slice((*byte)(unsafe.Pointer(&number)), ulongSize)...)
		}
		value = native
	}
	if attribute.value != nil && room < C.CK_ULONG(len(value)) {
		return ck.CKR_BUFFER_TOO_SMALL
	}
	if attribute.size = C.CK_ULONG(len(value)); attribute.value != nil {
		copy(bytesAt(attribute.value, attribute.size), value)
	}
	return nil
}

// fillTemplate is fillAttribute for a value that is a template (PKCS #11, section 5.7.5). An
// application asks for the size of the array, then for the size of each value, and then for the
// values. If it has named each attribute of the template, it gets them in its own order.
func fillTemplate(attribute *C.CK_ATTRIBUTE, room C.CK_ULONG, inner ck.Template) (err error) {
	size := C.CK_ULONG(len(inner)) * C.sizeof_CK_ATTRIBUTE
	if attribute.value != nil && room < size {
		return ck.CKR_BUFFER_TOO_SMALL
	}
	if attribute.size = size; attribute.value == nil {
		return nil
	}
	parts, unnamed := array(innerArray(attribute.value), C.CK_ULONG(len(inner))), inner.With()
	for i := range parts {
		delete(unnamed, ck.Attribute(parts[i].number))
	}
	for i, a := range inner.Sorted() {
		if len(unnamed) > 0 {
			parts[i].number = C.CK_ULONG(a)
		}
		err = cmp.Or(err, fillAttribute(&parts[i], inner))
	}
	return err
}

// structIn returns the C value in b, which must have its size.
func structIn[T any](b []byte) (value T) {
	if uintptr(len(b)) != unsafe.Sizeof(value) {
		panic(ck.CKR_MECHANISM_PARAM_INVALID)
	}
	return *(*T)(unsafe.Pointer(&b[0]))
}

// mechanismAt returns a copy of a mechanism with its parameter.
func mechanismAt(given *C.CK_MECHANISM) ck.Mechanism {
	m, parameter := ck.Mechanism{Type: uint64(needed(given).number)}, bytesAt(given.parameter, given.size)
	row, err := mechanism.Find(m.Type)
	if err != nil || len(parameter) == 0 {
		return m
	}
	switch row.Parameter {
	case mechanism.BytesParameter, mechanism.KEMParameter:
		m.Value = parameter
	case mechanism.SizeParameter, mechanism.MACKeyParameter:
		m.Size = uint64(structIn[C.CK_ULONG](parameter))
	case mechanism.GCMParameter:
		if len(parameter) == C.sizeof_CK_GCM_PARAMS_SHORT {
			p := structIn[C.CK_GCM_PARAMS_SHORT](parameter)
			m.Value, m.Data, m.Size = bytesAt(p.iv, p.iv_size), bytesAt(p.aad, p.aad_size), nonZero(p.tag_bits)
		} else {
			p := structIn[C.CK_GCM_PARAMS](parameter)
			m.Value, m.Data, m.Size = bytesAt(p.iv, p.iv_size), bytesAt(p.aad, p.aad_size), nonZero(p.tag_bits)
		}
	case mechanism.CTRParameter:
		p := structIn[C.CK_AES_CTR_PARAMS](parameter)
		m.Value, m.Size = bytesAt(&p.block[0], C.CK_ULONG(len(p.block))), nonZero(p.counter_bits)
	case mechanism.OAEPParameter:
		p := structIn[C.CK_RSA_PKCS_OAEP_PARAMS](parameter)
		m.Hash, m.MGF, m.Data = uint64(p.hash), uint64(p.mgf), bytesAt(p.label, p.label_size)
	case mechanism.PSSParameter:
		p := structIn[C.CK_RSA_PKCS_PSS_PARAMS](parameter)
		m.Hash, m.MGF, m.Size = uint64(p.hash), uint64(p.mgf), uint64(p.salt_size)
	case mechanism.ECDHParameter:
		p := structIn[C.CK_ECDH1_DERIVE_PARAMS](parameter)
		m.KDF, m.Data, m.Value = uint64(p.kdf), bytesAt(p.shared, p.shared_size), bytesAt(p.public_key, p.public_size)
	case mechanism.EdDSAParameter:
		if p := structIn[C.CK_EDDSA_PARAMS](parameter); p.prehash != 0 || p.context_size != 0 {
			panic(ck.CKR_MECHANISM_PARAM_INVALID)
		}
	case mechanism.ContextParameter:
		const deterministic = 2 // CKH_DETERMINISTIC_REQUIRED
		p := structIn[C.CK_SIGN_ADDITIONAL_CONTEXT](parameter)
		if m.Value = bytesAt(p.context, p.context_size); p.hedge >= deterministic {
			panic(ck.CKR_MECHANISM_PARAM_INVALID)
		}
	}
	m.Value, m.Data = bytes.Clone(m.Value), bytes.Clone(m.Data) // an operation outlasts the call
	return m
}

// nonZero returns a size that the application must give. In a cryptoki.Mechanism, 0 would mean the
// default.
func nonZero(size C.CK_ULONG) uint64 {
	if size == 0 {
		panic(ck.CKR_MECHANISM_PARAM_INVALID)
	}
	return uint64(size)
}
