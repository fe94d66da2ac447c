package compat

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func mustSession(t *testing.T, c *clientv3.Client, opts ...concurrency.SessionOption) *concurrency.Session {
	t.Helper()
	s := testkit.Value(concurrency.NewSession(c, append([]concurrency.SessionOption{concurrency.WithTTL(60)}, opts...)...))(t)
	t.Cleanup(s.Orphan)
	return s
}

func TestClientElectionsLocksAndTransactionsWork(t *testing.T) {
	oracle.AlsoViaProxy(t)
	oracle.AlsoViaLeasingProxy(t)
	t.Parallel()
	shared := oracle.StartCluster(t, []oracle.Binary{oracle.UnderTest(t)}, oracle.ClusterOptions{})
	// This does not run in parallel: other cases read a key and watch from the response's revision, which
	// must not be compacted in between.
	t.Run("an observer hears of a leader behind a compaction", func(t *testing.T) { electionCompacted(t, shared) })
	for _, c := range []struct {
		name string
		run  func(*testing.T, *oracle.Cluster)
	}{
		{"one at a time is elected, and observers hear of each", electionsInTurn},
		{"an election passes on when its leader's lease ends", electionFailover},
		{"a session that campaigns again is elected with its new value", electionAgain},
		{"an election under a prefix of a key of others", electionOnPrefix},
		{"an election is resumed", electionResumed},
		{"a mutex excludes across members", mutexExcludes},
		{"a mutex is tried", mutexTried},
		{"a mutex is released once", mutexReleasedOnce},
		{"a mutex is locked again by its session", mutexAgain},
		{"a waiter whose session ends does not get the mutex", mutexSessionEnds},
		{"waiters wait for the holder of now", mutexWaitsForHolder},
		{"a session ends with its lease", sessionEnds},
		{"conflicting transactions keep the sum", stmConflict},
		{"a transaction puts a new key", stmPutsNew},
		{"a transaction is aborted", stmAborted},
		{"transactions of all kinds are serializable", stmSerialize},
		{"a transaction sees a deletion", stmSeesDeletion},
		{"a snapshot transaction detects another's put", stmSnapshotPut},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			c.run(t, shared)
		})
	}
}

func electionsInTurn(t *testing.T, shared *oracle.Cluster) {
	const candidates, observers = 3, 3
	heard := make(chan string, candidates*observers)
	ctx := testContext(t)
	for i := range observers {
		e := concurrency.NewElection(mustSession(t, shared.Client(t, i)), "turn")
		ch := e.Observe(ctx)
		go func() {
			for r := range ch {
				heard <- fmt.Sprintf("%d %s", i, r.Kvs[0].Value)
			}
		}()
	}
	var leads atomic.Int32
	elected := make(chan *concurrency.Election, candidates)
	for i := range candidates {
		e := concurrency.NewElection(mustSession(t, shared.Client(t, i)), "turn")
		go func() {
			if err := e.Campaign(ctx, strconv.Itoa(i)); err != nil {
				t.Error(err)
			}
			elected <- e
		}()
	}
	for range candidates {
		e := <-elected
		if n := leads.Add(1); n != 1 {
			t.Errorf("%d lead at once", n)
		}
		r, err := e.Leader(ctx)
		if err != nil || string(r.Kvs[0].Key) != e.Key() || r.Kvs[0].CreateRevision != e.Rev() {
			t.Errorf("the leader is %v, want %s (%v)", r, e.Key(), err)
			break
		}
		seen := map[string]bool{}
		for len(seen) < observers {
			select {
			case line := <-heard:
				if strings.HasSuffix(line, " "+string(r.Kvs[0].Value)) {
					seen[line] = true
				}
			case <-ctx.Done():
				t.Fatalf("of %s heard %v", r.Kvs[0].Value, seen)
			}
		}
		leads.Add(-1)
		if err := e.Resign(ctx); err != nil {
			t.Error(err)
		}
	}
}

func electionFailover(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	first := mustSession(t, shared.Client(t, 0))
	e := concurrency.NewElection(first, "failover")
	testkit.Must(t, e.Campaign(ctx, "foo"))
	r, ok := <-e.Observe(ctx)
	if !ok || string(r.Kvs[0].Value) != "foo" {
		t.Fatalf("heard %v", r)
	}
	next := make(chan error, 1)
	second := concurrency.NewElection(mustSession(t, shared.Client(t, 1)), "failover")
	go func() { next <- second.Campaign(ctx, "bar") }()
	testkit.Must(t, first.Close())
	testkit.Must(t, <-next)
	if r, ok := <-second.Observe(ctx); !ok || string(r.Kvs[0].Value) != "bar" {
		t.Errorf("heard %v", r)
	}
}

func electionAgain(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	s := mustSession(t, shared.Client(t, 0))
	one, two := concurrency.NewElection(s, "again"), concurrency.NewElection(s, "again")
	testkit.Must(t, one.Campaign(ctx, "foo"))
	watching, stop := context.WithCancel(ctx)
	defer stop()
	r := <-one.Observe(watching)
	if string(r.Kvs[0].Value) != "foo" {
		t.Errorf("heard %v", r)
	}
	testkit.Must(t, two.Campaign(ctx, "bar"))
	if r := <-two.Observe(ctx); string(r.Kvs[0].Value) != "bar" {
		t.Errorf("heard %v", r)
	}
}

func electionOnPrefix(t *testing.T, shared *oracle.Cluster) {
	c := shared.Client(t, 0)
	mustPut(t, c, "onprefix", "")
	if err := concurrency.NewElection(mustSession(t, c), "onprefi").Campaign(testContext(t), "v"); err != nil {
		t.Error(err)
	}
}

func electionResumed(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	s := mustSession(t, shared.Client(t, 0))
	first := concurrency.NewElection(s, "resumed")
	testkit.Must(t, first.Campaign(ctx, "candidate1"))
	leader := testkit.Value(first.Leader(ctx))(t)
	again := concurrency.ResumeElection(s, "resumed/", string(leader.Kvs[0].Key), leader.Kvs[0].CreateRevision)
	heard := again.Observe(ctx)
	if r := <-heard; string(r.Kvs[0].Value) != "candidate1" {
		t.Errorf("heard %v", r)
	}
	testkit.Must(t, again.Proclaim(ctx, "candidate2"))
	r := <-heard
	if string(r.Kvs[0].Value) != "candidate2" || r.Kvs[0].CreateRevision != leader.Kvs[0].CreateRevision {
		t.Errorf("heard %v", r)
	}
	if err := again.Resign(ctx); err != nil {
		t.Error(err)
	}
	if _, err := again.Leader(ctx); !errors.Is(err, concurrency.ErrElectionNoLeader) {
		t.Errorf("after resigning: %v", err)
	}
}

func electionCompacted(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	c := shared.Client(t, 0)
	s := mustSession(t, c)
	e := concurrency.NewElection(s, "compacted")
	testkit.Must(t, e.Campaign(ctx, "abc"))
	r := mustPut(t, c, "compacted-by", "x")
	if _, err := c.Compact(ctx, r.Header.Revision); err != nil && !strings.Contains(err.Error(), "compacted") {
		t.Fatal(err)
	}
	if r, ok := <-e.Observe(ctx); !ok || string(r.Kvs[0].Value) != "abc" {
		t.Errorf("heard %v", r)
	}
}

func mutexExcludes(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	var held atomic.Int32
	for _, err := range concurrently(9, func(i int) error {
		m := concurrency.NewMutex(mustSession(t, shared.Client(t, i%3)), "mutex")
		if err := m.Lock(ctx); err != nil {
			return err
		}
		if n := held.Add(1); n != 1 {
			return fmt.Errorf("%d hold the mutex", n)
		}
		r, err := shared.Client(t, i%3).Txn(ctx).If(m.IsOwner()).Commit()
		if err != nil || !r.Succeeded {
			return fmt.Errorf("the owner is not: %w", err)
		}
		held.Add(-1)
		return m.Unlock(ctx)
	}) {
		if err != nil {
			t.Error(err)
		}
	}
}

func mutexTried(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	got := atomic.Int32{}
	for _, err := range concurrently(6, func(i int) error {
		err := concurrency.NewMutex(mustSession(t, shared.Client(t, i%3)), "tried").TryLock(ctx)
		if err == nil {
			got.Add(1)
		}
		if errors.Is(err, concurrency.ErrLocked) {
			return nil
		}
		return err
	}) {
		if err != nil {
			t.Error(err)
		}
	}
	if got.Load() != 1 {
		t.Errorf("%d have got it", got.Load())
	}
}

func mutexReleasedOnce(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	m := concurrency.NewMutex(mustSession(t, shared.Client(t, 0)), "once")
	if err := m.Unlock(ctx); !errors.Is(err, concurrency.ErrLockReleased) {
		t.Errorf("before it is locked: %v", err)
	}
	testkit.Must(t, m.Lock(ctx))
	if err := m.Unlock(ctx); err != nil {
		t.Error(err)
	}
	if err := m.Unlock(ctx); !errors.Is(err, concurrency.ErrLockReleased) {
		t.Errorf("the second time: %v", err)
	}
}

func mutexAgain(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	s := mustSession(t, shared.Client(t, 1))
	testkit.Must(t, concurrency.NewMutex(s, "relock").Lock(ctx))
	if err := concurrency.NewMutex(s, "relock").Lock(ctx); err != nil {
		t.Error(err)
	}
}

func mutexSessionEnds(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	holder := concurrency.NewMutex(mustSession(t, shared.Client(t, 0)), "expires")
	testkit.Must(t, holder.Lock(ctx))
	c := shared.Client(t, 1)
	s := mustSession(t, c)
	waiter := concurrency.NewMutex(s, "expires")
	ended := make(chan error, 1)
	go func() { ended <- waiter.Lock(ctx) }()
	testkit.Eventually(t, "the waiter's key", func() bool {
		r, err := c.Get(ctx, "expires/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		return err == nil && r.Count == 2
	})
	testkit.Must(t, s.Close())
	testkit.Must(t, holder.Unlock(ctx))
	if err := <-ended; !errors.Is(err, concurrency.ErrSessionExpired) {
		t.Errorf("the waiter ends with %v", err)
	}
}

func mutexWaitsForHolder(t *testing.T, shared *oracle.Cluster) {
	ctx := testContext(t)
	c := shared.Client(t, 0)
	holding := mustSession(t, c)
	holder := concurrency.NewMutex(holding, "holder")
	testkit.Must(t, holder.Lock(ctx))
	waiter := concurrency.NewMutex(mustSession(t, shared.Client(t, 2)), "holder")
	got := make(chan error, 1)
	go func() { got <- waiter.Lock(ctx) }()
	testkit.Eventually(t, "the waiter's key", func() bool {
		r, err := c.Get(ctx, "holder/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		return err == nil && r.Count == 2
	})
	select {
	case err := <-got:
		t.Fatalf("the waiter does not wait: %v", err)
	default:
	}
	testkit.Must(t, holding.Close()) // the lease takes the key with it
	if err := <-got; err != nil {
		t.Error(err)
	}
}

func sessionEnds(t *testing.T, shared *oracle.Cluster) {
	c := shared.Client(t, 0)
	s := mustSession(t, c, concurrency.WithTTL(3))                                                               // it hears of its end when it next renews
	if _, err := c.Revoke(testContext(t), s.Lease()); err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) { // it has already ended
		t.Fatal(err)
	}
	select {
	case <-s.Done():
	case <-testContext(t).Done():
		t.Error("the session does not end")
	}
	// One that takes over another's lease keeps it.
	grant := testkit.Value(c.Grant(testContext(t), 60))(t)
	if s := mustSession(t, c, concurrency.WithLease(grant.ID)); s.Lease() != grant.ID {
		t.Errorf("the session's lease is %x", s.Lease())
	}
}

func stmConflict(t *testing.T, shared *oracle.Cluster) {
	c := shared.Client(t, 0)
	const keys, each = 5, 100
	key := func(i int) string { return fmt.Sprintf("stm/%d", i) }
	for i := range keys {
		mustPut(t, c, key(i), strconv.Itoa(each))
	}
	for _, err := range concurrently(keys*2, func(i int) error {
		rng := rand.New(rand.NewPCG(1, uint64(i)))
		from, to := key(i%keys), key(rng.IntN(keys))
		if from == to {
			return nil
		}
		_, err := concurrency.NewSTM(shared.Client(t, i%3), func(s concurrency.STM) error {
			a, errA := strconv.Atoi(s.Get(from))
			b, errB := strconv.Atoi(s.Get(to))
			part := rng.IntN(a + 1)
			s.Put(from, strconv.Itoa(a-part))
			s.Put(to, strconv.Itoa(b+part))
			return errors.Join(errA, errB)
		})
		return err
	}) {
		if err != nil {
			t.Error(err)
		}
	}
	sum := 0
	for i := range keys {
		r := testkit.Value(c.Get(testContext(t), key(i)))(t)
		n := testkit.Value(strconv.Atoi(string(r.Kvs[0].Value)))(t)
		sum += n
	}
	if sum != keys*each {
		t.Errorf("the sum is %d, want %d", sum, keys*each)
	}
}

func stmPutsNew(t *testing.T, shared *oracle.Cluster) {
	c := shared.Client(t, 0)
	testkit.Value(concurrency.NewSTM(c, func(s concurrency.STM) error { s.Put("stm-new", "bar"); return nil }))(t)
	wantValue(t, c, "stm-new", "bar")
}

func stmAborted(t *testing.T, shared *oracle.Cluster) {
	c := shared.Client(t, 0)
	ctx, cancel := context.WithCancel(testContext(t))
	_, err := concurrency.NewSTM(c, func(s concurrency.STM) error {
		s.Put("stm-abort", "baz")
		cancel()
		s.Put("stm-abort", "bap")
		return nil
	}, concurrency.WithAbortContext(ctx))
	if err == nil {
		t.Error("a transaction whose context has ended is committed")
	}
	wantValue(t, c, "stm-abort", "")
}

func stmSerialize(t *testing.T, shared *oracle.Cluster) {
	for _, level := range []concurrency.Isolation{concurrency.SerializableSnapshot, concurrency.Serializable} {
		c := shared.Client(t, 0)
		keys := []string{fmt.Sprintf("ser%d/a", level), fmt.Sprintf("ser%d/b", level), fmt.Sprintf("ser%d/c", level)}
		ctx, stop := context.WithCancel(testContext(t))
		wrote := make(chan error, 1)
		go func() {
			for i := 0; ; i++ {
				var ops []clientv3.Op
				for _, k := range keys {
					ops = append(ops, clientv3.OpPut(k, strconv.Itoa(i)))
				}
				if _, err := c.Txn(ctx).Then(ops...).Commit(); err != nil {
					wrote <- ctx.Err()
					return
				}
			}
		}()
		for _, err := range concurrently(3, func(i int) error {
			for range 5 {
				same := true
				_, err := concurrency.NewSTM(shared.Client(t, i), func(s concurrency.STM) error {
					first := s.Get(keys[0])
					same = s.Get(keys[1]) == first && s.Get(keys[2]) == first
					return nil
				}, concurrency.WithIsolation(level), concurrency.WithPrefetch(keys...))
				if err != nil {
					return err
				}
				if !same {
					return errors.New("it has seen half of a write")
				}
			}
			return nil
		}) {
			if err != nil {
				t.Error(err)
			}
		}
		stop()
		if err := <-wrote; err == nil {
			t.Error("the writer failed before it was stopped")
		}
	}
}

func stmSeesDeletion(t *testing.T, shared *oracle.Cluster) {
	c := shared.Client(t, 0)
	mustPut(t, c, "stm-del", "bar")
	// Repeatable reads are serializable: that member may not have the key yet, and
	// then the deletion changes nothing of what was read.
	wantValue(t, shared.Client(t, 1), "stm-del", "bar")
	tries := 0
	_, err := concurrency.NewSTM(shared.Client(t, 1), func(s concurrency.STM) error {
		tries++
		s.Get("stm-del")
		if tries == 1 {
			if _, err := c.Delete(testContext(t), "stm-del"); err != nil {
				return err
			}
		}
		s.Put("stm-del2", "baz")
		return nil
	}, concurrency.WithIsolation(concurrency.RepeatableReads))
	testkit.Must(t, err)
	if tries < 2 {
		t.Errorf("it was tried %d times", tries)
	}
	wantValue(t, c, "stm-del2", "baz")
}

func stmSnapshotPut(t *testing.T, shared *oracle.Cluster) {
	c := shared.Client(t, 0)
	mustPut(t, c, "stm-snap", "")
	mustPut(t, c, "stm-snap", "")
	tries := 0
	_, err := concurrency.NewSTM(shared.Client(t, 2), func(s concurrency.STM) error {
		tries++
		s.Get("stm-snap")
		if tries == 1 {
			if _, err := c.Put(testContext(t), "stm-snap", "other"); err != nil {
				return err
			}
		}
		s.Put("stm-snap", "mine")
		return nil
	}, concurrency.WithIsolation(concurrency.SerializableSnapshot))
	if err != nil || tries != 2 {
		t.Errorf("%v after %d tries", err, tries)
	}
	r, err := c.Get(testContext(t), "stm-snap")
	if err != nil || string(r.Kvs[0].Value) != "mine" || r.Kvs[0].Version != 4 {
		t.Errorf("got %v, %v", r, err)
	}
}
