package api

import (
	"errors"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/auth"
	"kvd/internal/mvcc"
	"kvd/internal/state"
	"kvd/internal/usage"
)

// spaceLimits enforces the limits on keys and bytes below prefixes. The zero value is ready.
type spaceLimits struct {
	gauges sync.Map // of *spaceGauge, by usage.Limit without a value; only administrators add to them
}

// reserve counts what a command adds below the limited prefixes, until release is called when it has
// been applied. It returns an error if that exceeds a limit.
func (s *spaceLimits) reserve(m Member, limits []auth.Limit, req *state.Request) (release func(), err error) {
	reserved := map[*spaceGauge]int64{}
	release = func() {
		for g, n := range reserved {
			g.release(n)
		}
	}
	for _, l := range limits {
		if !l.Kind.HasPrefix() {
			continue
		}
		found, _ := s.gauges.LoadOrStore(usage.Limit{Kind: l.Kind, Prefix: l.Prefix}, &spaceGauge{kind: l.Kind, prefix: l.Prefix})
		g := found.(*spaceGauge)
		if _, done := reserved[g]; done {
			continue
		}
		for _, other := range limits { // several roles may limit the same
			if other.Kind == l.Kind && other.Prefix == l.Prefix && other.Value < l.Value {
				l = other
			}
		}
		for err = mvcc.ErrViewTooOld; errors.Is(err, mvcc.ErrViewTooOld); {
			reserved[g], err = g.reserve(m, l, req)
		}
		if err != nil {
			release()
			return nil, err
		}
	}
	return release, nil
}

// spaceGauge knows how many keys, or how many bytes, are below a prefix.
type spaceGauge struct {
	kind   usage.Kind
	prefix string

	mu      sync.Mutex
	pending int64     // of commands that are not applied yet
	used    int64     // as measured, and what limited users have added since
	valid   time.Time // until when used is not measured again
}

// reserve adds the growth by a command to what is pending, and returns it. A command that adds
// nothing is never refused.
func (g *spaceGauge) reserve(m Member, l auth.Limit, req *state.Request) (int64, error) {
	keys := m.View().Keys
	more, err := mostPuts(req, func(r *pb.PutRequest) (int64, error) { return g.growth(keys, r) })
	if err != nil || more == 0 {
		return 0, err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if err := g.measureLocked(m.View().Keys); err != nil { // this view has all that is no longer pending
		return 0, err
	}
	if g.used+g.pending+more > l.Value {
		return 0, limitError(l)
	}
	g.pending += more
	return more, nil
}

func (g *spaceGauge) release(n int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.pending -= n
	g.used += n
}

// growth returns how much a put adds below the prefix; 0 if it adds nothing or shrinks a value.
func (g *spaceGauge) growth(keys *mvcc.View, r *pb.PutRequest) (int64, error) {
	if r.IgnoreValue || !strings.HasPrefix(string(r.Key), g.prefix) {
		return 0, nil
	}
	key := mvcc.Span{Key: r.Key}
	if g.kind == usage.Keys {
		return int64(1 - keys.CountLive(key)), nil
	}
	found, err := keys.Range(mvcc.Query{Span: key})
	if err != nil {
		return 0, err
	}
	if len(found.KVs) == 0 {
		rev := keys.Revision() + 1
		return int64(proto.Size(&mvccpb.KeyValue{Key: r.Key, Value: r.Value, CreateRevision: rev, ModRevision: rev, Version: 1, Lease: r.Lease})), nil
	}
	old, err := mvcc.Parse(found.KVs[0])
	return int64(max(len(r.Value)-len(old.Value), 0)), err
}

// Bytes are summed by a walk over the keys. One over more than alwaysWalked is not repeated before
// walkRest times its duration has passed.
const (
	alwaysWalked = 256
	walkRest     = 20
)

func (g *spaceGauge) measureLocked(keys *mvcc.View) error {
	span := prefixSpan(g.prefix)
	if g.kind == usage.Keys {
		g.used = int64(keys.CountLive(span))
		return nil
	}
	began := time.Now()
	if began.Before(g.valid) && keys.Count(span) > alwaysWalked {
		return nil
	}
	var sum int64
	err := keys.Sizes(span, func(_ string, bytes int) bool {
		sum += int64(bytes)
		return true
	})
	if err == nil {
		g.used, g.valid = sum, time.Now().Add(walkRest*time.Since(began))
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
