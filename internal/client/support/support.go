// Package support builds the support bundle of "kvctl support": an archive with diagnostics from
// the cluster and from this host, with secrets and stored data redacted.
package support

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/client/apiclient"
	"kvd/internal/health"
)

const (
	maxResponseBytes = 256 << 10 // size limit for most responses
	maxMetricsBytes  = 1 << 20   // size limit for metrics and goroutine dumps
)

// Options specifies what to collect and how to reach the cluster.
type Options struct {
	Name            string    // name of the archive's top directory
	Time            time.Time // when collection began
	Release, Commit string    // kvctl's version

	Endpoints []string      // configured by the user; Survey finds the others
	Timeout   time.Duration // for all requests to one endpoint
	Survey    func(context.Context) (Survey, error)
	Connect   func(endpoint string) Endpoint

	ConfigFiles []string               // if empty, all configuration files in /etc/kvd
	FindKvd     func() (string, error) // returns the path of the kvd binary

	Secrets  []string // redacted wherever they appear
	Progress func()   // called for each collected part, from several goroutines
}

// Survey is the state of the cluster as a whole.
type Survey struct {
	Status, Doctor []byte   // the output of "kvctl status" and "kvctl doctor"
	ClientURLs     []string // of all members
}

// Endpoint provides access to one endpoint.
type Endpoint struct {
	Transport apiclient.Transport
	Dial      func() (*clientv3.Client, error)
}

// Collect gathers diagnostics from the cluster, each endpoint and this host. Failures are recorded
// in the archive and do not stop the collection. Only canceling ctx stops it early.
func Collect(ctx context.Context, o *Options) *Archive {
	a := &Archive{name: o.Name, created: o.Time, scrub: newScrubber(o.Secrets...), release: o.Release, commit: o.Commit}
	redact := func(found ...part) (parts []part) {
		for _, p := range found {
			parts = append(parts, a.redact(p))
			o.Progress()
		}
		return parts
	}
	var collecting sync.WaitGroup
	var host []part
	collecting.Go(func() { host = hostParts(ctx, o, redact) })

	cluster, endpoints := clusterParts(ctx, o)
	cluster = redact(cluster...)
	each := make([][]part, len(endpoints))
	for i, e := range endpoints {
		collecting.Go(func() { each[i] = redact(endpointParts(ctx, o, e)...) })
	}
	collecting.Wait()
	a.parts = slices.Concat(cluster, host, slices.Concat(each...))
	return a
}

// clusterParts returns the output of "kvctl status" and "kvctl doctor", and all endpoints
// of the cluster.
func clusterParts(ctx context.Context, o *Options) (parts []part, endpoints []string) {
	survey, err := o.Survey(ctx)
	return []part{
		{name: "cluster/status.txt", description: "output of kvctl status", limit: maxResponseBytes, text: survey.Status, err: err},
		{name: "cluster/doctor.txt", description: "output of kvctl doctor", limit: maxResponseBytes, text: survey.Doctor, err: err},
	}, distinctEndpoints(slices.Concat(o.Endpoints, survey.ClientURLs))
}

// distinctEndpoints removes duplicate endpoints. If two have the same address, it prefers the one
// with a scheme.
func distinctEndpoints(all []string) (endpoints []string) {
	at := map[string]int{}
	for _, e := range all {
		name := endpointName(e)
		i, seen := at[name]
		switch {
		case !seen:
			at[name] = len(endpoints)
			endpoints = append(endpoints, e)
		case !strings.Contains(endpoints[i], "://"):
			endpoints[i] = e
		}
	}
	return endpoints
}

// endpointName converts an endpoint to a safe directory name that contains no credentials.
func endpointName(endpoint string) string {
	_, address, found := strings.Cut(endpoint, "://")
	if !found {
		address = endpoint
	}
	address = strings.Trim(address[strings.LastIndexByte(address, '@')+1:], "/")
	address = strings.Map(func(r rune) rune {
		if r == '.' || r == '-' || r >= '0' && r <= '9' || r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' {
			return r
		}
		return '_'
	}, address)
	address = strings.TrimLeft(address, ".")
	return address[:min(len(address), 60)]
}

// endpointParts collects all diagnostics from one endpoint, concurrently and within
// Options.Timeout.
func endpointParts(ctx context.Context, o *Options, endpoint string) []part {
	e := o.Connect(endpoint)
	dir := "endpoints/" + endpointName(endpoint)
	ctx, cancel := context.WithTimeout(ctx, o.Timeout)
	defer cancel()
	if err := e.Transport.CheckReachable(ctx, endpoint); err != nil {
		return []part{{name: dir, description: "all diagnostics from " + endpoint, err: err}}
	}
	get := func(path string) func() ([]byte, error) {
		return func() ([]byte, error) { return fetchHTTP(ctx, e, endpoint, path) }
	}
	sources := []struct {
		file, about string
		limit       int
		fetch       func() ([]byte, error)
	}{
		{"status.json", "member status", maxResponseBytes, nil},
		{"members.json", "member list", maxResponseBytes, nil},
		{"alarms.json", "alarm list", maxResponseBytes, nil},
		{"version.json", "API versions", maxResponseBytes, get("/version")},
		{"kvd-version.json", "kvd version", maxResponseBytes, get("/kvd/version")},
		{"report.json", "the member's report", maxResponseBytes, get(health.ReportPath)},
		{"health.txt", "/health", maxResponseBytes, get("/health")},
		{"readyz.txt", "/readyz", maxResponseBytes, get("/readyz?verbose")},
		{"livez.txt", "/livez", maxResponseBytes, get("/livez?verbose")},
		{
			"variables.json", "command line and /debug/vars", maxResponseBytes,
			func() ([]byte, error) { return readVariables(ctx, e, endpoint) },
		},
		{"metrics.txt", "/metrics", maxMetricsBytes, get("/metrics")},
		{"goroutines.txt", "goroutine dump (requires enable-pprof)", maxMetricsBytes, get("/debug/pprof/goroutine?debug=1")},
	}
	parts := make([]part, len(sources))
	var fetching sync.WaitGroup
	for i, q := range sources {
		parts[i] = part{name: dir + "/" + q.file, description: q.about, limit: q.limit}
		if q.fetch != nil {
			fetching.Go(func() { parts[i].text, parts[i].err = q.fetch() })
		}
	}
	fetching.Go(func() { queryAPI(ctx, e, endpoint, parts[:3]) })
	fetching.Wait()
	return parts
}

// queryAPI fills in three parts: the status, the member list and the alarm list, in that order.
func queryAPI(ctx context.Context, e Endpoint, endpoint string, parts []part) {
	c, err := e.Dial()
	if err != nil {
		for i := range parts {
			parts[i].err = err
		}
		return
	}
	defer c.Close()
	for i, call := range []func() (any, error){
		func() (any, error) { return c.Status(ctx, endpoint) },
		func() (any, error) { return c.MemberList(ctx, clientv3.WithSerializable()) },
		func() (any, error) { return c.AlarmList(ctx) },
	} {
		resp, err := call()
		if err == nil {
			parts[i].text, err = json.MarshalIndent(resp, "", "  ")
		}
		parts[i].err = err
	}
}

// fetchHTTP returns the response body for path. A 404 yields errNotAvailable. Any other status
// except 200 is prepended to the body.
func fetchHTTP(ctx context.Context, e Endpoint, endpoint, path string) ([]byte, error) {
	resp, err := e.Transport.Get(ctx, endpoint, path)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusNotFound {
		return nil, fmt.Errorf("%w: %s is not served", errNotAvailable, path)
	}
	text, err := io.ReadAll(io.LimitReader(resp.Body, maxMetricsBytes+1))
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		text = fmt.Appendf(nil, "%s\n%s", resp.Status, text)
	}
	return text, nil
}

// readVariables fetches /debug/vars and redacts secrets from the command line that it contains.
func readVariables(ctx context.Context, e Endpoint, endpoint string) ([]byte, error) {
	text, err := fetchHTTP(ctx, e, endpoint, "/debug/vars")
	if err != nil {
		return nil, err
	}
	var all map[string]any
	if err := json.Unmarshal(text, &all); err != nil {
		return nil, fmt.Errorf("parse /debug/vars: %w", err)
	}
	var words []string
	line, _ := all["cmdline"].([]any) // a value of any other type is dropped
	for _, word := range line {
		words = append(words, fmt.Sprint(word))
	}
	all["cmdline"] = redactCommandLine(words)
	return json.MarshalIndent(all, "", "  ")
}
