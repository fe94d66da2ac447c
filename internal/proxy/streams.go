package proxy

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/rpc"
)

// openStream opens a stream at a member.
func (es *endpoints) openStream(ctx context.Context, name string) (grpc.ClientStream, *endpoint, error) {
	var tried []*endpoint
	for {
		e, err := es.choose(ctx, tried, es.dialTimeout)
		if err != nil {
			return nil, nil, err
		}
		client := e.calls
		if name == rpc.Watch || name == rpc.LeaseKeepAlive {
			client = e.streams
		}
		out, err := client.NewStream(ctx, nil, name)
		if err == nil {
			return out, e, nil
		}
		if status.Code(err) != codes.Unavailable || ctx.Err() != nil {
			return nil, nil, err
		}
		es.eject(e, err)
		tried = append(tried, e)
		if es.pick(tried) == nil {
			return nil, nil, err
		}
	}
}

// passAnswers passes one message on and a stream of answers back, each as it comes.
func (f *forwarder) passAnswers(c *call) error {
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
	for left, resent := f.endpoints.healthy(), false; ; left-- {
		e, err := f.passAnswersOf(c, &request)
		if e != nil && rpc.Unprocessed(err) && !resent { // it has crossed a GOAWAY
			left, resent = left+1, true
			continue
		}
		if !servesNoClients(err) || left <= 1 {
			return err
		}
		f.endpoints.eject(e, err)
	}
}

// passAnswersOf passes the answers of one member back.
func (f *forwarder) passAnswersOf(c *call, request *frame) (*endpoint, error) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	out, e, err := f.endpoints.openStream(ctx, c.name)
	if err != nil {
		return e, err
	}
	if err := out.SendMsg(request.message()); err != nil && !errors.Is(err, io.EOF) {
		return e, err
	}
	_ = out.CloseSend() // RecvMsg returns the stream's error
	return e, f.passBack(ctx, c, out)
}

// passBack passes a member's answers to the caller until they end. Ctx is the context of
// the member's stream.
func (f *forwarder) passBack(ctx context.Context, c *call, out grpc.ClientStream) error {
	if header, err := out.Header(); err == nil {
		_ = c.in.SetHeader(header) // fails only once the call is over
	}
	for {
		var answer frame
		err := cancelledByMember(ctx, out.RecvMsg(answer.message()))
		if err == nil {
			err = f.namespace.answer(c.name, &answer)
		}
		if err == nil {
			if err = c.in.Send(answer.message()); err != nil {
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

// passBothWays passes messages on in both directions.
func (f *forwarder) passBothWays(c *call) error {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	out, _, err := f.endpoints.openStream(ctx, c.name)
	if err != nil {
		return err
	}
	go func() { // ends with the call: its context ends RecvMsg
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
	return f.passBack(ctx, c, out)
}
