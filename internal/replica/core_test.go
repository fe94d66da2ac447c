package replica

import (
	"fmt"
	"log/slog"
	"slices"
	"testing"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// coreCluster is a set of cores with in-memory logs. The test drives every step.
type coreCluster struct {
	t     *testing.T
	cores map[uint64]*coreMember
	loses func(*raftpb.Message) bool // sees every message; may be nil
}

type coreMember struct {
	core    *Core
	log     *raft.MemoryStorage
	appends []*raftpb.Message // appends that are not written yet
	applied []string
	busy    bool              // If true, its applier does not respond.
	applies []*raftpb.Message // the applier's withheld responses
	reads   []raft.ReadState
	moves   int
}

func newCoreCluster(t *testing.T, voters ...uint64) *coreCluster {
	b := &coreCluster{t: t, cores: map[uint64]*coreMember{}}
	for _, id := range voters {
		log := raft.NewMemoryStorage()
		r := uint64(1)
		testkit.Must(t, log.ApplySnapshot(&raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
			Index: &r, Term: &r, ConfState: &raftpb.ConfState{Voters: voters},
		}}))
		b.restart(id, log, 1)
	}
	return b
}

func (b *coreCluster) restart(id uint64, log *raft.MemoryStorage, applied uint64) *coreMember {
	core, err := NewCore(CoreOptions{Self: id, ElectionTicks: 10, PreVote: true, Applied: applied}, log, slog.New(slog.DiscardHandler))
	testkit.Must(b.t, err)
	b.cores[id] = &coreMember{core: core, log: log}
	return b.cores[id]
}

// work runs all pending work, except the appends of the members in hold.
func (b *coreCluster) work(hold ...uint64) {
	for again := true; again; {
		again = false
		for _, id := range b.ids() {
			c := b.cores[id]
			for {
				w, ok := c.core.Work()
				if !ok {
					break
				}
				again = true
				b.do(c, w)
			}
			if slices.Contains(hold, id) {
				continue
			}
			for _, m := range c.appends {
				again = true
				b.append(c, m)
			}
			c.appends = nil
		}
	}
}

func (b *coreCluster) ids() (ids []uint64) {
	for id := range b.cores {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

func (b *coreCluster) do(c *coreMember, w Work) {
	b.send(w.Send)
	if w.Append != nil {
		c.appends = append(c.appends, w.Append)
	}
	c.reads = append(c.reads, w.Reads...)
	if w.LeadershipChanged {
		c.moves++
	}
	if w.Apply == nil {
		return
	}
	for _, e := range w.Apply.GetEntries() {
		c.applied = append(c.applied, string(e.GetData()))
	}
	if c.busy {
		c.applies = append(c.applies, w.Apply.GetResponses()...)
		return
	}
	b.send(w.Apply.GetResponses())
}

func (b *coreCluster) append(c *coreMember, m *raftpb.Message) {
	if m.GetTerm() != 0 {
		testkit.Must(b.t, c.log.SetHardState(&raftpb.HardState{Term: m.Term, Vote: m.Vote, Commit: m.Commit}))
	}
	testkit.Must(b.t, c.log.Append(m.GetEntries()))
	b.send(m.GetResponses())
}

func (b *coreCluster) send(ms []*raftpb.Message) {
	for _, m := range ms {
		if to := b.cores[m.GetTo()]; to != nil && (b.loses == nil || !b.loses(m)) {
			testkit.Must(b.t, to.core.Step(m))
		}
	}
}

func (b *coreCluster) propose(c *coreMember, data ...string) bool {
	var entries []*raftpb.Entry
	for _, d := range data {
		entries = append(entries, &raftpb.Entry{Data: []byte(d)})
	}
	accepted, copied := c.core.Propose(entries)
	if copied {
		for _, e := range entries {
			clear(e.Data) // The caller may reuse this memory.
		}
	}
	return accepted
}

func TestCoreElectsItselfAsSingleMember(t *testing.T) {
	b := newCoreCluster(t, 1)
	c := b.cores[1]
	if b.propose(c, "early") {
		t.Error("proposed without a leader")
	}
	testkit.Must(t, c.core.Campaign())
	b.work()
	if !c.core.Leading() || !c.core.SingleMember() || c.core.leader != 1 || c.moves == 0 {
		t.Fatalf("leading %v single member %v leader %d moves %d", c.core.Leading(), c.core.SingleMember(), c.core.leader, c.moves)
	}
	if !b.propose(c, "a", "b") {
		t.Error("not proposed")
	}
	b.work()
	if want := []string{"", "a", "b"}; !slices.Equal(c.applied, want) {
		t.Errorf("applied %q, want %q", c.applied, want)
	}
	if c.core.applied != 4 || c.core.commit != 4 {
		t.Errorf("applied %d commit %d, want 4", c.core.applied, c.core.commit)
	}
}

func TestAFollowerAcknowledgesAnEntryOnceUnlessThatIsLost(t *testing.T) {
	for _, isLost := range []bool{false, true} {
		b := newCoreCluster(t, 1, 2, 3)
		leader := b.cores[1]
		testkit.Must(t, leader.core.Campaign())
		b.work()
		acknowledgments := 0
		b.loses = func(m *raftpb.Message) bool {
			if m.GetType() != raftpb.MsgAppResp || m.GetFrom() != 3 {
				return false
			}
			acknowledgments++
			return isLost && acknowledgments == 1
		}
		b.propose(leader, "a")
		b.work()
		if applied := b.cores[3].applied; acknowledgments != 1 || !slices.Contains(applied, "a") {
			t.Fatalf("lost %t: the follower sent %d acknowledgments and applied %q", isLost, acknowledgments, applied)
		}
		leader.core.Tick()
		b.work()
		leader.core.Progress(func(id, match uint64) {
			if match != leader.core.last {
				t.Errorf("lost %t: after a heartbeat, member %d matches at %d, want %d", isLost, id, match, leader.core.last)
			}
		})
	}
}

func TestCoreAppliesEntriesOnlyAfterAppend(t *testing.T) {
	b := newCoreCluster(t, 1)
	c := b.cores[1]
	testkit.Must(t, c.core.Campaign())
	b.work()
	b.propose(c, "a")
	b.work(1) // The append is in flight.
	if slices.Contains(c.applied, "a") {
		t.Fatal("applied before it was appended")
	}
	b.propose(c, "b")
	b.work(1)
	if len(c.appends) != 2 {
		t.Fatalf("%d appends on their way, want 2", len(c.appends))
	}
	b.work()
	if want := []string{"", "a", "b"}; !slices.Equal(c.applied, want) {
		t.Errorf("applied %q, want %q", c.applied, want)
	}
}

func TestCoreRestartsAfterAppliedIndex(t *testing.T) {
	b := newCoreCluster(t, 1)
	c := b.cores[1]
	testkit.Must(t, c.core.Campaign())
	b.work()
	b.propose(c, "a", "b", "c")
	b.work()
	again := b.restart(1, c.log, 4) // Entry 2 is the empty entry, 3 is "a" and 4 is "b".
	testkit.Must(t, again.core.Campaign())
	b.work()
	if want := []string{"c", ""}; !slices.Equal(again.applied, want) {
		t.Errorf("applied %q, want %q", again.applied, want)
	}
}

func TestCoreConfirmsReadOnlyWithQuorum(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	lead := b.cores[1]
	testkit.Must(t, lead.core.Campaign())
	b.work()
	if !lead.core.Leading() || lead.core.SingleMember() || lead.core.SoleVoter() {
		t.Fatal("1 does not lead, or counts as a single member")
	}
	b.propose(lead, "a")
	b.work()
	for id := range b.cores {
		b.cores[id].core.Read([8]byte{byte(id)})
	}
	b.work()
	for id, c := range b.cores {
		if len(c.reads) != 1 || c.reads[0].RequestCtx[0] != byte(id) || c.reads[0].Index != lead.core.commit {
			t.Errorf("core %d: reads %v, commit %d", id, c.reads, lead.core.commit)
		}
	}
	delete(b.cores, 2)
	delete(b.cores, 3)
	lead.reads = nil
	lead.core.Read([8]byte{9})
	b.work()
	if len(lead.reads) != 0 {
		t.Error("a read was confirmed without a quorum")
	}
}

func TestRemovedLeaderServesNoReadIndexWhenOneVoterRemains(t *testing.T) {
	b := newCoreCluster(t, 1, 2)
	lead, last := b.cores[1], b.cores[2]
	testkit.Must(t, lead.core.Campaign())
	b.work()
	b.propose(lead, "a")
	b.work()
	request := b.readRequest(2)
	for _, c := range b.cores {
		c.core.Change(&raftpb.ConfChange{Type: raftpb.ConfChangeRemoveNode.Enum(), NodeId: new(uint64(1))})
	}
	testkit.Must(t, last.core.Campaign()) // Its own vote is enough.
	delete(b.cores, 1)                    // The removed member does not learn of the election.
	b.work()
	b.propose(last, "b")
	b.work()
	if !last.core.Leading() || !lead.core.Leading() {
		t.Fatal("the two are not both in the leader state")
	}
	lead.reads = nil
	lead.core.Read([8]byte{9})
	testkit.Must(t, lead.core.Step(request))
	for w, ok := lead.core.Work(); ok; w, ok = lead.core.Work() {
		if len(w.Reads) > 0 {
			t.Errorf("it confirms a read of its own: %v", w.Reads)
		}
		for _, m := range w.Send {
			if m.GetType() == raftpb.MsgReadIndexResp {
				t.Errorf("it confirms a read of the other: %v", m)
			}
		}
	}
}

// readRequest makes a member start a read, and returns its ReadIndex request.
func (b *coreCluster) readRequest(id uint64) *raftpb.Message {
	b.t.Helper()
	b.cores[id].core.Read([8]byte{byte(id)})
	w, ok := b.cores[id].core.Work()
	if !ok || len(w.Send) != 1 || w.Send[0].GetType() != raftpb.MsgReadIndex {
		b.t.Fatalf("core %d asks with %v", id, w.Send)
	}
	return w.Send[0]
}

func TestDirectReadIndexNeedsNoHeartbeatsWithThreeVoters(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	lead := b.cores[1].core
	testkit.Must(t, lead.Campaign())
	b.work()
	b.propose(b.cores[1], "a")
	b.work()
	testkit.Must(t, lead.Step(b.readRequest(2)))
	w, _ := lead.Work()
	if len(w.Send) != 1 || w.Send[0].GetType() != raftpb.MsgReadIndexResp || w.Send[0].GetTo() != 2 || w.Send[0].GetIndex() != lead.commit {
		t.Errorf("the leader sends %v, want the response and nothing else", w.Send)
	}
}

func TestDirectReadIndexWaitsForEntryOfLeadersTerm(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	testkit.Must(t, b.cores[1].core.Campaign())
	b.work()
	request := b.readRequest(2)
	for range 25 { // until 1 notices that it has lost its quorum
		b.cores[1].core.Tick()
	}
	b.cores[1].core.Work()
	testkit.Must(t, b.cores[3].core.Forget())
	testkit.Must(t, b.cores[2].core.Forget())
	testkit.Must(t, b.cores[3].core.Campaign())
	b.work(3)
	vote := b.cores[3].appends
	b.cores[3].appends = nil
	for _, m := range vote {
		b.append(b.cores[3], m)
	}
	b.work(3) // The first entry of its term is not written yet, so it cannot be applied.
	lead := b.cores[3].core
	if !lead.Leading() {
		t.Fatal("3 does not lead")
	}
	if _, ok := lead.DirectReadIndex(request); ok {
		t.Error("it returned a read index without an entry of its own term")
	}
	b.work()
	if _, ok := lead.DirectReadIndex(request); !ok {
		t.Error("it returns no read index although an entry of its term is committed")
	}
}

func TestDirectReadIndexRequiresLeadershipAndQuorum(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	lead := b.cores[1].core
	testkit.Must(t, lead.Campaign())
	b.work()
	request := b.readRequest(2)
	learner, local := proto.CloneOf(request), proto.CloneOf(request)
	learner.From, local.From = new(uint64(9)), new(uint64(1))
	for name, m := range map[string]*raftpb.Message{"one without a vote": learner, "itself": local} {
		if _, ok := lead.DirectReadIndex(m); ok {
			t.Errorf("it returned a read index directly to %s", name)
		}
	}
	testkit.Must(t, lead.Step(&raftpb.Message{
		Type: raftpb.MsgApp.Enum(), From: new(uint64(3)), To: new(uint64(1)), Term: new(lead.term + 1), Index: new(uint64(1)), LogTerm: new(uint64(1)),
	}))
	if _, ok := lead.DirectReadIndex(request); ok || !lead.Leading() {
		t.Error("it returned a read index after it learned of a later leader, before Work reported that")
	}

	b = newCoreCluster(t, 1, 2, 3)
	lead = b.cores[1].core
	testkit.Must(t, lead.Campaign())
	b.work()
	request = b.readRequest(2)
	for range 25 {
		lead.Tick()
	}
	if _, ok := lead.DirectReadIndex(request); ok || !lead.Leading() {
		t.Error("it returned a read index after it lost its quorum, before Work reported that")
	}

	b = newCoreCluster(t, 1, 2, 3, 4, 5)
	lead = b.cores[1].core
	testkit.Must(t, lead.Campaign())
	b.work()
	if _, ok := lead.DirectReadIndex(b.readRequest(2)); ok {
		t.Error("it treated two of five voters as a quorum")
	}
}

func TestCoreKeepsAcknowledgedEntriesAfterCrash(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	lead := b.cores[1]
	testkit.Must(t, lead.core.Campaign())
	b.work()
	for i := range 10 {
		b.propose(lead, fmt.Sprint(i))
		b.work(3) // Member 3 falls behind.
	}
	delete(b.cores, 1)
	b.cores[3].appends = nil // Member 3 loses its unwritten entries.
	b.restart(3, b.cores[3].log, 1)
	for range 50 {
		for _, c := range b.cores {
			c.core.Tick()
		}
		b.work()
	}
	if !b.cores[2].core.Leading() {
		t.Fatal("2 has the entries and does not lead")
	}
	if got := b.cores[3].applied; !slices.Contains(got, "9") {
		t.Errorf("3 has applied %q", got)
	}
}

func TestCoreWithLearnerIsNotSingleMember(t *testing.T) {
	b := newCoreCluster(t, 1)
	c := b.cores[1].core
	id := uint64(2)
	c.Change(&raftpb.ConfChange{Type: raftpb.ConfChangeAddLearnerNode.Enum(), NodeId: &id})
	if c.SingleMember() || !c.SoleVoter() {
		t.Errorf("single member %v, sole voter %v", c.SingleMember(), c.SoleVoter())
	}
	none := uint64(0)
	c.Change(&raftpb.ConfChange{Type: raftpb.ConfChangeAddNode.Enum(), NodeId: &none}) // a rejected change
	if !c.SoleVoter() {
		t.Error("a rejected change had an effect")
	}
}

// Otherwise it would record that its cluster has quorum, and dispute its removal by a recovery.
func TestLearnerForgetsASilentLeader(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	for _, c := range b.cores {
		c.core.Change(&raftpb.ConfChange{Type: raftpb.ConfChangeAddLearnerNode.Enum(), NodeId: new(uint64(3))})
	}
	leader, learner := b.cores[1].core, b.cores[3].core
	testkit.Must(t, leader.Campaign())
	b.work()
	wantLeaderAfterTicks := func(want uint64, ticking ...*Core) {
		t.Helper()
		for range 20 {
			for _, c := range ticking {
				c.Tick()
			}
			b.work()
		}
		if got := learner.node.BasicStatus().Lead; got != want {
			t.Errorf("the learner follows %d, want %d", got, want)
		}
	}
	wantLeaderAfterTicks(1, leader, learner)
	wantLeaderAfterTicks(0, learner)
	wantLeaderAfterTicks(1, leader, learner)
}

// Otherwise the other voters could elect a member that forgets the term in a crash, and leads it again.
func TestVoteRequestIsSentOnlyAfterItsTermIsDurable(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	candidate := b.cores[1]
	testkit.Must(t, candidate.core.Campaign())
	b.work(1)
	if own, other := candidate.core.Status(), b.cores[2].core.Status(); own.State != raft.StateCandidate || other.Term >= own.Term {
		t.Fatalf("before the candidate's write, it has the status %+v and a voter has %+v", own, other)
	}
	b.work()
	if !candidate.core.Leading() {
		t.Error("it is not elected after the write")
	}
}

func TestCheckDurableDetectsMessagesAheadOfWAL(t *testing.T) {
	on := wal.Durable{Term: 5, Vote: 2, LastIndex: 10}
	for _, c := range []struct {
		kind                  raftpb.MessageType
		from, to, term, index uint64
		reject, durable       bool
	}{
		{kind: raftpb.MsgVote, from: 2, term: 5, durable: true},
		{kind: raftpb.MsgVote, from: 2, term: 6},
		{kind: raftpb.MsgVote, from: 1, term: 5},
		{kind: raftpb.MsgPreVote, from: 1, term: 6, durable: true},
		{kind: raftpb.MsgVoteResp, to: 2, term: 5, durable: true},
		{kind: raftpb.MsgVoteResp, to: 3, term: 5},
		{kind: raftpb.MsgVoteResp, to: 3, term: 5, reject: true, durable: true},
		{kind: raftpb.MsgAppResp, term: 5, index: 10, durable: true},
		{kind: raftpb.MsgAppResp, term: 5, index: 11},
		{kind: raftpb.MsgAppResp, term: 6, index: 10},
		{kind: raftpb.MsgAppResp, term: 4, index: 11, durable: true},
		{kind: raftpb.MsgApp, term: 5, index: 11, durable: true},
		{kind: raftpb.MsgApp, term: 6},
		{kind: raftpb.MsgHeartbeat, term: 6},
		{kind: raftpb.MsgReadIndexResp, term: 6},
	} {
		m := &raftpb.Message{Type: c.kind.Enum(), From: &c.from, To: &c.to, Term: &c.term, Index: &c.index, Reject: &c.reject}
		if err := CheckDurable(m, on); (err == nil) != c.durable {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

// A stream that recovers can deliver messages from an earlier term of the current leader.
func TestResponseToAStaleMessageCausesNoSnapshot(t *testing.T) {
	b := newCoreCluster(t, 1, 2, 3)
	leader := b.cores[1]
	follower := b.cores[3]
	delete(b.cores, 3) // It misses the leader's first append.
	earlierLeader := &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(2)), Term: new(uint64(2))}
	testkit.Must(t, leader.core.Step(earlierLeader))
	b.work()
	testkit.Must(t, leader.core.Campaign())
	b.work()
	term := leader.core.term
	if status := leader.core.node.BasicStatus(); status.Lead != 1 {
		t.Fatalf("member 1 does not lead: %+v", status)
	}

	var sent []*raftpb.Message
	for _, heartbeatTerm := range []uint64{term, term - 1} {
		heartbeat := &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(1)), To: new(uint64(3)), Term: &heartbeatTerm}
		for _, response := range stepGuarded(t, follower.core, heartbeat).sent {
			if response.GetTo() == 1 {
				sent = append(sent, stepGuarded(t, leader.core, response).sent...)
			}
		}
	}
	if o := (coreOutput{sent: sent}); o.has(raftpb.MsgSnap) || !o.has(raftpb.MsgApp) {
		t.Errorf("the leader must send entries and no snapshot, but sent %v", sent)
	}
}

// The transport queues what raft sends, so raft must not send much to a follower that has stalled.
func TestEntriesInFlightAreLimitedInBytes(t *testing.T) {
	const inflightBytes = 2 * maxMessageBytes
	b := newCoreCluster(t, 1, 2, 3)
	leader := b.cores[1]
	o := CoreOptions{Self: 1, ElectionTicks: 10, Applied: 1, InflightBytes: inflightBytes}
	leader.core = testkit.Value(NewCore(o, leader.log, slog.New(slog.DiscardHandler)))(t)
	testkit.Must(t, leader.core.Campaign())
	b.work()
	const proposals = 10
	for range proposals {
		b.propose(leader, string(make([]byte, maxMessageBytes/2)))
		b.work(3)
	}
	sent := 0
	for _, m := range b.cores[3].appends {
		sent += entryBytes(m.GetEntries())
	}
	if sent != inflightBytes {
		t.Errorf("the stalled follower was sent %d bytes, want %d", sent, inflightBytes)
	}
	b.work()
	if got, want := len(b.cores[3].applied), len(leader.applied); got != want || want < proposals {
		t.Errorf("the follower has applied %d entries, and the leader %d", got, want)
	}
}
