package robust

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	lanes       = 4 // servers that are killed at the same time
	writers     = 8 // of a lane
	roundsInAll = 30
	callTimeout = time.Minute
)

// slowElections lets a single member wait longer for a shared disk: a write may take five seconds plus two
// election timeouts.
var slowElections = []string{"--heartbeat-interval=100", "--election-timeout=5000"}

// quick makes a single etcd member become leader soon after its start. kvd does so anyway.
var quick = []string{"--heartbeat-interval=20", "--election-timeout=200"}

// TestKillLosesNothingAcknowledged repeatedly kills a server under load. After each start, every acknowledged
// write must be present, no other write may be partly present, and a resumed watch must see every revision
// once. At the end, etcd must read the same data from the directory.
func TestKillLosesNothingAcknowledged(t *testing.T) {
	t.Parallel()
	rounds := testkit.Number(t, "KVD_CRASH_ROUNDS", roundsInAll)
	seed := uint64(testkit.Number(t, "KVD_CRASH_SEED", int(testkit.FirstSeed())))
	for i := range lanes {
		t.Run(fmt.Sprintf("lane %d", i), func(t *testing.T) {
			t.Parallel()
			t.Logf("KVD_CRASH_SEED=%d", seed)
			crash(t, rand.New(rand.NewPCG(seed, uint64(i))), (rounds+lanes-1)/lanes, t.TempDir(), func() {})
		})
	}
}

// TestPowerCutLosesNothingAcknowledged is the same test, but each kill also drops the unsynced writes.
func TestPowerCutLosesNothingAcknowledged(t *testing.T) {
	t.Parallel()
	v := newVolume(t)
	rounds := testkit.Number(t, "KVD_CRASH_ROUNDS", roundsInAll)
	seed := uint64(testkit.Number(t, "KVD_CRASH_SEED", int(testkit.FirstSeed())))
	t.Logf("KVD_CRASH_SEED=%d", seed)
	crash(t, rand.New(rand.NewPCG(seed, lanes)), (rounds+lanes-1)/lanes, v.dir, v.cutPower)
}

// A lane is one server that is killed, and all that is known of its data.
type lane struct {
	*rand.Rand
	t         *testing.T
	options   oracle.Options
	writers   []*writer
	watched   map[int64][]string // what the watch said of each revision, over all starts
	live      map[int64][]string // what a watch said before the last kill
	revision  int64              // as of the last check
	compacted int64              // asked for at most
	sum       struct{ acked, doubts, done int }
}

// crash runs a lane whose data directory is below dir.
func crash(t *testing.T, random *rand.Rand, rounds int, dir string, afterKill func()) {
	l := &lane{Rand: random, t: t, watched: map[int64][]string{}, revision: 1}
	l.options = oracle.Options{
		DataDir: filepath.Join(dir, "data"), Args: append([]string{"--snapshot-count=500"}, slowElections...),
		ClientURL: "http://" + testkit.FreeAddress(t), PeerURL: "http://" + testkit.FreeAddress(t),
	}
	for i := range writers {
		l.writers = append(l.writers, &writer{
			Rand: rand.New(rand.NewPCG(random.Uint64(), 0)), prefix: fmt.Sprintf("w%d", i),
			keys: map[string]record{}, acked: map[int64][]string{},
		})
	}
	for round := range rounds {
		if l.IntN(10) == 0 { // not even ready
			m := oracle.Launch(t, oracle.UnderTest(t), l.options)
			time.Sleep(time.Duration(l.IntN(150)) * time.Millisecond)
			m.Kill()
			afterKill()
		}
		m := oracle.Start(t, oracle.UnderTest(t), l.options)
		l.check(m, fmt.Sprintf("round %d", round))
		if t.Failed() {
			return
		}
		l.load(m)
		afterKill()
	}
	m := oracle.Start(t, oracle.UnderTest(t), l.options)
	l.check(m, "last start")
	hash := hashOf(t, m)
	m.Stop()
	l.options.Args = append(l.options.Args, quick...)
	etcd := oracle.Start(t, oracle.Etcd(t), l.options)
	l.check(etcd, "start of etcd")
	if got := hashOf(t, etcd); got.Hash != hash.Hash || got.CompactRevision != hash.CompactRevision {
		t.Errorf("etcd: hash %d compacted %d, kvd said %d and %d", got.Hash, got.CompactRevision, hash.Hash, hash.CompactRevision)
	}
	t.Logf("%d kills: %d writes acknowledged, %d in doubt of which %d were done, %d revisions watched",
		rounds, l.sum.acked, l.sum.doubts, l.sum.done, len(l.watched))
}

func hashOf(t *testing.T, m *oracle.Member) *pb.HashKVResponse {
	t.Helper()
	h := testkit.Value(pb.NewMaintenanceClient(m.Dial()).HashKV(context.Background(), &pb.HashKVRequest{}))(t)
	return h
}

// load lets all writers write, and one watcher watch, until the server is
// killed.
func (l *lane) load(m *oracle.Member) {
	pause := time.Duration(20+l.IntN(300)) * time.Millisecond
	compact := int64(0)
	if l.IntN(4) == 0 && l.revision > l.compacted+1 {
		compact = l.compacted + 1 + l.Int64N(l.revision-l.compacted)
	}
	var all sync.WaitGroup
	for _, w := range l.writers {
		conn := m.Dial() // each a connection of its own
		all.Go(func() {
			if err := w.write(conn); err != nil {
				l.t.Errorf("%s: %v", w.prefix, err)
			}
		})
	}
	all.Go(func() { l.live = follow(m, l.revision+1) })
	time.Sleep(pause / 2)
	if compact > 0 {
		_, err := pb.NewKVClient(m.Dial()).Compact(context.Background(), &pb.CompactionRequest{Revision: compact})
		if err != nil {
			l.t.Errorf("compact %d: %v", compact, err)
		}
		l.compacted = compact
	}
	if l.IntN(6) == 0 {
		all.Go(func() { // the kill meets it at work, or not
			pb.NewMaintenanceClient(m.Dial()).Defragment(context.Background(), &pb.DefragmentRequest{})
		})
	}
	time.Sleep(pause / 2)
	m.Kill()
	all.Wait()
}

// write sends steps until the server is gone.
func (w *writer) write(conn *grpc.ClientConn) error {
	for {
		s := w.choose()
		if s.empty() {
			continue
		}
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		revision, err := s.send(ctx, conn)
		cancel()
		if status.Code(err) == codes.Unavailable {
			w.indeterminate = &s
			return nil
		}
		if err != nil {
			return fmt.Errorf("%+v: %w", s, err)
		}
		var events []string
		w.keys, events = s.after(w.keys, revision)
		w.leases = s.leasesAfter(w.leases)
		if len(events) > 0 {
			w.acked[revision] = events
		}
	}
}

// follow watches from a revision until the server is gone, and returns the events of each revision.
func follow(m *oracle.Member, from int64) map[int64][]string {
	byRevision := map[int64][]string{}
	stream, err := pb.NewWatchClient(m.Dial()).Watch(context.Background())
	if err != nil {
		return byRevision
	}
	for err = stream.Send(watchFrom(from)); err == nil; {
		var r *pb.WatchResponse
		if r, err = stream.Recv(); err == nil {
			recordEvents(byRevision, r)
		}
	}
	return byRevision
}

func watchFrom(revision int64) *pb.WatchRequest {
	return oracle.Watch(&pb.WatchCreateRequest{
		Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: revision,
	})
}

// recordEvents files the events of a message by their revision. A revision that comes
// in two messages is marked, and so differs from any other record of it.
func recordEvents(byRevision map[int64][]string, r *pb.WatchResponse) {
	fresh := map[int64][]string{}
	for _, e := range r.Events {
		text := fmt.Sprintf("put %s %s", e.Kv.Key, e.Kv.Value)
		if e.Type == mvccpb.DELETE {
			text = "delete " + string(e.Kv.Key)
		}
		fresh[e.Kv.ModRevision] = append(fresh[e.Kv.ModRevision], text)
	}
	for revision, events := range fresh {
		if was, twice := byRevision[revision]; twice {
			events = append(append(was, "and again"), events...)
		}
		byRevision[revision] = events
	}
}
