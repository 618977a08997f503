package kmip

import (
	"tumbler/internal/service/call"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/kms"
)

// Values of Result Reason that more than one error has.
const (
	permissionDenied uint32 = 0x0C
	invalidMessage   uint32 = 0x04
	invalidField     uint32 = 0x07
	generalFailure   uint32 = 0x100

	firstOfLatest uint32 = 0x16 // the first reason that only KMIP 1.4 has
)

// reasons has the Result Reason of each error. All others are a General Failure. Clients take Item
// Not Found as proof that they have no key, so only a missing object or attribute gives it.
var reasons = map[kms.Code]uint32{
	kmipstore.ErrNotFound.Code:         0x01,
	kmipstore.ErrResponseTooLarge.Code: 0x02,
	kmipstore.ErrUnknownClient.Code:    0x03,
	kms.ErrBadBody.Code:                invalidMessage,
	kms.ErrBodyTooLarge.Code:           invalidMessage,
	kmipstore.ErrUnknownOperation.Code: 0x05,
	kms.ErrInvalidField.Code:           invalidField,
	kmipstore.ErrTooMany.Code:          invalidField,
	kmipstore.ErrUnsupported.Code:      0x08,
	kmipstore.ErrCryptography.Code:     0x0A,
	kmipstore.ErrIllegal.Code:          0x0B,
	kmipstore.ErrDenied.Code:           permissionDenied,
	kms.ErrKeyState.Code:               permissionDenied,
	kms.ErrNetworkNotAllowed.Code:      permissionDenied,
	kmipstore.ErrFormat.Code:           0x10,
	kmipstore.ErrSensitive.Code:        firstOfLatest,
	kmipstore.ErrNotExtractable.Code:   firstOfLatest + 1,
}

func reasonOf(code kms.Code, minor int) uint32 {
	reason, ok := reasons[code]
	switch {
	case !ok:
		return generalFailure
	case reason >= firstOfLatest && minor < kmipstore.LatestMinor:
		return permissionDenied
	}
	return reason
}

// messageOf returns the Result Message of an error. KMIP has no way to repeat a request safely.
func messageOf(e call.Rejection, correlation string) string {
	switch e.Code {
	case kms.ErrOutcomeUnknown.Code:
		e.Advice = "the operation may have been done; check that before you repeat it"
	case kms.ErrInternal.Code:
		e.Advice = "unexpected error; this node's log has the details under the correlation id " + correlation
	}
	return e.Message()
}
