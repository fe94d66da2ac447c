package proxy

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/proxy/keyrange"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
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
	inUse := func() int64 { return int64(testkit.LiveMemory().HeapAlloc) }
	before := inUse()
	for i := range 64 {
		p.forwarder.cache.put(&pb.RangeRequest{}, strings.Repeat(" ", 1<<20)+fmt.Sprint(i), resp)
	}
	if more := inUse() - before; more > 32<<20 {
		t.Errorf("they take %d bytes", more)
	}
	runtime.KeepAlive(p)
}

func framed(t *testing.T, m proto.Message) *frame {
	t.Helper()
	data := testkit.Value(proto.Marshal(m))(t)
	return &frame{Data: mem.BufferSlice{mem.SliceBuffer(data)}}
}

// The proxy caches responses, and its watch has not reported the write yet. The test covers both
// gRPC and the path that JSON requests take.
func TestAClientSeesItsOwnWrite(t *testing.T) {
	h := newHistory()
	member := startFake(t, h)
	h.put("k", "1")
	member.setRevision(2)
	p, conn := startProxy(t, Options{CacheBytes: 1 << 20, Namespace: namespace("in/")}, member)
	member.mu.Lock()
	member.unheard = true
	member.mu.Unlock()
	serializable := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), Serializable: true}
	for range 3 {
		testkit.Eventually(t, "the request is served without the member", func() bool {
			before := rangesAt(member)
			readRevision(t, conn, serializable)
			return rangesAt(member) == before
		})
		for _, client := range []pb.KVClient{pb.NewKVClient(conn), pb.NewKVClient(p.Local())} {
			put := testkit.Value(client.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}))(t)
			if got := readRevision(t, conn, serializable); got != put.Header.Revision {
				t.Errorf("after a write at revision %d it reads at %d", put.Header.Revision, got)
			}
		}
	}
}

// A response that was in flight may predate the write.
func TestInFlightResponseIsNotServedAfterAWrite(t *testing.T) {
	member := startFake(t, newHistory())
	p, _ := startProxy(t, Options{CacheBytes: 1 << 20}, member)
	header := func(revision int64) *frame {
		return framed(t, &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: revision}})
	}
	p.forwarder.cache.recordWrite(rpc.Put, framed(t, &pb.PutRequest{Key: []byte("k")}), header(7))
	for i, c := range []struct {
		key      string
		revision int64
		kept     bool
	}{{"k", 6, false}, {"k", 7, true}, {"l", 6, true}} {
		request := fmt.Sprint(i)
		testkit.Eventually(t, "it is watched", func() bool {
			for range 2 { // Repeat, in case the entry has become too old.
				p.forwarder.cache.put(&pb.RangeRequest{Key: []byte(c.key)}, request, header(c.revision).Data.Materialize())
			}
			p.forwarder.cache.mu.Lock()
			defer p.forwarder.cache.mu.Unlock()
			return p.forwarder.cache.all[request] != nil && p.forwarder.cache.all[request].verified
		})
		if _, kept := p.forwarder.cache.get(request); kept != c.kept {
			t.Errorf("%s of revision %d is kept: %v", c.key, c.revision, kept)
		}
	}
}

// Every write invalidates the cached responses for its keys, and no others.
func TestWritesInvalidateOnlyTheirOwnRanges(t *testing.T) {
	one := func(number wire.Number, text string) []byte {
		return wire.AppendBytes(nil, number, []byte(text))
	}
	encoded := func(data ...byte) *frame { return &frame{Data: mem.BufferSlice{mem.SliceBuffer(data)}} }
	put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("k")}}}
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k")}}}
	inner := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Failure: []*pb.RequestOp{put}}}}
	from := func(key, end string) keyrange.Range { return keyrange.Range{Key: key, End: end} }
	for _, c := range []struct {
		method      string
		request     *frame
		hits, spare []keyrange.Range
	}{
		{rpc.Put, framed(t, &pb.PutRequest{Key: []byte("k")}), []keyrange.Range{from("k", ""), from("a", "l"), from("a", "\x00")}, []keyrange.Range{from("j", ""), from("a", "k"), from("l", "\x00")}},
		{rpc.DeleteRange, framed(t, &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("m")}), []keyrange.Range{from("l", ""), from("a", "l"), from("l", "z")}, []keyrange.Range{from("m", ""), from("a", "k")}},
		{rpc.DeleteRange, framed(t, &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte{0}}), []keyrange.Range{from("z", "")}, []keyrange.Range{from("j", "")}},
		{rpc.Txn, framed(t, &pb.TxnRequest{Success: []*pb.RequestOp{inner}}), []keyrange.Range{from("k", "")}, []keyrange.Range{from("l", "")}},
		{rpc.Txn, framed(t, &pb.TxnRequest{Success: []*pb.RequestOp{read}}), nil, []keyrange.Range{from("k", "")}},
		{rpc.LeaseRevoke, framed(t, &pb.LeaseRevokeRequest{ID: 7}), []keyrange.Range{from("k", ""), from("a", "b")}, nil},
		{rpc.LeaseGrant, framed(t, &pb.LeaseGrantRequest{ID: 7}), nil, []keyrange.Range{from("k", "")}},
		{rpc.Lock, encoded(one(1, "name")...), []keyrange.Range{from("name/7", ""), from("name", "namf")}, []keyrange.Range{from("name", ""), from("name0", "")}},
		{rpc.Unlock, encoded(one(1, "name/7")...), []keyrange.Range{from("name/7", "")}, []keyrange.Range{from("name/8", "")}},
		{rpc.Campaign, encoded(one(1, "name")...), []keyrange.Range{from("name/7", "")}, []keyrange.Range{from("other/7", "")}},
		{rpc.Proclaim, encoded(one(1, string(one(2, "name/7")))...), []keyrange.Range{from("name/7", "")}, []keyrange.Range{from("name/8", "")}},
		{rpc.Resign, encoded(one(1, string(one(2, "name/7")))...), []keyrange.Range{from("name/7", "")}, []keyrange.Range{from("name/8", "")}},
	} {
		var w recentWrites
		for _, s := range rangesWritten(c.method, c.request) {
			w.add(s, 9)
		}
		for _, s := range c.hits {
			if !w.writtenSince(s, 8, 0) || w.writtenSince(s, 9, 0) {
				t.Errorf("%s: a response for %q from before the write is served, or one from after it is not", c.method, s)
			}
		}
		for _, s := range c.spare {
			if w.writtenSince(s, 8, 0) {
				t.Errorf("%s: a response for %q is no longer served", c.method, s)
			}
		}
	}
}

func TestOverflowOfRecentWritesInvalidatesOlderEntries(t *testing.T) {
	var w recentWrites
	for i := range maxRecentWrites + 1 {
		w.add(keyrange.Range{Key: "k"}, int64(i+10))
	}
	l := keyrange.Range{Key: "l"}
	if !w.writtenSince(l, 9, 0) || w.writtenSince(l, 10, 0) || w.writtenSince(l, 9, 1) {
		t.Error("only what was not looked at is in doubt")
	}
	w.add(keyrange.Range{Key: string(make([]byte, maxRangeBytes+1))}, 1<<40)
	if !w.writtenSince(l, 1<<30, 0) {
		t.Error("a long key stands for all")
	}
}
