package api

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/limit/admission"
	"kvd/internal/limit/usage"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/mvcc"
)

// spaceLimits enforces the role limits on the keys and bytes under a prefix. The zero value is
// ready to use.
type spaceLimits struct {
	gauges sync.Map // maps a usage.Limit (with Value 0) to its *spaceGauge; grows only when administrators add limits
}

// gauge returns the gauge for a limit's kind and prefix.
func (s *spaceLimits) gauge(l usage.Limit) *spaceGauge {
	l.Value = 0
	g, ok := s.gauges.Load(l)
	if !ok {
		g, _ = s.gauges.LoadOrStore(l, &spaceGauge{kind: l.Kind, span: prefixSpan(l.Prefix)})
	}
	return g.(*spaceGauge)
}

// reserve reserves the space that a command adds under the limited prefixes, or returns an error if
// the command exceeds a limit. The caller must call release after the command has been applied.
func (s *spaceLimits) reserve(ctx context.Context, m Member, limits []auth.Limit, req *state.Request) (release func(), err error) {
	reserved := map[*spaceGauge]growth{}
	release = func() {
		for g, r := range reserved {
			g.release(r)
		}
	}
	// All commands acquire the gauges in the same order, to avoid deadlocks. Among the limits on
	// one gauge, the lowest comes first.
	limits = slices.Clone(limits)
	slices.SortFunc(limits, func(a, b auth.Limit) int {
		return cmp.Or(cmp.Compare(b.Kind, a.Kind), cmp.Compare(a.Prefix, b.Prefix), cmp.Compare(a.Value, b.Value))
	})
	deadline := time.Now().Add(limitWait(ctx))
	for _, l := range limits {
		if !l.Kind.HasPrefix() {
			continue
		}
		g := s.gauge(l.Limit)
		if _, done := reserved[g]; done {
			continue
		}
		r, err := g.reserve(ctx, m, l, req, deadline)
		if err != nil {
			release()
			return nil, err
		}
		reserved[g] = r
	}
	return release, nil
}

// spaceGauge tracks the number of keys or bytes under a prefix.
//
// A command proceeds immediately if its puts fit in addition to those of all pending commands. Some
// commands fit only thanks to their own deletions, or only if the pending commands add less than
// their maximum. Such a command waits until no command is pending, and is then checked again.
// Without this wait, many concurrent transactions could each get credit for deleting the same key.
type spaceGauge struct {
	kind usage.Kind
	span mvcc.Span

	mu      sync.Mutex
	pending int64           // gross growth of commands that have not been applied yet
	waiters []chan struct{} // FIFO, bounded by the in-flight limiter; each channel buffers one signal
	used    int64           // the last measurement plus what limited users have added since
	valid   time.Time       // the last measurement may be reused until this time
}

// growth is the maximum that a command adds. gross counts only its puts, and net subtracts what it
// removes.
type growth struct{ gross, net int64 }

// reserve adds a command's growth to the pending total. A command that adds nothing is rejected
// only if it is still waiting at the deadline.
func (g *spaceGauge) reserve(ctx context.Context, m Member, l auth.Limit, req *state.Request, deadline time.Time) (growth, error) {
	var place chan struct{} // this command's entry in g.waiters
	var expired <-chan time.Time
	defer func() { g.leave(place) }()
	for {
		r, mayWait, err := g.tryReserve(m, l, req, place)
		switch {
		case errors.Is(err, mvcc.ErrViewTooOld):
			continue
		case !mayWait:
			return r, err
		case place == nil:
			place = g.enqueue()
			expired = time.After(time.Until(deadline))
			continue
		}
		wait := admission.BeginWait(ctx)
		select {
		case <-place:
			err = nil
		case <-expired:
		case <-ctx.Done():
			err = ctx.Err()
		}
		wait.End()
		if err != nil {
			return growth{}, err
		}
	}
}

// tryReserve makes one attempt for reserve. place is the command's queue entry, or nil if it has
// none. If mayWait is true, the attempt may succeed once no other command is pending.
func (g *spaceGauge) tryReserve(m Member, l auth.Limit, req *state.Request, place chan struct{}) (r growth, mayWait bool, err error) {
	e := effect{keys: m.View().Keys, kind: g.kind, prefix: g.span}
	gross := e.gross(req)
	if e.err != nil || gross == 0 {
		return growth{}, false, e.err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	e.keys = m.View().Keys // This view includes every command that is no longer pending.
	if err := g.measureLocked(e.keys); err != nil {
		return growth{}, false, err
	}
	r = growth{gross, gross}
	first := len(g.waiters) == 0 || g.waiters[0] == place
	if !first || g.used+g.pending+gross > l.Value {
		r.net = max(e.net(req), 0)
		switch {
		case e.err != nil:
			return growth{}, false, e.err
		case r.net > 0 && g.used+r.net > l.Value:
			return growth{}, false, newLimitError(l, g.used, r.net)
		case !first || g.pending > 0:
			return growth{}, true, newLimitError(l, g.used+g.pending, gross)
		}
	}
	g.pending += gross
	return r, false, nil
}

func (g *spaceGauge) enqueue() (place chan struct{}) {
	place = make(chan struct{}, 1)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.waiters = append(g.waiters, place)
	return place
}

func (g *spaceGauge) leave(place chan struct{}) {
	if place == nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.waiters = slices.DeleteFunc(g.waiters, func(other chan struct{}) bool { return other == place })
	g.wakeLocked()
}

func (g *spaceGauge) release(r growth) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.pending -= r.gross
	g.used += r.net
	g.wakeLocked()
}

func (g *spaceGauge) wakeLocked() {
	if len(g.waiters) == 0 {
		return
	}
	select {
	case g.waiters[0] <- struct{}{}:
	default:
	}
}

// measure returns the number of keys or bytes under the prefix.
func (g *spaceGauge) measure(m Member) (int64, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for {
		if err := g.measureLocked(m.View().Keys); !errors.Is(err, mvcc.ErrViewTooOld) {
			return g.used, err
		}
	}
}

// Counting bytes requires a scan. After a scan of more than maxAlwaysScanned keys, the result is
// reused for scanPauseFactor times the duration of the scan.
const (
	maxAlwaysScanned = 256
	scanPauseFactor  = 20
)

func (g *spaceGauge) measureLocked(keys *mvcc.View) error {
	if g.kind == usage.Keys {
		g.used = int64(keys.CountLive(g.span))
		return nil
	}
	began := time.Now()
	if began.Before(g.valid) && keys.Count(g.span) > maxAlwaysScanned {
		return nil
	}
	sum, err := sumSizes(keys, g.span)
	if err == nil {
		g.used = sum
		g.valid = time.Now().Add(scanPauseFactor * time.Since(began))
	}
	return err
}

// prefixSpan returns the span of all keys with a prefix.
func prefixSpan(prefix string) mvcc.Span {
	end := []byte(prefix)
	for len(end) > 0 && end[len(end)-1] == 0xff {
		end = end[:len(end)-1]
	}
	if len(end) == 0 {
		return mvcc.Span{Key: []byte(max(prefix, "\x00")), End: []byte{0}}
	}
	end[len(end)-1]++
	return mvcc.Span{Key: []byte(prefix), End: end}
}

// effect computes how much one command changes the number of keys or bytes under a prefix. When in
// doubt, it overestimates growth.
type effect struct {
	keys   *mvcc.View
	kind   usage.Kind
	prefix mvcc.Span
	err    error // the first read error

	touched []mvcc.Span // ranges that the preceding operations may have modified
	visits  int         // remaining number of keys that may be scanned to size deletions
}

// maxTouched is how many operations of a transaction are tracked. Space that later operations free
// is not subtracted from the transaction's growth. The bound is needed because each operation is
// compared with all preceding ones.
const maxTouched = 1024

// gross returns the growth caused by a command's puts, without credit for anything that the command
// removes.
func (e *effect) gross(req *state.Request) int64 {
	return sumOverPuts(req, func(r *pb.PutRequest) int64 { return max(e.ofPut(r, false), 0) })
}

// net returns a command's growth minus what it removes. For a transaction it uses the branch that
// grows more.
func (e *effect) net(req *state.Request) int64 {
	if req.Put != nil {
		return e.ofPut(req.Put, false)
	}
	e.touched = nil
	e.visits = 2 * e.keys.Count(e.prefix) // Each branch may delete the whole prefix.
	return e.ofTxn(req.Txn)
}

func (e *effect) ofTxn(txn *pb.TxnRequest) int64 {
	before := len(e.touched)
	success := e.ofOps(txn.GetSuccess())
	bySuccess := slices.Clone(e.touched[before:])
	e.touched = e.touched[:before]
	failure := e.ofOps(txn.GetFailure())
	e.touched = append(e.touched, bySuccess...)
	return max(success, failure)
}

func (e *effect) ofOps(ops []*pb.RequestOp) (sum int64) {
	for _, op := range ops {
		switch put, del := op.GetRequestPut(), op.GetRequestDeleteRange(); {
		case put != nil:
			sum += e.ofPut(put, !e.touch(mvcc.Span{Key: put.Key}))
		case del != nil:
			sum -= e.freedBy(mvcc.Span{Key: del.Key, End: del.RangeEnd})
		case op.GetRequestTxn() != nil:
			sum += e.ofTxn(op.GetRequestTxn())
		}
	}
	return sum
}

// touch records that an operation modifies a span. It reports whether no earlier operation has
// modified the span, in which case the view still shows its contents.
func (e *effect) touch(span mvcc.Span) (untouched bool) {
	if len(e.touched) >= maxTouched {
		return false
	}
	untouched = !slices.ContainsFunc(e.touched, func(other mvcc.Span) bool { return span.Contains(other.Key) || other.Contains(span.Key) })
	e.touched = append(e.touched, span)
	return untouched
}

// ofPut returns the growth caused by a put, which is negative if the put shrinks a value. If asNew
// is set, the key is assumed not to exist.
func (e *effect) ofPut(r *pb.PutRequest, asNew bool) int64 {
	key := mvcc.Span{Key: r.Key}
	if r.IgnoreValue || !e.prefix.Contains(r.Key) {
		return 0
	}
	if asNew || e.keys.CountLive(key) == 0 {
		if e.kind == usage.Keys {
			return 1
		}
		rev := e.keys.Revision() + 1
		return int64(proto.Size(&mvccpb.KeyValue{
			Key:            r.Key,
			Value:          r.Value,
			CreateRevision: rev,
			ModRevision:    rev,
			Version:        1,
			Lease:          r.Lease,
		}))
	}
	if e.kind == usage.Keys {
		return 0
	}
	found, err := e.keys.Range(mvcc.Query{Span: key})
	if e.fail(err) || len(found.KVs) == 0 {
		return 0
	}
	old, err := mvcc.Parse(found.KVs[0])
	e.fail(err)
	return int64(len(r.Value) - len(old.Value))
}

// freedBy returns how much the deletion of a span frees.
func (e *effect) freedBy(span mvcc.Span) (freed int64) {
	span, ok := intersect(span, e.prefix)
	if !ok || !e.touch(span) {
		return 0
	}
	if e.kind == usage.Keys {
		return int64(e.keys.CountLive(span))
	}
	e.visits -= e.keys.Count(span)
	if e.visits < 0 {
		return 0
	}
	freed, err := sumSizes(e.keys, span)
	e.fail(err)
	return freed
}

func (e *effect) fail(err error) (failed bool) {
	if e.err == nil {
		e.err = err
	}
	return err != nil
}

// intersect returns the intersection of two spans and reports whether it is non-empty.
func intersect(span, within mvcc.Span) (mvcc.Span, bool) {
	if span.Single() {
		return span, within.Contains(span.Key)
	}
	if bytes.Compare(span.Key, within.Key) < 0 {
		span.Key = within.Key
	}
	if span.Open() || !within.Open() && bytes.Compare(span.End, within.End) > 0 {
		span.End = within.End
	}
	return span, !span.Empty()
}

func sumSizes(keys *mvcc.View, span mvcc.Span) (sum int64, err error) {
	err = keys.Sizes(span, func(_ string, bytes int) bool {
		sum += int64(bytes)
		return true
	})
	return sum, err
}
