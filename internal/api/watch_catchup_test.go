package api

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/threshold"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// TestCatchUpMatchesAPlainScan starts bursts of watchers in the past, while writes, flushes and
// compactions continue. It compares what each watcher receives with the rows of the database.
//
// The prefixes "a" and "b" have too many keys for the index and change rarely, so their watchers
// share scans. The prefix "c" is busy, so a range that includes it is scanned alone. Single keys and
// small ranges use the index.
func TestCatchUpMatchesAPlainScan(t *testing.T) {
	for i := range uint64(testkit.Number(t, "KVD_CATCH_UP_SEEDS", 4)) {
		seed := testkit.FirstSeed() + i
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			c := newCatchUpTest(t, seed)
			const steps = 400
			for step := range steps {
				c.step()
				if step == steps*3/4 {
					c.revokeAnn()
				}
			}
			c.deleteLargeValues()
			c.check()
		})
	}
}

const catchUpKeys = threshold.IndexedSpanKeys + 500 // in each of "a" and "b"

type catchUpTest struct {
	*rand.Rand
	t       *testing.T
	member  *fakeMember
	conn    *grpc.ClientConn
	root    context.Context
	streams []*recordedStream // the first one is ann's

	rows        []*mvccpb.Event             // the result of the plain scan
	newest      map[string]*mvccpb.KeyValue // as of the last row
	scanned     int64
	compactions []int64
	revokedAt   int64 // the last revision that ann may see
}

// recordedStream collects the responses of a watch stream.
type recordedStream struct {
	watchClient
	requests []*pb.WatchCreateRequest

	mu        sync.Mutex
	responses map[int64][]*pb.WatchResponse
	canceled  []int64
	progress  int64
}

func newCatchUpTest(t *testing.T, seed uint64) *catchUpTest {
	r := rand.New(rand.NewPCG(seed, 0))
	c := &catchUpTest{Rand: r, t: t, newest: map[string]*mvccpb.KeyValue{}, revokedAt: math.MaxInt64}
	o := watch.Options{Workers: 1 + r.IntN(3), LargeBytes: 100_000}
	if seed%2 == 0 {
		o.QueueEvents = 100 + r.IntN(1000)
		o.SinkBytes = 1 + r.IntN(20_000)
		o.TotalBytes = 1 + r.IntN(200_000)
		o.MessageBytes = 1 + r.IntN(5000)
		o.MessageRevisions = 1 + r.IntN(20)
		o.LargeBytes = r.IntN(2) * (1000 + r.IntN(5000))
	}
	c.member = newFakeMember(t).withKeys(mvcc.Options{CacheBytes: -1, RecentRevisions: 1 + r.IntN(20), BulkKeys: 4, PackAbove: 1}).withHub(o)
	c.conn = serve(t, c.member, Options{MaxRequestBytes: 200_000})
	enableAuth(t, c.conn)
	c.root = logIn(t, c.conn, "root")
	for _, ctx := range []context.Context{logIn(t, c.conn, "ann"), c.root, c.root} {
		c.streams = append(c.streams, c.record(ctx))
	}
	var fill []*pb.RequestOp
	for i := range catchUpKeys {
		fill = append(fill, c.put(catchUpKey('a', i), 1), c.put(catchUpKey('b', i), 1))
	}
	for ops := range slices.Chunk(fill, 128) {
		c.commit(ops...)
	}
	return c
}

func (c *catchUpTest) record(ctx context.Context) *recordedStream {
	s := &recordedStream{responses: map[int64][]*pb.WatchResponse{}}
	s.watchClient = watchClient{t: c.t, stream: testkit.Value(pb.NewWatchClient(c.conn).Watch(ctx))(c.t)}
	var reader sync.WaitGroup
	c.t.Cleanup(reader.Wait)
	reader.Go(func() {
		for r, err := s.stream.Recv(); err == nil; r, err = s.stream.Recv() {
			s.mu.Lock()
			s.responses[r.WatchId] = append(s.responses[r.WatchId], r)
			if r.CompactRevision != 0 {
				s.canceled = append(s.canceled, r.WatchId)
			}
			if r.WatchId == noWatcher && !r.Created {
				s.progress = r.Header.Revision
			}
			s.mu.Unlock()
		}
	})
	return s
}

func catchUpKey(prefix byte, i int) []byte { return fmt.Appendf(nil, "%c%04d", prefix, i) }

func (c *catchUpTest) put(key []byte, size int) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: make([]byte, size)}}}
}

func (c *catchUpTest) delete(key, end []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key, RangeEnd: end}}}
}

func (c *catchUpTest) commit(ops ...*pb.RequestOp) {
	testkit.Value(pb.NewKVClient(c.conn).Txn(c.root, &pb.TxnRequest{Success: ops}))(c.t)
}

func (c *catchUpTest) keys() *mvcc.View { return c.member.View().Keys }

func (c *catchUpTest) step() {
	switch p := c.IntN(100); {
	case p < 55:
		var ops []*pb.RequestOp
		for _, i := range c.Perm(128)[:1+c.IntN(128)] {
			ops = append(ops, c.put(catchUpKey('c', i), c.IntN(20)))
		}
		c.commit(ops...)
	case p < 78:
		c.changeQuietKeys()
	case p < 90:
		c.scanRows()
		c.member.mu.Lock()
		c.member.machine.Sweep(c.IntN(20), 10) // settles a part of the bulk deletions
		c.member.mu.Unlock()
	case p < 97:
		c.startWatchers()
	case p < 99:
		c.startWatchers()
		c.compact()
	default:
		c.member.hub.Reset()
	}
}

// changeQuietKeys commits changes to separate blocks of ten keys, which are not in key order.
func (c *catchUpTest) changeQuietKeys() {
	var ops []*pb.RequestOp
	for _, block := range c.Perm(10)[:1+c.IntN(4)] {
		prefix, i := "aabc"[c.IntN(4)], block*10+c.IntN(3)
		switch c.IntN(6) {
		case 0:
			ops = append(ops, c.delete(catchUpKey(prefix, i), nil))
		case 1:
			ops = append(ops, c.delete(catchUpKey(prefix, i), catchUpKey(prefix, block*10+10)))
		default:
			for j := range 1 + c.IntN(5) {
				ops = append(ops, c.put(catchUpKey(prefix, i+j), c.IntN(200)))
			}
		}
	}
	c.commit(ops...)
}

func (c *catchUpTest) startWatchers() {
	for range 1 + c.IntN(8) {
		s, prefix := c.streams[1+c.IntN(2)], "ab"[c.IntN(2)]
		isAnn := prefix == 'a' && c.IntN(2) == 0 && c.revokedAt == math.MaxInt64
		if isAnn {
			s = c.streams[0]
		}
		i, oldest := c.IntN(100), max(c.keys().Compacted(), 1)
		r := &pb.WatchCreateRequest{
			Key: catchUpKey(prefix, i), PrevKv: c.IntN(2) == 0, Fragment: c.IntN(2) == 0,
			StartRevision: oldest + max(0, c.Int64N(c.keys().Revision()-oldest+10)-8),
			Filters:       [][]pb.WatchCreateRequest_FilterType{nil, nil, nil, {0}, {1}}[c.IntN(5)],
		}
		switch p := c.IntN(40); {
		case p < 10:
			r.RangeEnd = catchUpKey(prefix, i+1+c.IntN(50))
		case p < 30:
			r.Key, r.RangeEnd = catchUpKey(prefix, c.IntN(2)*i), []byte{prefix + 1}
		case p < 31 && !isAnn:
			r.RangeEnd = []byte{0}
		case p < 34 && !isAnn: // The filter makes this small range sparse.
			r.Key, r.RangeEnd = []byte("c"), []byte("d")
			r.Filters = []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}
		}
		s.start(r)
	}
}

func (s *recordedStream) start(r *pb.WatchCreateRequest) {
	s.requests = append(s.requests, r)
	r.WatchId = int64(len(s.requests))
	s.create(r)
}

func (c *catchUpTest) compact() {
	c.scanRows()
	oldest := max(c.keys().Compacted(), 1)
	if rev := oldest + c.Int64N(1+(c.keys().Revision()-oldest)/2); rev > oldest {
		c.compactions = append(c.compactions, rev)
		testkit.Value(pb.NewKVClient(c.conn).Compact(c.root, &pb.CompactionRequest{Revision: rev}))(c.t)
	}
}

// revokeAnn takes away ann's permission while her watchers share scans with root's.
func (c *catchUpTest) revokeAnn() {
	ann := c.streams[0]
	ann.start(&pb.WatchCreateRequest{Key: []byte("a-unchanged"), StartRevision: c.keys().Revision() + 1}) // for awaitProgress
	for _, s := range c.streams {
		s.start(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b"), StartRevision: max(c.keys().Compacted(), 1)})
	}
	testkit.Eventually(c.t, "ann's watchers are created", func() bool {
		ann.mu.Lock()
		defer ann.mu.Unlock()
		return len(ann.responses) == len(ann.requests)
	})
	testkit.Value(pb.NewAuthClient(c.conn).UserRevokeRole(c.root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"}))(c.t)
	c.revokedAt = c.keys().Revision()
}

// deleteLargeValues writes a revision that needs fragments, and watches it from the past.
func (c *catchUpTest) deleteLargeValues() {
	for i := range 6 {
		c.commit(c.put(catchUpKey('b', 9000+i), 150_000))
	}
	c.commit(c.delete([]byte("b9"), []byte("c")))
	c.scanRows()
	for _, key := range []string{"b", "b9"} {
		c.streams[1].start(&pb.WatchCreateRequest{
			Key: []byte(key), RangeEnd: []byte("c"), StartRevision: max(c.keys().Compacted(), 1), PrevKv: true, Fragment: true,
		})
	}
}

// scanRows flushes the member, and adds the new rows to c.rows.
func (c *catchUpTest) scanRows() {
	testkit.Must(c.t, c.member.Flush(c.t.Context()))
	r := testkit.Value(c.member.file.Read())(c.t)
	defer r.Close()
	r.Scan(store.Key, mvcc.Revision{Main: c.scanned + 1}.AppendRowKey(nil), nil, func(key, value []byte) bool {
		rev, tombstone, err := mvcc.ParseRowKey(key)
		testkit.Must(c.t, err)
		kv := &mvccpb.KeyValue{}
		testkit.Must(c.t, proto.Unmarshal(value, kv))
		e := &mvccpb.Event{Kv: kv, PrevKv: c.newest[string(kv.Key)]}
		c.newest[string(kv.Key)] = kv
		if tombstone {
			e.Type, kv.ModRevision = mvccpb.DELETE, rev.Main
			delete(c.newest, string(kv.Key))
		}
		c.rows = append(c.rows, e)
		c.scanned = rev.Main
		return true
	})
}

func (c *catchUpTest) check() {
	fragments := 0
	for _, s := range c.streams {
		c.awaitProgress(s)
		for _, r := range s.requests {
			s.mu.Lock()
			responses := s.responses[r.WatchId]
			s.mu.Unlock()
			fragments += c.checkWatcher(r, responses, s == c.streams[0])
		}
	}
	if fragments == 0 {
		c.t.Error("no response was fragmented")
	}
}

// awaitProgress waits until a stream has received everything. A compacted watcher blocks progress
// until it is canceled.
func (c *catchUpTest) awaitProgress(s *recordedStream) {
	testkit.Eventually(c.t, "the stream has caught up", func() bool {
		s.mu.Lock()
		canceled, progress := s.canceled, s.progress
		s.canceled = nil
		s.mu.Unlock()
		for _, id := range canceled {
			s.cancel(id)
		}
		s.requestProgress()
		return progress == c.scanned
	})
}

func (c *catchUpTest) checkWatcher(r *pb.WatchCreateRequest, responses []*pb.WatchResponse, isAnn bool) (fragments int) {
	var want []*mvccpb.Event
	for _, e := range c.rows {
		isFiltered := slices.Contains(r.Filters, pb.WatchCreateRequest_FilterType(e.Type))
		if e.Kv.ModRevision >= r.StartRevision && !isFiltered && (mvcc.Span{Key: r.Key, End: r.RangeEnd}).Contains(e.Kv.Key) {
			want = append(want, e)
		}
	}
	received := r.StartRevision - 1
	for _, m := range responses[1:] {
		if m.Canceled {
			isCompacted := slices.Contains(c.compactions, m.CompactRevision) && m.CompactRevision > received+1
			isDenied := isAnn && strings.Contains(m.CancelReason, textDenied)
			if !isCompacted && !isDenied {
				c.t.Fatalf("%v: canceled after revision %d: %v", r, received, m)
			}
			return fragments
		}
		for _, got := range m.Events {
			if len(want) == 0 || !c.isSameEvent(got, want[0], r.PrevKv) || isAnn && got.Kv.ModRevision > c.revokedAt {
				c.t.Fatalf("%v: got %.200v, want %.200v", r, got, want[:min(1, len(want))])
			}
			want = want[1:]
		}
		if m.Fragment && r.Fragment {
			fragments++
			continue
		}
		received = m.Header.Revision
		if received < m.Events[len(m.Events)-1].Kv.ModRevision || len(want) > 0 && want[0].Kv.ModRevision <= received {
			c.t.Fatalf("%v: a response claims revision %d, but does not end with it", r, received)
		}
	}
	if len(want) > 0 {
		c.t.Fatalf("%v: %d events are missing, beginning with %.200v", r, len(want), want[0])
	}
	return fragments
}

func (c *catchUpTest) isSameEvent(got, want *mvccpb.Event, withPrevious bool) bool {
	previous := want.PrevKv
	if !withPrevious || got.PrevKv == nil && got.Kv.ModRevision <= c.keys().Compacted() {
		previous = nil
	}
	return got.Type == want.Type && proto.Equal(got.Kv, want.Kv) && proto.Equal(got.PrevKv, previous)
}
