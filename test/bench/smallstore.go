package main

import (
	"context"
	"os"
	"time"
)

// smallKeys are the keys of a small store.
var smallKeys = space{prefix: "/registry/pods/bench/pod-", n: 10_000, bytes: 256}

// smallStoreWorkloads measure the memory of a small store under load. Each uses a new, empty server. All servers
// get the same number of puts, because each put leaves a revision.
func smallStoreWorkloads() []workload {
	return []workload{
		{"smallstore", "A small store: puts to 10,000 keys as fast as they are answered", smallStore{"smallstore", 25_000, 0}.run},
		{"smallstorecalm", "A small store: 4,000 puts a second to 10,000 keys", smallStore{"smallstorecalm", 12_000, 4000}.run},
	}
}

// smallStore is puts by 64 callers.
type smallStore struct {
	name      string
	puts      int // for each second of -duration
	perSecond int // 0: as fast as they are answered
}

func (s smallStore) run(ctx context.Context, st *stage) (metrics, error) {
	conns, closeAll, err := dialMany(st.process.addr, 8)
	if err != nil {
		return nil, err
	}
	defer closeAll()
	ops := make([]op, authCallers)
	for i := range ops {
		ops[i] = authPut{perSecond: s.perSecond}.paced(smallKeys.put(caller{conn: conns[i%len(conns)], id: i, seed: st.seed}))
	}
	puts := int64(float64(s.puts) * st.duration.Seconds())
	m, err := st.window(s.name, func() (tally, error) { return drive(ctx, ops, 10*time.Minute, puts) })
	if err != nil {
		return nil, err
	}
	st.profile.heap(st.process, s.name)
	mem, err := memoryOf(st.process.pid())
	m[peakAfter] = float64(mem.Peak) / 1e6
	return m, err
}

// smallStores runs the small-store workloads on each subject in turn.
func (b *benchmark) smallStores(ctx context.Context) error {
	for _, w := range selectWorkloads(smallStoreWorkloads(), func(w workload) bool { return b.options.wants(w.name) }) {
		for round := 1; round <= b.options.rounds; round++ {
			for _, sub := range b.results.Subjects {
				m, err := b.runOnEmpty(ctx, round, sub, w)
				if err := b.record(ctx, measurement{w.name, sub.Name, round, m, ""}, err); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// runOnEmpty runs a workload on a new server without data.
func (b *benchmark) runOnEmpty(ctx context.Context, round int, sub *subject, w workload) (metrics, error) {
	dir, err := os.MkdirTemp(b.dir, sub.Name+"-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	st := b.stage(round)
	if st.process, err = sub.start(dir, b.options.profile != ""); err != nil {
		return nil, err
	}
	defer st.process.kill()
	if _, err := st.process.ready(ctx, smallKeys.key(0)); err != nil {
		return nil, err
	}
	return w.run(ctx, &st)
}
