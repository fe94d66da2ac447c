package api

import (
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/api/admission"
	"kvd/internal/testkit"
)

func TestLongReadYieldsItsSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := admission.NewFairSemaphore(1)
		long := &meter{ctx: t.Context(), bigReads: all}
		other := &meter{ctx: withCaller(t.Context(), caller{name: "ann", known: true}), bigReads: all}
		testkit.Value(0, long.Visited(bigRange+1))(t)
		served := false
		go func() {
			defer other.releaseSlot()
			served = other.Visited(bigRange+1) == nil
		}()
		synctest.Wait()
		if testkit.Value(0, long.Visited(yieldKeys))(t); served {
			t.Error("two reads hold one slot")
		}
		if testkit.Value(0, long.Visited(1))(t); !served {
			t.Error("the long read keeps its slot")
		}
	})
}

// acquireAll acquires n slots and returns a function that releases them.
func acquireAll(t *testing.T, all *admission.FairSemaphore, n int) (release func()) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for range n {
		testkit.Value(0, all.Acquire(ctx, "test"))(t)
	}
	return func() {
		for range n {
			all.Release()
		}
	}
}

func awaitWaiters(t *testing.T, all *admission.FairSemaphore, n int) {
	t.Helper()
	testkit.Eventually(t, "the waiters", func() bool { return all.Waiters() == int64(n) })
}

func TestOnlyExpensiveRequestsWaitInTheFairQueue(t *testing.T) {
	s := newFakeMember(t)
	s.fill("a", bigWrite+1, nil)
	s.fill("b", bigRange, nil)
	s.fill("c", bigWrite+1, nil)
	conn, a := serving(t, s, Options{})
	kv, atOnce := pb.NewKVClient(conn), map[*admission.FairSemaphore]int{a.kv.meters.bigReads: max(runtime.GOMAXPROCS(0)-1, 1), a.kv.bigWrites: 1}
	greatest := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b"), Limit: 10, SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_DESCEND}
	deletion := &pb.DeleteRangeRequest{Key: []byte("c"), RangeEnd: []byte("d")}
	txn := func(r *pb.TxnRequest) func(context.Context) error {
		return func(ctx context.Context) error { _, err := kv.Txn(ctx, r); return err }
	}
	streamed := func(r *pb.RangeRequest) func(context.Context) error {
		r.Key, r.RangeEnd = greatest.Key, greatest.RangeEnd
		return func(ctx context.Context) error {
			stream, err := kv.RangeStream(ctx, r)
			for err == nil {
				_, err = stream.Recv()
			}
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		}
	}
	reads := []*pb.RequestOp{rangeOp(greatest)}
	for name, tc := range map[string]struct {
		semaphore *admission.FairSemaphore
		call      func(context.Context) error
	}{
		"range":                {a.kv.meters.bigReads, func(ctx context.Context) error { _, err := kv.Range(ctx, greatest); return err }},
		"stream":               {a.kv.meters.bigReads, streamed(&pb.RangeRequest{})},
		"streamed old count":   {a.kv.meters.bigReads, streamed(&pb.RangeRequest{CountOnly: true, Revision: 1})},
		"sorted stream":        {a.kv.meters.bigReads, streamed(&pb.RangeRequest{SortTarget: pb.RangeRequest_MOD})},
		"many small ranges":    {a.kv.meters.bigReads, txn(&pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{rangeOp(firstCreated("a00000"))}, 20)})},
		"compare":              {a.kv.meters.bigReads, txn(nestedCompares("a", 1).Success[0].GetRequestTxn())},
		"range beside a write": {a.kv.meters.bigReads, txn(&pb.TxnRequest{Success: append(reads, putOp("x", nil, 0))})},
		"compare in the log":   {a.kv.bigWrites, txn(nestedCompares("a", 1))},
		"deletion":             {a.kv.bigWrites, func(ctx context.Context) error { _, err := kv.DeleteRange(ctx, deletion); return err }},
		"deletion in a transaction": {a.kv.bigWrites, txn(&pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}},
		}})},
	} {
		t.Run(name, func(t *testing.T) {
			release := acquireAll(t, tc.semaphore, atOnce[tc.semaphore])
			gone, leave := context.WithCancel(t.Context())
			ended := make(chan error)
			for _, ctx := range []context.Context{gone, t.Context()} {
				go func() { ended <- tc.call(ctx) }()
			}
			awaitWaiters(t, tc.semaphore, 2)
			put(t, kv, "x", "v")
			testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("b"), RangeEnd: []byte("c")}))(t)
			testkit.Value(kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("x"), RangeEnd: []byte("y")}))(t)
			leave()
			<-ended
			awaitWaiters(t, tc.semaphore, 1)
			release()
			testkit.Value(0, <-ended)(t)
			acquireAll(t, tc.semaphore, atOnce[tc.semaphore])() // No slot has leaked.
		})
	}
}

func TestLargeWritesAreQueuedOnlyWhileOthersWrite(t *testing.T) {
	conn, a := serving(t, newFakeMember(t), Options{})
	kv, large := pb.NewKVClient(conn), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, bigWriteBytes)}
	release := acquireAll(t, a.kv.bigWrites, 1)
	testkit.Value(kv.Put(t.Context(), large))(t)

	var puts sync.WaitGroup
	testkit.Eventually(t, "a large put to wait", func() bool {
		a.kv.writers.add(&account{}, time.Now())
		done := make(chan struct{})
		puts.Go(func() {
			defer close(done)
			if _, err := kv.Put(t.Context(), large); err != nil {
				t.Error(err)
			}
		})
		testkit.Eventually(t, "the put to arrive", func() bool {
			select {
			case <-done: // This goroutine stalled for longer than admission.ContentionWindow.
				return true
			default:
				return a.kv.bigWrites.Waiters() > 0
			}
		})
		return a.kv.bigWrites.Waiters() > 0
	})
	put(t, kv, "small", "v")
	release()
	puts.Wait()
	acquireAll(t, a.kv.bigWrites, 1)() // The slot is released after the delay.
}
