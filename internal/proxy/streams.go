package proxy

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"

	"kvd/internal/rpc"
)

// passAnswers passes one message on and a stream of answers back, each as it comes.
func (f *forwarder) passAnswers(c *call) error {
	var request frame
	if err := c.in.Receive((*rpc.Message)(&request)); err != nil {
		return err
	}
	defer request.free()
	if err := f.order.linearize(c.name, &request); err != nil {
		return err
	}
	if err := f.namespace.request(c.name, &request); err != nil {
		return err
	}
	for left := f.endpoints.healthy(); ; left-- {
		e, err := f.passAnswersOf(c, &request)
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
	if err := out.SendMsg(request); err != nil && !errors.Is(err, io.EOF) {
		return e, err
	}
	_ = out.CloseSend() // RecvMsg returns the stream's error
	return e, f.passBack(ctx, c, out)
}

// passBack passes a member's answers to the caller until they end. Ctx is the context of
// the member's stream.
func (f *forwarder) passBack(ctx context.Context, c *call, out grpc.ClientStream) error {
	if header, err := out.Header(); err == nil {
		c.passHeader(header)
	}
	for {
		var answer frame
		err := cancelledByMember(ctx, out.RecvMsg(&answer))
		if err == nil {
			err = f.namespace.answer(c.name, &answer)
		}
		if err == nil {
			if err = c.in.Send((*rpc.Message)(&answer)); err != nil {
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
			if err := c.in.Receive((*rpc.Message)(&request)); err != nil {
				if errors.Is(err, io.EOF) {
					_ = out.CloseSend() // RecvMsg returns the stream's error
				} else {
					cancel()
				}
				return
			}
			err := out.SendMsg(&request)
			request.free()
			if err != nil {
				return
			}
		}
	}()
	return f.passBack(ctx, c, out)
}
