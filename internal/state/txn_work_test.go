package state

import (
	"fmt"
	"iter"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/lease"
)

func opPut(key string, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value}}}
}

func opRange(key, end string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}}
}

func opDelete(key, end string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}}
}

func opTxn(r *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: r}}
}

func txnOf(ops ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: ops} }

func times[T any](n int, v T) []T { return slices.Repeat([]T{v}, n) }

// puts returns the puts of n keys with this prefix.
func puts(prefix string, n int) (ops []*pb.RequestOp) {
	for i := range n {
		ops = append(ops, opPut(fmt.Sprintf("%s%07d", prefix, i), []byte("v")))
	}
	return ops
}

func TestEstimateWorkCoversAllNestingLevels(t *testing.T) {
	const keys, limit = 20_000, 10_000
	c := newSession(t)
	c.apply(&Request{Txn: txnOf(slices.Concat(puts("a", keys), puts("b", 500))...)})
	c.apply(&Request{Txn: txnOf(opPut("large", make([]byte, 1<<20)))})
	c.apply(&Request{Txn: txnOf(puts("gone", 400)...)})
	c.apply(&Request{Txn: txnOf(opDelete("gone", "gonf"))})
	count := func(revision int64) *pb.RequestOp {
		op := opRange("a", "b")
		op.GetRequestRange().CountOnly, op.GetRequestRange().Revision = true, revision
		return op
	}
	compares := func(n int, target pb.Compare_CompareTarget, key, end string) *pb.TxnRequest {
		return &pb.TxnRequest{Compare: times(n, &pb.Compare{Target: target, Key: []byte(key), RangeEnd: []byte(end)})}
	}
	all := []*pb.RequestOp{opRange("a", "\x00"), opDelete("a", "\x00")}
	for name, tc := range map[string]struct {
		txn   *pb.TxnRequest
		heavy bool
	}{
		"single keys":                   {txnOf(puts("c", 1000)...), false},
		"compares of a small range":     {compares(10, pb.Compare_MOD, "b", "c"), false},
		"all keys are read and deleted": {txnOf(all...), false},
		"in either branch":              {&pb.TxnRequest{Success: all, Failure: all}, false},
		"deletions beside new keys":     {txnOf(slices.Concat(puts("c", 300), times(50, opDelete("d", "e")), all)...), false},
		"a compare of a large range":    {compares(1, pb.Compare_MOD, "a", "b"), false},
		"repeated compares of it":       {compares(2, pb.Compare_MOD, "a", "b"), true},
		"counts":                        {txnOf(times(10, count(0))...), false},
		"counts at an old revision":     {txnOf(times(2, count(2))...), true},
		"values of deleted keys":        {compares(1, pb.Compare_VALUE, "gone", "gonf"), false},
		"nested compares":               {txnOf(times(5, opTxn(compares(15, pb.Compare_MOD, "b", "c")))...), true},
		"compares in the other branch":  {&pb.TxnRequest{Failure: times(1, opTxn(compares(2, pb.Compare_MOD, "a", "b")))}, true},
		"compares of many values":       {compares(1, pb.Compare_VALUE, "b", "c"), true},
		"compares of a large value":     {txnOf(opTxn(compares(2, pb.Compare_VALUE, "large", ""))), true},
		"repeated ranges":               {txnOf(times(2, opTxn(txnOf(all[0])))...), true},
		"repeated deletions":            {txnOf(times(2, all[1])...), true},
		"repeated ranges of new keys":   {txnOf(slices.Concat(puts("c", 300), times(50, opRange("c", "d")), all)...), true},
		"many nested operations":        {txnOf(times(30, opTxn(txnOf(times(30, opRange("a", ""))...)))...), true},
	} {
		if weight, _ := c.machine.View().EstimateWork(tc.txn, limit); weight > limit != tc.heavy {
			t.Errorf("%s: work %d with a limit of %d", name, weight, limit)
		}
	}
	if _, visited := c.machine.View().EstimateWork(compares(1, pb.Compare_MOD, "a", "b"), limit); visited != keys {
		t.Errorf("a free compare visits %d keys, so it would bypass the fair queue", visited)
	}
	huge := txnOf(times(100, opTxn(compares(100, pb.Compare_MOD, "a", "b")))...)
	if weight, _ := c.machine.View().EstimateWork(huge, limit); weight > 2*keys {
		t.Errorf("the estimate continued to %d", weight)
	}
}

// The applier checks permissions, and a lease may have many keys.
func TestKeysOfALeaseAreCheckedOncePerCommand(t *testing.T) {
	ops := puts("a", 30)
	for i, op := range ops {
		op.GetRequestPut().Lease = int64(1 + i%3)
	}
	var asked []lease.ID
	for range accesses(&Request{Txn: txnOf(ops...)}, func(id lease.ID) iter.Seq[string] {
		asked = append(asked, id)
		return slices.Values([]string{})
	}) {
		continue
	}
	if !slices.Equal(asked, []lease.ID{1, 2, 3}) {
		t.Errorf("asked for the keys of %v", asked)
	}
}
