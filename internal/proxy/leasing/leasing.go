// Package leasing lets a proxy serve linearizable reads of the keys that it owns without contacting
// a member. Before the proxy writes a key, the package makes any other owner release it.
//
// The protocol is the same as in etcd's leasing client. Each owned key has an ownership key, which
// consists of a prefix followed by the key and is attached to the owner's lease. To write a key
// that has another owner, a proxy sets the ownership key to "REVOKE" and waits for the owner to
// delete it.
//
// The package reaches the cluster through the enclosing proxy. The proxy must ensure that callers
// with a token are never served data that was read for others. Run owns all goroutines.
package leasing

import (
	"context"
	"log/slog"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/metric"
	"kvd/internal/base/wire"
	"kvd/internal/proxy/keyrange"
	"kvd/internal/transport/rpc"
)

// Members provides access to the cluster through the proxy.
type Members interface {
	// Invoke sends a call to a member with the identity of the caller in ctx.
	Invoke(ctx context.Context, method string, request, resp proto.Message) error
	// Direct returns a connection to the members that bypasses the proxy's caching and coalescing.
	Direct() grpc.ClientConnInterface
	// Older reports whether a response at the given revision would violate the proxy's ordering
	// guarantee. It also records the revision. It returns false if ordering is disabled.
	Older(revision int64) bool
}

// Options configure leasing.
type Options struct {
	Prefix string        // prefix of the ownership keys
	TTL    time.Duration // how long keys stay owned after the proxy disappears, in whole seconds; 0 means 20 s

	Members Members
	Log     *slog.Logger
	Metrics *Metrics
}

// Leasing implements the leasing protocol for one proxy. Create it with New and then call Run.
type Leasing struct {
	o           Options
	keys        *ownedKeys
	revocations revocations
	waiting     chan struct{} // a semaphore of capacity maxWaiting for writes that wait for owners
	lost        chan struct{} // capacity 1; signals that the session must end
}

// New returns a Leasing. It acquires no keys until Run is called.
func New(o Options) *Leasing {
	return &Leasing{
		o: o, keys: newOwnedKeys(), revocations: revocations{waits: map[string]map[*waiter]bool{}},
		waiting: make(chan struct{}, maxWaiting), lost: make(chan struct{}, 1),
	}
}

// noteHeader records the header of a response.
func (l *Leasing) noteHeader(h *pb.ResponseHeader) {
	if data, err := proto.Marshal(h); err == nil {
		l.keys.noteHeader(data)
	}
}

// Read serves a Range of an owned key, or tries to acquire the key. If it returns no response, the
// caller must forward the request to a member and pass the result to Learn, together with the
// returned token, which may be nil.
func (l *Leasing) Read(ctx context.Context, request []byte) (resp []byte, t *ReadToken) {
	var r pb.RangeRequest
	if proto.Unmarshal(request, &r) != nil || !l.leasable(&r) {
		return nil, nil
	}
	key := string(r.Key)
	known, revision, t := l.keys.read(key, &r)
	switch {
	case known != nil && !l.o.Members.Older(revision):
		l.o.Metrics.ranges.Inc()
		return known, nil
	case r.Serializable:
	case t != nil:
		if !r.KeysOnly && !r.CountOnly {
			return nil, t
		}
	default:
		if a := l.keys.tryAcquire(key); a != nil {
			return l.acquire(ctx, &r, a), nil
		}
	}
	return nil, nil
}

// maxKey is the length of the longest key that can be leased. A release request names up to
// maxDeletes keys, each of them twice, and must stay within the members' request size limit. maxKey
// also bounds the memory of the maps whose limits count keys rather than bytes.
const maxKey = 4 << 10

// leasable reports whether a Range is a plain read of a single key at the current revision.
func (l *Leasing) leasable(r *pb.RangeRequest) bool {
	singleKey := len(r.Key) > 0 && len(r.Key) <= maxKey && len(r.RangeEnd) == 0
	unsorted := r.SortOrder == 0 && r.SortTarget == 0
	unfiltered := r.MinModRevision == 0 && r.MaxModRevision == 0 && r.MinCreateRevision == 0 && r.MaxCreateRevision == 0
	plain := singleKey && unsorted && unfiltered && r.Revision == 0 && r.Limit >= 0
	return plain && len(r.ProtoReflect().GetUnknown()) == 0 && !strings.HasPrefix(string(r.Key), l.o.Prefix)
}

// Learn records the header of a member's Range response. If t is not nil, it also stores the key's
// value.
func (l *Leasing) Learn(t *ReadToken, resp mem.BufferSlice) {
	if len(resp) > 0 {
		if f := wire.Read(resp[0].ReadOnlyData()); f.Next() && f.IsBytes(responseHeader) {
			l.keys.noteHeader(f.Bytes)
		}
	}
	if t == nil {
		return
	}
	var decoded pb.RangeResponse
	if proto.Unmarshal(resp.Materialize(), &decoded) == nil {
		// the first buffer may have held only part of the header, and the stored header must not be
		// older than the value
		l.noteHeader(decoded.Header)
		l.keys.learn(t, only(decoded.Kvs))
	}
}

func only(kvs []*mvccpb.KeyValue) *mvccpb.KeyValue {
	if len(kvs) != 1 {
		return nil
	}
	return kvs[0]
}

// Write executes an operation once no other client owns the keys that it writes. It returns nil,
// nil if the operation writes no key that needs a guard, and the caller must then forward it
// unchanged.
func (l *Leasing) Write(ctx context.Context, op *pb.RequestOp) (proto.Message, error) {
	ranges := narrow(l.o.Prefix, keyrange.Written(op))
	if len(ranges) == 0 {
		return nil, nil
	}
	done, err := l.write(ctx, op, ranges)
	if err != nil {
		return nil, err
	}
	if len(unconditional(op)) > 0 {
		return done, nil
	}
	return outcome(done)
}

// acquire reads a key and tries to acquire it in the same transaction. It returns the Range
// response, or nil if the caller must forward the request. The read succeeds even if the key cannot
// be acquired because it has another owner or a lease.
func (l *Leasing) acquire(ctx context.Context, r *pb.RangeRequest, a *acquisition) []byte {
	own := []byte(l.o.Prefix + a.key)
	read := rangeOp(&pb.RangeRequest{Key: r.Key})
	put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: own, Lease: a.session}}}
	request := ifCreatedAt(own, 0, read)
	request.Compare = append(request.Compare, &pb.Compare{
		Key: r.Key, Target: pb.Compare_LEASE, Result: pb.Compare_EQUAL, TargetUnion: &pb.Compare_Lease{},
	})
	request.Success = append(request.Success, put)
	request.Failure = []*pb.RequestOp{read, rangeOp(&pb.RangeRequest{Key: own})}
	var done pb.TxnResponse
	err := l.o.Members.Invoke(ctx, rpc.Txn, request, &done)
	if err != nil || len(done.Responses) != 2 {
		l.keys.notAcquired(a)
		return nil
	}
	l.noteHeader(done.Header)
	kv := only(done.Responses[0].GetResponseRange().GetKvs())
	if done.Succeeded {
		l.keys.acquired(a, done.Header.GetRevision(), kv)
	} else {
		l.keys.notAcquired(a)
		if owner := only(done.Responses[1].GetResponseRange().GetKvs()); owner != nil && l.keys.isOurLease(owner.Lease) {
			l.keys.disown(a.key, owner.CreateRevision)
		}
	}
	head, err := proto.Marshal(done.Header)
	if err != nil {
		return nil
	}
	return rangeResponse(head, requestedFields(kv, r), kv != nil)
}

// Metrics holds the leasing metrics.
type Metrics struct {
	owned  prometheus.Gauge
	ranges prometheus.Counter // served from owned keys
	txns   prometheus.Counter // served from owned keys
}

// NewMetrics registers the leasing metrics.
func NewMetrics(registry prometheus.Registerer) *Metrics {
	f := metric.In(registry)
	return &Metrics{
		owned: f.Gauge("kvd_proxy_leased_keys",
			"Keys that this proxy owns through the leasing protocol (proxy-leasing-prefix)."),
		ranges: f.Counter("kvd_proxy_leased_ranges_total",
			"Range requests served from keys that this proxy owns, without contacting a member."),
		txns: f.Counter("kvd_proxy_leased_txns_total",
			"Transactions served from keys that this proxy owns, without contacting a member."),
	}
}

// update sets the gauge of owned keys.
func (m *Metrics) update(keys *ownedKeys) {
	held, _ := keys.counts()
	m.owned.Set(float64(held))
}
