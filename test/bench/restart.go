package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

const (
	putsPerTxn = 100
	fillers    = 4
	// tailPuts single puts follow the fill, so that the WAL ends as it does in normal use. Otherwise a start would
	// replay ten thousand transactions of 30 kB each, which no client writes.
	tailPuts = 20_000
)

// fill puts all numbers of the space, a hundred at a time.
func fill(ctx context.Context, addr string, s space) error {
	return fillFrom(ctx, addr, s, 0, putsPerTxn)
}

// fillFrom puts the numbers of the space from one on, so many at a time.
func fillFrom(ctx context.Context, addr string, s space, from, perTxn int) error {
	conns, closeAll, err := dialMany(addr, 2)
	if err != nil {
		return err
	}
	defer closeAll()
	batches := (s.n - from + perTxn - 1) / perTxn
	var next atomic.Int64
	ops := make([]op, fillers)
	for i := range ops {
		u := unary{conn: conns[i%len(conns)], method: methodTxn, sample: 64, minBytes: 4}
		ops[i] = func(ctx context.Context) error {
			first := from + int(next.Add(1)-1)*perTxn
			u.in.bytes = appendPuts(u.in.bytes[:0], s, first, min(first+perTxn, s.n))
			return u.call(ctx, func(body []byte) error {
				var r pb.TxnResponse
				if err := proto.Unmarshal(body, &r); err != nil {
					return err
				}
				if !r.Succeeded || len(r.Responses) == 0 {
					return fmt.Errorf("transaction of puts: succeeded %t, %d responses", r.Succeeded, len(r.Responses))
				}
				return nil
			})
		}
	}
	done, err := drive(ctx, ops, 10*time.Minute, int64(batches))
	if err == nil && done.ops < int64(batches) {
		err = fmt.Errorf("only %d of %d transactions completed in ten minutes", done.ops, batches)
	}
	if err != nil {
		return fmt.Errorf("fill %d keys: %w", s.n, err)
	}
	return nil
}

// putSome puts so many numbers of the space one by one, with 64 callers.
func putSome(ctx context.Context, addr string, s space, count int) error {
	conns, closeAll, err := dialMany(addr, 8)
	if err != nil {
		return err
	}
	defer closeAll()
	var next atomic.Int64
	ops := make([]op, 64)
	for i := range ops {
		u := unary{conn: conns[i%len(conns)], method: methodPut, sample: sampleSmall, minBytes: 4}
		ops[i] = func(ctx context.Context) error {
			number := int(next.Add(1)-1) % s.n
			u.in.bytes = appendPut(u.in.bytes[:0], s.key(number), s.value(number))
			return u.call(ctx, func([]byte) error { return nil })
		}
	}
	_, err = drive(ctx, ops, 10*time.Minute, int64(count))
	return err
}

// restartTrial is the restart of one subject with many keys.
type restartTrial struct {
	subject *subject
	dir     string
	keys    space
	settle  time.Duration // before memory is read
	profile profiler
}

// first fills a new data directory and stops the server again.
func (t *restartTrial) first(ctx context.Context) (metrics, error) {
	return t.run(ctx, func(p *process) (metrics, error) {
		at := time.Now()
		if err := fill(ctx, p.addr, t.keys); err != nil {
			return nil, err
		}
		if err := putSome(ctx, p.addr, t.keys, tailPuts); err != nil {
			return nil, err
		}
		m := metrics{"fill_s": time.Since(at).Seconds()}
		u, err := harness.UsageOf(p.Pid())
		if err != nil {
			return nil, err
		}
		m["fill_cpu_s"] = u.CPU.Seconds()
		return m, nil
	})
}

// again starts the server on the filled directory and stops it.
func (t *restartTrial) again(ctx context.Context) (metrics, error) {
	return t.run(ctx, func(p *process) (metrics, error) {
		u, err := harness.UsageOf(p.Pid())
		if err != nil {
			return nil, err
		}
		return metrics{"start_cpu_s": u.CPU.Seconds()}, p.checkKeys(ctx, t.keys)
	})
}

// run starts the server, lets f use it, and reads its memory when it has
// settled.
func (t *restartTrial) run(ctx context.Context, f func(p *process) (metrics, error)) (metrics, error) {
	p, err := t.subject.start(t.dir, t.profile.on())
	if err != nil {
		return nil, err
	}
	defer p.Kill()
	wall, err := p.ready(ctx, t.keys.key(t.keys.n-1))
	if err != nil {
		return nil, err
	}
	m, err := f(p)
	if err != nil {
		return nil, err
	}
	m["start_wall_s"] = wall.Seconds()
	if err := clock.Sleep(ctx, t.settle); err != nil {
		return nil, err
	}
	mem, err := harness.MemoryOf(p.Pid())
	if err != nil {
		return nil, err
	}
	m.addMemory(mem)
	m[peakAfter] = float64(mem.Peak) / 1e6
	t.profile.heap(p, "memory")
	stop, err := p.stop()
	if err != nil {
		return nil, err
	}
	m["stop_s"] = stop.Seconds()
	bytes, err := diskUsage(filepath.Join(t.dir, "data"))
	if err != nil {
		return nil, err
	}
	m[dataDirSize] = float64(bytes) / 1e6
	return m, nil
}

// checkKeys checks that the keys have survived a restart.
func (p *process) checkKeys(ctx context.Context, keys space) error {
	conn, err := dial(p.addr)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	out := reply{keep: true}
	for _, number := range []int{0, keys.n / 2, keys.n - 1} {
		if err := conn.Invoke(ctx, methodRange, &request{appendRange(nil, keys.key(number), nil, 0, false)}, &out); err != nil {
			return err
		}
		if err := checkGet(out.body, keys, number); err != nil {
			return fmt.Errorf("after a restart: %w", err)
		}
	}
	if err := conn.Invoke(ctx, methodRange, &request{appendCount(nil, []byte(keys.prefix), keys.end())}, &out); err != nil {
		return err
	}
	var r pb.RangeResponse
	if err := proto.Unmarshal(out.body, &r); err != nil {
		return err
	}
	if r.Count != int64(keys.n) {
		return fmt.Errorf("after a restart: %d keys, of %d that were put", r.Count, keys.n)
	}
	return nil
}

// diskUsage adds up the sizes of the files under dir.
func diskUsage(dir string) (int64, error) {
	var sum int64
	err := filepath.WalkDir(dir, func(_ string, entry os.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		info, err := entry.Info()
		if err == nil {
			sum += info.Size()
		}
		return err
	})
	return sum, err
}
