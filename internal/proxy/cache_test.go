package proxy

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
)

// readRevision reads a key and returns the response's revision.
func readRevision(t *testing.T, conn *grpc.ClientConn, r *pb.RangeRequest) int64 {
	t.Helper()
	resp := testkit.Value(pb.NewKVClient(conn).Range(t.Context(), r))(t)
	return resp.Header.Revision
}

func rangesAt(f *fakeMember) int { return counted(f, func() int { return f.ranges }) }

func TestResponseIsCachedUntilTheWatchReportsAChange(t *testing.T) {
	h := newHistory()
	member := startFake(t, h)
	p, conn := startProxy(t, Options{CacheBytes: 1 << 20}, member)
	h.put("k", "1")
	member.setRevision(2)
	serializable := &pb.RangeRequest{Key: []byte("k"), Serializable: true}
	testkit.Eventually(t, "the request is served without the member", func() bool {
		before := rangesAt(member)
		return readRevision(t, conn, serializable) == 2 && rangesAt(member) == before
	})
	h.put("k", "2")
	member.setRevision(3)
	testkit.Eventually(t, "the change is seen", func() bool { return readRevision(t, conn, serializable) == 3 })
	for range 5 { // The revision never goes backward.
		if got := readRevision(t, conn, serializable); got != 3 {
			t.Errorf("revision %d comes after 3", got)
		}
	}

	// Requests that cannot be cached reach a member.
	for what, r := range map[string]*pb.RangeRequest{
		"a linearizable range": {Key: []byte("k")}, "one of a revision": {Key: []byte("k"), Serializable: true, Revision: 2},
	} {
		for range 3 {
			before := rangesAt(member)
			if readRevision(t, conn, r); rangesAt(member) == before {
				t.Errorf("%s was not forwarded to the member", what)
			}
		}
	}
	ctx := metadata.AppendToOutgoingContext(t.Context(), "token", "alice.7")
	for range 3 {
		before := rangesAt(member)
		if _, err := pb.NewKVClient(conn).Range(ctx, serializable); err != nil || rangesAt(member) == before {
			t.Errorf("a caller with a token was served from the cache: %v", err)
		}
	}

	// Nothing is cached without the cache's watch.
	member.server.Stop()
	testkit.Eventually(t, "nothing is kept", func() bool {
		p.forwarder.cache.mu.Lock()
		defer p.forwarder.cache.mu.Unlock()
		return len(p.forwarder.cache.all) == 0 && p.forwarder.cache.bytes == 0
	})
}

func TestCacheStaysWithinItsLimit(t *testing.T) {
	h := newHistory()
	member := startFake(t, h)
	h.put("k", "1")
	member.setRevision(2)
	p, conn := startProxy(t, Options{CacheBytes: 4 << 10}, member)
	for i := range 60 {
		r := &pb.RangeRequest{Key: []byte{'a', byte(i)}, Serializable: true}
		readRevision(t, conn, r)
		readRevision(t, conn, r)
	}
	p.forwarder.cache.mu.Lock()
	kept, bytes := len(p.forwarder.cache.all), p.forwarder.cache.bytes
	p.forwarder.cache.mu.Unlock()
	if kept == 0 || bytes > 4<<10 {
		t.Errorf("%d responses of %d bytes are cached", kept, bytes)
	}
	testkit.Eventually(t, "there are no more watches than cached responses", func() bool {
		p.watches.mu.Lock()
		defer p.watches.mu.Unlock()
		return len(p.watches.shared) <= kept
	})
}

// This holds however large the requests are.
func TestRequestsSeenOnceAreNotRetained(t *testing.T) {
	p := New(Options{CacheBytes: 64 << 20}, Dependencies{Metrics: NewMetrics(prometheus.NewRegistry())})
	resp := framed(t, &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 2}}).Data.Materialize()
	inUse := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	before := inUse()
	for i := range 64 {
		p.forwarder.cache.put(&pb.RangeRequest{}, strings.Repeat(" ", 1<<20)+fmt.Sprint(i), resp)
	}
	if more := inUse() - before; more > 32<<20 {
		t.Errorf("they take %d bytes", more)
	}
	runtime.KeepAlive(p)
}
