package api

import (
	"context"
	"maps"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"kvd/internal/transport/http2"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/rpc"
)

const (
	// handshakeDelay lets a new client connect to its other endpoints first. It exceeds the 250 ms
	// after which pick_first tries the next address, and is below etcdctl's dial timeout of 2 s.
	handshakeDelay = 500 * time.Millisecond
	// visitTime is how long a visit accepts requests. A tool's request is already queued.
	visitTime = 200 * time.Millisecond
	// visitSteps divides visitTime. Each step begins with an acknowledgment from the client, so a
	// stall of either side uses up only one.
	visitSteps = 4
	// replacementTime is how soon after a dismissal the client's next connection must arrive.
	replacementTime = time.Second
	// silenceTime is below the 20 s after which gRPC gives up a connection. Its next one would
	// arrive after a random pause, and would look like a new client's.
	silenceTime = 18 * time.Second

	// See holdTime.
	readHold         = 100 * time.Millisecond
	defaultWriteHold = 10 * time.Second
	maxWriteHold     = time.Minute
	// etcdClientHold limits the hold for etcd's client, which repeats a write up to 100 times. A shorter one would
	// use up those attempts during a brief loss of quorum.
	etcdClientHold = time.Second
)

// A visit is a TCP connection to which the member has responded in recovery mode, because it may belong
// to kvctl or etcdctl. Only its requests can show that. Any other client is dismissed, and the
// connections that replace this one get no response. kvd's proxy may stay, and may always return,
// because its health check makes it prefer other members.
//
// Invariant: no write takes effect on a rejected visit, whose client may have sent it elsewhere. A
// visit is rejected only while the gate is closed, under startGate.mu. A request checks the gate
// first, and then isRejected.
type visit struct {
	conn       *http2.Held
	host       string
	isRejected atomic.Bool
	steps      int // used only by beginStep

	// startGate.mu guards these fields.
	isOperator bool // it has asked about this particular member, so it may stay
	wasServed  bool // a request was exempt, so the client may return
	heldWrites int
}

// visitOf returns the visit on which a request has arrived, or nil.
func visitOf(ctx context.Context) *visit {
	if c, ok := rpc.ConnOf(ctx).(*connection); ok {
		return c.visit
	}
	return nil
}

// holder implements rpc.Options.Holder. A client that offers HTTP/1 is probably a health check.
func (g *startGate) holder(conn net.Conn) http2.Holder {
	if g.isOpen.Load() || conn.LocalAddr().Network() != "tcp" || listen.OffersHTTP1(conn) {
		return nil
	}
	host, _, _ := net.SplitHostPort(conn.RemoteAddr().String())
	return func(ctx context.Context, c any, held *http2.Held) {
		v := &visit{conn: held, host: host}
		mayBeTool := held.DefaultSettings // Both tools use grpc-go with its default settings.
		if mayBeTool && !g.holdReplacement(ctx, v) {
			return
		}
		if g.waitUntil(ctx, func() bool { return (mayBeTool || held.ProxySettings) && g.inRecoveryMode() }) {
			c.(*connection).visit = v
			if mayBeTool {
				held.OnAck = func() { g.beginStep(v) }
			}
		}
	}
}

// holdReplacement blocks if a connection replaces a dismissed one. It reports whether it may visit.
func (g *startGate) holdReplacement(ctx context.Context, v *visit) bool {
	if !g.takeReplacement(v.host) {
		return true
	}
	select {
	case <-time.After(silenceTime):
		g.mu.Lock()
		defer g.mu.Unlock()
		g.expectReplacementLocked(v.host)
		v.conn.Reject()
	case <-g.opened:
	case <-ctx.Done():
	}
	return false
}

// replacements counts the connections that a host's dismissed clients are about to open.
type replacements struct {
	count int
	until time.Time
}

func (g *startGate) expectReplacementLocked(host string) {
	now := time.Now()
	maps.DeleteFunc(g.expected, func(_ string, r replacements) bool { return now.After(r.until) })
	r := g.expected[host]
	if now.After(r.until) {
		r.count = 0
	}
	r.count++
	r.until = now.Add(replacementTime)
	g.expected[host] = r
}

// takeReplacement reports whether a new connection from a host was expected, and counts it.
func (g *startGate) takeReplacement(host string) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	r := g.expected[host]
	if r.count == 0 || time.Now().After(r.until) {
		return false
	}
	r.count--
	g.expected[host] = r
	return true
}

func (g *startGate) beginStep(v *visit) {
	v.steps++
	switch {
	case v.steps < visitSteps:
		time.AfterFunc(visitTime/visitSteps, v.conn.RequestAck)
	case v.steps == visitSteps:
		time.AfterFunc(visitTime/visitSteps, func() { g.endVisit(v) })
	}
}

func (g *startGate) endVisit(v *visit) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.isOpen.Load(), v.isOperator:
	case v.wasServed:
		v.conn.Drain()
	case v.conn.Drain(): // It was idle, or handBack would have drained it.
		g.expectReplacementLocked(v.host)
	}
}

// isAdministrative reports whether an RPC belongs to a service that is meant for operators.
func isAdministrative(name string) bool {
	service, _ := rpc.Split(name)
	switch strings.TrimPrefix(service, "etcdserverpb.") {
	case "Maintenance", "Cluster", "Auth":
		return true
	}
	return name == rpc.Usage
}

// monitorsHealth reports whether a request comes from gRPC's or a proxy's health checking. Such a
// client avoids this member without being dismissed.
func monitorsHealth(ctx context.Context, name string) bool {
	return name == rpc.HealthWatch || name == rpc.HealthCheck && requiresLeader(ctx)
}

// noteRequest records a request of a visit, and reports whether an operator has sent it.
func (g *startGate) noteRequest(ctx context.Context, v *visit, name string, isExempt bool) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if isExempt {
		v.wasServed = true
		v.isOperator = v.isOperator || isAdministrative(name) || monitorsHealth(ctx, name)
	}
	return v.isOperator && isAdministrative(name) && !v.conn.ProxySettings
}

// handBack dismisses a visit because of a request that the member cannot serve, and makes the client
// send the request again. It returns nil if the gate opens first.
func (g *startGate) handBack(ctx context.Context, v *visit, name string) error {
	if v.conn.ProxySettings {
		v.conn.Drain() // The next handshake paces the retries of the proxy's clients.
		return errUnprocessed
	}
	isEtcdClient := len(rpc.Metadata(ctx, versionKey)) > 0
	info := rpc.MethodOf(name)
	isWrite := info.Kind == rpc.Unary && !info.Idempotent
	g.mu.Lock()
	if v.conn.Drain() {
		g.expectReplacementLocked(v.host)
	}
	if isWrite {
		v.heldWrites++
	}
	g.mu.Unlock()
	hold := holdTime(ctx, isWrite)
	if isEtcdClient {
		hold = min(hold, etcdClientHold)
	}
	err := g.block(ctx, func(ctx context.Context) { g.sleep(ctx, hold) })

	g.mu.Lock()
	defer g.mu.Unlock()
	if isWrite {
		v.heldWrites--
	}
	if err != nil || g.isOpenTo(ctx) {
		return err
	}
	// etcd's client repeats these itself. A rejection would fail a write that gRPC has not buffered,
	// even one that is still arriving.
	if _, isUnary := unaryCallOf(ctx); isEtcdClient && (isUnary || name == rpc.LeaseKeepAlive) {
		return errUnprocessed
	}
	// Nothing else ends the hold of a write. A watch that gRPC itself retries could end with io.EOF,
	// which is permanent.
	mayReject := isWrite || v.heldWrites == 0 && name != rpc.Watch
	if mayReject && !g.isOpen.Load() && !v.isRejected.Swap(true) {
		if hold >= replacementTime { // With gRPC's default policy, the client reconnects only now.
			g.expectReplacementLocked(v.host)
		}
		v.conn.Reject()
	}
	return errStarting
}

// holdTime returns how long a request waits before it is handed back. gRPC retries a write only
// once, so a write first lets other members in recovery mode dismiss its client. Anything else waits
// only for the frames that follow it.
func holdTime(ctx context.Context, isWrite bool) time.Duration {
	limit := readHold
	deadline, hasDeadline := ctx.Deadline()
	switch {
	case isWrite && !hasDeadline:
		return defaultWriteHold
	case !hasDeadline:
		return limit
	case isWrite:
		limit = maxWriteHold
	}
	return min(time.Until(deadline)/2, limit)
}
