package grep11

import (
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"tumbler/kms"
)

// maxFields is the largest number of fields in a request, with those of all messages in it. Each
// element of a list or map counts. A full batch has up to 1,024, and an attribute has 4. The size
// of a request is not enough of a limit: a field of 2 bytes can take 150 bytes when it is decoded.
const maxFields = 2048

// rawMessage is a request that is not decoded yet. Its owner must free it.
type rawMessage struct{ mem.Buffer }

// Unmarshal also takes a *rawMessage.
func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	if raw, ok := v.(*rawMessage); ok {
		raw.Buffer = data.MaterializeToBuffer(mem.DefaultBufferPool())
		return nil
	}
	return c.CodecV2.Unmarshal(data, v)
}

// decode decodes a request, unless it has more than maxFields fields.
func decode(b []byte, message proto.Message) error {
	const smallestField = 2 // bytes
	if len(b) > maxFields*smallestField && fieldsLeft(b, message.ProtoReflect().Descriptor(), maxFields) < 0 {
		return kms.ErrBadBody.WithDetail("the message is malformed, or has more than %d fields", maxFields)
	}
	if err := proto.Unmarshal(b, message); err != nil {
		return kms.ErrBadBody.WithDetail("the message is malformed").WithCause(err)
	}
	return nil
}

// fieldsLeft subtracts the number of fields in an encoded message from left. The result is negative
// if there are too many, or if the message is malformed.
func fieldsLeft(b []byte, of protoreflect.MessageDescriptor, left int) int {
	for len(b) > 0 && left >= 0 {
		number, kind, tagSize := protowire.ConsumeTag(b)
		if tagSize < 0 || kind == protowire.StartGroupType { // proto3 has no groups, and deep ones would take a large stack
			return -1
		}
		size := protowire.ConsumeFieldValue(number, kind, b[tagSize:])
		if size < 0 {
			return -1
		}
		if field := of.Fields().ByNumber(number); field != nil && kind == protowire.BytesType {
			value, _ := protowire.ConsumeBytes(b[tagSize:])
			if inner := field.Message(); inner != nil {
				left = fieldsLeft(value, inner, left)
			} else if field.IsPacked() {
				left -= len(value)
			}
		}
		b, left = b[tagSize+size:], left-1
	}
	return left
}
