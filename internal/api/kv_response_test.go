package api

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/testkit"
)

// hold reserves bytes in a budget that has space for them.
func hold(t *testing.T, b *admission.RangeBudget, bytes int64) *admission.Reservation {
	t.Helper()
	r := b.Reserve(&admission.Account{}, nil)
	if !r.Try(bytes) {
		t.Fatalf("no space for %d bytes beside %d", bytes, b.Used())
	}
	return r
}

func TestAWaitForMemoryEndsBeforeTheDeadlineAndNamesTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := admission.NewRangeBudget(1000, nil)
		all := &meters{budget: b}
		hold(t, b, 700)
		for timeout, want := range map[time.Duration]time.Duration{10 * time.Second: 9 * time.Second, time.Hour: 30 * time.Second} {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			began := time.Now()
			err := all.reject(all.reserve(ctx, &account{}).Await(ctx, 600), codes.Unavailable, readAdvice)
			cancel()
			if status.Code(err) != codes.Unavailable || time.Since(began) != want || b.Waiting() != 0 {
				t.Errorf("after %v: %v", time.Since(began), err)
			}
			testkit.Contains(t, err.Error(), "600 bytes", "hold 700 of range-memory-bytes (1000)")
		}
	})
}

func deleteWithValues(prefix string, values bool) *pb.RequestOp {
	r := &pb.DeleteRangeRequest{Key: []byte(prefix), RangeEnd: prefixSpan(prefix).End, PrevKv: values}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
}

func TestRequestsWaitForMemoryBeforeTheyTakeEffect(t *testing.T) {
	const keys, limit = 2 * bigRange, 1 << 20
	all := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}
	txn := func(ctx context.Context, kv pb.KVClient, ops ...*pb.RequestOp) (*pb.ResponseOp, error) {
		r, err := kv.Txn(ctx, &pb.TxnRequest{Success: ops})
		if err != nil {
			return nil, err
		}
		return r.Responses[0], nil
	}
	for name, complete := range map[string]func(context.Context, pb.KVClient) (bool, error){
		"range": func(ctx context.Context, kv pb.KVClient) (bool, error) {
			r, err := kv.Range(ctx, all)
			return len(r.GetKvs()) == keys, err
		},
		"range stream": func(ctx context.Context, kv pb.KVClient) (bool, error) {
			stream, err := kv.RangeStream(ctx, &pb.RangeRequest{Key: []byte("large")})
			if err != nil {
				return false, err
			}
			r, err := stream.Recv()
			return len(r.GetRangeResponse().GetKvs()) == 1, err
		},
		"read-only transaction": func(ctx context.Context, kv pb.KVClient) (bool, error) {
			r, err := txn(ctx, kv, rangeOp(all))
			return len(r.GetResponseRange().GetKvs()) == keys, err
		},
		"delete": func(ctx context.Context, kv pb.KVClient) (bool, error) {
			r, err := kv.DeleteRange(ctx, deleteWithValues("a", true).GetRequestDeleteRange())
			return len(r.GetPrevKvs()) == keys, err
		},
		"delete in a transaction": func(ctx context.Context, kv pb.KVClient) (bool, error) {
			r, err := txn(ctx, kv, deleteWithValues("a", true))
			return len(r.GetResponseDeleteRange().GetPrevKvs()) == keys, err
		},
		"range and delete": func(ctx context.Context, kv pb.KVClient) (bool, error) {
			r, err := txn(ctx, kv, rangeOp(all), deleteWithValues("a", false))
			return len(r.GetResponseRange().GetKvs()) == keys, err
		},
		"put": func(ctx context.Context, kv pb.KVClient) (bool, error) {
			r, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("large"), PrevKv: true})
			return len(r.GetPrevKv().GetValue()) == limit/4, err
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newFakeMember(t)
			s.fill("a", keys, make([]byte, 100))
			conn, a := serving(t, s, Options{RangeBytes: limit})
			kv, b := pb.NewKVClient(conn), a.kv.meters.budget
			put(t, kv, "large", string(make([]byte, limit/4)))
			held, applied := hold(t, b, limit), s.View().Applied
			done := make(chan struct{})
			go func() {
				defer close(done)
				if ok, err := complete(t.Context(), kv); !ok {
					t.Errorf("values are missing: %v", err)
				}
			}()
			awaitMemoryWaiters(t, a, 1)
			if s.View().Applied != applied {
				t.Error("it was applied without the memory for its response")
			}
			held.Release()
			<-done
			testkit.Eventually(t, "the memory is released", func() bool { return b.Used() == 0 })
		})
	}
}

func TestATransactionCannotReadItsOwnPutsBeyondTheBudget(t *testing.T) {
	s := newFakeMember(t)
	kv := pb.NewKVClient(serve(t, s, Options{RangeBytes: 1 << 20}))
	reads := slices.Repeat([]*pb.RequestOp{rangeOp(&pb.RangeRequest{Key: []byte("k")})}, 20)
	_, err := kv.Txn(t.Context(), &pb.TxnRequest{Success: append([]*pb.RequestOp{putOp("k", make([]byte, 100<<10), 0)}, reads...)})
	if status.Code(err) != codes.ResourceExhausted || s.View().Keys.LiveKeys() != 0 {
		t.Errorf("%d keys are written: %v", s.View().Keys.LiveKeys(), err)
	}
}

// overtakenMember runs a function between the admission of a write and its application.
type overtakenMember struct {
	*fakeMember
	before func()
}

func (m overtakenMember) Start(ctx context.Context, _ *replica.Proposal, req *state.Request, raw []byte, to replica.Proposer) error {
	return startBy(m.Propose, ctx, req, raw, to)
}

func (m overtakenMember) Propose(ctx context.Context, r *state.Request, raw []byte) (any, error) {
	m.before()
	return m.fakeMember.Propose(ctx, r, raw)
}

func TestADeletionReturnsValuesThatWereWrittenAfterItsEstimate(t *testing.T) {
	const limit = 1 << 20
	// The applier reads the values of the smaller range. The larger range is left to the caller and
	// exceeds the limit.
	for _, keys := range []int{bigRange / 2, 2 * bigRange} {
		s := newFakeMember(t)
		conn, a := servingMember(t, s, overtakenMember{s, func() { s.fill("a", keys, make([]byte, 1<<10)) }}, Options{RangeBytes: limit}, nil)
		held := hold(t, a.kv.meters.budget, limit)
		done := make(chan struct{})
		go func() {
			defer close(done)
			if r, err := pb.NewKVClient(conn).DeleteRange(t.Context(), deleteWithValues("a", true).GetRequestDeleteRange()); len(r.GetPrevKvs()) != keys {
				t.Errorf("%d of %d values: %v", len(r.GetPrevKvs()), keys, err)
			}
		}()
		awaitMemoryWaiters(t, a, 1)
		held.Release()
		<-done
	}
}
