package replica

import (
	"fmt"
	"time"

	"kvd/internal/doctor/symptom"
)

// Symptoms describes the condition for operators. It is empty for a healthy member.
func (c Condition) Symptoms() (all symptom.List) {
	add := func(kind symptom.Kind, format string, args ...any) {
		all = append(all, symptom.Symptom{Kind: kind, Text: fmt.Sprintf(format, args...)})
	}
	stall := func(kind symptom.Kind, what string, since time.Duration) {
		if since > 0 {
			add(kind, "%s for %s", what, max(since.Round(time.Second), time.Second))
		}
	}
	stall(symptom.WALHung, "a write to the WAL has been hanging", c.WAL.Hung)
	stall(symptom.DatabaseHung, "a write to the database has been hanging", c.Database.Hung)
	stall(symptom.ApplyStalled, "no committed entry has been applied", c.ApplyStalled)
	stall(symptom.CommitStalled, "it is the leader and has committed none of the waiting entries", c.CommitStalled)
	stall(symptom.NotReceiving, "it is behind the leader, and replication has made no progress", c.NotReceiving)
	switch latency := c.WAL.Latency.Round(time.Millisecond); {
	case !c.WAL.Slow || c.WAL.Hung > 0:
	case c.Outlier:
		add(symptom.WALOutlier, "slow disk: WAL writes take %s, at least ten times as long as on the other voters", latency)
	default:
		add(symptom.WALSlow, "slow disk: WAL writes take %s", latency)
	}
	if c.Database.Slow && c.Database.Hung == 0 {
		add(symptom.DatabaseSlow, "slow disk: database writes take %s", c.Database.Latency.Round(time.Millisecond))
	}
	if c.Starved {
		add(symptom.CPUStarved, "starved of CPU: the process is paused much of the time")
	}
	const resigned = "it recently gave up leadership because "
	switch c.Resigned {
	case ResignCommitStalled:
		add(symptom.ResignedCommitStalled, resigned+"it could not commit, which points to the network")
	case ResignHungDisk:
		add(symptom.ResignedHungDisk, resigned+"its disk hung")
	case ResignSlowDisk:
		add(symptom.ResignedSlowDisk, resigned+"its disk was slow")
	case ResignApplyStalled:
		add(symptom.ResignedApplyStalled, resigned+"applying entries had stalled")
	}
	if c.FrequentElections {
		add(symptom.FrequentElections, "it has seen at least %d leader changes within %.0f minutes", frequentElections,
			electionWindow.Minutes())
	}
	return all
}
