package replica

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"kvd/internal/state/quorum"
)

const (
	maxMessageBytes   = 1 << 20  // entry bytes in one message to a peer
	maxMessages       = 512      // unacknowledged messages to one peer
	maxApplyBytes     = 16 << 20 // see CoreOptions.ApplyBytes
	maxUncommitted    = 1 << 30  // raft drops proposals above this; the inbox rejects them earlier
	readContextLength = 8
)

// Core wraps raft's RawNode for the loop. It takes ticks, messages and proposals, and returns Work.
// It has no goroutine and no clock, and it is not safe for concurrent use.
type Core struct {
	node  *raft.RawNode
	self  uint64
	guard *logGuard

	leader      uint64
	state       raft.StateType
	term        uint64
	commit      uint64 // highest committed entry that raft has reported
	last        uint64 // index of the last entry that raft has asked to append
	applied     uint64 // applied index as reported to raft; at most commit
	appliedTerm uint64 // term of the last applied entry
	// singleMemberFrom is the commit index at the time when the last other member left. That member may
	// have acknowledged writes up to this index.
	singleMemberFrom uint64
	snapshotIndex    uint64 // index of the newest snapshot received from another member; conf is at least as new
	conf             *raftpb.ConfState
	abstains         bool              // see Abstain
	acknowledged     acknowledgment    // the last one that Work returned; zero if entries have arrived since
	replies          []*raftpb.Message // messages that do not come from raft: direct ReadIndex responses, and the guard's
}

// CoreOptions configures raft. The limits are optional.
type CoreOptions struct {
	Self          uint64
	ElectionTicks int // election timeout in ticks; the heartbeat interval is one tick
	PreVote       bool
	Applied       uint64 // the state machine's applied index; raft hands out later entries
	InflightBytes int    // limit on the unacknowledged entries sent to one peer, at least one message; 0 means no limit
	ApplyBytes    int    // limit on the entries that are handed out and not yet applied, at least one; 0 means maxApplyBytes
}

// NewCore starts raft from the state in storage.
func NewCore(o CoreOptions, storage raft.Storage, log *slog.Logger) (*Core, error) {
	hard, conf, err := storage.InitialState()
	if err != nil {
		return nil, fmt.Errorf("read the initial Raft state: %w", err)
	}
	if o.InflightBytes > 0 {
		o.InflightBytes = max(o.InflightBytes, maxMessageBytes)
	}
	node, err := raft.NewRawNode(&raft.Config{
		ID:                        o.Self,
		ElectionTick:              o.ElectionTicks,
		HeartbeatTick:             1,
		Storage:                   storage,
		Applied:                   o.Applied,
		AsyncStorageWrites:        true,
		MaxSizePerMsg:             maxMessageBytes,
		MaxInflightMsgs:           maxMessages,
		MaxInflightBytes:          uint64(o.InflightBytes),
		MaxCommittedSizePerReady:  uint64(cmp.Or(o.ApplyBytes, maxApplyBytes)),
		MaxUncommittedEntriesSize: maxUncommitted,
		CheckQuorum:               true,
		PreVote:                   o.PreVote,
		Logger:                    raftLogger{log},
	})
	if err != nil {
		return nil, fmt.Errorf("start raft: %w", err)
	}
	c := &Core{node: node, self: o.Self, conf: conf, applied: o.Applied}
	c.term = hard.GetTerm()
	c.commit = max(hard.GetCommit(), o.Applied)
	c.guard, err = newLogGuard(o, storage, c.commit, log)
	if err != nil {
		return nil, err
	}
	return c, nil
}

// Tick tells raft that one heartbeat interval has passed.
//
// Raft starts a campaign when its clock runs out, so a member that must not campaign withholds the
// ticks. Raft would then trust a dead leader forever and ignore all candidates. The member therefore
// keeps its own election clock, and makes raft forget a leader that has been silent for too long.
// So does a learner, which never campaigns.
func (c *Core) Tick() {
	leaderSilent := c.guard.tick(c.Leading())
	isLearner := slices.Contains(c.conf.GetLearners(), c.self)
	switch {
	case c.Leading() || c.mayCampaign() && !isLearner:
		c.node.Tick()
	case leaderSilent:
		c.node.ForgetLeader() //nolint:errcheck // raft returns no error for this message
	}
}

// Abstain sets whether this member abstains from campaigning, whether after a timeout, in a call of
// Campaign or at the leader's request. It still votes.
func (c *Core) Abstain(abstains bool) { c.abstains = abstains }

func (c *Core) mayCampaign() bool { return !c.abstains && !c.guard.missesEntries() }

// SilentTicks returns the number of ticks since this member last heard from a leader, or was one.
func (c *Core) SilentTicks() int { return c.guard.silent }

// Step passes a message to raft. The message comes from a peer, or is a response from the appender
// or the applier. A message from an unknown peer and a dropped proposal are not errors, because
// messages can be lost or delayed.
func (c *Core) Step(m *raftpb.Message) error {
	if index, ok := c.DirectReadIndex(m); ok {
		c.replies = append(c.replies, c.reply(m, index))
		return nil
	}
	if m.GetType() == raftpb.MsgReadIndex && !c.mayServeReads() {
		return nil // the sender retries
	}
	if m.GetType() == raftpb.MsgTimeoutNow && !c.mayCampaign() {
		return nil
	}
	if c.waiveVerification(m) {
		return nil
	}
	v := c.guard.check(m, c.term, c.commit, c.staysSoleVoter)
	if v.reply != nil {
		c.replies = append(c.replies, v.reply)
	}
	if v.forget && c.node.BasicStatus().Lead == m.GetFrom() {
		return c.Forget()
	}
	if v.step == nil {
		return nil
	}
	err := c.node.Step(v.step)
	if errors.Is(err, raft.ErrStepPeerNotFound) || errors.Is(err, raft.ErrProposalDropped) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("step %s: %w", m.GetType(), err)
	}
	switch m.GetType() {
	case raftpb.MsgApp, raftpb.MsgSnap:
		if len(m.GetEntries()) > 0 || m.GetSnapshot() != nil {
			c.acknowledged = acknowledgment{}
		}
	case raftpb.MsgStorageApplyResp:
		if n := len(m.GetEntries()); n > 0 {
			last := m.GetEntries()[n-1]
			c.applied = max(c.applied, last.GetIndex())
			c.appliedTerm = last.GetTerm()
		}
	case raftpb.MsgStorageAppendResp:
		if s := m.GetSnapshot(); s != nil {
			c.applied = max(c.applied, s.GetMetadata().GetIndex())
		}
	}
	return nil
}

// Propose proposes entries in one message. It returns accepted == false if there is no leader or a
// leadership transfer is in progress. It returns copied == true if the caller may reuse the entries
// and their data. A leader copies them into its log, but a follower keeps them in the message that
// it forwards.
func (c *Core) Propose(entries []*raftpb.Entry) (accepted, copied bool) {
	err := c.node.Step(&raftpb.Message{Type: raftpb.MsgProp.Enum(), From: &c.self, Entries: entries})
	return err == nil, err == nil && c.node.BasicStatus().RaftState == raft.StateLeader
}

// AppendAsLeader appends an entry to this leader's log and returns its index. Unlike Propose, it never
// forwards the entry. Work must have returned all entries that were proposed in other ways.
func (c *Core) AppendAsLeader(entry *raftpb.Entry) (index uint64, accepted bool) {
	if c.node.BasicStatus().RaftState != raft.StateLeader {
		return 0, false
	}
	accepted, _ = c.Propose([]*raftpb.Entry{entry})
	if accepted {
		c.last++
	}
	return c.last, accepted
}

// Forward passes another member's proposal to raft and reports whether raft accepted it.
func (c *Core) Forward(m *raftpb.Message) bool {
	return !errors.Is(c.node.Step(m), raft.ErrProposalDropped)
}

// readContext identifies a ReadIndex request.
type readContext = [readContextLength]byte

func newReadContext(id uint64) (context readContext) {
	binary.BigEndian.PutUint64(context[:], id)
	return context
}

// Read requests the index that a linearizable read must wait for. The response arrives in
// Work.Reads with id as its context. The request or the response may be lost.
func (c *Core) Read(id readContext) {
	if !c.Superseded() {
		c.node.ReadIndex(id[:])
	}
}

// Superseded reports whether this member still acts as the leader although it has been removed and
// one voter remains. That voter can elect itself at any time. Raft would still serve reads without
// contacting it, because raft skips the heartbeat round when there is only one voter.
func (c *Core) Superseded() bool {
	voters := c.conf.GetVoters()
	return len(voters) == 1 && voters[0] != c.self && c.node.BasicStatus().RaftState == raft.StateLeader
}

// mayServeReads reports whether another member's ReadIndex request may be passed to raft. A leader
// that has not applied an entry of its own term may not know the commit index or the set of voters.
// With a single voter, raft would respond without waiting for that entry.
func (c *Core) mayServeReads() bool {
	now := c.node.BasicStatus()
	return now.RaftState != raft.StateLeader || now.GetTerm() == c.appliedTerm && !c.Superseded()
}

// DirectReadIndex reports whether this leader can respond to m, another member's ReadIndex request,
// without a heartbeat round. If so, it also returns the read index.
//
// This is safe when the sender and the leader form a quorum, because the request then proves as
// much as a heartbeat response. The sender made the request after the reads that it covers had
// arrived. At that time the sender had not voted in a later term, or it would not have asked this
// leader. The leader has not voted in a later term either. So no later leader had been elected, by
// the current voters or by the voters after one more membership change. Every write acknowledged
// before the request is therefore committed on this leader.
func (c *Core) DirectReadIndex(m *raftpb.Message) (index uint64, ok bool) {
	if m.GetType() != raftpb.MsgReadIndex || m.GetFrom() == c.self || m.GetTerm() != 0 || !c.Leading() || len(m.GetEntries()) != 1 {
		return 0, false
	}
	voters := c.conf.GetVoters()
	twoFormQuorum := len(voters) <= 3 && len(c.conf.GetVotersOutgoing()) == 0
	bothVote := slices.Contains(voters, m.GetFrom()) && slices.Contains(voters, c.self)
	if !twoFormQuorum || !bothVote {
		return 0, false
	}
	// Raft's state may have changed since the last Work, so read it again. A leader knows the
	// commit index once an entry of its own term is committed, and it knows the voters once that
	// entry is applied. Until then, more than one membership change may be pending.
	now := c.node.BasicStatus()
	return now.GetCommit(), now.RaftState == raft.StateLeader && now.GetTerm() == c.appliedTerm
}

// reply builds the response to the ReadIndex request m.
func (c *Core) reply(m *raftpb.Message, index uint64) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MsgReadIndexResp.Enum(), To: m.From, From: &c.self, Term: new(c.term), Index: &index, Entries: m.GetEntries(),
	}
}

// Change applies a committed membership change to raft. If the state machine rejected the change,
// its node ID is 0.
func (c *Core) Change(change *raftpb.ConfChange) {
	known := c.node.BasicStatus().GetCommit() // may be ahead of c.commit, which is as of the last Work
	hadOthers := !c.SingleMember()
	c.conf = c.node.ApplyConfChange(change)
	if hadOthers && c.SingleMember() {
		c.singleMemberFrom = known
	}
}

// Forget makes a follower forget its leader, so that it grants pre-votes immediately.
func (c *Core) Forget() error { return c.node.ForgetLeader() }

// Campaign starts an election immediately, unless this member must not campaign.
func (c *Core) Campaign() error {
	if !c.mayCampaign() {
		return nil
	}
	return c.node.Campaign()
}

// Transfer asks raft to transfer leadership to another member. The transfer may fail silently.
func (c *Core) Transfer(to uint64) { c.node.TransferLeader(to) }

// Unreachable tells raft that a message to member id was lost.
func (c *Core) Unreachable(id uint64) { c.node.ReportUnreachable(id) }

// SnapshotSent tells raft whether member id has received its snapshot.
func (c *Core) SnapshotSent(id uint64, ok bool) {
	status := raft.SnapshotFinish
	if !ok {
		status = raft.SnapshotFailure
	}
	c.node.ReportSnapshot(id, status)
}

// Progress calls visit with the match index of each member, including this one. The index is 0
// while the member waits for a snapshot. Only a leader tracks progress.
func (c *Core) Progress(visit func(id, match uint64)) {
	c.node.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		if p.State == tracker.StateSnapshot {
			p.Match = 0
		}
		visit(id, p.Match)
	})
}

// Quorum returns how many voters form a quorum.
func (c *Core) Quorum() int { return quorum.Size(len(c.Voters())) }

// QuorumIndex returns the last entry that a quorum has acknowledged to this leader.
func (c *Core) QuorumIndex() uint64 {
	var matches []uint64
	c.Progress(func(id, match uint64) {
		if slices.Contains(c.Voters(), id) {
			matches = append(matches, match)
		}
	})
	if len(matches) < c.Quorum() {
		return 0
	}
	slices.Sort(matches)
	return matches[len(matches)-c.Quorum()]
}

// Work is the output of raft. The messages in Send may be sent immediately. Append goes to the
// appender and Apply to the applier, each in the order in which Core returned them.
type Work struct {
	Send              []*raftpb.Message
	Append            *raftpb.Message // MsgStorageAppend
	Apply             *raftpb.Message // MsgStorageApply
	Reads             []raft.ReadState
	LeadershipChanged bool // the leader, the role or the term has changed
}

// Work returns raft's new output. It returns false if there is none.
func (c *Core) Work() (Work, bool) {
	if !c.node.HasReady() {
		w := Work{Send: c.replies}
		c.replies = nil
		return w, len(w.Send) > 0
	}
	ready := c.node.Ready()
	w := Work{Send: ready.Messages, Reads: ready.ReadStates}
	// Raft puts its storage messages last: the append, then the apply.
	for n := len(w.Send); n > 0; n = len(w.Send) {
		last := w.Send[n-1]
		switch last.GetTo() {
		case raft.LocalApplyThread:
			w.Apply = last
		case raft.LocalAppendThread:
			w.Append = last
		default:
			n = 0
		}
		if n == 0 {
			break
		}
		w.Send = w.Send[:n-1]
	}
	w.holdVoteRequests()
	c.guard.observe(&w)
	c.dropRepeatedAcknowledgments(w.Append)
	if s := w.Append.GetSnapshot(); s != nil {
		c.conf = raftpb.EnsureConfState(s.GetMetadata().GetConfState())
		c.snapshotIndex = s.GetMetadata().GetIndex()
	}
	if entries := w.Append.GetEntries(); len(entries) > 0 {
		c.last = entries[len(entries)-1].GetIndex()
	}
	if ready.SoftState != nil {
		c.leader = ready.Lead
		c.state = ready.RaftState
		w.LeadershipChanged = true
	}
	if hard := ready.HardState; hard != nil {
		w.LeadershipChanged = w.LeadershipChanged || hard.GetTerm() != c.term
		c.term = hard.GetTerm()
		c.commit = hard.GetCommit()
	}
	return w, true
}

// holdVoteRequests makes the vote requests leave only after the append that stores their term. Raft
// would send them at once. The other voters could then elect this member in a term that it forgets in
// a crash, and it could lead that term again with different entries.
func (w *Work) holdVoteRequests() {
	w.Send = slices.DeleteFunc(w.Send, func(m *raftpb.Message) bool {
		if m.GetType() != raftpb.MsgVote {
			return false
		}
		w.Append.Responses = append(w.Append.Responses, m) // A campaign always comes with an append.
		return true
	})
}

// acknowledgment is the content of a MsgAppResp that rejects nothing.
type acknowledgment struct{ term, index uint64 }

// dropRepeatedAcknowledgments removes a follower's response to a MsgApp that only advanced its commit index, if
// the response repeats the previous one. It would tell the leader nothing. If the previous one was lost, the leader
// sends another MsgApp after the next heartbeat. That one advances nothing, and gets its response.
func (c *Core) dropRepeatedAcknowledgments(write *raftpb.Message) {
	if write == nil {
		return
	}
	write.Responses = slices.DeleteFunc(write.Responses, func(m *raftpb.Message) bool {
		if m.GetType() != raftpb.MsgAppResp || m.GetReject() || m.GetTo() == c.self {
			return false
		}
		previous := c.acknowledged
		c.acknowledged = acknowledgment{m.GetTerm(), m.GetIndex()}
		return c.acknowledged == previous && write.GetCommit() > c.commit
	})
}

// Leading reports whether this member is the leader.
func (c *Core) Leading() bool { return c.state == raft.StateLeader }

// SoleVoter reports whether this member is the only voter, and so can elect itself.
func (c *Core) SoleVoter() bool {
	return len(c.conf.GetVoters()) == 1 && c.conf.GetVoters()[0] == c.self && len(c.conf.GetVotersOutgoing()) == 0
}

// staysSoleVoter reports whether this member is the only voter, and its log has no change that could add another.
func (c *Core) staysSoleVoter() bool { return c.SoleVoter() && !c.guard.mayChangeMembers(c.applied) }

// SingleMember reports whether this is a single-member cluster, with no other voter or learner.
func (c *Core) SingleMember() bool {
	return c.SoleVoter() && len(c.conf.GetLearners()) == 0 && len(c.conf.GetLearnersNext()) == 0
}

// SingleMemberAt reports whether this is a single-member cluster and applied covers every write that a
// former member may have acknowledged. If this member is also the leader and has applied an entry
// of its own term, it can serve linearizable reads without ReadIndex.
func (c *Core) SingleMemberAt(applied uint64) bool {
	return c.SingleMember() && applied >= c.singleMemberFrom
}

// CoreStatus is raft's leader, term and progress.
type CoreStatus struct {
	Leader, Term    uint64
	Commit, Applied uint64
	State           raft.StateType
}

// Status returns raft's status as of the last Work.
func (c *Core) Status() CoreStatus {
	return CoreStatus{Leader: c.leader, Term: c.term, Commit: c.commit, Applied: c.applied, State: c.state}
}

// Voters returns the IDs of the voting members.
func (c *Core) Voters() []uint64 { return c.conf.GetVoters() }
