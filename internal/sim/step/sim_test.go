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

func TestEveryRunHolds(t *testing.T) {
	testkit.Slow(t)
	answered, snapshots := 0, 0
	did := map[string]int{}
	for s := *seed; s < *seed+*seeds; s++ {
		w, fault := simulate(t, s, none, false)
		if fault != "" {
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
	wanted := happenings
	if *seeds >= 800 {
		wanted = slices.Concat(happenings, rareHappenings)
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

// happenings lists the events that must occur with any choice of probabilities.
var happenings = []string{
	"crash", "pause", "cut", "transfer", "member added or promoted", "learner added", "member removed", "compaction",
	"lease granted", "lease renewed", "lease ended",
	"reboot", "host isolated", "disk lost", "host dies", "rejoined", "dead voter removed", "spare promoted", "transfer by priority",
	"address published", "host cloned", "all hosts rolled back", "reboot between two steps",
}

// rareHappenings lists the events that few runs have: those of a cluster that has shrunk to one
// member, the kinds of wrong directories, the scenarios of self-healing runs, and their
// outcomes.
var rareHappenings = []string{
	"read on a single member",

	"an old copy", "an empty directory", "a restored directory", "another cluster's directory",
	"the log of an old copy", "the log of a restored directory", "the log of another cluster's directory",
	"the database of an old copy", "the database of a restored directory", "the database of another cluster's directory",
	"all but the log of an old copy", "all but the log of a restored directory", "all but the log of another cluster's directory",
	"an old copy with entries that were overruled", "ended for entries that were overruled",
	"a forgotten host", "one host not restored", "one host restored alone",

	"refused for its files", "refused by what others tell", "ended among others", "ended for what it has forgotten",
	"message of another history refused", "founder refused for a forgotten host", "kept out", "caught up", "replaced", "begun as the other founders",

	"cut off from the leader alone", "preferred host flaps", "long reboots in turn", "two disks lost", "spare dies after the removal",
	"one host renumbered", "all hosts renumbered", "addresses swapped", "alias published", "clone rejected by a peer", "clone stands aside",
	"followers rolled back", "diverged from a new leader",
}

// A simulator that finds nothing may be unable to, so it must find these injected bugs.
func TestPlantedBugsAreFound(t *testing.T) {
	testkit.Slow(t)
	for name, c := range map[string]struct {
		bug  bug
		says string
	}{
		"syncs that do nothing":                   {bug: lyingDisks},
		"reads that do not ask":                   {staleReads, "not linearizable"},
		"leases ended by who leads no more":       {staleDeadlines, "early"},
		"a start that takes any log":              {unpairedFiles, "starts with a log of one history"},
		"a transport that takes any history":      {openTransport, "two histories meet"},
		"founders that ask nobody of restores":    {unaskedFounders, "leads a cluster of another history"},
		"a bootstrap that ignores silent peers":   {unaskedSilent, "leads a cluster of another history"},
		"an autopilot that asks no other voter":   {leadersViewOnly, "was in contact with it"},
		"transfers to a member that just started": {hastyTransfers, "which was down only"},
		"a transport without hints":               {ignoredHints, "does not heal itself"},
		"a transport that accepts clones":         {acceptedClones, "votes twice"},
		"followers that compare nothing":          {blindFollowers, "although it has followed a leader"},
	} {
		found, first := false, uint64(1000)
		if c.bug >= unaskedSilent {
			first++
		}
		for s := first; s < first+400 && !found; s += 2 {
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
