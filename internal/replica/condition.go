package replica

import (
	"time"

	"kvd/internal/health"
)

// Condition describes what impairs a member that is running. The zero value
// describes a healthy member. The loop publishes it once per heartbeat interval.
type Condition struct {
	// WAL and Database describe the writes to the WAL and to the database.
	WAL, Database DiskCondition
	// PeerWALLatency is the highest WAL latency among the other voters. It is
	// zero if there is no other voter, or if their latency is not known.
	PeerWALLatency time.Duration
	// Outlier reports that the WAL is slow or hung while the other voters' WALs are at least ten
	// times as fast. Clients are then better served by another member.
	Outlier bool
	// ApplyStalled is how long committed entries have waited without any of them being applied. It
	// is zero until the wait exceeds eight election timeouts.
	ApplyStalled time.Duration
	// CommitStalled is how long this member, as the leader, has failed to commit any of its pending
	// entries. It is zero while disk latency and entry size can explain the wait.
	CommitStalled time.Duration
	// NotReceiving is how long this member, as a follower, has been behind the leader without
	// acknowledging an entry. It is zero until the wait exceeds the request timeout.
	NotReceiving time.Duration
	// Starved reports that the process is repeatedly paused; see pauseMonitor.
	Starved bool
	// Resigned is why this member gave up leadership within the last five
	// minutes. It is empty if it did not.
	Resigned ResignReason
	// FrequentElections reports that leaders have changed repeatedly; see electionHistory.
	FrequentElections bool
}

// DiskCondition describes the durable writes to the WAL or to the database.
type DiskCondition struct {
	// Latency is the median duration of the writes of the last ten seconds,
	// including the write in progress. It is zero if there were none.
	Latency time.Duration
	// Slow reports that Latency has been above 100 ms for several seconds, and has not
	// fallen to 75 ms since.
	Slow bool
	// Hung is how long the write in progress has taken so far, once that exceeds
	// two election timeouts for the WAL, or ten for the database. Otherwise it
	// is zero. If the previous writes came close to that limit or exceeded it, the limit is raised,
	// at most to twice its value.
	Hung time.Duration
}

// ResignReason is why a leader gave up leadership. Its values are metric labels.
type ResignReason string

// The reasons for which a leader resigns.
const (
	ResignHungDisk      ResignReason = "hung-disk"
	ResignApplyStalled  ResignReason = "apply-stalled"
	ResignCommitStalled ResignReason = "commit-stalled"
)

// Problems returns the condition as problems. It is empty for a healthy member.
func (c Condition) Problems() (all health.Problems) {
	add := func(code health.Code, args ...any) { all = append(all, health.New(code, args...)) }
	stall := func(code health.Code, since time.Duration) {
		if since > 0 {
			add(code, "duration", max(since.Round(time.Second), time.Second))
		}
	}
	stall(health.WALHung, c.WAL.Hung)
	stall(health.DatabaseHung, c.Database.Hung)
	stall(health.ApplyStalled, c.ApplyStalled)
	stall(health.CommitStalled, c.CommitStalled)
	stall(health.NotReceiving, c.NotReceiving)
	switch latency := c.WAL.Latency.Round(time.Millisecond); {
	case !c.WAL.Slow || c.WAL.Hung > 0:
	case c.Outlier:
		add(health.WALOutlier, "latency", latency)
	default:
		add(health.WALSlow, "latency", latency)
	}
	if c.Database.Slow && c.Database.Hung == 0 {
		add(health.DatabaseSlow, "latency", c.Database.Latency.Round(time.Millisecond))
	}
	if c.Starved {
		add(health.CPUStarved)
	}
	switch c.Resigned {
	case ResignCommitStalled:
		add(health.ResignedCommitStalled)
	case ResignHungDisk:
		add(health.ResignedHungDisk)
	case ResignApplyStalled:
		add(health.ResignedApplyStalled)
	}
	if c.FrequentElections {
		add(health.FrequentElections, "changes", frequentElections, "minutes", electionWindow.Minutes())
	}
	return all
}
