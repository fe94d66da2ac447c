package replica

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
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
