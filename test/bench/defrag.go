package main

import (
	"context"
	"fmt"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

const defragName = "defrag"

// longTimeout is how long a compaction or a copy of the largest store may take.
const longTimeout = 20 * time.Minute

// Names of metrics of a defragmentation.
const (
	idleTail      = "idle_p99_us"
	tailOfIdle    = "p99_of_idle"         // p99 while it is defragmented, over p99 while idle
	compactOfIdle = "compact_p99_of_idle" // the same of a compaction
	compactWall   = "compact_s"
	defragWall    = "defrag_s"
)

// idlePerMiB makes the measurement of the idle store about as long as its defragmentation, so that rare events such
// as a GC cycle affect both or neither.
const idlePerMiB = 45 * time.Millisecond

// defragSpace is the store that is defragmented. All of it is copied, whether
// there is anything to gain or not.
func defragSpace(mib int) space {
	s := learnerSpace(mib)
	s.prefix = "/registry/secrets/defrag/secret-"
	return s
}

// defrags measures each subject in turn, on a store of its own.
func (b *benchmark) defrags(ctx context.Context) error {
	for round := 1; round <= b.options.rounds; round++ {
		for _, sub := range b.results.Subjects {
			m, err := b.defrag(ctx, round, sub)
			if err := b.record(ctx, measurement{defragName, sub.Name, round, m, ""}, err); err != nil {
				return err
			}
		}
	}
	return nil
}

// defrag fills a new server and puts at a steady rate, before and then during a defragmentation.
func (b *benchmark) defrag(ctx context.Context, round int, sub *subject) (metrics, error) {
	dir, err := os.MkdirTemp(b.dir, "defrag-"+sub.Name+"-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	p, err := sub.serve(ctx, dir, b.options.profile != "")
	if err != nil {
		return nil, err
	}
	defer p.Kill()
	keys := defragSpace(b.options.defragMB)
	if err := fill(ctx, p.addr, keys); err != nil {
		return nil, err
	}
	keys.n /= b.options.pastOf // These keys get old revisions for the compaction to remove.
	if err := fill(ctx, p.addr, keys); err != nil {
		return nil, err
	}
	if err := clock.Sleep(ctx, b.options.settle); err != nil {
		return nil, err
	}
	idle := max(b.options.duration, idlePerMiB*time.Duration(b.options.defragMB))
	m, err := p.defragment(ctx, idle, uint64(round), b.profiler(round))
	if err != nil {
		return nil, err
	}
	_, err = p.stop()
	return m, err
}

// defragment compares puts on an idle server with those during a compaction, and
// those during one defragmentation.
func (p *process) defragment(ctx context.Context, idle time.Duration, seed uint64, profile profiler) (metrics, error) {
	conns, closeAll, err := dialAll([]*process{p}, backgroundCallers)
	if err != nil {
		return nil, err
	}
	defer closeAll()
	plain, err := dialPlain(p.addr)
	if err != nil {
		return nil, err
	}
	defer plain.Close()
	alone, err := withBackgroundLoad(ctx, conns, seed, putDespiteTimeouts, func(ctx context.Context) error { return clock.Sleep(ctx, idle) })
	if err != nil {
		return nil, fmt.Errorf("idle: %w", err)
	}
	var compacted time.Duration
	compacting, err := withBackgroundLoad(ctx, conns, seed+2, putDespiteTimeouts, func(ctx context.Context) (err error) {
		compacted, err = compactOnce(ctx, plain)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("while it compacts: %w", err)
	}
	before, err := harness.UsageOf(p.Pid())
	if err != nil {
		return nil, err
	}
	profiled := profile.begin(p, defragName, idle)
	defer profiled()
	var wall time.Duration
	busy, err := withBackgroundLoad(ctx, conns, seed+1, putDespiteTimeouts, func(ctx context.Context) (err error) {
		wall, err = defragmentOnce(ctx, plain)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("while it defragments: %w", err)
	}
	after, err := harness.UsageOf(p.Pid())
	if err != nil {
		return nil, err
	}
	idleAt, busyAt := float64(harness.Percentile(alone, 99)), float64(harness.Percentile(busy, 99))
	return metrics{
		"ops":          float64(len(busy)),
		idleTail:       idleAt / 1e3,
		latencyTail:    busyAt / 1e3,
		latencyMedian:  float64(harness.Percentile(busy, 50)) / 1e3,
		tailOfIdle:     busyAt / idleAt,
		defragWall:     wall.Seconds(),
		compactOfIdle:  float64(harness.Percentile(compacting, 99)) / idleAt,
		compactWall:    compacted.Seconds(),
		"defrag_cpu_s": (after.CPU - before.CPU).Seconds(),
	}, nil
}

// compactOnce compacts to the current revision, and returns when the old revisions have been removed.
func compactOnce(ctx context.Context, conn *grpc.ClientConn) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, longTimeout)
	defer cancel()
	keys := pb.NewKVClient(conn)
	now, err := keys.Range(ctx, &pb.RangeRequest{Key: []byte{0}})
	if err != nil {
		return 0, err
	}
	at := time.Now()
	_, err = keys.Compact(ctx, &pb.CompactionRequest{Revision: now.Header.Revision, Physical: true})
	return time.Since(at), err
}

func defragmentOnce(ctx context.Context, conn *grpc.ClientConn) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, longTimeout)
	defer cancel()
	at := time.Now()
	_, err := pb.NewMaintenanceClient(conn).Defragment(ctx, &pb.DefragmentRequest{})
	return time.Since(at), err
}

// putDespiteTimeouts is putOp for a server that stands still while it defragments, as
// etcd does: a put that times out has taken that long, and the next is tried.
func putDespiteTimeouts(c caller) op { return despiteTimeouts(putOp(c)) }

// despiteTimeouts returns an operation for which a timeout is only a long latency.
func despiteTimeouts(do op) op {
	return func(ctx context.Context) error {
		err := do(ctx)
		if code := grpcstatus.Code(err); code == codes.Unavailable || code == codes.DeadlineExceeded {
			return nil
		}
		return err
	}
}
