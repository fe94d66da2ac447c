package doctor

import (
	"cmp"
	"fmt"

	"kvd/internal/health/symptom"
	"kvd/internal/state/quorum"
)

// This file checks for members that respond, but write or deliver events slowly or not at all.

const (
	inspectDisk   = "on the member's host, check the disk (`iostat -x 1`, `journalctl -k`) and which other processes use it"
	exitsWhenFull = "The member exits when a write fails. Do not delete files from its data or WAL directory"
	testMTU       = "`ping -M do -s 1472 HOST` tests 1500 bytes"
	inspectPath   = "check the network between its host and the other members for a wrong MTU (" + testMTU + ") " +
		"and for packet loss in one direction: heartbeats are small, and may pass where log entries do not"
)

// remedyForWriteBlocker returns the remedy for a symptom that keeps a member from writing.
func remedyForWriteBlocker(kind symptom.Kind) string {
	switch kind {
	case symptom.ApplyStalled, notApplying:
		return "if the member is applying a very large deletion or transaction, " +
			"wait for it to finish. Otherwise, " + inspectDisk + "; `journalctl -u kvd` has details"
	case symptom.CommitStalled:
		return inspectPath
	case symptom.NotReceiving:
		return "check `journalctl -u kvd` on its host: the member may be receiving a snapshot, " +
			"or lack the disk space for one. Otherwise, " + inspectPath
	default:
		return inspectDisk + ". Also check whether the file system is frozen or the volume is detached. " +
			"The member recovers when the write completes"
	}
}

func (e *examination) checkDisks(r *report) {
	for _, m := range e.Members {
		for _, s := range m.Symptoms() {
			var severity Severity
			var remedy string
			switch s.Kind {
			case symptom.WALHung, symptom.DatabaseHung:
				severity = Problem
				remedy = remedyForWriteBlocker(s.Kind)
			case symptom.WALOutlier:
				severity = Problem
				remedy = inspectDisk + ". The member still counts toward quorum, but its own clients wait for this disk"
			case symptom.DiskSpaceLow:
				severity = Problem
				remedy = "enlarge the volume or delete other files from it (`df -h`). " + exitsWhenFull
			case symptom.InodesLow:
				severity = Problem
				remedy = "enlarge the volume or delete other files from it (`df -i`). " + exitsWhenFull
			case symptom.WALSlow, symptom.DatabaseSlow:
				severity = Warning
				remedy = inspectDisk + ". Use faster disks, or put wal-dir on a dedicated disk"
			case symptom.ResignedHungDisk:
				severity = Warning
				remedy = inspectDisk + ". This finding clears five minutes after the event"
			default:
				continue
			}
			if m == e.Leader() && (s.Kind == symptom.WALOutlier || s.Kind == symptom.WALSlow) {
				remedy += ". The member is the leader" + e.adviseMoveLeader()
			}
			r.add(severity, m.Label()+": "+s.Text, remedy).about(m).dueTo(cause{"disks", m.GetID()})
		}
	}
	r.passIfEmpty("no member reports a hung, slow or nearly full disk")
}

// adviseMoveLeader returns a further sentence for the remedy of a slow leader. It returns "" unless a voter
// whose WAL is not slow reports connections to all members that are up. It never names a tie-breaker.
func (c *Cluster) adviseMoveLeader() string {
	candidates := c.filter(func(m *Member) bool {
		// etcd has no leader priority.
		mayBeTieBreaker := m.metrics == nil || m.isKvd() && m.metrics.priority == 0
		return m.isWriter() && !m.Symptoms().Has(symptom.WALSlow, symptom.WALOutlier) && !mayBeTieBreaker
	})
	byProgress := func(a, b *Member) int { return cmp.Compare(a.Status.GetRaftIndex(), b.Status.GetRaftIndex()) }
	to, reachesAll := quorum.Successor(candidates, c.up(), linked, byProgress)
	if !reachesAll {
		return ""
	}
	return fmt.Sprintf(". On its host, run `kvctl move-leader %x` to transfer leadership to %s, "+
		"which reaches all other members", to.GetID(), to.Label())
}

// checkCPU reports all starved members in one finding, because the symptom's text is always the same.
func (e *examination) checkCPU(r *report) {
	starved := e.withSymptom(symptom.CPUStarved)
	if len(starved) == 0 {
		return
	}
	s, _ := starved[0].symptom(symptom.CPUStarved)
	r.add(Warning, Names(starved)+": "+s.Text,
		"on each affected host, check the load and the steal time (`top`), "+
			"and the service's CPU quota (`systemctl show kvd -p CPUQuotaPerSecUSec`)")
}

func (e *examination) checkReplication(r *report) {
	for _, m := range e.Members {
		for _, s := range m.Symptoms() {
			severity, remedy := Problem, ""
			switch s.Kind {
			case symptom.ApplyStalled, notApplying, symptom.CommitStalled:
				remedy = remedyForWriteBlocker(s.Kind)
			case symptom.ResignedApplyStalled:
				severity = Warning
				remedy = "run `journalctl -u kvd` on the member's host to see which operation was slow. " +
					"This finding clears five minutes after the event"
			case symptom.ResignedCommitStalled:
				severity = Warning
				remedy = inspectPath + ". This finding clears five minutes after the event"
			case symptom.SnapshotsFail: // The receiver has its own finding, whose severity depends on its role.
				severity = Warning
				remedy = "on the receiver's host, check `journalctl -u kvd` and the free disk space. " +
					"A proxy between the members must allow large and long requests"
			case symptom.NotReceiving:
				remedy = remedyForWriteBlocker(s.Kind)
				if !m.isKvd() { // etcd does not report a hung disk, which has the same effect.
					remedy += ". Also, " + inspectDisk
				}
			default:
				continue
			}
			// expected while a learner loads its first snapshot
			if m.GetIsLearner() && (s.Kind == symptom.NotReceiving || s.Kind == notApplying) {
				severity = Warning
			}
			r.add(severity, m.Label()+": "+s.Text, remedy).about(m).dueTo(e.causeOfStall(m, s.Kind))
		}
	}
}

// checkWatches reports watchers that stay unsynced. It has no passing finding, because etcd and older
// versions of kvd do not report the symptom.
func (e *examination) checkWatches(r *report) {
	for _, m := range e.Members {
		if s, found := m.symptom(symptom.WatchersLag); found {
			r.add(Warning, m.Label()+": "+s.Text,
				"check the CPU load on the member's host (`top`). If it is low, look for a client that reads its events too slowly: "+
					"`kvctl top --users --cluster` shows which users have watches").about(m)
		}
	}
}

// checkAuditLog reports lost audit records. It has no passing finding, because the audit log may be off.
func (e *examination) checkAuditLog(r *report) {
	for _, m := range e.Members {
		if s, found := m.symptom(symptom.AuditRecordsLost); found {
			r.add(Warning, m.Label()+": "+s.Text,
				"the log output stalled or failed; check journald, the log collector, or the disk of the log file").about(m)
		}
	}
}
