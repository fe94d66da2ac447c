package api

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/limit/usage"
	"kvd/internal/state"
	"kvd/internal/testkit"
)

func TestATransactionIsChargedItsNetEffect(t *testing.T) {
	type ops = []*pb.RequestOp
	put := func(key string, bytes int) *pb.RequestOp { return putOp(key, make([]byte, bytes), 0) }
	span := func(key, end string) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}}}
	}
	nested := func(success, failure ops) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: success, Failure: failure}}}
	}
	m := newFakeMember(t)
	for _, key := range []string{"a", "a/1", "a/2", "a/3", "b"} {
		testkit.Value(m.Propose(t.Context(), &state.Request{Put: &pb.PutRequest{Key: []byte(key), Value: make([]byte, 1000)}}, nil))(t)
	}
	const pair = 1014 // bytes of each below the prefix
	for name, c := range map[string]struct {
		ops         ops
		keys, bytes int64
	}{
		"a move":                     {ops{deleteOp("a/1"), put("a/4", 1000)}, 0, 0},
		"a move into the prefix":     {ops{deleteOp("b"), put("a/4", 1000)}, 1, pair},
		"a missing key":              {ops{deleteOp("a/9"), put("a/4", 1000)}, 1, pair},
		"one key deleted twice":      {ops{deleteOp("a/1"), span("a/", "a/2"), put("a/4", 1000)}, 0, 0},
		"a range beyond the prefix":  {ops{span("a", "c")}, -3, -3 * pair},
		"a put into a deleted range": {ops{span("a/2", "\x00"), put("a/3", 1000)}, -1, -pair},
		"one shrinks, one grows":     {ops{put("a/1", 400), put("a/2", 1500)}, 0, -100},
		"a deletion that may not be": {ops{nested(ops{deleteOp("a/1")}, nil), put("a/4", 1000)}, 1, pair},
		"a deletion in each branch":  {ops{nested(ops{deleteOp("a/1")}, ops{deleteOp("a/1")}), deleteOp("a/1"), put("a/4", 1000)}, 0, 0},
	} {
		for kind, want := range map[usage.Kind]int64{usage.Keys: c.keys, usage.Bytes: c.bytes} {
			e := effect{keys: m.View().Keys, kind: kind, prefix: prefixSpan("a/")}
			if got := e.net(&state.Request{Txn: &pb.TxnRequest{Success: c.ops, Failure: c.ops}}); got != want || e.err != nil {
				t.Errorf("%s: %d %s, want %d; %v", name, got, kind, want, e.err)
			}
		}
	}
}

// heldTxns is a member that applies transactions only once proceed is closed.
type heldTxns struct {
	*fakeMember
	proposed atomic.Int64
	proceed  chan struct{}
}

func (m *heldTxns) Propose(ctx context.Context, req *state.Request, raw []byte) (any, error) {
	if req.Txn != nil {
		m.proposed.Add(1)
		<-m.proceed
	}
	return m.fakeMember.Propose(ctx, req, raw)
}

func TestConcurrentMovesAtALimitGetCreditForEachKeyOnce(t *testing.T) {
	const jobs, workers = 4, 12
	m := &heldTxns{fakeMember: newFakeMember(t), proceed: make(chan struct{})}
	u := serveUsersOf(t, m.fakeMember, m, Options{})
	proceed := sync.OnceFunc(func() { close(m.proceed) })
	defer proceed()
	u.limit("r", usage.Keys, jobs, "a/")
	u.limit("r", usage.Bytes, 1000, "a/")
	for i := range jobs {
		testkit.Must(t, u.put(u.ann, fmt.Sprint("a/job/", i), 200))
	}
	var moving sync.WaitGroup
	var moved atomic.Int64
	for i := range workers {
		moving.Go(func() {
			ops := []*pb.RequestOp{deleteOp(fmt.Sprint("a/job/", i%jobs)), putOp(fmt.Sprint("a/done/", i), make([]byte, 200), 0)}
			if _, err := pb.NewKVClient(u.conn).Txn(u.ann, &pb.TxnRequest{Success: ops}); err == nil {
				moved.Add(1)
			}
		})
	}
	g := m.server.commands.space.gauge(usage.Limit{Kind: usage.Keys, Prefix: "a/"})
	testkit.Eventually(t, "the arrival of all", func() bool {
		g.mu.Lock()
		defer g.mu.Unlock()
		return len(g.waiters)+int(m.proposed.Load()) == workers
	})
	proceed()
	moving.Wait()
	if keys := u.limitUsage(usage.Keys).Used; moved.Load() != jobs || keys != jobs {
		t.Errorf("%d moves left %d keys, want %d of each", moved.Load(), keys, jobs)
	}
}
