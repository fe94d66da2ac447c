package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"time"

	"kvd/test/bench/harness"
)

// apiServerName is the workload of a real kube-apiserver. README.md describes it.
const apiServerName = "apiserver"

// Each node renews its lease every ten seconds, and one write in six updates a ConfigMap.
const (
	nodeCount, configMapCount = 500, 3000
	configMapBytes            = 4000
	apiWritesPerSecond        = 60
	configMapOneIn            = 6

	leasesPath     = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
	configMapsPath = "/api/v1/namespaces/default/configmaps"
)

// Names of the metrics that must level off. Each is the mean of the members.
const (
	goroutineCount  = "goroutines"
	descriptorCount = "descriptors"
	dataDirSize     = "data_dir_mb"
)

// underAPIServer logs the figures of each compaction interval, and returns the last ones.
func underAPIServer(ctx context.Context, cs *clusterStage) (m metrics, err error) {
	server, err := startKubeAPIServer(ctx, cs)
	if err != nil {
		return nil, err
	}
	defer server.Kill()
	load := apiServerLoad{clusterStage: cs, server: server, random: rand.New(rand.NewPCG(cs.seed, 0))}
	load.duration = cs.options.compaction
	if err := load.createObjects(ctx); err != nil {
		return nil, errors.Join(err, server.alive())
	}
	for i := range cs.options.intervals {
		if m, err = load.measureInterval(ctx); err != nil {
			return nil, errors.Join(err, server.alive())
		}
		fmt.Fprintf(cs.profile.log, "         interval %d: %s\n", i+1, m.intervalSummary())
	}
	return m, nil
}

// apiServerLoad sends one request at a time to kube-apiserver.
type apiServerLoad struct {
	*clusterStage
	server  *kubeAPIServer
	random  *rand.Rand
	writes  int
	samples []harness.Memory // of every member in every second of the current interval
}

func (l *apiServerLoad) createObjects(ctx context.Context) error {
	for i := range nodeCount {
		if err := l.server.call(ctx, http.MethodPost, leasesPath, fmt.Sprintf(`{"metadata":{"name":"n%d"}}`, i)); err != nil {
			return err
		}
	}
	texts := space{bytes: configMapBytes / 2} // before hexadecimal encoding
	for i := range configMapCount {
		object := fmt.Sprintf(`{"metadata":{"name":"c%d"},"data":{"text":"%x"}}`, i, texts.value(i))
		if err := l.server.call(ctx, http.MethodPost, configMapsPath, object); err != nil {
			return err
		}
	}
	return nil
}

func (l *apiServerLoad) write(ctx context.Context) error {
	l.writes++
	if l.writes%configMapOneIn == 0 {
		path := fmt.Sprintf("%s/c%d", configMapsPath, l.random.IntN(configMapCount))
		return l.server.call(ctx, http.MethodPatch, path, fmt.Sprintf(`{"data":{"at":"%d"}}`, time.Now().UnixNano()))
	}
	return l.server.renewLease(ctx, fmt.Sprintf("n%d", (l.writes-l.writes/configMapOneIn)%nodeCount))
}

// writeAndSample writes for one compaction interval. Memory rises and falls with each compaction and garbage
// collection, so a single sample would be arbitrary.
func (l *apiServerLoad) writeAndSample(ctx context.Context) (tally, error) {
	sampled := make(chan error, 1)
	l.samples = nil
	sample := func(context.Context) (err error) {
		l.samples, err = appendMemory(l.samples, l.servers())
		return err
	}
	go func() {
		_, _, err := schedule{perSecond: 1, duration: l.duration}.run(ctx, []op{sample})
		sampled <- err
	}()
	t, _, err := schedule{perSecond: apiWritesPerSecond, duration: l.duration, fromSend: true}.run(ctx, []op{l.write})
	return t, errors.Join(err, <-sampled)
}

func (l *apiServerLoad) measureInterval(ctx context.Context) (metrics, error) {
	before, err := deviceWrites(l.dir)
	if err != nil {
		return nil, err
	}
	m, err := l.window(apiServerName, func() (tally, error) { return l.writeAndSample(ctx) })
	if err != nil {
		return nil, err
	}
	after, err := deviceWrites(l.dir)
	if err != nil {
		return nil, err
	}
	m[writtenPerPut] = float64(after-before) / m["ops"] / clusterSize
	m.addMeanMemory(l.samples)
	m.addMeanPeak(l.samples[len(l.samples)-clusterSize:])
	l.profile.heap(l.process, apiServerName)
	for _, p := range l.servers() {
		counts, err := scrapeAll(ctx, "http://"+p.addr+"/metrics", "go_goroutines", "process_open_fds")
		if err != nil {
			return nil, err
		}
		bytes, err := diskUsage(p.DataDir)
		if err != nil {
			return nil, err
		}
		m[goroutineCount] += counts[0] / clusterSize
		m[descriptorCount] += counts[1] / clusterSize
		m[dataDirSize] += float64(bytes) / 1e6 / clusterSize
	}
	return m, nil
}

func (m metrics) intervalSummary() string {
	of := func(metric string) string { return figure(metric, m[metric]) }
	return fmt.Sprintf("%s and %s per write, %s resident (%s anonymous), %.0f goroutines, %.0f descriptors, %s of files",
		of(cpuPerOp), of(writtenPerPut), of(residentAfter), of(anonAfter), m[goroutineCount], m[descriptorCount], of(dataDirSize))
}
