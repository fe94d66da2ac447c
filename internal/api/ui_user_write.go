package api

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/transport/rpc"
)

// MayWrite reports whether the user may both read and write all keys of span, as a conditional write
// requires.
func (u UIUser) MayWrite(span mvcc.Span) bool { return u.permitWrite(span) == nil }

// MayWriteAny reports whether MayWrite is true for at least one key.
func (u UIUser) MayWriteAny() bool {
	if u.Admin() {
		return true
	}
	// It is enough to test the first key of each permission: if a readable and a writable span
	// overlap, one of them contains the first key of the other.
	users := u.s.member.View().Users
	roles, _ := users.RolesOf(u.name)
	for _, role := range roles {
		granted, _ := users.Permissions(role)
		for _, p := range granted {
			if u.MayWrite(mvcc.Span{Key: p.Key}) {
				return true
			}
		}
	}
	return false
}

// CheckWrite is like MayWrite for a write that the user has requested. It records a denial in the
// audit log.
func (u UIUser) CheckWrite(ctx context.Context, span mvcc.Span) error {
	err := u.permitWrite(span)
	if err != nil {
		u.audit(u.callContext(ctx), rpc.Txn, &pb.TxnRequest{Compare: []*pb.Compare{{Key: span.Key, RangeEnd: span.End}}}, err)
	}
	return err
}

func (u UIUser) permitWrite(span mvcc.Span) error {
	view := u.s.member.View()
	if !view.Users.Enabled() {
		return nil
	}
	who := caller{name: u.name, known: u.name != ""}.asOf(view.Users)
	readAndWrite := &pb.DeleteRangeRequest{Key: span.Key, RangeEnd: span.End, PrevKv: true}
	if err := view.Permit(who, &state.Request{DeleteRange: readAndWrite}); err != nil {
		return toStatus(err)
	}
	return nil
}

// TxnLimits returns the maximum number of operations and bytes of a transaction.
func (u UIUser) TxnLimits() (ops, bytes int) { return u.s.o.MaxTxnOps, u.s.o.MaxRequestBytes }

// Txn runs a transaction through the handler of the RPC, so permissions, role limits, quotas,
// admission control and the audit log apply as they do to any client.
func (u UIUser) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	return pb.NewKVClient(u.s.Local()).Txn(rpc.WithLocalUser(u.callContext(ctx), u.name), r)
}
