package plan

import (
	"slices"
	"time"
)

// Result is the outcome of a run.
type Result struct {
	// Failure is the first check that failed, which ends a run.
	Failure *Failure `json:",omitzero"`
	// Survived holds the failures after which the run could go on.
	Survived []Failure `json:",omitzero"`
	// Known names the known faults that package search has recognized among the failures.
	Known []string `json:"-"`
	// Harms are bad outcomes that the faults alone may explain. They are failures only if a replay
	// without an automatic mechanism avoids them.
	Harms []Harm `json:",omitzero"`
	// Losses holds the measurements of a plan for a comparison.
	Losses map[Loss]int `json:",omitzero"`
	// Executed holds the steps that took place, with their actual times and hosts.
	Executed []Step
	// Counts has the number of each action, event, pair of mechanisms and kind of checked response.
	Counts    map[string]int
	Simulated time.Duration
}

// Failure is a violated guarantee.
type Failure struct {
	Check  Check
	Detail string
}

func (f *Failure) String() string { return string(f.Check) + ": " + f.Detail }

// Check names a guarantee by what it means to break it.
type Check string

// The checks.
const (
	// Causes.
	NotDurable     Check = "visible before durable"
	ErrorIgnored   Check = "I/O error ignored"
	StaleReadIndex Check = "stale read index"
	VoteChanged    Check = "term or vote taken back"
	TermLedTwice   Check = "term led twice"
	EntriesDiffer  Check = "entries differ"
	StatesDiffer   Check = "states differ"
	FalseAlarm     Check = "intact data reported as corrupt"
	Crashed        Check = "crash"
	SetupFailed    Check = "setup failed"

	// Histories.
	NotLinearizable Check = "not linearizable"
	WatchBroken     Check = "watch guarantee broken"
	LeaseEndedEarly Check = "lease ended early"
	TwoLockHolders  Check = "two lock holders"
	AccessGranted   Check = "access without credentials"
	SnapshotEmpty   Check = "snapshot lacks data"
	WrongResponse   Check = "response differs from the model"
	FalsePromise    Check = "lease promise cannot be kept"
	LeaseOverdue    Check = "lease does not expire"

	// Recovery.
	WriteLost        Check = "acknowledged write lost"
	BackupIgnored    Check = "newer backup ignored"
	NeedlessRecovery Check = "working cluster recovered"
	SecondCluster    Check = "second cluster formed"
	SplitUnreported  Check = "split unreported"
	CloneJoined      Check = "known clone joined"
	StopTookQuorum   Check = "permitted stop took the quorum"
	TieBreakerLost   Check = "tie-breaker replaced with an ordinary spare"
	RestartBlocked   Check = "whole cluster permits no restart"
	FalselyHealthy   Check = "healthy although a voter may not stop"
	FalseSuccess     Check = "command reported a false success"
	NoLeader         Check = "no leader elected"
	NoProgress       Check = "no progress"
	RequestMisrouted Check = "request failed at a starting member"
	MemberStaysOut   Check = "intact member does not return"
	NotRepaired      Check = "cluster not repaired"
	MechanismDidHarm Check = "mechanism did harm"
	WrongAdvice      Check = "advice does not help"
	AgedBadly        Check = "time alone does harm"
	WorseThanEtcd    Check = "less available than etcd"

	// Successors.
	RevisionReused         Check = "revision reused"
	EarlierMemberStays     Check = "earlier member does not exit"
	WorkingClusterStopped  Check = "working cluster stopped"
	WritesUnreported       Check = "writes left behind silently"
	ExpiredRecoveryApplied Check = "expired recovery applied"
)

// Harm is a bad outcome.
type Harm string

// The harms.
const (
	QuorumLost     Harm = "the quorum was lost for good"
	WritesLost     Harm = "acknowledged writes were lost"
	RedundancyLost Harm = "a spare stayed idle while a voter was missing"
	MemberCutOff   Harm = "a member stopped serving without a new fault"
)

// Compare orders harms by severity, the gravest first.
func (h Harm) Compare(other Harm) int {
	order := []Harm{WritesLost, QuorumLost, RedundancyLost, MemberCutOff}
	return slices.Index(order, h) - slices.Index(order, other)
}

// Loss is a way in which a cluster can be unavailable.
type Loss string

// The losses. A request that misses its deadline counts as failed.
const (
	Outage         Loss = "seconds without a write"
	Leaderless     Loss = "seconds without a leader"
	ExtraSnapshots Loss = "repeated snapshots"
	Lagging        Loss = "seconds that members lag"
	FailedWrites   Loss = "failed writes at single members"
	FailedReads    Loss = "failed reads at single members"
	FailedBalanced Loss = "failed reads with all endpoints"
	FailedPatient  Loss = "failed writes with a long deadline"
	ForwardedEarly Loss = "timeouts of writes that were forwarded during a reconnection"
	StaleReads     Loss = "stale reads at running members"
	StaleAtStart   Loss = "stale reads at starting members"
	StaleImpaired  Loss = "stale reads behind a hung WAL or a one-way link"
	LostLeases     Loss = "lost leases"
	LostWatches    Loss = "lost watches"
)

// Losses returns all losses. One that can cause another comes before it.
func Losses() []Loss {
	return []Loss{
		Outage, Leaderless, ExtraSnapshots, Lagging, FailedWrites, FailedReads, FailedBalanced, FailedPatient, ForwardedEarly,
		StaleReads, StaleAtStart, StaleImpaired, LostLeases, LostWatches,
	}
}

// Tolerance returns the difference between two runs that one election or one reconnection can explain.
func (l Loss) Tolerance() int {
	switch l {
	case ExtraSnapshots, LostWatches:
		return 0
	case LostLeases:
		return 1
	case Lagging, FailedWrites, FailedReads: // These are sums over all members.
		return 10
	}
	return 5
}

// NeedsWrites reports whether a loss occurs only if the cluster makes progress without some member.
func (l Loss) NeedsWrites() bool {
	return l == ExtraSnapshots || l == Lagging || l == StaleReads || l == StaleImpaired
}

// What the checks have examined, as keys of Result.Counts. A check that examines nothing cannot fail.
const (
	CheckedVotes       = "checked votes"
	CheckedMessages    = "checked messages"
	CheckedRenames     = "checked renames"
	CheckedIOErrors    = "checked I/O errors"
	CheckedReadIndexes = "checked read indexes"
	CheckedAgainstEtcd = "checked against etcd"
	CheckedProgress    = "checked seconds of progress"
	CheckedSplits      = "checked splits"
	CheckedRecoveries  = "checked recoveries"
	CheckedRollbacks   = "checked rollbacks"
	CheckedWrites      = "checked writes"
	CheckedReads       = "checked reads"
	CheckedStates      = "checked states"
	CheckedEvents      = "checked events"
	CheckedEager       = "checked eager progress"
	CheckedEagerTerms  = "checked eager progress across a leader change"
	CheckedLeases      = "checked leases"
	CheckedSnapshots   = "checked snapshots"
	CheckedAnonymous   = "checked anonymous requests"
	CheckedTokens      = "checked tokens"
	CheckedBalanced    = "checked balanced requests"
	CheckedLocks       = "checked locks"
	CheckedBackups     = "checked backups"
	CheckedRestores    = "checked restores"
	CheckedVerdicts    = "checked verdicts"
	CheckedStops       = "checked permitted stops"
	CheckedModel       = "checked responses against the model"
	CheckedPromises    = "checked lease promises"
	CheckedServices    = "checked lock and election requests"
	CheckedJSON        = "checked JSON requests"
	CheckedRoles       = "checked permissions"
	CheckedRevisions   = "checked revisions of successors"
	CheckedExits       = "checked exits of earlier members"
	CheckedWorking     = "checked restarts beside a successor"
	CheckedLeftBehind  = "checked writes left behind"
	CheckedDismissals  = "checked dismissals"
	CheckedExpiries    = "checked expired recoveries"
)

// The situations that tell one known fault from another. They appear in a failure's detail, or in
// Result.Counts. No check passes because of one.
const (
	SlowClusterLacksLink = "syncs take over a second, and the leader lacks a link that another member has"
	RestartedHasLink     = "a restarted member has lost the election to a leader that lacks one of its links"
	LinksLosePackets     = "links lose packets"
	SnapshotCannotDial   = "a member needs a snapshot, and new connections fail"
	LearnersAreAmbiguous = "autopilot cannot tell which learner belongs to a lost voter"
	SurvivorHasMoved     = "they have just started, and list its old address"
)
