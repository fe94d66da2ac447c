package robust

import (
	"slices"
	"time"

	"kvd/test/oracle"
)

// A matrixFault is a row of the matrix: what happens to a cluster, and what is expected of kvd
// beyond being no worse than the controls.
type matrixFault struct {
	name   string // like wal-150ms/leader
	size   int    // the number of members; 0 means 3
	args   []string
	before []faultStep // taken before the measurement begins
	during []faultStep // taken after it has begun; it ends faultDuration after the last one
	expect expectation
	report reportLevel
	// slow means that the targets are merely slow. If a control meets the limits on the gap in writes and on
	// the targets' puts, kvd must meet them too, even if all members are affected.
	slow bool
	// losesSessions marks the known fault "Sessions with a wrong MTU on all members" of docs/reference/known-issues.md.
	losesSessions bool
	// losesRenewals marks the known fault "Leases without new connections" of the same page. The renewed lease is then
	// not compared with a control that stays unavailable, which expires no lease.
	losesRenewals bool
}

// A faultStep applies an injector to some members. Steps are taken one after another.
type faultStep struct {
	inject injector
	// ranks names the targets. Rank 0 is the initial leader, and the followers come next in the order
	// of their IDs, in which they campaign after the leader's process has exited.
	ranks []int
	// lasts is the time after which the fault is lifted and the next step is taken. If it is zero, the
	// next step follows at once, and the fault lasts until the measurement ends.
	lasts time.Duration
}

func applyTo(inject injector, ranks ...int) faultStep { return faultStep{inject: inject, ranks: ranks} }

func (s faultStep) lasting(d time.Duration) faultStep {
	s.lasts = d
	return s
}

func waitStep(d time.Duration) faultStep {
	return applyTo(action(func(*matrixCluster, []int) {})).lasting(d)
}

// withSlowElections extends the election timeout, so that a busy machine causes no election. Temporary
// faults are extended by the same factor.
func (f matrixFault) withSlowElections() matrixFault {
	const factor = 4
	f.args = slices.Concat(f.args, electionFlag(factor*election))
	f.during = slices.Clone(f.during)
	for i := range f.during {
		f.during[i].lasts *= factor
	}
	return f
}

// An expectation is a set of limits that kvd must meet, whatever the controls do. See missedLimits for
// timed cells, and missedGuarantees and waitForService for the sample.
type expectation int

const (
	staysAvailable   expectation = 1 << iota // writes, watches and leases work at the healthy members
	targetServes                             // the targets are merely slow, so writes sent to them succeed
	writesResume                             // each healthy member accepts a write after the last step
	keepsLeader                              // no leader is elected
	targetNotElected                         // no target is elected
	noClientErrors                           // the client that knows all endpoints sees no failure
)

func (e expectation) has(limit expectation) bool { return e&limit != 0 }

// reportLevel is the least that must be reported about a fault. A failing /readyz or
// /health satisfies every level.
type reportLevel int

const (
	reportNothing reportLevel = iota // no report is required
	reportWarning                    // kvctl doctor has a new warning or problem
	reportProblem                    // kvctl doctor has a new problem
)

// packetFaults returns the steps' faults that need a wire.
func (f matrixFault) packetFaults() (all []packetFault) {
	for _, step := range slices.Concat(f.before, f.during) {
		if packets, ok := step.inject.(packetFault); ok {
			all = append(all, packets)
		}
	}
	return all
}

// sampleSize is the number of runs that are made at a time where one does not suffice.
const sampleSize = 7

// runs returns how often each cell of the fault is measured at first. Under some faults, such as heavy random
// loss, two runs of the same server often differ by more than the tolerances.
func (f matrixFault) runs() int {
	if f.losesSessions || slices.ContainsFunc(f.packetFaults(), func(p packetFault) bool { return p.lose > 0.1 && p.lose < 1 }) {
		return sampleSize
	}
	return 1
}

func matrixFaults() []matrixFault { return slices.Concat(singleFaults(), scenarios()) }

// singleFaults applies each fault to the leader, to a follower and to all of three members.
func singleFaults() []matrixFault {
	const (
		ms     = time.Millisecond
		slow   = staysAvailable | targetServes
		broken = staysAvailable
		lossy  = expectation(0) // Under random loss, kvd only has to be no worse than the controls.
	)
	var leader, follower, all []matrixFault
	for _, f := range []struct {
		name   string
		inject injector
		expect expectation // if one member is affected
		report reportLevel
	}{
		{"wal-20ms", walSyncs(20 * ms), slow, reportNothing},
		{"wal-150ms", walSyncs(150 * ms), slow, reportWarning},
		{"wal-1600ms", walSyncs(1600 * ms), slow, reportWarning},
		{"wal-hung", walSyncs(time.Hour), broken, reportProblem},
		{"db-20ms", databaseSyncs(20 * ms), slow, reportNothing},
		{"db-150ms", databaseSyncs(150 * ms), slow, reportWarning},
		{"db-1600ms", databaseSyncs(1600 * ms), slow, reportWarning},
		{"db-hung", databaseSyncs(time.Hour), broken, reportProblem},
		{"loss-5", packetFault{impairment: impairment{lose: 0.05}, in: true, out: true}, lossy, reportNothing},
		{"loss-30", packetFault{impairment: impairment{lose: 0.3}, in: true, out: true}, lossy, reportWarning},
		{"delay-100ms", packetFault{impairment: impairment{base: 100 * ms}, in: true, out: true}, slow, reportNothing},
		{"mtu", packetFault{impairment: impairment{lose: 1}, out: true, above: 1400}, broken, reportProblem},
		{"cut-inbound", packetFault{impairment: impairment{lose: 1}, in: true}, broken, reportProblem},
		{"cut-outbound", packetFault{impairment: impairment{lose: 1}, out: true}, broken, reportProblem},
		{"cpu", cpuFault{run: 20 * ms, stop: 380 * ms}, slow, reportWarning},
	} {
		row := func(target string, expect expectation, ranks ...int) matrixFault {
			steps := []faultStep{applyTo(f.inject, ranks...)}
			return matrixFault{name: f.name + "/" + target, during: steps, expect: expect, report: f.report, slow: f.expect == slow}
		}
		var ofAll expectation // A fault of all members may allow no progress.
		if f.expect == slow {
			ofAll = writesResume | keepsLeader
		}
		leader = append(leader, row("leader", f.expect, 0))
		follower = append(follower, row("follower", f.expect, 1))
		everywhere := row("all", ofAll, 0, 1, 2)
		everywhere.losesSessions = f.name == "mtu"
		all = append(all, everywhere)
	}
	return slices.Concat(leader, follower, all)
}

// scenarios lists the rows that need five members or several steps.
func scenarios() []matrixFault {
	type steps = []faultStep
	var (
		killed       = injectorFunc(killMembers)
		started      = action(startMembers)
		restarted    = action(restartMembers)
		behind       = injectorFunc(fallBehind)
		isolated     = injectorFunc(isolateMembers)
		unconnected  = injectorFunc(blockNewConnections)
		hungWAL      = walSyncs(time.Hour)
		hungDatabase = databaseSyncs(time.Hour)
		wrongMTU     = packetFault{impairment: impairment{lose: 1}, in: true, above: 1400}
		slowDownlink = bandwidthFault{(*oracle.Network).Downlink, "2mbit"} // A snapshot takes at least 14 s.
		slowUplink   = bandwidthFault{(*oracle.Network).Uplink, "20mbit"}
		shortLog     = []string{"--snapshot-count=1000", "--snapshot-catchup-entries=1000"}
	)
	return []matrixFault{
		{
			name: "five/killed/leader", size: 5, expect: staysAvailable,
			during: steps{applyTo(killed, 0)},
		},
		{
			name: "five/wal-hung/leader", size: 5, expect: staysAvailable, report: reportProblem,
			during: steps{applyTo(hungWAL, 0)},
		},
		{
			name: "five/wal-150ms/leader+follower", size: 5, expect: staysAvailable | targetServes, report: reportWarning,
			during: steps{applyTo(walSyncs(150*time.Millisecond), 0, 1)},
		},
		{
			name: "five/isolated/leader+follower", size: 5, expect: staysAvailable, report: reportProblem,
			during: steps{applyTo(isolated, 0, 1)},
		},
		{
			name: "restart/leader", expect: staysAvailable,
			during: steps{applyTo(restarted, 0)},
		},
		{
			name: "restart/follower", expect: staysAvailable | keepsLeader,
			during: steps{applyTo(restarted, 1)},
		},
		{
			// The client has opened some watches, and reconnects to a member that has no leader yet.
			name: "restart/all", expect: writesResume,
			during: steps{
				waitStep(5 * time.Second), applyTo(killed, 0, 1, 2),
				applyTo(started, 1), waitStep(3 * time.Second), applyTo(started, 0, 2),
			},
		},
		{
			name: "restart/needs-snapshot", args: shortLog, expect: staysAvailable | keepsLeader | noClientErrors,
			before: steps{applyTo(behind, 1), applyTo(slowDownlink, 1)},
			during: steps{applyTo(started, 1)},
		},
		{
			name: "restart/isolated", expect: staysAvailable | keepsLeader | noClientErrors,
			before: steps{applyTo(killed, 1), applyTo(isolated, 1)},
			during: steps{applyTo(started, 1)},
		},
		{
			name: "brief-wal-hung/all", expect: writesResume | keepsLeader,
			during: steps{applyTo(hungWAL, 0, 1, 2).lasting(5 * time.Second)},
		},
		{
			name: "busy-uplink/all", expect: writesResume | keepsLeader,
			during: steps{applyTo(slowUplink, 0, 1, 2), applyTo(injectorFunc(writeLargeValues), 0)},
		},
		{
			name: "no-new-connections/all", expect: writesResume | keepsLeader,
			during: steps{applyTo(unconnected, 0, 1, 2)},
		},
		{
			name: "pair/no-new-connections+interruption", expect: writesResume, losesRenewals: true,
			during: steps{applyTo(unconnected, 0, 1, 2), applyTo(isolated, 0, 1, 2).lasting(7 * time.Second)},
		},
		{
			// Quorum needs the member that receives the snapshot, and an election would restart the transfer.
			name: "pair/slow-snapshot+two-killed", size: 5, args: shortLog, expect: writesResume,
			before: steps{applyTo(behind, 1), applyTo(slowDownlink, 1)},
			during: steps{applyTo(killed, 2, 3), applyTo(started, 1), waitStep(25 * time.Second)},
		},
		{
			// The follower has stopped applying entries, but quorum needs its vote.
			name: "pair/db-hung+silent-leader", expect: staysAvailable,
			before: steps{applyTo(hungDatabase, 1), applyTo(action(fillWriteBuffer), 0), waitStep(10 * time.Second)},
			during: steps{applyTo(isolated, 0)},
		},
		{
			// The remaining follower lacks entries, so it could not win an election.
			name: "pair/killed-follower+brief-mtu", expect: writesResume | keepsLeader,
			before: steps{applyTo(killed, 2)},
			during: steps{applyTo(wrongMTU, 1).lasting(2500 * time.Millisecond)},
		},
		{
			name: "pair/wal-hung+killed-leader", size: 5, expect: staysAvailable | targetNotElected,
			before: steps{applyTo(hungWAL, 1), waitStep(3 * time.Second)},
			during: steps{applyTo(killed, 0)},
		},
	}
}
