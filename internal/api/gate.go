package api

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/admission"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/rpc"
)

// startGate keeps requests away from a member that has not caught up with its cluster since it
// started. Such a member does not know the current revision, the members, or even whether
// authentication is enabled. The gate is closed at first, opens once, and never closes again.
//
// While it is closed, a request is served only if its rule declares an exemption. Any other request
// is refused in a way that makes the client retry it on another member. If the client cannot be
// redirected, the request waits for the gate to open. DESIGN.md explains why.
//
// All methods are safe for concurrent use.
type startGate struct {
	self     member.ID
	restored bool // see Dependencies.Restored
	view     func() *state.View
	calls    *openCalls // cancels waiting requests at shutdown

	firstRequestTimeout time.Duration // tests extend it

	isOpen atomic.Bool
	opened chan struct{} // closed after isOpen is set
	once   sync.Once
}

// An exemption says when an RPC is served although the gate is closed.
type exemption uint8

const (
	never          exemption = iota // the zero value, so that a new RPC is not exempt
	ifSerializable                  // if the member has joined before, and the request is serializable
	ifJoined                        // if the member has joined before
	always
)

// handshakeDelay is how long a new gRPC connection waits for the gate to open. It exceeds the
// 250 ms after which gRPC's pick_first policy tries the next address. It is below etcdctl's dial
// timeout of 2 s and the 1 s of a Kubernetes probe.
const handshakeDelay = 500 * time.Millisecond

// firstRequestTimeout is how long refuseStream waits. It must be short, because a reopened keepalive
// stream is silent until a renewal is due, and should have moved to another member by then.
const firstRequestTimeout = 100 * time.Millisecond

var errNotCaughtUp = errors.New("the member has not caught up with its cluster since it started")

// stateErrors are the errors of a read that a later Raft log entry can resolve.
var stateErrors = []error{
	errPermissionDenied, errInvalidToken, rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCAuthOldRevision,
	rpctypes.ErrGRPCFutureRev, errCorrupt, errLearner,
}

func newStartGate(deps Dependencies, calls *openCalls) *startGate {
	return &startGate{
		self: deps.ID, restored: deps.Restored, view: deps.Member.View, calls: calls,
		firstRequestTimeout: firstRequestTimeout, opened: make(chan struct{}),
	}
}

func (g *startGate) open() {
	g.once.Do(func() {
		g.isOpen.Store(true)
		close(g.opened)
	})
}

// hasJoined reports whether the member's data includes its own first publication. If so, the data is
// a state that the cluster had while this member belonged to it. A name does not prove that, because
// the initial members have one before they have received anything.
//
// A restore erases the publications, but leaves a complete state with its users, so it counts too.
func (g *startGate) hasJoined() bool {
	self, _ := g.view().Members.Member(g.self)
	return self.HasRun() || g.restored || g.isOpen.Load()
}

// isOnlyMember reports whether clients have no other member to turn to.
func (g *startGate) isOnlyMember() bool {
	members := g.view().Members.Members()
	return len(members) == 1 && members[0].ID == g.self
}

// delayHandshake makes a gRPC client prefer the other members, and paces the retries of a client
// that knows only this one. A client that offers HTTP/1 is probably a health check.
func (g *startGate) delayHandshake(conn net.Conn) {
	if g.isOpen.Load() || conn.LocalAddr().Network() != "tcp" || listen.OffersHTTP1(conn) || g.isOnlyMember() {
		return
	}
	select {
	case <-g.opened:
	case <-time.After(handshakeDelay):
	}
}

// admit returns nil if a request may be served. It may block. The request is nil for a stream that
// has not received one.
func (g *startGate) admit(ctx context.Context, r rule, request any) error {
	if g.isOpen.Load() || g.exempts(ctx, r, request) {
		return nil
	}
	return g.await(ctx)
}

func (g *startGate) exempts(ctx context.Context, r rule, request any) bool {
	switch {
	case r.beforeCatchUp == always:
		return true
	case r.beforeCatchUp == never, r.beforeCatchUp == ifSerializable && !maybeSerializable(request):
		return false
	case requiresLeader(ctx): // The client has asked not to be served by an isolated member.
		return false
	}
	return g.hasJoined() || r.flags&diagnostic != 0 && rpc.PeerOf(ctx).Network() == "unix"
}

// maybeSerializable reports whether a request is serializable, or has not been received yet.
func maybeSerializable(request any) bool {
	switch r := request.(type) {
	case nil:
		return true
	case *pb.RangeRequest:
		return r.Serializable
	case *pb.TxnRequest:
		only, barrier := isReadOnlyTxn(r)
		return only && !barrier
	case *pb.MemberListRequest:
		return !r.Linearizable
	}
	return false
}

// await returns nil once the gate is open. If the client can be redirected, it returns a refusal
// instead of waiting.
func (g *startGate) await(ctx context.Context) error {
	if g.isOpen.Load() {
		return nil
	}
	if g.canRedirect(ctx) {
		return refusal(ctx)
	}
	defer admission.BeginWait(ctx).End()
	ctx, done := g.calls.Add(ctx, 0)
	defer done()
	select {
	case <-g.opened:
		return nil
	case <-ctx.Done():
		return toStatus(context.Cause(ctx))
	}
}

func (g *startGate) canRedirect(ctx context.Context) bool {
	return rpc.PeerOf(ctx).Network() == "tcp" && !g.isOnlyMember()
}

// redirectIfOutdated takes the error of a request that passed the closed gate. It returns a refusal
// instead if a read of keys failed on state that this member may have missed a change to.
// Other RPCs are meant for this particular member, so they keep their errors.
func (g *startGate) redirectIfOutdated(ctx context.Context, r rule, err error) error {
	outdated := slices.ContainsFunc(stateErrors, func(e error) bool { return errors.Is(err, e) })
	if outdated && r.flags&reads != 0 && r.beforeCatchUp != never && g.canRedirect(ctx) {
		return refusal(ctx)
	}
	return err
}

// refusal returns the error that makes a client retry a request on another connection.
//
// gRPC retries a refused stream only once, and only if the request is small. etcd's Go client
// retries any unary request up to 100 times after one particular status.
func refusal(ctx context.Context) error {
	if _, isUnary := unaryCallOf(ctx); isUnary && isEtcdGoClient(ctx) {
		return rpc.Refusal{Status: status.New(codes.Unavailable, rpc.NoConnection)}
	}
	return rpc.Refusal{Status: status.New(codes.Unavailable, errNotCaughtUp.Error()), ResetStream: true}
}

// isEtcdGoClient reports whether the caller has sent its version, as etcd's Go client does.
func isEtcdGoClient(ctx context.Context) bool { return len(rpc.Metadata(ctx, versionKey)) > 0 }

// refuseStream takes the gate's error for a new stream, and returns the error that ends the stream.
//
// If grpc-go retries a bidirectional stream, and the retry ends before its requests have been sent,
// the caller gets io.EOF instead of the status. etcd's Go client treats that as a permanent error,
// so refuseStream waits briefly for its first request.
func (g *startGate) refuseStream(s rpc.Stream, name string, err error) error {
	refused, isRefusal := errors.AsType[rpc.Refusal](err)
	if !isRefusal || !isEtcdGoClient(s.Context()) || rpc.MethodOf(name).Kind != rpc.BidiStream {
		return err
	}
	received := make(chan struct{})
	go func() { // This goroutine exits with the stream, which ends when the caller returns.
		defer close(received)
		var request rpc.Message
		if s.Receive(&request) == nil {
			request.Free()
		}
	}()
	select {
	case <-received:
	case <-time.After(g.firstRequestTimeout):
	}
	// A watch needs no retry by gRPC, because the client reopens it. KeepAliveOnce needs one if the
	// stream has ended before its request.
	refused.ResetStream = name != rpc.Watch
	return refused
}
