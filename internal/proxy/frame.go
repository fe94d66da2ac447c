package proxy

import "kvd/internal/transport/rpc"

// frame is an encoded message that the proxy forwards without decoding it.
type frame rpc.Message

// message returns the frame as an rpc.Message.
func (f *frame) message() *rpc.Message { return (*rpc.Message)(f) }

// free releases the frame's buffers. The frame must not be used afterward.
func (f *frame) free() { f.message().Free() }
