package proxy

import (
	"cmp"

	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/rpc"
)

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
