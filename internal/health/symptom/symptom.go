// Package symptom defines the problems that can degrade a running member, such as a slow disk.
// Members report symptoms in their health endpoints, metrics and Status responses, from which kvctl
// reads them.
package symptom

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Kind identifies a symptom. Its values are metric labels and part of the Status response.
type Kind string

// The kinds of symptom.
const (
	WALHung       Kind = "wal-hung"
	DatabaseHung  Kind = "database-hung"
	ApplyStalled  Kind = "apply-stalled"
	CommitStalled Kind = "commit-stalled"
	NotReceiving  Kind = "not-receiving" // heartbeats reach the follower, but entries or their acknowledgments are lost
	WALOutlier    Kind = "wal-outlier"   // the WAL is slow, and the other voters' are not
	WALSlow       Kind = "wal-slow"      // the WAL is slow, and is not an outlier
	DatabaseSlow  Kind = "database-slow"
	CPUStarved    Kind = "cpu-starved"

	// The member works, but its host needs attention. These symptoms are only reported. All members
	// tend to have them at once, so failing readiness or acting on them would cause an outage.
	DiskSpaceLow   Kind = "disk-space-low"
	InodesLow      Kind = "inodes-low"
	PeerUnresolved Kind = "peer-unresolved" // the host name of another member does not resolve
	CheckFailed    Kind = "check-failed"    // the installed binary rejects the configuration on disk
	PeerDialsFail  Kind = "peer-dials-fail" // another member is connected, but new connections to it fail
	SnapshotsFail  Kind = "snapshots-fail"  // snapshot transfers to another member keep failing

	// The state of the cluster denies this member a coordinated restart.
	VoterMissing   Kind = "voter-missing"   // a voter was removed, and its replacement does not vote yet
	RestartBlocked Kind = "restart-blocked" // any other such state, which may be intended

	// A member from before a recovery or a restore has writes that the cluster lacks. This symptom is only reported.
	WritesLeftBehind Kind = "writes-left-behind"

	// The member gave up leadership within the last five minutes, for the reason in the name.
	ResignedCommitStalled Kind = "resigned-commit-stalled"
	ResignedHungDisk      Kind = "resigned-hung-disk"
	ResignedApplyStalled  Kind = "resigned-apply-stalled"

	FrequentElections Kind = "frequent-elections"

	// Watchers stay unsynced. This symptom is only reported, because one slow client can cause it.
	WatchersLag Kind = "watchers-lag"

	// The log has dropped lines while audit-log is set. This symptom is only reported.
	AuditRecordsLost Kind = "audit-records-lost"

	// Compactions keep leaving no hash, so the member's data is not compared. This symptom is only reported.
	HashesMissing Kind = "hashes-missing"

	// The container's settings rely on a default of Bitnami's image. These symptoms are only reported, and
	// their text ends with a semicolon and the remedy.
	VolumeUnused Kind = "volume-unused"
	LoopbackOnly Kind = "loopback-only"
)

// HashesMissingRemedy is the remedy for HashesMissing, in the log and in doctor.
const HashesMissingRemedy = "compact less often (auto-compaction-retention, or kube-apiserver's --etcd-compaction-interval), " +
	"remove any compaction-sleep-interval or compaction-batch-limit that slows compaction down, " +
	"or give the member enough memory to cache its database"

// WritesLeftBehindRemedy is the remedy for WritesLeftBehind, in the log and in doctor.
const WritesLeftBehindRemedy = `to keep them, see "Writes that were left behind" in the disaster recovery guide; to give them up, ` +
	`rejoin that host, or run "kvctl member remove ID" with that member's ID on the host that reports it`

// Kinds returns all kinds, causes before their consequences.
func Kinds() []Kind {
	return []Kind{
		WALHung, DatabaseHung, ApplyStalled, CommitStalled, NotReceiving, WALOutlier,
		DiskSpaceLow, InodesLow, PeerUnresolved, CheckFailed, PeerDialsFail, SnapshotsFail, VoterMissing, RestartBlocked,
		WritesLeftBehind,
		WALSlow, DatabaseSlow, CPUStarved,
		ResignedCommitStalled, ResignedHungDisk, ResignedApplyStalled, FrequentElections,
		AuditRecordsLost,
		WatchersLag, VolumeUnused, LoopbackOnly, HashesMissing,
	}
}

// BlocksWrites reports whether a member with this symptom may be unable to process writes.
func (k Kind) BlocksWrites() bool {
	return k == WALHung || k == DatabaseHung || k == ApplyStalled || k == CommitStalled || k == NotReceiving
}

// FailsReadiness reports whether clients should avoid a member with this symptom. The other
// symptoms are warnings.
func (k Kind) FailsReadiness() bool { return k.BlocksWrites() || k == WALOutlier }

// Symptom is one problem that degrades a member.
type Symptom struct {
	Kind Kind
	Text string // description for operators; a clause that does not name the member
}

// String returns the kind and the text.
func (s Symptom) String() string { return string(s.Kind) + ": " + s.Text }

// FailedCheck returns the symptom for the output of a failed configuration check. Every client can read a
// symptom, so the text has only the first fault, without the values that it quotes.
func FailedCheck(output string) Symptom {
	lines := slices.DeleteFunc(strings.Split(output, "\n"), func(line string) bool { return strings.HasPrefix(line, "warning: ") })
	cause, _, _ := strings.Cut(strings.Join(lines, "\n"), "\n")
	cause = strings.TrimPrefix(strings.TrimPrefix(cause, "fault: "), "Error: ")
	cause, _, _ = strings.Cut(possibleSecret.ReplaceAllString(cause, "…"), "; ") // The rest is the remedy.
	text := "the next start may fail, because the configuration check fails"
	if cause != "" {
		text += fmt.Sprintf(": %.300s", strings.ToValidUTF8(cause, "?"))
	}
	return Symptom{CheckFailed, text}
}

// possibleSecret matches a quoted value, and a URL that has credentials or parameters.
var possibleSecret = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|\w+://\S*[@?]\S*`)

// List holds the symptoms of one member, in the order of Kinds.
type List []Symptom

// Merge returns the symptoms of several lists, in the order of Kinds.
func Merge(lists ...List) List {
	all := slices.Concat(lists...)
	order := Kinds()
	slices.SortStableFunc(all, func(a, b Symptom) int { return slices.Index(order, a.Kind) - slices.Index(order, b.Kind) })
	return all
}

// Find returns the first symptom whose kind satisfies the predicate.
func (l List) Find(matches func(Kind) bool) (Symptom, bool) {
	for _, s := range l {
		if matches(s.Kind) {
			return s, true
		}
	}
	return Symptom{}, false
}

// Has reports whether the list has a symptom of one of the kinds.
func (l List) Has(kinds ...Kind) bool {
	return slices.ContainsFunc(l, func(s Symptom) bool { return slices.Contains(kinds, s.Kind) })
}

// WarningsKey is the gRPC metadata key with which a client asks for warnings to be included in the
// errors field of a Status response. Other clients receive only the symptoms that block writes,
// because they may treat any error as a failed member.
const WarningsKey = "kvd-warnings"

// statusPrefix distinguishes a symptom from the errors that etcd reports.
const statusPrefix = "kvd: "

// StatusError formats the symptom for the errors field of a Status response.
func (s Symptom) StatusError() string { return statusPrefix + s.String() }

// ParseStatusError is the inverse of StatusError. It returns false for other errors, and for kinds
// that this version does not know.
func ParseStatusError(text string) (Symptom, bool) {
	rest, prefixed := strings.CutPrefix(text, statusPrefix)
	kind, text, _ := strings.Cut(rest, ": ")
	return Symptom{Kind(kind), text}, prefixed && slices.Contains(Kinds(), Kind(kind))
}
