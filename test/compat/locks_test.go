package compat

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// lockSession records a sequence of requests to the Election and Lock services of one server, with the
// responses normalized where servers may differ.
type lockSession struct {
	t           *testing.T
	ctx         context.Context
	kv          pb.KVClient
	lease       pb.LeaseClient
	lock        v3lockpb.LockClient
	election    v3electionpb.ElectionClient
	transcript  []string
	isReference bool
}

// TestElectionAndLockMatchEtcd sends the same sequence of requests to both servers.
func TestElectionAndLockMatchEtcd(t *testing.T) {
	oracle.AlsoViaProxy(t)
	oracle.AlsoViaLeasingProxy(t)
	t.Parallel()
	reference, underTest := pair(t)
	var responses [2][]string
	for i, m := range []*oracle.Member{reference, underTest} {
		ctx, cancel := context.WithTimeout(t.Context(), 2*answerWithin)
		defer cancel()
		conn := m.Dial()
		c := &lockSession{
			t: t, ctx: ctx, kv: pb.NewKVClient(conn), lease: pb.NewLeaseClient(conn),
			lock: v3lockpb.NewLockClient(conn), election: v3electionpb.NewElectionClient(conn),
			isReference: m == reference,
		}
		c.locks()
		c.elections()
		c.edgeCases()
		responses[i] = c.transcript
	}
	if len(responses[0]) < 40 {
		t.Errorf("the conversation has only %d lines", len(responses[0]))
	}
	for i := range max(len(responses[0]), len(responses[1])) {
		line := func(of []string) string {
			if i < len(of) {
				return of[i]
			}
			return "nothing"
		}
		if a, b := line(responses[0]), line(responses[1]); a != b {
			t.Fatalf("line %d\n  etcd: %s\n  kvd:  %s\nafter\n  %s", i, a, b, strings.Join(responses[0][max(0, i-5):i], "\n  "))
		}
	}
}

func (c *lockSession) record(format string, args ...any) {
	c.transcript = append(c.transcript, fmt.Sprintf(format, args...))
}

// answer writes down what an RPC came to.
func (c *lockSession) answer(what string, h *pb.ResponseHeader, rest any, err error) {
	if err != nil {
		c.record("%s: %s %q", what, status.Code(err), status.Convert(err).Message())
		return
	}
	if h.GetMemberId() == 0 || h.GetClusterId() == 0 || h.GetRaftTerm() == 0 {
		c.record("%s: a header that is not whole: %v", what, h)
	}
	c.record("%s: at %d: %v", what, h.GetRevision(), rest)
}

func (c *lockSession) grant(id int64) {
	testkit.Value(c.lease.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600}))(c.t)
}

// repeated follows a claim that its caller has made before. kvd has written the key
// again, so that no other member takes it away; etcd's is written here.
func (c *lockSession) repeated(key string) {
	if !c.isReference {
		return
	}
	testkit.Value(c.kv.Put(c.ctx, &pb.PutRequest{Key: []byte(key), IgnoreValue: true, IgnoreLease: true}))(c.t)
}

// keys writes down what lies under a prefix.
func (c *lockSession) keys(prefix string) []*mvccpb.KeyValue {
	r, err := c.kv.Range(c.ctx, &pb.RangeRequest{
		Key: []byte(prefix), RangeEnd: []byte(prefix[:len(prefix)-1] + "0"), SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_ASCEND,
	})
	testkit.Must(c.t, err)
	return r.Kvs
}

// settle waits until n keys lie under a prefix, and writes them down.
func (c *lockSession) settle(prefix string, n int) {
	c.t.Helper()
	testkit.Eventually(c.t, fmt.Sprint(n, " keys under ", prefix), func() bool { return len(c.keys(prefix)) == n })
	for _, kv := range c.keys(prefix) {
		c.record("%s = %q, lease %x, created at %d, modified at %d", kv.Key, kv.Value, kv.Lease, kv.CreateRevision, kv.ModRevision)
	}
}

// claiming makes a call that waits, and returns when its key is the nth under
// the prefix, with what hands over the answer.
func (c *lockSession) claiming(ctx context.Context, prefix string, n int, call func(context.Context) string) (answer func()) {
	done := make(chan string, 1)
	go func() { done <- call(ctx) }()
	c.settle(prefix, n)
	return func() {
		select {
		case line := <-done:
			c.record("%s", line)
		case <-c.ctx.Done():
			c.t.Error("a waiter has not been answered")
		}
	}
}

func (c *lockSession) locks() {
	lock := func(name string, lease int64) {
		r, err := c.lock.Lock(c.ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: lease})
		c.answer(fmt.Sprintf("lock %q for %x", name, lease), r.GetHeader(), string(r.GetKey()), err)
	}
	unlock := func(key string) {
		r, err := c.lock.Unlock(c.ctx, &v3lockpb.UnlockRequest{Key: []byte(key)})
		c.answer("unlock "+key, r.GetHeader(), "", err)
	}
	waiting := func(lease int64) func(context.Context) string {
		return func(ctx context.Context) string {
			r, err := c.lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("l"), Lease: lease})
			// The revision at which a waiter reads its key is a race in etcd.
			return fmt.Sprintf("lock for %x: %q %s %q", lease, r.GetKey(), status.Code(err), status.Convert(err).Message())
		}
	}
	for id := int64(0xa1); id <= 0xa5; id++ {
		c.grant(id)
	}
	lock("l", 0xa1)
	lock("l", 0xa1)
	c.repeated("l/a1")
	lock("l", 0xdead)
	lock("", 0xa1)
	lock("a/b", 0xa1)
	second := c.claiming(c.ctx, "l/", 2, waiting(0xa2))
	gone, cancel := context.WithCancel(c.ctx)
	third := c.claiming(gone, "l/", 3, waiting(0xa3))
	fourth := c.claiming(c.ctx, "l/", 4, waiting(0xa4))
	fifth := c.claiming(c.ctx, "l/", 5, waiting(0xa5))
	cancel()
	third()
	c.settle("l/", 4)
	testkit.Value(c.lease.LeaseRevoke(c.ctx, &pb.LeaseRevokeRequest{ID: 0xa4}))(c.t)
	c.settle("l/", 3)
	unlock("l/a1")
	second()
	unlock("l/a2")
	fifth()
	fourth() // in etcd it hears only now
	unlock("l/a5")
	unlock("l/a5")
	unlock("")
	c.settle("l/", 0)
}

func (c *lockSession) elections() {
	campaign := func(lease int64, value string) {
		r, err := c.election.Campaign(c.ctx, &v3electionpb.CampaignRequest{Name: []byte("e"), Lease: lease, Value: []byte(value)})
		l := r.GetLeader()
		c.answer(fmt.Sprintf("campaign of %x", lease), r.GetHeader(), fmt.Sprintf("%s %s %d %x", l.GetName(), l.GetKey(), l.GetRev(), l.GetLease()), err)
	}
	leader := func(name string) {
		r, err := c.election.Leader(c.ctx, &v3electionpb.LeaderRequest{Name: []byte(name)})
		c.answer("leader of "+name, r.GetHeader(), fmt.Sprintf("%s %s", r.GetKv().GetKey(), r.GetKv().GetValue()), err)
	}
	holding := func(lease int64) *v3electionpb.LeaderKey {
		key := fmt.Sprintf("e/%x", lease)
		for _, kv := range c.keys("e/") {
			if string(kv.Key) == key {
				return &v3electionpb.LeaderKey{Name: []byte("e"), Key: kv.Key, Rev: kv.CreateRevision, Lease: lease}
			}
		}
		c.t.Fatalf("no %s", key)
		return nil
	}
	proclaim := func(l *v3electionpb.LeaderKey, value string) {
		r, err := c.election.Proclaim(c.ctx, &v3electionpb.ProclaimRequest{Leader: l, Value: []byte(value)})
		c.answer("proclaim "+value, r.GetHeader(), "", err)
	}
	resign := func(l *v3electionpb.LeaderKey) {
		r, err := c.election.Resign(c.ctx, &v3electionpb.ResignRequest{Leader: l})
		c.answer("resign", r.GetHeader(), "", err)
	}
	for id := int64(0xb1); id <= 0xb3; id++ {
		c.grant(id)
	}
	leader("e")
	heard := c.observe("e")
	campaign(0xb1, "one")
	heard()
	leader("e")
	campaign(0xb1, "one")
	c.repeated("e/b1")
	heard()
	campaign(0xb1, "other")
	heard()
	campaign(0xdead, "x")
	first := holding(0xb1)
	proclaim(first, "news")
	heard()
	waiting := func(lease int64) func(context.Context) string {
		return func(ctx context.Context) string {
			r, err := c.election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("e"), Lease: lease, Value: fmt.Appendf(nil, "%x", lease)})
			return fmt.Sprintf("campaign of %x: %s at %d %s", lease, r.GetLeader().GetKey(), r.GetHeader().GetRevision(), status.Code(err))
		}
	}
	gone, cancel := context.WithCancel(c.ctx)
	second := c.claiming(gone, "e/", 2, waiting(0xb2))
	third := c.claiming(c.ctx, "e/", 3, waiting(0xb3))
	cancel()
	second()
	c.settle("e/", 2)
	leader("e")
	resign(first)
	third()
	heard()
	resign(first)
	proclaim(first, "late")
	leader("e")
	resign(holding(0xb3))
	leader("e")
}

// observe begins to observe; what it returns writes down what is heard next.
func (c *lockSession) observe(name string) (heard func()) {
	s := testkit.Value(c.election.Observe(c.ctx, &v3electionpb.LeaderRequest{Name: []byte(name)}))(c.t)
	return func() {
		r, err := s.Recv()
		c.answer("observe", r.GetHeader(), fmt.Sprintf("%s %s", r.GetKv().GetKey(), r.GetKv().GetValue()), err)
	}
}

func (c *lockSession) edgeCases() {
	c.grant(0xc1)
	for _, l := range []*v3electionpb.LeaderKey{
		nil,
		{},
		{Name: []byte("e"), Key: []byte("e/c1"), Rev: 1, Lease: 0xc1},
		{Name: []byte("e"), Key: []byte("e/c1"), Lease: 0xc1}, // a key that is not there was created at 0
		{Name: []byte("e"), Key: []byte("e/c2"), Lease: 0xdead},
	} {
		p, err := c.election.Proclaim(c.ctx, &v3electionpb.ProclaimRequest{Leader: l, Value: []byte("v")})
		c.answer(fmt.Sprintf("proclaim with %v", l), p.GetHeader(), "", err)
		r, err := c.election.Resign(c.ctx, &v3electionpb.ResignRequest{Leader: l})
		c.answer(fmt.Sprintf("resign with %v", l), r.GetHeader(), "", err)
	}
	// A caller without a lease gets one, of a minute.
	r, err := c.lock.Lock(c.ctx, &v3lockpb.LockRequest{Name: []byte("own")})
	c.answer("lock without a lease", r.GetHeader(), len(r.GetKey()) > len("own/"), err)
	for _, kv := range c.keys("own/") {
		ttl, err := c.lease.LeaseTimeToLive(c.ctx, &pb.LeaseTimeToLiveRequest{ID: kv.Lease})
		c.record("its key is its lease %v, of %d s (%v)", string(kv.Key) == fmt.Sprintf("own/%x", kv.Lease), ttl.GetGrantedTTL(), err)
	}
	// A call that has a deadline ends with it.
	for limit := 300 * time.Millisecond; limit < answerWithin; limit *= 4 { // a busy machine may not come to wait in time
		late, cancel := context.WithTimeout(c.ctx, limit)
		_, err = c.lock.Lock(late, &v3lockpb.LockRequest{Name: []byte("own"), Lease: 0xc1})
		cancel()
		if status.Code(err) == codes.DeadlineExceeded {
			break
		}
	}
	c.record("lock with a deadline: %s", status.Code(err))
	testkit.Eventually(c.t, "a waiter that is late goes", func() bool { return len(c.keys("own/")) == 1 })
}

// This differs from etcd, which keeps the lease that it has granted for the waiter.
func TestWaitersLeaveNoLeaseBehind(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{})
	conn := m.Dial()
	lock, leases := v3lockpb.NewLockClient(conn), pb.NewLeaseClient(conn)
	testkit.Value(lock.Lock(t.Context(), &v3lockpb.LockRequest{Name: []byte("l")}))(t)
	count := func() int {
		r := testkit.Value(leases.LeaseLeases(t.Context(), &pb.LeaseLeasesRequest{}))(t)
		return len(r.Leases)
	}
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() {
		_, err := lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("l")})
		ended <- err
	}()
	wait := func(n int) {
		t.Helper()
		testkit.Eventually(t, fmt.Sprint(n, " leases"), func() bool { return count() == n })
	}
	wait(2)
	cancel()
	if err := <-ended; err == nil {
		t.Error("a waiter that was cancelled has the lock")
	}
	wait(1)
}

// There are waiters on every member of a cluster.
func TestLockIsExclusiveAcrossMembers(t *testing.T) {
	oracle.AlsoViaProxy(t)
	oracle.AlsoViaLeasingProxy(t)
	t.Parallel()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.UnderTest(t)}, oracle.ClusterOptions{
		Size: 3, Args: []string{"--election-timeout=5000"}, // an election would end a call without an answer
	})
	ctx, cancel := context.WithTimeout(t.Context(), 5*oracle.SettleTimeout)
	defer cancel()
	const rounds = 5
	type turn struct{ member, round int }
	var holders atomic.Int32
	turns := make(chan turn, rounds*len(c.Members))
	done := make(chan error, len(c.Members))
	for i, m := range c.Members {
		lock := v3lockpb.NewLockClient(m.Dial())
		go func() {
			done <- func() error {
				for round := range rounds {
					r, err := lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("l")})
					if err != nil {
						return err
					}
					if n := holders.Add(1); n != 1 {
						return fmt.Errorf("%d hold the lock", n)
					}
					turns <- turn{i, round}
					holders.Add(-1)
					if _, err := lock.Unlock(ctx, &v3lockpb.UnlockRequest{Key: r.Key}); err != nil {
						return err
					}
				}
				return nil
			}()
		}()
	}
	for range c.Members {
		testkit.Must(t, <-done)
	}
	close(turns)
	next := map[int]int{}
	for one := range turns {
		if next[one.member] != one.round {
			t.Errorf("member %d has turn %d, want %d", one.member, one.round, next[one.member])
		}
		next[one.member]++
	}
}

// The observer is notified of an existing leader, and of the server's shutdown.
func TestElectionObserverGetsTheLastValue(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{})
	e := v3electionpb.NewElectionClient(m.Dial())
	testkit.Value(e.Campaign(t.Context(), &v3electionpb.CampaignRequest{Name: []byte("e"), Value: []byte("v")}))(t)
	s := testkit.Value(e.Observe(t.Context(), &v3electionpb.LeaderRequest{Name: []byte("e")}))(t)
	if r, err := s.Recv(); err != nil || string(r.Kv.Value) != "v" {
		t.Fatalf("heard %v, %v", r, err)
	}
	m.Stop()
	if _, err := s.Recv(); err == nil || errors.Is(err, io.EOF) {
		t.Errorf("the end of the server is %v", err)
	}
}
