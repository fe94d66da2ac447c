package proxy

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/api/apierror"
	"kvd/internal/transport/rpc"
)

// ErrNoEndpoint means that no member is reachable.
var ErrNoEndpoint = errors.New("kvd proxy: no member of the cluster can be reached")

// errReadOnly is the error for a write to a read-only proxy.
var errReadOnly = status.Error(codes.PermissionDenied,
	"kvd proxy: this proxy is read-only; send writes to a member, or to a proxy without proxy = \"readonly\"")

// errNamespace is the error for a call with rpc.RejectNamespaceKey to a proxy that has a namespace.
var errNamespace = status.Error(codes.FailedPrecondition,
	"kvd proxy: this proxy has a namespace, and the client needs the full names of keys")

// forwarder forwards requests to members and returns their responses. It implements
// leasing.Members.
type forwarder struct {
	endpoints *endpoints
	namespace namespace
	readOnly  bool
	cache     *cache
	order     ordering
}

// call is the state of one forwarded call.
type call struct {
	in     rpc.Stream
	name   string
	method rpc.Method
	ctx    context.Context // carries the metadata for the member; see forward
	reads  bool            // the call is a read whose revision must be at least c.newest; see ordering
	newest int64           // the highest revision that the proxy had seen when the call started
	tried  []*endpoint     // endpoints on which the call has failed
}

// pass serves a unary call from the cache if possible, and otherwise forwards it to a member.
func (f *forwarder) pass(ctx context.Context, c *call, request *frame) (*frame, error) {
	if len(f.namespace) > 0 && len(rpc.Metadata(ctx, rpc.RejectNamespaceKey)) > 0 {
		return nil, errNamespace
	}
	if err := f.prepare(c, request); err != nil {
		return nil, err
	}
	cacheable, key := f.cache.cacheable(ctx, c.name, request)
	if cacheable != nil {
		if known, ok := f.cache.get(key); ok && !f.order.older(c, &frame{Data: known}) {
			resp := &frame{Data: known}
			return resp, f.namespace.response(c.name, resp)
		}
	}
	resp := &frame{}
	if err := f.send(c, request, resp); err != nil {
		return nil, err
	}
	if cacheable != nil {
		f.cache.put(cacheable, key, resp.Data.Materialize())
	}
	return resp, f.namespace.response(c.name, resp)
}

// Invoke sends a call that the proxy generates to a member. The call uses the caller's identity if
// ctx carries its metadata, and the proxy's own identity otherwise.
func (f *forwarder) Invoke(ctx context.Context, name string, in, out proto.Message) error {
	data, err := proto.Marshal(in)
	if err != nil {
		return status.Errorf(codes.Internal, "kvd proxy: %v", err)
	}
	request := frame{Data: mem.BufferSlice{mem.SliceBuffer(data)}}
	defer request.free()
	c := &call{name: name, method: rpc.MethodOf(name), ctx: ctx}
	if err := f.prepare(c, &request); err != nil {
		return err
	}
	var resp frame
	if err := f.send(c, &request, &resp); err != nil {
		return err
	}
	defer resp.free()
	if err := f.namespace.response(name, &resp); err != nil {
		return err
	}
	return rpc.Codec{}.Unmarshal(resp.Data, out)
}

// send sends a request to a member. If that fails and a retry is safe, it tries other members.
// While no member accepts calls, it waits until the caller gives up.
func (f *forwarder) send(c *call, request, resp *frame) error {
	for {
		e, err := f.endpoints.choose(c.ctx, c.tried, untilDone)
		if err != nil {
			return err
		}
		err = e.calls.Invoke(withoutDeadline{c.ctx}, c.name, request.message(), resp.message())
		if again, err := f.handleAttempt(c, e, request, resp, err); !again {
			return err
		}
	}
}

// handleAttempt processes the result of one attempt. It reports whether to try again, and returns
// the call's error if not.
func (f *forwarder) handleAttempt(c *call, e *endpoint, request, resp *frame, err error) (again bool, _ error) {
	err = canceledByMember(c.ctx, err)
	switch {
	case f.retry(c, e, err):
		if loopsToSelf(err) {
			return true, err // do not count this as an attempt
		}
	case err == nil && f.order.older(c, resp):
		resp.free()
		err = errOlder
	default:
		if err == nil {
			f.cache.recordWrite(c.name, request, resp)
		}
		return false, err
	}
	return f.failedOn(c, e, err), err
}

// failedOn records a failed attempt that is safe to repeat, and reports whether to try again.
func (f *forwarder) failedOn(c *call, e *endpoint, err error) (again bool) {
	if !slices.Contains(c.tried, e) {
		c.tried = append(c.tried, e)
	}
	return isAbsent(err) || f.endpoints.pick(c.tried) != nil
}

// prepare rejects a write to a read-only proxy, sets up the ordering check and adds the namespace
// prefix to the request's keys.
func (f *forwarder) prepare(c *call, request *frame) error {
	if f.readOnly && c.method.Writes && mayWrite(c.name, request) {
		return errReadOnly
	}
	if order := &f.order; order.reads(c.name, request) {
		if err := order.begin(c.ctx, direct{f.endpoints, f.namespace, untilDone}); err != nil {
			return err
		}
		c.reads = true
		c.newest = order.newest.Load()
	}
	return f.namespace.request(c.name, request)
}

// retry reports whether the call may be retried on another member after err. It ejects a member
// that failed to respond. An error with the prefix "etcdserver: " counts as a response.
func (f *forwarder) retry(c *call, e *endpoint, err error) bool {
	if (servesNoClients(err) || rpc.Unprocessed(err) || errors.Is(err, apierror.ErrCorruptMember)) && c.ctx.Err() == nil {
		f.endpoints.eject(e, err)
		return true // the member did not process the call
	}
	if status.Code(err) != codes.Unavailable || c.ctx.Err() != nil {
		return false
	}
	if strings.HasPrefix(status.Convert(err).Message(), "etcdserver: ") {
		return c.method.Idempotent
	}
	f.endpoints.eject(e, err)
	return c.method.Idempotent
}

// canceledByMember converts a cancellation to Unavailable if the caller, whose context is ctx, did
// not cancel the call. In that case the member canceled it, as a member does when it shuts down.
// Other errors are returned unchanged.
func canceledByMember(ctx context.Context, err error) error {
	if status.Code(err) == codes.Canceled && ctx.Err() == nil {
		return status.Error(codes.Unavailable, status.Convert(err).Message())
	}
	return err
}

// servesNoClients reports whether an endpoint rejected a call because it is a learner, a member on
// kvd 1.15.0 that has not caught up, or this proxy itself. The call was not executed, so it can be retried on any
// member.
func servesNoClients(err error) bool {
	s := status.Convert(err)
	isLearner := s.Code() == codes.FailedPrecondition && s.Message() == "etcdserver: rpc not supported for learner"
	isStarting := s.Code() == codes.Unavailable && s.Message() == rpc.NoConnection
	return isLearner || isStarting || loopsToSelf(err)
}

// isAbsent reports whether a call was not executed because its member is stopping or starting. Such a
// call waits for a member, as it would without a proxy.
func isAbsent(err error) bool {
	return status.Code(err) == codes.Unavailable && (servesNoClients(err) || rpc.Unprocessed(err)) && !rpc.Refused(err)
}

// mayWrite reports whether a request contains a write. It is meant for methods that can write, of
// which Txn and Alarm also have read-only requests. It returns true for a request that cannot be
// decoded.
func mayWrite(name string, request *frame) bool {
	data := request.Data.Materialize()
	switch name {
	case rpc.Txn:
		var r pb.TxnRequest
		return proto.Unmarshal(data, &r) != nil || writesIn(r.Success) || writesIn(r.Failure)
	case rpc.Alarm:
		var r pb.AlarmRequest
		return proto.Unmarshal(data, &r) != nil || r.Action != pb.AlarmRequest_GET
	}
	return true
}

func writesIn(ops []*pb.RequestOp) bool {
	return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool {
		switch {
		case op.GetRequestRange() != nil:
			return false
		case op.GetRequestTxn() != nil:
			t := op.GetRequestTxn()
			return writesIn(t.Success) || writesIn(t.Failure)
		}
		return true
	})
}

// frame is an encoded message that the proxy forwards without decoding it.
type frame rpc.Message

// message returns the frame as an rpc.Message.
func (f *frame) message() *rpc.Message { return (*rpc.Message)(f) }

// free releases the frame's buffers. The frame must not be used afterward.
func (f *frame) free() { f.message().Free() }

// maxInlineBytes is the size of the largest request that the read goroutine forwards itself. The
// limit exists because a read-only proxy must decode transactions.
const maxInlineBytes = 16 << 10

func isInline(request []byte) bool { return len(request) <= maxInlineBytes }

// isPassThrough reports whether calls of an RPC are forwarded without any processing that could
// block or be slow.
func (o *Options) isPassThrough(name string) bool {
	return len(o.Namespace) == 0 && o.CacheBytes == 0 && !o.Ordered && o.LeasingPrefix == "" && name != rpc.MemberList
}

// inlineCall is a forwarded call that normally needs no goroutine of its own. The client
// connection's read goroutine sends the request, and the member connection's read goroutine sends
// the response. If the call must wait or fails, a new goroutine continues it on the regular path.
// The server waits for that goroutine as it does for a handler.
type inlineCall struct {
	call
	forwarder *forwarder
	to        rpc.Responder
	request   frame
	endpoint  *endpoint // the endpoint of the first attempt
	attempt   rpc.Call
	response  rpc.Message
}

// start implements rpc.Handler.Start.
func (f *forwarder) start(c call, request []byte, to rpc.Responder) rpc.Canceler {
	p := &inlineCall{call: c, forwarder: f, to: to, request: frame{Data: mem.BufferSlice{mem.SliceBuffer(request)}}}
	if err := cmp.Or(f.endpoints.rejectOwn(c.ctx), f.prepare(&p.call, &p.request)); err != nil {
		to.Reply(nil, err)
		return nil
	}
	p.endpoint = f.endpoints.pick(nil)
	if p.endpoint == nil || !p.endpoint.calls.Start(c.ctx, &p.attempt, c.name, request, p) {
		go p.resume(nil)
	}
	return &p.attempt // later attempts are canceled through the context
}

// HandleResponse implements rpc.ResponseHandler.
func (p *inlineCall) HandleResponse(message mem.BufferSlice, err error) {
	// any other error means that the client canceled the call
	if _, isStatus := status.FromError(err); err != nil && isStatus {
		go p.resume(err)
		return
	}
	p.response.Data = message
	p.to.Reply(&p.response, err)
}

// Flush implements rpc.ResponseHandler.
func (p *inlineCall) Flush() { p.to.FlushNow() }

// resume completes a call whose first attempt failed with err. If err is nil, no attempt has been
// made yet.
func (p *inlineCall) resume(err error) {
	resp := (*frame)(&p.response)
	again := true
	if err != nil && !rpc.Unprocessed(err) {
		again, err = p.forwarder.handleAttempt(&p.call, p.endpoint, &p.request, resp, err)
	}
	if again {
		err = p.forwarder.send(&p.call, &p.request, resp)
	}
	p.to.Reply(&p.response, err)
	p.Flush()
}
