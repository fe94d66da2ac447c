package daemon

import (
	"net"

	"kvd/internal/rpc"
)

// unsentLimit is what all answers may take while they wait for their clients, if large ones may take so
// many bytes; 0: there is no limit. It is more, so that ranges that were let in do not exceed it alone.
func (p *process) unsentLimit(large int64, from string) rpc.UnsentLimit {
	if large == 0 {
		return rpc.UnsentLimit{}
	}
	bytes := large + p.heap.limit.part(64<<20, 16)
	return rpc.UnsentLimit{Bytes: bytes, From: from, Stalled: func(client net.Addr, waiting int) {
		p.stalled.Inc()
		p.log.Warn("closed a connection whose client does not read its answers", "remote-addr", client.String(),
			"unsent-bytes", waiting, "limit", bytes, "limit-from", from)
	}}
}
