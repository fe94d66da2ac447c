package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

const (
	sizesName = "sizes"
	// diskPerKey is what the stage needs: the database, and one copy of it at a time.
	diskPerKey = 1000
	bigTxn     = 2000 // puts in a transaction of the fill
	largeQuota = "--quota-backend-bytes=68719476736"
)

// Names of metrics of sizes.
const (
	keyCount  = "keys"
	wallTime  = "wall_s"
	cpuTime   = "cpu_s"
	wholeWall = "counted_s" // from a start until all keys are counted
	peakAfter = "rss_peak_mb"
	fileSize  = "database_mb"
)

// growingStore is one store that grows from size to size.
type growingStore struct {
	stage
	keys   space // that it holds
	settle time.Duration
	log    io.Writer
	cached time.Time // when the database was last read
	// control keeps the first size and runs the same workloads alternately, because a machine's speed varies by
	// more than a fifth.
	control *growingStore
}

// step is one thing that is measured at each size.
type step struct {
	name string
	run  func(g *growingStore, ctx context.Context) (metrics, error)
}

// steps follow each other on one server, after the fill.
func steps() []step {
	const workingSet = 100_000 // keys in use, whatever the size; they lie evenly among the others
	get := func(s space, c caller) op { return s.get(c, false) }
	page := func(s space, c caller) op { return s.page(c, s) }
	return []step{
		reads("get", workingSet, 64, get),
		reads("getall", 0, 64, get),
		reads("page", workingSet/pageKeys, 4, page),
		writes("update", workingSet, space.update),
		writes("put", 0, space.put),
		{"compact", (*growingStore).compactBoth},
		{defragName, (*growingStore).defragment},
		{"restart", (*growingStore).restart},
		{"crash", (*growingStore).crash},
		{"learner", (*growingStore).copyToLearner},
	}
}

// sizes measures all sizes on one subject after the other.
func (b *benchmark) sizes(ctx context.Context) error {
	if err := checkDiskSpace(b.dir, diskPerKey*float64(b.options.sizes[0]+b.options.sizes[len(b.options.sizes)-1])); err != nil {
		return err
	}
	for _, sub := range b.largeSubjects() {
		if err := b.grow(ctx, sub); err != nil {
			if err := b.record(ctx, measurement{Workload: sizesName, Subject: sub.Name, Round: 1}, err); err != nil {
				return err
			}
		}
	}
	return nil
}

// largeSubjects returns the subjects that run the workloads that take minutes.
func (b *benchmark) largeSubjects() []*subject {
	return selectWorkloads(slices.Clone(b.results.Subjects), func(s *subject) bool { return b.options.wantsLarge(s.Name) })
}

// checkDiskSpace fails early if the run would fill the disk.
func checkDiskSpace(dir string, bytes float64) error {
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return err
	}
	if free := float64(fs.Bavail) * float64(fs.Bsize); bytes > free {
		return fmt.Errorf("the workload needs %.0f GB in %s, and %.0f GB are free: give smaller sizes, or another -dir", bytes/1e9, filepath.Dir(dir), free/1e9)
	}
	return nil
}

// grow fills a new store up to each size, and runs the steps there. It stops at the first failure.
func (b *benchmark) grow(ctx context.Context, sub *subject) error {
	dir, err := os.MkdirTemp(b.dir, "sizes-"+sub.Name+"-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	var stores [2]*growingStore
	for i := range stores {
		own, err := os.MkdirTemp(dir, "")
		if err != nil {
			return err
		}
		p, err := sub.with(largeQuota, fmt.Sprint("--max-txn-ops=", bigTxn)).serve(ctx, own, b.options.profile != "")
		if err != nil {
			return err
		}
		defer p.Kill()
		stores[i] = &growingStore{stage: b.stage(1), keys: space{prefix: "/registry/pods/restart/pod-", bytes: 256}, settle: b.options.settle, log: b.log}
		stores[i].process = p
	}
	g := stores[0]
	g.control, stores[1].profile = stores[1], profiler{}
	if _, err := g.control.fillTo(ctx, b.options.sizes[0]); err != nil {
		return fmt.Errorf("fill the control: %w", err)
	}
	return b.runSizes(ctx, sub, g)
}

func (b *benchmark) runSizes(ctx context.Context, sub *subject, g *growingStore) error {
	for _, size := range b.options.sizes {
		fill := step{"fill", func(g *growingStore, ctx context.Context) (metrics, error) { return g.fillTo(ctx, size) }}
		for _, s := range append([]step{fill}, steps()...) {
			if s.name == defragName && float64(size) > b.options.defragTo*1e6 {
				continue
			}
			if s.name != fill.name {
				if err := errors.Join(g.cacheDatabase(ctx), g.control.cacheDatabase(ctx)); err != nil {
					return err
				}
			}
			m, err := s.run(g, ctx)
			if err != nil {
				return fmt.Errorf("%s at %d keys: %w", s.name, size, err)
			}
			m[keyCount] = float64(size)
			if err := b.record(ctx, measurement{sizesName + "/" + s.name, sub.Name, 1, m, ""}, nil); err != nil {
				return err
			}
		}
	}
	return nil
}

// cacheDatabase makes the server read its database, as each compaction does, unless it has just done so. The
// kernel may evict pages that were unused for a minute, and a step would then measure the disk.
func (g *growingStore) cacheDatabase(ctx context.Context) error {
	if time.Since(g.cached) < 15*time.Second {
		return nil
	}
	conn, err := dialPlain(g.process.addr)
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = pb.NewMaintenanceClient(conn).Hash(ctx, &pb.HashRequest{})
	g.cached = time.Now()
	return err
}

// fillTo adds keys until there are so many, and reads the memory when it has settled.
func (g *growingStore) fillTo(ctx context.Context, size int) (metrics, error) {
	const part = 2_000_000 // keys between two lines of progress
	m, err := g.timed(sizesName+"-fill", func() error {
		for g.keys.n < size {
			first, at := g.keys.n, time.Now()
			g.keys.n = min(size, first+part)
			if err := fillFrom(ctx, g.process.addr, g.keys, first, bigTxn); err != nil {
				return err
			}
			fmt.Fprintf(g.log, "%d of %d keys, %.0f a second\n", g.keys.n, size, float64(g.keys.n-first)/time.Since(at).Seconds())
		}
		return putSome(ctx, g.process.addr, g.keys, tailPuts)
	})
	if err != nil {
		return nil, err
	}
	g.cached = time.Time{}
	return m, g.settled(ctx, m)
}

// timed measures one long operation.
func (g *growingStore) timed(name string, f func() error) (metrics, error) {
	m, err := g.window(name, func() (tally, error) {
		at := time.Now()
		err := f()
		return tally{ops: 1, wall: time.Since(at)}, err
	})
	if err != nil {
		return nil, err
	}
	return metrics{wallTime: m[wallTime], cpuTime: m[cpuPerOp] / 1e6}, nil
}

// settled adds the memory to m, after a while without work.
func (g *growingStore) settled(ctx context.Context, m metrics) error {
	if err := clock.Sleep(ctx, g.settle); err != nil {
		return err
	}
	mem, err := harness.MemoryOf(g.process.Pid())
	m.addMemory(mem)
	m[peakAfter] = float64(mem.Peak) / 1e6
	return err
}

func (g *growingStore) defragment(ctx context.Context) (metrics, error) {
	conn, err := dialPlain(g.process.addr)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	m, err := g.timed(sizesName+"-defrag", func() error {
		_, err := defragmentOnce(ctx, conn)
		return err
	})
	if err != nil {
		return nil, err
	}
	s, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	g.cached = time.Time{}
	m[fileSize] = float64(s.GetDbSize()) / 1e6
	return m, err
}

// restart stops the server gracefully and starts it again.
func (g *growingStore) restart(ctx context.Context) (metrics, error) {
	stop, err := g.process.stop()
	if err != nil {
		return nil, err
	}
	m, err := g.startAgain(ctx)
	if err != nil {
		return nil, err
	}
	m["stop_s"] = stop.Seconds()
	return m, g.settled(ctx, m)
}

// crash kills the server right after many puts, and starts it again.
func (g *growingStore) crash(ctx context.Context) (metrics, error) {
	if err := putSome(ctx, g.process.addr, g.keys, tailPuts); err != nil {
		return nil, err
	}
	g.process.Kill()
	return g.startAgain(ctx)
}

func (g *growingStore) startAgain(ctx context.Context) (metrics, error) {
	p := g.process
	if err := p.launch(g.profile.on()); err != nil {
		return nil, err
	}
	wall, err := p.readyWithin(ctx, longTimeout, g.keys.key(g.keys.n-1))
	if err != nil {
		return nil, err
	}
	if err := p.checkKeys(ctx, g.keys); err != nil {
		return nil, err
	}
	g.cached = time.Now() // a start reads all of it, and leaves none of it in the memory of the process
	return metrics{wallTime: wall.Seconds(), wholeWall: p.Age().Seconds()}, nil
}

// copyToLearner lets a new member fetch the store, and removes it again.
func (g *growingStore) copyToLearner(ctx context.Context) (metrics, error) {
	lead := g.process
	p, err := lead.newLearner(lead.dir)
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(p.dir) }()
	if err := addLearner(ctx, lead, p); err != nil {
		return nil, err
	}
	if err := p.launch(false); err != nil {
		return nil, err
	}
	defer p.Kill()
	wall, err := p.serves(ctx, g.keys)
	if err != nil {
		return nil, err
	}
	mem, err := harness.MemoryOf(p.Pid())
	if err != nil {
		return nil, err
	}
	p.Kill()
	return metrics{wallTime: wall.Seconds(), peakAfter: float64(mem.Peak) / 1e6}, removeLearner(ctx, lead)
}

func removeLearner(ctx context.Context, lead *process) error {
	conn, err := dialPlain(lead.addr)
	if err != nil {
		return err
	}
	defer conn.Close()
	cluster := pb.NewClusterClient(conn)
	list, err := cluster.MemberList(ctx, &pb.MemberListRequest{})
	for _, m := range list.GetMembers() {
		if m.IsLearner {
			_, err := cluster.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: m.ID})
			return err
		}
	}
	return errors.Join(errors.New("no learner to remove"), err)
}
