package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"
)

// Names of the workloads on one large member. README.md describes them.
const (
	podsName         = "pods"
	podsRestartName  = "podsrestart"
	podsLearnerName  = "podslearner"
	smallCompactName = "smallcompact"
)

func podsWorkloadNames() []string { return []string{podsName, podsRestartName, podsLearnerName} }

// Names of their steps. A measurement is named after its data set and its step, as in "pods/10/evicted".
const (
	fillStep    = "/fill"
	cachedStep  = "/cached"
	evictedStep = "/evicted"
	restartStep = "/restart"
	learnerStep = "/learner"
)

// Names of metrics of a compaction.
const (
	residentShare = "resident_share" // of the database file, once it is cached or evicted
	readFromDisk  = "read_mb"
)

const (
	podBytes         = 15_000
	updatesPerSecond = 200 // during a compaction
)

// dataSet is the content of a member, and what is measured on it.
type dataSet struct {
	name                      string
	keys                      space
	perTxn                    int // puts in a transaction of the fill
	compact, restart, learner bool
}

// dataSets returns the selected data sets.
func (o *options) dataSets() (sets []dataSet) {
	if o.wants(smallCompactName) {
		keys := space{prefix: small.prefix, n: o.fillKeys, bytes: small.bytes}
		sets = append(sets, dataSet{name: smallCompactName, keys: keys, perTxn: putsPerTxn, compact: true})
	}
	if !slices.ContainsFunc(podsWorkloadNames(), o.wants) {
		return sets
	}
	for _, gb := range o.podsGB {
		sets = append(sets, dataSet{
			name:    fmt.Sprintf("%s/%g", podsName, gb),
			keys:    space{prefix: small.prefix, n: int(gb * 1e9 / podBytes), bytes: podBytes},
			perTxn:  10, // etcd keeps its last 15,000 transactions in memory.
			compact: o.wants(podsName), restart: o.wants(podsRestartName), learner: o.wants(podsLearnerName),
		})
	}
	return sets
}

// diskSpace estimates the bytes that the data set needs, with the WAL and bbolt's partly filled pages.
func (d dataSet) diskSpace() float64 {
	const maxWAL = 4e9
	values := float64(d.keys.n) * float64(d.keys.bytes)
	member := 1.2*values + min(values, maxWAL)
	if d.learner {
		return 2 * member
	}
	return member
}

// dataSetRounds measures each data set on one subject after the other.
func (b *benchmark) dataSetRounds(ctx context.Context) error {
	for _, d := range b.options.dataSets() {
		for _, sub := range b.results.Subjects {
			if err := b.runDataSet(ctx, sub, d); err != nil {
				if err := b.record(ctx, measurement{Workload: d.name, Subject: sub.Name, Round: 1}, err); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// runDataSet fills a new member once, and runs all steps on it. It stops at the first failure.
func (b *benchmark) runDataSet(ctx context.Context, sub *subject, d dataSet) error {
	if err := checkDiskSpace(b.dir, d.diskSpace()); err != nil {
		return err
	}
	dir, err := os.MkdirTemp(b.dir, sub.Name+"-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	p, err := sub.with(largeQuota).serve(ctx, dir, b.options.profile != "")
	if err != nil {
		return err
	}
	defer p.Kill()
	g := &growingStore{keys: d.keys, settle: b.options.settle}
	for _, s := range d.steps(b.options.rounds, b.options.history) {
		g.stage = b.stage(s.round)
		g.process = p
		m, err := s.run(g, ctx)
		if errors.Is(err, errMayNotEvict) {
			fmt.Fprintf(b.log, "skipping %s: %v\n", d.name+s.name, err)
			continue
		}
		if err != nil {
			return fmt.Errorf("%s in round %d: %w", d.name+s.name, s.round, errors.Join(err, p.alive()))
		}
		if err := b.record(ctx, measurement{d.name + s.name, sub.Name, s.round, m, ""}, nil); err != nil {
			return err
		}
	}
	return nil
}

// roundStep is a step in one round.
type roundStep struct {
	step
	round int
}

// steps returns the steps in their order. Only the compactions are repeated.
func (d dataSet) steps(rounds, history int) []roundStep {
	steps := []roundStep{{step{fillStep, d.fill}, 1}}
	for round := 1; d.compact && round <= rounds; round++ {
		steps = append(steps,
			roundStep{step{cachedStep, compaction{"compact-cached", history, (*process).cacheFile}.run}, round},
			roundStep{step{evictedStep, compaction{"compact-evicted", history, (*process).evictFile}.run}, round})
	}
	if d.restart {
		steps = append(steps, roundStep{step{restartStep, withFileCached((*growingStore).crash)}, 1})
	}
	if d.learner {
		steps = append(steps, roundStep{step{learnerStep, withFileCached((*growingStore).copyUnderLoad)}, 1})
	}
	return steps
}

// fill puts the keys in parts, because fillFrom limits the time of one call.
func (d dataSet) fill(g *growingStore, ctx context.Context) (metrics, error) {
	const partBytes = 1e9
	start := time.Now()
	part := d.keys
	for first := 0; first < d.keys.n; first = part.n {
		part.n = min(d.keys.n, first+partBytes/d.keys.bytes)
		if err := fillFrom(ctx, g.process.addr, part, first, d.perTxn); err != nil {
			return nil, err
		}
	}
	wall := time.Since(start)
	s, err := status(ctx, g.process)
	return metrics{wallTime: wall.Seconds(), fileSize: float64(s.GetDbSize()) / 1e6}, err
}

// copyUnderLoad is copyToLearner beside other puts. After its snapshot, a learner of etcd may not serve until a write arrives.
func (g *growingStore) copyUnderLoad(ctx context.Context) (m metrics, err error) {
	conns, closeAll, err := dialAll([]*process{g.process}, backgroundCallers)
	if err != nil {
		return nil, err
	}
	defer closeAll()
	others := space{prefix: "/other/key-", n: small.n, bytes: small.bytes} // not among the keys that the learner must have
	put := func(c caller) op { return despiteTimeouts(others.put(c)) }
	_, err = withBackgroundLoad(ctx, conns, 1, put, func(ctx context.Context) (err error) {
		m, err = g.copyToLearner(ctx)
		return err
	})
	return m, err
}

func withFileCached(run func(*growingStore, context.Context) (metrics, error)) func(*growingStore, context.Context) (metrics, error) {
	return func(g *growingStore, ctx context.Context) (metrics, error) {
		if _, err := g.process.cacheFile(); err != nil {
			return nil, err
		}
		return run(g, ctx)
	}
}

// compaction is a physical compaction beside updates at a fixed rate.
type compaction struct {
	name    string // of its profiles
	history int    // updates before it
	// prepare caches or evicts the database file, and returns its resident share.
	prepare func(*process) (float64, error)
}

func (c compaction) run(g *growingStore, ctx context.Context) (metrics, error) {
	const callers = 64
	conns, closeAll, err := dialMany(g.process.addr, 8)
	if err != nil {
		return nil, err
	}
	defer closeAll()
	plain, err := dialPlain(g.process.addr)
	if err != nil {
		return nil, err
	}
	defer plain.Close()
	// Seeded by the revision, each compaction's history updates other keys.
	before, err := status(ctx, g.process)
	if err != nil {
		return nil, err
	}
	updates := make([]op, callers)
	for i := range updates {
		updates[i] = despiteTimeouts(g.keys.update(caller{conn: conns[i%len(conns)], id: i, seed: uint64(before.Header.Revision)}))
	}
	if _, err := drive(ctx, updates, longTimeout, int64(c.history)); err != nil {
		return nil, fmt.Errorf("write the history: %w", err)
	}
	share, err := c.prepare(g.process)
	if err != nil {
		return nil, err
	}
	if err := awaitSteadyDisk(ctx, filepath.Dir(g.process.DataDir), g.settle); err != nil {
		return nil, err
	}
	m, err := g.window(c.name, func() (t tally, err error) {
		t.ops = 1
		t.latencies, err = withLoad(ctx, updatesPerSecond, updates, func(ctx context.Context) (err error) {
			t.wall, err = compactOnce(ctx, plain)
			return err
		})
		return t, err
	})
	if err != nil {
		return nil, err
	}
	return metrics{
		wallTime: m[wallTime], cpuTime: m[cpuPerOp] / 1e6, readFromDisk: m[readPerOp] / 1e6, residentShare: share,
		latencyMedian: m[latencyMedian], latencyTail: m[latencyTail],
	}, nil
}
