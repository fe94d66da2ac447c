// Package proxy serves etcd's API without holding a copy of the data. It forwards requests to the
// members of a cluster with their bytes and metadata unchanged, so a member sees the caller's own
// token. It coalesces watches on the same keys into one watch, and renewals of the same lease into
// one renewal.
//
// Package leasing serves reads of the keys that the proxy owns. See DESIGN.md for an overview.
//
// The proxy discovers the members automatically, and does not depend on Raft or on the database.
// Run owns all goroutines.
package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/limit/admission"
	"kvd/internal/proxy/leasing"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/rpc"
)

// Options configure a Proxy.
type Options struct {
	ReadOnly      bool          // reject writes
	Refresh       time.Duration // interval of member discovery; must be positive
	FailureWait   time.Duration // how long a failed endpoint stays ejected
	DialTimeout   time.Duration // how long the proxy's own calls wait for a connected endpoint
	CheckInterval time.Duration // interval of member health checks; 0 means 2 s

	// Namespace, if not empty, is a prefix that the proxy adds to all keys.
	Namespace    namespace
	CacheBytes   int  // size of the cache for serializable Range responses; 0 disables it
	Ordered      bool // never serve a read at a lower revision than an earlier response
	Registration Registration
	// LeasingPrefix, if not empty, enables leasing. It is the prefix of the ownership keys,
	// relative to the namespace. A proxy or client owns a key while it holds the corresponding
	// ownership key, and may then serve reads of the owned key locally.
	LeasingPrefix string
	LeasingTTL    time.Duration // how long keys stay owned after the proxy disappears, in whole seconds; 0 means 20 s

	MaxRequestBytes int    // maximum size of a request message; 0 means gRPC's default of 4 MiB
	MaxStreams      uint32 // concurrent calls per client connection; 0 means no limit
	// OpenRequestBytes limits the memory of open requests, excluding their messages. 0 means 256
	// MiB.
	OpenRequestBytes int64
	Memory           admission.Memory // budget for requests and responses
	// Keepalive settings for client connections. See rpc.Options.
	KeepAlive, KeepAliveTimeout, KeepAliveMin time.Duration
	Grace                                     time.Duration // time for calls to finish during shutdown
	// bytes of events that may be queued per watch stream; 0 means 16 MiB
	WatchBuffer int
	// close a watch stream that is not read for this long; 0 means never
	WatchStall time.Duration
	// EagerProgress enables the notifications of package eager.
	EagerProgress bool
}

// Dependencies are the external components that a Proxy uses.
type Dependencies struct {
	Finder Finder
	TLS    func() *tls.Config // for https members, or nil without TLS; the result must not be modified
	// Review, if not nil, returns an error if the member on an open TLS connection is no longer
	// accepted.
	Review  func(*tls.ConnectionState) error
	Log     *slog.Logger
	Metrics *Metrics
}

const (
	watchBuffer = 16 << 20
	readBuffer  = 64 << 10
)

// Proxy serves a cluster's API by forwarding calls to its members. Create it with New and then call
// Run.
type Proxy struct {
	o         Options
	deps      Dependencies
	log       *slog.Logger
	endpoints *endpoints
	members   direct
	forwarder *forwarder
	watches   *watches
	streams   *watchStreams
	renewals  *renewals
	leasing   *leasing.Leasing // nil if leasing is disabled
	versions  versions
	server    *rpc.Server
}

// New returns a proxy. It neither makes nor serves calls until Run is called.
func New(o Options, deps Dependencies) *Proxy {
	es := newEndpoints(o, deps)
	ws := newWatches(es, o.Namespace, deps)
	ws.isEager = o.EagerProgress
	p := &Proxy{
		o:         o,
		deps:      deps,
		log:       deps.Log,
		endpoints: es,
		members:   direct{es, o.Namespace, o.DialTimeout},
		watches:   ws,
		renewals:  newRenewals(es),
		streams: &watchStreams{
			shared: ws,
			limit:  int64(cmp.Or(o.WatchBuffer, watchBuffer)),
			stall:  o.WatchStall,
			open:   map[*watchStream]bool{},
		},
		forwarder: &forwarder{
			endpoints: es,
			namespace: o.Namespace,
			readOnly:  o.ReadOnly,
			cache:     newCache(o.CacheBytes, ws, deps.Metrics),
			order:     ordering{on: o.Ordered},
		},
	}
	if o.LeasingPrefix != "" && !o.ReadOnly {
		p.leasing = leasing.New(leasing.Options{
			Prefix:  o.LeasingPrefix,
			TTL:     o.LeasingTTL,
			Members: p.forwarder,
			Log:     p.log,
			Metrics: deps.Metrics.leasing,
		})
	}
	p.server = rpc.NewServer(rpc.Options{
		Handlers:         p.unaryHandlers(),
		Fallback:         p.serveStream,
		Reject:           p.reject,
		Context:          forward,
		TLS:              listen.ConnectionState,
		Track:            listen.Track,
		TryWriter:        listen.TryWriter,
		Memory:           o.Memory,
		MaxMessage:       o.MaxRequestBytes,
		MaxStreams:       o.MaxStreams,
		MaxOpenBytes:     o.OpenRequestBytes,
		ReadBuffer:       readBuffer,
		KeepAliveMin:     o.KeepAliveMin,
		KeepAlive:        o.KeepAlive,
		KeepAliveTimeout: o.KeepAliveTimeout,
		Grace:            o.Grace,
		OnStop:           p.endStreams,
		Malformed:        p.reportMalformed,
		Dismissal:        listen.Dismissal,
		MayPing:          listen.OffersHTTP1,
		Queued:           listen.Queued,
	})
	return p
}

// Run serves the listeners until ctx is done, and then closes them. It returns an error if a
// listener fails.
func (p *Proxy) Run(ctx context.Context, listeners ...net.Listener) error {
	tasks := []func(context.Context){p.refresh}
	if p.o.Registration.Prefix != "" && !p.o.ReadOnly {
		tasks = append(tasks, func(ctx context.Context) { p.o.Registration.run(ctx, p.Local(), p.log) })
	}
	if p.leasing != nil {
		tasks = append(tasks, p.leasing.Run)
	}
	err := p.server.Run(ctx, listeners, tasks...)
	p.watches.close()
	p.renewals.close()
	p.endpoints.close()
	return err
}

// Local returns an in-process connection to the proxy. Its calls are served like those of a client,
// including their metadata.
func (p *Proxy) Local() grpc.ClientConnInterface { return p.server.Local() }

// Web sets the handler for requests over TLS that are not gRPC. It must be called before Run.
func (p *Proxy) Web(handler http.Handler) { p.server.Web(handler) }

// reportMalformed counts and logs malformed input that caused a call or a connection to fail.
func (p *Proxy) reportMalformed(from string, why error) {
	p.deps.Metrics.malformed.Inc()
	p.log.Debug("a client sent malformed input", "remote", from, "error", why)
}

// endStreams terminates the watch and renewal streams, which would otherwise run forever.
func (p *Proxy) endStreams() {
	close(p.renewals.stopping)
	p.streams.end()
}

// refresh runs member discovery periodically until ctx is done.
func (p *Proxy) refresh(ctx context.Context) {
	known := false
	logged := "" // the last logged error, to suppress repeats
	for {
		urls, err := p.deps.Finder(ctx)
		switch {
		case ctx.Err() != nil:
			return
		case err != nil: // the known endpoints may still work
			if err.Error() != logged {
				p.log.Warn("member discovery failed; keeping the current endpoints", "error", err)
			}
			logged = err.Error()
		default:
			logged = ""
			p.endpoints.replace(urls)
			known = len(urls) > 0
		}
		wait := p.o.Refresh
		if !known {
			wait = min(wait, initialRefresh)
		}
		if clock.Sleep(ctx, wait) != nil {
			return
		}
	}
}

// Endpoints returns the members' client URLs, and the state of each.
func (p *Proxy) Endpoints() []Endpoint { return p.endpoints.states() }

// Healthy returns the number of connected endpoints.
func (p *Proxy) Healthy() int { return p.endpoints.healthy() }

// errStopping is the error for calls that are ended because the proxy is shutting down.
var errStopping = status.Error(codes.Unavailable, "kvd proxy: the proxy is stopping")

// unaryHandlers returns the handlers for the unary RPCs. Dedicated handlers are cheaper than forwarding
// those RPCs as streams.
func (p *Proxy) unaryHandlers() rpc.Handlers {
	all := rpc.Handlers{}
	for name, m := range rpc.Methods() {
		if m.Kind != rpc.Unary {
			continue
		}
		h := rpc.Handler{Unary: func(ctx context.Context, request *rpc.Message) (*rpc.Message, error) {
			return p.serveUnary(ctx, name, m, (*frame)(request))
		}}
		if p.o.isPassThrough(name) {
			h.Inline = isInline
			h.Start = func(ctx context.Context, request []byte, to rpc.Responder) rpc.Canceler {
				return p.forwarder.start(call{name: name, method: m, ctx: ctx}, request, to)
			}
		}
		all[name] = h
	}
	return all
}

// reject returns an error for the methods that a read-only proxy never allows. It assumes that an
// unknown method writes.
func (p *Proxy) reject(name string) error {
	m := rpc.MethodOf(name)
	if p.o.ReadOnly && (m.Writes || m.Kind == rpc.Unknown) && name != rpc.Txn && name != rpc.Alarm {
		return errReadOnly
	}
	return nil
}

// serveStream serves a streaming call. It forwards an unknown method unchanged, as a bidirectional
// stream.
func (p *Proxy) serveStream(name string, in rpc.Stream) error {
	if err := p.endpoints.rejectOwn(in.Context()); err != nil {
		return err
	}
	c := call{in: in, name: name, method: rpc.MethodOf(name), ctx: in.Context()}
	switch {
	case name == rpc.Watch:
		return p.streams.serve(in)
	case name == rpc.LeaseKeepAlive:
		return p.renewals.serve(in)
	case c.method.Kind == rpc.ServerStream:
		return p.forwarder.forwardServerStream(&c)
	default:
		return p.forwarder.forwardBidiStream(&c)
	}
}

// serveUnary serves a unary call. Members send no custom headers or trailers with unary responses,
// so the proxy does not forward any.
func (p *Proxy) serveUnary(ctx context.Context, name string, m rpc.Method, request *frame) (*rpc.Message, error) {
	defer request.free()
	resp, err := p.handleUnary(ctx, name, m, request)
	if err != nil {
		return nil, err
	}
	if f, ok := resp.(*frame); ok {
		return f.message(), nil
	}
	data, err := rpc.Codec{}.Marshal(resp)
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: error while marshaling: %v", err)
	}
	return &rpc.Message{Data: data}, nil
}

// handleUnary returns the response to a unary call, as a *frame or a proto.Message. The caller owns
// the result.
func (p *Proxy) handleUnary(ctx context.Context, name string, m rpc.Method, request *frame) (any, error) {
	if err := p.endpoints.rejectOwn(ctx); err != nil {
		return nil, err
	}
	c := call{name: name, method: m, ctx: ctx}
	if name == rpc.MemberList && p.o.Registration.Prefix != "" {
		return p.o.Registration.listAsMembers(ctx, p.Local())
	}
	if resp, served, err := p.leased(ctx, &c, request); served {
		return resp, err
	}
	return p.forwarder.pass(ctx, &c, request)
}
