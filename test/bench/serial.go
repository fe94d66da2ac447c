package main

import (
	"context"
	"fmt"
	"math"
	"os"
	"slices"

	"github.com/google/pprof/profile"

	"kvd/test/bench/harness"
)

// serialStage is a part of kvd's write path that only one goroutine at a time can run.
// Goroutines take over each other's stages, so a stage is found by its functions.
type serialStage struct {
	metric    string // CPU time per put
	functions []string
}

// Names of metrics of the serial stages, all per put and on the leader.
const (
	loopCPU     = "loop_cpu_us"
	walCPU      = "wal_cpu_us"
	applyCPU    = "apply_cpu_us"
	flushCPU    = "flush_cpu_us"
	leaderCPU   = "leader_cpu_us" // including the work that can run in parallel
	walSyncWall = "wal_sync_us"
	flushWall   = "flush_wall_us"
	ceiling16   = "ceiling_16_cores_per_s"
	ceiling64   = "ceiling_64_cores_per_s"
)

func serialStages() []serialStage {
	const in = "kvd/internal/replica."
	return []serialStage{
		{loopCPU, []string{in + "(*loop).round", in + "(*loop).tick"}},
		{walCPU, []string{in + "(*appender).run"}},
		{applyCPU, []string{in + "(*applier).runTasks"}},
		{flushCPU, []string{in + "(*flusher).run"}},
	}
}

// serialTimes loads kvd with puts from 512 callers, so that its batches are large, and divides
// the leader's CPU time among the stages in proportion to a CPU profile.
func serialTimes(name string) clusterWorkload {
	return clusterWorkload{name, func(ctx context.Context, cs *clusterStage) (metrics, error) {
		if err := fill(ctx, cs.process.addr, small); err != nil {
			return nil, err
		}
		conns, closeAll, err := dialAll(cs.servers(), 24)
		if err != nil {
			return nil, err
		}
		defer closeAll()
		ops := make([]op, 512)
		for i := range ops {
			ops[i] = putOp(caller{conn: conns[i%len(conns)], id: i, seed: cs.seed})
		}
		if _, err := drive(ctx, ops, cs.warm, cs.limit); err != nil {
			return nil, fmt.Errorf("while warming up: %w", err)
		}
		st := cs.stage
		st.duration *= 4 // A profile has only 100 samples for each second of CPU time.
		if !st.profile.on() {
			st.profile.dir = cs.dir
		}
		before, err := leaderTimes(ctx, st.process)
		if err != nil {
			return nil, err
		}
		var after metrics
		m, err := st.window(name, func() (t tally, err error) {
			if t, err = drive(ctx, ops, st.duration, math.MaxInt64); err == nil {
				after, err = leaderTimes(ctx, st.process)
			}
			return t, err
		})
		if err != nil {
			return nil, err
		}
		for metric := range after {
			m[metric] = (after[metric] - before[metric]) / m["ops"]
		}
		if err := m.addStages(st.profile.file(st.process, name, "cpu")); err != nil {
			return nil, err
		}
		alone := len(st.others) == 0
		m[ceiling16], m[ceiling64] = m.ceiling(16, alone), m.ceiling(64, alone)
		return m, nil
	}}
}

// leaderTimes returns a member's total times since it started.
func leaderTimes(ctx context.Context, p *process) (metrics, error) {
	cpu, err := harness.CPUClock(p.Pid())
	if err != nil {
		return nil, err
	}
	m := metrics{leaderCPU: micros(cpu)}
	for metric, series := range map[string]string{
		walSyncWall: "etcd_disk_wal_fsync_duration_seconds_sum",
		flushWall:   "etcd_disk_backend_commit_duration_seconds_sum",
	} {
		seconds, err := scrape(ctx, "http://"+p.addr+"/metrics", series)
		if err != nil {
			return nil, err
		}
		m[metric] = seconds * 1e6
	}
	return m, nil
}

// addStages divides m[leaderCPU] among the stages as the profile in the file does.
func (m metrics) addStages(file string) error {
	data, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	p, err := profile.ParseData(data)
	if err != nil {
		return fmt.Errorf("read %s: %w", file, err)
	}
	stages := serialStages()
	samples := map[string]int64{}
	var total int64
	for _, s := range p.Sample {
		samples[innermostStage(stages, s)] += s.Value[0]
		total += s.Value[0]
	}
	for _, stage := range stages {
		if samples[stage.metric] == 0 {
			return fmt.Errorf("none of the profile's %d samples is in %q; raise -duration, or update serialStages", total, stage.functions)
		}
		m[stage.metric] = m[leaderCPU] * float64(samples[stage.metric]) / float64(total)
	}
	m["samples"] = float64(total)
	return nil
}

// innermostStage returns the metric of the stage that a sample was taken in, or "".
func innermostStage(stages []serialStage, s *profile.Sample) string {
	for _, location := range s.Location {
		for _, line := range location.Line {
			for _, stage := range stages {
				if slices.Contains(stage.functions, line.Function.Name) {
					return stage.metric
				}
			}
		}
	}
	return ""
}

// ceiling estimates the most puts per second if each member has so many cores: either all
// cores are busy, or one stage is. It assumes that the disk is never the limit.
func (m metrics) ceiling(cores int, alone bool) float64 {
	slowest := max(m[loopCPU], m[walCPU], m[applyCPU])
	if alone { // A single member proposes the next batch only after it has applied the last.
		slowest = m[loopCPU] + m[walCPU] + m[applyCPU]
	}
	return 1e6 / max(slowest, m[flushCPU], m[leaderCPU]/float64(cores))
}

// serialLines are the rows of the table for one workload.
func serialLines(work, name string) []line {
	return []line{
		{work: work, figure: "Raft loop, CPU per put", workload: name, metric: loopCPU},
		{figure: "WAL, CPU per put", workload: name, metric: walCPU},
		{figure: "apply, CPU per put", workload: name, metric: applyCPU},
		{figure: "database commits, CPU per put", workload: name, metric: flushCPU},
		{figure: "the whole member, CPU per put", workload: name, metric: leaderCPU},
		{figure: "WAL syncs, wall time per put", workload: name, metric: walSyncWall},
		{figure: "database commits, wall time per put", workload: name, metric: flushWall},
		{figure: "throughput", workload: name, metric: opsPerSecond},
		{figure: "ceiling on 16 cores (an estimate)", workload: name, metric: ceiling16},
		{figure: "ceiling on 64 cores (an estimate)", workload: name, metric: ceiling64},
	}
}
