package replica

import (
	"slices"
	"time"

	"kvd/internal/member"
)

const (
	// A link is lossy if at least minRetransmitted segments, and at least one in lossyOneIn, were
	// retransmissions.
	minRetransmitted = 2
	lossyOneIn       = 10
)

// lossWatch detects a leader whose own network loses packets. Such a leader may keep committing
// through one follower at a time, while TCP stalls the link to another one, whose clients then wait.
// One lagging follower proves nothing about the leader. The leader is at fault if its kernel also
// retransmits heavily on the links to all other voters. The loop owns the lossWatch.
type lossWatch struct {
	core     *Core
	options  *Options
	segments func(member.ID) (sent, retransmitted int64) // see Dependencies.Segments

	awaited map[uint64]awaitedEntry // by voter

	// The counters at the start of the current window. They are read only while a voter lags.
	baseline   map[uint64]segmentCounts
	baselineAt time.Time
}

type segmentCounts struct{ sent, retransmitted int64 }

// awaitedEntry is an entry that a voter has not acknowledged, and when it was the log's last one.
type awaitedEntry struct {
	index uint64
	since time.Time
}

// reset forgets all waits, because leadership has changed.
func (w *lossWatch) reset() { w.awaited, w.baseline = map[uint64]awaitedEntry{}, nil }

// update is called on every tick of a leader. It reports whether a voter has lagged for an election
// timeout, and at least minCommitLag, while the links to all voters were lossy.
func (w *lossWatch) update(now time.Time, lastIndex uint64) bool {
	voters := w.core.Voters()
	var lag time.Duration
	w.core.Progress(func(id, match uint64) {
		if id == w.core.self || !slices.Contains(voters, id) {
			return
		}
		if match >= w.awaited[id].index {
			w.awaited[id] = awaitedEntry{lastIndex, now}
		}
		lag = max(lag, now.Sub(w.awaited[id].since))
	})
	if lag == 0 || len(voters) < 3 {
		w.baseline = nil
		return false
	}
	window, limit := now.Sub(w.baselineAt), max(w.options.Election, minCommitLag)
	if w.baseline == nil || window > 4*limit {
		w.baseline, w.baselineAt = map[uint64]segmentCounts{}, now
		for _, id := range voters {
			sent, retransmitted := w.segments(member.ID(id))
			w.baseline[id] = segmentCounts{sent, retransmitted}
		}
		return false
	}
	return min(lag, window+w.options.Heartbeat) >= limit && !slices.ContainsFunc(voters, func(id uint64) bool { return id != w.core.self && !w.lossy(id) })
}

// lossy reports whether the link to a voter has been lossy in the current window. The counters start
// again with each connection, so a link that was replaced is not lossy.
func (w *lossWatch) lossy(id uint64) bool {
	sent, retransmitted := w.segments(member.ID(id))
	sent, retransmitted = sent-w.baseline[id].sent, retransmitted-w.baseline[id].retransmitted
	return sent > 0 && retransmitted >= minRetransmitted && retransmitted*lossyOneIn >= sent
}

// successor returns the kvd voter with the longest log, or zero if there is none. It accepts old
// reports, because the loss delays them.
func (w *lossWatch) successor(reports map[uint64]receivedReport) (best uint64) {
	var bestMatch uint64
	w.core.Progress(func(id, match uint64) {
		if r := reports[id].report; r.has(reportKnown) && !r.has(reportStalled) && match > bestMatch && slices.Contains(w.core.Voters(), id) {
			best, bestMatch = id, match
		}
	})
	return best
}

// anyResigned reports whether a voter has reported that it resigned recently.
func anyResigned(reports map[uint64]receivedReport) bool {
	for _, r := range reports {
		if r.report.has(reportResigned) {
			return true
		}
	}
	return false
}
