package replica

import (
	"time"

	"go.etcd.io/raft/v3/raftpb"
)

// minThroughput, in bytes per second, is the slowest link that does not count as a failure to
// replicate.
const minThroughput = 256 << 10

// commitWatch detects a leader whose entries do not reach a quorum, as behind an MTU black hole.
// It follows the index that a quorum has acknowledged, not the commit index, which stands still
// while a new leader replicates the entries of earlier terms. The loop owns it.
type commitWatch struct {
	core    *Core
	options *Options

	largest      int    // bytes of the largest append that has not reached a quorum
	largestIndex uint64 // the last entry of that append

	replicated uint64    // Core.QuorumIndex at the last tick
	since      time.Time // since when entries have waited without that index advancing

	// settled is the value that replicated had one to two election timeouts ago. A voter that has
	// this entry is up to date. Under load, a healthy voter often lacks the very latest entries.
	settled   uint64
	sample    uint64 // the next value of settled
	sampledAt time.Time
}

// appended records entries that raft has added to the log.
func (w *commitWatch) appended(entries []*raftpb.Entry) {
	bytes := entryBytes(entries)
	if bytes >= w.largest || w.largestIndex <= w.replicated {
		w.largest = bytes
		w.largestIndex = entries[len(entries)-1].GetIndex()
	}
}

// reset forgets all waits, because leadership has changed.
func (w *commitWatch) reset(now time.Time) {
	w.since = now
	w.replicated = w.core.commit
	w.settled = w.core.commit
	w.sample = w.core.commit
}

// update is called on every tick of a leader. It returns how long entries have waited without any
// of them reaching a quorum. The result is zero until it exceeds two election timeouts plus the
// time to send the first message. Time before resumed, when the process was paused, does not count.
func (w *commitWatch) update(now, resumed time.Time) (stall time.Duration) {
	replicated := w.core.QuorumIndex()
	if replicated >= w.core.last || replicated > w.replicated {
		w.replicated = replicated
		w.since = now
	}
	if now.Sub(w.sampledAt) >= w.options.Election {
		w.settled = w.sample
		w.sample = w.replicated
		w.sampledAt = now
	}
	waited := min(now.Sub(w.since), now.Sub(resumed))
	firstMessage := min(w.largest, max(maxMessageBytes, w.options.MaxRequestBytes))
	if waited < 2*w.options.Election+time.Duration(firstMessage)*time.Second/minThroughput {
		return 0
	}
	return waited
}
