package step

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/testkit"
)

const (
	longestGap     = 5 * time.Second  // for a write, including its retry
	faultTime      = 15 * time.Second // Within this time, a fault is reported and an abandoned lease expires.
	leaseTTL       = 5                // seconds
	renewedLease   = lease.ID(1)
	abandonedLease = lease.ID(2)
)

// fault is an impairment, and what is expected of a cluster that has it.
type fault struct {
	name   string
	stages stages
	// serves is true if an impaired member still serves its own clients. Only such a fault must be
	// survivable when it hits all members at once.
	serves bool
	// resigns is the reason why an impaired leader gives up leadership. If it is empty, the leader
	// stays unless it is deposed.
	resigns replica.ResignReason
	deposed bool
	// shows reports whether the condition of an impaired member shows the fault; nil if it need not.
	shows func(replica.Condition) bool
}

func faults() []fault {
	slowWAL := func(c replica.Condition) bool { return c.WAL.Slow }
	return []fault{
		{name: "wal-20ms", stages: stages{wal: 20 * time.Millisecond}, serves: true},
		{name: "wal-150ms", stages: stages{wal: 150 * time.Millisecond}, serves: true, shows: slowWAL},
		{name: "wal-1.6s", stages: stages{wal: 1600 * time.Millisecond}, serves: true, shows: slowWAL},
		{name: "wal-hung", stages: stages{wal: hung}, deposed: true, resigns: replica.ResignHungDisk, shows: func(c replica.Condition) bool { return c.WAL.Hung > 0 }},
		{name: "database-1.6s", stages: stages{database: 1600 * time.Millisecond}, serves: true, shows: func(c replica.Condition) bool { return c.Database.Slow }},
		{name: "database-hung", stages: stages{database: hung}, serves: true, resigns: replica.ResignHungDisk, shows: func(c replica.Condition) bool { return c.Database.Hung > 0 }},
		{name: "apply-300ms", stages: stages{apply: 300 * time.Millisecond}, serves: true},
		{name: "network-100ms", stages: stages{network: 100 * time.Millisecond}, serves: true},
		{name: "black-hole", stages: stages{blackHole: true}, resigns: replica.ResignCommitStalled},
		{name: "mute", stages: stages{mute: true}, deposed: true},
		{name: "deaf", stages: stages{deaf: true}, deposed: true},
	}
}

// Every fault hits the leader, a follower and all members, under steady writes.
func TestClientsMakeProgressUnderEveryFault(t *testing.T) {
	testkit.Slow(t)
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	for _, f := range faults() {
		for _, target := range []string{"leader", "follower", "all"} {
			run := &livenessRun{fault: f, target: target, random: rand.New(rand.NewPCG(random.Uint64(), 0))}
			t.Run(f.name+"/"+target, func(t *testing.T) {
				testkit.LongIf(t, target != "leader")
				t.Parallel()
				synctest.Test(t, run.run)
			})
		}
	}
}

// livenessRun is one fault in one cluster. The seed determines the cluster's size, load and timing.
type livenessRun struct {
	fault
	target string
	random *rand.Rand

	*timedCluster
	t        *testing.T
	impaired []*timedMember
	clients  sync.WaitGroup
}

func (r *livenessRun) run(t *testing.T) {
	r.t, r.timedCluster = t, startTimedCluster(t, 3+2*r.random.IntN(2))
	testkit.Eventually(t, "a leader is elected", func() bool { return r.leader() != nil })
	leader := r.leader()
	followers := slices.DeleteFunc(slices.Clone(r.members), func(m *timedMember) bool { return m == leader })
	r.impaired = map[string][]*timedMember{"leader": {leader}, "follower": followers[:1], "all": r.members}[r.target]
	healthy := followers[1]
	progress := r.serves || r.target != "all"

	ctx, stop := context.WithCancel(t.Context())
	defer r.clients.Wait()
	defer stop()
	r.grant(healthy, renewedLease)
	interval := time.Duration(40+r.random.IntN(40)) * time.Millisecond
	r.clients.Go(func() { r.writeSteadily(ctx, healthy, interval) })
	if progress {
		r.clients.Go(func() { r.renew(ctx, healthy) })
	}
	for _, m := range r.members {
		if progress && (r.serves || !slices.Contains(r.impaired, m)) {
			r.clients.Go(func() { r.writeInTurn(ctx, m) })
		}
	}
	time.Sleep(time.Second + time.Duration(r.random.IntN(4000))*time.Millisecond)

	r.grant(healthy, abandonedLease)
	term := leader.Status().Term
	r.impair(r.impaired, r.stages)
	began := time.Now()
	if r.serves {
		r.checkTimeToLive(leader)
	}
	time.Sleep(time.Until(began.Add(faultTime)))
	r.checkConditions()
	if _, exists := healthy.View().Leases.Lease(abandonedLease); exists && progress {
		t.Errorf("an abandoned lease of %d s still exists after %v", leaseTTL, time.Since(began))
	}
	r.checkLeader(leader, term)

	r.impair(r.impaired, stages{})
	time.Sleep(longestGap + time.Second)
	r.checkRecovered()
}

func (r *livenessRun) grant(at *timedMember, id lease.ID) {
	_, err := at.Propose(r.t.Context(), &state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: int64(id), TTL: leaseTTL}}, nil)
	testkit.Must(r.t, err)
}

func timedPut(ctx context.Context, at *timedMember, bytes int) error {
	_, err := at.Propose(ctx, &state.Request{Put: &pb.PutRequest{Key: fmt.Append(nil, at.id), Value: make([]byte, bytes)}}, nil)
	return err
}

// writeSteadily writes at a fixed rate, whatever the responses are, so that no member is ever idle.
func (r *livenessRun) writeSteadily(ctx context.Context, at *timedMember, interval time.Duration) {
	for i := 0; clock.Sleep(ctx, interval) == nil; i++ {
		bytes := 10
		if i%10 == 0 {
			bytes = 2 * mtu
		}
		r.clients.Go(func() { _ = timedPut(ctx, at, bytes) }) // writeInTurn checks the results
	}
}

// writeInTurn is a client that has no timeout of its own. It retries a write that was lost with the leader.
func (r *livenessRun) writeInTurn(ctx context.Context, at *timedMember) {
	for clock.Sleep(ctx, 500*time.Millisecond) == nil {
		began := time.Now()
		err := timedPut(ctx, at, 10)
		if !r.serves && errors.Is(err, replica.ErrTimeoutLeaderFailed) {
			err = timedPut(ctx, at, 10)
		}
		if took := time.Since(began); ctx.Err() == nil && (err != nil || took > longestGap) {
			r.t.Errorf("a write at member %d took %v: %v", at.id, took, err)
			return
		}
	}
}

// renew renews a lease every second. No disk may delay a renewal; an election may.
func (r *livenessRun) renew(ctx context.Context, at *timedMember) {
	limit := 800 * time.Millisecond
	if r.deposed {
		limit = longestGap
	}
	for clock.Sleep(ctx, time.Second) == nil {
		began := time.Now()
		_, err := at.api.Renew(ctx, renewedLease)
		if took := time.Since(began); ctx.Err() == nil && (err != nil || took > limit) {
			r.t.Errorf("a renewal took %v: %v", took, err)
			return
		}
	}
}

// checkTimeToLive asks a leader whose applier may never catch up with the commit index.
func (r *livenessRun) checkTimeToLive(leader *timedMember) {
	time.Sleep(500 * time.Millisecond)
	if _, err := leader.api.TimeToLiveLocal(r.t.Context(), renewedLease, false); err != nil {
		r.t.Errorf("time to live: %v", err)
	}
}

func (r *livenessRun) checkConditions() {
	for _, m := range r.members {
		c, impaired := m.Status().Condition, slices.Contains(r.impaired, m)
		outlier := impaired && r.target != "all" && r.stages.wal > 100*time.Millisecond
		if r.shows != nil && r.shows(c) != impaired || c.Outlier != outlier {
			r.t.Errorf("member %d, impaired: %v, has the condition %+v", m.id, impaired, c)
		}
	}
}

// checkLeader checks that leadership has moved if and only if the leader is stuck or cut off.
func (r *livenessRun) checkLeader(was *timedMember, term uint64) {
	is, resigned := r.leader(), was.Status().Condition.Resigned
	switch {
	case r.target == "all" && (r.deposed || r.stages.blackHole):
		// No other leader would do better, but the members cannot know that.
	case r.target == "leader" && (r.deposed || r.resigns != ""):
		if is == nil || is == was || resigned != r.resigns {
			r.t.Errorf("the impaired leader has the status %+v; want another leader, and the reason %q", was.Status(), r.resigns)
		}
	case is != was || was.Status().Term != term:
		r.t.Errorf("leadership has moved for no gain; the former leader has the status %+v", was.Status())
	}
}

func (r *livenessRun) checkRecovered() {
	for _, m := range r.members {
		testkit.Must(r.t, timedPut(r.t.Context(), m, 10))
		if c := m.Status().Condition; c.WAL.Slow || c.Database.Slow || c.WAL.Hung+c.Database.Hung+c.ApplyStalled+c.CommitStalled+c.NotReceiving > 0 {
			r.t.Errorf("member %d is healed and has the condition %+v", m.id, c)
		}
	}
}
