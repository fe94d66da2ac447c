package plan

import (
	"slices"
	"time"
)

// Result is the outcome of a run.
type Result struct {
	// Failure is the first check that failed, which ends a run.
	Failure *Failure `json:",omitzero"`
	// Harms are bad outcomes that the faults alone may explain. They are failures only if a replay
	// without an automatic mechanism avoids them.
	Harms []Harm `json:",omitzero"`
	// FaultTolerance is the number of voters that could still fail before the operator's repair.
	FaultTolerance int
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
	NotDurable    Check = "visible before durable"
	TermLedTwice  Check = "term led twice"
	EntriesDiffer Check = "entries differ"
	StatesDiffer  Check = "states differ"
	FalseAlarm    Check = "intact data reported as corrupt"
	Crashed       Check = "crash"
	SetupFailed   Check = "setup failed"

	// Histories.
	NotLinearizable Check = "not linearizable"
	WatchBroken     Check = "watch guarantee broken"
	LeaseEndedEarly Check = "lease ended early"
	TwoLockHolders  Check = "two lock holders"
	AccessGranted   Check = "access without credentials"
	SnapshotEmpty   Check = "snapshot lacks data"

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
	FalseSuccess     Check = "command reported a false success"
	NoLeader         Check = "no leader elected"
	NoProgress       Check = "no progress"
	RequestMisrouted Check = "request failed at a starting member"
	MemberStaysOut   Check = "intact member does not return"
	WatchdogFired    Check = "healthy member missed its watchdog"
	NotRepaired      Check = "cluster not repaired"
	MechanismDidHarm Check = "mechanism did harm"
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

// What the checks have examined, as keys of Result.Counts. A check that examines nothing cannot fail.
const (
	CheckedVotes      = "checked votes"
	CheckedProgress   = "checked seconds of progress"
	CheckedSplits     = "checked splits"
	CheckedRecoveries = "checked recoveries"
	CheckedRollbacks  = "checked rollbacks"
	CheckedWrites     = "checked writes"
	CheckedReads      = "checked reads"
	CheckedStates     = "checked states"
	CheckedEvents     = "checked events"
	CheckedLeases     = "checked leases"
	CheckedSnapshots  = "checked snapshots"
	CheckedAnonymous  = "checked anonymous requests"
	CheckedTokens     = "checked tokens"
	CheckedBalanced   = "checked balanced requests"
	CheckedLocks      = "checked locks"
	CheckedBackups    = "checked backups"
	CheckedRestores   = "checked restores"
	CheckedStops      = "checked permitted stops"
)
