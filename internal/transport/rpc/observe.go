package rpc

import (
	"context"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
)

// observer reports a call to Options.Stats, if that is set.
type observer struct {
	ctx     context.Context
	handler stats.Handler
	began   time.Time
}

// observe returns the observer of a call. The handler must use the observer's ctx in place of the
// call's context.
func (c *call) observe() observer {
	h := c.transport.o.Stats
	if h == nil {
		return observer{ctx: c}
	}
	r := c.request
	o := observer{handler: h, began: time.Now(), ctx: h.TagRPC(c, &stats.RPCTagInfo{FullMethodName: r.name})}
	o.report(&stats.InHeader{
		FullMethod: r.name, RemoteAddr: c.conn.peer.Addr, LocalAddr: c.conn.peer.LocalAddr,
		Compression: r.encoding, WireLength: r.size, Header: metadata.Join(r.metadata),
	})
	o.report(&stats.Begin{
		BeginTime:      o.began,
		IsClientStream: r.handler.Unary == nil && r.method.Kind != ServerStream,
		IsServerStream: r.handler.Unary == nil,
	})
	return o
}

func (o *observer) report(s stats.RPCStats) {
	if o.handler != nil {
		o.handler.HandleRPC(o.ctx, s)
	}
}

func (o *observer) received(n int) {
	if o.handler != nil {
		o.report(&stats.InPayload{
			RecvTime:         time.Now(),
			Length:           n,
			CompressedLength: n,
			WireLength:       n + messageHeaderLen,
		})
	}
}

func (o *observer) sent(n int) {
	if o.handler != nil {
		o.report(&stats.OutPayload{
			SentTime:         time.Now(),
			Length:           n,
			CompressedLength: n,
			WireLength:       n + messageHeaderLen,
		})
	}
}

func (o *observer) end(err error) {
	if o.handler != nil {
		o.report(&stats.OutTrailer{})
		o.report(&stats.End{BeginTime: o.began, EndTime: time.Now(), Error: err})
	}
}
