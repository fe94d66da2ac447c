package main

import (
	"bytes"
	"strconv"
	"time"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

const (
	flushInterval = 100 * time.Millisecond // after which both servers commit to their database

	// Servers are idle if they use less than idleCPU in idleWindow. The window exceeds the scheduler's tick, by which the
	// CPU clock of another process can lag.
	idleWindow = 6 * time.Millisecond
	idleCPU    = idleWindow / 20

	maxSettle = 5 * time.Second
)

// servers returns the running processes whose CPU time counts for the turn.
func (t *turn) servers() (running []*process) {
	if t.via == viaOffline {
		return nil
	}
	d := t.subject.live
	for _, p := range append([]*process{d.fronts[t.via]}, d.members...) {
		if p != nil && p.Up() {
			running = append(running, p)
		}
	}
	return running
}

func (t *turn) usageOf(processes ...*process) (sum harness.Usage) {
	for _, p := range processes {
		u, err := harness.UsageOf(p.Pid())
		t.must(err)
		sum.CPU += u.CPU
		sum.WriteBytes += u.WriteBytes
	}
	return sum
}

// settle waits until the servers have finished their background work, and returns the CPU time that they have used since
// they started. If they have written to the disk since it last returned, a commit to the database is due.
func (t *turn) settle() time.Duration {
	servers := t.servers()
	now := t.usageOf(servers...)
	if !t.bench.isTimed || t.isProfiling || len(servers) == 0 {
		return now.CPU
	}
	d := t.subject.live
	if now.WriteBytes != d.settled.WriteBytes {
		t.must(clock.Sleep(t.ctx, flushInterval))
	}
	for before, deadline := d.settled, time.Now().Add(maxSettle); time.Now().Before(deadline); {
		now = t.usageOf(servers...)
		if (now.CPU-before.CPU).Abs() < idleCPU && now.WriteBytes == before.WriteBytes {
			break
		}
		before = now
		t.must(clock.Sleep(t.ctx, idleWindow))
	}
	d.settled = now
	return now.CPU
}

// collect makes the members collect their garbage, so that the next cell does not pay for it. It returns the part of that
// CPU time which is due: a heap that is a third of the way to its next collection owes a third of one.
func (t *turn) collect(d *deployment) (due time.Duration) {
	if !t.bench.isTimed {
		return 0
	}
	for _, p := range d.members {
		t := t.at(p).as(d.root)
		cpuOf := func(path string) time.Duration {
			before := t.usageOf(p).CPU
			t.get(path)
			return t.usageOf(p).CPU - before
		}
		heap, limit := t.heap()
		again, _ := t.heap()
		heap -= max(again-heap, 0)                                            // Reading the metrics has left garbage too.
		cycle := cpuOf("/debug/pprof/heap?gc=1") - cpuOf("/debug/pprof/heap") // The second only writes the profile.
		live, _ := t.heap()
		if cycle > 0 && heap > live && limit > live {
			due += time.Duration(float64(cycle) * min(1, (heap-live)/(limit-live)))
		}
	}
	return due
}

// heap returns the size of the server's heap, and the size at which its next collection ends.
func (t *turn) heap() (size, limit float64) {
	metrics := t.get("/metrics")
	value := func(name string) float64 {
		_, rest, _ := bytes.Cut(metrics, []byte("\n"+name+" "))
		text, _, _ := bytes.Cut(rest, []byte("\n"))
		v, err := strconv.ParseFloat(string(text), 64)
		t.want(err == nil, "/metrics lacks %s", name)
		return v
	}
	return value("go_memstats_heap_alloc_bytes"), value("go_memstats_next_gc_bytes")
}
