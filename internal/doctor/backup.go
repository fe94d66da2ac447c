package doctor

import (
	"fmt"
	"time"

	"github.com/dustin/go-humanize"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
)

const (
	// maxBackupAge is the age at which a backup counts as stalled. The leader uploads every five
	// seconds.
	maxBackupAge = time.Minute
	// maxVerificationAge is the age at which a verification counts as overdue. The leader verifies
	// the backup every night.
	maxVerificationAge = 48 * time.Hour
	// maxSnapshotFailures is the number of consecutive failed snapshot uploads that is reported.
	maxSnapshotFailures = 3
	// recentFault is how long doctor keeps reporting a fault that the leader has repaired.
	recentFault = 24 * time.Hour
)

// describeFault describes a kind of fault. The result follows the target's name in a sentence.
func describeFault(kind string) string {
	switch kind {
	case "wiped":
		return "was emptied"
	case "snapshot-missing":
		return "is missing its snapshot"
	case "gap":
		return "is missing a backup segment"
	case "second-writer":
		return "is also being written by a copy of this cluster"
	}
	return "has the fault " + kind
}

// DescribeBackup returns the severity of a backup's state and a description of it. The description
// begins in capitals if the backup needs attention.
func DescribeBackup(b health.Backup, now time.Time) (Severity, string) {
	ago := func(t time.Time) string { return humanize.RelTime(t, now, "ago", "from now") }
	switch {
	case b.Fault != "":
		return Problem, fmt.Sprintf("FAULT, %s %s; see the leader's journal", b.Target, describeFault(b.Fault))
	case b.Last.IsZero():
		severity := Warning // the leader may have only just started the backup
		if b.HasFailed {
			severity = Problem
		}
		return severity, "NO UPLOAD yet, this leader has not confirmed a restorable backup in " + b.Target
	case now.Sub(b.Last) > maxBackupAge:
		return Problem, fmt.Sprintf("STALLED, last upload to %s was %s; see the leader's journal", b.Target, ago(b.Last))
	case b.Broken:
		return Problem, fmt.Sprintf(
			"VERIFICATION FAILED, a test restore of %s did not reproduce the cluster's data; see the leader's journal",
			b.Target)
	case b.SnapshotFailures >= maxSnapshotFailures:
		return Problem, fmt.Sprintf("SNAPSHOTS FAIL, the last %d did not reach %s; see the leader's journal", b.SnapshotFailures, b.Target)
	case !b.Verifies:
		return OK, "up to date, " + b.Target
	case b.Verified.IsZero() && b.HasFailed: // a verification that cannot run counts as a failure
		return Warning, fmt.Sprintf("NOT VERIFIED yet, %s; see the leader's journal for the failure", b.Target)
	case b.Verified.IsZero():
		return OK, "up to date, not verified yet, " + b.Target
	case now.Sub(b.Verified) > maxVerificationAge:
		return Warning, fmt.Sprintf("NOT VERIFIED recently, last verified %s, %s; see the leader's journal", ago(b.Verified), b.Target)
	}
	return OK, fmt.Sprintf("up to date, last verified %s, %s", ago(b.Verified), b.Target)
}

func (e *examination) checkBackup(r *report) {
	if !e.BackupsKnown() {
		return
	}
	leader := e.Leader()
	if len(e.Backups()) == 0 {
		run := remedy.Command("kvd backup run")
		advice := remedy.New("set ", remedy.Option("backup"), " on every member, unless you back up with snapshots or ", run)
		if !leader.isKvd() {
			advice = remedy.New("the leader runs etcd, which has no continuous backup; run ", run,
				" next to the cluster, unless you back up with snapshots")
		}
		r.add(Note, "the leader has no continuous backup configured", advice)
		return
	}
	for _, b := range e.Backups() {
		severity, text := DescribeBackup(b, e.At)
		fault, found := e.lastFault(b.Target)
		listed := remedy.New(remedy.Command("kvd backup list TARGET"), " shows what can be restored")
		logged := remedy.New("the host of ", leader.Label(), ", ", remedy.Warnings(), " shows the cause")
		switch {
		case b.Fault == "second-writer":
			r.add(severity, text, "stop the copy, or give it its own backup target; ", listed, ", and which cluster wrote it")
		case severity == Warning && !b.Last.IsZero(): // up to date, but not verified
			r.add(severity, text, "expired backups are not removed until a verification succeeds", then, "On ", logged,
				then, "Fix it, or set backup-verify = false and run ", remedy.Command("kvd backup verify TARGET"), " on another host")
		case severity != OK:
			r.add(severity, text, "on ", logged, "; ", listed)
		case e.At.Sub(found) < recentFault:
			r.add(Warning, fmt.Sprintf("%s %s (detected %s); the leader has repaired the backup, and it is up to date",
				b.Target, describeFault(fault), humanize.RelTime(found, e.At, "ago", "from now")),
				"find out what modifies or deletes objects at the target, such as a bucket lifecycle rule; ", listed)
		default:
			r.add(OK, text)
		}
	}
}
