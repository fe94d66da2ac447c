// Package step runs clusters of members on one goroutine, in an order that a seed determines. It
// uses the real core of package replica, the real state machine, and the real WAL on a disk that
// can crash. The network loses, delays, duplicates and reorders messages. A failed run can be
// repeated with its seed. DESIGN.md describes what is simulated.
//
// The package contains only tests, so it belongs to no layer and may import any package.
package step

import (
	"flag"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"testing/cryptotest"

	"kvd/internal/sim/plan"
	"kvd/internal/sim/search"
	"kvd/internal/testkit"
)

var (
	seeds = flag.Uint64("sim.seeds", 60, "how many runs")
	seed  = flag.Uint64("sim.seed", 0, "the first run's seed")
)

// TestMain makes the garbage collector run only when there is much garbage. A run allocates a lot
// and retains little, so collecting at the default rate would take almost half of the CPU time.
func TestMain(m *testing.M) {
	debug.SetGCPercent(-1)
	debug.SetMemoryLimit(512 << 20)
	os.Exit(m.Run())
}

// simulate performs one run. Tracing takes a quarter of a run's time.
func simulate(t *testing.T, seed uint64, b bug, traced bool) (w *world, fault string) {
	t.Helper()
	t.Run("", func(t *testing.T) { // The seeding of Raft's randomness ends with the subtest.
		cryptotest.SetGlobalRandom(t, seed)
		w = newWorld(seed, b)
		w.traced = traced
		fault = w.run()
	})
	return w, fault
}

func TestRandomRunsKeepInvariants(t *testing.T) {
	testkit.Slow(t)
	answered, snapshots := 0, 0
	did := map[string]int{}
	for s := *seed; s < *seed+*seeds; s++ {
		w, fault := simulate(t, s, none, false)
		if name := search.Explain(plan.Failure{Check: plan.NoLeader, Detail: fault}, nil); name != "" {
			t.Logf("seed %d: known fault: %s", s, name)
		} else if fault != "" {
			w, _ = simulate(t, s, none, true)
			t.Fatalf("seed %d: %s\nagain: make sim-step SEED=%d SEEDS=1\nthe end of its trace:\n%s", s, fault, s, w.tail())
		}
		for _, o := range w.history {
			if o.known {
				answered++
			}
		}
		for kind, n := range w.did {
			did[kind] += n
		}
		did["lease granted"] += w.promises.granted
		did["lease renewed"] += w.promises.renewed
		did["lease ended"] += w.promises.ended
		for _, n := range w.nodes {
			snapshots += len(n.images)
		}
	}
	t.Logf("%d runs, %d operations answered, %d snapshots received, %v", *seeds, answered, snapshots, did)
	if answered < int(*seeds)*20 {
		t.Error("hardly anything was answered")
	}
	if *seeds < 50 {
		return
	}
	if snapshots == 0 {
		t.Error("no member ever needed a snapshot")
	}
	wanted := requiredEvents
	if *seeds >= 800 {
		wanted = slices.Concat(requiredEvents, rareEvents)
	}
	for _, kind := range wanted {
		if did[kind] == 0 {
			t.Errorf("it never happened: %s", kind)
		}
	}
}

func TestSameSeedMakesTheSameRun(t *testing.T) {
	testkit.Slow(t)
	for s := uint64(1); s < 6; s++ {
		first, _ := simulate(t, s, none, true)
		again, _ := simulate(t, s, none, true)
		if first.sum != again.sum {
			t.Errorf("seed %d: two runs differ", s)
		}
	}
}

// requiredEvents lists the events that must occur with any choice of probabilities.
var requiredEvents = []string{
	"crash", "pause", "cut", "transfer", "member added or promoted", "learner added", "member removed", "compaction",
	"lease granted", "lease renewed", "lease ended",
}

// rareEvents lists the events that few runs have.
var rareEvents = []string{"read on a single member"}

// A simulator that finds nothing may be unable to, so it must find these injected bugs.
func TestInjectedBugsAreFound(t *testing.T) {
	testkit.Slow(t)
	for name, c := range map[string]struct {
		bug  bug
		says string
	}{
		"syncs that do nothing":             {bug: lyingDisks},
		"reads that do not ask":             {staleReads, "not linearizable"},
		"leases ended by who leads no more": {staleDeadlines, "early"},
	} {
		if c.bug != lyingDisks && !testkit.IsLong() {
			continue
		}
		found := false
		for s := uint64(1000); s < 1200 && !found; s++ {
			_, fault := simulate(t, s, c.bug, false)
			found = fault != "" && strings.Contains(fault, c.says)
			if found {
				t.Logf("%s: seed %d: %s", name, s, fault)
			}
		}
		if !found {
			t.Errorf("%s: not found in 200 runs", name)
		}
	}
}
