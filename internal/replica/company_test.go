package replica

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// joining returns a member that its cluster has not contacted yet.
func joining(t *testing.T, id uint64, board *testNetwork, options Options) *testMember {
	h := newTestMember(t)
	h.dir, h.self, h.options, h.send = t.TempDir(), id, options, board.send
	h.makeDirs(t)
	log := testkit.Value(wal.Create(h.walDir(), wal.Identity{Member: id, Cluster: 7}, h.wal))(t)
	testkit.Must(t, log.Close())
	return h
}

// putLedger records what a replica's callers and watchers have received.
type putLedger struct {
	mu       sync.Mutex
	answered map[int64]string // the key that was put, by revision
	acked    atomic.Int64
	events   []string // starting at revision 2
	inline   atomic.Int64
}

// publish returns a function for testMember.publish.
func (l *putLedger) publish(t *testing.T) func(*mvcc.View, int64, []*mvcc.Event) {
	return func(view *mvcc.View, rev int64, events []*mvcc.Event) {
		if inAppender() {
			l.inline.Add(1)
		}
		for _, e := range events {
			if want := int64(len(l.events) + 2); e.Revision().Main != want {
				t.Errorf("revision %d is published where %d is due", e.Revision().Main, want)
			}
			l.events = append(l.events, e.Key())
		}
		if last := int64(len(l.events) + 1); view.Revision() != rev || last != rev {
			t.Errorf("published up to %d, with events up to %d and a view of %d", rev, last, view.Revision())
		}
	}
}

// record records the response to a put.
func (l *putLedger) record(r *runningMember, key string, got outcome) {
	put, ok := got.reply.(*state.PutReply)
	if got.err != nil || !ok {
		r.t.Errorf("%s returned %v, %v", key, got.reply, got.err)
		return
	}
	if _, there := r.get(key); !there {
		r.t.Errorf("%s is acknowledged and not in the view", key)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if other := l.answered[put.Revision]; other != "" {
		r.t.Errorf("%s and %s both have revision %d", other, key, put.Revision)
	}
	l.answered[put.Revision] = key
	l.acked.Add(1)
}

// As other members join and leave, applying moves from the appender's goroutine to the applier's
// and back. Each put must be applied once, get its own revision, and be published in order.
func TestNoPutIsLostWhileMembersJoinAndLeave(t *testing.T) {
	board := &testNetwork{lines: map[uint64]*Replica{}}
	told := &putLedger{answered: map[int64]string{}}
	h := newTestMember(t)
	h.options = Options{
		Heartbeat: 20 * time.Millisecond, Election: 10 * time.Second, // A busy machine must not cause an election.
		FlushInterval: time.Millisecond, FlushBytes: 2 << 10, PendingBytes: 4 << 10, SnapshotCount: 50, CatchupEntries: 20,
		CompactionBatch: 10, CompactionPause: 100 * time.Microsecond,
	}
	h.send, h.sendSnapshot, h.publish = board.send, board.sendSnapshot(self), told.publish(t)
	r := h.start(t)
	board.connect(self, r.Replica)

	stop := make(chan struct{})
	var callers sync.WaitGroup
	for c := range 6 {
		callers.Go(func() {
			for i := 0; ; i++ {
				select {
				case <-stop:
					return
				default:
				}
				key := fmt.Sprintf("%d-%d", c, i%10)
				if c%2 == 0 {
					reply, err := r.Propose(t.Context(), putRequest(key, "v"), nil)
					told.record(r, key, outcome{reply, err})
					continue
				}
				l := newListener()
				testkit.Must(t, r.Start(t.Context(), &Proposal{}, putRequest(key, "v"), nil, l))
				told.record(r, key, l.wait(t))
			}
		})
	}
	callers.Go(func() { // Only the applier's goroutine removes compacted rows.
		for {
			select {
			case <-stop:
				return
			default:
			}
			request := &state.Request{Compaction: &pb.CompactionRequest{Revision: r.View().Keys.Revision()}}
			if _, err := r.Propose(t.Context(), request, nil); err != nil && !errors.Is(err, mvcc.ErrCompacted) {
				t.Errorf("compact: %v", err)
			}
			if err := r.Defragment(t.Context()); err != nil {
				t.Errorf("defragment: %v", err)
			}
		}
	})
	goesOn := func() {
		at := told.acked.Load()
		testkit.Eventually(t, "puts are acknowledged", func() bool { return told.acked.Load() > at+20 })
	}
	for id := uint64(2); id < 4; id++ {
		before := told.inline.Load()
		testkit.Eventually(t, "the goroutine that writes the log applies", func() bool { return told.inline.Load() > before+3 })
		change := member.Change{
			Type: raftpb.ConfChangeAddLearnerNode, ID: member.ID(id),
			Member: member.Member{ID: member.ID(id), PeerURLs: []string{fmt.Sprintf("http://127.0.0.1:%d", id)}, Learner: true},
		}
		testkit.Must(t, r.Change(t.Context(), change))
		other := joining(t, id, board, h.options).start(t)
		board.connect(id, other.Replica)
		goesOn()
		testkit.Eventually(t, "the learner has what was put", func() bool { return other.Status().Applied > r.Status().Stored/2 && other.Status().Leader == self })
		if id%2 == 0 {
			change.Type, change.Promote, change.Member.Learner = raftpb.ConfChangeAddNode, true, false
			testkit.Must(t, r.Change(t.Context(), change))
			goesOn()
			testkit.Must(t, other.Barrier(t.Context()))
		}
		testkit.Must(t, r.Change(t.Context(), member.Change{Type: raftpb.ConfChangeRemoveNode, ID: member.ID(id), Member: member.Member{ID: member.ID(id)}}))
		board.connect(id, nil)
		other.close()
	}
	goesOn()
	close(stop)
	callers.Wait()
	r.close()
	testkit.Must(t, r.err)
	if len(told.events) != len(told.answered) {
		t.Errorf("%d puts are acknowledged and %d published", len(told.answered), len(told.events))
	}
	for i, key := range told.events {
		if got := told.answered[int64(i+2)]; got != key {
			t.Fatalf("revision %d is of %q, and %q was acknowledged with it", i+2, key, got)
		}
	}
}
