package proxy

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/rpc"
)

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
