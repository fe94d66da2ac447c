// Command bench runs kvd and etcd in turn on one machine under the same load, and compares their throughput,
// latency, CPU time per operation and memory. It is not a stress test: it checks only a sample of the responses, so
// that a server that returns garbage does not count as fast. README.md explains how to use it.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"os"
	"os/signal"
	"path"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"time"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		if errors.Is(err, flag.ErrHelp) {
			os.Exit(2)
		}
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	o, err := parseOptions(args, os.Stderr)
	if err != nil {
		return err
	}
	if o.from != "" {
		r, err := loadResults(o.from)
		if err != nil {
			return err
		}
		return o.show(r)
	}
	// The generator has little garbage; collecting it less often leaves more
	// of the machine to the server. NB: servers do not inherit this.
	debug.SetGCPercent(400)
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	r, err := measure(ctx, o, os.Stderr)
	if r != nil {
		err = errors.Join(err, r.save(o.out), o.show(r))
	}
	if err == nil && len(r.faults()) > 0 {
		err = fmt.Errorf("%d measurements failed, see above", len(r.faults()))
	}
	if err == nil && o.pgo != "" {
		err = mergeProfiles(o.pgo, filepath.Join(o.profile, kvdName+"-*.cpu.pprof"))
	}
	return err
}

// show prints the results, and puts them into the document.
func (o *options) show(r *results) error {
	if err := r.print(os.Stdout); err != nil {
		return err
	}
	if o.markdown == "" {
		return nil
	}
	document, err := os.ReadFile(o.markdown)
	if err != nil {
		return err
	}
	text := string(document)
	for _, part := range r.parts() {
		if text, err = intoDocument(text, part.name, r.markdown(part)); err != nil {
			return fmt.Errorf("%s: %w", o.markdown, err)
		}
	}
	return os.WriteFile(o.markdown, []byte(text), 0o644)
}

// benchmark is one run of the program.
type benchmark struct {
	options options
	dir     string // of all data, removed at the end
	results *results
	log     io.Writer
}

// measure runs all selected workloads. After an error, it also returns the results so far.
func measure(ctx context.Context, o options, log io.Writer) (*results, error) {
	base := o.dir
	if base == "" {
		base = "/var/tmp" // unlike /tmp, never in memory
	}
	base, err := filepath.Abs(base) // Each server has its own working directory.
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(base, "kvd-bench-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	if o.profile != "" {
		if err := os.MkdirAll(o.profile, 0o755); err != nil {
			return nil, err
		}
	}
	c := benchmark{options: o, dir: dir, log: log, results: &results{Began: time.Now(), Options: o.String()}}
	if c.results.Machine, err = describe(dir); err != nil {
		return nil, err
	}
	if err := c.findSubjects(); err != nil {
		return nil, err
	}
	err = c.rounds(ctx)
	if err == nil {
		err = c.smallStores(ctx)
	}
	if err == nil {
		err = c.clusterRounds(ctx)
	}
	if err == nil {
		err = c.isolatedRounds(ctx)
	}
	if err == nil {
		err = c.consistentRounds(ctx)
	}
	if err == nil {
		err = c.fleetRounds(ctx)
	}
	if err == nil {
		err = c.peerRounds(ctx)
	}
	if err == nil && o.wants(defragName) {
		err = c.defrags(ctx)
	}
	if err == nil {
		err = c.proxyRounds(ctx)
	}
	if err == nil && o.wants(proxyWatchesName) {
		err = c.proxyWatches(ctx)
	}
	if err == nil && o.wants(restartName) {
		err = c.restarts(ctx)
	}
	if err == nil {
		err = c.populations(ctx)
	}
	if err == nil && o.wants(transferName) {
		err = c.transfers(ctx)
	}
	if err == nil && o.wants(sizesName) {
		err = c.sizes(ctx)
	}
	if err == nil {
		err = c.dataSetRounds(ctx)
	}
	c.results.Took = time.Since(c.results.Began).Round(time.Second).String()
	return c.results, err
}

// findSubjects finds the subjects and the peers.
func (b *benchmark) findSubjects() error {
	for _, binary := range []struct{ name, path string }{{etcdName, b.options.etcd}, {baseName, b.options.base}, {kvdName, b.options.kvd}} {
		if binary.path == "" {
			continue
		}
		sub, err := newSubject(binary.name, binary.path)
		if err != nil {
			return err
		}
		b.results.Subjects = append(b.results.Subjects, sub)
	}
	for _, binary := range []struct {
		name, path string
		args       func(p *process, profiling bool) []string
	}{{zookeeperName, b.options.zookeeper, zookeeperArgs}, {natsName, b.options.nats, natsArgs}} {
		if binary.path == "" {
			continue
		}
		peer, err := newSubject(binary.name, binary.path)
		if err != nil {
			return err
		}
		peer.commandLine = binary.args
		b.results.Peers = append(b.results.Peers, peer)
	}
	return nil
}

// record stores a measurement, or the error in its place. It returns an error only if the context is done.
func (b *benchmark) record(ctx context.Context, m measurement, err error) error {
	if err != nil {
		m.Metrics, m.Fault = nil, err.Error()
	}
	b.results.Measurements = append(b.results.Measurements, m)
	fmt.Fprintf(b.log, "round %d  %-6s %-10s %s\n", m.Round, m.Subject, m.Workload, m.summary())
	return ctx.Err()
}

func (m *measurement) summary() string {
	if m.Fault != "" {
		return "FAULT: " + m.Fault
	}
	if text := m.summaryOf(slices.Concat(consistentLines(), linesOfDataSet(path.Dir(m.Workload)))); text != "" {
		return text
	}
	if m.Workload == transferName {
		return m.transferSummary()
	}
	if m.Workload == apiServerName {
		return m.Metrics.intervalSummary()
	}
	if _, ok := m.Metrics[fleetCPU]; ok {
		return m.Metrics.fleetSummary()
	}
	if _, ok := m.Metrics[baseSize+catchUpCPU]; ok {
		return m.Metrics.catchUpSummary()
	}
	if rate, ok := m.Metrics[sustainedRate]; ok {
		return fmt.Sprintf("%s with p99 %s", figure("_per_s", rate), figure("_us", m.Metrics[latencyTail]))
	}
	if cpu, ok := m.Metrics[idleCPU]; ok {
		return figure(idleCPU, cpu) + " of CPU per second"
	}
	if written, ok := m.Metrics[writtenPerPut]; ok {
		return figure(writtenPerPut, written) + " written per put"
	}
	if _, ok := m.Metrics[arriveTail]; ok {
		return m.populationSummary()
	}
	if _, ok := m.Metrics[keyCount]; ok {
		return m.sizeSummary()
	}
	if wall, ok := m.Metrics["start_wall_s"]; ok {
		return fmt.Sprintf("start %s, resident %s", figure("_s", wall), figure("_mb", m.Metrics[residentAfter]))
	}
	if gap, ok := m.Metrics[failOver]; ok {
		return fmt.Sprintf("fail-over %s, at most %s", figure("_us", gap), figure("_us", m.Metrics[failOverMax]))
	}
	if wall, ok := m.Metrics[caughtUp]; ok {
		return fmt.Sprintf("caught up in %s, puts p99 %s", figure("_s", wall), figure("_us", m.Metrics[latencyTail]))
	}
	if ratio, ok := m.Metrics[tailOfIdle]; ok {
		return fmt.Sprintf("puts p99 %s idle, %s meanwhile (%.2f), defragmented in %s",
			figure("_us", m.Metrics[idleTail]), figure("_us", m.Metrics[latencyTail]), ratio, figure("_s", m.Metrics[defragWall]))
	}
	own, ok := m.Metrics[generatorCPU]
	if !ok {
		own = math.NaN()
	}
	return fmt.Sprintf("%s an op, %s (generator %s)", figure("_us", m.Metrics[cpuPerOp]),
		figure("_per_s", m.Metrics[opsPerSecond]), figure("_us", own))
}

// summaryOf lists the figures that the lines show of the measurement.
func (m *measurement) summaryOf(lines []line) string {
	var parts []string
	for _, l := range lines {
		if l.workload == m.Workload {
			parts = append(parts, l.figure+" "+figure(l.metric, m.Metrics[l.metric]))
		}
	}
	return strings.Join(slices.Compact(parts), "; ")
}

// rounds runs the workloads on each subject in turn, in every round.
func (b *benchmark) rounds(ctx context.Context) error {
	chosen := selectWorkloads(workloads(), func(w workload) bool { return b.options.wants(w.name) })
	if len(chosen) == 0 {
		return nil
	}
	return b.eachRound(ctx, "round", func(round int, subs []*subject) error { return b.runRound(ctx, round, subs, chosen) })
}

// runRound runs the workloads on fresh servers with fresh data.
func (b *benchmark) runRound(ctx context.Context, round int, subs []*subject, chosen []workload) (err error) {
	dir, err := os.MkdirTemp(b.dir, "round-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	servers := make([]*process, len(subs))
	for i, sub := range subs {
		if servers[i], err = sub.startFilled(ctx, dir, b.options.profile != ""); err != nil {
			return fmt.Errorf("%s: %w", sub.Name, err)
		}
		defer servers[i].Kill()
	}
	for _, w := range chosen {
		err := b.interleave(ctx, round, subs, w.name, func(i int, st stage) (metrics, error) {
			st.process = servers[i]
			return w.run(ctx, &st)
		})
		if err != nil {
			return err
		}
	}
	for _, p := range servers {
		if _, err := p.stop(); err != nil {
			return err
		}
	}
	return nil
}

// selectWorkloads returns the selected workloads, in order.
func selectWorkloads[W any](works []W, wanted func(W) bool) []W {
	return slices.DeleteFunc(works, func(w W) bool { return !wanted(w) })
}

// stage returns the stage for a round, without a process.
func (b *benchmark) stage(round int) stage {
	return stage{
		duration: b.options.duration,
		warm:     b.options.duration / 5,
		limit:    2_000_000,
		seed:     uint64(round),
		profile:  b.profiler(round),
	}
}

func (b *benchmark) profiler(round int) profiler {
	return profiler{dir: b.options.profile, round: round, log: b.log}
}

// startFilled executes a server in a new directory below parent, and gives it the keys of small and large.
func (s *subject) startFilled(ctx context.Context, parent string, profiling bool) (*process, error) {
	dir, err := os.MkdirTemp(parent, s.Name+"-")
	if err != nil {
		return nil, err
	}
	p, err := s.serve(ctx, dir, profiling)
	if err != nil {
		return nil, err
	}
	err = fill(ctx, p.addr, small)
	if err == nil {
		err = fill(ctx, p.addr, large)
	}
	if err != nil {
		p.Kill()
		return nil, err
	}
	return p, nil
}

// restarts fills every subject once, then starts them again in turn.
func (b *benchmark) restarts(ctx context.Context) error {
	var trials []*restartTrial
	for _, sub := range b.results.Subjects {
		t := &restartTrial{
			subject: sub,
			dir:     filepath.Join(b.dir, "restart-"+sub.Name),
			keys:    space{prefix: "/registry/pods/restart/pod-", n: b.options.fillKeys, bytes: 256},
			settle:  b.options.settle,
			profile: b.profiler(0),
		}
		if err := os.Mkdir(t.dir, 0o700); err != nil {
			return err
		}
		m, err := t.first(ctx)
		if err := b.record(ctx, measurement{"fill", sub.Name, 1, m, ""}, err); err != nil {
			return err
		}
		if err == nil {
			trials = append(trials, t)
		}
	}
	for round := 1; round <= b.options.rounds; round++ {
		for _, t := range trials {
			t.profile.round = round
			m, err := t.again(ctx)
			if err := b.record(ctx, measurement{"restart", t.subject.Name, round, m, ""}, err); err != nil {
				return err
			}
		}
	}
	return nil
}
