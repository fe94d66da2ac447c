//go:build simulation

package search

import (
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"kvd/internal/sim/plan"
	"kvd/internal/sim/toolchain"
	"kvd/internal/testkit"
)

// These tests build the simulator, which takes minutes. "make ci SUITE=sim/self" runs them.

func build(t *testing.T, pkg string) (binary string) {
	binary = filepath.Join(t.TempDir(), "simulator")
	testkit.Must(t, toolchain.Build(t.Context(), "../../..", pkg, binary))
	return binary
}

func TestTheKernelBehavesLikeLinux(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), build(t, "./internal/sim/kernel"))
	cmd.Env = append(os.Environ(), "GOMAXPROCS=1")
	if printed, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, printed)
	}
}

func TestTheSimulator(t *testing.T) {
	runner := NewRunner(build(t, "./internal/sim/cluster"), true)
	simple := plan.Plan{
		Setup: plan.Setup{Voters: 3, DiskLatency: time.Millisecond, LinkLatency: time.Millisecond, Clients: []plan.Client{plan.Watches}},
		Steps: []plan.Step{{Action: plan.PowerCut, At: time.Second, Target: plan.All, Duration: time.Second}},
	}
	t.Run("replays a short run exactly", func(t *testing.T) {
		first := testkit.Value(runner(t.Context(), simple))(t)
		second := testkit.Value(runner(t.Context(), simple))(t)
		if first.Failure != nil || first.Timeline != second.Timeline || !maps.Equal(first.Counts, second.Counts) {
			t.Errorf("the first run:\n%s\nthe second run:\n%s", first.Timeline, second.Timeline)
		}
		other := simple
		other.Seed++
		if testkit.Value(runner(t.Context(), other))(t).Timeline == first.Timeline {
			t.Error("another seed gives the same run")
		}
	})
	t.Run("finds a member that does not sync", func(t *testing.T) {
		unsafe := simple
		unsafe.Setup.Options = "unsafe-no-fsync = true\n"
		if run := testkit.Value(runner(t.Context(), unsafe))(t); run.Failure == nil || run.Failure.Check != plan.NotDurable {
			t.Errorf("the failure is %v:\n%s", run.Failure, run.Timeline)
		}
	})
	t.Run("finds a cluster that is too slow to elect a leader", func(t *testing.T) {
		slow := simple
		slow.Setup.Options = "election-timeout = 25000\n"
		slow.Steps = []plan.Step{{Action: plan.PowerCut, At: time.Second, Target: plan.Leader, Duration: time.Minute}}
		if run := testkit.Value(runner(t.Context(), slow))(t); run.Failure == nil || run.Failure.Check != plan.NoLeader {
			t.Errorf("the failure is %v:\n%s", run.Failure, run.Timeline)
		}
	})
}
