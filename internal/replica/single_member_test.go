package replica

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// The leader of a two-member cluster removes the other member, which acknowledges a write that
// follows its own removal. The leader's disk is slow, so it has applied the removal but not the
// write.
func TestBarrierSeesWritesAcknowledgedByRemovedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 2, func(h *testMember) {
			h.options.FlushBytes, h.options.PendingBytes = 1, 1
			h.options.Heartbeat, h.options.Election = 100*time.Millisecond, time.Second
		})
		leader, other := leaderOf(t, members)
		id := member.ID(other.deps.Member)
		testkit.Must(t, leader.Flush(t.Context()))
		first := blockFlusher(leader)
		leader.mustPut("fills the flusher", "v")
		removed := make(chan error, 1)
		go func() {
			removed <- leader.Change(t.Context(), member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id, Member: member.Member{ID: id}})
		}()
		testkit.Eventually(t, "the removal is committed", func() bool { return leader.Status().Commit > leader.Status().Applied })
		other.mustPut("k", "v")
		second := make(chan chan<- struct{})
		go func() { second <- blockFlusher(leader) }()
		synctest.Wait()
		close(first)
		testkit.Must(t, <-removed)
		if _, there := leader.get("k"); !there && leader.singleMember.Load() {
			t.Error("it reads without asking, and does not show what the other has acknowledged")
		}
		close(<-second)
		testkit.Must(t, leader.Barrier(t.Context()))
		if _, there := leader.get("k"); !there {
			t.Error("what the other has acknowledged is missing behind a barrier")
		}
		testkit.Eventually(t, "it reads without asking", leader.singleMember.Load)
		for _, m := range members {
			m.close()
		}
	})
}

// blockFlusher blocks the flusher, as a slow disk would, until the returned channel is closed. It returns
// once the flusher has committed all earlier rows.
func blockFlusher(r *runningMember) chan<- struct{} {
	began, end := make(chan struct{}), make(chan struct{})
	r.flusher.queue.put(flushTask{
		run:  func(context.Context) error { close(began); <-end; return nil },
		done: func(error) {},
	})
	<-began
	return end
}

// Raft may have sent the other member a commit index since the last call of Work, which Core's
// Commit does not show yet.
func TestCoreIsSingleMemberOnlyAfterApplyingFormerMembersCommits(t *testing.T) {
	for name, kind := range map[string]raftpb.ConfChangeType{"a voter": raftpb.ConfChangeAddNode, "a learner": raftpb.ConfChangeAddLearnerNode} {
		b := newCoreCluster(t, 1)
		lead, other := b.cores[1], uint64(2)
		testkit.Must(t, lead.core.Campaign())
		b.work()
		lead.core.Change(&raftpb.ConfChange{Type: kind.Enum(), NodeId: &other})
		b.restart(2, lead.log, 1).log = lead.log // It already has every entry that it is sent.
		b.work()
		delete(b.cores, 2)
		before := lead.core.commit
		if lead.core.SingleMemberAt(before) {
			t.Errorf("it is a single member with %s", name)
		}
		b.propose(lead, "a")
		b.work()
		last := before + 1
		if kind == raftpb.ConfChangeAddNode {
			testkit.Must(t, lead.core.Step(&raftpb.Message{Type: raftpb.MsgAppResp.Enum(), From: &other, To: new(uint64(1)), Term: &lead.core.term, Index: &last}))
		}
		lead.core.Change(&raftpb.ConfChange{Type: raftpb.ConfChangeRemoveNode.Enum(), NodeId: &other})
		if lead.core.SingleMemberAt(before) {
			t.Errorf("it is a single member at entry %d, and %s may have acknowledged entry %d", before, name, last)
		}
		if !lead.core.SingleMemberAt(last) {
			t.Errorf("it is not a single member at entry %d though %s is gone", last, name)
		}
	}
}

// A new leader may have two committed membership changes that it has not applied. Until it applies
// them, it relies on voters that may no longer be a quorum.
func TestLeaderServesNoReadIndexBeforeItKnowsTheVoters(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	lead := b.cores[1]
	lead.busy = true
	testkit.Must(t, lead.core.Campaign())
	b.work()
	request := b.readRequest(2)
	if _, ok := lead.core.DirectReadIndex(request); ok {
		t.Error("it returned a read index before it had applied an entry of its own term")
	}
	testkit.Must(t, lead.core.Step(request))
	b.work()
	if len(b.cores[2].reads) > 0 {
		t.Error("raft has confirmed the read before the leader had applied an entry of its own term")
	}
	lead.busy = false
	b.send(lead.applies)
	if _, ok := lead.core.DirectReadIndex(request); !ok {
		t.Error("it returns no read index although it has applied an entry of its own term")
	}
}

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
