package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"google.golang.org/grpc"

	"kvd/test/bench/harness"
)

// The keys that every server holds before the first workload.
var (
	small = space{prefix: "/registry/pods/bench/pod-", n: 100_000, bytes: 256}
	large = space{prefix: "/registry/configmaps/bench/map-", n: 10_000, bytes: 512}
)

// metrics are the figures of one workload in one round, by name; the unit is
// the end of the name.
type metrics map[string]float64

// Names of metrics. "cpu" counts only the server.
const (
	cpuPerOp      = "cpu_us_per_op"
	generatorCPU  = "generator_cpu_us_per_op"
	switchesPerOp = "context_switches_per_op"
	opsPerSecond  = "ops_per_s"
	latencyMedian = "p50_us"
	latencyTail   = "p99_us"
	readPerOp     = "read_per_op_bytes"
	writtenPerOp  = "written_bytes_per_op"
	residentAfter = "rss_mb"
	anonAfter     = "rss_anon_mb"
	fileAfter     = "rss_file_mb"
	bytesPerOp    = "allocated_per_op_bytes" // on the Go heap, by the average server
	allocsPerOp   = "allocations_per_op"
)

// stage is the setting of a workload: a ready server and the duration of the load.
type stage struct {
	process  *process   // where callers connect, unless the workload says otherwise
	others   []*process // the rest of its cluster
	duration time.Duration
	warm     time.Duration
	limit    int64 // of operations
	seed     uint64
	profile  profiler

	countsAllocations bool // window reads the servers' metrics, too
}

// workload is a named load whose figures appear in the table.
type workload struct {
	name  string // for -only and the results
	title string
	run   func(ctx context.Context, st *stage) (metrics, error)
}

// window runs f between two readings of the clocks and returns the figures
// for the operations that f did. f starts the work and waits for all of it.
func (st *stage) window(workload string, f func() (tally, error)) (metrics, error) {
	for _, p := range st.servers() {
		profiled := st.profile.begin(p, workload, st.duration)
		defer profiled()
	}
	bytesBefore, allocsBefore, err := st.allocated()
	if err != nil {
		return nil, err
	}
	before, err := usageOfAll(st.servers())
	if err != nil {
		return nil, err
	}
	own, err := harness.CPUClock(os.Getpid())
	if err != nil {
		return nil, err
	}
	t, err := f()
	if err != nil {
		return nil, err
	}
	ownAfter, err := harness.CPUClock(os.Getpid())
	if err != nil {
		return nil, err
	}
	after, err := usageOfAll(st.servers())
	if err != nil {
		return nil, err
	}
	mem, err := harness.MemoryOf(st.process.Pid())
	if err != nil {
		return nil, err
	}
	bytes, allocs, err := st.allocated()
	if err != nil {
		return nil, err
	}
	ops := float64(t.ops)
	m := metrics{
		"ops":         ops,
		wallTime:      t.wall.Seconds(),
		opsPerSecond:  ops / t.wall.Seconds(),
		cpuPerOp:      micros(after.CPU-before.CPU) / ops,
		generatorCPU:  micros(ownAfter-own) / ops,
		switchesPerOp: float64(after.Switches-before.Switches) / ops,
		readPerOp:     float64(after.ReadBytes-before.ReadBytes) / ops,
		writtenPerOp:  float64(after.WriteBytes-before.WriteBytes) / ops,
	}
	m.addMemory(mem)
	if st.countsAllocations {
		m[bytesPerOp] = (bytes - bytesBefore) / ops
		m[allocsPerOp] = (allocs - allocsBefore) / ops
	}
	if len(t.latencies) > 0 {
		m[latencyMedian] = micros(time.Duration(harness.Percentile(t.latencies, 50)))
		m[latencyTail] = micros(time.Duration(harness.Percentile(t.latencies, 99)))
	}
	return m, nil
}

// allocated returns the bytes and objects that the average server has allocated so far, if the stage counts them.
func (st *stage) allocated() (bytes, objects float64, err error) {
	if !st.countsAllocations {
		return 0, 0, nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	n := float64(len(st.servers()))
	for _, p := range st.servers() {
		values, err := scrapeAll(ctx, "http://"+p.addr+"/metrics", "go_memstats_alloc_bytes_total", "go_memstats_mallocs_total")
		if err != nil {
			return 0, 0, err
		}
		bytes += values[0] / n
		objects += values[1] / n
	}
	return bytes, objects, nil
}

// servers returns all processes whose CPU time counts.
func (st *stage) servers() []*process { return append([]*process{st.process}, st.others...) }

// usageOfAll adds up what the processes have consumed.
func usageOfAll(ps []*process) (harness.Usage, error) {
	var sum harness.Usage
	for _, p := range ps {
		u, err := harness.UsageOf(p.Pid())
		if err != nil {
			return harness.Usage{}, err
		}
		sum.CPU += u.CPU
		sum.Switches += u.Switches
		sum.ReadBytes += u.ReadBytes
		sum.WriteBytes += u.WriteBytes
	}
	return sum, nil
}

func (m metrics) addMemory(mem harness.Memory) {
	const mb = 1e6
	m[residentAfter] = float64(mem.Resident) / mb
	m[anonAfter] = float64(mem.Anon) / mb
	m[fileAfter] = float64(mem.File) / mb
}

func micros(d time.Duration) float64 { return float64(d) / float64(time.Microsecond) }

// callers returns the run of a workload in which so many callers, on so many
// connections, each repeat an operation of their own.
func callers(name, title string, count, conns int, build func(c caller) op) workload {
	return workload{name, title, func(ctx context.Context, st *stage) (metrics, error) {
		cs, closeAll, err := dialMany(st.process.addr, conns)
		if err != nil {
			return nil, err
		}
		defer closeAll()
		return st.callers(ctx, name, cs, count, build)
	}}
}

// secureCallers is callers over TLS.
func secureCallers(name, title string, count, conns int, build func(c caller) op) workload {
	return workload{name, title, func(ctx context.Context, st *stage) (metrics, error) {
		cs, closeAll, err := many(conns, func() (*grpc.ClientConn, error) { return dialTLS(st.process.secure) })
		if err != nil {
			return nil, err
		}
		defer closeAll()
		return st.callers(ctx, name, cs, count, build)
	}}
}

// callers lets so many callers share the connections evenly.
func (st *stage) callers(ctx context.Context, name string, cs []*grpc.ClientConn, count int, build func(c caller) op) (metrics, error) {
	ops := make([]op, count)
	for i := range ops {
		ops[i] = build(caller{conn: cs[i%len(cs)], id: i, seed: st.seed})
	}
	if _, err := drive(ctx, ops, st.warm, st.limit); err != nil {
		return nil, fmt.Errorf("while warming up: %w", err)
	}
	return st.window(name, func() (tally, error) { return drive(ctx, ops, st.duration, st.limit) })
}

// caller is what an operation is built from.
type caller struct {
	conn *grpc.ClientConn
	id   int
	seed uint64
}
