package replica

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// testNetwork carries messages between replicas of one process.
type testNetwork struct {
	mu    sync.Mutex
	lines map[uint64]*Replica

	tap      func(*raftpb.Message) bool // sees every message, and returns false to drop it
	damage   func(*bytes.Buffer)        // corrupts snapshots in transit
	isolated map[uint64]bool            // partitioned from the others
}

// isolate partitions a member from the others, or reconnects it.
func (n *testNetwork) isolate(id uint64, cut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.isolated == nil {
		n.isolated = map[uint64]bool{}
	}
	n.isolated[id] = cut
}

func (n *testNetwork) send(ms []*raftpb.Message) {
	for _, m := range ms {
		n.mu.Lock()
		to := n.lines[m.GetTo()]
		if n.isolated[m.GetTo()] != n.isolated[m.GetFrom()] {
			to = nil
		}
		if n.tap != nil && !n.tap(m) {
			to = nil
		}
		n.mu.Unlock()
		if to != nil {
			to.Deliver(proto.Clone(m).(*raftpb.Message))
		}
	}
}

// sendSnapshot returns a function that transfers a snapshot synchronously, so the flusher waits for
// it.
func (n *testNetwork) sendSnapshot(from uint64) func(*raftpb.Message, *store.Copy) {
	return func(m *raftpb.Message, image *store.Copy) {
		defer image.Close()
		n.mu.Lock()
		to, sender := n.lines[m.GetTo()], n.lines[from]
		n.mu.Unlock()
		var b bytes.Buffer
		_, err := image.WriteTo(&b)
		if err == nil && to != nil {
			if n.damage != nil {
				n.damage(&b)
			}
			err = to.Receive(context.Background(), proto.CloneOf(m), &b)
		}
		if sender != nil {
			sender.SnapshotSent(member.ID(m.GetTo()), to != nil && err == nil)
		}
	}
}

func (n *testNetwork) connect(id uint64, r *Replica) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.lines[id] = r
}

// startCluster starts members 1 to n, after tune has changed their homes. Use it in a synctest
// bubble: in real time, a busy machine can cause an election.
func startCluster(t *testing.T, n int, tune ...func(*testMember)) (*testNetwork, []*testMember, []*runningMember) {
	board := &testNetwork{lines: map[uint64]*Replica{}}
	var homes []*testMember
	var members []*runningMember
	for i := range n {
		h := newTestMember(t)
		h.dir, h.self, h.send, h.options.Election = t.TempDir(), uint64(i+1), board.send, shortElection
		h.sendSnapshot = board.sendSnapshot(h.self)
		for _, change := range tune {
			change(h)
		}
		h.makeDirs(t)
		ids := []uint64{h.self}
		for j := range n {
			if j != i {
				ids = append(ids, uint64(j+1))
			}
		}
		h.createLog(t, ids...)
		r := h.start(t)
		board.connect(h.self, r.Replica)
		homes, members = append(homes, h), append(members, r)
	}
	return board, homes, members
}

func leaderOf(t *testing.T, members []*runningMember) (leader, other *runningMember) {
	t.Helper()
	testkit.Eventually(t, "one leader that all know", func() bool {
		leader, other = nil, nil
		for _, m := range members {
			switch s := m.Status(); {
			case s.Leader == 0 || s.Leader != members[0].Status().Leader:
				return false
			case s.Leading():
				leader = m
			default:
				other = m
			}
		}
		return leader != nil
	})
	return leader, other
}

func TestThreeMembersAgree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, homes, members := startCluster(t, 3)
		leader, other := leaderOf(t, members)
		for i, m := range members {
			m.mustPut(fmt.Sprint(i), "v")
		}
		for _, m := range members {
			testkit.Must(t, m.Barrier(t.Context()))
			for i := range members {
				if _, ok := m.get(fmt.Sprint(i)); !ok {
					t.Errorf("%d is missing behind a barrier", i)
				}
			}
		}
		if _, err := other.Renew(t.Context(), 1, lease.Observation{}); !errors.Is(err, ErrNotLeader) {
			t.Errorf("renew on a follower: %v", err)
		}
		if err := other.Transfer(t.Context(), 1); !errors.Is(err, ErrNotLeader) {
			t.Errorf("transfer by a follower: %v", err)
		}
		testkit.Must(t, leader.Transfer(t.Context(), member.ID(other.Status().Member)))
		if !other.Status().Leading() {
			t.Error("transferred, and does not lead")
		}

		// The leader stops. The others continue, and it catches up after its restart.
		board.connect(other.Status().Member, nil)
		other.close()
		var rest []*runningMember
		var lost *testMember
		for i, m := range members {
			if m == other {
				lost = homes[i]
			} else {
				rest = append(rest, m)
			}
		}
		leader, _ = leaderOf(t, rest)
		leader.mustPut("after", "v")
		back := lost.start(t)
		board.connect(lost.self, back.Replica)
		testkit.Eventually(t, "the lost member catches up", func() bool {
			_, ok := back.get("after")
			return ok
		})
	})
}

func TestProposalsCompleteOnEveryMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leaderOf(t, members)
		var all sync.WaitGroup
		for i, m := range members {
			for c := range 20 {
				all.Go(func() {
					for n := range 20 {
						key := fmt.Sprintf("%d-%d-%d", i, c, n)
						if _, err := m.put(key, "v"); err != nil {
							t.Errorf("put: %v", err)
							return
						}
						if _, ok := m.get(key); !ok {
							t.Errorf("%s is acknowledged and not in the view", key)
						}
					}
				})
			}
		}
		all.Wait()
		want := int64(1 + 3*20*20)
		for _, m := range members {
			testkit.Must(t, m.Barrier(t.Context()))
			if got := m.View().Keys.Revision(); got != want {
				t.Errorf("revision %d, want %d", got, want)
			}
		}
	})
}

func TestLeaseSurvivesLeaderChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, members := startCluster(t, 3)
		leader, other := leaderOf(t, members)
		leader.grant(7, 100)
		testkit.Must(t, leader.Transfer(t.Context(), member.ID(other.Status().Member)))
		if _, err := other.Renew(t.Context(), 7, lease.Observation{}); err != nil {
			t.Errorf("renew by the new leader: %v", err)
		}
		testkit.Eventually(t, "the old leader rejects the renewal", func() bool {
			_, err := leader.Renew(t.Context(), 7, lease.Observation{})
			return errors.Is(err, ErrNotLeader)
		})
		if _, err := other.Remaining(t.Context(), 8); !errors.Is(err, lease.ErrNotFound) {
			t.Errorf("remaining: %v", err)
		}
	})
}

// The other member of a two-member cluster never starts.
func TestRequestsTimeOutWithoutLeader(t *testing.T) {
	h := newTestMember(t)
	h.dir, h.self, h.options.Election = t.TempDir(), 1, time.Second
	h.makeDirs(t)
	h.createLog(t, 1, 2)
	synctest.Test(t, func(t *testing.T) {
		r := h.start(t)
		begin := time.Now()
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			if err := r.Barrier(t.Context()); !errors.Is(err, ErrTimeout) {
				t.Errorf("barrier: %v", err)
			}
		}()
		if _, err := r.put("k", "v"); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("put: %v", err)
		}
		<-ended
		if took := time.Since(begin); took < 6900*time.Millisecond || took > 7500*time.Millisecond {
			t.Errorf("took %v, want 7 s", took)
		}
		r.close()
	})
}

func TestRequestsTimeOutAfterQuorumLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		leader.mustPut("k", "v")
		for i := range members {
			board.connect(uint64(i+1), nil)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		_, err := leader.Propose(ctx, putRequest("k", "w"), nil)
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("put: %v", err)
		}
		if err := leader.Barrier(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("barrier: %v", err)
		}
		testkit.Eventually(t, "the leader steps down", func() bool { return leader.Status().Leader == 0 })
		if v, _ := leader.get("k"); v != "v" {
			t.Errorf("%q in the view, not agreed on", v)
		}
	})
}

// Raft accepts the proposal, but it never reaches a quorum.
func TestProposalWithoutAQuorumTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3)
		leader, _ := leaderOf(t, members)
		time.Sleep(time.Minute) // The election is now long past.
		for i := range members {
			board.connect(uint64(i+1), nil)
		}
		begin := time.Now()
		if _, err := leader.put("k", "w"); !errors.Is(err, ErrTimeout) || errors.Is(err, ErrTimeoutLeaderFailed) {
			t.Errorf("put: %v", err)
		}
		if took := time.Since(begin); took < 5100*time.Millisecond || took > 5500*time.Millisecond {
			t.Errorf("took %v, want 5.2 s", took)
		}
		for _, m := range members {
			m.close()
		}
	})
}

func TestTimeoutErrorReportsLeaderFailure(t *testing.T) {
	h := newTestMember(t)
	h.options.Election = shortElection
	r := h.open(t)
	defer r.log.Close()
	defer r.store.Close()
	elected := time.Now()
	r.leadership.Store(&leadership{leader: self + 1, since: elected})
	for ago, want := range map[time.Duration]error{
		-time.Millisecond:      ErrTimeout, // proposed after the election
		100 * time.Millisecond: ErrTimeoutLeaderFailed,
		300 * time.Millisecond: ErrTimeout, // proposed more than two election timeouts (200 ms) before
	} {
		if err := r.timeoutError(elected.Add(-ago)); !errors.Is(err, want) {
			t.Errorf("begun %v before the election: %v, want %v", ago, err, want)
		}
	}
}

func TestTimeoutErrorReportsLostConnection(t *testing.T) {
	r := newTestMember(t).open(t)
	defer r.log.Close()
	defer r.store.Close()
	at := time.Now()
	links := map[member.ID]time.Time{2: at, 3: at}
	r.deps.Linked = func(id member.ID, since time.Time) bool {
		from, ok := links[id]
		return ok && from.Before(since)
	}
	machine := r.deps.Machine
	for _, id := range []member.ID{self, 2, 3} {
		index, _ := machine.Applied()
		machine.Apply(state.Entry{Index: index + 1, Term: 1, Change: member.Change{ID: id, Member: member.Member{ID: id}}.Entry(1)})
	}
	r.view.Store(machine.View())
	if n := len(r.View().Members.Members()); n != 3 {
		t.Fatalf("%d members, want 3", n)
	}
	for _, c := range []struct {
		leader uint64
		after  time.Duration
		want   error
	}{
		{0, -time.Minute, ErrTimeout},
		{2, time.Second, ErrTimeout},
		{2, -time.Second, ErrTimeoutConnection}, // The leader was connected only after the proposal was made.
		{9, time.Second, ErrTimeoutConnection},
		{self, time.Second, ErrTimeout},
		{self, -time.Second, ErrTimeoutConnection},
	} {
		r.leadership.Store(&leadership{leader: c.leader, since: at.Add(-time.Hour)})
		if err := r.timeoutError(at.Add(c.after)); !errors.Is(err, c.want) {
			t.Errorf("leader %d, %v: %v, want %v", c.leader, c.after, err, c.want)
		}
	}
	delete(links, 3) // Two of three are a quorum.
	r.leadership.Store(&leadership{leader: self})
	if err := r.timeoutError(at.Add(time.Second)); !errors.Is(err, ErrTimeout) {
		t.Errorf("with two of three: %v", err)
	}
}

func TestSingleMemberElectsItselfImmediately(t *testing.T) {
	h := newTestMember(t)
	h.options.Heartbeat, h.options.Election = 0, 0
	synctest.Test(t, func(t *testing.T) {
		begin := time.Now()
		r := h.start(t)
		r.mustPut("k", "v")
		if took := time.Since(begin); took > 0 {
			t.Errorf("took %v, want no tick", took)
		}
		r.close()
	})
}

func TestBarrierUsesReadIndexWhileThereIsALearner(t *testing.T) {
	r := newTestMember(t).start(t)
	testkit.Must(t, r.Barrier(t.Context()))
	if !r.singleMember.Load() {
		t.Error("takes rounds though it is a single member")
	}
	testkit.Must(t, r.Change(t.Context(), member.Change{
		Type: raftpb.ConfChangeAddLearnerNode, ID: 5,
		Member: member.Member{ID: 5, PeerURLs: []string{"http://127.0.0.1:9"}, Learner: true},
	}))
	if r.singleMember.Load() {
		t.Error("still a single member after a learner was added")
	}
	var all sync.WaitGroup
	for range 50 {
		all.Go(func() {
			for range 20 {
				if err := r.Barrier(t.Context()); err != nil {
					t.Errorf("barrier: %v", err)
				}
			}
		})
	}
	all.Wait()
	err := r.Change(t.Context(), member.Change{
		Type: raftpb.ConfChangeAddLearnerNode, ID: 6,
		Member: member.Member{ID: 6, PeerURLs: []string{"http://127.0.0.1:10"}, Learner: true},
	})
	if !errors.Is(err, member.ErrTooManyLearners) {
		t.Errorf("second learner: %v", err)
	}
	testkit.Must(t, r.Change(t.Context(), member.Change{Type: raftpb.ConfChangeRemoveNode, ID: 5, Member: member.Member{ID: 5}}))
	if !r.singleMember.Load() {
		t.Error("it uses ReadIndex although the learner was removed")
	}
	r.mustPut("k", "v")
}

func TestPhysicalCompactionCompletesAfterRowsAreRemoved(t *testing.T) {
	h := newTestMember(t)
	h.options.FlushInterval = time.Hour
	h.options.CompactionBatch = 10
	h.options.CompactionPause = time.Millisecond
	r := h.start(t)
	for range 100 {
		r.mustPut("k", "v")
	}
	request := &state.Request{Compaction: &pb.CompactionRequest{Revision: 101, Physical: true}}
	_, err := r.Propose(t.Context(), request, nil)
	testkit.Must(t, err)
	reader := testkit.Value(r.store.Read())(t)
	defer reader.Close()
	rows := 0
	reader.Scan("key", nil, nil, func(_, _ []byte) bool { rows++; return true })
	if rows != 1 {
		t.Errorf("%d rows in the store, want 1", rows)
	}
	if swept := r.View().Swept; swept != 101 {
		t.Errorf("swept to %d", swept)
	}
}

func TestInterruptedCompactionResumesAfterRestart(t *testing.T) {
	h := newTestMember(t)
	h.options.CompactionPause = time.Hour // The first run never gets to the compaction.
	r := h.start(t)
	for range 50 {
		r.mustPut("k", "v")
	}
	_, err := r.Propose(t.Context(), &state.Request{Compaction: &pb.CompactionRequest{Revision: 51}}, nil)
	testkit.Must(t, err)
	r.close()
	h.options.CompactionPause = time.Millisecond
	again := h.start(t)
	testkit.Eventually(t, "the removals are complete", func() bool { return again.View().Swept == 51 })
}

// A partitioned member queues its proposals. A client that has stopped waiting was told that its
// write failed, and may have written a newer value since.
func TestAbandonedProposalIsNotProposedLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		board, _, members := startCluster(t, 3)
		leader, other := leaderOf(t, members)
		board.isolate(other.deps.Member, true)
		testkit.Eventually(t, "it has no leader", func() bool { return other.Status().Leader == 0 })
		for range 10 {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
			_, err := other.Propose(ctx, putRequest("k", "old"), nil)
			cancel()
			if !errors.Is(err, context.DeadlineExceeded) {
				t.Fatalf("put without a leader: %v", err)
			}
		}
		now := other.loop.clock.Load()
		leader.mustPut("k", "new")
		testkit.Eventually(t, "two ticks", func() bool { return other.loop.clock.Load() > now+int64(2*other.options.Heartbeat) })
		board.isolate(other.deps.Member, false)
		testkit.Eventually(t, "it has a leader", func() bool { return other.Status().Leader != 0 })
		other.mustPut("l", "v")
		if v, _ := other.get("k"); v != "new" {
			t.Errorf("k = %q, want what was put last", v)
		}
	})
}

// Members whose IDs share the low 16 bits can use the same request ID at the same time.
func TestEqualRequestIDsDoNotMixUpRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var d disks
		_, _, members := startCluster(t, 3, d.attach)
		leaderOf(t, members)
		time.Sleep(time.Second)
		synctest.Wait()
		held := make(chan struct{})
		d.held.Store(&held)
		revisions := make([]int64, len(members))
		var puts sync.WaitGroup
		for i, m := range members {
			m.ids.prefix = 0
			m.ids.suffix.Store(1)
			puts.Go(func() { revisions[i] = m.mustPut(fmt.Sprint(i), "v") })
			synctest.Wait()
		}
		close(held)
		puts.Wait()
		for _, m := range members {
			testkit.Must(t, m.Barrier(t.Context()))
			for i, revision := range revisions {
				reply := testkit.Value(m.View().Range(&pb.RangeRequest{Key: fmt.Append(nil, i)}))(t)
				if len(reply.KVs) != 1 || testkit.Value(mvcc.Parse(reply.KVs[0]))(t).Mod != revision {
					t.Errorf("member %d does not have key %d at its acknowledged revision %d", m.deps.Member, i, revision)
				}
			}
		}
	})
}

func TestApplierExecutesEntryRatherThanCallersRequest(t *testing.T) {
	r := newTestMember(t).start(t)
	raw := testkit.Value(proto.Marshal(putRequest("k", "in the entry").Put))(t)
	testkit.Value(r.Propose(t.Context(), putRequest("k", "in memory"), raw))(t)
	if value, _ := r.get("k"); value != "in the entry" {
		t.Errorf("the value is %q", value)
	}
}
