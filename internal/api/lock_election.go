package api

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
	"kvd/internal/transport/rpc"
)

// Election errors. The first three have etcd's texts.
var (
	errNoLeaderKey     = errors.New(`"leader" field must be provided`)
	errNotElected      = errors.New("election: not leader")
	errNoLeaderElected = errors.New("election: no leader")
	errObserveStopped  = errors.New("the election's watcher was canceled")
)

func (l *locks) registerElections(d *dispatcher) {
	unary(d, rpc.Campaign, decodeCampaign, l.campaign)
	unary(d, rpc.Proclaim, decodeProclaim, l.proclaim)
	unary(d, rpc.Leader, decodeLeader, l.leader)
	unary(d, rpc.Resign, decodeResign, l.resign)
	stream(d, rpc.Observe, l.observe)
}

// campaign responds when the caller has been elected. If the request is canceled before that, the
// caller's key is deleted.
func (l *locks) campaign(ctx context.Context, r campaignRequest, _ []byte) (any, error) {
	ctx, done := l.open.Add(ctx, 0)
	defer done()
	k, err := l.createKey(ctx, r.name, r.lease, r.value, false)
	if err != nil {
		return nil, withoutCode(err)
	}
	if !k.isOwner {
		err = l.waitForOwnership(ctx, k)
	}
	if err != nil {
		l.release(ctx, k)
		if errors.Is(err, errKeyGone) {
			err = errNotElected
		}
		return nil, withoutCode(err)
	}
	leader := leaderKey{name: r.name, key: []byte(k.key), rev: k.created, lease: k.lease}
	return encode(campaignReply{leader}, k.header), nil
}

// updateValue sets a key's value, provided that the key still has the given create revision.
func (l *locks) updateValue(ctx context.Context, key string, created int64, value []byte, lease int64) (rev int64, err error) {
	reply, err := l.runTxn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{compareCreated(key, created)},
		Success: []*pb.RequestOp{putOp(key, value, lease)},
	})
	if err != nil {
		return 0, err
	}
	if !reply.Succeeded {
		return 0, errNotElected
	}
	return reply.Revision, nil
}

func (l *locks) proclaim(ctx context.Context, r proclaimRequest, _ []byte) (any, error) {
	if r.leader == nil {
		return nil, withoutCode(errNoLeaderKey)
	}
	k := lockKey{lease: r.leader.lease}
	if k.lease == 0 {
		var err error
		k.lease, err = l.grantLease(ctx)
		if err != nil {
			return nil, withoutCode(err)
		}
		k.leaseGranted = true
	}
	rev, err := l.updateValue(ctx, string(r.leader.key), r.leader.rev, r.value, k.lease)
	if err != nil {
		l.release(ctx, &k)
		return nil, withoutCode(err)
	}
	return encode(headerReply{}, l.headerAt(rev)), nil
}

func (l *locks) resign(ctx context.Context, r resignRequest, _ []byte) (any, error) {
	if r.leader == nil {
		return nil, withoutCode(errNoLeaderKey)
	}
	key := string(r.leader.key)
	reply, err := l.runTxn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{compareCreated(key, r.leader.rev)},
		Success: []*pb.RequestOp{deleteOp(key)},
	})
	if err != nil {
		return nil, withoutCode(err)
	}
	return encode(headerReply{}, l.headerAt(reply.Revision)), nil
}

// leader returns the key and value of the leader.
func (l *locks) leader(ctx context.Context, r leaderRequest, _ []byte) (any, error) {
	v, kv, err := l.holder(ctx, string(r.name)+"/")
	if err != nil {
		return nil, withoutCode(err)
	}
	if kv == nil {
		return nil, withoutCode(errNoLeaderElected)
	}
	return encode(leaderReply{kv}, l.header(v)), nil
}

// holder returns the encoded key-value pair with the lowest create revision under a prefix, or nil
// if there is none. The read is linearizable.
func (l *locks) holder(ctx context.Context, prefix string) (*state.View, []byte, error) {
	r := firstCreated(prefix)
	if err := rules[rpc.Range].checkServed(&l.core, r); err != nil {
		return nil, nil, err
	}
	v, page, err := l.kv.serveRange(ctx, r, callerMay(ctx, &state.Request{Range: r}), nil)
	if err != nil || len(page.KVs) == 0 {
		return v, nil, err
	}
	return v, page.KVs[0], nil
}

// observe streams the current leader, each value that it proclaims, and each new leader, until the
// client ends the stream.
func (l *locks) observe(c *streamCall) error {
	in, err := c.receive()
	if err != nil {
		return err
	}
	r, err := decodeLeader(in)
	if err != nil {
		return c.malformed(err)
	}
	if err := l.member.Barrier(c.ctx); err != nil { // This is the last time that the token is verified.
		return withoutCode(err)
	}
	if err := c.authorizeRequest(r); err != nil {
		return err
	}
	o := observer{locks: l, call: c, prefix: string(r.name) + "/"}
	cost := watcherCost(r.name, r.name)
	acquire := func() error { return l.shares.acquire(c.account, l.limitsOf(c.ctx), cost, 0) }
	if err := l.commands.accounts.admit(c.ctx, c.account, 0, acquire); err != nil {
		return withoutCode(err)
	}
	defer l.shares.release(c.account, cost)
	var done func()
	c.ctx, done = l.whileReadable(c.ctx, o.prefix)
	defer done()
	for {
		if err := o.observeLeader(); err != nil {
			return withoutCode(err)
		}
	}
}

// observer serves one Observe stream.
type observer struct {
	locks  *locks
	call   *streamCall
	prefix string
}

// observeLeader sends the current leader and its proclamations, and returns when the leader's key
// is deleted. If there is no leader, it returns when one may have been elected.
func (o *observer) observeLeader() error {
	v, kv, err := o.locks.holder(o.call.ctx, o.prefix)
	if err != nil {
		return err
	}
	h := o.locks.header(v)
	if kv == nil {
		return o.follow(prefixSpan(o.prefix), h.Revision, func(_ int64, e *mvccpb.Event) (bool, error) {
			return e.Type == mvccpb.Event_PUT, nil // The next call to observeLeader reads the leader.
		})
	}
	if err := o.call.send(encode(leaderReply{kv}, h)); err != nil {
		return err
	}
	pair, err := mvcc.Parse(kv)
	if err != nil {
		return err
	}
	return o.follow(mvcc.Span{Key: pair.Key}, h.Revision, func(rev int64, e *mvccpb.Event) (done bool, err error) {
		if e.Type == mvccpb.Event_DELETE {
			return true, nil
		}
		// The permission may have been revoked in the meantime.
		if err := o.locks.checkRead(o.call.ctx, firstCreated(o.prefix)); err != nil {
			return true, err
		}
		kv, err := proto.Marshal(e.Kv)
		if err != nil {
			return true, err
		}
		return false, o.call.send(encode(leaderReply{kv}, o.locks.headerAt(rev)))
	})
}

// follow passes each event in span after revision rev to the callback, together with the latest
// revision of the event's message. It returns when the callback reports that it is done, or when
// unread events have been compacted or are too large for memory.
func (o *observer) follow(span mvcc.Span, rev int64, visit func(rev int64, e *mvccpb.Event) (done bool, err error)) error {
	sink := o.locks.hub.NewSink()
	sink.SetOwner(o.call.account)
	defer sink.Close()
	defer context.AfterFunc(o.call.ctx, sink.Wake)()
	if _, err := o.locks.hub.Watch(watch.Spec{Span: span, From: rev + 1}, sink, nil); err != nil {
		return err
	}
	for {
		<-sink.Ready()
		if o.call.ctx.Err() != nil {
			return context.Cause(o.call.ctx)
		}
		for m := sink.Take(); m != nil; m = sink.Take() {
			switch m.Kind {
			case watch.Cancelled:
				if m.Compacted == 0 {
					return errObserveStopped
				}
				return nil
			case watch.Events:
				if m.Large != nil {
					return nil
				}
				if done, err := eachEvent(m, visit); done || err != nil {
					return err
				}
			}
		}
	}
}

// eachEvent passes the events of a message to the callback until the callback reports that it is
// done.
func eachEvent(m *watch.Message, visit func(rev int64, e *mvccpb.Event) (done bool, err error)) (done bool, err error) {
	r := &pb.WatchResponse{}
	if err := proto.Unmarshal(m.Encoded, r); err != nil {
		return false, err
	}
	for _, e := range r.Events {
		if done, err := visit(m.Revision, e); done || err != nil {
			return done, err
		}
	}
	return false, nil
}
