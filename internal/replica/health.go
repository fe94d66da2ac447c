package replica

import (
	"log/slog"
	"math"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/sd"
)

const (
	// pausedHeartbeats intervals without a round of the loop put a leader in doubt: the
	// process stood still, and another member may lead by now.
	pausedHeartbeats = 3
	// startGrace is how long a member that has just started checks whether the others are
	// up, so that it need not wait for a whole election timeout.
	startGrace = 5 * time.Second
)

// health checks whether this member is fit to lead. A leader whose disk does not answer
// could otherwise send heartbeats for ever, and a leader whose process stood still may
// have been deposed without knowing it. The loop owns it.
type health struct {
	*raftState
	options   *Options
	connected func() int // see Dependencies.Connected
	log       *slog.Logger

	lastRound    time.Time // when the loop last read the clock
	begun        time.Time // when the loop first read the clock
	advanced     bool      // the election clock has been put forward, or need not be
	appendSince  time.Time // since when the appender owes an answer; zero: it owes none
	applied      uint64    // the applied index at the last check
	applierSince time.Time // since when the applier has not moved although it has work
	muted        bool      // the disk or the applier does not answer, and the log says so
	busy         bool      // it is the applier, which does not wait for the disk to take its rows
}

// applierProgress is how far the applier has got.
type applierProgress struct {
	applied uint64
	idle    bool        // it has no entries to apply, or installs a snapshot
	hasRoom func() bool // see flusher.hasRoom
}

func (l *loop) applierProgress() applierProgress {
	applied := l.r.applied.Load()
	return applierProgress{applied, applied >= l.lastToApply || l.r.installing.Load(), l.r.flusher.hasRoom}
}

// noticePause detects that the process stood still.
func (h *health) noticePause() {
	now := h.now
	paused, interval := now.Sub(h.lastRound), h.options.Heartbeat
	late := !h.lastRound.IsZero() && paused > pausedHeartbeats*interval
	h.lastRound = now
	if late { // the disk and the applier may have stood still, too
		h.applierSince = now
		if !h.appendSince.IsZero() {
			h.appendSince = now
		}
	}
	if late && h.core.Leading() && !h.core.Alone() {
		h.uncertain = true
		h.log.Warn("leader failed to send out heartbeat on time; the process stood still or got no processor",
			"heartbeat-interval", interval, "exceeded-duration", paused-interval)
	}
}

// noticePause has a leader that stood still ask the other members, by a read round, whether it
// still leads.
func (l *loop) noticePause() {
	if l.health.noticePause(); !l.uncertain || l.confirming {
		return
	}
	l.confirming = true
	l.reads.join(waiting[struct{}]{func(_ struct{}, err error) {
		l.confirming = false
		if err == nil {
			l.uncertain = false
			l.renewals.retryParked(math.MaxUint64)
		}
	}, l.now.Add(l.r.options.requestTimeout())})
}

func (h *health) appendSent() {
	if h.appendSince.IsZero() {
		h.appendSince = h.now
	}
}

// appendAnswered records an answer of the appender, after which it owes so many more.
func (h *health) appendAnswered(owed int) {
	h.appendSince = time.Time{}
	if owed > 0 {
		h.appendSince = h.now
	}
}

// stalled returns how long the log's disk has owed an answer, or a quarter of how long
// the applier has had work without moving, whichever is longer.
func (h *health) stalled(p applierProgress) time.Duration {
	var stalled time.Duration
	if !h.appendSince.IsZero() {
		stalled = h.now.Sub(h.appendSince)
	}
	if h.applierSince.IsZero() || p.applied != h.applied || p.idle {
		h.applied, h.applierSince = p.applied, h.now
	}
	return max(stalled, h.now.Sub(h.applierSince)/4)
}

// tick passes one heartbeat interval on to raft.
func (h *health) tick(p applierProgress) {
	if h.begun.IsZero() {
		h.begun = h.now
	}
	limit := 2 * h.options.Election
	stalled := h.stalled(p) >= limit
	if stalled != h.muted {
		h.muted = stalled
		h.report(limit, p.hasRoom())
	}
	if stalled && !h.core.Leading() {
		return // without ticks this member does not stand for election
	}
	h.core.Tick()
	h.advance()
}

// report logs that the member has been stalled for the time of limit, and by what, or that this
// has ended.
func (h *health) report(limit time.Duration, flusherHasRoom bool) {
	switch {
	case !h.muted && h.busy:
		h.log.Info("the log is applied again")
	case !h.muted:
		h.log.Info("the disk answers again")
	case !h.appendSince.IsZero() && h.now.Sub(h.appendSince) >= limit, !flusherHasRoom:
		h.busy = false
		h.log.Error("the disk does not answer; this member does not lead until it does", sd.Message(sd.MessageDisk), slog.Duration("waited", limit))
	default:
		h.busy = true
		h.log.Error("applying the log takes long, as for a very large deletion or transaction; this member does not lead until it is done",
			slog.Uint64("applied-index", h.applied), slog.Duration("waited", h.now.Sub(h.applierSince)))
	}
}

// advance puts the election clock forward once, when the other members turn out to be up:
// a leader among them has had time to say so.
func (h *health) advance() {
	switch {
	case h.advanced:
	case !h.options.AdvanceTicks, h.core.leader != 0, h.now.Sub(h.begun) > startGrace:
		h.advanced = true
	case h.connected() > 1:
		h.advanced = true
		for range int(h.options.Election/h.options.Heartbeat) - 2 {
			h.core.Tick()
		}
	}
}

// withoutLeaderMessages drops the messages that keep the others from electing a new
// leader, while this member's disk does not answer. Raft then steps down for lack of a
// quorum.
func (h *health) withoutLeaderMessages(send []*raftpb.Message) []*raftpb.Message {
	if !h.muted {
		return send
	}
	kept := send[:0:0]
	for _, m := range send {
		switch m.GetType() {
		case raftpb.MsgHeartbeat, raftpb.MsgApp, raftpb.MsgSnap:
		default:
			kept = append(kept, m)
		}
	}
	return kept
}
