package doctor

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
)

const (
	// oldBackup is the age from which a backup is held up: the leader sends every five seconds.
	oldBackup = time.Minute
	// staleVerification is the age from which a backup counts as unverified: the leader restores it each night.
	staleVerification = 48 * time.Hour
	// recentFault is for how long a fault that the leader has repaired is still reported.
	recentFault = 24 * time.Hour
)

// Backup is how current a continuous backup is, and whether it can be restored.
type Backup struct {
	Target   string    `json:"target"`
	Last     time.Time `json:"last,omitzero"`    // when it had everything; zero: not since the leader began
	Verified time.Time `json:"proven,omitzero"`  // the newest point in time that was restored to verify it; zero: none
	Broken   bool      `json:"broken,omitempty"` // the last such attempt failed
	Fault    string    `json:"fault,omitempty"`  // what the leader finds wrong at the target: a kind of kvd_backup_fault

	verifies  bool // the leader does so
	failures  bool // an attempt to send or to verify has failed
	lastFault string
	lastFound time.Time
}

// addBackupSample enters a sample into the backup of its target, if it is about one.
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
	case "proven_timestamp_seconds":
		b.Verified, b.verifies = timeOf(s.value), true
	case "broken":
		b.Broken = s.value != 0
	case "failures_total":
		b.failures = b.failures || s.value > 0
	case "fault":
		if s.value != 0 {
			b.Fault = s.labels["kind"]
		}
	case "last_fault_timestamp_seconds":
		if found := timeOf(s.value); found.After(b.lastFound) {
			b.lastFault, b.lastFound = s.labels["kind"], found
		}
	}
	return all
}

// describeFault returns a kind of fault in words that go on after the target's name.
func describeFault(kind string) string {
	switch kind {
	case "wiped":
		return "was emptied"
	case "snapshot-missing":
		return "has lost its snapshot"
	case "gap":
		return "has lost a part of the log"
	case "second-writer":
		return "is written by a copy of this cluster, too"
	}
	return "has the fault " + kind
}

// Describe returns how bad the backup's state is, and that state in words: in capitals if it needs attention.
func (b Backup) Describe(now time.Time) (Severity, string) {
	ago := func(t time.Time) string { return humanize.RelTime(t, now, "ago", "from now") }
	switch {
	case b.Fault != "":
		return Problem, fmt.Sprintf("FAULT, %s %s; the leader's journal says more", b.Target, describeFault(b.Fault))
	case b.Last.IsZero():
		severity := Warning // it may have begun this second
		if b.failures {
			severity = Problem
		}
		return severity, "NOTHING that can be restored was sent yet by this leader to " + b.Target
	case now.Sub(b.Last) > oldBackup:
		return Problem, fmt.Sprintf("HELD UP, %s has all until %s; the leader's journal says why", b.Target, ago(b.Last))
	case b.Broken:
		return Problem, fmt.Sprintf("NOT PROVEN, %s could not be restored as the cluster was; the leader's journal says why", b.Target)
	case !b.verifies:
		return Fine, "current, " + b.Target
	case b.Verified.IsZero() && b.failures: // a verification that cannot run counts as a failure
		return Warning, fmt.Sprintf("NOT PROVEN yet, %s; the leader's journal says what has failed", b.Target)
	case b.Verified.IsZero():
		return Fine, "current, not proven yet, " + b.Target
	case now.Sub(b.Verified) > staleVerification:
		return Warning, fmt.Sprintf("NOT PROVEN since %s, %s; the leader's journal says why", ago(b.Verified), b.Target)
	}
	return Fine, fmt.Sprintf("current, proven %s, %s", ago(b.Verified), b.Target)
}

func (e *examination) checkBackup(r *report) {
	leader := e.Leader()
	if leader == nil || leader.metrics == nil {
		return
	}
	if len(e.Backups()) == 0 {
		remedy := "set backup in kvd.toml on every member, unless snapshots or \"kvd backup run\" are your backup"
		if !leader.isKvd() {
			remedy = "a leader of etcd cannot: let \"kvd backup run\" stand beside the cluster, unless snapshots are your backup"
		}
		r.add(Note, "the leader sends no continuous backup", remedy)
		return
	}
	for _, b := range e.Backups() {
		severity, text := b.Describe(e.At)
		fault, found := e.lastFault(b.Target)
		const listed = "`kvd backup list TARGET` shows what can be restored"
		switch {
		case b.Fault == "second-writer":
			r.add(severity, text, "stop the copy, or give it a backup of its own; "+listed+", and from which history")
		case severity == Warning && !b.Last.IsZero(): // current, but not verified
			r.add(severity, text, "expired backups are not removed until a verification succeeds. On the host of "+leader.Label()+
				", `journalctl -u kvd -p warning` shows the cause: fix it, or set backup-verify = false and run `kvd backup verify TARGET` on another host")
		case severity != Fine:
			r.add(severity, text, "on the host of "+leader.Label()+": `journalctl -u kvd -p warning`; "+listed)
		case e.At.Sub(found) < recentFault:
			r.add(Warning, fmt.Sprintf("%s %s, as was found %s; it is current again", b.Target, describeFault(fault), humanize.RelTime(found, e.At, "ago", "from now")),
				"find out who changes what lies there, such as a rule of the bucket; "+listed)
		default:
			r.add(Fine, text, "")
		}
	}
}
