package search

import (
	"regexp"
	"slices"

	"kvd/internal/sim/plan"
)

// A knownFault is a fault of kvd that has not been fixed yet. A search reports it and goes on.
// docs/reference/known-issues.md lists it under the same name, with a dagger. Delete both entries with the fix.
//
// An entry must be narrow, because it also hides any other fault that looks the same.
type knownFault struct {
	name    string
	failure string   // a regular expression for the check and its detail
	after   []string // what the run must have counted
}

func knownFaults() []knownFault {
	const stalls, worse = "^no (progress|leader elected): .*", "^less available than etcd: "
	const badLeader = worse + "(seconds without|failed|stale reads at running|lost leases)"
	const timesOut = "^" + string(plan.FalselyHealthy) + ": .*(a leader|does not respond).*"
	return []knownFault{
		{"Slow disks with a broken link", badLeader, []string{plan.SlowClusterLacksLink}},
		{"A restart beside a broken link", badLeader, []string{plan.RestartedHasLink}},
		{"Snapshot without new connections", stalls + plan.SnapshotCannotDial, nil},
		{"Healthy despite packet loss", timesOut + plan.LinksLosePackets, nil},
		{"Old members after an address change", "^" + string(plan.SecondCluster) + ": .*" + plan.SurvivorHasMoved, nil},
		{"Idle spare", "^mechanism did harm: a spare stayed idle .* without auto-rejoin", []string{plan.LearnersAreAmbiguous}},
		{"Last voter stranded", "^no leader elected: the last voter needs the vote of a removed member", nil},
		{"Stale reads at an impaired member", worse + string(plan.StaleImpaired), nil},
		{"Waiting writes after a partition", worse + string(plan.ForwardedEarly), nil},
	}
}

// KnownFault returns the name of the known fault that explains a failed run, or "".
func KnownFault(run *Run) string {
	if run.Failure == nil {
		return ""
	}
	return Explain(*run.Failure, run.Counts)
}

// Explain returns the name of the known fault that a failure shows, or "". counts are those of its run.
func Explain(failure plan.Failure, counts map[string]int) string {
	isMissing := func(what string) bool { return counts[what] == 0 }
	for _, f := range knownFaults() {
		if regexp.MustCompile(f.failure).MatchString(failure.String()) && !slices.ContainsFunc(f.after, isMissing) {
			return f.name
		}
	}
	return ""
}

// sortOutKnownFaults moves the failures that are known to Known, and makes the first other one the run's Failure.
func (r *Run) sortOutKnownFaults() {
	failures := r.Survived
	if r.Failure != nil {
		failures = slices.Concat([]plan.Failure{*r.Failure}, failures)
	}
	r.Failure = nil
	for _, failure := range failures {
		name := Explain(failure, r.Counts)
		if name == "" && r.Failure == nil {
			r.Failure = &failure
		} else if name != "" && !slices.Contains(r.Known, name) {
			r.Known = append(r.Known, name)
		}
	}
}
