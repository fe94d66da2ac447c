package wire

import (
	"bytes"
	"math"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
)

func TestFieldsAreEncodedAsByProtowire(t *testing.T) {
	for _, num := range []Number{1, 15, 16, 100, protowire.MaxValidNumber} {
		for _, v := range []uint64{0, 1, 127, 128, 1<<14 - 1, 1 << 14, math.MaxUint64} {
			want := protowire.AppendVarint(protowire.AppendTag(nil, num, Varint), v)
			if got := AppendVarint(nil, num, v); !bytes.Equal(got, want) || SizeVarint(num, v) != len(want) {
				t.Errorf("field %d = %d: % x, want % x", num, v, got, want)
			}
			if got := AppendInt(nil, num, v); (len(got) == 0) != (v == 0) || SizeInt(num, v) != len(got) || Find(got, num).Uint != v {
				t.Errorf("field %d = %d in proto3: % x", num, v, got)
			}
			value := make([]byte, v%20000)
			want = protowire.AppendBytes(protowire.AppendTag(nil, num, Bytes), value)
			if !bytes.Equal(AppendBytes(nil, num, value), want) || SizeBytes(num, len(value)) != len(want) {
				t.Errorf("field %d of %d bytes differs", num, len(value))
			}
		}
	}
	if b := AppendNonEmpty(AppendBool(nil, 1, false), 2, ""); len(b) > 0 {
		t.Errorf("zero values are encoded: % x", b)
	}
}

func FuzzReaderAgreesWithProto(f *testing.F) {
	whole := AppendBool(AppendNonEmpty(AppendInt(AppendBytes(nil, 1, []byte("a")), 3, 1<<40), 1, "last"), 100, true)
	whole = append(whole, 7<<3|5, 1, 2, 3, 4, 8<<3|3, 8<<3|4) // fixed32, and an empty group
	for n := range len(whole) + 1 {
		f.Add(whole[:n])
	}
	f.Add([]byte{0, 0}) // no field has the number 0
	f.Fuzz(func(t *testing.T, message []byte) {
		var raw, key []byte
		var revision uint64
		r := Read(message)
		for r.Next() {
			raw = append(raw, r.Raw()...)
			switch {
			case r.Num > protowire.MaxValidNumber:
				testkit.SkipExpected(t, "package proto is stricter than protowire")
			case r.IsBytes(1):
				key = r.Bytes
			case r.IsVarint(3):
				revision = r.Uint
			}
		}
		var kv mvccpb.KeyValue
		err := proto.Unmarshal(message, &kv)
		if (err == nil) != (r.Err() == nil) {
			t.Fatalf("got %v, package proto %v", r.Err(), err)
		}
		if err == nil && (!bytes.Equal(raw, message) || !bytes.Equal(key, kv.Key) || cap(key) > len(key) || int64(revision) != kv.ModRevision) {
			t.Errorf("got %q at %d from % x, package proto %v", key, revision, raw, &kv)
		}
	})
}

func TestFindReturnsTheLastWithoutAllocating(t *testing.T) {
	message := append(AppendNonEmpty(AppendNonEmpty(nil, 1, "first"), 1, "last"), 0xff)
	var found Field
	if n := testing.AllocsPerRun(10, func() { found = Find(message, 1) }); n > 0 || string(found.Bytes) != "last" {
		t.Errorf("found %q with %v allocations", found.Bytes, n)
	}
}
