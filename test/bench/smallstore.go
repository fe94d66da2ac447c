package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"kvd/test/bench/harness"
)

// This file has the workloads that compare memory. Each gives all servers the same number of requests, because a
// request can leave a revision, a lease or garbage, and a faster server would get more requests in the same time.
// The numbers of requests are for each second of -duration.

// smallKeys are the keys of a small store.
var smallKeys = space{prefix: "/registry/pods/bench/pod-", n: 10_000, bytes: 256}

// smallStoreWorkloads measure the memory of a small store under load. Each uses a new, empty server.
func smallStoreWorkloads() []workload {
	calmPut := func(c caller) op { return authPut{perSecond: 4000}.paced(smallKeys.put(c)) }
	gets := fixedWork{"memget", 25_000, func(c caller) op { return smallKeys.get(c, false) }}
	fillAndGet := func(ctx context.Context, st *stage) (metrics, error) {
		if err := fill(ctx, st.process.addr, smallKeys); err != nil {
			return nil, err
		}
		return gets.run(ctx, st)
	}
	return []workload{
		{"smallstore", "A small store: puts to 10,000 keys as fast as they are answered", fixedWork{"smallstore", 25_000, smallKeys.put}.run},
		{"smallstorecalm", "A small store: 4,000 puts a second to 10,000 keys", fixedWork{"smallstorecalm", 12_000, calmPut}.run},
		{gets.name, "A small store: gets of 10,000 keys", fillAndGet},
		{"memlease", "A small store: lease grants", fixedWork{"memlease", 20_000, leaseOp}.run},
	}
}

// fixedWork is a fixed number of operations by 64 callers on 8 connections.
type fixedWork struct {
	name  string
	count int
	build func(c caller) op
}

func (w fixedWork) run(ctx context.Context, st *stage) (metrics, error) {
	conns, closeAll, err := dialMany(st.process.addr, 8)
	if err != nil {
		return nil, err
	}
	defer closeAll()
	ops := make([]op, authCallers)
	for i := range ops {
		ops[i] = w.build(caller{conn: conns[i%len(conns)], id: i, seed: st.seed})
	}
	count := int64(float64(w.count) * st.duration.Seconds())
	m, err := st.window(w.name, func() (tally, error) { return drive(ctx, ops, 10*time.Minute, count) })
	if err != nil {
		return nil, err
	}
	return m, st.memoryAfter(w.name, count, m)
}

// proxyMemory puts and gets through a proxy. One operation is both requests.
func proxyMemory(ctx context.Context, ps *proxyStage) (metrics, error) {
	putAndGet := func(c caller) op {
		put, get := putOp(c), getOp(c, false)
		return func(ctx context.Context) error {
			if err := put(ctx); err != nil {
				return err
			}
			return get(ctx)
		}
	}
	return fixedWork{"memproxy", 6000, putAndGet}.run(ctx, &ps.stage)
}

// memory writes for twice the stage's duration, at a rate that etcd sustains on two cores.
func (k kubernetes) memory(ctx context.Context, cs *clusterStage) (m metrics, err error) {
	const rate = 250
	st := cs.stage
	st.duration *= 2
	err = k.serve(ctx, st.servers(), func(ctx context.Context, a *apiServers) (err error) {
		if m, _, err = a.trial(ctx, &st, "memkubernetes", rate, 0); err != nil {
			return err
		}
		return st.memoryAfter("memkubernetes", int64(rate*st.duration.Seconds()), m)
	})
	return m, err
}

// memoryAfter checks that m is the result of so many operations, and sets its memory to the mean of the servers.
func (st *stage) memoryAfter(workload string, ops int64, m metrics) error {
	if m["ops"] != float64(ops) {
		return fmt.Errorf("only %.0f of %d operations completed", m["ops"], ops)
	}
	samples, err := appendMemory(nil, st.servers())
	if err != nil {
		return err
	}
	m.addMeanMemory(samples)
	m.addMeanPeak(samples)
	st.profile.heap(st.process, workload)
	return nil
}

// appendMemory appends a sample of each process.
func appendMemory(samples []harness.Memory, ps []*process) ([]harness.Memory, error) {
	for _, p := range ps {
		sample, err := harness.MemoryOf(p.Pid())
		if err != nil {
			return nil, err
		}
		samples = append(samples, sample)
	}
	return samples, nil
}

func (m metrics) addMeanMemory(samples []harness.Memory) {
	var mean harness.Memory
	n := int64(len(samples))
	for _, sample := range samples {
		mean.Resident += sample.Resident / n
		mean.Anon += sample.Anon / n
		mean.File += sample.File / n
	}
	m.addMemory(mean)
}

func (m metrics) addMeanPeak(samples []harness.Memory) {
	var sum int64
	for _, sample := range samples {
		sum += sample.Peak
	}
	m[peakAfter] = float64(sum) / 1e6 / float64(len(samples))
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
	if st.process, err = sub.serve(ctx, dir, b.options.profile != ""); err != nil {
		return nil, err
	}
	defer st.process.Kill()
	return w.run(ctx, &st)
}
