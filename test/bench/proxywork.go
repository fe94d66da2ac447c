package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/test/bench/harness"
)

// Names of metrics of proxies.
const (
	addedMedian   = "added_p50_us" // the latency through the proxy less that without
	addedTail     = "added_p99_us"
	directMedian  = "direct_p50_us"
	watchesBehind = "watches" // at the member, for all of the proxy's watchers
)

// proxyStage is where a proxy workload runs. The process of its stage is the proxy, so only the proxy's CPU
// time counts.
type proxyStage struct {
	stage
	member  string // where clients connect to the member behind it
	metrics string // URL of the member's metrics
}

// proxyWorkload is one row of the table for proxies.
type proxyWorkload struct {
	name string
	run  func(ctx context.Context, ps *proxyStage) (metrics, error)
}

// proxyWorkloads returns the workloads in the order in which they run through one proxy. The workload that compares
// memory comes first, because it needs a new proxy.
func proxyWorkloads() []proxyWorkload {
	return []proxyWorkload{
		{"memproxy", proxyMemory},
		through("proxyput", 64, 8, putOp),
		through("proxyget", 64, 8, func(c caller) op { return getOp(c, false) }),
		{"proxyadds", added},
		through("proxyrange", 4, 4, rangeOp),
		{"proxywatch", watchThrough},
	}
}

// through returns a workload whose callers share connections to the proxy.
func through(name string, count, conns int, build func(c caller) op) proxyWorkload {
	return proxyWorkload{name, func(ctx context.Context, ps *proxyStage) (metrics, error) {
		cs, closeAll, err := dialMany(ps.process.addr, conns)
		if err != nil {
			return nil, err
		}
		defer closeAll()
		return ps.callers(ctx, name, cs, count, build)
	}}
}

// added reads alternately from the member and through the proxy, so that other load on the machine affects both
// equally.
func added(ctx context.Context, ps *proxyStage) (metrics, error) {
	var reads [2]op
	for i, addr := range []string{ps.member, ps.process.addr} {
		cs, closeAll, err := dialMany(addr, 1)
		if err != nil {
			return nil, err
		}
		defer closeAll()
		reads[i] = getOp(caller{conn: cs[0], seed: ps.seed}, false)
	}
	var took [2][]int64
	both := func(ctx context.Context) error {
		for i, read := range reads {
			at := time.Now()
			if err := read(ctx); err != nil {
				return err
			}
			took[i] = append(took[i], int64(time.Since(at)))
		}
		return nil
	}
	if _, err := drive(ctx, []op{both}, ps.warm, ps.limit); err != nil {
		return nil, fmt.Errorf("while warming up: %w", err)
	}
	took = [2][]int64{}
	m, err := ps.window("proxyadds", func() (tally, error) { return drive(ctx, []op{both}, ps.duration, ps.limit) })
	if err != nil {
		return nil, err
	}
	for _, each := range took {
		slices.Sort(each)
	}
	at := func(which int, p float64) float64 { return micros(time.Duration(harness.Percentile(took[which], p))) }
	m[directMedian] = at(0, 50)
	m[addedMedian] = at(1, 50) - at(0, 50)
	m[addedTail] = at(1, 99) - at(0, 99)
	return m, nil
}

// All of these watch the one key of oneKey.
const (
	proxyWatchers = 1000
	proxyConns    = 10
	proxyPuts     = 20 // a second
)

var oneKey = space{prefix: "/registry/leases/bench/lease-", n: 1, bytes: 256}

// watchThrough measures what it costs the proxy to deliver an event of one key to
// one of many watchers. The writers put at the member.
func watchThrough(ctx context.Context, ps *proxyStage) (metrics, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*ps.duration+drainTimeout)
	defer cancel()
	before, err := watchesAt(ctx, ps.metrics)
	if err != nil {
		return nil, err
	}
	spec := watcherSpec{proxyWatchers, proxyConns, oneKey, appendWatch(nil, oneKey.key(0), nil)}
	a, err := openWatcherGroup(ctx, []*process{ps.process}, spec)
	if err != nil {
		return nil, err
	}
	defer a.close()
	puts := max(1, int64(proxyPuts*ps.duration.Seconds()))
	m, err := ps.measureDelivery(ctx, a, "proxywatch", ps.member, puts, proxyPuts)
	if err != nil {
		return nil, err
	}
	after, err := watchesAt(ctx, ps.metrics)
	if err != nil {
		return nil, err
	}
	m[watchesBehind] = after - before
	return m, nil
}

// watchesAt reads how many watches a member has.
func watchesAt(ctx context.Context, url string) (float64, error) {
	return scrape(ctx, url, "etcd_debugging_mvcc_watcher_total")
}

// scrape returns the value of a Prometheus series without labels.
func scrape(ctx context.Context, url, name string) (float64, error) {
	values, err := scrapeAll(ctx, url, name)
	if err != nil {
		return 0, err
	}
	return values[0], nil
}

// scrapeAll is scrape for several series, which it takes from one response.
func scrapeAll(ctx context.Context, url string, names ...string) ([]float64, error) {
	ask, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	answer, err := http.DefaultClient.Do(ask)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		return nil, err
	}
	values := make([]float64, len(names))
	for i, name := range names {
		_, rest, _ := strings.Cut(string(text), "\n"+name+" ")
		value, _, _ := strings.Cut(rest, "\n")
		if values[i], err = strconv.ParseFloat(value, 64); err != nil {
			return nil, fmt.Errorf("%s has no metric %s", url, name)
		}
	}
	return values, nil
}

// proxyArgs is the command line of a proxy in front of the members with the given addresses.
func proxyArgs(name string, members ...string) func(p *process, profiling bool) []string {
	return func(p *process, profiling bool) []string {
		args := harness.ProxyArgs(name == etcdName, p.addr, p.DataDir, members...)
		if profiling {
			args = append(args, "--enable-pprof")
		}
		return args
	}
}

// proxyRounds runs the proxy workloads through each subject's proxy in turn. All proxies use one member, which runs
// the first subject.
func (b *benchmark) proxyRounds(ctx context.Context) error {
	chosen := selectWorkloads(proxyWorkloads(), func(w proxyWorkload) bool { return b.options.wants(w.name) })
	subjects := b.results.Subjects
	if len(chosen) == 0 || len(subjects) == 0 {
		return nil
	}
	dir, err := os.MkdirTemp(b.dir, "behind-")
	if err != nil {
		return err
	}
	member, err := subjects[0].startFilled(ctx, dir, false)
	if err != nil {
		return err
	}
	defer member.Kill()
	for round := 1; round <= b.options.rounds; round++ {
		for _, sub := range subjects {
			if err := b.runProxy(ctx, round, sub, member, chosen); err != nil {
				err = fmt.Errorf("round %d through %s's proxy: %w", round, sub.Name, err)
				if err := b.record(ctx, measurement{Workload: "proxy", Subject: sub.Name, Round: round}, err); err != nil {
					return err
				}
			}
		}
	}
	_, err = member.stop()
	return err
}

// runProxy runs the workloads through a new proxy.
func (b *benchmark) runProxy(ctx context.Context, round int, sub *subject, member *process, chosen []proxyWorkload) (err error) {
	dir, err := os.MkdirTemp(b.dir, sub.Name+"-proxy-")
	if err != nil {
		return err
	}
	proxied := *sub
	proxied.commandLine = proxyArgs(sub.Name, member.addr)
	p, err := proxied.serve(ctx, dir, b.options.profile != "")
	if err != nil {
		return err
	}
	defer func() { // etcd's proxy knows no other end
		p.Kill()
		err = errors.Join(err, os.RemoveAll(dir))
	}()
	ps := &proxyStage{member: member.addr, metrics: "http://" + member.addr + "/metrics", stage: b.stage(round)}
	ps.process = p
	for _, w := range chosen {
		m, err := w.run(ctx, ps)
		if err := b.record(ctx, measurement{w.name, sub.Name, round, m, ""}, err); err != nil {
			return err
		}
	}
	return nil
}
