package proxy

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
)

// The read is still at least as new as every response that was sent before it began.
func TestOrderedReadIsNotRejectedForAConcurrentWrite(t *testing.T) {
	h := newHistory()
	members := []*fakeMember{startFake(t, h), startFake(t, h)}
	for _, m := range members {
		m.setRevision(1)
	}
	_, conn := startProxy(t, Options{Ordered: true}, members...)
	kv := pb.NewKVClient(conn)
	readRevision(t, conn, &pb.RangeRequest{Key: []byte("k")})
	before := [2]int64{members[0].came.Load(), members[1].came.Load()}
	for _, m := range members {
		m.mu.Lock() // The member now blocks all requests.
	}
	read := make(chan error, 1)
	go func() {
		_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
		read <- err
	}()
	at := 0
	testkit.Eventually(t, "the read is at a member", func() bool {
		if members[1].came.Load() > before[1] {
			at = 1
		}
		return members[at].came.Load() > before[at]
	})
	members[1-at].mu.Unlock()
	put, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}) // Requests alternate between the members.
	members[at].mu.Unlock()
	if err != nil || put.Header.Revision != 2 {
		t.Fatalf("put: %v, %v", put, err)
	}
	if err := <-read; err != nil {
		t.Errorf("the read ends with %v", err)
	}
}

// A member serves a serializable transaction from its local, possibly stale, data.
func TestOrderedReadOnlyTransactionsAreMonotonic(t *testing.T) {
	ahead, behind := startFake(t, newHistory()), startFake(t, newHistory())
	_, conn := startProxy(t, Options{Ordered: true}, ahead, behind)
	ahead.setRevision(9)
	behind.setRevision(4)
	read := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k"), Serializable: true}}}}}
	newest := int64(0)
	for range 6 {
		r := testkit.Value(pb.NewKVClient(conn).Txn(t.Context(), read))(t)
		if newest = max(newest, r.Header.Revision); r.Header.Revision < newest {
			t.Errorf("revision %d comes after %d", r.Header.Revision, newest)
		}
	}
	if newest != 9 {
		t.Errorf("the newest was %d", newest)
	}
}

// The proxy sends the streamed range as a linearizable one.
func TestOrderedRangeStreamsAreMonotonic(t *testing.T) {
	for _, ordered := range []bool{false, true} {
		member := startFake(t, newHistory())
		_, conn := startProxy(t, Options{Ordered: ordered}, member)
		fragments := testkit.Value(pb.NewKVClient(conn).RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true}))(t)
		if _, err := fragments.Recv(); err != nil {
			t.Fatal(err)
		}
		member.mu.Lock()
		past := member.serializable
		member.mu.Unlock()
		if past == ordered {
			t.Errorf("ordered %v: the response may be stale: %v", ordered, past)
		}
	}
}
