package proxy

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/proxy/leasing"
	"kvd/internal/transport/rpc"
)

// Direct implements leasing.Members.
func (f *forwarder) Direct() grpc.ClientConnInterface {
	return direct{f.endpoints, f.namespace, f.endpoints.dialTimeout}
}

// Older implements leasing.Members.
func (f *forwarder) Older(revision int64) bool {
	if !f.order.on {
		return false
	}
	older := revision < f.order.newest.Load()
	f.order.observe(revision)
	return older
}

// leased serves a call that reads or writes keys under the leasing protocol. If served is false,
// the caller must forward the call unchanged.
func (p *Proxy) leased(ctx context.Context, c *call, request *frame) (resp any, served bool, err error) {
	if p.leasing == nil {
		return nil, false, nil
	}
	var written proto.Message
	switch c.name {
	case rpc.Range:
		resp, err := p.leasedRange(ctx, c, request)
		return resp, true, err
	case rpc.Put:
		var r pb.PutRequest
		if proto.Unmarshal(request.Data.Materialize(), &r) == nil {
			written, err = p.leasing.Write(ctx, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &r}})
		}
	case rpc.DeleteRange:
		var r pb.DeleteRangeRequest
		if proto.Unmarshal(request.Data.Materialize(), &r) == nil {
			written, err = p.leasing.Write(ctx, &pb.RequestOp{
				Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &r},
			})
		}
	case rpc.Txn:
		var r pb.TxnRequest
		if proto.Unmarshal(request.Data.Materialize(), &r) == nil {
			if identityOf(ctx) == "" {
				if known := p.leasing.Evaluate(&r); known != nil {
					return known, true, nil
				}
			}
			written, err = p.leasing.Write(ctx, &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &r}})
		}
	}
	return written, written != nil || err != nil, err
}

// leasedRange serves a Range from an owned key if possible, and otherwise forwards it. A caller
// with a token never gets data that was read for other callers, and the data in its responses is
// not cached.
func (p *Proxy) leasedRange(ctx context.Context, c *call, request *frame) (*frame, error) {
	var token *leasing.ReadToken
	if identityOf(ctx) == "" {
		var known []byte
		if known, token = p.leasing.Read(ctx, request.Data.Materialize()); known != nil {
			return &frame{Data: mem.BufferSlice{mem.SliceBuffer(known)}}, nil
		}
	}
	resp, err := p.forwarder.pass(ctx, c, request)
	if err == nil {
		p.leasing.Learn(token, resp.Data)
	}
	return resp, err
}
