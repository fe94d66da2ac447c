package api

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/watch"
	"kvd/internal/transport/rpc"
)

var errSessionExpired = errors.New("mutex: session is expired") // etcd's text

// locks implements the Lock and Election services, which use the same key layout. See lock_key.go.
type locks struct {
	core
	commands *proposer
	meters   *meters
	open     *openCalls
	kv       *kv
	leases   *leases
	hub      *watch.Hub
	shares   *watcherShares
}

func (l *locks) registerLocks(d *dispatcher) {
	unary(d, rpc.Lock, decodeLock, l.lock)
	unary(d, rpc.Unlock, decodeUnlock, l.unlock)
}

// lock responds when the caller owns the lock. If the request is canceled before that, the caller's
// key is deleted.
func (l *locks) lock(ctx context.Context, r lockRequest, _ []byte) (any, error) {
	ctx, done := l.open.Add(ctx, 0)
	defer done()
	k, err := l.createKey(ctx, r.name, r.lease, nil, true)
	if err != nil {
		return nil, withoutCode(err)
	}
	if k.isOwner {
		return encode(lockReply{k.key}, k.header), nil
	}
	if err := l.waitForOwnership(ctx, k); err != nil {
		l.release(ctx, k)
		if errors.Is(err, errKeyGone) {
			err = errSessionExpired
		}
		return nil, withoutCode(err)
	}
	return encode(lockReply{k.key}, l.header(l.member.View())), nil
}

// unlock deletes the key that lock returned. It succeeds if the key does not exist.
func (l *locks) unlock(ctx context.Context, r unlockRequest, _ []byte) (any, error) {
	request := &pb.DeleteRangeRequest{Key: r.key}
	if err := checkDelete(request); err != nil {
		return nil, withoutCode(err)
	}
	reply, err := l.runCommand(ctx, rpc.DeleteRange, &state.Request{DeleteRange: request})
	if err != nil {
		return nil, withoutCode(err)
	}
	return encode(headerReply{}, l.headerAt(reply.(*state.DeleteReply).Revision)), nil
}
