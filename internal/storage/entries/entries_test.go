package entries

import (
	"bytes"
	"errors"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
)

func encoded(t testing.TB, e *raftpb.Entry) []byte {
	t.Helper()
	b := testkit.Value(proto.Marshal(e))(t)
	return b
}

// TestEncodingMatchesProto uses entries with absent, zero, large and unknown fields.
func TestEncodingMatchesProto(t *testing.T) {
	newer := &raftpb.Entry{Term: new(uint64(1)), Index: new(uint64(2)), Data: []byte("x")}
	newer.ProtoReflect().SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 9, protowire.VarintType), 77))
	for _, e := range []*raftpb.Entry{
		{},
		{Term: new(uint64(1)), Index: new(uint64(1)), Data: []byte("a")},
		{Term: new(uint64(1 << 63)), Index: new(uint64(1 << 40)), Data: make([]byte, 1000)},
		{Term: new(uint64(0)), Index: new(uint64(0)), Data: []byte{}},
		{Type: raftpb.EntryNormal.Enum(), Term: new(uint64(3)), Index: new(uint64(4))},
		{Type: raftpb.EntryConfChangeV2.Enum(), Term: new(uint64(3)), Index: new(uint64(4)), Data: []byte("c")},
		newer,
	} {
		want := encoded(t, e)
		if got := Append(nil, e); !bytes.Equal(got, want) {
			t.Errorf("%v: % x, want % x", e, got, want)
		}
		if got := Size(e); got != len(want) {
			t.Errorf("%v: size %d, want %d", e, got, len(want))
		}
		if back, err := new(Slot).Parse(want); err != nil || !proto.Equal(back, e) {
			t.Errorf("%v came back as %v, %v", e, back, err)
		}
	}
	most := &raftpb.Entry{Type: new(raftpb.EntryType(-1)), Term: new(^uint64(0)), Index: new(^uint64(0)), Data: []byte{}}
	if n := len(AppendHeader(nil, most)); n > 44 {
		t.Errorf("a head takes %d bytes", n)
	}
}

// TestParseRejectsUnknownType has the type at different positions of the entry.
func TestParseRejectsUnknownType(t *testing.T) {
	for _, b := range [][]byte{{0x08, 0x03}, {0x48, 0x05, 0x08, 0x03}, {0x08, 0x03, 0x48, 0x05}} {
		if e, err := new(Slot).Parse(b); !errors.Is(err, ErrMalformed) {
			t.Errorf("% x: %v, %v", b, e, err)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add(encoded(f, &raftpb.Entry{Term: new(uint64(1)), Index: new(uint64(2)), Data: []byte("data")}))
	f.Add([]byte{0x08, 0x01, 0x10, 0x00, 0x22, 0x00, 0x48, 0x05})
	f.Fuzz(func(t *testing.T, b []byte) {
		got, err := new(Slot).Parse(b)
		want := &raftpb.Entry{}
		wantErr := proto.Unmarshal(b, want)
		if err == nil && wantErr == nil && !proto.Equal(got, want) {
			t.Errorf("% x: %v, want %v", b, got, want)
		}
		if err == nil && wantErr != nil {
			t.Errorf("% x: %v, but proto says %v", b, got, wantErr)
		}
	})
}
