package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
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

// Backup is the state of the continuous backup at one target: how recent it is, and whether it can
// be restored.
type Backup struct {
	Target   string    `json:"target"`
	Last     time.Time `json:"last,omitzero"`    // when the backup was last up to date; zero if never under this leader
	Newest   time.Time `json:"-"`                // latest point in time that a restore accepts; zero if unknown
	Verified time.Time `json:"proven,omitzero"`  // latest point in time verified by a test restore; zero if none
	Broken   bool      `json:"broken,omitempty"` // the latest verification failed
	Fault    string    `json:"fault,omitempty"`  // the "kind" label of kvd_backup_fault, if a fault is active

	SnapshotFailures int `json:"snapshot_failures,omitempty"` // consecutive failed snapshot uploads

	verifies  bool // verification is enabled on the leader
	failures  bool // an upload or a verification has failed
	lastFault string
	lastFound time.Time
}

// addBackupSample records a kvd_backup_* sample in the Backup for its target. It ignores other
// samples.
func addBackupSample(all []Backup, s sample) []Backup {
	name, ours := strings.CutPrefix(s.name, "kvd_backup_")
	target, labelled := s.labels["target"]
	if !ours || !labelled {
		return all
	}
	at := slices.IndexFunc(all, func(b Backup) bool { return b.Target == target })
	if at < 0 {
		at = len(all)
		all = append(all, Backup{Target: target})
	}
	switch b := &all[at]; name {
	case "last_timestamp_seconds":
		b.Last = timeOf(s.value)
	case "newest_timestamp_seconds":
		b.Newest = timeOf(s.value)
	case "proven_timestamp_seconds":
		b.Verified = timeOf(s.value)
		b.verifies = true
	case "broken":
		b.Broken = s.value != 0
	case "failures_total":
		b.failures = b.failures || s.value > 0
	case "snapshot_consecutive_failures":
		b.SnapshotFailures = int(s.value)
	case "fault":
		if s.value != 0 {
			b.Fault = s.labels["kind"]
		}
	case "last_fault_timestamp_seconds":
		if found := timeOf(s.value); found.After(b.lastFound) {
			b.lastFault = s.labels["kind"]
			b.lastFound = found
		}
	}
	return all
}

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

// Describe returns the severity of the backup's state and a description of it. The description
// begins in capitals if the backup needs attention.
func (b Backup) Describe(now time.Time) (Severity, string) {
	ago := func(t time.Time) string { return humanize.RelTime(t, now, "ago", "from now") }
	switch {
	case b.Fault != "":
		return Problem, fmt.Sprintf("FAULT, %s %s; see the leader's journal", b.Target, describeFault(b.Fault))
	case b.Last.IsZero():
		severity := Warning // the leader may have only just started the backup
		if b.failures {
			severity = Problem
		}
		return severity, "NO BACKUP yet, this leader has not uploaded a restorable backup to " + b.Target
	case now.Sub(b.Last) > maxBackupAge:
		return Problem, fmt.Sprintf("STALLED, last upload to %s was %s; see the leader's journal", b.Target, ago(b.Last))
	case b.Broken:
		return Problem, fmt.Sprintf(
			"VERIFICATION FAILED, a test restore of %s did not reproduce the cluster's data; see the leader's journal",
			b.Target)
	case b.SnapshotFailures >= maxSnapshotFailures:
		return Problem, fmt.Sprintf("SNAPSHOTS FAIL, the last %d did not reach %s; see the leader's journal", b.SnapshotFailures, b.Target)
	case !b.verifies:
		return OK, "up to date, " + b.Target
	case b.Verified.IsZero() && b.failures: // a verification that cannot run counts as a failure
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
		remedy := "set backup in kvd.toml on every member, unless you back up with snapshots or \"kvd backup run\""
		if !leader.isKvd() {
			remedy = "the leader runs etcd, which has no continuous backup; " +
				"run \"kvd backup run\" next to the cluster, unless you back up with snapshots"
		}
		r.add(Note, "the leader has no continuous backup configured", remedy)
		return
	}
	for _, b := range e.Backups() {
		severity, text := b.Describe(e.At)
		fault, found := e.lastFault(b.Target)
		const listed = "`kvd backup list TARGET` shows what can be restored"
		switch {
		case b.Fault == "second-writer":
			r.add(severity, text, "stop the copy, or give it its own backup target; "+listed+", and which cluster wrote it")
		case severity == Warning && !b.Last.IsZero(): // up to date, but not verified
			r.add(severity, text, "expired backups are not removed until a verification succeeds. On the host of "+leader.Label()+
				", `journalctl -u kvd -p warning` shows the cause. "+
				"Fix it, or set backup-verify = false and run `kvd backup verify TARGET` on another host")
		case severity != OK:
			r.add(severity, text, "on the host of "+leader.Label()+", `journalctl -u kvd -p warning` shows the cause; "+listed)
		case e.At.Sub(found) < recentFault:
			r.add(Warning, fmt.Sprintf("%s %s (detected %s); the leader has repaired the backup, and it is up to date",
				b.Target, describeFault(fault), humanize.RelTime(found, e.At, "ago", "from now")),
				"find out what modifies or deletes objects at the target, such as a bucket lifecycle rule; "+listed)
		default:
			r.add(OK, text, "")
		}
	}
}
