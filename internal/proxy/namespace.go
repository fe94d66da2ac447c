package proxy

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/proxy/keyrange"
	"kvd/internal/transport/rpc"
)

// namespace is a prefix that the proxy adds to all keys and hides from clients. As in etcd's
// grpc-proxy, it is not added to the names of elections and locks, or to the key ranges in role
// permissions.
type namespace []byte

// messagesWithKeys maps each method whose messages contain keys to a constructor for its request
// and response.
var messagesWithKeys = map[string]func() (request, resp proto.Message){
	rpc.Range:       func() (_, _ proto.Message) { return &pb.RangeRequest{}, &pb.RangeResponse{} },
	rpc.RangeStream: func() (_, _ proto.Message) { return &pb.RangeRequest{}, &pb.RangeStreamResponse{} },
	rpc.Put:         func() (_, _ proto.Message) { return &pb.PutRequest{}, &pb.PutResponse{} },
	rpc.DeleteRange: func() (_, _ proto.Message) { return &pb.DeleteRangeRequest{}, &pb.DeleteRangeResponse{} },
	rpc.Txn:         func() (_, _ proto.Message) { return &pb.TxnRequest{}, &pb.TxnResponse{} },
	rpc.Watch:       func() (_, _ proto.Message) { return &pb.WatchRequest{}, &pb.WatchResponse{} },
	rpc.LeaseTimeToLive: func() (_, _ proto.Message) {
		return &pb.LeaseTimeToLiveRequest{}, &pb.LeaseTimeToLiveResponse{}
	},
}

// request adds the prefix to the keys in an encoded request.
func (n namespace) request(method string, f *frame) error {
	newMessages, ok := messagesWithKeys[method]
	if len(n) == 0 || !ok {
		return nil
	}
	m, _ := newMessages()
	if err := proto.Unmarshal(f.Data.Materialize(), m); err != nil {
		return status.Errorf(codes.Internal, "kvd proxy: malformed request for %s: %v", method, err)
	}
	n.addPrefix(m)
	return f.replace(m)
}

// response removes the prefix from the keys in an encoded response.
func (n namespace) response(method string, f *frame) error {
	newMessages, ok := messagesWithKeys[method]
	if len(n) == 0 || !ok {
		return nil
	}
	_, m := newMessages()
	if err := proto.Unmarshal(f.Data.Materialize(), m); err != nil {
		return status.Errorf(codes.Internal, "kvd proxy: malformed response for %s: %v", method, err)
	}
	n.stripPrefix(m)
	return f.replace(m)
}

// replace replaces the frame's contents with the encoding of m.
func (f *frame) replace(m proto.Message) error {
	data, err := proto.Marshal(m)
	if err != nil {
		return status.Errorf(codes.Internal, "kvd proxy: %v", err)
	}
	f.free()
	f.Data = mem.BufferSlice{mem.SliceBuffer(data)}
	return nil
}

// span adds the prefix to a key range. An empty key stays empty, so that the member rejects it.
func (n namespace) span(key, end []byte) (_, _ []byte) {
	if len(key) == 0 && len(end) == 0 {
		return key, end
	}
	key = append(bytes.Clone(n), key...)
	switch {
	case len(end) == 0:
	case len(end) == 1 && end[0] == 0: // an unbounded range ends where the namespace ends
		end = n.end()
	default:
		end = append(bytes.Clone(n), end...)
	}
	return key, end
}

// end returns the first key after the namespace.
func (n namespace) end() []byte { return []byte(keyrange.Prefix(string(n)).End) }

// addPrefix adds the prefix to the keys of a request, in place.
func (n namespace) addPrefix(m any) {
	if len(n) == 0 {
		return
	}
	switch m := m.(type) {
	case *pb.RangeRequest:
		m.Key, m.RangeEnd = n.span(m.Key, m.RangeEnd)
	case *pb.PutRequest:
		m.Key, _ = n.span(m.Key, nil)
	case *pb.DeleteRangeRequest:
		m.Key, m.RangeEnd = n.span(m.Key, m.RangeEnd)
	case *pb.TxnRequest:
		for _, c := range m.Compare {
			c.Key, c.RangeEnd = n.span(c.Key, c.RangeEnd)
		}
		for _, ops := range [][]*pb.RequestOp{m.Success, m.Failure} {
			for _, op := range ops {
				switch r := op.Request.(type) {
				case *pb.RequestOp_RequestRange:
					n.addPrefix(r.RequestRange)
				case *pb.RequestOp_RequestPut:
					n.addPrefix(r.RequestPut)
				case *pb.RequestOp_RequestDeleteRange:
					n.addPrefix(r.RequestDeleteRange)
				case *pb.RequestOp_RequestTxn:
					n.addPrefix(r.RequestTxn)
				}
			}
		}
	case *pb.WatchRequest:
		if c := m.GetCreateRequest(); c != nil {
			if len(c.Key) == 0 {
				c.Key = []byte{0} // members interpret an empty key this way
			}
			c.Key, c.RangeEnd = n.span(c.Key, c.RangeEnd)
		}
	}
}

// withPrefix is like addPrefix, but returns a modified copy and leaves the original unchanged.
func (n namespace) withPrefix(request any) any {
	if m, ok := request.(proto.Message); ok && len(n) > 0 {
		request = proto.Clone(m)
		n.addPrefix(request)
	}
	return request
}

// stripPrefix removes the prefix from the keys of a response, in place.
func (n namespace) stripPrefix(m any) {
	if len(n) == 0 {
		return
	}
	switch m := m.(type) {
	case *pb.RangeResponse:
		n.strip(m.GetKvs()...)
	case *pb.RangeStreamResponse:
		n.strip(m.GetRangeResponse().GetKvs()...)
	case *pb.PutResponse:
		n.strip(m.GetPrevKv())
	case *pb.DeleteRangeResponse:
		n.strip(m.GetPrevKvs()...)
	case *pb.TxnResponse:
		for _, r := range m.GetResponses() {
			switch r := r.Response.(type) {
			case *pb.ResponseOp_ResponseRange:
				n.stripPrefix(r.ResponseRange)
			case *pb.ResponseOp_ResponsePut:
				n.stripPrefix(r.ResponsePut)
			case *pb.ResponseOp_ResponseDeleteRange:
				n.stripPrefix(r.ResponseDeleteRange)
			case *pb.ResponseOp_ResponseTxn:
				n.stripPrefix(r.ResponseTxn)
			}
		}
	case *pb.WatchResponse:
		for _, e := range m.Events {
			n.strip(e.Kv, e.PrevKv)
		}
	case *pb.LeaseTimeToLiveResponse:
		var own [][]byte
		for _, key := range m.Keys {
			if inner, ok := bytes.CutPrefix(key, n); ok {
				own = append(own, inner)
			}
		}
		m.Keys = own
	}
}

func (n namespace) strip(kvs ...*mvccpb.KeyValue) {
	for _, kv := range kvs {
		if kv != nil {
			kv.Key = bytes.TrimPrefix(kv.Key, n)
		}
	}
}
