package peer

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptrace"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/health"
	"kvd/internal/state/member"
)

const (
	probeInterval = 4 * time.Second
	probeTimeout  = 4 * time.Second
	reportFailing = 5 * time.Second // interval between reports while probes fail
	// reportHealthy is the interval between reports while probes succeed.
	reportHealthy = 30 * time.Second
	clockDrift    = time.Second // a larger clock difference is logged as a warning

	// toleratedFailures is how many consecutive failures cause no symptom. Each further peer URL adds one
	// for probes, because one working URL is enough.
	toleratedFailures = 2
	// snapshotRetryLimit is the pause after which Raft is assumed to have stopped retrying a snapshot.
	snapshotRetryLimit = time.Minute

	// The names of the probed connection kinds in log messages.
	probeStreams = "ROUND_TRIPPER_RAFT_MESSAGE"
	probePosts   = "ROUND_TRIPPER_SNAPSHOT"
)

// errProbeStatus means that a probe was rejected over a working connection.
var errProbeStatus = errors.New("unexpected status")

// probeResponse is the JSON body of the response to a probe.
type probeResponse struct {
	OK  bool
	Now time.Time

	accepts string // from headerAccepts
}

// serveProbe handles a probe from another member. It closes the connection if the probe is meant for a third member,
// whose host name led here when it was dialed. Otherwise the probes would keep that connection in the sender's pool.
func (t *Transport) serveProbe(w http.ResponseWriter, r *http.Request) {
	if t.isForAnotherMember(r) {
		w.Header().Set("Connection", "close")
	}
	w.Header().Set(headerAccepts, snapshotEncoding)
	json.NewEncoder(w).Encode(probeResponse{OK: true, Now: time.Now()}) //nolint:errcheck // the requesting member has disconnected
}

// probeResult holds the results of the probes over one kind of connection.
type probeResult struct {
	ok        bool
	err       error
	roundTrip time.Duration // smoothed round-trip time
	drift     time.Duration // how far the member's clock is behind the local clock
	url       int           // index of the URL to probe next
}

func (r *probeResult) succeeded(sent, now time.Time, remote probeResponse) {
	trip := now.Sub(sent)
	if r.roundTrip == 0 {
		r.roundTrip = trip
	}
	r.roundTrip = r.roundTrip*7/8 + trip/8
	r.drift = now.Sub(remote.Now) - r.roundTrip/2
	r.ok = true
	r.err = nil
}

// probe periodically checks that the member responds, and measures its clock drift.
func (p *peer) probe(name string, via *connector) {
	result := &probeResult{err: errors.New("not probed yet")}
	tick := time.After(probeInterval) // An earlier probe would report a member that is still starting.
	report := time.NewTimer(reportFailing)
	defer report.Stop()
	for {
		select {
		case <-tick:
			tick = clock.NextPoll(probeInterval)
			p.probeOnce(result, via)
		case <-report.C:
			report.Reset(p.reportProbes(name, result))
		case <-p.ctx.Done():
			return
		}
	}
}

func (p *peer) probeOnce(result *probeResult, via *connector) {
	urls := p.urls.all()
	u := urls[result.url%len(urls)]
	ctx := p.ctx
	dials := !via.reuse // A pooled connection says nothing about DNS.
	if dials {
		ctx = p.traceLookup(ctx, u)
	}
	sent := time.Now()
	remote, err := p.sendProbe(ctx, via, u)
	if dials {
		p.recordDial(result, sent, err)
	}
	if err != nil {
		result.ok = false
		result.err = err
		result.url++
		return
	}
	if dials {
		p.unresolved.Store(nil) // The failed lookup may have been for another of the member's URLs.
	}
	result.succeeded(sent, time.Now(), remote)
}

// recordDial records the result of a probe that has dialed. A failure counts only if the member was connected
// throughout, so that a member that was down does not return with a streak.
func (p *peer) recordDial(earlier *probeResult, began time.Time, err error) {
	// A proxy that has passed the streams, but never a probe, filters by path.
	isFiltered := errors.Is(err, errProbeStatus) && earlier.roundTrip == 0
	if isFiltered || !p.isActiveSince(began) {
		err = nil
	}
	p.failedDials.record(err)
}

func (p *peer) isActiveSince(t time.Time) bool {
	since := p.status.activeSince()
	return !since.IsZero() && !since.After(t)
}

// failedLookup is a host name that did not resolve, and the peer URL that needed it.
type failedLookup struct{ url, host string }

// traceLookup returns a context that records whether a request to u can resolve its host name. The
// request's error would not tell, because the request may time out before the lookup does.
func (p *peer) traceLookup(ctx context.Context, u string) context.Context {
	var host string
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		DNSStart: func(lookup httptrace.DNSStartInfo) { host = lookup.Host },
		DNSDone: func(lookup httptrace.DNSDoneInfo) {
			if lookup.Err != nil {
				p.unresolved.Store(&failedLookup{url: u, host: host})
			} else {
				p.unresolved.Store(nil)
			}
		},
	})
}

// Problems reports the lookups, connections and snapshot transfers that keep failing. Of the latter two, it
// names only one member each.
func (t *Transport) Problems() health.Problems {
	peers := t.recipients.Load().peers
	all := unresolvedHosts(peers)
	add := func(code health.Code, p *peer, err error) {
		if !all.Has(code) {
			all = append(all, health.New(code, "peer", strings.Join(p.urls.all(), ","), "error", fmt.Sprintf("%.300v", err)))
		}
	}
	for _, id := range slices.Sorted(maps.Keys(peers)) {
		p := peers[id]
		if err := p.dialError(); err != nil {
			add(health.PeerDialsFail, p, err)
		}
		snapshots := p.failedSnapshots.load()
		isRetrying := p.snapshot.Load() || time.Since(snapshots.at) < snapshotRetryLimit
		if snapshots.count > toleratedFailures && isRetrying {
			add(health.SnapshotsFail, p, snapshots.err)
		}
	}
	return health.Merge(all)
}

// DialsFail reports whether a member is connected, but new connections to it keep failing.
func (t *Transport) DialsFail(id member.ID) bool {
	p := t.recipients.Load().peers[id]
	return p != nil && p.dialError() != nil
}

func (p *peer) dialError() error {
	if dials := p.failedDials.load(); dials.count >= toleratedFailures+len(p.urls.all()) && p.isActiveSince(dials.at) {
		return dials.err
	}
	return nil
}

// unresolvedHosts reports the host names that the latest probes could not resolve.
func unresolvedHosts(peers map[member.ID]*peer) health.Problems {
	var hosts []string
	for _, p := range peers {
		if failed := p.unresolved.Load(); failed != nil && slices.Contains(p.urls.all(), failed.url) {
			hosts = append(hosts, failed.host)
		}
	}
	if len(hosts) == 0 {
		return nil
	}
	slices.Sort(hosts)
	return health.Problems{health.New(health.PeerUnresolved, "hosts", strings.Join(slices.Compact(hosts), health.ListSeparator))}
}

func (p *peer) sendProbe(ctx context.Context, via *connector, u string) (remote probeResponse, err error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, u+"/raft/probing", nil)
	if err != nil {
		return remote, err
	}
	request.Header.Set(headerTo, p.id.String())
	response, err := via.RoundTrip(request)
	if err != nil {
		return remote, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(io.LimitReader(response.Body, maxShortResponseBytes))
	if err != nil {
		return remote, err
	}
	if response.StatusCode != http.StatusOK {
		return remote, via.nameProxy(request, fmt.Errorf("%w %d", errProbeStatus, response.StatusCode))
	}
	remote.accepts = response.Header.Get(headerAccepts)
	if err = json.Unmarshal(text, &remote); err == nil && !remote.OK {
		err = errors.New("the peer reports that it is unhealthy")
	}
	return remote, err
}

// reportProbes logs failed probes and clock drift, records the round-trip time, and returns the time
// until the next report.
func (p *peer) reportProbes(name string, result *probeResult) time.Duration {
	next := reportHealthy
	if !result.ok {
		next = reportFailing
		p.links.limitedLog.warn("health probes of remote peer are failing", p.id.String()+" "+name, "remote-peer-id", p.id.String(),
			"round-tripper-name", name, "rtt", result.roundTrip, "error", result.err)
	}
	if result.ok && result.drift > clockDrift {
		p.links.limitedLog.warn("the clock of remote peer is behind this host's; check time synchronization",
			p.id.String()+" "+name, "remote-peer-id", p.id.String(),
			"round-tripper-name", name, "clock-drift", result.drift, "rtt", result.roundTrip)
	}
	p.count.roundTrip.Observe(result.roundTrip.Seconds())
	return next
}
