package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/doctor"
)

const (
	answerBytes  = 256 << 10 // kept of one answer of an endpoint
	metricsBytes = 1 << 20   // kept of the metrics of one
)

// collectSupport asks the cluster, its endpoints and this computer. It records what is
// missing in the archive and goes on; only ctx ends it early.
func collectSupport(ctx context.Context, s *session, o *supportOptions, a *supportArchive) {
	shown := s.bar("collecting", 0, cli.Count("parts"))
	defer shown.Clear()
	clean := func(found ...supportPart) (parts []supportPart) {
		for _, p := range found {
			parts = append(parts, a.clean(p))
			shown.Add(1)
		}
		return parts
	}
	var collecting sync.WaitGroup
	var host []supportPart
	collecting.Go(func() { host = hostParts(ctx, o, clean) })

	cluster, endpoints := clusterParts(ctx, s)
	cluster = clean(cluster...)
	each := make([][]supportPart, len(endpoints))
	for i, e := range endpoints {
		collecting.Go(func() { each[i] = clean(endpointParts(ctx, s, e)...) })
	}
	collecting.Wait()
	a.parts = slices.Concat(cluster, host, slices.Concat(each...))
}

// clusterParts returns the output of "kvctl status" and "kvctl doctor", and all endpoints
// of the cluster.
func clusterParts(ctx context.Context, s *session) (parts []supportPart, endpoints []string) {
	endpoints = slices.Clone(s.spec.Endpoints)
	status := supportPart{name: "cluster/status.txt", about: "the cluster as kvctl status shows it", limit: answerBytes}
	findings := supportPart{name: "cluster/doctor.txt", about: "what kvctl doctor finds", limit: answerBytes}
	client := s.doctorClient()
	v, err := s.survey(ctx, client)
	if err != nil {
		status.err, findings.err = err, err
		return []supportPart{status, findings}, distinctEndpoints(endpoints)
	}
	for _, m := range v.Members {
		endpoints = append(endpoints, m.GetClientURLs()...)
	}
	var page page
	clusterAnswer{v}.simple(&page)
	status.text = slices.Clone(page.Bytes())
	page.Reset()
	newDiagnosis(doctor.Examine(ctx, client, v, doctor.Options{CertificateFile: s.globals.cert})).simple(&page)
	findings.text = page.Bytes()
	return []supportPart{status, findings}, distinctEndpoints(endpoints)
}

// distinctEndpoints removes duplicates. Of two endpoints with one address it keeps the
// one with a scheme.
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

// endpointName returns an endpoint's address as a name for a directory, without
// credentials.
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
	return cli.Cut(strings.TrimLeft(address, "."), 60)
}

// endpointParts asks one endpoint for all that it reports, within the time limit of a
// request.
func endpointParts(ctx context.Context, s *session, endpoint string) []supportPart {
	s = s.sessionPerEndpoint()(endpoint)
	dir := "endpoints/" + endpointName(endpoint)
	ctx, cancel := context.WithTimeout(ctx, s.globals.commandTimeout)
	defer cancel()
	if err := s.checkReachable(ctx, endpoint); err != nil {
		return []supportPart{{name: dir, about: "all of " + endpoint, err: err}}
	}
	pageAt := func(path string) func() ([]byte, error) {
		return func() ([]byte, error) { return readPage(ctx, s, endpoint, path) }
	}
	questions := []struct {
		file, about string
		limit       int
		fetch       func() ([]byte, error)
	}{
		{"status.json", "its status, by the API", answerBytes, nil},
		{"members.json", "the members that it knows", answerBytes, nil},
		{"alarms.json", "the alarms that it knows", answerBytes, nil},
		{"version.json", "versions of the API", answerBytes, pageAt("/version")},
		{"kvd-version.json", "version of kvd", answerBytes, pageAt("/kvd/version")},
		{"health.txt", "/health", answerBytes, pageAt("/health")},
		{"readyz.txt", "/readyz", answerBytes, pageAt("/readyz?verbose")},
		{"livez.txt", "/livez", answerBytes, pageAt("/livez?verbose")},
		{"variables.json", "settings of its command line, and variables", answerBytes, func() ([]byte, error) { return readVariables(ctx, s, endpoint) }},
		{"metrics.txt", "/metrics", metricsBytes, pageAt("/metrics")},
		{"goroutines.txt", "what the member is doing, with enable-pprof", metricsBytes, pageAt("/debug/pprof/goroutine?debug=1")},
	}
	parts := make([]supportPart, len(questions))
	var asking sync.WaitGroup
	for i, q := range questions {
		parts[i] = supportPart{name: dir + "/" + q.file, about: q.about, limit: q.limit}
		if q.fetch != nil {
			asking.Go(func() { parts[i].text, parts[i].err = q.fetch() })
		}
	}
	asking.Go(func() { queryAPI(ctx, s, endpoint, parts[:3]) })
	asking.Wait()
	return parts
}

// queryAPI fills the parts for status, members and alarms.
func queryAPI(ctx context.Context, s *session, endpoint string, parts []supportPart) {
	c, err := s.dial(s.log, endpoint)
	if err != nil {
		for i := range parts {
			parts[i].err = err
		}
		return
	}
	defer closeClient(c)
	for i, call := range []func() (any, error){
		func() (any, error) { return c.Status(ctx, endpoint) },
		func() (any, error) { return c.MemberList(ctx, clientv3.WithSerializable()) },
		func() (any, error) { return c.AlarmList(ctx) },
	} {
		answer, err := call()
		if err == nil {
			parts[i].text, err = json.MarshalIndent(answer, "", "  ")
		}
		parts[i].err = err
	}
}

// readPage reads a page whatever its status code, which it puts first if it is not 200.
func readPage(ctx context.Context, s *session, endpoint, path string) ([]byte, error) {
	resp, err := s.request(ctx, endpoint, path)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusNotFound {
		return nil, fmt.Errorf("%w: %s is not served", errNotThere, path)
	}
	text, err := io.ReadAll(io.LimitReader(resp.Body, metricsBytes+1))
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		text = fmt.Appendf(nil, "%s\n%s", resp.Status, text)
	}
	return text, nil
}

// readVariables reads /debug/vars and removes secrets from the command line in it.
func readVariables(ctx context.Context, s *session, endpoint string) ([]byte, error) {
	text, err := readPage(ctx, s, endpoint, "/debug/vars")
	if err != nil {
		return nil, err
	}
	var all map[string]any
	if err := json.Unmarshal(text, &all); err != nil {
		return nil, fmt.Errorf("/debug/vars cannot be read: %w", err)
	}
	var words []string
	line, _ := all["cmdline"].([]any) // anything else is left out
	for _, word := range line {
		words = append(words, fmt.Sprint(word))
	}
	all["cmdline"] = commandLine(words)
	return json.MarshalIndent(all, "", "  ")
}
