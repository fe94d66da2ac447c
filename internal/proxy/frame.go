package proxy

import "kvd/internal/rpc"

// frame is a message that is passed on as it came.
type frame rpc.Message

// message returns the frame as package rpc takes it.
func (f *frame) message() *rpc.Message { return (*rpc.Message)(f) }

// free gives the bytes back. A frame that is freed is not used any more.
func (f *frame) free() { f.message().Free() }
