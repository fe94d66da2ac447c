package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

// Names of metrics of clusters.
const (
	failOver    = "fail_over_p50_us" // from the kill to the next acknowledged put
	failOverMax = "fail_over_max_us"
	caughtUp    = "catch_up_s" // from the learner's start until it serves the last key
)

// clusterStage is the setting of a cluster workload. The process of its stage is the leader, and the others are the
// followers.
type clusterStage struct {
	stage
	cluster *cluster
	dir     string // for more members
	options options
}

// clusterWorkload is one row of the table for clusters.
type clusterWorkload struct {
	name string
	run  func(ctx context.Context, cs *clusterStage) (metrics, error)
}

// clusterWorkloads returns the workloads in the order in which they run on one cluster. The learner comes last,
// because it leaves much data.
func clusterWorkloads() []clusterWorkload {
	linear := func(c caller) op { return getOp(c, false) }
	return []clusterWorkload{
		withAllocations(spread("put3", 64, 9, (*clusterStage).servers, putOp)),
		spread("put3x512", 512, 24, (*clusterStage).servers, putOp),
		spread("get3", 64, 8, func(cs *clusterStage) []*process { return cs.others }, linear),
		{calmName3, watchCalm3},
		{"failover", failOvers},
		{"learner", catchUp},
	}
}

// servers are all members, the leader first.
func (cs *clusterStage) servers() []*process { return cs.stage.servers() }

// spread returns a workload whose callers share connections to some members.
func spread(name string, count, conns int, to func(cs *clusterStage) []*process, build func(c caller) op) clusterWorkload {
	return clusterWorkload{name, func(ctx context.Context, cs *clusterStage) (metrics, error) {
		all, closeAll, err := dialAll(to(cs), conns)
		if err != nil {
			return nil, err
		}
		defer closeAll()
		return cs.callers(ctx, name, all, count, build)
	}}
}

// withAllocations returns the workload with the members' allocations among its results.
func withAllocations(w clusterWorkload) clusterWorkload {
	return clusterWorkload{w.name, func(ctx context.Context, cs *clusterStage) (metrics, error) {
		counting := *cs
		counting.countsAllocations = true
		return w.run(ctx, &counting)
	}}
}

// failOvers repeatedly kills the current leader.
func failOvers(ctx context.Context, cs *clusterStage) (metrics, error) {
	var gaps []int64
	for range cs.options.kills {
		lead, followers, err := cs.cluster.leader(ctx)
		if err != nil {
			return nil, err
		}
		gap, err := killOne(ctx, lead, followers)
		if err != nil {
			return nil, err
		}
		gaps = append(gaps, int64(gap))
		if err := lead.launch(cs.cluster.profiling); err != nil {
			return nil, err
		}
		if err := cs.cluster.ready(ctx); err != nil {
			return nil, err
		}
		// The remaining work of the restart must not affect the next measurement.
		if err := clock.Sleep(ctx, time.Second); err != nil {
			return nil, err
		}
	}
	slices.Sort(gaps)
	return metrics{
		"ops":       float64(len(gaps)),
		failOver:    micros(time.Duration(harness.Percentile(gaps, 50))),
		failOverMax: micros(time.Duration(gaps[len(gaps)-1])),
	}, nil
}

// killOne kills the leader and returns how long no put was acknowledged.
func killOne(ctx context.Context, lead *process, followers []*process) (time.Duration, error) {
	conns, closeAll, err := dialAll(followers, len(followers))
	if err != nil {
		return 0, err
	}
	defer closeAll()
	put := func(ctx context.Context, conn *grpc.ClientConn) error {
		return conn.Invoke(ctx, methodPut, &request{appendPut(nil, small.key(0), small.value(0))}, &reply{})
	}
	for _, conn := range conns { // connected before the clock runs
		if err := put(ctx, conn); err != nil {
			return 0, err
		}
	}
	at := time.Now()
	lead.Kill()
	gap, err := firstOf(ctx, 5*time.Millisecond, len(conns), func(ctx context.Context, i int) error {
		return put(ctx, conns[i])
	})
	return gap.Sub(at), err
}

// firstOf starts an attempt on each of n targets at every interval, without waiting for earlier attempts, so that
// one that hangs cannot hide another's success. It returns the time of the first success, and gives up after a
// minute.
func firstOf(ctx context.Context, every time.Duration, n int, try func(ctx context.Context, i int) error) (time.Time, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	var tries sync.WaitGroup
	defer tries.Wait()
	defer cancel()
	done := make(chan time.Time, 1)
	ticks := time.NewTicker(every)
	defer ticks.Stop()
	for {
		for i := range n {
			tries.Go(func() {
				if try(ctx, i) != nil {
					return
				}
				select {
				case done <- time.Now():
				default: // another was first
				}
			})
		}
		select {
		case at := <-done:
			return at, nil
		case <-ctx.Done():
			return time.Time{}, fmt.Errorf("nothing succeeded: %w", ctx.Err())
		case <-ticks.C:
		}
	}
}

// learnerSpace is the data that a learner catches up.
func learnerSpace(mib int) space {
	const value = 1 << 10
	return space{prefix: "/registry/secrets/learner/secret-", n: mib << 20 / value, bytes: value}
}

// Puts while a learner catches up.
const (
	backgroundCallers = 16
	backgroundPerS    = 320 // in total; low enough not to saturate the machine
)

// catchUp fills the cluster and lets a new learner join it.
func catchUp(ctx context.Context, cs *clusterStage) (metrics, error) {
	keys := learnerSpace(cs.options.learnerMB)
	if err := fill(ctx, cs.process.addr, keys); err != nil {
		return nil, err
	}
	// More entries than a leader keeps in its log: the learner needs a snapshot.
	if err := putSome(ctx, cs.process.addr, keys, tailPuts); err != nil {
		return nil, err
	}
	if err := clock.Sleep(ctx, cs.options.settle); err != nil {
		return nil, err
	}
	p, err := cs.process.newLearner(cs.dir)
	if err != nil {
		return nil, err
	}
	if err := addLearner(ctx, cs.process, p); err != nil {
		return nil, err
	}
	conns, closeAll, err := dialAll(cs.servers(), backgroundCallers)
	if err != nil {
		return nil, err
	}
	defer closeAll()
	before, err := usageOfAll(cs.servers())
	if err != nil {
		return nil, err
	}
	if err := p.launch(false); err != nil {
		return nil, err
	}
	defer p.Kill()
	var wall time.Duration
	latencies, err := withBackgroundLoad(ctx, conns, cs.seed, putOp, func(ctx context.Context) (err error) {
		wall, err = p.serves(ctx, keys)
		return err
	})
	if err != nil {
		return nil, err
	}
	after, err := usageOfAll(append(cs.servers(), p))
	if err != nil {
		return nil, err
	}
	return metrics{
		"ops":            float64(len(latencies)),
		caughtUp:         wall.Seconds(),
		"catch_up_cpu_s": (after.CPU - before.CPU).Seconds(),
		latencyMedian:    micros(time.Duration(harness.Percentile(latencies, 50))),
		latencyTail:      micros(time.Duration(harness.Percentile(latencies, 99))),
	}, nil
}

// addLearner adds the process as a learner. It retries for a while, because members that have just connected reject
// membership changes.
func addLearner(ctx context.Context, lead, p *process) error {
	conn, err := dial(lead.addr)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	add := request{appendAddLearner(nil, p.PeerURL)}
	for try := 0; ; try++ {
		err := conn.Invoke(ctx, methodMemberAdd, &add, &reply{})
		if err == nil {
			return nil
		}
		if try == 30 {
			return fmt.Errorf("add a learner: %w", err)
		}
		if err := clock.Sleep(ctx, time.Second); err != nil {
			return err
		}
	}
}

// serves waits until a learner has the last key of the space, checks that it
// has all, and returns the time since its start until the first.
func (p *process) serves(ctx context.Context, keys space) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, longTimeout)
	defer cancel()
	conn, err := dial(p.addr)
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close() }()
	last := request{appendRange(nil, keys.key(keys.n-1), nil, 0, true)}
	out := reply{keep: true}
	wall, err := p.await(ctx, 5*time.Millisecond, func(ctx context.Context) error {
		err := conn.Invoke(ctx, methodRange, &last, &out)
		if err == nil && out.n < keys.bytes {
			return errors.New("the learner has not caught up")
		}
		return err
	})
	if err != nil {
		return 0, err
	}
	return wall, p.complete(ctx, conn, keys, out.body)
}

// complete checks the last key's answer and the number of keys.
func (p *process) complete(ctx context.Context, conn *grpc.ClientConn, keys space, last []byte) error {
	if err := checkGet(last, keys, keys.n-1); err != nil {
		return err
	}
	out := reply{keep: true}
	count := request{appendInt(appendCount(nil, []byte(keys.prefix), keys.end()), 7, 1)} // serializable
	if err := conn.Invoke(ctx, methodRange, &count, &out); err != nil {
		return err
	}
	var r pb.RangeResponse
	if err := proto.Unmarshal(out.body, &r); err != nil {
		return err
	}
	if r.Count != int64(keys.n) {
		return fmt.Errorf("the learner has %d keys of %d", r.Count, keys.n)
	}
	return nil
}

// withBackgroundLoad is withLoad at the usual rate, with one caller on each connection.
func withBackgroundLoad(ctx context.Context, conns []*grpc.ClientConn, seed uint64, build func(c caller) op, f func(ctx context.Context) error) ([]int64, error) {
	ops := make([]op, len(conns))
	for i, conn := range conns {
		ops[i] = build(caller{conn: conn, id: i, seed: seed})
	}
	return withLoad(ctx, backgroundPerS, ops, f)
}

// withLoad calls the operations in turn at a steady total rate. It calls f once the first operation has begun,
// stops when f returns, and returns the sorted latencies. Each counts from when the operation was due: one
// that waits for the one before it is late too.
func withLoad(ctx context.Context, perSecond int, ops []op, f func(ctx context.Context) error) ([]int64, error) {
	running, stop := context.WithCancel(ctx)
	begun, begin := context.WithCancel(ctx)
	defer begin()
	var (
		callers sync.WaitGroup
		each    = make([][]int64, len(ops))
		faults  = make([]error, len(ops))
		every   = time.Second * time.Duration(len(ops)) / time.Duration(perSecond)
		start   = time.Now()
	)
	for i, do := range ops {
		offset := every * time.Duration(i) / time.Duration(len(ops))
		callers.Go(func() {
			each[i], faults[i] = paced(running, start.Add(offset), every, func() error {
				begin()
				return do(ctx)
			})
		})
	}
	<-begun.Done()
	err := f(ctx)
	stop()
	callers.Wait()
	for _, fault := range faults {
		if err == nil {
			err = fault
		}
	}
	latencies := slices.Concat(each...)
	slices.Sort(latencies)
	return latencies, err
}

// paced does f at first and then at every interval, one after the other,
// until ctx ends, and returns how long after it was due each was done.
func paced(ctx context.Context, first time.Time, every time.Duration, f func() error) ([]int64, error) {
	var took []int64
	for due := first; ; due = due.Add(every) {
		if clock.Sleep(ctx, time.Until(due)) != nil {
			return took, nil
		}
		if err := f(); err != nil {
			return took, err
		}
		took = append(took, int64(time.Since(due)))
	}
}
