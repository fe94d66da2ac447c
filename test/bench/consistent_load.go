package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/base/clock"
	"kvd/test/bench/harness"
)

// Names of metrics of consistent reads. The CPU times are per second of the schedule.
const (
	latencyP90   = "p90_us"
	membersCPU   = "members_cpu_us"
	apiServerCPU = "apiserver_cpu_us"
	combinedCPU  = "combined_cpu_us"
)

// readLoad reads from the stage's server for a duration.
type readLoad func(s *consistentStage, ctx context.Context, duration time.Duration) (tally, error)

// writeLoad prepares the writes that run beside the reads.
type writeLoad func(s *consistentStage, ctx context.Context) (writers, error)

// writers share writes at a fixed total rate.
type writers struct {
	perSecond float64
	ops       []op
}

// measure runs the reads beside the writes, after a warm-up. It fails unless the watch cache has served every read.
func (s *consistentStage) measure(ctx context.Context, name string, reads readLoad, writes writeLoad) (metrics, error) {
	w, err := writes(s, ctx)
	if err != nil {
		return nil, err
	}
	cachedBefore, err := s.server.readsFromCache(ctx)
	if err != nil {
		return nil, err
	}
	read := func(ctx context.Context, duration time.Duration) (tally, error) { return reads(s, ctx, duration) }
	warm, err := w.beside(ctx, s.warm, read)
	if err != nil {
		return nil, fmt.Errorf("while warming up: %w", err)
	}
	st := s.stage
	st.duration *= footprintWindows
	var t tally
	var serverCPU time.Duration
	m, err := st.window(name, func() (tally, error) {
		before, errBefore := harness.CPUClock(s.server.Pid())
		t, err = w.beside(ctx, st.duration, read)
		after, errAfter := harness.CPUClock(s.server.Pid())
		serverCPU = after - before
		return t, errors.Join(err, errBefore, errAfter)
	})
	if err != nil {
		return nil, err
	}
	cached, err := s.server.readsFromCache(ctx)
	if err != nil {
		return nil, err
	}
	if served, sent := cached-cachedBefore, warm.ops+t.ops; served < sent {
		return nil, fmt.Errorf("the watch cache served only %d of %d reads", served, sent)
	}
	m[latencyP90] = micros(time.Duration(harness.Percentile(t.latencies, 90)))
	m[membersCPU] = m[cpuPerOp] * m["ops"] / st.duration.Seconds()
	m[apiServerCPU] = micros(serverCPU) / st.duration.Seconds()
	m[combinedCPU] = m[membersCPU] + m[apiServerCPU]
	return m, checkSustained(t.wall, st.duration)
}

// checkSustained fails a load that took much longer than its schedule, because it did not have the stated rates.
func checkSustained(took, scheduled time.Duration) error {
	const lastResponse = 500 * time.Millisecond
	if took > scheduled+scheduled/10+lastResponse {
		return fmt.Errorf("the servers did not sustain the load: %v of it took %v", scheduled, took.Round(time.Millisecond))
	}
	return nil
}

// beside writes while read runs. It returns the tally of the reads, with the time until both have finished.
func (w writers) beside(ctx context.Context, duration time.Duration, read func(context.Context, time.Duration) (tally, error)) (tally, error) {
	var writing sync.WaitGroup
	var writeErr error
	start := time.Now()
	writing.Go(func() { _, _, writeErr = schedule{perSecond: w.perSecond, duration: duration}.run(ctx, w.ops) })
	t, err := read(ctx, duration)
	writing.Wait()
	t.wall = time.Since(start)
	return t, errors.Join(err, writeErr)
}

func directPuts(perSecond float64) writeLoad {
	return func(s *consistentStage, _ context.Context) (writers, error) { return writers{perSecond, s.puts}, nil }
}

// leaseRenewals writes through kube-apiserver. Each writer has a new node lease of its own, so no writes conflict.
func (s *consistentStage) leaseRenewals(ctx context.Context) (writers, error) {
	const leases = 20
	w := writers{perSecond: apiWritesPerSecond}
	for range leases {
		lease, err := s.server.create(ctx, leasesPath)
		if err != nil {
			return w, err
		}
		w.ops = append(w.ops, func(ctx context.Context) error { return s.server.renewLease(ctx, lease.Metadata.Name) })
	}
	return w, nil
}

// oneReader reads the path again after each response. Its pauses are random, so that it cannot fall into step with
// the writes or with the cache's requests for progress.
func oneReader(path string) readLoad {
	const maxPause = 60 * time.Millisecond
	return func(s *consistentStage, ctx context.Context, duration time.Duration) (tally, error) {
		random := rand.New(rand.NewPCG(s.seed, 0))
		var latencies []int64
		t, err := drive(ctx, []op{func(ctx context.Context) error {
			if err := clock.Sleep(ctx, time.Duration(random.Int64N(int64(maxPause)))); err != nil {
				return err
			}
			sent := time.Now()
			err := s.server.call(ctx, http.MethodGet, path, "")
			latencies = append(latencies, int64(time.Since(sent)))
			return err
		}}, duration, s.limit)
		slices.Sort(latencies)
		t.latencies = latencies
		return t, err
	}
}

// manyLists lists the quiet resources in turn, at a total rate that does not depend on the latency.
func (s *consistentStage) manyLists(ctx context.Context, duration time.Duration) (tally, error) {
	paths := quietResources()
	var next atomic.Int64
	list := func(ctx context.Context) error {
		return s.server.call(ctx, http.MethodGet, paths[int(next.Add(1))%len(paths)], "")
	}
	// There are enough callers for lists that take half a second.
	callers := slices.Repeat([]op{list}, s.options.listRate/2+1)
	t, _, err := schedule{perSecond: float64(s.options.listRate), duration: duration}.run(ctx, callers)
	return t, err
}

// quietResources returns the paths of 20 resources that have a watch cache and do not change.
func quietResources() (paths []string) {
	for _, group := range [][2]string{
		{"/api/v1", "services pods secrets configmaps serviceaccounts persistentvolumeclaims"},
		{"/api/v1", "podtemplates replicationcontrollers resourcequotas limitranges"},
		{"/apis/apps/v1", "deployments replicasets statefulsets daemonsets controllerrevisions"},
		{"/apis/batch/v1", "jobs cronjobs"},
		{"/apis/networking.k8s.io/v1", "ingresses networkpolicies"},
		{"/apis/policy/v1", "poddisruptionbudgets"},
	} {
		for resource := range strings.FieldsSeq(group[1]) {
			paths = append(paths, group[0]+"/namespaces/default/"+resource)
		}
	}
	return paths
}
