package api

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/wire"
	"kvd/internal/limit/admission"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/transport/rpc"
)

// kv implements the KV service.
type kv struct {
	core
	commands  *proposer
	meters    *meters
	bigWrites *admission.FairSemaphore
	writers   writers
	defers    bool // whether calls may be deferred; false while tracing is enabled
}

func (k *kv) register(d *dispatcher) {
	k.defers = !d.traced
	unary(d, rpc.Range, state.DecodeRange, k.rangeKeys, checkRange)
	d.serveInline(rpc.Range, k.canServeInline, k.prefetch)
	unary(d, rpc.Put, state.DecodePut, k.put, checkPut)
	unary(d, rpc.DeleteRange, state.DecodeDeleteRange, k.deleteRange, checkDelete)
	unary(d, rpc.Txn, state.DecodeTxn, k.txn, func(r *pb.TxnRequest) error { return checkTxn(r, k.o.MaxTxnOps) })
	unary(d, rpc.Compact, decodeProto[pb.CompactionRequest], k.compact)
	for _, name := range []string{rpc.Put, rpc.DeleteRange, rpc.Txn} {
		d.proposeInline(name)
	}
	stream(d, rpc.RangeStream, k.rangeStream)
}

// canServeInline reports whether a Range request may start on the connection's reader goroutine. It
// must read a single key, and it must either need no read barrier or be able to wait for one
// without blocking.
func (k *kv) canServeInline(request []byte) bool {
	const rangeEnd, serializable = 2, 7
	inline := k.member.Current() || k.defers && k.canProposeInline(request)
	r := wire.Read(request)
	for r.Next() {
		if r.Num == rangeEnd {
			return false
		}
		inline = inline || r.IsVarint(serializable) // Protobuf omits a false value.
	}
	return inline && r.Err() == nil
}

// prefetch loads the keys of the next Range requests into the CPU cache. It overwrites each element
// of requests with that request's key.
func (k *kv) prefetch(requests [][]byte) {
	for i, request := range requests {
		requests[i] = nil
		if r := wire.Read(request); r.Next() && r.IsBytes(1) {
			requests[i] = r.Bytes
		}
	}
	k.member.View().Keys.Prefetch(requests)
}

func (k *kv) rangeKeys(ctx context.Context, r *pb.RangeRequest, _ []byte) (any, error) {
	if err := checkRange(r); err != nil {
		return nil, err
	}
	if call, ok := ctx.(*unaryCall); ok && call.mayDefer && len(r.RangeEnd) == 0 && !r.Serializable && !k.member.Current() {
		return k.deferRange(call, r)
	}
	var m *meter
	if len(r.RangeEnd) > 0 { // A single value needs no meter, because the request size limit bounds it.
		m = k.meters.newMeter(ctx)
		defer m.releaseSlot()
	}
	v, page, err := k.serveRange(ctx, r, callerMay(ctx, &state.Request{Range: r}), m)
	if err != nil {
		m.release()
		return nil, err
	}
	if call, ok := ctx.(*unaryCall); ok && m == nil {
		return call.encode(page, k.header(v)), nil
	}
	return encodeRange(page, k.header(v), m), nil
}

// A permission returns an error if the caller is not allowed to read from the given view.
type permission func(*state.View) error

// callerMay returns a permission that checks the request against the roles of the caller of ctx.
func callerMay(ctx context.Context, r *state.Request) permission {
	return func(v *state.View) error { return permit(ctx, v, r) }
}

// alwaysAllowed is the permission for requests that their access rule has already authorized.
func alwaysAllowed(*state.View) error { return nil }

func (k *kv) serveRange(
	ctx context.Context, r *pb.RangeRequest, permitted permission, m *meter,
) (v *state.View, page *state.RangeReply, err error) {
	var began time.Time
	call, isUnary := ctx.(*unaryCall)
	if isUnary {
		began = call.began // This is recent enough, and reading the clock costs as much as looking up a key.
	} else {
		began = time.Now()
	}
	var waited time.Duration
	if !r.Serializable {
		waits := !k.member.Current()
		err = k.readBarrier(ctx)
		if waits {
			waited = time.Since(began)
		}
	}
	if err != nil {
		k.metrics.rangeRequests.observe(time.Since(began), err)
		return nil, nil, err
	}
	v, page, err = k.readRange(r, permitted, m)
	took := time.Since(began)
	k.metrics.ranges.observe(took-waited, err)
	k.metrics.rangeRequests.observe(took, err)
	if isUnary && len(r.RangeEnd) == 0 {
		call.took = took
	}
	return v, page, err
}

// rangeNow reads a range from the latest view, without a read barrier.
func (k *kv) rangeNow(r *pb.RangeRequest, permitted permission, m *meter) (*state.View, *state.RangeReply, error) {
	began := time.Now()
	v, page, err := k.readRange(r, permitted, m)
	k.metrics.ranges.observe(time.Since(began), err)
	return v, page, err
}

func (k *kv) readRange(r *pb.RangeRequest, permitted permission, m *meter) (*state.View, *state.RangeReply, error) {
	for {
		v, page, err := read(&k.core, permitted, func(v *state.View) (*state.RangeReply, error) { return m.on(v).Range(r) })
		if !errors.Is(err, admission.ErrMemoryBusy) {
			return v, page, err
		}
		if err := m.awaitMemory(v, &state.Request{Range: r}); err != nil {
			return v, nil, err
		}
	}
}

// read runs query on the latest view. It retries if a compaction removes the data that query is
// reading. The permission check and the query use the same view.
func read[R any](c *core, permitted permission, query func(*state.View) (R, error)) (*state.View, R, error) {
	for {
		v := c.member.View()
		if err := permitted(v); err != nil {
			var none R
			return v, none, err
		}
		r, err := query(v)
		if !errors.Is(err, mvcc.ErrViewTooOld) {
			return v, r, err
		}
	}
}

func (k *kv) put(ctx context.Context, r *pb.PutRequest, raw []byte) (any, error) {
	req := &state.Request{Put: r}
	if err := k.commands.checkQuota(ctx, req); err != nil {
		return nil, err
	}
	if err := checkPut(r); err != nil {
		return nil, err
	}
	return k.proposeWrite(ctx, req, raw, 0)
}

func (k *kv) deleteRange(ctx context.Context, r *pb.DeleteRangeRequest, raw []byte) (any, error) {
	if err := checkDelete(r); err != nil {
		return nil, err
	}
	var keys int
	if len(r.RangeEnd) > 0 {
		keys = k.member.View().Keys.Count(mvcc.Span{Key: r.Key, End: r.RangeEnd})
	}
	return k.proposeWrite(ctx, &state.Request{DeleteRange: r}, raw, int64(keys))
}

func (k *kv) txn(ctx context.Context, r *pb.TxnRequest, raw []byte) (any, error) {
	req := &state.Request{Txn: r}
	if err := k.commands.checkQuota(ctx, req); err != nil {
		return nil, err
	}
	if err := checkTxn(r, k.o.MaxTxnOps); err != nil {
		return nil, err
	}
	only, barrier := isReadOnlyTxn(r)
	if !only {
		return k.proposeTxn(ctx, req, raw)
	}
	if call, ok := ctx.(*unaryCall); ok {
		return call.later(ctx, func(ctx context.Context) (any, error) { return k.readTxn(ctx, r, barrier) })
	}
	return k.readTxn(ctx, r, barrier)
}

func (k *kv) readTxn(ctx context.Context, r *pb.TxnRequest, barrier bool) (any, error) {
	if barrier {
		if err := k.readBarrier(ctx); err != nil {
			return nil, err
		}
	}
	req := &state.Request{Txn: r}
	began := time.Now()
	m := k.meters.newMeter(ctx)
	defer m.releaseSlot()
	query := func(v *state.View) (*state.TxnReply, error) { return m.on(v).ReadTxn(r) }
	v, reply, err := read(&k.core, callerMay(ctx, req), query)
	for errors.Is(err, admission.ErrMemoryBusy) {
		if err = m.awaitMemory(v, req); err == nil {
			v, reply, err = read(&k.core, callerMay(ctx, req), query)
		}
	}
	k.metrics.readTxns.observe(time.Since(began), err)
	if err != nil {
		m.memory.Release()
		return nil, err
	}
	recordBranch(ctx, reply)
	return encodeReserved(reply, k.header(v), m.memory), nil
}

func (k *kv) compact(ctx context.Context, r *pb.CompactionRequest, _ []byte) (any, error) {
	return k.commands.propose(ctx, &state.Request{Compaction: r}, nil)
}

// deferredRange is a linearizable single-key Range request that waits for its read barrier without
// occupying a goroutine.
type deferredRange struct {
	*unaryCall
	kv      *kv
	request *pb.RangeRequest
}

// deferRange starts the read barrier. The goroutine that completes the barrier reads the key and
// responds.
func (k *kv) deferRange(call *unaryCall, r *pb.RangeRequest) (any, error) {
	d := &deferredRange{unaryCall: call, kv: k, request: r}
	call.mayDefer = false
	call.read = replica.NewRead(d)
	if err := k.member.StartBarrier(call.read); err != nil {
		k.metrics.rangeRequests.observe(time.Since(call.began), err)
		return nil, err
	}
	return deferred, nil
}

// Answer implements replica.Proposer.
func (d *deferredRange) Answer(_ any, err error) {
	if err == nil && d.lacksCaller() {
		go func() { // Verifying a token may need another barrier, which this goroutine would have to complete.
			d.serve(d.identify())
			d.Flush()
		}()
		return
	}
	d.serve(err)
}

// serve responds with err or, if that is nil, with the key.
func (d *deferredRange) serve(err error) {
	call, k := d.unaryCall, d.kv
	call.barrierWait = time.Since(call.began)
	if err != nil {
		k.metrics.rangeRequests.observe(call.barrierWait, err)
		call.respond(nil, toStatus(err))
		return
	}
	v, page, err := k.readRange(d.request, callerMay(call, &state.Request{Range: d.request}), nil)
	call.took = time.Since(call.began)
	k.metrics.ranges.observe(call.took-call.barrierWait, err)
	k.metrics.rangeRequests.observe(call.took, err)
	if err != nil {
		call.respond(nil, toStatus(err))
		return
	}
	call.respond(call.encode(page, k.header(v)), nil)
}
