package robust

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
)

// A load is a set of concurrent clients, watchers and lease holders, with everything that they observed.
type load struct {
	// isolatedEtcd is the ID of an etcd member that is cut off from the others, or 0. If it was the
	// leader, it responds to lease renewals from its stale state until it steps down.
	isolatedEtcd atomic.Uint64

	*cluster
	begin time.Time
	stop  chan struct{} // closed when clients and lease holders are to end
	ended atomic.Bool
	last  atomic.Int64 // observers stop at this revision; 0 if it is not known yet
	acked [16]atomic.Int64

	streamsCtx    context.Context
	cancelStreams context.CancelFunc

	before  [groups][keysPerGroup]keyState // the keys when the load began
	mayMiss int64                          // revisions that an observer may miss because of compactions

	clients      []*client
	leaseHolders []*leaseHolder
	observers    []*observer // the first asks any member
	callers      sync.WaitGroup
	watchers     sync.WaitGroup
}

// load starts a load on the cluster. The test must stop it.
func (c *cluster) load() *load {
	c.t.Helper()
	return c.loadOf(clients, clientPause)
}

// loadOf is load with a given number of clients and average pause between their calls.
func (c *cluster) loadOf(clients int, pause time.Duration) *load {
	c.t.Helper()
	l := &load{cluster: c, begin: time.Now(), stop: make(chan struct{})}
	l.streamsCtx, l.cancelStreams = context.WithCancel(context.Background())
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	r, err := pb.NewKVClient(c.Dial(c.Up()[0])).Range(ctx, &pb.RangeRequest{Key: []byte(keySpace), RangeEnd: []byte("k0")},
		grpc.WaitForReady(true)) // on a busy machine the first connection may take its time
	testkit.Must(c.t, err)
	for _, kv := range r.Kvs {
		if group, i, ok := parseKey(kv.Key); ok {
			l.before[group][i] = keyState{string(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version}
		}
	}
	from := r.Header.Revision + 1
	random := func() *rand.Rand { return rand.New(rand.NewPCG(c.Uint64(), 0)) }
	for i := range clients {
		l.clients = append(l.clients, &client{Rand: random(), load: l, number: i, pause: pause, conns: connections{}})
	}
	for range leaseHolders {
		l.leaseHolders = append(l.leaseHolders, &leaseHolder{Rand: random(), load: l, conns: connections{}})
	}
	l.observers = append(l.observers, newObserver(l, random(), anyMember, from))
	for i := range c.Members {
		l.observers = append(l.observers, newObserver(l, random(), i, from))
	}
	for _, o := range l.observers {
		l.watchers.Go(o.run)
	}
	for _, one := range l.clients {
		l.callers.Go(one.run)
	}
	for _, one := range l.leaseHolders {
		l.callers.Go(one.run)
	}
	c.t.Cleanup(func() { // in case the test fails early
		l.end()
		l.last.CompareAndSwap(0, 1)
		l.cancelStreams()
		l.watchers.Wait()
	})
	return l
}

// now is the time since the load began.
func (l *load) now() time.Duration { return time.Since(l.begin) }

// stopped reports whether the clients should stop.
func (l *load) stopped() bool { return l.ended.Load() }

// sleep pauses, but not past the end.
func (l *load) sleep(pause time.Duration) {
	select {
	case <-l.stop:
	case <-time.After(pause):
	}
}

// watched reports whether an observer that has received the revision may stop.
func (l *load) watched(revision int64) bool {
	last := l.last.Load()
	return last > 0 && revision >= last
}

// acknowledged counts a write that a member acknowledged.
func (l *load) acknowledged(member int) { l.acked[member].Add(1) }

// waitWrites waits until each of the given members has acknowledged writes that began after this call.
func (l *load) waitWrites(members ...int) {
	l.t.Helper()
	const some = 2 + clients // more than can be in flight already
	var at [len(l.acked)]int64
	for i := range l.acked {
		at[i] = l.acked[i].Load()
	}
	testkit.Retry(l.t, fmt.Sprintf("writes go on through members %v", members), func(context.Context) error {
		for _, i := range members {
			if n := l.acked[i].Load() - at[i]; n < some {
				return fmt.Errorf("member %d has acknowledged %d", i, n)
			}
		}
		return nil
	})
}

// runFor lets the load run for a while.
func (l *load) runFor(d time.Duration) { l.sleep(d) }

// end stops the clients and lease holders, and waits for their last responses.
func (l *load) end() {
	if l.ended.CompareAndSwap(false, true) {
		close(l.stop)
	}
	l.callers.Wait()
}

// finish stops the load and checks its history. The cluster must have recovered.
func (l *load) finish() {
	l.t.Helper()
	l.checkHistory(l.drain())
}

// drain ends the load, checks that the members agree on their hash, waits for the
// observers, and returns the last revision.
func (l *load) drain() int64 {
	l.t.Helper()
	l.end()
	which := l.Up()
	for _, i := range which {
		l.WaitServing(i)
	}
	l.waitLeasesExpire(which[0])
	revision := l.CheckHashes()
	l.last.Store(revision)
	l.cancelStreams()
	done := make(chan struct{})
	go func() {
		l.watchers.Wait()
		close(done)
	}()
	select {
	case <-done:
	case <-time.After(recoveryTimeout):
		l.last.Store(1)
		<-done
	}
	return revision
}

// streams returns the context of the observers' streams. Streams that are open when the load ends are
// canceled, so that every observer checks whether it is done.
func (l *load) streams() context.Context {
	if l.last.Load() > 0 {
		return context.Background()
	}
	return l.streamsCtx
}

// waitLeasesExpire waits until no key with a lease remains.
func (l *load) waitLeasesExpire(member int) {
	l.t.Helper()
	conn := l.Dial(member)
	defer conn.Close()
	testkit.Retry(l.t, "leases lapse", func(ctx context.Context) error {
		r, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{
			Key: []byte(leaseSpace), RangeEnd: []byte("lease0"), CountOnly: true,
		})
		if err == nil && r.Count > 0 {
			return fmt.Errorf("%d keys with a lease are left", r.Count)
		}
		return err
	})
}
