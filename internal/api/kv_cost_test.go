package api

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// fill puts n keys with this prefix, in one revision.
func (m *fakeMember) fill(prefix string, n int, value []byte) {
	m.t.Helper()
	r := &pb.TxnRequest{}
	for i := range n {
		r.Success = append(r.Success, putOp(fmt.Sprintf("%s%07d", prefix, i), value, 0))
	}
	testkit.Value(m.apply(state.Entry{Request: &state.Request{Txn: r}}))(m.t)
}

// nestedCompares returns a transaction with n times n compares of all keys that begin with prefix.
func nestedCompares(prefix string, n int) *pb.TxnRequest {
	compare := &pb.Compare{Result: pb.Compare_NOT_EQUAL, Target: pb.Compare_VERSION, Key: []byte(prefix), RangeEnd: prefixSpan(prefix).End}
	inner := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{compare}, n)}}}
	return &pb.TxnRequest{Success: append(slices.Repeat([]*pb.RequestOp{inner}, n), putOp(prefix, nil, 0))}
}

func TestExpensiveTxnIsRejectedBeforeItIsProposed(t *testing.T) {
	s := newFakeMember(t)
	s.fill("a", 2000, nil)
	s.fill("b", 2000, nil)
	conn := serve(t, s, Options{})
	enableAuth(t, conn)
	kv, ann := pb.NewKVClient(conn), logIn(t, conn, "ann")
	applied := s.View().Applied

	_, err := kv.Txn(ann, nestedCompares("a", 62))
	if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "max-txn-keys (200000)") {
		t.Errorf("62 times 62 compares of 2000 keys: %v", err)
	}
	// The errors that etcd also returns take precedence.
	_, err = kv.Txn(ann, nestedCompares("b", 62))
	expectError(t, err, codes.PermissionDenied, textDenied)
	_, err = kv.Txn(ann, nestedCompares("a", 64))
	expectError(t, err, codes.InvalidArgument, "etcdserver: too many operations in txn request")
	if s.View().Applied != applied {
		t.Error("a refused transaction is in the log")
	}
	testkit.Value(kv.Txn(ann, nestedCompares("a", 9)))(t)
}

func TestMaxTxnKeysMayBeUnlimited(t *testing.T) {
	s := newFakeMember(t)
	s.fill("a", 2000, nil)
	testkit.Value(pb.NewKVClient(serve(t, s, Options{MaxTxnKeys: -1})).Txn(t.Context(), nestedCompares("a", 25)))(t)
}

func TestBigRangesOfAWritingTransactionAreReadWithinTheBudget(t *testing.T) {
	const keys = 2 * bigRange
	s := newFakeMember(t)
	s.fill("a", keys, nil)
	s.fill("b", keys, make([]byte, 1<<10))
	conn, a := serving(t, s, Options{RangeBytes: 1 << 20})
	move := func(prefix string) *pb.TxnRequest {
		from, to := []byte(prefix), prefixSpan(prefix).End
		return &pb.TxnRequest{Success: []*pb.RequestOp{
			rangeOp(&pb.RangeRequest{Key: from, RangeEnd: to}),
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: from, RangeEnd: to}}},
		}}
	}
	for name, kv := range map[string]pb.KVClient{"gRPC": pb.NewKVClient(conn), "within the process": pb.NewKVClient(a.Local())} {
		r := testkit.Value(kv.Txn(t.Context(), move("a")))(t)
		if got := r.Responses[0].GetResponseRange(); len(got.Kvs) != keys || got.Header.Revision != r.Header.Revision-1 {
			t.Errorf("%s: %d keys at revision %d of %d", name, len(got.Kvs), got.Header.Revision, r.Header.Revision)
		}
		s.fill("a", keys, nil)
	}
	_, err := pb.NewKVClient(conn).Txn(t.Context(), move("b"))
	if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "range-memory-bytes (1048576)") || s.View().Keys.LiveKeys() != 2*keys {
		t.Errorf("2 MB: %v", err)
	}
}

func TestPreviousValuesOfABigDeletionAreReadWithinTheBudget(t *testing.T) {
	const keys = 2 * bigRange
	s := newFakeMember(t)
	s.fill("a", keys, nil)
	s.fill("b", keys, make([]byte, 1<<10))
	kv := pb.NewKVClient(serve(t, s, Options{RangeBytes: 1 << 20}))
	r, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("b"), PrevKv: true})
	if r.GetDeleted() != keys || len(r.GetPrevKvs()) != keys {
		t.Errorf("%d keys are deleted, and %d returned: %v", r.GetDeleted(), len(r.GetPrevKvs()), err)
	}
	_, err = kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("b"), RangeEnd: []byte("c"), PrevKv: true})
	if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "nothing was written") || s.View().Keys.LiveKeys() != keys {
		t.Errorf("2 MB: %v", err)
	}
}

// Keys of earlier holders stay in the index until a compaction.
func TestLockWithManyEarlierHolders(t *testing.T) {
	s := newFakeMember(t)
	s.fill("name/", 2*bigRange, nil)
	testkit.Value(s.apply(state.Entry{Request: &state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("name/"), RangeEnd: prefixSpan("name/").End}}}))(t)
	_, a := serving(t, s, Options{})
	reply := testkit.Value(a.locks.putKey(t.Context(), &lockKey{prefix: "name/", key: "name/1"}, nil, false))(t)
	if holder := testkit.Value(singleKV(reply.Responses[1]))(t); string(holder.Key) != "name/1" {
		t.Errorf("%q holds the lock", holder.Key)
	}
}

func TestFullIndexRejectsPutsAndServesReadsAndDeletions(t *testing.T) {
	s := newFakeMember(t)
	kv := pb.NewKVClient(serve(t, s, Options{QuotaBytes: -1, Index: IndexLimits{Quota: 10_000}}))
	put(t, kv, "b", "v")
	s.fill("a", 100, nil)
	_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("c")})
	expectError(t, err, codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
	if alarms := s.View().Alarms; len(alarms) == 0 || alarms[0].Type != pb.AlarmType_NOSPACE {
		t.Error("no alarm is raised")
	}
	testkit.Value(kv.Range(t.Context(), rangeOfAll))(t)
	testkit.Value(kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}))(t)
}

func TestADeletionThatWouldUnpackTooManyKeysIsRejected(t *testing.T) {
	const keys = 3 * bigWrite
	s := newFakeMember(t)
	s.fill("a", keys, nil)
	testkit.Must(t, s.flush())
	r := testkit.Value(s.file.Read())(t)
	rows := func() (store.Reader, error) { return s.file.Read() }
	s.machine = testkit.Value(state.Load(r, rows, state.Options{MinLeaseTTL: 2, Keys: mvcc.Options{PackAbove: 1}}))(t)
	r.Close()
	s.shown.Store(s.machine.View())
	kv := pb.NewKVClient(serve(t, s, Options{Index: IndexLimits{Ceiling: s.View().Keys.IndexBytesAfterDeleting(keys / 3)}}))
	remove := func(from, to int) error {
		_, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: fmt.Appendf(nil, "a%07d", from), RangeEnd: fmt.Appendf(nil, "a%07d", to)})
		return err
	}
	rejected := func(err error, live int) {
		t.Helper()
		if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "nothing was deleted") || s.View().Keys.LiveKeys() != live {
			t.Errorf("%d keys are left: %v", s.View().Keys.LiveKeys(), err)
		}
	}
	rejected(remove(0, keys), keys)
	_, err := kv.Txn(t.Context(), &pb.TxnRequest{Failure: []*pb.RequestOp{deleteWithValues("a", false)}})
	rejected(err, keys)
	testkit.Must(t, remove(0, keys/3))
	rejected(remove(0, keys/2), keys-keys/3) // The first deletion still holds its memory.
	testkit.Must(t, remove(keys-10, keys))
}
