package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

// The workload with many distinct watches behind a proxy, and its metrics.
const (
	proxyWatchesName = "proxymanywatches"
	proxiedWatches   = 100_000
	// Go collects garbage at least every two minutes. A shorter window includes that cost only by chance.
	idleWindow = 2 * time.Minute

	directMemory   = "direct_anon_mb"  // the member's, with direct watches
	proxiedMemory  = "proxied_anon_mb" // the member's, with watches through the proxy
	memoryRatio    = "proxied_of_direct"
	deliveredCount = "delivered_count"
	proxyOwn       = "proxy_anon_mb"
)

func proxyWatchesLines() []line {
	return []line{
		{"100,000 distinct watches through a proxy", "idle proxy's CPU per second", proxyWatchesName, idleCPU, atMost(1)},
		{"", "member's memory, over that with direct watches", proxyWatchesName, memoryRatio, ownAtMost(2)},
		{"", "member's memory", proxyWatchesName, proxiedMemory, goal{}},
		{"", "member's memory with direct watches", proxyWatchesName, directMemory, goal{}},
		{"", "events that arrive after a write to each key", proxyWatchesName, deliveredCount, goal{}},
		{"", "proxy's memory", proxyWatchesName, proxyOwn, goal{}},
	}
}

// proxyWatches runs the workload once for each subject, with its own proxy in front of its own member.
func (b *benchmark) proxyWatches(ctx context.Context) error {
	for _, sub := range b.results.Subjects {
		m, err := b.runProxyWatches(ctx, sub, proxiedWatches, idleWindow)
		if err := b.record(ctx, measurement{proxyWatchesName, sub.Name, 1, m, ""}, err); err != nil {
			return err
		}
	}
	return nil
}

func (b *benchmark) runProxyWatches(ctx context.Context, sub *subject, n int, idle time.Duration) (metrics, error) {
	direct, err := b.holdWatches(ctx, sub, n, 0)
	if err != nil {
		return nil, fmt.Errorf("without a proxy: %w", err)
	}
	proxied, err := b.holdWatches(ctx, sub, n, idle)
	if err != nil {
		return nil, err
	}
	return metrics{
		idleCPU: proxied.idleCPU, proxyOwn: proxied.frontMB, deliveredCount: float64(proxied.delivered),
		directMemory: direct.memberMB, proxiedMemory: proxied.memberMB, memoryRatio: proxied.memberMB / direct.memberMB,
	}, nil
}

// watchCost is the cost of idle watches. The front is the process to which the clients connect.
type watchCost struct {
	idleCPU           float64 // the front's, in µs per second
	frontMB, memberMB float64
	delivered         int64
}

// holdWatches watches n keys of a new member, and measures the idle watches. It then writes each key, and fails
// unless kvd delivers all events. If idle is positive, the watches go through a proxy, which is measured for that long.
func (b *benchmark) holdWatches(ctx context.Context, sub *subject, n int, idle time.Duration) (cost watchCost, err error) {
	ctx, cancel := context.WithTimeout(ctx, longTimeout)
	defer cancel()
	var started []*process
	defer func() {
		for _, p := range started {
			p.Kill()
			_ = os.RemoveAll(p.dir)
		}
	}()
	start := func(s *subject) error {
		dir, err := os.MkdirTemp(b.dir, proxyWatchesName+"-")
		if err != nil {
			return err
		}
		p, err := s.serve(ctx, dir, false)
		if err == nil {
			started = append(started, p)
		}
		return err
	}
	if err := start(sub); err != nil {
		return cost, err
	}
	member := started[0]
	if idle > 0 {
		proxy := *sub
		proxy.commandLine = proxyArgs(sub.Name, member.addr)
		if err := start(&proxy); err != nil {
			return cost, err
		}
	}
	front := started[len(started)-1]
	watches := &keyWatches{server: front, keys: space{prefix: "/registry/pods/crowd/pod-", n: n, bytes: 256}, disconnect: func() {}}
	defer watches.close()
	if err := watches.arrive(ctx); err != nil {
		return cost, err
	}
	if cost, err = b.measureIdleWatches(ctx, front, member, idle); err != nil {
		return cost, err
	}
	if err := fill(ctx, member.addr, watches.keys); err != nil {
		return cost, err
	}
	err = pollUntil(ctx, func() (bool, error) {
		if err := watches.failure.Load(); err != nil {
			return false, *err
		}
		return watches.events.Load() >= int64(n), nil
	})
	cost.delivered = watches.events.Load()
	if err != nil && sub.Name != etcdName { // etcd's proxy closes a stream that falls 50 ms behind.
		return cost, fmt.Errorf("after %d of %d events: %w", cost.delivered, n, err)
	}
	return cost, nil
}

func (b *benchmark) measureIdleWatches(ctx context.Context, front, member *process, idle time.Duration) (cost watchCost, err error) {
	if err := clock.Sleep(ctx, b.options.settle); err != nil {
		return cost, err
	}
	samples, err := appendMemory(nil, []*process{front, member})
	if err != nil {
		return cost, err
	}
	cost.frontMB = float64(samples[0].Anon) / 1e6
	cost.memberMB = float64(samples[1].Anon) / 1e6
	before, err := harness.UsageOf(front.Pid())
	if err != nil {
		return cost, err
	}
	began := time.Now()
	if err := clock.Sleep(ctx, idle); err != nil {
		return cost, err
	}
	after, err := harness.UsageOf(front.Pid())
	if err != nil {
		return cost, err
	}
	cost.idleCPU = micros(after.CPU-before.CPU) / time.Since(began).Seconds()
	return cost, nil
}
