package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/testkit"
)

// awaitMemoryWaiters blocks until n requests are waiting for memory.
func awaitMemoryWaiters(t *testing.T, s *Server, n int) {
	t.Helper()
	testkit.Eventually(t, "requests wait for memory", func() bool { return s.kv.meters.budget.Waiting() == int64(n) })
}

// rangeOfAll is a request for all keys.
var rangeOfAll = &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}}

func TestRangeIsRejectedBeyondTheBudget(t *testing.T) {
	s := newFakeMember(t)
	conn, a := serving(t, s, Options{RangeBytes: 1 << 20})
	kv := pb.NewKVClient(conn)
	value := strings.Repeat("v", 100<<10)
	for i := range 9 {
		put(t, kv, fmt.Sprint("k", i), value)
	}
	released := func() {
		t.Helper()
		testkit.Eventually(t, "the memory is given back", func() bool { return a.kv.meters.budget.Used() == 0 })
	}
	for range 20 { // 0.9 MB each, one after the other
		if r := testkit.Value(kv.Range(t.Context(), rangeOfAll))(t); r.Count != 9 {
			t.Fatalf("%d keys", r.Count)
		}
	}
	released()
	for i := range 9 {
		put(t, kv, fmt.Sprint("l", i), value)
	}
	for range 20 {
		_, err := kv.Range(t.Context(), rangeOfAll)
		if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "range-memory-bytes (1048576)") {
			t.Fatalf("1.8 MB: %v", err)
		}
		_, err = kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: rangeOfAll}}}})
		if status.Code(err) != codes.ResourceExhausted {
			t.Fatalf("1.8 MB in a transaction: %v", err)
		}
	}
	released()
	testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}, Limit: 5}))(t)
	testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}, CountOnly: true}))(t)
	stream := testkit.Value(kv.RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("l")}))(t)
	for n := 0; ; {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			if n != 9 {
				t.Errorf("%d keys streamed", n)
			}
			break
		}
		testkit.Must(t, err)
		n += len(r.RangeResponse.Kvs)
	}
	released()
	if a.kv.meters.budget.Rejected() != 40 {
		t.Errorf("%d refused", a.kv.meters.budget.Rejected())
	}
}

// Unread responses stay charged until they are sent or their requests are canceled.
func TestBudgetCountsResponsesUntilSent(t *testing.T) {
	s := newFakeMember(t)
	conn, a := serving(t, s, Options{RangeBytes: 2 << 20}, grpc.WithInitialWindowSize(64<<10), grpc.WithInitialConnWindowSize(8<<20))
	kv := pb.NewKVClient(conn)
	put(t, kv, "k", strings.Repeat("v", 1<<20))
	put(t, kv, "l", strings.Repeat("v", 400<<10))
	held := func(least, most int64) {
		t.Helper()
		for end := time.Now().Add(time.Minute); ; time.Sleep(time.Millisecond) {
			used := a.kv.meters.budget.Used()
			if used >= least && used <= most {
				return
			}
			if time.Now().After(end) {
				t.Fatalf("%d bytes are held, want %d to %d", used, least, most)
			}
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for _, ends := range []string{"by taking it", "by hanging up"} {
		call, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/etcdserverpb.KV/Range")
		testkit.Must(t, err)
		testkit.Must(t, errors.Join(call.SendMsg(rangeOfAll), call.CloseSend()))
		held(1400<<10, 2<<20)
		another := make(chan error, 1)
		go func() { _, err := kv.Range(t.Context(), rangeOfAll); another <- err }()
		awaitMemoryWaiters(t, a, 1)
		if ends == "by hanging up" {
			cancel()
		} else if r := (&pb.RangeResponse{}); call.RecvMsg(r) != nil || r.Count != 2 {
			t.Errorf("the answer is %d keys", r.Count)
		}
		testkit.Must(t, <-another)
		held(0, 0)
	}
}

// sent is a call option that signals when the response of an in-process call has been sent.
type sent struct {
	grpc.EmptyCallOption
	ctx context.Context
}

func (s sent) Sent() context.Context { return s.ctx }

func TestBudgetCountsLocalResponsesUntilSent(t *testing.T) {
	s := newFakeMember(t)
	conn, a := serving(t, s, Options{RangeBytes: 4 << 20})
	put(t, pb.NewKVClient(conn), "k", strings.Repeat("v", 1<<20))
	kv := pb.NewKVClient(a.Local())
	read := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: rangeOfAll}}}}
	for name, ask := range map[string]func(grpc.CallOption) error{
		"a range":       func(o grpc.CallOption) error { _, err := kv.Range(t.Context(), rangeOfAll, o); return err },
		"a transaction": func(o grpc.CallOption) error { _, err := kv.Txn(t.Context(), read, o); return err },
	} {
		ctx, cancel := context.WithCancel(t.Context())
		if err := ask(sent{ctx: ctx}); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if used := a.kv.meters.budget.Used(); used < 3<<20 { // It exists as bytes, as a decoded message and as text.
			t.Errorf("%s that is being sent counts as %d bytes", name, used)
		}
		another := make(chan error, 1)
		go func() { another <- ask(sent{ctx: ctx}) }()
		awaitMemoryWaiters(t, a, 1)
		cancel()
		testkit.Must(t, <-another)
		testkit.Eventually(t, "the memory is given back", func() bool { return a.kv.meters.budget.Used() == 0 })
	}
}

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
