package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// fakeAPIServer has one object. Its lists lag behind the writes by lag revisions.
type fakeAPIServer struct {
	lag             int64
	fallback        bool // it reports that the members served its reads
	revision, lists atomic.Int64
}

func (f *fakeAPIServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	const object = `{"metadata":{"name":"a","resourceVersion":"%d"}}`
	switch {
	case r.URL.Path == "/metrics":
		fmt.Fprintf(w, "apiserver_watch_cache_consistent_read_total{fallback=\"%t\",success=\"true\"} %d\n", f.fallback, f.lists.Load())
	case r.Method == http.MethodGet:
		f.lists.Add(1)
		fmt.Fprintf(w, `{"items":[`+object+`]}`, f.revision.Load()-f.lag)
	default:
		fmt.Fprintf(w, object, f.revision.Add(1))
	}
}

func (f *fakeAPIServer) start(t *testing.T) *kubeAPIServer {
	server := httptest.NewServer(f)
	t.Cleanup(server.Close)
	return &kubeAPIServer{url: server.URL}
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want %q", err, text)
	}
}

func TestConsistentReadsAreMeasuredOnlyFromTheCache(t *testing.T) {
	t.Parallel()
	_, err := runSmall(t, isolatedWorkload{members: 1}, func(ctx context.Context, cs *clusterStage) (metrics, error) {
		cs.duration, cs.options.listRate = 25*time.Millisecond, 100
		for _, fallback := range []bool{false, true} {
			s := &consistentStage{clusterStage: cs, server: (&fakeAPIServer{fallback: fallback}).start(t)}
			s.server.process = cs.process // Any process has a CPU time.
			for _, reads := range []readLoad{oneReader("/quiet"), (*consistentStage).manyLists} {
				m, err := s.measure(ctx, "list", reads, (*consistentStage).leaseRenewals)
				if fallback {
					wantError(t, err, "served only 0 of")
					continue
				}
				if err != nil { // A busy machine falls behind the schedule.
					wantError(t, err, "did not sustain")
				}
				wantFigures(t, m, latencyMedian, latencyP90, opsPerSecond)
			}
		}
		return nil, nil
	})
	testkit.Must(t, err)
}

func TestLoadThatFallsBehindItsScheduleFails(t *testing.T) {
	testkit.Must(t, checkSustained(11*time.Second, 10*time.Second))
	wantError(t, checkSustained(12*time.Second, 10*time.Second), "did not sustain")
}

func TestReadsAreCheckedDuringARollingRestart(t *testing.T) {
	t.Parallel()
	m, err := runSmall(t, isolatedWorkload{members: clusterSize}, func(ctx context.Context, cs *clusterStage) (metrics, error) {
		puts, closeAll, err := unwatchedPuts(cs.cluster.members)
		testkit.Must(t, err)
		defer closeAll()
		s := &consistentStage{clusterStage: cs, server: new(fakeAPIServer).start(t), puts: puts}
		return s.checkStaleReads(ctx)
	})
	testkit.Must(t, err)
	wantFigures(t, m, checkedReads, checkedInRestart, cachedReads)
}

func TestStaleReadFailsTheCheck(t *testing.T) {
	c := &staleChecker{server: (&fakeAPIServer{lag: 1}).start(t)}
	wantError(t, c.check(t.Context(), "a"), "stale read")
}

func TestChecksThatCouldFindNoStaleReadFail(t *testing.T) {
	c := &staleChecker{server: new(fakeAPIServer).start(t)}
	for _, want := range []string{"no read was checked, and", "during the rolling restart", "served no read"} {
		_, err := c.result(0)
		wantError(t, err, want)
		c.restarting.Store(c.checked.Load() > 0)
		testkit.Must(t, c.check(t.Context(), "a"))
	}
}

func TestConsistentReadsNeedTheirServer(t *testing.T) {
	o := testkit.Value(parseOptions([]string{"-kvd=kvd", "-kubecache=kubecache"}, io.Discard))(t)
	if !o.wants("cacheget60") || o.wants("list60") || o.wants(apiServerName) {
		t.Error("without -only, the given binaries must select the workloads")
	}
	_, err := parseOptions([]string{"-kvd=kvd", "-only", "list60"}, io.Discard)
	wantError(t, err, "list60 needs -kube-apiserver")
}
