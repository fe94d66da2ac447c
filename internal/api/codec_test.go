package api

import (
	"bytes"
	"math/rand/v2"
	"runtime"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state"
	"kvd/internal/testkit"
)

// bytesCodec sends encoded messages unchanged.
type bytesCodec struct{}

func (bytesCodec) Name() string { return "proto" }

func (bytesCodec) Marshal(v any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(*v.(*[]byte))}, nil
}

func (bytesCodec) Unmarshal(data mem.BufferSlice, v any) error {
	return proto.Unmarshal(data.Materialize(), v.(proto.Message))
}

func TestLongReplyIsIndependentOfChunkSize(t *testing.T) {
	r := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	h := state.Header{Cluster: 1, Member: 2, Revision: 3, Term: 4}
	for range 2000 {
		page := &state.RangeReply{Revision: 3, More: r.IntN(2) == 0, Count: r.Int64N(300)}
		for range r.IntN(12) {
			page.KVs = append(page.KVs, bytes.Repeat([]byte{byte(r.Int())}, r.IntN(1<<r.IntN(10))))
		}
		list, want := newLongRangeReply(page, h), page.AppendTo(nil, h)
		var got []byte
		for most := 1 << r.IntN(12); len(got) < len(want); {
			if left := list.size(); left != len(want)-len(got) {
				t.Fatalf("%d bytes are left after %d of %d", left, len(got), len(want))
			}
			n := min(1+r.IntN(most), list.size())
			end := len(got) + n
			if got = list.AppendNext(got, n); len(got) != end {
				t.Fatalf("a part of %d bytes ends at %d, want %d", n, len(got), end)
			}
		}
		if !bytes.Equal(got, want) {
			t.Fatalf("got %x, want %x", got, want)
		}
	}
}

// Until it is sent, a range response allocates only its slice of pairs.
func TestRangeResponseIsNotCopiedBeforeItIsSent(t *testing.T) {
	const keys, sliceBytes = 10_000, 24
	s := newFakeMember(t)
	fillKeys(t, s, keys, 512)
	least := uint64(1 << 62)
	for range 5 { // Other goroutines may allocate at the same time.
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		page := testkit.Value(s.View().Range(&pb.RangeRequest{Key: benchKey(0), RangeEnd: benchKey(keys)}))(t)
		m := encodeRange(page, state.Header{}, nil)
		runtime.ReadMemStats(&after)
		if m.Data.Len() < keys*512 {
			t.Fatalf("the list has %d bytes", m.Data.Len())
		}
		least = min(least, after.TotalAlloc-before.TotalAlloc)
	}
	if most := uint64(3 * keys * sliceBytes); least > most {
		t.Errorf("a list of %d keys allocates %d bytes, want %d at most", keys, least, most)
	}
}

// Responses of several sizes are sent concurrently, and each may reuse another's slice.
func TestConcurrentRangeResponsesDoNotSharePooledSlices(t *testing.T) {
	const keys = 3 * pooledKVs
	s := newFakeMember(t)
	fillKeys(t, s, keys, 8)
	kv := pb.NewKVClient(serve(t, s, Options{}))
	var callers sync.WaitGroup
	for first := 0; first < keys-pooledKVs; first += pooledKVs / 2 {
		callers.Go(func() {
			for range 10 {
				got, err := kv.Range(t.Context(), &pb.RangeRequest{Key: benchKey(first), RangeEnd: benchKey(keys)})
				if err != nil || len(got.Kvs) != keys-first {
					t.Errorf("%d keys from %d on: %v", len(got.GetKvs()), first, err)
					return
				}
				for i, pair := range got.Kvs {
					if !bytes.Equal(pair.Key, benchKey(first+i)) {
						t.Errorf("key %d from %d on is %q", i, first, pair.Key)
						return
					}
				}
			}
		})
	}
	callers.Wait()
}

func fillKeys(t *testing.T, s *fakeMember, keys, valueBytes int) {
	t.Helper()
	fill := &pb.TxnRequest{}
	for i := range keys {
		put := &pb.PutRequest{Key: benchKey(i), Value: make([]byte, valueBytes)}
		fill.Success = append(fill.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
	}
	testkit.Value(s.apply(state.Entry{Request: &state.Request{Txn: fill}}))(t)
}

// A queued response is charged its length, so its buffer must not be much larger.
func TestReplyBufferIsNotMuchLargerThanTheReply(t *testing.T) {
	for size := bufferBytes - 100; size > smallBytes; size -= 777 {
		m := encode(&state.RangeReply{KVs: [][]byte{make([]byte, size)}}, state.Header{})
		if b := m.Data[0].ReadOnlyData(); cap(b) > len(b)+bufferStep {
			t.Errorf("a reply of %d bytes keeps %d", len(b), cap(b))
		}
		m.Free()
	}
}
