package replica

import (
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/systemd"
)

const (
	// pausedHeartbeats is the number of heartbeat intervals without a loop round after which the
	// process counts as paused.
	pausedHeartbeats = 3
	// startGrace is how long after startup a member may shorten its first election timeout. See
	// health.advanceFirstElection.
	startGrace = 5 * time.Second

	// The thresholds of Condition, in election timeouts. A database commit or the apply of one
	// entry can take seconds on a healthy member, for example after a very large deletion.
	walHungAfter      = 2
	databaseHungAfter = 10
	applyStalledAfter = 8

	// stalledAfter is the number of election timeouts without progress after which a member is unfit
	// to become the leader. stalledWaitsFor is for how many it then leaves an election to the others.
	stalledAfter    = 2
	stalledWaitsFor = 2

	// fasterBy is how many times shorter than a delay a WAL's latency must be to count as clearly faster.
	fasterBy = 10
)

// healthMonitor computes the member's Condition on every tick, and decides from it whether the member
// should fall silent or resign, and whether it may campaign. DESIGN.md describes the rules. The loop owns it.
type healthMonitor struct {
	*raftState
	options   *Options
	connected func() int // see Dependencies.Connected
	logger    *slog.Logger

	wal, database diskMonitor
	pauses        pauseMonitor
	peers         peerHealth
	commits       commitWatch
	resignation   resignation
	candidacy     lateCandidacy
	elections     electionHistory
	published     atomic.Pointer[Condition] // may be read by any goroutine

	lastRound    time.Time // when the loop last read the clock
	resumed      time.Time // when the process last resumed after a pause
	started      time.Time // when the loop first read the clock
	advanced     bool      // the first election timeout was shortened, or no longer needs to
	votingUntil  time.Time // until when a vote may still be on its way to a disk; see abstains
	applied      uint64    // the applied index at the last check
	applierSince time.Time // when the applier was last idle or made progress
}

func newHealthMonitor(s *raftState, e *environment) *healthMonitor {
	o := &e.options
	h := &healthMonitor{
		raftState: s, options: o, connected: e.deps.Connected, logger: e.logger,
		wal:      diskMonitor{interval: o.Heartbeat, hungAfter: walHungAfter * o.Election},
		database: diskMonitor{interval: o.Heartbeat, hungAfter: databaseHungAfter * o.Election},
		peers:    peerHealth{raftState: s, election: o.Election, isConnected: e.deps.Linked, received: map[uint64]receivedReport{}},
		commits:  commitWatch{core: s.core, options: o},
	}
	h.resignation = resignation{
		core: s.core, options: o, peers: &h.peers, commits: &h.commits,
		send: e.send, logger: e.logger, metrics: e.metrics,
	}
	h.published.Store(&Condition{})
	return h
}

// applierProgress is the applier's state at one tick.
type applierProgress struct {
	applied uint64
	idle    bool // the applier has no entries to apply, or is installing a snapshot
}

func (l *loop) applierProgress() applierProgress {
	applied := l.r.applied.Load()
	return applierProgress{applied, applied >= l.lastToApply || l.r.installing.Load()}
}

// installing reports whether raft has accepted a snapshot that was not installed at the last tick.
func (h *healthMonitor) installing() bool { return h.applied < h.core.snapshotIndex }

// silence drops the messages that would prevent an election, for as long as this member's WAL is hung. Raft
// then treats the member as down, and repeats what was lost afterward. Votes and acknowledgments wait for the WAL anyway.
func (h *healthMonitor) silence(messages []*raftpb.Message) []*raftpb.Message {
	if h.wal.condition.Hung == 0 {
		return messages
	}
	isSilent := h.peers.isSilent()
	return slices.DeleteFunc(messages, func(m *raftpb.Message) bool {
		isHeartbeat := m.GetType() == raftpb.MsgHeartbeat || m.GetType() == raftpb.MsgHeartbeatResp
		return isHeartbeat && isSilent || m.GetType() == raftpb.MsgApp
	})
}

// detectPause detects that the process was paused.
func (h *healthMonitor) detectPause() {
	now := h.now
	paused := now.Sub(h.lastRound)
	interval := h.options.Heartbeat
	late := !h.lastRound.IsZero() && paused > pausedHeartbeats*interval
	h.lastRound = now
	if late { // The pause may have stopped the disk writes and the applier, too.
		h.resumed = now
		h.pauses.record(now, paused)
	}
	if late && h.core.Leading() && !h.core.SingleMember() {
		h.logger.Warn("leader failed to send out heartbeat on time; the process was paused or starved of CPU",
			"heartbeat-interval", interval, "exceeded-duration", paused-interval)
	}
}

// tick updates the condition, acts on it, and advances raft's clock by one tick if appropriate.
func (h *healthMonitor) tick(p applierProgress) {
	if h.started.IsZero() {
		h.started = h.now
	}
	c := h.assess(p)
	if h.core.Leading() {
		h.resignIfImpaired(&c)
	}
	if was := h.published.Load(); *was != c {
		h.logChanges(was, &c)
		h.published.Store(new(c))
	}
	h.core.Abstain(h.abstains(&c))
	if sendsHeartbeats := h.core.Leading() && !h.peers.isSilent(); c.WAL.Hung > 0 && !sendsHeartbeats {
		return // Raft's clock stops. Otherwise a stall of shared storage could make all members give up their leader.
	}
	h.core.Tick()
	h.advanceFirstElection()
}

// assess returns the condition, except for CommitStalled, and updates the report for the peers.
func (h *healthMonitor) assess(p applierProgress) Condition {
	h.wal.update(h.now, h.resumed)
	h.database.update(h.now, h.resumed)
	if h.applierSince.IsZero() || p.applied != h.applied || p.idle {
		h.applied = p.applied
		h.applierSince = h.now
	}
	applying := min(h.now.Sub(h.applierSince), h.now.Sub(h.resumed))
	others := h.peers.others()
	c := Condition{
		WAL: h.wal.condition, Database: h.database.condition,
		PeerWALLatency: others.latency(), Starved: h.pauses.update(h.now), Resigned: h.resignation.recent(h.now),
		FrequentElections: h.elections.frequent(h.now),
	}
	c.Outlier = (c.WAL.Slow || c.WAL.Hung > 0) && others.has(reportKnown) && others.latency() <= h.wal.low/fasterBy
	if applying >= applyStalledAfter*h.options.Election {
		c.ApplyStalled = applying
	}
	_, heard := h.peers.of(h.core.leader)
	if (heard || h.notReceiving()) && !h.peers.behindSince.IsZero() && c.WAL.Hung == 0 {
		behind := min(h.now.Sub(h.peers.behindSince), h.now.Sub(h.resumed))
		if behind >= h.options.requestTimeout()+2*h.wal.high {
			c.NotReceiving = behind
		}
	}

	h.peers.observeLinks()
	h.peers.own = newHealthReport(h.wal.high) | h.walState()
	if h.installing() || max(applying, h.database.writing) >= stalledAfter*h.options.Election {
		h.peers.own |= reportStalled
	}
	if c.Resigned != "" {
		h.peers.own |= reportResigned
	}
	return c
}

func (h *healthMonitor) walState() healthReport {
	switch {
	case h.wal.condition.Hung > 0:
		return walHung
	case h.wal.writing >= h.options.Election:
		return walBlocked
	}
	return walWorking
}

// notReceiving reports whether the published condition has NotReceiving set. Once set, NotReceiving
// stays set even if heartbeats stop or the leader is lost, because the same network fault can cause
// all three.
func (h *healthMonitor) notReceiving() bool { return h.published.Load().NotReceiving > 0 }

// resignIfImpaired sets c.CommitStalled, and transfers leadership if another voter would do better.
func (h *healthMonitor) resignIfImpaired(c *Condition) {
	stall := h.commits.update(h.now, h.resumed)
	var reason ResignReason
	var to uint64
	switch {
	case h.peers.isSilent():
		h.resignation.recordSilence(h.now)
		return
	case c.WAL.Hung > 0: // No other voter could be elected.
	case c.Database.Hung > 0:
		reason = ResignHungDisk
		to = h.resignation.successor(0)
	case c.ApplyStalled > 0 || h.installing():
		reason = ResignApplyStalled
		to = h.resignation.successor(0)
	case stall > 0:
		reason = ResignCommitStalled
		to = h.resignation.successor(stall)
	}
	// If there is no successor, slow disks may explain the stall. Report it only once requests time
	// out.
	if reason == ResignCommitStalled && (to != 0 || stall >= h.options.requestTimeout()) {
		c.CommitStalled = stall
	}
	h.resignation.tick(h.now, reason, to)
}

// abstains reports whether this member must not campaign now.
func (h *healthMonitor) abstains(c *Condition) bool {
	// A vote counts only once it is durable, first at the candidate and then at the voter. If the
	// election timer ran during those two writes, members whose disks are slower than the election
	// timeout could never complete an election.
	if h.core.leader == 0 && h.wal.writing >= h.options.Heartbeat {
		h.votingUntil = h.now.Add(min(h.wal.writing+h.options.Heartbeat, 2*h.wal.hungAfter))
	}
	voting := h.core.leader == 0 && h.now.Before(h.votingUntil)

	// A stalled member may be the only one whose log is long enough to win. It therefore stops
	// abstaining if the others fail to elect a leader. It then passes its log on, and resigns.
	stalled := h.peers.own.has(reportStalled)
	leaderless := time.Duration(h.core.SilentTicks()) * h.options.Heartbeat
	othersMayWin := leaderless < stalledWaitsFor*h.options.Election
	return c.WAL.Hung > 0 || voting || stalled && othersMayWin
}

// leadershipChanged handles a change of leader, role or term.
func (h *healthMonitor) leadershipChanged() {
	h.peers.forget()
	if h.core.leader != 0 {
		h.elections.observe(h.core.term, h.now)
	}
	if h.core.Leading() || !h.notReceiving() {
		h.peers.behindSince = time.Time{}
	}
	h.resignation.leadershipChanged(h.now)
	h.commits.reset(h.now)
}

// logChanges logs each impairment when it begins and when it ends.
func (h *healthMonitor) logChanges(was, is *Condition) {
	h.logDisk("wal", was.WAL, is.WAL)
	h.logDisk("database", was.Database, is.Database)
	switch {
	case was.ApplyStalled == 0 && is.ApplyStalled > 0 && h.database.writing >= h.options.Election:
		h.logger.Error("the disk is not responding; committed entries cannot be applied until the database write completes",
			systemd.Message(systemd.MessageDisk), slog.Uint64("applied-index", h.applied), slog.Duration("waited", is.ApplyStalled))
	case was.ApplyStalled == 0 && is.ApplyStalled > 0:
		h.logger.Error("applying committed entries is taking a long time, possibly because of a very large deletion or transaction",
			slog.Uint64("applied-index", h.applied), slog.Duration("waited", is.ApplyStalled))
	case was.ApplyStalled > 0 && is.ApplyStalled == 0:
		h.logger.Info("applying committed entries has resumed")
	}
	switch {
	case !was.Starved && is.Starved:
		h.logger.Warn("this member is starved of CPU; check the host's load and the CPU quota of the service")
	case was.Starved && !is.Starved:
		h.logger.Info("this member is no longer starved of CPU")
	}
	if was.NotReceiving == 0 && is.NotReceiving > 0 {
		h.logger.Warn("this member is behind the leader and is not catching up; "+
			"unless it is receiving a snapshot, check the network for packet loss or a wrong MTU",
			slog.Uint64("commit-index", h.core.commit), slog.Duration("waited", is.NotReceiving))
	}
	if was.CommitStalled == 0 && is.CommitStalled > 0 {
		h.logger.Error("the leader cannot commit entries; check the other members' disks, and the network for packet loss or a wrong MTU",
			slog.Uint64("commit-index", h.core.commit), slog.Duration("waited", is.CommitStalled))
	}
}

func (h *healthMonitor) logDisk(file string, was, is DiskCondition) {
	switch {
	case was.Hung == 0 && is.Hung > 0:
		h.logger.Error("the disk is not responding; check the device and the kernel log", systemd.Message(systemd.MessageDisk),
			slog.String("file", file), slog.Duration("waited", is.Hung))
	case was.Hung > 0 && is.Hung == 0:
		h.logger.Info("the disk is responding again", "file", file)
	}
	switch {
	case !was.Slow && is.Slow:
		h.logger.Warn("the disk is slow; check the device and other workloads that use it", "file", file, "median-latency", is.Latency)
	case was.Slow && !is.Slow:
		h.logger.Info("the disk is no longer slow", "file", file)
	}
}

// advanceFirstElection shortens the first election timeout after startup, once other members are connected. It
// leaves two ticks, in which an existing leader can send a heartbeat.
func (h *healthMonitor) advanceFirstElection() {
	switch {
	case h.advanced:
	case !h.options.AdvanceTicks, h.core.leader != 0, h.now.Sub(h.started) > startGrace:
		h.advanced = true
	case h.connected() > 1:
		h.advanced = true
		for range int(h.options.Election/h.options.Heartbeat) - 2 {
			h.core.Tick()
		}
	}
}

const (
	// A member is starved of CPU once it has been paused for half of pauseWindow, and until that
	// share falls to a quarter. It takes minPauses pauses, so that a single one, such as the
	// migration of a virtual machine, does not count.
	pauseWindow = 10 * time.Second
	minPauses   = 5
)

// pauseMonitor detects a process that is repeatedly paused, for example by a CPU quota. The loop
// owns it.
type pauseMonitor struct {
	pauses  []pause // those that ended within pauseWindow, oldest first
	starved bool
}

type pause struct {
	ended time.Time
	took  time.Duration
}

func (p *pauseMonitor) record(ended time.Time, took time.Duration) {
	p.pauses = append(p.pauses, pause{ended, took})
}

// update reports whether the member is starved of CPU.
func (p *pauseMonitor) update(now time.Time) bool {
	p.pauses = slices.DeleteFunc(p.pauses, func(old pause) bool { return now.Sub(old.ended) > pauseWindow })
	var total time.Duration
	for _, recent := range p.pauses {
		total += recent.took
	}
	becomesStarved := len(p.pauses) >= minPauses && total >= pauseWindow/2
	staysStarved := p.starved && total > pauseWindow/4
	p.starved = becomesStarved || staysStarved
	return p.starved
}

// Elections are frequent if frequentElections of them succeed within electionWindow. A rolling
// restart of five members causes fewer.
const (
	frequentElections = 6
	electionWindow    = 5 * time.Minute
)

// electionHistory remembers when this member learned of the latest leaders. The loop owns it.
type electionHistory struct {
	term  uint64                       // of the latest leader; 0 until there is one
	times [frequentElections]time.Time // oldest first
}

// observe records that a term has a leader. The first leader after startup does not count as an
// election.
func (e *electionHistory) observe(term uint64, now time.Time) {
	if e.term != 0 && term != e.term {
		copy(e.times[:], e.times[1:])
		e.times[frequentElections-1] = now
	}
	e.term = term
}

func (e *electionHistory) frequent(now time.Time) bool { return now.Sub(e.times[0]) < electionWindow }
