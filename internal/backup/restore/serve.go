package restore

import (
	"context"
	"errors"
	"net"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state/mvcc"
	"kvd/internal/transport/rpc"
)

// Serve serves etcd's Range and LeaseTimeToLive RPCs on one connection, until the client closes it or
// ctx is canceled. A backup does not have the remaining TTL of a lease, so Serve reports the granted one.
func (d *Database) Serve(ctx context.Context, conn net.Conn) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	server := rpc.NewServer(rpc.Options{Handlers: rpc.Handlers{rpc.Range: unary(d.serveRange), rpc.LeaseTimeToLive: unary(d.serveTTL)}})
	return server.Run(ctx, []net.Listener{newOnlyConn(conn, stop)})
}

func (d *Database) serveRange(request []byte) (proto.Message, error) {
	r := &pb.RangeRequest{}
	if err := proto.Unmarshal(request, r); err != nil {
		return nil, err
	}
	response, err := d.readRange(r, d.view.Range)
	switch {
	case errors.Is(err, mvcc.ErrCompacted):
		err = rpctypes.ErrGRPCCompacted
	case errors.Is(err, mvcc.ErrFuture):
		err = rpctypes.ErrGRPCFutureRev
	}
	return response, err
}

func (d *Database) serveTTL(request []byte) (proto.Message, error) {
	r := &pb.LeaseTimeToLiveRequest{}
	if err := proto.Unmarshal(request, r); err != nil {
		return nil, err
	}
	response := &pb.LeaseTimeToLiveResponse{Header: &pb.ResponseHeader{Revision: d.Revision}, ID: r.ID, TTL: -1}
	if ttl, ok := d.LeaseTTL(r.ID); ok {
		response.TTL, response.GrantedTTL = ttl, ttl
	}
	return response, nil
}

func unary(serve func(request []byte) (proto.Message, error)) rpc.Handler {
	return rpc.Handler{Unary: func(_ context.Context, request *rpc.Message) (*rpc.Message, error) {
		response, err := serve(request.Take())
		if err != nil {
			return nil, err
		}
		data, err := proto.Marshal(response)
		return &rpc.Message{Data: mem.BufferSlice{mem.SliceBuffer(data)}}, err
	}}
}

// onlyConn is a listener with one established connection.
type onlyConn struct {
	conns   chan net.Conn
	address net.Addr
	close   func()
}

// newOnlyConn returns a listener for conn, and calls ended when the server closes conn.
func newOnlyConn(conn net.Conn, ended func()) *onlyConn {
	conns := make(chan net.Conn, 1)
	conns <- notifyingConn{conn, ended}
	return &onlyConn{conns, conn.LocalAddr(), sync.OnceFunc(func() { close(conns) })}
}

func (l *onlyConn) Accept() (net.Conn, error) {
	if conn, ok := <-l.conns; ok {
		return conn, nil
	}
	return nil, net.ErrClosed
}

func (l *onlyConn) Addr() net.Addr { return l.address }

func (l *onlyConn) Close() error {
	l.close()
	return nil
}

type notifyingConn struct {
	net.Conn
	closed func()
}

func (c notifyingConn) Close() error {
	defer c.closed()
	return c.Conn.Close()
}
