package search

import (
	"slices"
	"strings"

	"kvd/internal/sim/plan"
)

// A knownFault is a fault of kvd that has not been fixed yet. A search reports it and goes on.
// List it in docs/concepts/testing.md too, and delete both entries with the fix.
//
// An entry must be narrow, because it also hides any other fault that looks the same.
type knownFault struct {
	description string
	checks      []plan.Check // of which one fails
	detail      string       // a part of the failure's detail
	after       []string     // what the run must have counted
}

func knownFaults() []knownFault { return nil }

// KnownFault returns the description of the known fault that explains a failed run, or "".
func KnownFault(run *Run) string { return explain(run, knownFaults()) }

func explain(run *Run, faults []knownFault) string {
	if run.Failure == nil {
		return ""
	}
	isMissing := func(what string) bool { return run.Counts[what] == 0 }
	for _, f := range faults {
		isSameFailure := slices.Contains(f.checks, run.Failure.Check) && strings.Contains(run.Failure.Detail, f.detail)
		isSameSituation := !slices.ContainsFunc(f.after, isMissing)
		if isSameFailure && isSameSituation {
			return f.description
		}
	}
	return ""
}
