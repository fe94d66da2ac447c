package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

// Names of the metrics of the population workloads.
const (
	arriveTail = "come_p99_us" // of an ordinary put, while the population arrives
	stayTail   = "stay_p99_us"
	leaveTail  = "leave_p99_us"
	arriveCPU  = "come_cpu_us" // per item
	leaveCPU   = "leave_cpu_us"
	eachMemory = "each_bytes"
	arriveWall = "come_s"
	leaveLag   = "lag_s" // from when the last one left until the server had forgotten all
)

// population is a large number of clients, watches or leases that arrive at a server, stay and leave.
type population interface {
	arrive(ctx context.Context) error
	stay(ctx context.Context, d time.Duration) error
	// leave returns when the server has released all items. The lag is the time since the last one left.
	leave(ctx context.Context) (lag time.Duration, err error)
	// close releases any remaining resources, also after a failure.
	close()
}

// populationWorkload is a workload that measures one population.
type populationWorkload struct {
	name, title string
	n           int
	filled      bool // each item has a key before it arrives
	create      func(p *process, keys space) population
}

func populationWorkloads() []populationWorkload {
	return []populationWorkload{
		{"manywatches", "A watch for each of a million keys", 1_000_000, true, newKeyWatches},
		{"manyleases", "100,000 leases with a key each, which end in one minute", 100_000, false, newExpiringLeases(20*time.Second, time.Minute)},
		{"manyconns", "10,000 connections", 10_000, true, newConnections},
	}
}

// populationLines returns the table's lines for all population workloads.
func populationLines() []line {
	const maxTail = 50_000 // µs
	var all []line
	for _, w := range populationWorkloads() {
		all = append(all, []line{
			{w.title, "p99 of a put while they come", w.name, arriveTail, ownAtMost(maxTail)},
			{"", "while they stay", w.name, stayTail, ownAtMost(maxTail)},
			{"", "while they leave", w.name, leaveTail, ownAtMost(maxTail)},
			{"", "CPU for one that comes", w.name, arriveCPU, goal{}},
			{"", "CPU for one that leaves", w.name, leaveCPU, goal{}},
			{"", "memory for one", w.name, eachMemory, goal{}},
			{"", "until all have come", w.name, arriveWall, goal{}},
			{"", "from the last one's end until all are gone", w.name, leaveLag, goal{}},
			{"", "VmRSS with them", w.name, residentAfter, goal{}},
		}...)
	}
	return all
}

// populations runs each population workload once, on a new server.
func (b *benchmark) populations(ctx context.Context) error {
	for _, w := range selectWorkloads(populationWorkloads(), func(w populationWorkload) bool { return b.options.wants(w.name) }) {
		for _, sub := range b.largeSubjects() {
			m, err := b.runPopulation(ctx, sub, w)
			if err := b.record(ctx, measurement{w.name, sub.Name, 1, m, ""}, err); err != nil {
				return err
			}
		}
	}
	return nil
}

func (b *benchmark) runPopulation(ctx context.Context, sub *subject, w populationWorkload) (metrics, error) {
	ctx, cancel := context.WithTimeout(ctx, longTimeout)
	defer cancel()
	dir, err := os.MkdirTemp(b.dir, w.name+"-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	p, err := sub.serve(ctx, dir, b.options.profile != "")
	if err != nil {
		return nil, err
	}
	defer p.Kill()
	keys := space{prefix: "/registry/pods/crowd/pod-", n: w.n, bytes: 256}
	ordinary := small
	if w.filled {
		ordinary = keys
		if err := fill(ctx, p.addr, keys); err != nil {
			return nil, err
		}
	}
	if err := clock.Sleep(ctx, b.options.settle); err != nil {
		return nil, err
	}
	group := w.create(p, keys)
	defer group.close()
	return p.measurePopulation(ctx, group, w.n, ordinary, b.options.duration)
}

// phase is the measurement of a population's arrival, stay or departure.
type phase struct {
	wall, cpu time.Duration
	tail      float64        // µs
	memory    harness.Memory // at its end
}

// measurePopulation measures a population of n, with ordinary puts in the background. The cost of the puts is
// subtracted.
func (p *process) measurePopulation(ctx context.Context, group population, n int, ordinary space, d time.Duration) (metrics, error) {
	conns, closeAll, err := dialMany(p.addr, backgroundCallers)
	if err != nil {
		return nil, err
	}
	defer closeAll()
	var lag time.Duration
	var baseline, arrive, stay, leave phase
	for i, each := range []struct {
		name string
		into *phase
		do   func() error
	}{
		{"are not there yet", &baseline, func() error { return clock.Sleep(ctx, d) }},
		{"come", &arrive, func() error { return group.arrive(ctx) }},
		{"stay", &stay, func() error { return group.stay(ctx, d) }},
		{"leave", &leave, func() (err error) { lag, err = group.leave(ctx); return err }},
	} {
		before, err := harness.UsageOf(p.Pid())
		if err != nil {
			return nil, err
		}
		var began time.Time
		latencies, err := withBackgroundLoad(ctx, conns, uint64(i), ordinary.put, func(context.Context) error {
			began = time.Now()
			return each.do()
		})
		if err != nil {
			return nil, fmt.Errorf("while they %s: %w", each.name, err)
		}
		after, err := harness.UsageOf(p.Pid())
		if err != nil {
			return nil, err
		}
		*each.into = phase{wall: time.Since(began), cpu: after.CPU - before.CPU, tail: micros(time.Duration(harness.Percentile(latencies, 99)))}
		if each.into.memory, err = harness.MemoryOf(p.Pid()); err != nil {
			return nil, err
		}
	}
	cost := func(of phase) float64 {
		return (micros(of.cpu) - micros(baseline.cpu)*of.wall.Seconds()/baseline.wall.Seconds()) / float64(n)
	}
	m := metrics{
		idleTail: baseline.tail, arriveTail: arrive.tail, stayTail: stay.tail, leaveTail: leave.tail,
		arriveCPU: cost(arrive), leaveCPU: cost(leave), arriveWall: arrive.wall.Seconds(), leaveLag: lag.Seconds(),
		eachMemory: float64(stay.memory.Anon-baseline.memory.Anon) / float64(n),
	}
	m.addMemory(stay.memory)
	return m, nil
}

// pollUntil calls done repeatedly until it returns true or an error.
func pollUntil(ctx context.Context, done func() (bool, error)) error {
	for {
		if ok, err := done(); ok || err != nil {
			return err
		}
		if err := clock.Sleep(ctx, 50*time.Millisecond); err != nil {
			return err
		}
	}
}

// inParallel calls f for each number below n, from the given number of goroutines.
func inParallel(ctx context.Context, n, callers int, f func(ctx context.Context, number int) error) error {
	var next atomic.Int64
	one := op(func(ctx context.Context) error { return f(ctx, int(next.Add(1)-1)) })
	_, err := drive(ctx, slices.Repeat([]op{one}, callers), longTimeout, int64(n))
	return err
}

func (m *measurement) populationSummary() string {
	at := func(metric string) string { return figure(metric, m.Metrics[metric]) }
	return fmt.Sprintf("puts p99 %s alone, %s, %s and %s while they come, stay and leave", at(idleTail), at(arriveTail), at(stayTail), at(leaveTail))
}
