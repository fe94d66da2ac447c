package api

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api/admission"
	"kvd/internal/transport/rpc"
)

// dispatcher holds the state for the steps that all RPCs share, such as authorization and admission
// control.
type dispatcher struct {
	core
	commands *proposer
	accounts *accounts
	open     *openCalls
	authn    *authenticator
	inflight *admission.InflightLimiter
	traced   bool         // whether OpenTelemetry tracing is enabled
	handlers rpc.Handlers // the RPCs of all services
	polls    recentPolls
	callPool sync.Pool // of *unaryCall; only calls that completed inline are reused

	leaderless atomic.Bool // watchMember's last two checks found no leader
}

// A method is one registered RPC, with its access rule and counters.
type method struct {
	dispatcher *dispatcher
	name       string // /package.Service/Method
	rule       rule
	info       rpc.Method
	fromUI     bool // the web UI performs the operation without an RPC
	*methodCounters
	// handle serves a unary call. It may return deferred in place of a reply.
	handle func(call *unaryCall, in []byte) (any, error)
}

func (d *dispatcher) method(name string) *method {
	r, ok := rules[name]
	if !ok {
		panic("api: no rule for " + name) // Any test that creates a Server catches this.
	}
	info := rpc.MethodOf(name)
	service, short := rpc.Split(name)
	return &method{dispatcher: d, name: name, rule: r, info: info, methodCounters: d.metrics.method(info.Kind.String(), service, short)}
}

// Metadata that clients send.
const (
	versionKey       = "client-api-version"
	requireLeaderKey = "hasleader"
)

// checkCall verifies that this member serves the RPC and that the metadata is valid. If the client
// requires a leader, checkCall waits for one. The request is nil for a stream.
func (m *method) checkCall(ctx context.Context, kind string, request any) error {
	if err := m.rule.checkServed(&m.dispatcher.core, request); err != nil {
		return err
	}
	version := "unknown"
	if v := rpc.Metadata(ctx, versionKey); len(v) > 0 {
		version = v[0]
	}
	if !utf8.ValidString(version) {
		return errClientVersion
	}
	m.dispatcher.metrics.countClient(kind, version)
	if requiresLeader(ctx) {
		return m.dispatcher.awaitLeader(ctx)
	}
	return nil
}

func requiresLeader(ctx context.Context) bool {
	v := rpc.Metadata(ctx, requireLeaderKey)
	return len(v) > 0 && v[0] == "true"
}

// A handler serves a unary RPC. It receives both the decoded request and its raw bytes.
type handler[R any] = func(ctx context.Context, r R, raw []byte) (any, error)

// unary registers a unary RPC. The decode function may return a request that aliases its input.
//
// The optional check functions must repeat the validation that the serve function performs. They
// run before authorization, because etcd reports a malformed request before a missing permission.
func unary[R any](d *dispatcher, name string, decode func([]byte) (R, error), serve handler[R], checks ...func(R) error) {
	m := d.method(name)
	if m.rule.access != keyPermission { // Those handlers check the caller against the view that they read.
		serve = afterBarrier(m, serve)
	}
	checkAndServe := func(call *unaryCall, r R, in []byte) (any, error) {
		if err := m.checkCall(call, "unary", r); err != nil {
			return nil, err
		}
		ctx, err := m.rule.authorize(call, d.authn, r, func() error {
			for _, check := range checks {
				if err := check(r); err != nil {
					return err
				}
			}
			return nil
		})
		tooManyConnections := d.accounts.chargeUser(call, &call.payer, call.caller) != nil
		if err != nil {
			return nil, m.rule.rejection(err)
		}
		if !tooManyConnections {
			return serveInSlot(ctx, call, r, in, serve)
		}
		return call.later(ctx, func(ctx context.Context) (any, error) {
			if err := d.accounts.awaitConnection(ctx, &call.payer, call.caller); err != nil {
				return nil, m.rule.rejection(err)
			}
			return serveInSlot(ctx, call, r, in, serve)
		})
	}
	m.handle = func(call *unaryCall, in []byte) (any, error) {
		call.payer = d.accounts.payerOf(call.Context)
		call.requestBytes = len(in)
		r, err := decode(in)
		if err != nil {
			return nil, d.malformed(call, err)
		}
		m.received.Add(1)
		call.request = r
		if d.gate.isOpen.Load() {
			return checkAndServe(call, r, in)
		}
		return call.later(call, func(ctx context.Context) (any, error) {
			if err := d.gate.admit(ctx, m.rule, r); err != nil {
				return nil, err
			}
			reply, err := checkAndServe(call, r, in)
			return reply, d.gate.redirectIfOutdated(ctx, m.rule, err)
		})
	}
	d.handlers[name] = rpc.Handler{Unary: m.serveSync, Start: m.start}
}

// serveInSlot serves an authorized unary call as soon as the in-flight limiter admits it.
func serveInSlot[R any](ctx context.Context, call *unaryCall, r R, raw []byte, serve handler[R]) (any, error) {
	if !call.acquireSlot() {
		return call.serveAfterWait(ctx, func(ctx context.Context) (any, error) { return serve(ctx, r, raw) })
	}
	reply, err := serve(ctx, r, raw)
	if err != nil {
		return nil, toStatus(err)
	}
	return reply, nil
}

// serveSync serves a unary call on the calling goroutine and returns the response.
func (m *method) serveSync(ctx context.Context, request *rpc.Message) (*rpc.Message, error) {
	call := &unaryCall{Context: ctx, method: m, began: time.Now()}
	m.started.Add(1)
	reply, err := m.handle(call, request.Take())
	call.finish(reply, err)
	if err != nil {
		return nil, err
	}
	return m.dispatcher.replyMessage(call.account, reply)
}

// start begins a unary call whose response is sent through the given Responder. If the call is
// deferred, start returns it as a Canceler before the response is sent. Otherwise it returns nil.
func (m *method) start(ctx context.Context, request []byte, to rpc.Responder) rpc.Canceler {
	call, ok := m.dispatcher.callPool.Get().(*unaryCall)
	if !ok {
		call = &unaryCall{}
	}
	call.Context = ctx
	call.method = m
	call.began = time.Now()
	call.responder = to
	call.hasResponder = true
	call.mayDefer = !m.dispatcher.traced
	m.started.Add(1)
	reply, err := m.handle(call, request)
	if reply == any(deferred) {
		return call
	}
	call.respond(reply, err)
	*call = unaryCall{}
	m.dispatcher.callPool.Put(call)
	return nil
}

// serveInline sets the Inline and Prefetch functions of a unary RPC's rpc.Handler.
func (d *dispatcher) serveInline(name string, isInline func(request []byte) bool, prefetch func(requests [][]byte)) {
	h, ok := d.handlers[name]
	if !ok {
		panic("api: no handler for " + name) // Any test that creates a Server catches this.
	}
	h.Inline = isInline
	h.Prefetch = prefetch
	d.handlers[name] = h
}

// malformed returns the error that gRPC uses for a request that cannot be decoded.
func (c *core) malformed(ctx context.Context, err error) error {
	err = status.Errorf(codes.Internal, "grpc: error unmarshalling request: %v", err)
	c.countMalformed(rpc.PeerOf(ctx).Address(), err)
	return err
}

func (c *streamCall) malformed(err error) error { return c.method.dispatcher.malformed(c.ctx, err) }

// countMalformed counts and logs malformed client input that terminates a request or a connection.
func (c *core) countMalformed(from string, why error) {
	c.metrics.malformed.Inc()
	c.logger.Debug("received malformed data from a client", "remote", from, "error", why)
}

// decodeProto decodes a request with package proto. It drops unknown fields, which must not reach
// the Raft log. Package proto also treats a known field with the wrong wire type as unknown, and
// etcd up to 3.6 panics on such a field.
func decodeProto[M any, P interface {
	*M
	proto.Message
}](raw []byte) (P, error) {
	m := P(new(M))
	return m, proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(raw, m)
}

// stream registers a streaming RPC.
func stream(d *dispatcher, name string, serve func(*streamCall) error) {
	m := d.method(name)
	d.handlers[name] = rpc.Handler{Stream: func(s rpc.Stream) error {
		began := time.Now()
		m.started.Add(1)
		err := m.serve(s, serve)
		m.done(err, began)
		return err
	}}
}

func (m *method) serve(s rpc.Stream, serve func(*streamCall) error) error {
	if m.info.Priority != admission.PriorityLow {
		return m.stream(s, serve)
	}
	return m.serveUnlessStalled(s, func(s rpc.Stream) error { return m.stream(s, serve) })
}

func (m *method) stream(s rpc.Stream, serve func(*streamCall) error) (err error) {
	c := &streamCall{ctx: s.Context(), stream: s, method: m, payer: m.dispatcher.accounts.payerOf(s.Context())}
	defer func() {
		if m.info.Priority == admission.PriorityLow || err != nil { // Other streams are audited per message.
			m.audit(c.ctx, c.request, err)
		}
	}()
	defer c.releaseSlot()
	if gate := m.dispatcher.gate; !gate.isOpen.Load() {
		if err := gate.admit(c.ctx, m.rule, nil); err != nil {
			return err
		}
		defer func() { err = gate.redirectIfOutdated(s.Context(), m.rule, err) }()
	}
	if err := m.checkCall(s.Context(), "stream", nil); err != nil {
		return err
	}
	var ends uint8
	if requiresLeader(s.Context()) {
		ends |= endsWithoutLeader
	}
	if m.rule.flags&reads != 0 {
		ends |= endsWhenCorrupt
	}
	ctx, done := m.dispatcher.open.Add(s.Context(), ends)
	defer done()
	identified, err := m.rule.authorize(ctx, m.dispatcher.authn, nil, noCheck)
	if m.rule.flags&checkEachMessage == 0 { // Otherwise each message is authorized separately.
		if err != nil {
			return m.rule.rejection(err)
		}
		ctx = identified
	}
	who := callerOf(identified)
	// Watch checks the limit per watcher.
	if m.dispatcher.accounts.chargeUser(ctx, &c.payer, who) != nil && m.name != rpc.Watch {
		if err := m.dispatcher.accounts.awaitConnection(ctx, &c.payer, who); err != nil {
			return err
		}
	}
	if c.conn != nil {
		defer c.conn.holdStream(c.account)()
	}
	if c.needsReview() {
		if !who.known { // Authentication is disabled, but may be enabled while the stream is open.
			who = m.dispatcher.authn.connectionUser(ctx)
		}
		ctx, done = m.dispatcher.open.whilePermitted(ctx, who, m.rule.review)
		defer done()
	}
	c.ctx = context.WithValue(ctx, accountKey{}, c.account)
	return toStatus(serve(c))
}

// streamCall holds the state of one streaming RPC.
type streamCall struct {
	ctx       context.Context // canceled when the stream or server ends, or when a required leader is lost
	stream    rpc.Stream
	request   any  // the decoded request, for the audit log
	holdsSlot bool // only low-priority streams hold an in-flight slot
	payer
	*method
}

// needsReview reports whether the stream is canceled when its caller loses the privilege that the
// rule requires. That includes an anonymous caller when authentication is enabled.
func (c *streamCall) needsReview() bool {
	if c.rule.access == public || c.name == rpc.Watch { // Watch cancels individual watchers and stays open.
		return false
	}
	return c.account.user != "" || c.rule.flags&checkEachMessage == 0
}

// authorizeRequest applies the gate to the only request of a stream, and identifies and authorizes
// the caller again. The client chooses how long after opening the stream it sends the request.
func (c *streamCall) authorizeRequest(request any) error {
	if err := c.dispatcher.gate.admit(c.ctx, c.rule, request); err != nil {
		return err
	}
	ctx, err := c.authorize()
	if err != nil {
		return c.rule.rejection(err)
	}
	c.ctx = ctx
	return nil
}

// authorize checks the caller again for one stream message, because the token may have expired
// since the previous message.
func (c *streamCall) authorize() (context.Context, error) {
	return c.rule.authorize(c.ctx, c.dispatcher.authn, nil, noCheck)
}

func (c *streamCall) receive() ([]byte, error) {
	var in rpc.Message
	if err := c.stream.Receive(&in); err != nil {
		return nil, err
	}
	// The slot is acquired only now, so that a silent client cannot occupy one.
	if c.info.Priority == admission.PriorityLow {
		if err := c.awaitSlot(c.ctx, admission.PriorityLow, c.account); err != nil {
			in.Free()
			return nil, err
		}
		c.holdsSlot = true
	}
	c.received.Add(1)
	request := in.Take()
	c.dispatcher.countReceived(c.account, len(request))
	return request, nil
}

func (c *streamCall) releaseSlot() {
	if c.holdsSlot {
		c.dispatcher.inflight.Release(admission.PriorityLow, &c.account.Account)
	}
}

func (c *streamCall) send(m *rpc.Message) error {
	// Stop at once if the caller has lost permission. A stream that was canceled for any other
	// reason may still finish sending.
	if c.ctx.Err() != nil && errors.Is(context.Cause(c.ctx), errPermissionDenied) {
		m.Free()
		return errPermissionDenied
	}
	c.dispatcher.countSent(c.account, m.Data.Len())
	err := c.stream.Send(m)
	if err == nil {
		c.sent.Add(1)
	}
	return err
}

// queue is like send, but does not flush. See rpc.Stream.Queue.
func (c *streamCall) queue(m *rpc.Message) error {
	c.dispatcher.countSent(c.account, m.Data.Len())
	err := c.stream.Queue(m)
	if err == nil {
		c.sent.Add(1)
	}
	return err
}

// countFailure counts and logs a stream failure, unless the client caused it by canceling the stream.
func (c *streamCall) countFailure(err error, operation, name string) {
	switch code := status.Code(err); {
	case c.ctx.Err() != nil, code == codes.Canceled, code == codes.DeadlineExceeded:
	default:
		c.dispatcher.metrics.streamFailures.WithLabelValues(operation, name).Inc()
		c.dispatcher.logger.Warn("stream failed", "method", c.name, "doing", operation, "error", err)
	}
}

// noCheck is the validation function for requests that need no validation.
func noCheck() error { return nil }

// serveUnlessStalled serves a stream that holds memory or a database snapshot while it sends. It
// terminates the stream if the client stops reading.
func (m *method) serveUnlessStalled(in rpc.Stream, serve func(rpc.Stream) error) error {
	limit := m.dispatcher.o.StreamStall
	err := rpc.ServeUnlessStalled(in, limit, serve)
	if errors.Is(err, rpc.ErrStalled) {
		return m.stalled(in, limit, "retry the request")
	}
	return err
}

// stalled counts and logs a stream whose client has stopped reading, and returns the error that
// terminates it.
func (m *method) stalled(s rpc.Stream, limit time.Duration, advice string) error {
	m.dispatcher.metrics.stalled.Inc()
	err := status.Errorf(codes.Unavailable, "etcdserver: the stream was not read for %v; %s", limit, advice)
	m.dispatcher.logger.LogAttrs(s.Context(), slog.LevelWarn, "closing a stream because the client is not reading it",
		append(m.logAttrs(s.Context(), nil, err), slog.Duration("waited", limit))...)
	return err
}
