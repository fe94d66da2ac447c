package main

import (
	"bytes"
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/test/bench/harness"
)

const (
	pageName = "page"
	pageKeys = 100
	// Names of metrics: a page that many keys follow, over one that few do.
	cpuOfFew    = "cpu_of_few"
	medianOfFew = "p50_of_few"
)

// paged is the list of which pages are read.
var paged = space{prefix: "/registry/services/bench/service-", n: 200_000, bytes: 256}

// pages alternately reads the same pages of a long list and of its first hundredth, so that other load on the
// machine affects both equally. The results are for the long list.
func pages(ctx context.Context, st *stage) (metrics, error) {
	const turns = 3
	if err := fill(ctx, st.process.addr, paged); err != nil {
		return nil, err
	}
	conns, closeAll, err := dialMany(st.process.addr, 1)
	if err != nil {
		return nil, err
	}
	defer closeAll()
	starts := space{n: 10 * pageKeys, among: 10}
	few := paged
	few.n /= 100
	turn := *st
	turn.duration, turn.warm = st.duration/(2*turns), st.warm/(2*turns)
	var m [2]metrics
	var cpu, latency []float64
	for range turns {
		for i, list := range []space{few, paged} {
			if m[i], err = turn.callers(ctx, pageName, conns, 1, func(c caller) op { return list.page(c, starts) }); err != nil {
				return nil, err
			}
		}
		cpu = append(cpu, m[1][cpuPerOp]/m[0][cpuPerOp])
		latency = append(latency, m[1][latencyMedian]/m[0][latencyMedian])
	}
	m[1][cpuOfFew], m[1][medianOfFew] = harness.Median(cpu), harness.Median(latency)
	return m[1], nil
}

// page reads a page of the space, from a random number of starts on.
func (s space) page(c caller, starts space) op {
	rng := c.numbers()
	u := unary{conn: c.conn, method: methodRange, sample: sampleSmall, minBytes: pageKeys * s.bytes}
	end := s.key(s.n)
	return func(ctx context.Context) error {
		first := min(starts.pick(rng), s.n-pageKeys)
		u.in.bytes = appendRange(u.in.bytes[:0], s.key(first), end, pageKeys, false)
		return u.call(ctx, func(body []byte) error { return checkPage(body, s, first) })
	}
}

// checkPage checks a page's keys, and that all that follow them are counted.
func checkPage(body []byte, s space, first int) error {
	var r pb.RangeResponse
	if err := proto.Unmarshal(body, &r); err != nil {
		return err
	}
	if rest := s.n - first; r.Count != int64(rest) || len(r.Kvs) != pageKeys || r.More != (rest > pageKeys) {
		return fmt.Errorf("page at %s: %d keys, more %t, count %d where it is %d", s.key(first), len(r.Kvs), r.More, r.Count, rest)
	}
	for i, kv := range r.Kvs {
		if !bytes.Equal(kv.Key, s.key(first+i)) || !bytes.Equal(kv.Value, s.value(first+i)) {
			return fmt.Errorf("page at %s: key %d is %q with a value of %d bytes that is not what was put", s.key(first), i, kv.Key, len(kv.Value))
		}
	}
	return nil
}
