package proxy

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/rpc"
)

// direct is the connection for the proxy's own calls to members. It bypasses caching, leasing and
// coalescing.
type direct struct {
	endpoints *endpoints
	namespace namespace
	wait      time.Duration // how long a call waits for a connected endpoint
}

// Invoke implements grpc.ClientConnInterface.
func (d direct) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	args = d.namespace.withPrefix(args)
	for left := d.endpoints.healthy(); ; left-- {
		e, err := d.endpoints.choose(ctx, nil, d.wait)
		if err != nil {
			return err
		}
		if err = e.calls.Invoke(ctx, method, args, reply, opts...); err == nil {
			break
		}
		if rejected := servesNoClients(err) || rpc.Unprocessed(err); !rejected || left <= 1 {
			return err
		}
		d.endpoints.eject(e, err)
	}
	d.namespace.stripPrefix(reply)
	return nil
}

// NewStream implements grpc.ClientConnInterface.
func (d direct) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	e, err := d.endpoints.choose(ctx, nil, d.wait)
	if err != nil {
		return nil, err
	}
	out, err := e.calls.NewStream(ctx, desc, method, opts...)
	if err != nil || len(d.namespace) == 0 {
		return out, err
	}
	return namespacedStream{out, d.namespace}, nil
}

// revision performs a small read and returns its revision. It returns 0 and no error if the member
// denies the read.
func (d direct) revision(ctx context.Context, serializable bool) (int64, error) {
	var r pb.RangeResponse
	request := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true, Limit: 1, Serializable: serializable}
	err := d.Invoke(ctx, rpc.Range, request, &r)
	if isDenied(err) {
		return 0, nil
	}
	return r.Header.GetRevision(), err
}

// isDenied reports whether a member denied a call because of missing or insufficient credentials.
func isDenied(err error) bool {
	code := status.Code(err)
	return code == codes.PermissionDenied || code == codes.Unauthenticated || code == codes.InvalidArgument
}

// namespacedStream is a stream to a member that adds the namespace prefix to the keys in requests
// and removes it from responses.
type namespacedStream struct {
	grpc.ClientStream
	namespace namespace
}

func (s namespacedStream) SendMsg(m any) error {
	return s.ClientStream.SendMsg(s.namespace.withPrefix(m))
}

func (s namespacedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err == nil {
		s.namespace.stripPrefix(m)
	}
	return err
}
