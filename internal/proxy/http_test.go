package proxy

import (
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// connectedProxy returns a proxy that is connected to the members at the given URLs and has no listener.
func connectedProxy(t *testing.T, urls ...string) *Proxy {
	t.Helper()
	p := New(Options{FailureWait: time.Second}, Dependencies{Log: slog.New(slog.DiscardHandler), Metrics: NewMetrics(prometheus.NewRegistry())})
	t.Cleanup(func() { p.endpoints.close(); p.server.Stop() })
	p.endpoints.replace(urls)
	testkit.Eventually(t, "all members are connected", func() bool { return p.Healthy() == len(urls) })
	return p
}

// The proxy reports new versions when they change, and the last known ones while no member
// responds.
func TestProxyReportsTheClusterVersions(t *testing.T) {
	t.Parallel()
	var line atomic.Int64
	line.Store(6)
	silent := fakeetcd.StartWithPages(t, nil, http.NotFoundHandler()).URL()
	talks := fakeetcd.StartWithPages(t, nil, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		now := line.Load()
		if r.URL.Path != "/version" || now == 0 {
			http.NotFound(w, r)
			return
		}
		fmt.Fprintf(w, `{"etcdserver":"3.9.9","etcdcluster":"3.%d.0","storage":"3.%[1]d.0"}`, now)
	})).URL()
	p := connectedProxy(t, silent, talks)
	testkit.Eventually(t, "the proxy reports the cluster version", func() bool { return p.Versions() == Versions{"3.6.0", "3.6.0"} })
	line.Store(7)
	testkit.Eventually(t, "the cluster has another version", func() bool { return p.Versions() == Versions{"3.7.0", "3.7.0"} })
	line.Store(0)
	requested := p.versions.queriedAt
	testkit.Eventually(t, "the proxy has queried a member again", func() bool { p.Versions(); return p.versions.queriedAt != requested })
	if got := p.Versions(); got != (Versions{"3.7.0", "3.7.0"}) {
		t.Errorf("while no member responds, the proxy reports %v", got)
	}
}

// The proxy learns the alarms from a member's HTTP health endpoint.
func TestAlarmsAreReportedWithAuthenticationEnabled(t *testing.T) {
	t.Parallel()
	p := connectedProxy(t, fakeetcd.StartWithPages(t, nil, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, name := range []string{"NOSPACE", "CORRUPT"} {
			if !slices.Contains(r.URL.Query()["exclude"], name) {
				http.Error(w, `{"health":"false","reason":"ALARM `+name+`"}`, http.StatusServiceUnavailable)
				return
			}
		}
		fmt.Fprint(w, `{"health":"true","reason":""}`)
	})).URL())
	testkit.Eventually(t, "it knows of both alarms", func() bool {
		return slices.Equal(p.endpoints.alarmsOverHTTP(t.Context()), []string{"NOSPACE", "CORRUPT"})
	})
}
