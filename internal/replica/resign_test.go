package replica

import (
	"testing"
	"time"

	"kvd/internal/testkit"
)

// electedCores returns three cores that are led by member 1.
func electedCores(t *testing.T) *coreCluster {
	b := newCoreCluster(t, 1, 2, 3)
	testkit.Must(t, b.cores[1].core.Campaign())
	b.work()
	return b
}

func TestSuccessorNeedsAQuorumThatWouldDoBetter(t *testing.T) {
	const limit, stall, stuck = 100 * time.Millisecond, time.Second, 0
	s := &raftState{core: electedCores(t).cores[1].core, now: time.Now()}
	report := func(r healthReport) receivedReport { return receivedReport{report: r, at: s.now} }
	fast := report(newHealthReport(time.Millisecond))
	slow := report(newHealthReport(limit + time.Millisecond))
	resigned := report(fast.report | reportResigned)
	stalled := receivedReport{report: fast.report, at: s.now, stalledAt: s.now}
	apart := receivedReport{report: fast.report, at: s.now, disconnected: 0b010}
	var silent receivedReport
	for name, c := range map[string]struct {
		commitStall   time.Duration
		second, third receivedReport
		want          uint64
	}{
		"the faster voter wins":       {stall, report(newHealthReport(limit)), fast, 3},
		"one voter is slow":           {stall, fast, slow, 0},
		"one voter is silent":         {stall, fast, silent, 0},
		"the voters are apart":        {stall, fast, apart, 0},
		"one voter has stalled":       {stall, fast, stalled, 0},
		"one voter has resigned":      {stall, resigned, fast, 3},
		"both voters have resigned":   {stall, resigned, resigned, 0},
		"stuck, one voter is slow":    {stuck, slow, fast, 3},
		"stuck, one voter is silent":  {stuck, silent, apart, 3},
		"stuck, the voters are apart": {stuck, fast, apart, 0},
		"stuck, etcd takes over":      {stuck, stalled, report(0), 3},
		"stuck, despite resignations": {stuck, resigned, stalled, 2},
	} {
		peers := &peerHealth{raftState: s, election: time.Second, received: map[uint64]receivedReport{2: c.second, 3: c.third}}
		r := resignation{core: s.core, options: &Options{Election: time.Second}, peers: peers, commits: &commitWatch{}}
		if got := r.successor(c.commitStall); got != c.want {
			t.Errorf("%s: the successor is %d, want %d", name, got, c.want)
		}
	}
}
