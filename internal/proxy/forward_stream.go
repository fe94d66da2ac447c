package proxy

import (
	"context"
	"errors"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/rpc"
)

// openStream opens a stream to a member, trying one after another until ctx is done.
func (es *endpoints) openStream(ctx context.Context, name string, tried ...*endpoint) (grpc.ClientStream, *endpoint, error) {
	for {
		e, err := es.choose(ctx, tried, untilDone)
		if err != nil {
			return nil, nil, err
		}
		client := e.calls
		if name == rpc.LeaseKeepAlive {
			client = e.renewals
		}
		out, err := client.NewStream(ctx, nil, name)
		if err == nil {
			return out, e, nil
		}
		if status.Code(err) != codes.Unavailable || ctx.Err() != nil {
			return nil, nil, err
		}
		es.eject(e, err)
		if !slices.Contains(tried, e) {
			tried = append(tried, e)
		}
	}
}

// forwardServerStream forwards one request, and relays each response as it arrives.
func (f *forwarder) forwardServerStream(c *call) error {
	var request frame
	if err := c.in.Receive(request.message()); err != nil {
		return err
	}
	defer request.free()
	if err := f.order.linearize(c.name, &request); err != nil {
		return err
	}
	if err := f.namespace.request(c.name, &request); err != nil {
		return err
	}
	for {
		e, err := f.forwardServerStreamOnce(c, &request)
		if e == nil || !servesNoClients(err) && !rpc.Unprocessed(err) {
			return err
		}
		f.endpoints.eject(e, err)
		if !f.failedOn(c, e, err) {
			return err
		}
	}
}

// forwardServerStreamOnce makes one attempt of forwardServerStream, and returns the endpoint that
// it used.
func (f *forwarder) forwardServerStreamOnce(c *call, request *frame) (*endpoint, error) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	out, e, err := f.endpoints.openStream(ctx, c.name, c.tried...)
	if err != nil {
		return e, err
	}
	if err := out.SendMsg(request.message()); err != nil && !errors.Is(err, io.EOF) {
		return e, err
	}
	_ = out.CloseSend() // RecvMsg returns the stream's error
	return e, f.forwardResponses(ctx, c, out)
}

// forwardResponses relays a member's responses to the client until the stream ends. ctx is the
// context of the stream to the member.
func (f *forwarder) forwardResponses(ctx context.Context, c *call, out grpc.ClientStream) error {
	if header, err := out.Header(); err == nil {
		_ = c.in.SetHeader(header) // fails only if the call has ended
	}
	for {
		var resp frame
		err := canceledByMember(ctx, out.RecvMsg(resp.message()))
		if err == nil {
			err = f.namespace.response(c.name, &resp)
		}
		if err == nil {
			if err = c.in.Send(resp.message()); err != nil {
				return err
			}
			continue
		}
		c.in.SetTrailer(out.Trailer())
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	}
}

// forwardBidiStream relays messages in both directions.
func (f *forwarder) forwardBidiStream(c *call) error {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	out, _, err := f.endpoints.openStream(ctx, c.name)
	if err != nil {
		return err
	}
	go func() { // exits when the call ends, which makes Receive fail
		for {
			var request frame
			if err := c.in.Receive(request.message()); err != nil {
				if errors.Is(err, io.EOF) {
					_ = out.CloseSend() // RecvMsg returns the stream's error
				} else {
					cancel()
				}
				return
			}
			err := out.SendMsg(request.message())
			request.free()
			if err != nil {
				return
			}
		}
	}()
	return f.forwardResponses(ctx, c, out)
}
