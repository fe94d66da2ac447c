package proxy

import (
	"google.golang.org/grpc/mem"

	"kvd/internal/rpc"
)

// frame is a message that is passed on as it came.
type frame rpc.Message

// free gives the bytes back. A frame that is freed is not used any more.
func (f *frame) free() { (*rpc.Message)(f).Free() }

// codec is rpc's, for clients: it also passes on frames.
type codec struct{ rpc.Codec }

// Name is empty: content is of gRPC's plain type, as etcd's clients send it.
func (codec) Name() string { return "" }

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	if f, ok := v.(*frame); ok {
		f.Data.Ref() // the transport frees what it has sent; a retry sends it again
		return f.Data, nil
	}
	return c.Codec.Marshal(v)
}

func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	if f, ok := v.(*frame); ok {
		v = (*rpc.Message)(f)
	}
	return c.Codec.Unmarshal(data, v)
}
