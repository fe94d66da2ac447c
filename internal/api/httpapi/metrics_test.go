package httpapi

import (
	"compress/gzip"
	"io"
	"math/rand/v2"
	"net/http"
	"strconv"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"kvd/internal/base/metric"
	"kvd/internal/testkit"
)

func TestScrapesMatchThoseOfTheLibrary(t *testing.T) {
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	registry := prometheus.NewRegistry()
	gauges := metric.In(registry).Gauges("sample", "A sample.", "id")
	for range 3000 { // more than one buffer
		gauges.WithLabelValues(strconv.Itoa(random.Int())).Set(random.Float64())
	}
	s := (&member{}).gateway(Options{})
	s.gatherer = registry
	scrape := func(h http.Handler, accept, encoding string) [3]string {
		r := serveRequest(h, http.MethodGet, "/metrics", "Accept", accept, "Accept-Encoding", encoding)
		defer r.Body.Close()
		var from io.Reader = r.Body
		if r.Header.Get("Content-Encoding") == "gzip" {
			from = testkit.Value(gzip.NewReader(from))(t)
		}
		return [3]string{r.Header.Get("Content-Type"), r.Header.Get("Content-Encoding"), string(testkit.Value(io.ReadAll(from))(t))}
	}
	ours, theirs := s.Metrics(), promhttp.HandlerFor(registry, promhttp.HandlerOpts{})
	for _, accept := range []string{"", "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited"} {
		for _, encoding := range []string{"", "gzip", "gzip;q=0", "zstd", "deflate, gzip, br, zstd"} {
			if got, want := scrape(ours, accept, encoding), scrape(theirs, accept, encoding); got != want {
				t.Errorf("%q, %q: %q with %d bytes, want %q with %d", accept, encoding, got[:2], len(got[2]), want[:2], len(want[2]))
			}
		}
	}
}
