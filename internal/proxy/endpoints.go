package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"kvd/internal/listen"
	"kvd/internal/localhost"
	"kvd/internal/rpc"
)

const (
	// pingAfter is how long a connection may say nothing while calls wait. etcd
	// refuses clients that ask more often than every 5 seconds.
	pingAfter   = 10 * time.Second
	pingTimeout = 5 * time.Second
	// maxBackoff bounds the time between two attempts to connect.
	maxBackoff = 2 * time.Second
	bufferSize = 64 << 10
	windowSize = 4 << 20
)

// endpoint is a client URL of a member, with a connection that is kept.
type endpoint struct {
	url            string
	conn           *grpc.ClientConn // for calls
	streams        streamConnections
	ready          bool      // conn is
	loops          bool      // it leads back to this proxy
	unhealthySince time.Time // zero: the last health check has passed
	ejectedUntil   time.Time // until then it is chosen only if there is no other
	failed         string    // why it was ejected last
	since          time.Time // when ready changed last
	drop           context.CancelFunc
}

// endpoints are the members' client URLs that are known. Each has a goroutine
// that follows its connection.
type endpoints struct {
	log           *slog.Logger
	failureWait   time.Duration
	dialTimeout   time.Duration                    // how long a call waits for an endpoint to be reached
	secure        credentials.TransportCredentials // for https and unixs; nil: not possible
	tls           func() *tls.Config               // the same for pages
	agent         string                           // see refuseOwn
	checkInterval time.Duration

	running sync.WaitGroup
	mu      sync.Mutex
	all     []*endpoint
	turn    int
	changed chan struct{} // closed and replaced when an endpoint becomes ready, or the list is another
	closed  bool
}

func newEndpoints(o Options, deps Dependencies) *endpoints {
	return &endpoints{
		log: deps.Log, failureWait: o.FailureWait, dialTimeout: o.DialTimeout, checkInterval: cmp.Or(o.CheckInterval, checkInterval),
		secure: deps.Secure, tls: deps.TLS, agent: newAgent(), changed: make(chan struct{}),
	}
}

// replace makes urls the endpoints. Those that stay keep their connections, and
// what is known of their health.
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
		es.log.Info("an endpoint is gone", "endpoint", e.url)
		e.drop()
	}
	for _, u := range urls {
		if slices.ContainsFunc(kept, func(e *endpoint) bool { return e.url == u }) {
			continue
		}
		e, err := es.open(u)
		if err != nil {
			es.log.Warn("an endpoint cannot be used", "endpoint", u, "error", err)
			continue
		}
		es.log.Info("a new endpoint", "endpoint", u)
		kept = append(kept, e)
	}
	es.all = kept
	es.wakeLocked()
}

// wakeLocked wakes the calls that wait for an endpoint.
func (es *endpoints) wakeLocked() {
	close(es.changed)
	es.changed = make(chan struct{})
}

// open makes a connection, which is followed until the endpoint is dropped. It
// is closed once nothing uses it: at the latest with the calls on it.
func (es *endpoints) open(text string) (*endpoint, error) {
	target, secure, err := targetOf(text)
	if err != nil {
		return nil, err
	}
	transport := insecure.NewCredentials()
	if secure {
		if es.secure == nil {
			return nil, fmt.Errorf("%s needs TLS, and there is no certificate authority to trust; set trusted-ca-file", text)
		}
		transport = es.secure.Clone()
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(directConnections{transport}),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(codec{}), grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32)),
		grpc.WithDisableServiceConfig(), grpc.WithDisableRetry(), // the proxy chooses where to ask again
		grpc.WithIdleTimeout(0), grpc.WithUserAgent(es.agent),
		grpc.WithReadBufferSize(bufferSize), grpc.WithWriteBufferSize(bufferSize),
		grpc.WithInitialWindowSize(windowSize), grpc.WithInitialConnWindowSize(windowSize),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: maxBackoff},
			MinConnectTimeout: 2 * time.Second,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingAfter, Timeout: pingTimeout}),
	}
	if localhost.Names(text) {
		options = append(options, grpc.WithContextDialer(localhost.DialTarget))
	}
	dial := func() (*grpc.ClientConn, error) { return grpc.NewClient(target, options...) }
	conn, err := dial()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	e := &endpoint{url: text, conn: conn, streams: streamConnections{dial: dial}, drop: cancel, since: time.Now()}
	es.running.Go(func() { es.follow(ctx, e) })
	return e, nil
}

// directConnections are credentials for connections by listen.Direct. gRPC's own dialer stays, which
// respects the environment's HTTP proxy.
type directConnections struct {
	credentials.TransportCredentials
}

// ClientHandshake implements credentials.TransportCredentials.
func (c directConnections) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return c.TransportCredentials.ClientHandshake(ctx, authority, listen.Direct(conn))
}

// Clone implements credentials.TransportCredentials.
func (c directConnections) Clone() credentials.TransportCredentials {
	return directConnections{c.TransportCredentials.Clone()}
}

// targetOf returns gRPC's target for a client URL, which may be a host and port without a
// scheme.
func targetOf(text string) (target string, secure bool, err error) {
	if !strings.Contains(text, "://") {
		return "passthrough:///" + text, false, nil
	}
	u, err := url.Parse(text)
	if err != nil {
		return "", false, err
	}
	switch u.Scheme {
	case "http", "https":
		return "passthrough:///" + u.Host, u.Scheme == "https", nil
	case "unix", "unixs":
		return "unix:" + u.Host + u.Path, u.Scheme == "unixs", nil
	}
	return "", false, fmt.Errorf("the scheme of %s is none of http, https, unix and unixs", text)
}

// follow keeps the connection up and notes how it is, until it is dropped.
func (es *endpoints) follow(ctx context.Context, e *endpoint) {
	defer e.conn.Close()
	defer e.streams.close()
	for ctx.Err() == nil {
		state := e.conn.GetState()
		var failure error
		switch state {
		case connectivity.Idle:
			e.conn.Connect()
		case connectivity.TransientFailure:
			failure = lastFailure(ctx, e.conn)
		}
		es.recordState(e, state, failure)
		es.await(ctx, e, state)
	}
}

// await waits until a connection has left a state. As long as it is ready, health is checked.
func (es *endpoints) await(ctx context.Context, e *endpoint, state connectivity.State) {
	if state != connectivity.Ready {
		e.conn.WaitForStateChange(ctx, state)
		return
	}
	for left := false; !left && ctx.Err() == nil; {
		es.checkHealth(ctx, e)
		pause, cancel := context.WithTimeout(ctx, es.checkInterval)
		left = e.conn.WaitForStateChange(pause, state)
		cancel()
	}
}

// lastFailure returns why a connection could not be made. gRPC returns that only to a call.
func lastFailure(ctx context.Context, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second) // it may be connected by now
	defer cancel()
	_, err := conn.NewStream(ctx, &grpc.StreamDesc{}, rpc.Watch)
	text := status.Convert(err).Message()
	if _, quoted, found := strings.Cut(text, "desc = "); found {
		if plain, err := strconv.Unquote(quoted); err == nil {
			text = plain
		}
	}
	return errors.New("cannot be reached: " + text)
}

// recordState records the state of a connection, and why it could not be made.
func (es *endpoints) recordState(e *endpoint, state connectivity.State, failure error) {
	es.mu.Lock()
	defer es.mu.Unlock()
	was := e.ready
	e.ready = state == connectivity.Ready
	if e.ready != was {
		e.since, e.loops, e.unhealthySince = time.Now(), false, time.Time{}
	}
	switch {
	case e.ready && !was:
		e.streams.reconnect()
		es.wakeLocked()
	case state == connectivity.TransientFailure:
		es.ejectLocked(e, failure.Error())
	}
}

// eject keeps an endpoint that has failed from being chosen for a while, if there is another. One that
// leads back to this proxy is not chosen at all while it is connected.
func (es *endpoints) eject(e *endpoint, failure error) {
	es.mu.Lock()
	defer es.mu.Unlock()
	e.loops = e.loops || loopsToSelf(failure)
	es.ejectLocked(e, status.Convert(failure).Message())
}

func (es *endpoints) ejectLocked(e *endpoint, why string) {
	now := time.Now()
	if now.After(e.ejectedUntil) {
		es.log.Warn("an endpoint is set aside", "endpoint", e.url, "for", es.failureWait, "reason", why)
	}
	e.ejectedUntil, e.failed = now.Add(es.failureWait), why
}

// pick chooses a connected endpoint that is not in tried, in turn. It takes one that is ejected or
// unhealthy only if there is no other.
func (es *endpoints) pick(tried []*endpoint) *endpoint {
	es.mu.Lock()
	defer es.mu.Unlock()
	now, second := time.Now(), -1
	for i := range es.all {
		at := (es.turn + i) % len(es.all)
		switch e := es.all[at]; {
		case !e.ready || e.loops || slices.Contains(tried, e):
		case now.Before(e.ejectedUntil) || !e.unhealthySince.IsZero():
			if second < 0 {
				second = at
			}
		default:
			es.turn = (at + 1) % len(es.all)
			return e
		}
	}
	if second < 0 {
		return nil
	}
	es.turn = (second + 1) % len(es.all)
	return es.all[second]
}

// choose waits until there is an endpoint to pick, for the time given. Its error is a gRPC status.
func (es *endpoints) choose(ctx context.Context, tried []*endpoint, wait time.Duration) (*endpoint, error) {
	if e := es.pick(tried); e != nil {
		return e, nil
	}
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	for {
		es.mu.Lock()
		changed := es.changed
		es.mu.Unlock()
		if e := es.pick(tried); e != nil {
			return e, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, status.Error(codes.Unavailable, es.noneError().Error())
		}
	}
}

// noneError returns an error that tells the state of every endpoint.
func (es *endpoints) noneError() error {
	states := es.states()
	if len(states) == 0 {
		return fmt.Errorf("%w: none is known", ErrNoEndpoint)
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

// Endpoint is how the proxy sees one client URL of a member.
type Endpoint struct {
	URL    string    `json:"url"`
	State  string    `json:"state"` // "ready", "connecting" or "set aside"
	Reason string    `json:"reason,omitempty"`
	Since  time.Time `json:"since"`
}

// states returns how each endpoint is.
func (es *endpoints) states() []Endpoint {
	es.mu.Lock()
	defer es.mu.Unlock()
	out := make([]Endpoint, 0, len(es.all))
	now := time.Now()
	for _, e := range es.all {
		s := Endpoint{URL: e.url, State: "connecting", Since: e.since}
		switch {
		case now.Before(e.ejectedUntil) || e.loops || !e.unhealthySince.IsZero():
			s.State, s.Reason = "set aside", e.failed
		case e.ready:
			s.State = "ready"
		default:
			s.Reason = e.failed // the last try's
		}
		out = append(out, s)
	}
	return out
}

// healthy returns how many endpoints are connected.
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
