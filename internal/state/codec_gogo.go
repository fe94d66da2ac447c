package state

import (
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"kvd/internal/base/wire"
)

// This file bridges the differences between package proto and gogo/protobuf, with which etcd up to
// 3.6 reads and writes the Raft log. See "Encoding" in DESIGN.md.

// isPortable reports whether gogo/protobuf and package proto decode a request in the same way. num
// is the request's field number in a command, and b must be an encoding that package proto accepts.
// Returning false is always safe, so isPortable does that for every unusual encoding.
func isPortable(num wire.Number, b []byte) bool {
	if num == fieldTxn {
		return isPortableTxn(b)
	}
	return isPortableKeyRequest(b)
}

// isPortableKeyRequest checks a range, put or delete request. In all three, fields 1 and 2 are
// bytes, and the others are varints.
func isPortableKeyRequest(b []byte) bool {
	r := wire.Read(b)
	for r.Next() {
		if r.Num <= 2 && len(r.Bytes) == 0 || r.Num > 2 && r.Type != wire.Varint {
			return false
		}
	}
	return r.Err() == nil
}

func isPortableTxn(b []byte) bool {
	const compare = 1
	r := wire.Read(b)
	for r.Next() {
		if r.Type != wire.Bytes || r.Num == compare && !isPortableCompare(r.Bytes) || r.Num != compare && !isPortableOp(r.Bytes) {
			return false
		}
	}
	return r.Err() == nil
}

func isPortableCompare(b []byte) bool {
	const key, value, rangeEnd = 3, 7, 64
	r := wire.Read(b)
	for r.Next() {
		var ok bool
		switch r.Num {
		case key, rangeEnd:
			ok = len(r.Bytes) > 0
		case value:
			ok = r.Type == wire.Bytes
		default:
			ok = r.Type == wire.Varint
		}
		if !ok {
			return false
		}
	}
	return r.Err() == nil
}

// isPortableOp checks an operation of a transaction, which must contain exactly one request.
func isPortableOp(b []byte) bool {
	const txn = 4
	r := wire.Read(b)
	switch {
	case !r.Next() || r.Type != wire.Bytes || r.Num > txn || len(r.Raw()) != len(b):
		return false
	case r.Num == txn:
		return isPortableTxn(r.Bytes)
	default:
		return isPortableKeyRequest(r.Bytes)
	}
}

// decodeAnyStrings merges b into m. Unlike package proto, it accepts invalid UTF-8 in the string
// fields that are not part of a list.
func decodeAnyStrings(b []byte, m protoreflect.Message) error {
	r := wire.Read(b)
	for r.Next() {
		field := m.Descriptor().Fields().ByNumber(r.Num)
		single := field != nil && field.Cardinality() != protoreflect.Repeated && r.Type == wire.Bytes
		var err error
		switch {
		case single && field.Kind() == protoreflect.StringKind:
			m.Set(field, protoreflect.ValueOfString(string(r.Bytes)))
		case single && field.Kind() == protoreflect.MessageKind:
			err = decodeAnyStrings(r.Bytes, m.Mutable(field).Message())
		default:
			err = proto.UnmarshalOptions{Merge: true}.Unmarshal(r.Raw(), m.Interface())
		}
		if err != nil {
			return err
		}
	}
	return r.Err()
}
