package replica

import (
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
)

// A healthReport describes a member's disk and replication state to another member. It is sent in
// the RejectHint field of heartbeats and heartbeat responses. The field is free there, because raft
// reads it only in the rejection of an append. A report is therefore as fresh as the heartbeat.
// etcd ignores the field and sends zero.
//
// A follower reports on itself. The leader reports the highest latency among the voters other than
// the recipient. Bits 0 to 5 are for the flags below, bits 6 and 7 are the state of the sender's WAL, and the
// remaining bits are the WAL latency in microseconds.
type healthReport uint64

const (
	reportKnown    healthReport = 1 << iota // set in every report
	reportStalled                           // the member is installing a snapshot, or its applier or database is stuck
	reportResigned                          // the member resigned within resignedFor
	_                                       // unused
	reportBehind                            // from the leader: the recipient has not acknowledged all committed entries

	reportFlagBits = 8
)

// The states of a WAL.
const (
	walUnreported healthReport = iota << 6 // the sender runs etcd
	walWorking
	walBlocked // a write has taken an election timeout, so the others learn of a stall before any WAL is hung
	walHung

	walStateMask = walHung
)

func newHealthReport(latency time.Duration) healthReport {
	return healthReport(latency.Microseconds())<<reportFlagBits | reportKnown
}

func (r healthReport) has(flag healthReport) bool { return r&flag != 0 }

func (r healthReport) walState() healthReport { return r & walStateMask }

// isBlocked reports whether the sender's WAL is blocked or hung. It is false for etcd, which reports nothing.
func (r healthReport) isBlocked() bool { return r.walState() == walBlocked || r.walState() == walHung }

func (r healthReport) latency() time.Duration {
	return time.Duration(min(r>>reportFlagBits, healthReport(time.Hour.Microseconds()))) * time.Microsecond
}

// A voterSet has one bit for each voter, in the order of their IDs. A follower sends the set of voters that it is
// not connected to in the LogTerm field of its heartbeat responses, which raft does not read either. etcd
// sends zero, and so counts as connected unless the other side denies it.
type voterSet uint64

// peerHealth exchanges health reports with the other members. The loop owns it.
type peerHealth struct {
	*raftState
	election    time.Duration                            // the election timeout, which is also how long a report is valid
	isConnected func(id member.ID, since time.Time) bool // see Dependencies.Linked

	own          healthReport
	disconnected voterSet
	received     map[uint64]receivedReport // by sender

	// While the leader reports that this member is behind, the commit index in its heartbeats is
	// the last index that this member has acknowledged.
	acknowledged uint64
	behindSince  time.Time // when that index last advanced; zero if the member is not behind
}

type receivedReport struct {
	report       healthReport
	disconnected voterSet
	at           time.Time
	stalledAt    time.Time // when the sender last reported that it was stalled
}

// receive records the report in a message, if it is of a type that carries one.
func (p *peerHealth) receive(m *raftpb.Message) {
	fromFollower := m.GetType() == raftpb.MsgHeartbeatResp && p.core.Leading() && slices.Contains(p.core.Voters(), m.GetFrom())
	fromLeader := m.GetType() == raftpb.MsgHeartbeat && m.GetFrom() == p.core.leader
	if fromFollower || fromLeader {
		r := p.received[m.GetFrom()]
		r.report = healthReport(m.GetRejectHint())
		r.disconnected = voterSet(m.GetLogTerm())
		r.at = p.now
		if r.report.has(reportStalled) {
			r.stalledAt = p.now
		}
		p.received[m.GetFrom()] = r
	}
	switch {
	case !fromLeader:
	case !healthReport(m.GetRejectHint()).has(reportBehind):
		p.behindSince = time.Time{}
	case p.behindSince.IsZero() || m.GetCommit() != p.acknowledged:
		p.acknowledged = m.GetCommit()
		p.behindSince = p.now
	}
}

// attach adds a report to an outgoing message, if it is of a type that carries one.
func (p *peerHealth) attach(m *raftpb.Message) {
	switch m.GetType() {
	case raftpb.MsgHeartbeat:
		report := p.slowestExcept(m.GetTo()) | p.own.walState()
		if m.GetCommit() < p.core.commit {
			report |= reportBehind
		}
		m.RejectHint = new(uint64(report))
	case raftpb.MsgHeartbeatResp:
		m.RejectHint = new(uint64(p.own))
		if p.disconnected != 0 {
			m.LogTerm = new(uint64(p.disconnected))
		}
	}
}

// observeLinks updates the set of voters that this member is not connected to.
func (p *peerHealth) observeLinks() {
	p.disconnected = 0
	for _, id := range p.core.Voters() {
		if id != p.core.self && !p.isConnected(member.ID(id), p.now) {
			p.disconnected |= p.bitOf(id)
		}
	}
}

// linked reports whether neither of two followers denies that they are connected.
func (p *peerHealth) linked(a, b uint64) bool {
	return p.received[a].disconnected&p.bitOf(b) == 0 && p.received[b].disconnected&p.bitOf(a) == 0
}

func (p *peerHealth) bitOf(id uint64) voterSet {
	bit := voterSet(1)
	for _, voter := range p.core.Voters() {
		if voter < id {
			bit <<= 1
		}
	}
	return bit
}

// forget drops all reports, because their meaning depends on which member is the leader.
func (p *peerHealth) forget() { clear(p.received) }

// of returns the latest report of a member, and whether the member was heard from recently.
func (p *peerHealth) of(id uint64) (healthReport, bool) {
	if id == p.core.self {
		return p.own, true
	}
	r, ok := p.received[id]
	if !ok || p.now.Sub(r.at) > p.election {
		return 0, false
	}
	return r.report, true
}

// isQuorumBlocked reports whether this leader knows that no quorum can write, and so that no other
// leader can be elected. A voter that has not reported recently may be able to write.
func (p *peerHealth) isQuorumBlocked() bool {
	writers := 0
	for _, id := range p.core.Voters() {
		if report, _ := p.of(id); !report.isBlocked() {
			writers++
		}
	}
	return writers < p.core.Quorum()
}

// isSilent reports whether this member must send neither heartbeats nor responses to them, because its
// WAL is hung and they could prevent an election.
//
// A follower leaves that decision to the leader; see ignores. A leader that runs etcd would count every response,
// so it gets none.
func (p *peerHealth) isSilent() bool {
	switch {
	case p.own.walState() != walHung:
		return false
	case p.core.Leading():
		return !p.isQuorumBlocked()
	}
	leader, _ := p.of(p.core.leader)
	return leader.walState() == walUnreported
}

// ignores reports whether m is a response of a hung follower that must not count toward this leader's quorum.
func (p *peerHealth) ignores(m *raftpb.Message) bool {
	return m.GetType() == raftpb.MsgHeartbeatResp && healthReport(m.GetRejectHint()).walState() == walHung && !p.isQuorumBlocked()
}

// stalledWithin reports whether another member has reported within the period that it was stalled.
func (p *peerHealth) stalledWithin(id uint64, period time.Duration) bool {
	return p.now.Sub(p.received[id].stalledAt) <= period
}

// slowestExcept returns the highest latency among the voters other than id, or zero if any of their
// latencies is unknown. Only the leader receives reports from all voters.
func (p *peerHealth) slowestExcept(id uint64) (slowest healthReport) {
	for _, voter := range p.core.Voters() {
		if voter == id {
			continue
		}
		report, _ := p.of(voter)
		if !report.has(reportKnown) {
			return 0
		}
		slowest = max(slowest, newHealthReport(report.latency()))
	}
	return slowest
}

// others returns the highest latency among the other voters, or zero if it is unknown.
func (p *peerHealth) others() healthReport {
	if p.core.Leading() {
		return p.slowestExcept(p.core.self)
	}
	report, _ := p.of(p.core.leader)
	return report
}
