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
	loop         *loop
	lastLook     time.Time // when the loop last read the clock
	begun        time.Time // when the loop first read the clock
	advanced     bool      // the election clock has been put forward, or need not be
	appendSince  time.Time // since when the appender owes an answer; zero: it owes none
	applied      uint64    // the applied index at the last check
	applierSince time.Time // since when the applier has not moved although it has work
	muted        bool      // the disk or the applier does not answer, and the log says so
	busy         bool      // it is the applier, which does not wait for the disk to take its rows
	uncertain    bool      // this member must ask whether it still leads
	asking       bool
}

// noticePause detects that the process stood still.
func (h *health) noticePause() {
	now := h.loop.now
	paused, interval := now.Sub(h.lastLook), h.loop.r.options.Heartbeat
	late := !h.lastLook.IsZero() && paused > pausedHeartbeats*interval
	h.lastLook = now
	if late { // the disk and the applier may have stood still, too
		h.applierSince = now
		if !h.appendSince.IsZero() {
			h.appendSince = now
		}
	}
	if late && h.loop.core.Leading() && !h.loop.core.Alone() {
		h.uncertain = true
		h.loop.r.log.Warn("leader failed to send out heartbeat on time; the process stood still or got no processor",
			"heartbeat-interval", interval, "exceeded-duration", paused-interval)
	}
	h.confirm()
}

// confirm asks the other members, by a read round, whether this member still leads.
func (h *health) confirm() {
	l := h.loop
	if !h.uncertain || h.asking {
		return
	}
	h.asking = true
	l.reads.join(waiting[struct{}]{func(_ struct{}, err error) {
		h.asking = false
		if err == nil {
			h.uncertain = false
			l.renewals.retryParked(math.MaxUint64)
		}
	}, l.now.Add(l.r.options.requestTimeout())})
}

func (h *health) appends() {
	if h.appendSince.IsZero() {
		h.appendSince = h.loop.now
	}
}

func (h *health) wrote() {
	h.appendSince = time.Time{}
	if h.loop.appending > 0 {
		h.appendSince = h.loop.now
	}
}

// stalled returns how long the log's disk has owed an answer, or a quarter of how long
// the applier has had work without moving, whichever is longer.
func (h *health) stalled() time.Duration {
	l := h.loop
	var stalled time.Duration
	if !h.appendSince.IsZero() {
		stalled = l.now.Sub(h.appendSince)
	}
	applied := l.r.applied.Load()
	if h.applierSince.IsZero() || applied != h.applied || applied >= l.lastToApply || l.r.installing.Load() {
		h.applied, h.applierSince = applied, l.now
	}
	return max(stalled, l.now.Sub(h.applierSince)/4)
}

// tick passes one heartbeat interval on to raft.
func (h *health) tick() {
	l := h.loop
	if h.begun.IsZero() {
		h.begun = l.now
	}
	limit := 2 * l.r.options.Election
	stalled := h.stalled() >= limit
	if stalled != h.muted {
		h.muted = stalled
		h.report(limit)
	}
	if stalled && !l.core.Leading() {
		return // without ticks this member does not stand for election
	}
	l.core.Tick()
	h.advance()
}

// report logs that the member has been stalled for the time of limit, and by what, or that this
// has ended.
func (h *health) report(limit time.Duration) {
	l := h.loop
	switch {
	case !h.muted && h.busy:
		l.r.log.Info("the log is applied again")
	case !h.muted:
		l.r.log.Info("the disk answers again")
	case !h.appendSince.IsZero() && l.now.Sub(h.appendSince) >= limit, !l.r.flusher.hasRoom():
		h.busy = false
		l.r.log.Error("the disk does not answer; this member does not lead until it does", sd.Message(sd.MessageDisk), slog.Duration("waited", limit))
	default:
		h.busy = true
		l.r.log.Error("applying the log takes long, as for a very large deletion or transaction; this member does not lead until it is done",
			slog.Uint64("applied-index", h.applied), slog.Duration("waited", l.now.Sub(h.applierSince)))
	}
}

// advance puts the election clock forward once, when the other members turn out to be up:
// a leader among them has had time to say so.
func (h *health) advance() {
	l := h.loop
	switch {
	case h.advanced:
	case !l.r.options.AdvanceTicks, l.core.leader != 0, l.now.Sub(h.begun) > startGrace:
		h.advanced = true
	case l.r.deps.Connected() > 1:
		h.advanced = true
		for range int(l.r.options.Election/l.r.options.Heartbeat) - 2 {
			l.core.Tick()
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
