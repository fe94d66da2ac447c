package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
)

// expiringLeases have one key each and are not renewed. They expire evenly over a period.
type expiringLeases struct {
	server      *process
	keys        space
	after, span time.Duration // the span begins so long after the first grant
	first       time.Time     // of the span

	mu   sync.Mutex
	last time.Time // the latest end
}

func newExpiringLeases(after, span time.Duration) func(*process, space) population {
	return func(p *process, keys space) population {
		return &expiringLeases{server: p, keys: keys, after: after, span: span}
	}
}

func (l *expiringLeases) arrive(ctx context.Context) error {
	conns, closeAll, err := dialMany(l.server.addr, 8)
	if err != nil {
		return err
	}
	defer closeAll()
	l.first = time.Now().Add(l.after)
	return inParallel(ctx, l.keys.n, 64, func(ctx context.Context, i int) error {
		const minTTL = 5 // the put must not find its lease gone
		conn, id := conns[i%len(conns)], int64(i+1)
		end := l.first.Add(l.span / time.Duration(l.keys.n) * time.Duration(i))
		ttl := max(int64(time.Until(end).Round(time.Second)/time.Second), minTTL)
		if err := conn.Invoke(ctx, methodLeaseGrant, &request{appendInt(appendLeaseGrant(nil, ttl), 2, id)}, &reply{}); err != nil {
			return err
		}
		l.endsAt(time.Now().Add(time.Duration(ttl) * time.Second))
		return conn.Invoke(ctx, methodPut, &request{appendInt(appendPut(nil, l.keys.key(i), l.keys.value(i)), 3, id)}, &reply{})
	})
}

func (l *expiringLeases) endsAt(end time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if end.After(l.last) {
		l.last = end
	}
}

func (l *expiringLeases) stay(ctx context.Context, _ time.Duration) error {
	return clock.Sleep(ctx, time.Until(l.first))
}

func (l *expiringLeases) leave(ctx context.Context) (time.Duration, error) {
	conn, err := dial(l.server.addr)
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close() }()
	if err := clock.Sleep(ctx, time.Until(l.last)); err != nil {
		return 0, err
	}
	err = pollUntil(ctx, func() (bool, error) {
		out := reply{keep: true}
		if err := conn.Invoke(ctx, methodRange, &request{appendCount(nil, []byte(l.keys.prefix), l.keys.end())}, &out); err != nil {
			return false, fmt.Errorf("count the keys of leases: %w", err)
		}
		var r pb.RangeResponse
		err := proto.Unmarshal(out.body, &r)
		return r.Count == 0, err
	})
	return time.Since(l.last), err
}

func (*expiringLeases) close() {}
