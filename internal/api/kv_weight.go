package api

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/state"
)

// checkWeight refuses a transaction that would keep the appliers of all members busy for long. Once
// it is in the log, it has to be applied. It is the last check, as etcd has none such, and a caller
// without permission learns nothing of the number of keys.
func (k *kv) checkWeight(ctx context.Context, req *state.Request) error {
	v, limit := k.member.View(), k.o.MaxTxnKeys
	if limit < 0 || v.Weigh(req.Txn, limit) <= limit {
		return nil
	}
	if err := permit(ctx, v, req); err != nil {
		return err
	}
	return status.Errorf(codes.ResourceExhausted,
		"etcdserver: the transaction would visit more keys than max-txn-keys (%d) allows; split it, or ask the cluster's operator to raise that option", limit)
}

// completeTxn reads the ranges that the applier has left to the caller.
func completeTxn(reply *state.TxnReply, m *meter) error {
	err := reply.Complete(m)
	if err == nil {
		return nil
	}
	if m.ctx.Err() != nil {
		return m.ctx.Err()
	}
	// Unknown, because clients and proxies take other codes to mean that nothing was written.
	return status.Errorf(codes.Unknown, "etcdserver: the transaction was applied (succeeded: %t, revision %d), but its ranges could not be read: %s",
		reply.Succeeded, reply.Revision, status.Convert(err).Message())
}

// encodeIncomplete completes the reply of a transaction and encodes it.
func (c *core) encodeIncomplete(ctx context.Context, reply *state.TxnReply) (any, error) {
	m := c.newMeter(ctx)
	if err := completeTxn(reply, m); err != nil {
		m.memory.release()
		return nil, err
	}
	return encodeReservedTxn(reply, c.header(c.member.View()), m.memory), nil
}

// incomplete returns the result of a command if it is a reply that must be completed.
func incomplete(result any) (*state.TxnReply, bool) {
	reply, ok := result.(*state.TxnReply)
	return reply, ok && reply.Incomplete()
}
