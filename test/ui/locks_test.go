package ui

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
)

// putAll writes keys in transactions of 100.
func (m *member) putAll(puts ...*pb.PutRequest) {
	m.t.Helper()
	kv := pb.NewKVClient(m.dialSocket())
	for part := range slices.Chunk(puts, 100) {
		txn := &pb.TxnRequest{}
		for _, put := range part {
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		testkit.Value(kv.Txn(m.t.Context(), txn))(m.t)
	}
}

// numbered returns requests that put n keys, whose names have their number in place of the format's verb.
func numbered(format string, n int, value string, lease int64) (puts []*pb.PutRequest) {
	for i := range n {
		puts = append(puts, &pb.PutRequest{Key: fmt.Appendf(nil, format, i), Value: []byte(value), Lease: lease})
	}
	return puts
}

func TestLongQueuesShowTheTrueHolder(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	leases := pb.NewLeaseClient(m.dialSocket())
	const holder, waiters = 0xfff, 250 // the holder's key is the last by name
	var queue []*pb.PutRequest
	for i := range int64(waiters + 1) {
		id := holder - i
		testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: id, TTL: 7200}))(t)
		queue = append(queue, &pb.PutRequest{Key: fmt.Appendf(nil, "/election/%x", id), Value: fmt.Appendf(nil, "candidate-%d", i), Lease: id})
	}
	m.putAll(queue[0])
	m.putAll(queue[1])
	m.putAll(queue[2:]...)
	m.put("/job/z", "older than the contender, and beyond the keys that are searched")
	m.kvctl("put /job/fff x --lease fff")
	m.putAll(numbered("/job/x%04d", 1100, "", 0)...)
	m.putAll(numbered("/many/%03d/fff", 210, "", holder)...)

	b.open(m.link())
	b.press("Locks")
	b.seesInWindow("#locks", "The list omits the last 31 locks.")
	b.sees("#locks", "/election holder 0000000000000fff", "candidate-0 waiter 1 0000000000000ffe", "and 231 more waiters",
		"/job first in line, may be blocked")
	b.checkAccessible("long-queue")
	listed := strings.Join(strings.Fields(m.kvctl("locks")), " ")
	testkit.Contains(t, listed, "/election holder 0000000000000fff")
	testkit.Contains(t, listed, "/job blocked by /job/z")
	b.enter("[name=prefix]", "/many/2\r")
	b.sees("#locks", "/many/209 holder")
	if shown := b.text("#locks"); strings.Contains(shown, "omits") {
		t.Errorf("a longer prefix does not complete the list: %s", shown)
	}
}
