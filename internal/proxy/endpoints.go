package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/transport/rpc"
)

// The delay between connection attempts starts at minBackoff and grows to maxBackoff while attempts
// fail.
const minBackoff, maxBackoff = 100 * time.Millisecond, 2 * time.Second

// endpoint is one client URL of a member, with its persistent connections.
type endpoint struct {
	url    string
	target dialTarget
	calls  *rpc.Client
	// Watches and lease renewals have their own connections. They then neither use up the HTTP/2 streams
	// of other calls nor wait behind long responses, and a member that refuses one kind serves the others.
	watches, renewals *rpc.Client

	// stay is canceled by evict, and then replaced, when watches must leave the member.
	stay  context.Context
	evict context.CancelFunc

	ready          bool      // e.calls is connected
	loops          bool      // the endpoint points back to this proxy
	unhealthySince time.Time // zero if the last health check passed
	ejectedUntil   time.Time // until then, the endpoint is used only if there is no other
	lastError      string    // the most recent failure
	since          time.Time // see update
	drop           context.CancelFunc
}

// usable reports whether the endpoint is connected and has no known fault.
func (e *endpoint) usable(now time.Time) bool {
	return e.ready && !e.loops && e.unhealthySince.IsZero() && !now.Before(e.ejectedUntil)
}

// update runs the callback, and sets e.since if the endpoint becomes usable or unusable as a
// result. If one failure follows another, e.since therefore remains the time of the first. The
// caller must hold endpoints.mu.
func (e *endpoint) update(now time.Time, change func()) {
	was := e.usable(now)
	change()
	if e.usable(now) != was {
		e.since = now
	}
}

// endpoints is the set of known client URLs. Each endpoint has a goroutine that maintains its
// connection.
type endpoints struct {
	log           *slog.Logger
	failureWait   time.Duration
	dialTimeout   time.Duration                    // see Options.DialTimeout
	tls           func() *tls.Config               // for https and unixs; nil if TLS is not configured
	reviewServer  func(*tls.ConnectionState) error // may be nil
	agent         string                           // see rejectOwn
	checkInterval time.Duration

	running sync.WaitGroup
	mu      sync.Mutex
	all     []*endpoint
	next    int
	changed chan struct{} // closed and replaced when an endpoint becomes ready or the list changes
	closed  bool
}

func newEndpoints(o Options, deps Dependencies) *endpoints {
	return &endpoints{
		log:           deps.Log,
		failureWait:   o.FailureWait,
		dialTimeout:   o.DialTimeout,
		checkInterval: cmp.Or(o.CheckInterval, checkInterval),
		tls:           deps.TLS,
		reviewServer:  deps.Review,
		agent:         newAgent(),
		changed:       make(chan struct{}),
	}
}

// replace sets the list of endpoints. Endpoints that remain in the list keep their connections and
// health state.
func (es *endpoints) replace(urls []string) {
	es.mu.Lock()
	defer es.mu.Unlock()
	if es.closed {
		return
	}
	var kept []*endpoint
	for _, e := range es.all {
		if slices.Contains(urls, e.url) {
			kept = append(kept, e)
			continue
		}
		es.log.Info("removed an endpoint", "endpoint", e.url)
		e.drop()
	}
	for _, u := range urls {
		if slices.ContainsFunc(kept, func(e *endpoint) bool { return e.url == u }) {
			continue
		}
		e, err := es.open(u)
		if err != nil {
			es.log.Warn("ignoring an unusable endpoint", "endpoint", u, "error", err)
			continue
		}
		es.log.Info("added an endpoint", "endpoint", u)
		kept = append(kept, e)
	}
	es.all = kept
	es.wakeLocked()
}

// wakeLocked wakes the calls that are waiting for an endpoint.
func (es *endpoints) wakeLocked() {
	close(es.changed)
	es.changed = make(chan struct{})
}

// open creates an endpoint and starts the goroutine that maintains it until it is dropped.
func (es *endpoints) open(text string) (*endpoint, error) {
	at, err := parseDialTarget(text)
	if err != nil {
		return nil, err
	}
	if at.secure && es.tls == nil {
		return nil, fmt.Errorf("%s requires TLS, but no trusted CA is configured; set trusted-ca-file", text)
	}
	ctx, cancel := context.WithCancel(context.Background())
	e := &endpoint{url: text, target: at, drop: cancel, since: time.Now()}
	o := rpc.ClientOptions{
		Dial:   func(ctx context.Context) (net.Conn, error) { return es.dial(ctx, at, "h2") },
		Secure: at.secure, Authority: at.authority, UserAgent: es.agent,
	}
	if at.secure {
		o.Review = es.review
	}
	e.calls = rpc.NewClient(o)
	o.Grow = true
	e.watches = rpc.NewClient(o)
	e.renewals = rpc.NewClient(o)
	e.stay, e.evict = context.WithCancel(context.Background())
	es.running.Go(func() { es.follow(ctx, e) })
	return e, nil
}

// follow keeps the endpoint's connection for calls open and tracks its state. When the endpoint is
// dropped, it aborts all calls on it.
func (es *endpoints) follow(ctx context.Context, e *endpoint) {
	defer e.calls.Close()
	defer e.watches.Close()
	defer e.renewals.Close()
	for wait, failing := minBackoff, false; ; {
		began := time.Now()
		lost, err := e.calls.Connect(ctx)
		switch {
		case err == nil:
			es.checkHealth(ctx, e, lost) // before any call, because a starting member on kvd 1.15.0 can return old data
			es.recordState(e, true)
			es.checkHealthUntil(ctx, e, lost)
			es.recordState(e, false)
			wait = minBackoff
		// eject only once; otherwise a recovered member would stay ejected for longer
		case ctx.Err() == nil && !failing:
			es.eject(e, err)
		case ctx.Err() == nil:
			es.recordFailure(e, err)
		}
		failing = err != nil
		// add jitter, so that proxies do not all reconnect at once
		if clock.Sleep(ctx, wait-rand.N(wait/5)-time.Since(began)) != nil {
			return
		}
		wait = min(wait*8/5, maxBackoff)
	}
}

// recordState records that the connection for calls was established or lost.
func (es *endpoints) recordState(e *endpoint, ready bool) {
	es.mu.Lock()
	defer es.mu.Unlock()
	e.update(time.Now(), func() {
		e.ready = ready
		if !ready {
			e.loops = false
			e.unhealthySince = time.Time{}
		}
	})
	if ready {
		es.wakeLocked()
	}
}

// recordFailure records the error of a repeated connection attempt.
func (es *endpoints) recordFailure(e *endpoint, failure error) {
	es.mu.Lock()
	defer es.mu.Unlock()
	e.lastError = failure.Error()
}

// eject marks a failed endpoint so that pick avoids it for failureWait. An endpoint that points
// back to this proxy is never picked for as long as its connection lasts.
func (es *endpoints) eject(e *endpoint, failure error) {
	es.mu.Lock()
	defer es.mu.Unlock()
	now := time.Now()
	why := status.Convert(failure).Message()
	if now.After(e.ejectedUntil) {
		es.log.Warn("temporarily ejected a failed endpoint", "endpoint", e.url, "for", es.failureWait, "reason", why)
	}
	e.update(now, func() {
		e.loops = e.loops || loopsToSelf(failure)
		e.ejectedUntil = now.Add(es.failureWait)
		e.lastError = why
	})
}

// pick chooses, round-robin, a connected endpoint that the caller has not tried yet. It returns an
// ejected or unhealthy endpoint only if there is no other, and nil if there is none at all.
func (es *endpoints) pick(tried []*endpoint) *endpoint {
	es.mu.Lock()
	defer es.mu.Unlock()
	now, fallback := time.Now(), -1
	for i := range es.all {
		at := (es.next + i) % len(es.all)
		switch e := es.all[at]; {
		case !e.ready || e.loops || slices.Contains(tried, e):
		case !e.usable(now):
			// An unhealthy member comes last, because it can return old data.
			if fallback < 0 || e.unhealthySince.IsZero() && !es.all[fallback].unhealthySince.IsZero() {
				fallback = at
			}
		default:
			es.next = (at + 1) % len(es.all)
			return e
		}
	}
	if fallback < 0 {
		return nil
	}
	es.next = (fallback + 1) % len(es.all)
	return es.all[fallback]
}

// untilDone makes choose wait for as long as its context allows.
const untilDone time.Duration = math.MaxInt64

// choose is like pick, but waits up to the given time for an endpoint. If the caller has tried all of
// them, choose pauses and then returns one of those. Any error is a gRPC status.
func (es *endpoints) choose(ctx context.Context, tried []*endpoint, wait time.Duration) (*endpoint, error) {
	if e := es.pick(tried); e != nil {
		return e, nil
	}
	limited, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	if len(tried) > 0 {
		_ = clock.Sleep(limited, minBackoff)
	}
	for limited.Err() == nil {
		es.mu.Lock()
		changed := es.changed
		es.mu.Unlock()
		if e := es.pick(nil); e != nil {
			return e, nil
		}
		select {
		case <-changed:
		case <-limited.Done():
		}
	}
	code := codes.Unavailable
	if ctx.Err() != nil {
		code = status.FromContextError(ctx.Err()).Code()
	}
	return nil, status.Error(code, es.noneError().Error())
}

// noneError returns an ErrNoEndpoint that describes the state of every endpoint.
func (es *endpoints) noneError() error {
	states := es.states()
	if len(states) == 0 {
		return fmt.Errorf("%w: no endpoints are known", ErrNoEndpoint)
	}
	var parts []string
	for _, s := range states {
		part := s.URL + " " + s.State
		if s.Reason != "" {
			part += " (" + s.Reason + ")"
		}
		parts = append(parts, part)
	}
	return fmt.Errorf("%w: %s", ErrNoEndpoint, strings.Join(parts, ", "))
}

// Endpoint is the state of one member's client URL as the proxy sees it.
type Endpoint struct {
	URL    string    `json:"url"`
	State  string    `json:"state"` // "ready", "connecting" or "set aside"
	Reason string    `json:"reason,omitempty"`
	Since  time.Time `json:"since"` // when the endpoint became ready, or stopped being ready
}

// states returns the state of every endpoint.
func (es *endpoints) states() []Endpoint {
	es.mu.Lock()
	defer es.mu.Unlock()
	out := make([]Endpoint, 0, len(es.all))
	now := time.Now()
	for _, e := range es.all {
		s := Endpoint{URL: e.url, State: "connecting", Since: e.since}
		switch {
		case now.Before(e.ejectedUntil) || e.loops || !e.unhealthySince.IsZero():
			s.State = "set aside"
			s.Reason = e.lastError
		case e.ready:
			s.State = "ready"
			if e.ejectedUntil.After(e.since) { // An ejection ends without an update.
				s.Since = e.ejectedUntil
			}
		default:
			s.Reason = e.lastError // from the last connection attempt
		}
		out = append(out, s)
	}
	return out
}

// healthy returns the number of connected endpoints.
func (es *endpoints) healthy() (n int) {
	es.mu.Lock()
	defer es.mu.Unlock()
	for _, e := range es.all {
		if e.ready && !e.loops {
			n++
		}
	}
	return n
}

// close drops every endpoint and waits for their goroutines.
func (es *endpoints) close() {
	es.mu.Lock()
	es.closed = true
	for _, e := range es.all {
		e.drop()
	}
	es.all = nil
	es.mu.Unlock()
	es.running.Wait()
}
