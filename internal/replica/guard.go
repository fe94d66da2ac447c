package replica

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
)

// quorumCheckContext identifies the ReadIndex request that a logGuard sends. No request ID has this
// value.
const quorumCheckContext = "\x00\x00\x00\x00\x00\x00\x00\x00"

// entryID identifies an entry of the Raft log.
type entryID struct{ index, term uint64 }

func idOf(e *raftpb.Entry) entryID { return entryID{e.GetIndex(), e.GetTerm()} }

func idOfSnapshot(s *raftpb.Snapshot) entryID {
	return entryID{s.GetMetadata().GetIndex(), s.GetMetadata().GetTerm()}
}

// excludes reports whether no log can contain both entries. Terms never decrease within a log.
func (id entryID) excludes(b entryID) bool {
	return id.index <= b.index && id.term > b.term || id.index >= b.index && id.term < b.term
}

// logGuard compares this member's log with the messages of each leader, before raft sees them.
//
// Raft assumes that no member ever loses an entry or a vote. A follower therefore acknowledges the
// entries that it has committed without comparing them with the leader's, and treats entries with
// the same index and term as equal. A host that is rolled back to a snapshot breaks that
// assumption, in one of two ways:
//
//   - The leader lacks an entry that this member has applied (ErrDiverged).
//   - This member lacks an entry that it has acknowledged to the leader (ErrLogRegressed).
//
// A second restore of the same snapshot also rolls a member back, and can repeat the indexes and terms
// of the first. If the member was restored alone, it is the only voter, and any other leader is
// evidence of ErrDiverged.
//
// The guard never knows whether the rest of the cluster agrees with this member or
// with the leader. So at first it only rejects the leader: it drops the leader's messages, and
// sends it a ReadIndex request once per tick. A response proves that a quorum follows the leader
// even without this member, so this member exits. If no such quorum exists, the leader steps down,
// and the next election decides.
//
// The guard needs only Raft's own messages, so the leader may run any version of kvd or etcd.
type logGuard struct {
	self          uint64
	log           raft.Storage
	logger        *slog.Logger
	electionTicks int

	last    entryID // the last entry that was handed to the appender
	applied entryID // the last entry that was handed to the applier, or committed at startup

	// unverified is true from startup until the content of the applied entry has been compared with
	// a leader's. Members that were rolled back can use a term again, so terms alone prove nothing.
	unverified bool
	askedTerm  uint64 // term of the leader that was asked for that entry since the last heartbeat

	followedTerm uint64 // term of the last leader that this member has followed since startup

	ignored  entryID // commit index and term of the last heartbeat whose commit index was ignored
	rejected struct {
		term  uint64 // term of the rejected leader, or 0
		err   error
		asked bool // a ReadIndex request was sent since the last tick
	}
	lost   entryID // a commit index that this member has lost, and the term of the leader that sent it
	silent int     // ticks since the last heartbeat, append or snapshot from a leader
}

func newLogGuard(o CoreOptions, log raft.Storage, commit uint64, logger *slog.Logger) (*logGuard, error) {
	g := &logGuard{self: o.Self, log: log, logger: logger, electionTicks: o.ElectionTicks, applied: entryID{index: commit}}
	first, err := log.FirstIndex()
	if err != nil {
		return nil, fmt.Errorf("read the WAL's first index: %w", err)
	}
	g.last.index, err = log.LastIndex()
	if err != nil {
		return nil, fmt.Errorf("read the WAL's last index: %w", err)
	}
	for _, id := range []*entryID{&g.last, &g.applied} {
		id.term, err = log.Term(id.index)
		if err != nil {
			return nil, fmt.Errorf("read the term of entry %d: %w", id.index, err)
		}
	}
	g.unverified = commit >= first && g.applied.term > member.BootstrapTerm
	return g, nil
}

// observe follows the log through raft's output.
func (g *logGuard) observe(w *Work) {
	if s := w.Append.GetSnapshot(); s != nil {
		g.last = idOfSnapshot(s)
		g.applied = idOfSnapshot(s)
		g.unverified = false
	}
	if entries := w.Append.GetEntries(); len(entries) > 0 {
		g.last = idOf(entries[len(entries)-1])
	}
	if entries := w.Apply.GetEntries(); len(entries) > 0 && entries[len(entries)-1].GetIndex() > g.applied.index {
		g.applied = idOf(entries[len(entries)-1])
		g.unverified = false
	}
}

// guardDecision is what Core does with a message.
type guardDecision struct {
	step   *raftpb.Message // the message to pass to raft, or nil
	reply  *raftpb.Message // a message to send, or nil
	forget bool            // the sender must no longer count as the leader
}

// check judges a message. The term and the commit index are raft's as of the last Work. It panics
// with a regression if this member must exit.
//
// If soleVoter returns true, no other member can be elected. It may read the log.
func (g *logGuard) check(m *raftpb.Message, term, commit uint64, soleVoter func() bool) guardDecision {
	switch m.GetType() {
	case raftpb.MsgApp, raftpb.MsgHeartbeat, raftpb.MsgSnap, raftpb.MsgReadIndexResp:
		return g.checkLeader(m, term, commit, soleVoter)
	case raftpb.MsgAppResp:
		// If a follower acknowledges an index beyond the end of this leader's log, its entries
		// differ from the leader's.
		diverged := m.GetIndex() > g.last.index
		// Index 0 answers a delayed message from an earlier term, and only announces the current term.
		// A leader that is still probing the follower would take its log for empty, and send a snapshot.
		onlyTerm := m.GetIndex() == 0
		if m.GetTerm() == term && !m.GetReject() && (diverged || onlyTerm) {
			return guardDecision{}
		}
	case raftpb.MsgVote, raftpb.MsgPreVote:
		if soleVoter() || g.missesEntries() && m.GetIndex() < g.lost.index {
			return guardDecision{}
		}
	case raftpb.MsgTimeoutNow:
		if g.rejects(m) {
			return guardDecision{}
		}
	default:
	}
	return guardDecision{step: m}
}

func (g *logGuard) rejects(m *raftpb.Message) bool {
	return g.rejected.err != nil && m.GetTerm() == g.rejected.term
}

func (g *logGuard) checkLeader(m *raftpb.Message, term, commit uint64, soleVoter func() bool) guardDecision {
	switch {
	case g.rejects(m):
		return g.checkQuorum(m)
	case m.GetTerm() < g.applied.term: // It is normal for a deposed leader to lack the applied entry.
		return guardDecision{step: m}
	}
	if err := g.contradiction(m, commit, soleVoter); err != nil {
		g.rejected.term = m.GetTerm()
		g.rejected.err = err
		g.rejected.asked = true
		g.logger.Warn("not following a leader whose log contradicts this member's; "+
			"this member exits if a quorum follows that leader, and otherwise waits for the next election",
			"leader-id", member.ID(m.GetFrom()).String(), "term", m.GetTerm(), "error", err)
		return guardDecision{reply: g.quorumCheck(m), forget: true}
	}
	if m.GetTerm() < term {
		return guardDecision{step: m}
	}
	if m.GetType() != raftpb.MsgReadIndexResp { // As in raft. A leader whose WAL is hung still sends these.
		g.silent = 0
	}
	g.followedTerm = m.GetTerm()
	switch m.GetType() {
	case raftpb.MsgHeartbeat:
		// A nonzero commit index shows that the leader already considers this log a match, or has
		// compacted the applied entry. It will not resend that entry, so stop waiting to compare it.
		g.unverified = g.unverified && m.GetCommit() == 0
		g.askedTerm = 0
		return guardDecision{step: g.withSafeCommit(m, commit)}
	case raftpb.MsgApp:
		return g.verify(m)
	case raftpb.MsgReadIndexResp:
		// The read would be served from entries that have not been compared with this leader's.
		if m.GetIndex() <= commit && (g.unverified || g.last.term < m.GetTerm()) {
			return guardDecision{}
		}
	default:
	}
	return guardDecision{step: m}
}

// contradiction returns the evidence, if any, that this member must not follow the sender of m.
func (g *logGuard) contradiction(m *raftpb.Message, commit uint64, soleVoter func() bool) error {
	// A leader that has removed itself may still send messages. Any other leader is in another cluster,
	// so what this member seems to have lost was never in its log.
	if m.GetTerm() > g.followedTerm && soleVoter() {
		return fmt.Errorf("%w: this member is the only voter, but member %s leads a cluster with the same ID",
			ErrDiverged, member.ID(m.GetFrom()))
	}
	if err := g.regressed(m, commit); err != nil {
		return err
	}
	return g.diverged(m)
}

// mayChangeMembers reports whether the log may have a membership change after the given index.
func (g *logGuard) mayChangeMembers(after uint64) bool {
	last, err := g.log.LastIndex()
	for err == nil && after < last {
		var entries []*raftpb.Entry
		entries, err = g.log.Entries(after+1, last+1, maxApplyBytes)
		if slices.ContainsFunc(entries, func(e *raftpb.Entry) bool { return e.GetType() != raftpb.EntryNormal }) {
			return true
		}
		after += uint64(len(entries))
	}
	return err != nil
}

// checkQuorum handles a message from the rejected leader.
func (g *logGuard) checkQuorum(m *raftpb.Message) guardDecision {
	switch entries := m.GetEntries(); {
	case m.GetType() == raftpb.MsgHeartbeat && !g.rejected.asked: // Each request causes more heartbeats.
		g.rejected.asked = true
		return guardDecision{reply: g.quorumCheck(m)}
	case m.GetType() == raftpb.MsgReadIndexResp && len(entries) == 1 && string(entries[0].GetData()) == quorumCheckContext:
		panic(regression{withRemedy(g.rejected.err)})
	}
	return guardDecision{}
}

// quorumCheck returns a ReadIndex request for the sender of m. The request has a term, so that the
// leader does not count this member toward its quorum (see Core.DirectReadIndex).
func (g *logGuard) quorumCheck(m *raftpb.Message) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MsgReadIndex.Enum(), From: &g.self, To: new(m.GetFrom()), Term: new(m.GetTerm()),
		Entries: []*raftpb.Entry{{Data: []byte(quorumCheckContext)}},
	}
}

// verify makes the first leader after startup send the applied entry, so that diverged compares it.
// It rejects any append that starts after that entry, as a follower with a shorter log would.
func (g *logGuard) verify(m *raftpb.Message) guardDecision {
	switch {
	case !g.unverified:
	case m.GetIndex() < g.applied.index:
		g.unverified = m.GetIndex()+uint64(len(m.GetEntries())) < g.applied.index
	// Reject only once per heartbeat. A leader that cannot send the earlier entry would respond to
	// each rejection by repeating its append immediately.
	case g.askedTerm == m.GetTerm():
		return guardDecision{}
	default:
		g.askedTerm = m.GetTerm()
		return guardDecision{reply: &raftpb.Message{
			Type: raftpb.MsgAppResp.Enum(), From: &g.self, To: new(m.GetFrom()), Term: new(m.GetTerm()),
			Index: new(m.GetIndex()), Reject: new(true), RejectHint: new(g.applied.index - 1),
		}}
	}
	return guardDecision{step: m}
}

// waiveVerification handles a request of a follower's verify for this leader's last committed entry,
// if that is compacted, and reports whether m is one. Raft would send a snapshot that the follower
// ignores. A heartbeat with a commit index ends the verification instead. A follower that is behind
// does get the snapshot, which replaces the data that could not be compared.
func (c *Core) waiveVerification(m *raftpb.Message) bool {
	// Raft's own rejections have the term of the hinted entry.
	fromVerify := m.GetType() == raftpb.MsgAppResp && m.GetReject() && m.GetRejectHint() > 0 && m.GetLogTerm() == 0
	if !fromVerify {
		return false
	}
	now := c.node.BasicStatus()
	_, err := c.guard.log.Term(m.GetRejectHint())
	behind := m.GetRejectHint()+1 < now.GetCommit()
	if now.RaftState != raft.StateLeader || now.GetTerm() != m.GetTerm() || behind || !errors.Is(err, raft.ErrCompacted) {
		return false
	}
	c.replies = append(c.replies, &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: &c.self, To: new(m.GetFrom()), Term: new(m.GetTerm()),
		Commit: new(uint64(1)), // The follower has already committed this entry.
	})
	return true
}

// diverged returns ErrDiverged if m shows that its sender lacks an entry of this member.
func (g *logGuard) diverged(m *raftpb.Message) error {
	var theirs entryID // among the entries that m refers to, the one nearest to g.applied
	switch m.GetType() {
	case raftpb.MsgApp:
		theirs = entryID{m.GetIndex(), m.GetLogTerm()}
		if entries := m.GetEntries(); theirs.index < g.applied.index && len(entries) > 0 {
			theirs = idOf(entries[min(g.applied.index-theirs.index, uint64(len(entries)))-1])
		}
	case raftpb.MsgSnap:
		theirs = idOfSnapshot(m.GetSnapshot())
	default:
		return nil
	}
	if g.applied.excludes(theirs) {
		return fmt.Errorf("%w: this member has applied entry %d of term %d, but the leader has entry %d of term %d",
			ErrDiverged, g.applied.index, g.applied.term, theirs.index, theirs.term)
	}
	for _, e := range m.GetEntries() {
		if e.GetIndex() > g.last.index { // Normally the first entry is new.
			break
		}
		if g.differs(e) {
			return fmt.Errorf("%w: entry %d of term %d has different contents on this member and on the leader",
				ErrDiverged, e.GetIndex(), e.GetTerm())
		}
	}
	return nil
}

// differs reports whether the log has an entry with the index and term of e, but with different
// contents. It ignores the bootstrap term, because each initial member writes those entries itself
// and may encode them differently.
func (g *logGuard) differs(e *raftpb.Entry) bool {
	own, err := g.log.Entries(e.GetIndex(), e.GetIndex()+1, math.MaxUint64)
	if err != nil || e.GetTerm() <= member.BootstrapTerm || own[0].GetTerm() != e.GetTerm() {
		return false
	}
	return own[0].GetType() != e.GetType() || !bytes.Equal(own[0].GetData(), e.GetData())
}

// regressed returns ErrLogRegressed if m shows that this member has lost an entry that it had
// acknowledged to the sender.
func (g *logGuard) regressed(m *raftpb.Message, commit uint64) error {
	if m.GetType() == raftpb.MsgHeartbeat && m.GetCommit() > g.last.index {
		g.lost = entryID{m.GetCommit(), m.GetTerm()}
		return fmt.Errorf("%w: "+logTooShort, ErrLogRegressed, m.GetCommit(), g.last.index)
	}
	if m.GetType() != raftpb.MsgApp || m.GetTerm() != g.ignored.term || m.GetIndex() > g.ignored.index || m.GetIndex() <= commit {
		return nil
	}
	if term, err := g.log.Term(m.GetIndex()); err == nil && term != m.GetLogTerm() {
		g.lost = g.ignored
		return fmt.Errorf("%w: the cluster has committed entry %d of term %d, which this member acknowledged, "+
			"but its log has one of term %d",
			ErrLogRegressed, m.GetIndex(), m.GetLogTerm(), term)
	}
	return nil
}

// withSafeCommit removes the commit index from a heartbeat, unless the log ends with an entry from
// the leader's term, which proves that all earlier entries match.
//
// A heartbeat commits entries by index alone, because the follower has acknowledged them. But an old
// copy of the log can have different, never committed entries at those indexes. The next append
// reveals whether this log has such entries.
func (g *logGuard) withSafeCommit(m *raftpb.Message, commit uint64) *raftpb.Message {
	if m.GetCommit() <= commit || g.last.term == m.GetTerm() {
		return m
	}
	g.ignored = entryID{m.GetCommit(), m.GetTerm()}
	return &raftpb.Message{Type: m.Type, From: m.From, To: m.To, Term: m.Term, Context: m.GetContext()}
}

// missesEntries reports whether this member is known to lack committed entries that it had
// acknowledged. It then neither campaigns nor votes for a member that lacks them too, because
// such members could form a quorum. An entry from a later leader ends that state.
func (g *logGuard) missesEntries() bool { return g.lost.index > 0 && g.last.term <= g.lost.term }

// tick advances the guard's clock, and reports whether no leader has been heard for an election
// timeout.
func (g *logGuard) tick(leading bool) (leaderSilent bool) {
	g.rejected.asked = false
	g.silent++
	if leading {
		g.silent = 0
	}
	return g.silent >= g.electionTicks
}

// A restart does not help against these errors. The member must be replaced. See logGuard.
var (
	// ErrLogRegressed means that this member's WAL lacks entries that the member has acknowledged.
	ErrLogRegressed = errors.New("this member's WAL has lost acknowledged entries")
	// ErrDiverged means that a quorum follows a leader that lacks entries of this member.
	ErrDiverged = errors.New("this member's data has diverged from the cluster's")
)

// regression is the panic value that signals one of these errors while raft handles a message. See
// catchRegression.
type regression struct{ err error }

// withRemedy adds the likely cause and the remedy to ErrLogRegressed or ErrDiverged.
func withRemedy(err error) error {
	if errors.Is(err, ErrDiverged) {
		return fmt.Errorf("%w; either the other hosts were rolled back to an earlier state, or a restore did not include all hosts; "+
			"to keep the other members' data, replace this member with 'kvd member rejoin'; "+
			"to keep this member's data, stop the other members and run 'kvd cluster recover' on this host", err)
	}
	return fmt.Errorf("%w; either the disk lost synced writes, or the data directory was replaced with an old copy; "+
		"continuing could undo acknowledged writes, so replace the member with 'kvd member rejoin', or remove it and add it again", err)
}

// Error makes the panic readable if it is not recovered.
func (r regression) Error() string { return r.err.Error() }

func (r regression) Unwrap() error { return r.err }

const logTooShort = "the cluster has committed entry %d, which this member acknowledged, but its log ends at %d"

// regressions maps the format prefixes of raft's panics about lost entries to messages for
// operators.
var regressions = []struct{ raft, words string }{
	{"tocommit(%d) is out of range", logTooShort},
	{"%x state.commit %d is out of range", "member %x has committed entry %d, but its log contains only entries %d to %d"},
}

// regressionOf returns the regression for one of raft's panics, if the format is listed in
// regressions.
func regressionOf(format string, v []any) (regression, bool) {
	for _, r := range regressions {
		if strings.HasPrefix(format, r.raft) {
			return regression{withRemedy(fmt.Errorf("%w: %s", ErrLogRegressed, fmt.Sprintf(r.words, v...)))}, true
		}
	}
	return regression{}, false
}

// catchRegression calls run and converts a regression panic into an error. Other panics propagate.
func catchRegression(run func() error) (err error) {
	defer func() {
		switch p := recover().(type) {
		case nil:
		case regression:
			err = p.err
		default:
			panic(p)
		}
	}()
	return run()
}
