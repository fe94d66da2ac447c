// Package wire reads and writes the fields of protobuf messages without reflection or allocation.
// It is meant for messages on hot paths, messages that are forwarded without being decoded, and
// messages whose descriptors are not linked into the binary. All other messages use package proto.
package wire

import "google.golang.org/protobuf/encoding/protowire"

// Number is the number of a field.
type Number = protowire.Number

// The wire types whose values a Reader decodes. It skips the values of other types.
const (
	Varint = protowire.VarintType // integers, booleans, enums
	Bytes  = protowire.BytesType  // strings, bytes, messages
)

// Field is one field of a message.
type Field struct {
	Num   Number
	Type  protowire.Type
	Uint  uint64 // 0 unless the type is Varint
	Bytes []byte // nil unless the type is Bytes; aliases the message, without spare capacity
}

// IsVarint reports whether the field has this number and the type Varint.
func (f *Field) IsVarint(num Number) bool { return f.Num == num && f.Type == Varint }

// IsBytes reports whether the field has this number and the type Bytes.
func (f *Field) IsBytes(num Number) bool { return f.Num == num && f.Type == Bytes }

// Reader steps through the fields of a message:
//
//	r := wire.Read(message)
//	for r.Next() {
//		if r.IsBytes(fieldKey) {
//			key = r.Bytes
//		}
//	}
//	return key, r.Err()
//
// NB: a Reader escapes to the heap if it is passed to a function value. Pass its Field instead, so
// that the Reader stays on the stack.
type Reader struct {
	Field
	message    []byte
	start, end int // bounds of the current field
	failure    int // protowire's negative error code, or 0
}

// Read returns a Reader that is positioned before the first field of a message.
func Read(message []byte) *Reader { return &Reader{message: message} }

// Next advances to the next field. It returns false at the end, and at a malformed field.
func (r *Reader) Next() bool {
	b := r.message[r.end:]
	if len(b) == 0 {
		return false
	}
	tag, size := 1, 0
	if first := b[0]; first >= 1<<3 && first < 0x80 {
		r.Num = Number(first >> 3)
		r.Type = protowire.Type(first & 7)
	} else {
		r.Num, r.Type, tag = protowire.ConsumeTag(b)
		if tag < 0 {
			r.failure = tag
			return false
		}
	}
	r.Uint = 0
	r.Bytes = nil
	b = b[tag:]
	short := len(b) > 0 && b[0] < 0x80 // the value or length is one byte
	switch {
	case r.Type == Varint && short:
		r.Uint = uint64(b[0])
		size = 1
	case r.Type == Varint:
		r.Uint, size = protowire.ConsumeVarint(b)
	case r.Type == Bytes && short && int(b[0]) < len(b):
		size = 1 + int(b[0])
		r.Bytes = b[1:size:size]
	case r.Type == Bytes:
		var value []byte
		value, size = protowire.ConsumeBytes(b)
		r.Bytes = value[:len(value):len(value)]
	default:
		size = protowire.ConsumeFieldValue(r.Num, r.Type, b)
	}
	if size < 0 {
		r.failure = size
		return false
	}
	r.start = r.end
	r.end += tag + size
	return true
}

// Raw returns the current field as it is encoded, with its tag.
func (r *Reader) Raw() []byte { return r.message[r.start:r.end:r.end] }

// Err returns the error that stopped Next before the end of the message, or nil.
func (r *Reader) Err() error {
	if r.failure == 0 {
		return nil
	}
	return protowire.ParseError(r.failure)
}

// Find returns the field with the given number, or the zero Field. If the field occurs more than
// once, the last occurrence wins, as in protobuf. Find ignores everything after a malformed field.
func Find(message []byte, num Number) (found Field) {
	for r := Read(message); r.Next(); {
		if r.Num == num {
			found = r.Field
		}
	}
	return found
}

// AppendVarint appends an integer field even if it is 0, as proto2 does.
func AppendVarint(b []byte, num Number, v uint64) []byte {
	return appendField(b, uint64(num)<<3|uint64(Varint), v)
}

// AppendInt appends an integer field unless it is 0, as proto3 does.
func AppendInt(b []byte, num Number, v uint64) []byte {
	if v == 0 {
		return b
	}
	return appendField(b, uint64(num)<<3|uint64(Varint), v)
}

// AppendBool appends a boolean field if it is true.
func AppendBool(b []byte, num Number, v bool) []byte {
	if !v {
		return b
	}
	return appendField(b, uint64(num)<<3|uint64(Varint), 1)
}

// AppendLength appends the tag and length of a field of n bytes. The caller must append those bytes
// next.
func AppendLength(b []byte, num Number, n int) []byte {
	return appendField(b, uint64(num)<<3|uint64(Bytes), uint64(n))
}

// AppendBytes appends a bytes field even if it is empty, as required for a message or a list
// element.
func AppendBytes(b []byte, num Number, v []byte) []byte {
	return append(AppendLength(b, num, len(v)), v...)
}

// AppendNonEmpty appends a field of bytes or a string unless it is empty, as proto3 does.
func AppendNonEmpty[T string | []byte](b []byte, num Number, v T) []byte {
	if len(v) == 0 {
		return b
	}
	return append(AppendLength(b, num, len(v)), v...)
}

func appendField(b []byte, tag, v uint64) []byte {
	switch {
	case tag|v < 0x80:
		return append(b, byte(tag), byte(v))
	case tag < 0x80:
		return protowire.AppendVarint(append(b, byte(tag)), v)
	}
	return protowire.AppendVarint(protowire.AppendVarint(b, tag), v)
}

// SizeVarint returns the number of bytes that AppendVarint appends.
func SizeVarint(num Number, v uint64) int {
	return protowire.SizeVarint(uint64(num)<<3) + protowire.SizeVarint(v)
}

// SizeInt returns the number of bytes that AppendInt appends.
func SizeInt(num Number, v uint64) int {
	if v == 0 {
		return 0
	}
	return protowire.SizeVarint(uint64(num)<<3) + protowire.SizeVarint(v)
}

// SizeBytes returns the number of bytes that AppendBytes appends for a value of n bytes.
func SizeBytes(num Number, n int) int {
	return protowire.SizeVarint(uint64(num)<<3) + protowire.SizeVarint(uint64(n)) + n
}
