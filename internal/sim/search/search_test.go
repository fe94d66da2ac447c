package search

import (
	"context"
	"errors"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/sim/plan"
	"kvd/internal/testkit"
)

// fakeRunner returns a Runner in which every step takes place, and outcome fills in the rest.
func fakeRunner(outcome func(*Run)) Runner {
	return func(_ context.Context, p plan.Plan) (*Run, error) {
		run := &Run{Plan: p, CPU: time.Second, Result: plan.Result{Executed: p.Steps, Counts: map[string]int{}}}
		outcome(run)
		return run, nil
	}
}

func TestMechanismIsBlamedOnlyIfEveryReplayWithoutItPasses(t *testing.T) {
	p := plan.Plan{Seed: 10, Setup: plan.Setup{AutoRejoin: true, Autopilot: true}, Steps: []plan.Step{{Action: plan.WipeDisk}}}
	for name, c := range map[string]struct {
		replay func(*Run) // changes a replay without autopilot, which otherwise ends well
		blamed bool
	}{
		"all replays end well": {func(*Run) {}, true},
		"one replay ends badly too": {func(r *Run) {
			if r.Plan.Seed == p.Seed+controlRuns-1 {
				r.Harms = []plan.Harm{plan.QuorumLost}
			}
		}, false},
		"a replay fails a check and goes on": {func(r *Run) {
			r.Harms = []plan.Harm{plan.QuorumLost}
			r.Survived = []plan.Failure{{Check: plan.SplitUnreported}}
		}, true},
		"the replays end badly in another way": {func(r *Run) { r.Harms = []plan.Harm{plan.WritesLost} }, false},
		"the replays skip the fault":           {func(r *Run) { r.Executed = nil }, false},
	} {
		runner := fakeRunner(func(r *Run) {
			r.Counts[string(plan.AutopilotActed)] = 1
			if r.Plan.Setup.Autopilot {
				r.Harms = []plan.Harm{plan.QuorumLost}
			} else {
				c.replay(r)
			}
		})
		failure := testkit.Value(runner.Judge(t.Context(), p))(t).Failure
		if blamed := failure != nil && strings.HasSuffix(failure.Detail, "without autopilot"); blamed != c.blamed {
			t.Errorf("%s: the failure is %v", name, failure)
		}
	}
}

func TestShrinkingKeepsOnlyWhatTheFailureNeeds(t *testing.T) {
	has := func(r *Run, action plan.Action) bool {
		return slices.ContainsFunc(r.Plan.Steps, func(s plan.Step) bool { return s.Action == action })
	}
	runner := fakeRunner(func(r *Run) {
		if has(r, plan.Pause) && has(r, plan.Kill) && r.Plan.Setup.Backup {
			r.Failure = &plan.Failure{Check: plan.WriteLost}
		} else if has(r, plan.Kill) {
			r.Failure = &plan.Failure{Check: plan.NoLeader} // Shrinking must not drift to another failure.
		}
	})
	p := plan.Plan{
		Setup: plan.Setup{Backup: true, Autopilot: true, Clients: []plan.Client{plan.Locks, plan.Watches}},
		Steps: []plan.Step{{Action: plan.Stop}, {Action: plan.Pause}, {Action: plan.Isolate}, {Action: plan.Kill}, {Action: plan.Stop}},
	}
	failed := testkit.Value(runner(t.Context(), p))(t)
	shrunk := testkit.Value(runner.Shrink(t.Context(), failed, shrinkAttempts))(t)
	setup := shrunk.Plan.Setup
	if len(shrunk.Plan.Steps) != 2 || !has(shrunk, plan.Pause) || !setup.Backup || setup.Autopilot || len(setup.Clients) > 0 {
		t.Errorf("the plan was shrunk to %+v", shrunk.Plan)
	}
}

func search(t *testing.T, s *Search, outcome func(*Run)) (printed string, err error) {
	var out strings.Builder
	s.Runner = fakeRunner(outcome)
	s.Jobs = 2
	s.Generate = plan.Generate
	s.Out = &out
	s.Dir = t.TempDir()
	err = s.Run(t.Context())
	return out.String(), err
}

var knownFailure = plan.Failure{Check: plan.NoProgress, Detail: "while " + plan.SnapshotCannotDial}

func TestAKnownFaultHidesNoOtherFailureOfItsRun(t *testing.T) {
	other := plan.Failure{Check: plan.SplitUnreported}
	run := testkit.Value(fakeRunner(func(r *Run) {
		r.Failure = &knownFailure
		r.Survived = []plan.Failure{other}
	}).Judge(t.Context(), plan.Plan{}))(t)
	if run.Failure == nil || *run.Failure != other || len(run.Known) != 1 {
		t.Errorf("the failure is %v, and the known faults are %q", run.Failure, run.Known)
	}
}

func TestAPlanFailsIfItNoLongerShowsItsKnownFault(t *testing.T) {
	stored := []plan.Plan{{File: "a.toml", Shows: Explain(knownFailure, nil)}}
	for failure, want := range map[*plan.Failure]error{&knownFailure: nil, nil: ErrFailed} {
		if _, err := search(t, &Search{Stored: stored, Seeds: 1}, func(r *Run) { r.Failure = failure }); !errors.Is(err, want) {
			t.Errorf("with the failure %v, the search has ended with %v", failure, err)
		}
	}
}

func TestTheManualListsExactlyTheKnownFaults(t *testing.T) {
	manual := testkit.Value(os.ReadFile("../../../docs/reference/known-issues.md"))(t)
	var listed, known []string
	// A dagger marks the simulator's faults.
	for _, item := range regexp.MustCompile(`(?m)^- \*\*(.+)\.\*\*†`).FindAllStringSubmatch(string(manual), -1) {
		listed = append(listed, item[1])
	}
	for _, f := range knownFaults() {
		known = append(known, f.name)
	}
	slices.Sort(listed)
	slices.Sort(known)
	if !slices.Equal(listed, slices.Compact(known)) {
		t.Errorf("the manual lists\n%q\nbut known.go has\n%q", listed, known)
	}
}

func TestAComparisonFailsOnlyIfKvdRepeatedlyLosesWhatEtcdKeeps(t *testing.T) {
	for name, c := range map[string]struct {
		kvd, etcd [comparisonRuns]int
		fails     bool
	}{
		"always worse":          {[...]int{20, 20, 20, 20, 20}, [...]int{2, 2, 2, 2, 2}, true},
		"lucky once":            {[...]int{20, 2, 20, 20, 20}, [...]int{2, 2, 2, 2, 2}, true},
		"unlucky once":          {[...]int{20, 2, 2, 2, 2}, [...]int{2, 2, 2, 2, 2}, false},
		"etcd loses it too":     {[...]int{20, 20, 20, 20, 20}, [...]int{2, 2, 2, 20, 2}, false},
		"worse by one election": {[...]int{8, 8, 8, 8, 8}, [...]int{5, 5, 5, 5, 5}, false},
	} {
		runner := fakeRunner(func(r *Run) {
			r.Losses = map[plan.Loss]int{plan.Outage: c.kvd[r.Plan.Seed]}
			if len(r.Plan.Setup.Etcd) == r.Plan.Setup.Voters {
				r.Losses[plan.Outage] = c.etcd[r.Plan.Seed]
			}
		})
		run := testkit.Value(runner.Judge(t.Context(), plan.Plan{Setup: plan.Setup{Voters: 3, Control: plan.Control{Compare: true}}}))(t)
		if (run.Failure != nil) != c.fails {
			t.Errorf("%s: the failure is %v", name, run.Failure)
		}
	}
}

func TestASearchStopsAtAFailureButNotAtAKnownFault(t *testing.T) {
	printed, err := search(t, &Search{Seeds: 1000}, func(r *Run) {
		r.Timeline = "what has happened\n"
		r.Failure = map[uint64]*plan.Failure{3: &knownFailure, 20: {Check: plan.EntriesDiffer}}[r.Plan.Seed]
	})
	if !errors.Is(err, ErrFailed) || strings.Contains(printed, "seed 999") {
		t.Errorf("the search has ended with %v", err)
	}
	for _, want := range []string{"known fault, seeds [3]", "seed-20.toml", "what has happened"} {
		testkit.Contains(t, printed, want)
	}
}

func TestASearchLooksForMissedGoalsAndFailsWithoutThem(t *testing.T) {
	rare := plan.Pair(plan.AutoRejoined, plan.Recovered)
	for _, isReachable := range []bool{true, false} {
		printed, err := search(t, &Search{Seeds: 5, RequireGoals: true}, func(r *Run) {
			for _, goal := range plan.Goals() {
				if goal != rare || isReachable && r.Plan.Seed > 200 {
					r.Counts[goal] = 1
				}
			}
		})
		isReported := strings.Contains(printed, "no run has reached: "+rare+"\n")
		if (err == nil) != isReachable || isReported == isReachable {
			t.Errorf("reachable: %t; the search has ended with %v:\n%s", isReachable, err, printed)
		}
	}
}

func TestAFailingSearchStoresAShrunkPlanThatFailsAgain(t *testing.T) {
	outcome := func(r *Run) {
		if r.Plan.Has(plan.Kill) {
			r.Failure = &plan.Failure{Check: plan.WriteLost}
		}
	}
	s := &Search{First: 2, Seeds: 1000}
	printed, _ := search(t, s, outcome)
	stored := testkit.Value(plan.Load(s.Dir))(t)
	testkit.Contains(t, printed, "make sim PLAN="+stored[0].File)
	printed, err := search(t, &Search{Stored: stored, First: 7, Seeds: 1}, outcome)
	testkit.Contains(t, printed, "make sim PLAN="+stored[0].File+` SEED=7"`)
	if len(stored[0].Steps) != 1 || !errors.Is(err, ErrFailed) {
		t.Errorf("the replay has ended with %v:\n%s", err, printed)
	}
}

func TestAStoredPlanIsRepeatedForAMissedGoalButNotForAFailure(t *testing.T) {
	const never = 1000
	stored := []plan.Plan{{File: "a.toml", Goals: []string{plan.CheckedSplits}}}
	for name, c := range map[string]struct {
		reachesAt, failsAt uint64
		runs               int
		want               error
	}{
		"reached at once": {0, never, 1, nil},
		"reached later":   {2, never, 3, nil},
		"never reached":   {never, never, 1 + extraSchedules, ErrFailed},
		"failed at once":  {2, 0, 1, ErrFailed},
		"failed later":    {2, 1, 2, ErrFailed},
	} {
		s := &Search{Stored: stored, Seeds: 1}
		_, err := search(t, s, func(r *Run) {
			switch r.Plan.Seed {
			case c.reachesAt:
				r.Counts[plan.CheckedSplits] = 1
			case c.failsAt:
				r.Failure = &plan.Failure{Check: plan.WriteLost}
			}
		})
		if !errors.Is(err, c.want) || s.runs != c.runs {
			t.Errorf("%s: the search has ended with %v after %d runs", name, err, s.runs)
		}
	}
}
