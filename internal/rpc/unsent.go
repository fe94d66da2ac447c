package rpc

import (
	"net"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// UnsentLimit bounds the memory of the answers that wait for their clients, on all connections
// together. The zero value is no limit.
type UnsentLimit struct {
	Bytes int64
	From  string // what sets Bytes, for messages
	// Stalled is told of each connection that is closed because its client does not read, and of how
	// many bytes waited for it. May be nil.
	Stalled func(client net.Addr, bytes int)
}

// exceeded is what a client gets in place of an answer that may not wait. The call has been executed, so
// the code is the one that leaves the outcome open.
func (l UnsentLimit) exceeded() error {
	return status.Errorf(codes.Unavailable, "etcdserver: the answer was dropped (a write may have taken effect): answers that "+
		"wait to be read take more than %d bytes (%s), and this connection has more than its share; make fewer calls at once", l.Bytes, l.From)
}
