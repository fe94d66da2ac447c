package api

import (
	"context"
	"errors"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
	"kvd/internal/transport/rpc"
)

var errSessionExpired = errors.New("mutex: session is expired") // etcd's text

// locks implements the Lock and Election services, which use the same key layout.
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

// Locks and elections are stored as keys, in the layout that etcd's client library uses for its own
// implementation. A caller that requests a lock puts the key name/lease, with the lease ID in
// hexadecimal, and attaches the key to that lease. The key with the lowest create revision owns the
// lock. Every other caller waits until the key created just before its own is deleted.
//
// A client that stops waiting may retry with the same lease, and therefore the same key, possibly
// on another member, while its first request is still being canceled. That cancellation must not
// delete the key that the second request relies on. These rules prevent it:
//
//   - Every request that finds an existing key puts it again.
//   - A canceled request deletes the key only if no other request has put it since.
//   - A request reports ownership in two cases. Either it was the last request to put the key, or a
//     later request has already found that the key owns the lock.
//   - A request that has found that the key owns the lock never deletes the key.

// sessionTTL is the TTL, in seconds, of the lease that is granted to a caller that supplies none.
const sessionTTL = 60

// lockKey is one caller's key in a lock or election.
type lockKey struct {
	prefix       string
	key          string
	lease        int64
	created      int64        // the key's create revision
	written      int64        // revision at which this request last put the key
	shared       bool         // the predecessor method found that another request put the key after this one did
	leaseGranted bool         // the lease was granted just for this key
	header       state.Header // of the transaction that created or found the key
	isOwner      bool         // the key already owned the lock when it was put
}

// createKey creates the caller's key, or finds it if an earlier request with the same lease created
// it. An existing key retains its value if the parameter "keep" is true. createKey continues if the
// request is canceled, so that the outcome is known unless the cluster does not respond.
func (l *locks) createKey(call context.Context, name []byte, lease int64, value []byte, keep bool) (k *lockKey, err error) {
	if err := call.Err(); err != nil {
		return nil, err
	}
	ctx, done := l.detached(call)
	defer done()
	k = &lockKey{prefix: string(name) + "/", lease: lease}
	if lease == 0 {
		k.lease, err = l.grantLease(ctx)
		if err != nil {
			return nil, err
		}
		k.leaseGranted = true
	}
	k.key = k.prefix + strconv.FormatInt(k.lease, 16)
	reply, err := l.putKey(ctx, k, value, keep)
	if err != nil {
		l.release(ctx, k)
		return nil, err
	}
	k.header = l.headerAt(reply.Revision)
	k.created = reply.Revision
	k.written = reply.Revision
	if !reply.Succeeded {
		found, err := singleKV(reply.Responses[0])
		if err != nil {
			return nil, err
		}
		k.created = found.Create
		k.header = l.headerAt(reply.Revision - 1) // Like etcd, report the revision at which the key was found.
	}
	owner, err := singleKV(reply.Responses[1])
	if err != nil {
		return nil, err
	}
	k.isOwner = owner.Create == k.created
	if reply.Succeeded && call.Err() != nil { // The client would never learn that the key exists.
		l.release(ctx, k)
		return nil, context.Cause(call)
	}
	return k, nil
}

// putKey puts the key whether or not it exists, and reads which key owns the lock.
func (l *locks) putKey(ctx context.Context, k *lockKey, value []byte, keep bool) (*state.TxnReply, error) {
	put := putOp(k.key, value, k.lease)
	again := touchOp(k.key)
	if !keep {
		again = put
	}
	holder := rangeOp(firstCreated(k.prefix))
	return l.runTxn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{compareCreated(k.key, 0)},
		Success: []*pb.RequestOp{put, holder},
		Failure: []*pb.RequestOp{rangeOp(&pb.RangeRequest{Key: []byte(k.key)}), holder, again},
	})
}

// errKeyGone means that the caller's key was deleted, or that its lease has expired.
var errKeyGone = errors.New("the lock or election key was deleted")

// waitForOwnership waits until every key that was created before k is deleted. It returns
// errKeyGone if k is deleted first.
func (l *locks) waitForOwnership(ctx context.Context, k *lockKey) error {
	ctx, done := l.whileReadable(ctx, k.prefix)
	defer done()
	for {
		before, rev, err := l.predecessor(ctx, k)
		if err != nil {
			return err
		}
		if before == nil {
			return l.confirm(ctx, k)
		}
		if err := l.waitDeleted(ctx, rev, before, []byte(k.key)); err != nil {
			return err
		}
	}
}

// confirm runs once the key owns the lock. If another request has put the key since this request
// did, confirm puts it again. The other request started before the key owned the lock, so it could
// still delete the key if it is canceled. The new put prevents that. From here on the key remains
// even if this request is canceled, because the other request may also have succeeded.
func (l *locks) confirm(ctx context.Context, k *lockKey) error {
	if !k.shared {
		return nil
	}
	ctx, done := l.detached(ctx)
	defer done()
	reply, err := l.runTxn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{compareCreated(k.key, k.created)},
		Success: []*pb.RequestOp{touchOp(k.key)},
	})
	if err == nil && !reply.Succeeded {
		err = errKeyGone
	}
	return err
}

// predecessor returns the key that was created just before k, or nil if there is none, and the
// revision at which it was read.
func (l *locks) predecessor(ctx context.Context, k *lockKey) (key []byte, rev int64, err error) {
	earlier := &pb.RangeRequest{
		Key: []byte(k.prefix), RangeEnd: prefixSpan(k.prefix).End, KeysOnly: true, Limit: 1,
		SortOrder: pb.RangeRequest_DESCEND, SortTarget: pb.RangeRequest_CREATE, MaxCreateRevision: k.created - 1,
	}
	if err := l.checkRead(ctx, earlier); err != nil {
		return nil, 0, err
	}
	// The read fails unless this member's view contains k, so the view also contains every key that
	// was created before k.
	v, kvs, err := read(&l.core, callerMay(ctx, &state.Request{Range: earlier}), func(v *state.View) ([][]byte, error) {
		found, err := v.Range(&pb.RangeRequest{
			Key:               []byte(k.key),
			KeysOnly:          true,
			MinCreateRevision: k.created,
			MaxCreateRevision: k.created,
		})
		if err != nil {
			return nil, err
		}
		if len(found.KVs) == 0 {
			return nil, errKeyGone
		}
		own, err := mvcc.Parse(found.KVs[0])
		if err != nil {
			return nil, err
		}
		k.shared = own.Mod != k.written
		page, err := v.Range(earlier)
		if err != nil {
			return nil, err
		}
		return page.KVs, nil
	})
	if err != nil || len(kvs) == 0 {
		return nil, 0, err
	}
	kv, err := mvcc.Parse(kvs[0])
	return kv.Key, v.Keys.Revision(), err
}

// waitDeleted waits until one of the keys may have been deleted after revision rev.
func (l *locks) waitDeleted(ctx context.Context, rev int64, keys ...[]byte) error {
	sink := l.hub.NewSink()
	defer sink.Close()
	defer context.AfterFunc(ctx, sink.Wake)()
	for _, key := range keys {
		if _, err := l.hub.Watch(watch.Spec{Span: mvcc.Span{Key: key}, From: rev + 1, NoPuts: true}, sink, nil); err != nil {
			return err
		}
	}
	for {
		<-sink.Ready()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		for m := sink.Take(); m != nil; m = sink.Take() {
			if m.Kind == watch.Events || m.Kind == watch.Cancelled { // A compaction may have hidden the deletion.
				return nil
			}
		}
	}
}

// release deletes the key, or revokes the lease that was granted for it, even if the request has
// been canceled. It runs as root, because the caller was allowed to create the key but may have
// lost the permission since.
func (l *locks) release(ctx context.Context, k *lockKey) {
	ctx, done := l.detached(ctx)
	defer done()
	ctx = withCaller(ctx, caller{name: auth.Root, known: true})
	var err error
	switch {
	case k.leaseGranted:
		_, err = l.runCommand(ctx, rpc.LeaseRevoke, &state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: k.lease}})
	case k.created != 0:
		err = l.deleteKey(ctx, k)
	}
	if err != nil {
		l.logger.Warn("failed to delete an abandoned lock or election key; it remains until its lease expires",
			"key", k.key, "lease", k.lease, "error", err)
	}
}

// deleteKey deletes the key unless another request has put it since.
func (l *locks) deleteKey(ctx context.Context, k *lockKey) error {
	_, err := l.runTxn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Result: pb.Compare_EQUAL, Target: pb.Compare_MOD, Key: []byte(k.key),
			TargetUnion: &pb.Compare_ModRevision{ModRevision: k.written},
		}},
		Success: []*pb.RequestOp{deleteOp(k.key)},
	})
	return err
}

// detached returns a context that is not canceled with ctx, and that expires after the request
// timeout.
func (l *locks) detached(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), l.o.RequestTimeout)
}

// runCommand runs a command for the caller, with the same authorization check as the equivalent
// RPC.
func (l *locks) runCommand(ctx context.Context, method string, req *state.Request) (any, error) {
	if err := rules[method].checkServed(&l.core, req); err != nil {
		return nil, err
	}
	return l.commands.submit(ctx, req, nil)
}

func (l *locks) runTxn(ctx context.Context, r *pb.TxnRequest) (*state.TxnReply, error) {
	req := &state.Request{Txn: r}
	if err := l.commands.checkQuota(ctx, req); err != nil {
		return nil, err
	}
	if err := checkTxn(r, l.o.MaxTxnOps); err != nil {
		return nil, err
	}
	reply, err := l.runCommand(ctx, rpc.Txn, req)
	if err != nil {
		return nil, err
	}
	if r, ok := incomplete(reply); ok {
		m := l.meters.newMeter(ctx)
		defer m.memory.Release()
		defer m.releaseSlot()
		return reply.(*state.TxnReply), completeReply(r, m, 0)
	}
	return reply.(*state.TxnReply), nil
}

func (l *locks) grantLease(ctx context.Context) (lease int64, err error) {
	req, err := l.leases.prepareGrant(ctx, 0, sessionTTL)
	if err != nil {
		return 0, err
	}
	_, err = l.runCommand(ctx, rpc.LeaseGrant, req)
	return req.LeaseGrant.ID, err
}

func (l *locks) checkRead(ctx context.Context, r *pb.RangeRequest) error {
	if err := rules[rpc.Range].checkServed(&l.core, r); err != nil {
		return err
	}
	return permit(ctx, l.member.View(), &state.Request{Range: r})
}

// whileReadable returns a context that is canceled when the caller loses read permission on the
// prefix. Its caller no longer depends on a token.
func (l *locks) whileReadable(ctx context.Context, prefix string) (_ context.Context, done func()) {
	ctx = context.WithValue(ctx, callerKey{}, callerOf(ctx).established())
	return l.open.whilePermitted(ctx, callerOf(ctx), func(v *state.View, who auth.Caller) error {
		return v.Permit(who, &state.Request{Range: firstCreated(prefix)})
	})
}

// headerAt returns a response header with the given revision.
func (l *locks) headerAt(rev int64) state.Header {
	h := l.header(l.member.View())
	h.Revision = rev
	return h
}

// singleKV returns the first key-value pair of a range result in a transaction.
func singleKV(response any) (mvcc.KeyValue, error) {
	page, ok := response.(*state.RangeReply)
	if !ok || len(page.KVs) == 0 {
		return mvcc.KeyValue{}, errKeyGone
	}
	return mvcc.Parse(page.KVs[0])
}

// firstCreated returns a request for the key with the lowest create revision under a prefix.
func firstCreated(prefix string) *pb.RangeRequest {
	return &pb.RangeRequest{
		Key: []byte(prefix), RangeEnd: prefixSpan(prefix).End, Limit: 1,
		SortOrder: pb.RangeRequest_ASCEND, SortTarget: pb.RangeRequest_CREATE,
	}
}

func compareCreated(key string, rev int64) *pb.Compare {
	return &pb.Compare{
		Result: pb.Compare_EQUAL, Target: pb.Compare_CREATE, Key: []byte(key),
		TargetUnion: &pb.Compare_CreateRevision{CreateRevision: rev},
	}
}

func putOp(key string, value []byte, lease int64) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value, Lease: lease}}}
}

// touchOp rewrites a key unchanged, so that it gets a new mod revision.
func touchOp(key string) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), IgnoreValue: true, IgnoreLease: true}},
	}
}

func rangeOp(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func deleteOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}}}
}
