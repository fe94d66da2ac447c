package step

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

const (
	electionTicks = 10
	keepEntries   = 6  // applied entries that stay in memory for lagging members
	markEntries   = 10 // entries between two WAL snapshots
	removalGrace  = 60 // steps that a removed member keeps running
)

// node is one member, with both its durable and its volatile state.
type node struct {
	w  *world
	id uint64

	directory

	commit     uint64 // its highest commit index since it started
	up, paused bool
	sent       []delivery // snapshot results that arrived while it was paused
	removed    bool       // It has applied its own removal.
	leaves     int64      // It stops at this step, so that the others learn of the removal first.

	log       *wal.Log
	core      *replica.Core
	machine   *state.Machine
	appends   []*raftpb.Message // for the appender
	applies   []order           // for the applier
	rows      []*store.Batch    // for the flusher
	view      *state.View       // the state after all rows
	led       uint64            // the term in which it leads and has applied an entry
	inOffice  bool              // It tracks lease deadlines.
	deadlines lease.Deadlines
	doubts    uint64         // the read that would confirm a leader's leadership; 0 if none is needed
	marked    uint64         // index of the last WAL snapshot
	kept      uint64         // Entries up to this index are no longer in memory.
	pending   map[uint64]*op // writes proposed here, by request ID
	reads     map[uint64]*op // ReadIndex rounds in flight
	behind    []*op          // reads that wait for an entry to be applied
}

// delivery is the result of sending a snapshot.
type delivery struct {
	to      uint64
	arrived bool
}

// order is one unit of work for the applier.
type order struct {
	entries  *raftpb.Message
	snapshot *raftpb.Snapshot
}

// start starts the member from its disk.
func (n *node) start() {
	log, err := wal.Open(walDir, n.walOptions())
	must(err)
	n.log = log
	// It crashed while installing a snapshot.
	if start := log.Start().Index; start > n.consistentIndex().Index && n.images[start] != nil {
		n.store = n.images[start]
	}
	n.load()
	at := n.consistentIndex()
	log.SetConfState(n.machine.Members().ConfState())
	n.core, err = replica.NewCore(replica.CoreOptions{
		Self: n.id, ElectionTicks: electionTicks, PreVote: true, Applied: at.Index,
	}, replica.StorageOf(log, at.Index, func() *state.View { return n.view }), slog.New(slog.DiscardHandler))
	must(err)
	n.up, n.paused = true, false
	n.appends, n.applies, n.rows, n.led, n.behind = nil, nil, nil, 0, nil
	n.sent = nil
	n.inOffice, n.doubts, n.deadlines = false, 0, lease.Deadlines{}
	n.marked, n.kept = log.Start().Index, log.Start().Index
	n.pending, n.reads = map[uint64]*op{}, map[uint64]*op{}
	n.work()
}

func (n *node) load() {
	reader, err := n.store.Read()
	must(err)
	n.machine, err = state.Load(reader, n.read, state.Options{MinLeaseTTL: 1, Keys: mvcc.Options{BulkKeys: 1, PackAbove: 1}})
	must(err)
	must(reader.Close())
	n.view = n.machine.View()
}

// resume resumes a paused member, if it is up.
func (n *node) resume() {
	n.paused = false
	if !n.up {
		return
	}
	for _, d := range n.sent {
		n.core.SnapshotSent(d.to, d.arrived)
	}
	n.sent = nil
	n.suspendLeases()
}

// crash stops the member in the middle of its current work.
func (n *node) crash() {
	before := n.disk.Ops()
	if len(n.appends) > 0 && n.w.random.IntN(2) == 0 {
		n.write(n.appends[0]) // The write is never acknowledged.
	}
	at := before + n.w.random.IntN(n.disk.Ops()-before+1)
	n.w.tracef("of its operations %d to %d, %d are done", before, n.disk.Ops(), at)
	n.disk = n.disk.crashed(n.w, at)
	n.commit = 0
	for _, waiting := range []map[uint64]*op{n.pending, n.reads} {
		for _, id := range slices.Sorted(maps.Keys(waiting)) {
			waiting[id].abandon(n.w)
		}
	}
	for _, o := range n.behind {
		o.abandon(n.w)
	}
	n.up, n.core, n.machine, n.log, n.view = false, nil, nil, nil, nil
}

// work dispatches Raft's pending work to the network and the queues.
func (n *node) work() {
	for {
		w, ok := n.core.Work()
		if !ok {
			break
		}
		for _, m := range w.Send {
			n.send(m)
		}
		if w.Append != nil {
			n.appends = append(n.appends, w.Append)
		}
		if w.Apply != nil {
			n.applies = append(n.applies, order{entries: w.Apply})
		}
		for _, r := range w.Reads {
			id := binary.BigEndian.Uint64(r.RequestCtx)
			if id == n.doubts {
				n.doubts = 0
			}
			if o := n.reads[id]; o != nil {
				delete(n.reads, id)
				o.index = r.Index
				n.behind = append(n.behind, o)
			}
		}
	}
	n.w.watch(n)
	n.answerReads()
}

// send puts a message on the network. A snapshot message carries a copy of the store.
func (n *node) send(m *raftpb.Message) {
	n.checkDurable(m)
	p := &packet{from: n.id, to: m.GetTo(), m: proto.CloneOf(m)}
	if m.GetType() == raftpb.MsgSnap {
		n.flush() // A copy is made only after a commit.
		at := n.consistentIndex()
		p.image = clone(n.store)
		book := membersIn(p.image)
		p.m.Snapshot = &raftpb.Snapshot{Data: book.Tree(), Metadata: &raftpb.SnapshotMetadata{
			ConfState: book.ConfState(), Index: &at.Index, Term: &at.Term,
		}}
	}
	n.w.net = append(n.w.net, p)
}

// checkDurable checks that the WAL has everything that a message depends on.
func (n *node) checkDurable(m *raftpb.Message) {
	err := replica.CheckDurable(m, n.log.Durable())
	n.w.check(err == nil, "member %d: %v", n.id, err)
}

// tick advances the member's clock.
func (n *node) tick() {
	n.core.Tick()
	n.work()
	n.expire()
}

// step passes a message to Raft.
func (n *node) step(m *raftpb.Message) {
	if err := n.core.Step(m); err != nil {
		n.w.tracef("member %d: %v", n.id, err)
	}
	n.work()
}

// append runs one unit of the appender's work: one write, one sync, and the responses.
func (n *node) append() {
	m := n.appends[0]
	n.appends = n.appends[1:]
	n.write(m)
	for _, answer := range m.GetResponses() {
		n.w.voted(n, answer)
		if answer.GetTo() == n.id {
			n.checkDurable(answer)
			must(n.core.Step(answer))
		} else {
			n.send(answer)
		}
	}
	n.work()
}

func (n *node) write(m *raftpb.Message) {
	var hard *raftpb.HardState
	if m.GetTerm() != 0 {
		hard = &raftpb.HardState{Term: m.Term, Vote: m.Vote, Commit: m.Commit}
	}
	n.w.tracef("member %d writes %s", n.id, describe(m))
	if s := m.GetSnapshot(); s != nil {
		meta := s.GetMetadata()
		must(n.log.Reset(wal.Snapshot{Index: meta.GetIndex(), Term: meta.GetTerm(), ConfState: meta.GetConfState()}, hard))
		n.applies = append(n.applies, order{snapshot: s})
		hard = nil
	}
	if len(m.GetEntries()) > 0 || hard != nil {
		must(n.log.Append(hard, m.GetEntries(), len(m.GetEntries()) > 0))
	}
}

// describe describes what an append writes.
func describe(m *raftpb.Message) (text string) {
	if s := m.GetSnapshot(); s != nil {
		text += fmt.Sprintf("snapshot %d ", s.GetMetadata().GetIndex())
	}
	if m.GetTerm() != 0 {
		text += fmt.Sprintf("term %d vote %d commit %d ", m.GetTerm(), m.GetVote(), m.GetCommit())
	}
	if es := m.GetEntries(); len(es) > 0 {
		text += fmt.Sprintf("entries %d to %d", es[0].GetIndex(), es[len(es)-1].GetIndex())
	}
	return text
}

// apply runs one unit of the applier's work.
func (n *node) apply() {
	o := n.applies[0]
	n.applies = n.applies[1:]
	if o.snapshot != nil {
		n.install(o.snapshot)
		return
	}
	for _, e := range o.entries.GetEntries() {
		n.run(e)
	}
	if rows := n.machine.TakeBatch(); rows != nil {
		n.rows = append(n.rows, rows)
	}
	n.view = n.machine.View()
	n.trackLeadership()
	for _, answer := range o.entries.GetResponses() {
		must(n.core.Step(answer))
	}
	n.compact()
	n.work()
	if n.view.Members.Removed(member.ID(n.id)) && !n.removed {
		n.removed, n.leaves = true, n.w.now+removalGrace
		n.w.tracef("member %d has applied its removal", n.id)
	}
}

// run applies one entry to the state machine. Every member must apply the same entries.
func (n *node) run(e *raftpb.Entry) {
	n.w.agree(n.id, e)
	in := state.Entry{Index: e.GetIndex(), Term: e.GetTerm()}
	var id uint64
	switch {
	case e.GetType() == raftpb.EntryConfChange:
		in.Change = &raftpb.ConfChange{}
		must(proto.Unmarshal(e.GetData(), in.Change))
	case len(e.GetData()) == 0:
		if s := n.core.Status(); s.State == raft.StateLeader && s.Term == e.GetTerm() {
			n.led = e.GetTerm()
		}
	default:
		request, _, err := state.Decode(e.GetData())
		must(err)
		in.Request, id = request, request.GetHeader().GetID()
	}
	waiting := n.pending[id]
	in.NeedReply = waiting != nil
	out := n.machine.Apply(in)
	must(out.Fatal)
	n.follow(in.Index, id, out.Leases)
	n.w.happened(in, out)
	if in.Change != nil {
		change := in.Change
		if out.Change != nil {
			change = out.Change
		}
		n.core.Change(change)
		if n.core.Superseded() {
			n.doubts = math.MaxUint64 // permanently
		}
	}
	if waiting != nil {
		delete(n.pending, id)
		waiting.wrote(n.w, out)
	}
}

// install installs a snapshot from another member.
func (n *node) install(s *raftpb.Snapshot) {
	index := s.GetMetadata().GetIndex()
	image := n.images[index]
	n.w.check(image != nil, "member %d: no image for the snapshot at %d", n.id, index)
	n.store, n.rows = image, nil
	n.load()
	at, _ := n.machine.Applied()
	n.w.check(at == index, "member %d: the image for %d is at %d", n.id, index, at)
	n.marked, n.kept = index, index
	n.answerReads()
}

// flush commits the applied rows, and occasionally writes a snapshot record to the WAL.
func (n *node) flush() {
	must(n.store.Commit(store.ConsistentIndex{Index: n.view.Applied, Term: n.view.Term}, n.rows...))
	n.rows = nil
	n.machine.MarkStored(n.view.Keys.Revision())
	if n.view.Applied >= n.marked+markEntries && len(n.appends) == 0 {
		n.w.tracef("member %d marks %d", n.id, n.view.Applied)
		must(n.log.MarkSnapshot(wal.Snapshot{Index: n.view.Applied, Term: n.view.Term, ConfState: n.view.Members.ConfState()}))
		n.marked = n.view.Applied
	}
}

// sweep runs one step of a pending compaction.
func (n *node) sweep() (more bool) {
	if h := n.machine.PendingHash(); h != nil {
		left, err := h.Step(10)
		must(err)
		if !left {
			n.machine.FinishHash(h)
		}
	}
	more = n.machine.Sweep(10, 10)
	if rows := n.machine.TakeBatch(); rows != nil {
		n.rows = append(n.rows, rows)
	}
	n.view = n.machine.View()
	return more
}

// compact drops old entries from memory, as the loop does.
func (n *node) compact() {
	applied := n.core.Status().Applied
	if applied < n.kept+keepEntries+3 {
		return
	}
	n.kept = applied - keepEntries
	must(n.log.Compact(n.kept))
}

// answerReads completes the reads whose index has been applied.
func (n *node) answerReads() {
	kept := n.behind[:0]
	for _, o := range n.behind {
		if o.index > n.view.Applied {
			kept = append(kept, o)
			continue
		}
		o.read(n.w, n.view)
	}
	n.behind = kept
}

// addition returns the change that adds a voter or a learner.
func addition(id uint64, learner bool) member.Change {
	c := member.Change{Type: raftpb.ConfChangeAddNode, ID: member.ID(id)}
	if learner {
		c.Type = raftpb.ConfChangeAddLearnerNode
	}
	c.Member = member.Member{ID: c.ID, PeerURLs: []string{peerURL(id)}, Learner: learner}
	return c
}

func promotion(id uint64) member.Change {
	c := addition(id, false)
	c.Promote = true
	return c
}

func removal(id member.ID) member.Change {
	return member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id, Member: member.Member{ID: id}}
}

func peerURL(id uint64) string { return fmt.Sprintf("http://m%d:2380", id) }
